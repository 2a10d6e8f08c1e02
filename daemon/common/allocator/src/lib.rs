//! The daemon's allocator, and the calls that make it return memory to the kernel (daemon/store/src/defrag.rs). The
//! call that measures a socket's memory is here too, since it has no safe form either.
//!
//! # Contract
//!
//! mimalloc gives each thread a heap of *pages*, and each page holds blocks of one size. Only that thread can return the
//! heap's memory, so the functions on pages act on the heap of its caller.
//!
//! # Invariants
//!
//! - This is the only crate with unsafe code. The `mimalloc` crate has no safe form of these calls.
//! - No function reads, changes or frees a block that is in use.
//!
//! # Where to start
//!
//! [`release`].

mod socket;

use core::ffi::{c_int, c_void};
use core::ops::Range;

pub use mimalloc::MiMalloc;
pub use socket::{SocketMemory, socket_memory};

/// The release of mimalloc from whose sources [`Area`] and the sizes below are taken.
const VERSION: c_int = 20302;
/// A page starts and ends at a multiple of this. A longer block has a page of its own.
const SLICE: usize = 64 << 10;
/// The page of a block beyond this size is a multiple of this size.
const LONG_STEP: usize = 512 << 10;
/// A block beyond this size has a segment of its own, which is laid out differently.
const LONG_MAX: usize = 16 << 20;
const MADV_DONTNEED: c_int = 4;

/// The leading fields of `mi_heap_area_t`.
#[repr(C)]
struct Area {
    blocks: *mut c_void,
    /// Bytes of all blocks that fit in the page, and of those that have been put into service.
    reserved: usize,
    committed: usize,
    /// The number of blocks in use.
    used: usize,
    block_size: usize,
}

type Visitor = unsafe extern "C" fn(*const c_void, *const Area, *mut c_void, usize, *mut c_void) -> bool;

// SAFETY: The signatures are those of mimalloc.h, getpagesize(2) and madvise(2). The functions marked safe have no
// preconditions.
unsafe extern "C" {
    safe fn mi_version() -> c_int;
    safe fn mi_collect(force: bool);
    safe fn mi_heap_get_default() -> *mut c_void;
    fn mi_heap_visit_blocks(heap: *const c_void, blocks: bool, visitor: Visitor, arg: *mut c_void) -> bool;
    safe fn getpagesize() -> c_int;
    fn madvise(start: *mut c_void, len: usize, advice: c_int) -> c_int;
}

/// A page of the allocator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The addresses of its blocks.
    pub addresses: Range<usize>,
    /// Bytes of the blocks that are in use.
    pub used: usize,
}

/// Takes back the blocks that other threads have freed, and returns all empty pages to the kernel. The main thread also
/// adopts the pages of threads that have ended.
pub fn release() {
    mi_collect(true);
}

/// Calls `each` for every page. Finds no pages in another release of mimalloc.
///
/// # Safety
/// `each` must neither allocate nor free, since that would change the lists that are being walked.
unsafe fn visit<F: FnMut(&Area)>(mut each: F) {
    unsafe extern "C" fn call<F: FnMut(&Area)>(
        _heap: *const c_void,
        area: *const Area,
        _block: *mut c_void,
        _size: usize,
        each: *mut c_void,
    ) -> bool {
        // SAFETY: mimalloc passes a valid area, and the pointer to the closure, which outlives the walk.
        unsafe { (*each.cast::<F>())(&*area) };
        true
    }
    if cfg!(all(target_os = "linux", target_pointer_width = "64")) && mi_version() == VERSION {
        // SAFETY: The heap belongs to this thread, so nothing else changes its lists.
        unsafe { mi_heap_visit_blocks(mi_heap_get_default(), false, call::<F>, (&raw mut each).cast()) };
    }
}

/// Lists the pages. A block that another thread has freed counts as used until the next [`release`].
pub fn pages() -> Vec<Page> {
    let mut count = 0;
    // SAFETY: The closure only counts.
    unsafe { visit(|_| count += 1) };
    // The list itself may need a new page.
    let mut pages = Vec::with_capacity(count + 1);
    let note = |area: &Area| {
        if pages.len() < pages.capacity() {
            let start = area.blocks.addr();
            pages.push(Page { addresses: start..start + area.committed, used: area.used * area.block_size });
        }
    };
    // SAFETY: The closure stays within the list's capacity.
    unsafe { visit(note) };
    pages
}

/// Bytes of the kernel's pages: 4, 16 or 64 KiB on Arm.
fn kernel_page() -> usize {
    getpagesize() as usize
}

impl Area {
    /// The end of the page that holds no block. It starts at one of the kernel's pages, and ends at a multiple of [`SLICE`].
    fn slack(&self) -> Range<usize> {
        let start = self.blocks.addr();
        let len = match self.block_size {
            size if size <= SLICE || size > LONG_MAX => self.reserved,
            size if size <= LONG_STEP => size.next_multiple_of(SLICE),
            size => size.next_multiple_of(LONG_STEP),
        };
        (start + self.committed).next_multiple_of(kernel_page())..(start + len) / SLICE * SLICE
    }
}

/// Returns the unused ends of pages to the kernel. Such an end is resident if the memory has served longer blocks before, and
/// can be as long as the page's block.
///
/// Each page costs a system call, so this trims only those with the given `numbers`. Returns how many pages have such an end.
pub fn trim(numbers: Range<usize>) -> usize {
    let mut count = 0;
    let trim = |area: &Area| {
        let slack = area.slack();
        if slack.is_empty() {
            return;
        }
        if numbers.contains(&count) {
            // SAFETY: The range lies within the page and behind its last block. Only this thread can free the page or put more
            // blocks into service, and neither expects any contents but zeros. The kernel rounds nothing, since both
            // ends are aligned to its pages.
            unsafe { madvise(area.blocks.with_addr(slack.start), slack.len(), MADV_DONTNEED) };
        }
        count += 1;
    };
    // SAFETY: The closure only counts and makes a system call.
    unsafe { visit(trim) };
    count
}

#[cfg(test)]
mod tests;
