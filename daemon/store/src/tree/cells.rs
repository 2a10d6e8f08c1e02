//! A growable array of cells of one size.
//!
//! The cells lie in chunks that fill a size class of the allocator, and are never reallocated.
//! A large array continues in transparent huge pages, which spare most accesses a TLB miss. Huge pages would inflate the
//! rest of the process, but this array is dense: only its last page is partly unused.

use std::sync::OnceLock;

use memmap2::MmapMut;

use super::size_class;
use crate::defrag::Defrag;

/// Bytes of a huge page on x86-64, and on arm64 with 4 KiB pages.
const HUGE_PAGE: usize = 2 << 20;
/// The array uses huge pages beyond this many bytes, so that the unused part of the last page stays below 6 %.
pub(super) const HUGE_FROM: usize = 16 * HUGE_PAGE;
/// The chunks of all short cells have this size. Blocks keep moving between their arrays, so one array can reuse what another frees.
const CHUNK_BYTES: usize = 8 << 10;
/// This many chunks at the start are short, because a node may have thousands of short arrays.
const SHORT_CHUNKS: u32 = 32;
/// The least bytes of a short chunk.
const SHORT_BYTES: usize = 768;
/// Short chunks of long cells are sized to waste least in an array of this many bytes.
const SHORT_ARRAY: usize = 16 << 10;

static FIRST_ACCESS: OnceLock<fn(&mut [u8])> = OnceLock::new();

/// Has `access` called with each new mapping that should become a huge page. It must leave the contents as they are. A
/// process that disables huge pages can thus make an exception for these, which are returned whole.
pub fn on_new_huge_page(access: fn(&mut [u8])) {
    FIRST_ACCESS.get_or_init(|| access);
}

#[derive(Debug)]
pub(super) struct Cells {
    /// Bytes of a cell.
    size: u32,
    per_short_chunk: Divisor,
    per_chunk: Divisor,
    per_page: Divisor,
    /// The index of the first cell that belongs in `pages`.
    paged_from: u32,
    chunks: Vec<Box<[u8]>>,
    pages: Vec<Page>,
}

/// A number of cells, with its reciprocal. Each access divides by one, and a multiplication takes a tenth of that time.
#[derive(Clone, Copy, Debug)]
struct Divisor {
    cells: u32,
    reciprocal: u64,
}

impl Divisor {
    const fn new(cells: usize) -> Self {
        Self { cells: cells as u32, reciprocal: u64::MAX / cells as u64 }
    }

    /// The quotient and the remainder. The reciprocal is rounded down, which adding 1 to the dividend makes up for.
    #[inline(always)]
    const fn divide(self, index: u32) -> (usize, u32) {
        let quotient = (((index as u128 + 1) * self.reciprocal as u128) >> u64::BITS) as u32;
        (quotient as usize, index.wrapping_sub(quotient.wrapping_mul(self.cells)))
    }
}

#[derive(Debug)]
enum Page {
    Mapped(MmapMut),
    /// The fallback if the kernel refuses another mapping.
    Allocated(Box<[u8]>),
}

impl Page {
    fn new() -> Self {
        let Ok(mut map) = MmapMut::map_anon(HUGE_PAGE) else {
            return Self::Allocated(vec![0; HUGE_PAGE].into());
        };
        // A kernel without transparent huge pages rejects the advice, and uses ordinary pages.
        #[cfg(target_os = "linux")]
        let _ = map.advise(memmap2::Advice::HugePage);
        if let Some(access) = FIRST_ACCESS.get() {
            access(&mut map);
        }
        Self::Mapped(map)
    }
}

impl Cells {
    pub(super) fn new(size: usize) -> Self {
        // For long cells, take the one of the allocator's four sizes in this doubling that they fill best.
        let quarter = (16 * size).next_power_of_two() / 4;
        let fitting = (4..8).map(|quarters| quarters * quarter).min_by_key(|chunk| chunk % size);
        let chunk = fitting.filter(|_| size > CHUNK_BYTES / 16).unwrap_or(CHUNK_BYTES);
        let least = SHORT_BYTES.div_ceil(size);
        let cost = |cells: &usize| {
            let bytes = *cells * size;
            if size > SHORT_BYTES {
                // Beside the allocator's rounding, count the last chunk, which is half empty on average.
                SHORT_ARRAY * size_class(bytes) / bytes + bytes / 2
            } else {
                size_class(bytes) / *cells
            }
        };
        let per_short_chunk = (least..2 * least + 4).min_by_key(cost).unwrap_or(least);
        Self {
            per_short_chunk: Divisor::new(per_short_chunk),
            size: size as u32,
            per_chunk: Divisor::new(chunk / size),
            per_page: Divisor::new(HUGE_PAGE / size),
            paged_from: (HUGE_FROM / size) as u32,
            chunks: Vec::new(),
            pages: Vec::new(),
        }
    }

