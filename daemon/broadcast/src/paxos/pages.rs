//! Paged memory for a log's entries.
//!
//! Short entries are copied out of the receive buffers, which all groups share. Otherwise a quiet group's log could pin
//! hundreds of times its own size.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use haystack_wire::arena;
use haystack_wire::cache::prefetch_bytes;
use haystack_wire::codec::Encode;

/// Size of the first page in bytes; later pages double. It is small because a daemon may have hundreds of idle groups.
const PAGE_MIN: usize = 256;
/// Maximum size in bytes of a page that packs several appends.
const PAGE: usize = 16 << 10;

/// A byte range within a page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    /// Page number. Wrapping is safe, since far fewer pages exist at once.
    page: u32,
    start: u32,
    end: u32,
}

impl Place {
    /// A subrange, relative to this range's start.
    pub(super) const fn part(self, range: Range<usize>) -> Self {
        Self { start: self.start + range.start as u32, end: self.start + range.end as u32, ..self }
    }

    /// The byte offsets within the page.
    pub(super) const fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

#[derive(Debug)]
enum Page {
    /// Holds many short appends.
    Packed(Vec<u8>),
    /// Holds one large append, which can be shared without copying.
    Whole(Bytes),
}

impl Page {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Packed(bytes) => bytes,
            Self::Whole(bytes) => bytes,
        }
    }
}

/// A queue of pages. A single append never spans two pages.
#[derive(Debug, Default)]
pub(super) struct Pages {
    pages: VecDeque<Page>,
    /// The number of the first page.
    first: u32,
}

impl Pages {
    /// Prefetches the memory around the append position into the CPU cache.
    pub(super) fn prefetch_end(&self) {
        const BYTES: usize = 160;
        if let Some(page) = self.pages.back() {
            prefetch_bytes(page.bytes().as_ptr_range().end.wrapping_sub(BYTES), 2 * BYTES);
        }
    }

    /// Appends the bytes of `value`.
    pub(super) fn push(&mut self, value: &impl Encode) -> Place {
        self.write(value.encoded_len(), |page| value.encode(page))
    }

    /// Appends received bytes. Large buffers are kept without copying.
    pub(super) fn keep(&mut self, bytes: &Bytes) -> Place {
        if bytes.len() >= arena::LONG {
            return self.turn(Page::Whole(bytes.clone()));
        }
        self.write(bytes.len(), |page| page.extend_from_slice(bytes))
    }

    /// Calls `fill` to append `len` bytes to a page with enough space.
    fn write(&mut self, len: usize, fill: impl FnOnce(&mut Vec<u8>)) -> Place {
        let number = self.last();
        if let Some(Page::Packed(page)) = self.pages.back_mut()
            && len <= page.capacity() - page.len()
        {
            let start = page.len() as u32;
            fill(page);
            return Place { page: number, start, end: page.len() as u32 };
        }
        // Packing long values could leave half a page unused.
        let is_long = len > PAGE / 4;
        let before = self.pages.back().map_or(0, |page| page.bytes().len());
        let room = if is_long { len } else { (2 * before).clamp(PAGE_MIN.max(len), PAGE) };
        let mut page = Vec::with_capacity(room);
        fill(&mut page);
        self.turn(if is_long { Page::Whole(page.into()) } else { Page::Packed(page) })
    }

    /// Appends a page and returns the location of its contents.
    fn turn(&mut self, page: Page) -> Place {
        if let Some(Page::Packed(last)) = self.pages.back_mut() {
            last.shrink_to_fit();
        }
        let end = page.bytes().len() as u32;
        self.pages.push_back(page);
        Place { page: self.last(), start: 0, end }
    }

    /// The number of the last page.
    fn last(&self) -> u32 {
        self.first.wrapping_add(self.pages.len() as u32).wrapping_sub(1)
    }

    /// The position in `pages` of the page that contains `place`.
    const fn before(&self, place: Place) -> usize {
        place.page.wrapping_sub(self.first) as usize
    }

    pub(super) fn get(&self, place: Place) -> &[u8] {
        &self.pages[self.before(place)].bytes()[place.range()]
    }

    /// The page of `place`, if it can be shared and holds nothing else.
    pub(super) fn whole(&self, place: Place) -> Option<&Bytes> {
        match &self.pages[self.before(place)] {
            Page::Whole(page) if place.range().len() == page.len() => Some(page),
            _ => None,
        }
    }

    /// Everything from the start of `first` to the end of `last`.
    pub(super) fn span(&self, first: Place, last: Place) -> Bytes {
        let from = self.before(first);
        let to = self.before(last);
        if from == to {
            let range = first.range().start..last.range().end;
            return match &self.pages[from] {
                Page::Whole(page) => page.slice(range),
                Page::Packed(page) => Bytes::copy_from_slice(&page[range]),
            };
        }
        let parts = (from..to + 1).map(|at| {
            let page = self.pages[at].bytes();
            let page = if at == to { &page[..last.range().end] } else { page };
            if at == from { &page[first.range().start..] } else { page }
        });
        let mut bytes = Vec::with_capacity(parts.clone().map(<[u8]>::len).sum());
        parts.for_each(|part| bytes.extend_from_slice(part));
        bytes.into()
    }

    /// Drops all pages before the page that contains `place`.
    pub(super) fn start_at(&mut self, place: Place) {
        if place.page != self.first {
            self.pages.drain(..self.before(place));
            self.first = place.page;
            if self.pages.len() < self.pages.capacity() / 8 {
                self.pages.shrink_to(2 * self.pages.len());
            }
        }
    }

    /// Drops all bytes after `place`.
    pub(super) fn end_at(&mut self, place: Place) {
        let at = self.before(place);
        self.pages.truncate(at + 1);
        let page = self.pages[at].bytes();
        if place.range().end < page.len() {
            // Copy, so that a short prefix does not retain the whole buffer.
            self.pages[at] = Page::Packed(page[..place.range().end].to_vec());
        }
    }
}

#[cfg(test)]
impl Pages {
    /// An empty queue whose page numbers are about to wrap.
    pub(super) fn about_to_wrap() -> Self {
        Self { first: u32::MAX - 20, ..Self::default() }
    }

    /// The total capacity of the pages, in bytes.
    pub(super) fn footprint(&self) -> usize {
        let room = |page: &Page| match page {
            Page::Packed(bytes) => bytes.capacity(),
            Page::Whole(bytes) => bytes.len(),
        };
        self.pages.iter().map(room).sum()
    }
}
