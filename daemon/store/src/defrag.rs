//! Moves a store's allocations out of sparse pages of the allocator, in bounded steps.
//!
//! Only addresses change, so replicas need not agree on when this runs.
//!
//! The allocator, mimalloc, divides memory into *pages* of equally sized blocks. A page stays resident while any of its
//! blocks is in use. When partly used pages waste too much, the daemon (`daemon/haystackd/src/heap.rs`) starts a *pass*.
//! The pass walks the trees of all replicas in steps of about a millisecond, and reallocates whatever lies in the
//! sparsest pages. A value stays in place while a reply or a frozen state shares it.
//!
//! The daemon returns empty pages to the kernel periodically, and not after each value, so that steady traffic reuses its
//! buffers without page faults.

use core::ops::Range;

use bytes::Bytes;

/// Copying this many bytes costs as much as inspecting one allocation.
const BYTES_PER_WORK: usize = 256;

/// One pass over the stores of a node.
#[derive(Debug)]
pub struct Defrag {
    /// The addresses of the pages to empty, in ascending order.
    pages: Vec<Range<usize>>,
    /// The pages that the allocator has started to fill again. Emptying them would undo the work.
    is_kept: Vec<bool>,
    /// The position in each of the nested calls of [`Self::each`].
    path: Vec<usize>,
    depth: usize,
    work_left: usize,
    moved: usize,
}

impl Defrag {
    /// A pass that empties the pages at these addresses, which must not overlap.
    pub fn new(mut pages: Vec<Range<usize>>) -> Self {
        pages.sort_unstable_by_key(|page| page.start);
        Self { is_kept: vec![false; pages.len()], pages, path: Vec::new(), depth: 0, work_left: 0, moved: 0 }
    }

    /// Lets the next step inspect about this many allocations, or fewer if it copies some.
    pub const fn allow(&mut self, work: usize) {
        self.work_left = work;
    }

    /// The bytes that have left their page so far.
    pub const fn moved(&self) -> usize {
        self.moved
    }

    /// Visits `items` from where the previous step stopped. Like `visit`, it returns whether it has finished.
    ///
    /// `visit` may call this once. Writes between two steps may shift the items, so that a pass misses a few or sees them twice.
    pub fn each<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut visit: impl FnMut(&mut Self, T) -> bool,
    ) -> bool {
        let depth = self.depth;
        if self.path.len() == depth {
            self.path.push(0);
        }
        self.depth += 1;
        let is_finished = items.into_iter().skip(self.path[depth]).all(|item| {
            let is_finished = self.work_left > 0 && visit(self, item);
            if is_finished {
                self.path.truncate(depth + 1);
                self.path[depth] += 1;
                self.work_left = self.work_left.saturating_sub(1);
            }
            is_finished
        });
        self.depth = depth;
        if is_finished {
            self.path.truncate(depth);
        }
        is_finished
    }

    fn page_of(&self, address: usize) -> Option<usize> {
        let at = self.pages.partition_point(|page| page.end <= address);
        self.pages.get(at).filter(|page| page.start <= address).map(|_| at)
    }

    /// Calls `renew` if the allocation at `address` should move. It must allocate before it frees, and return the new address.
    pub(crate) fn relocate(&mut self, address: usize, bytes: usize, renew: impl FnOnce() -> usize) {
        let Some(from) = self.page_of(address).filter(|page| !self.is_kept[*page]) else { return };
        let to = self.page_of(renew());
        if let Some(to) = to {
            self.is_kept[to] = true;
        }
        if to != Some(from) {
            self.moved += bytes;
        }
        self.work_left = self.work_left.saturating_sub(1 + bytes / BYTES_PER_WORK);
    }

    pub(crate) fn boxed(&mut self, bytes: &mut Box<[u8]>) {
        self.relocate(bytes.as_ptr().addr(), bytes.len(), || {
            *bytes = Box::from(&**bytes);
            bytes.as_ptr().addr()
        });
    }

    pub(crate) fn list<T>(&mut self, list: &mut Vec<T>) {
        self.relocate(list.as_ptr().addr(), list.capacity() * size_of::<T>(), || {
            let mut new = Vec::with_capacity(list.capacity());
            new.append(list);
            *list = new;
            list.as_ptr().addr()
        });
    }

    /// Leaves a buffer in place while it is shared, because a copy would free nothing.
    pub(crate) fn buffer(&mut self, bytes: &mut Bytes) {
        if self.page_of(bytes.as_ptr().addr()).is_some() && bytes.is_unique() {
            self.relocate(bytes.as_ptr().addr(), bytes.len(), || {
                *bytes = Bytes::copy_from_slice(bytes);
                bytes.as_ptr().addr()
            });
        }
    }
}