    /// Bytes of a cell.
    pub(super) const fn size(&self) -> usize {
        self.size as usize
    }

    /// The number of the chunk for a cell below `paged_from`, and the cell's position in that chunk.
    #[inline(always)]
    const fn locate(&self, index: u32) -> (usize, u32) {
        match index.checked_sub(SHORT_CHUNKS * self.per_short_chunk.cells) {
            None => self.per_short_chunk.divide(index),
            Some(index) => {
                let (number, within) = self.per_chunk.divide(index);
                (SHORT_CHUNKS as usize + number, within)
            }
        }
    }

    #[inline(always)]
    pub(super) fn get(&self, index: u32) -> &[u8] {
        let (bytes, within): (&[u8], _) = match index.checked_sub(self.paged_from) {
            None => {
                let (number, within) = self.locate(index);
                (&self.chunks[number], within)
            }
            Some(index) => {
                let (number, within) = self.per_page.divide(index);
                match &self.pages[number] {
                    Page::Mapped(bytes) => (bytes, within),
                    Page::Allocated(bytes) => (bytes, within),
                }
            }
        };
        &bytes[within as usize * self.size()..][..self.size()]
    }

    #[inline(always)]
    pub(super) fn get_mut(&mut self, index: u32) -> &mut [u8] {
        let size = self.size();
        let (bytes, within): (&mut [u8], _) = match index.checked_sub(self.paged_from) {
            None => {
                let (number, within) = self.locate(index);
                (&mut self.chunks[number], within)
            }
            Some(index) => {
                let (number, within) = self.per_page.divide(index);
                match &mut self.pages[number] {
                    Page::Mapped(bytes) => (bytes, within),
                    Page::Allocated(bytes) => (bytes, within),
                }
            }
        };
        &mut bytes[within as usize * size..][..size]
    }

    /// Makes sure that the cell `index` exists. All cells before it must exist already.
    pub(super) fn extend_to(&mut self, index: u32) {
        if let Some(index) = index.checked_sub(self.paged_from) {
            if self.per_page.divide(index).0 == self.pages.len() {
                self.pages.push(Page::new());
            }
        } else if self.locate(index).0 == self.chunks.len() {
            let cells =
                if self.chunks.len() < SHORT_CHUNKS as usize { self.per_short_chunk } else { self.per_chunk };
            self.chunks.push(vec![0; cells.cells as usize * self.size()].into());
        }
    }

    /// Releases the memory that the first `len` cells do not need.
    pub(super) fn truncate(&mut self, len: u32) {
        self.pages.truncate(len.saturating_sub(self.paged_from).div_ceil(self.per_page.cells) as usize);
        let (number, within) = self.locate(len.min(self.paged_from));
        self.chunks.truncate(number + usize::from(within > 0));
        if self.chunks.capacity() > 4 * (self.chunks.len() + 1) {
            self.chunks.shrink_to_fit();
        }
    }

    /// Continues a pass over the chunks. Pages return to the kernel as a whole, so they need none.
    pub(super) fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        let is_finished = defrag.each(&mut self.chunks, |defrag, chunk| {
            defrag.boxed(chunk);
            true
        });
        if is_finished {
            defrag.list(&mut self.chunks);
        }
        is_finished
    }

    /// Frees one page or chunk of a discarded array, and returns its size in bytes.
    pub(super) fn free_last(&mut self) -> Option<usize> {
        self.pages.pop().map(|_| HUGE_PAGE).or_else(|| self.chunks.pop().map(|chunk| chunk.len()))
    }

    /// The bytes that the array takes from the allocator and the kernel.
    #[cfg(test)]
    pub(super) fn footprint(&self) -> usize {
        let chunks = self.chunks.iter().map(|chunk| size_of_val(chunk) + size_class(chunk.len()));
        chunks.sum::<usize>() + self.pages.len() * HUGE_PAGE
    }
}
