//! Checks the assumptions about mimalloc against the kernel's page tables.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::thread;

use super::*;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn addresses(block: &[u8]) -> Range<usize> {
    block.as_ptr().addr()..block.as_ptr().addr() + block.len()
}

/// Whether any of the kernel's pages that starts in the range is resident (proc_pid_pagemap(5)).
fn is_resident(range: Range<usize>) -> bool {
    let map = File::open("/proc/self/pagemap").unwrap();
    (range.start.div_ceil(kernel_page())..range.end.div_ceil(kernel_page())).any(|page| {
        let mut entry = [0; 8];
        map.read_exact_at(&mut entry, 8 * page as u64).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    })
}

#[test]
fn mimalloc_is_the_reviewed_release() {
    assert_eq!(
        mi_version(),
        VERSION,
        "compare `Area` and the sizes with the new sources, then update VERSION"
    );
}

#[test]
fn pages_show_how_many_bytes_are_in_use() {
    let mut blocks: Vec<Vec<u8>> = (0..1000).map(|_| vec![1; 7168]).collect();
    let used = |blocks: &[Vec<u8>]| -> usize {
        let holds = |page: &Page| blocks.iter().any(|block| page.addresses.contains(&block.as_ptr().addr()));
        pages().iter().filter(|page| holds(page)).map(|page| page.used).sum()
    };
    assert_eq!(used(&blocks), 1000 * 7168);
    blocks = blocks.into_iter().step_by(4).collect();
    assert_eq!(used(&blocks), 250 * 7168);
}

#[test]
fn release_returns_what_another_thread_has_freed() {
    let block = vec![1_u8; 8 << 20];
    // Leave out the start, which small allocations may use again.
    let range = addresses(&block[4 << 20..]);
    thread::spawn(|| drop(block)).join().unwrap();
    assert!(is_resident(range.clone()));
    release();
    assert!(!is_resident(range));
}

#[test]
fn trimming_returns_the_ends_of_reused_pages_and_spares_all_blocks() {
    let sizes = [(120 << 10, 68 << 10), (1000 << 10, 576 << 10), (60 << 10, 10 << 10), (17 << 20, 3000)];
    let mut blocks = Vec::new();
    for (before, after) in sizes.into_iter().cycle().take(40) {
        drop(std::hint::black_box(vec![1_u8; before]));
        blocks.push(vec![2_u8; after]);
    }
    blocks.push(vec![2; 17 << 20]);
    // Behind each of the ten blocks of 68 KiB, less than a kernel page of 64 KiB is unused.
    let trimmable = if kernel_page() < 64 << 10 { 20 } else { 10 };
    assert!(trim(0..usize::MAX) >= trimmable);
    for block in &blocks {
        assert!(*block == vec![2; block.len()]);
    }
    trim(0..usize::MAX);
    for (block, page) in
        blocks.as_chunks().0.iter().flat_map(|[first, second, _, _]| [(first, 128 << 10), (second, 1 << 20)])
    {
        let Range { start, end } = addresses(block);
        assert!(!is_resident(end..start + page));
    }
}

#[test]
fn trimming_starts_at_the_kernels_next_page_whatever_its_size() {
    // The page of this block has 512 KiB, and only its first 10 KiB are in service.
    let block = vec![1_u8; 10 << 10];
    let page = pages().into_iter().find(|page| page.addresses.contains(&block.as_ptr().addr())).unwrap();
    let unused = page.addresses.end..page.addresses.start + (256 << 10);
    // SAFETY: The range lies within this thread's page and behind its last block, and zeros are valid contents.
    unsafe { block.as_ptr().cast_mut().with_addr(unused.start).write_bytes(0, unused.len()) };
    assert!(is_resident(unused.clone()));
    trim(0..usize::MAX);
    assert!(!is_resident(unused));
    assert!(block.iter().all(|byte| *byte == 1));
}
