//! Reads the user's records or a table, whichever trees hold them.

use core::iter::Peekable;
use core::ops::ControlFlow;

use haystack_wire::layout::size::Size;

use crate::split_tree::SplitTree;
use crate::tree::{Column, Iter, Key, Lookup, Record, Stored, View};

/// An ordered set of records: one column of a [`SplitTree`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Records<'a> {
    pub(super) tree: &'a SplitTree,
    pub(super) column: Column,
}

impl<'a> Records<'a> {
    #[inline]
    const fn staying(self) -> View<'a> {
        self.tree.staying().view(self.column)
    }

    #[inline]
    fn outgoing(self) -> Option<View<'a>> {
        Some(self.tree.outgoing()?.view(self.column))
    }

    /// The column in each tree.
    pub(super) fn views(self) -> impl Iterator<Item = View<'a>> {
        core::iter::once(self.staying()).chain(self.outgoing())
    }

    /// The number of records, and the bytes of their keys and values.
    #[inline]
    pub(super) fn size(self) -> Size {
        self.outgoing().map_or(self.staying().size(), |outgoing| outgoing.size() + self.staying().size())
    }

    #[inline]
    pub(super) fn len(self) -> u64 {
        self.size().records
    }

    /// The record under `key`.
    pub(super) fn get(self, key: &[u8]) -> Option<Stored<'a>> {
        self.tree.holding(key).view(self.column).get(key)
    }

    /// Whether recent writes touched adjacent memory, which is already in the CPU cache.
    pub(super) const fn is_sequential(self) -> bool {
        self.tree.staying().is_sequential()
    }

    /// Prepares a prefetch of all columns of a key. Ignores a split in preparation, which at worst prefetches the wrong memory.
    pub(super) fn lookup(self, key: &'a [u8]) -> Lookup<'a> {
        self.tree.staying().lookup(key)
    }

    #[inline]
    fn walk(self, start: impl Fn(View<'a>) -> Iter<'a>) -> Walk<'a> {
        match self.outgoing() {
            None => Walk::One(start(self.staying())),
            Some(outgoing) => Walk::Two(Box::new([self.staying(), outgoing].map(|it| start(it).peekable()))),
        }
    }

    /// The records after `after`, or all of them, in key order.
    pub(super) fn iter(self, after: Option<&[u8]>) -> Walk<'a> {
        self.walk(|view| view.iter(after))
    }

    /// The lowest key.
    pub(super) fn first_key(self) -> Option<Key> {
        if self.len() == 0 { None } else { Some(self.iter(None).next()?.key) }
    }

    /// The records from the key `from` on, in key order.
    pub(super) fn iter_from(self, from: &[u8]) -> Walk<'a> {
        self.walk(|view| view.iter_from(from))
    }

    /// The number of records below `key`.
    pub(super) fn rank(self, key: &[u8]) -> u64 {
        self.views().map(|view| view.rank(key)).sum()
    }

    /// The records from this rank on.
    pub(super) fn iter_at(self, rank: u64) -> Walk<'a> {
        let staying = self.staying();
        let Some(outgoing) = self.outgoing() else { return Walk::One(staying.iter_at(rank)) };
        // A binary search finds how many outgoing records precede the rank.
        let mut bounds = 0..outgoing.len().min(rank);
        while !bounds.is_empty() {
            let middle = bounds.start.midpoint(bounds.end);
            if outgoing.select(middle).is_some_and(|it| middle + staying.rank(&it.key) < rank) {
                bounds.start = middle + 1;
            } else {
                bounds.end = middle;
            }
        }
        let within = bounds.start;
        Walk::Two(Box::new([staying.iter_at(rank - within).peekable(), outgoing.iter_at(within).peekable()]))
    }

    /// The records whose keys start with `prefix` and follow `after`, in key order.
    pub(super) fn range(self, prefix: &[u8], after: Option<&[u8]>) -> impl Iterator<Item = Record<'a>> {
        let walk = if after.is_some_and(|after| after >= prefix) {
            self.iter(after)
        } else {
            self.iter_from(prefix)
        };
        walk.take_while(move |record| record.key.starts_with(prefix))
    }

    /// Keys that divide the records into parts of similar size, at most `most` of them and none longer than `longest`.
    pub(super) fn dividers(self, most: usize, longest: usize) -> Vec<&'a [u8]> {
        // During split preparation, the larger tree is a good enough sample.
        let outgoing = self.outgoing().filter(|outgoing| outgoing.len() > self.staying().len());
        outgoing.unwrap_or(self.staying()).dividers(most, longest)
    }
}

/// The records from some place on, in key order.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly every walk is over one tree, and must not allocate")]
pub(super) enum Walk<'a> {
    One(Iter<'a>),
    /// The trees have disjoint keys.
    Two(Box<[Peekable<Iter<'a>>; 2]>),
}

impl<'a> Walk<'a> {
    /// Like `try_for_each`, but the keys are only borrowed.
    #[inline]
    pub(super) fn try_visit<B>(
        mut self,
        mut visit: impl FnMut(&[u8], Stored<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        let Self::One(records) = &mut self else { return self.try_for_each(|it| visit(&it.key, it.stored)) };
        while let Some((key, _, stored)) = records.step() {
            visit(key, stored)?;
        }
        ControlFlow::Continue(())
    }
}

impl<'a> Iterator for Walk<'a> {
    type Item = Record<'a>;

    #[inline]
    fn next(&mut self) -> Option<Record<'a>> {
        match self {
            Self::One(records) => records.next(),
            Self::Two(both) => {
                let [a, b] = &mut **both;
                match (a.peek(), b.peek()) {
                    (Some(first), Some(second)) if first.key > second.key => b.next(),
                    (None, _) => b.next(),
                    _ => a.next(),
                }
            }
        }
    }
}

/// The keys that a walk in key order has passed. Ordered by progress.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    Nothing,
    UpTo(Box<[u8]>),
    All,
}

impl Progress {
    pub(super) fn up_to(key: Option<&[u8]>) -> Self {
        key.map_or(Self::Nothing, |key| Self::UpTo(key.into()))
    }

    pub(super) fn covers(&self, key: &[u8]) -> bool {
        match self {
            Self::Nothing => false,
            Self::UpTo(last) => key <= &**last,
            Self::All => true,
        }
    }
}
