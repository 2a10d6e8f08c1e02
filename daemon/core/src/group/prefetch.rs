//! Loads what a replica is about to need into the processor's cache. Nothing here changes what it does.
//!
//! A replica interleaves the lookups of a long batch itself. With many partitions most batches are short, so the worker
//! interleaves those of all groups in a datagram.

use haystack_wire::cache::prefetch;
use haystack_wire::ids::LogIndex;

use super::Group;
use super::reads::{Read, What};
use crate::store::Lookup;

/// The longest batch that a leader leaves to the worker.
const SHORT: usize = 8;
/// Entries that are prefetched before the first of them is applied. Their memory must fit the first-level cache.
const ENTRIES_AHEAD: u64 = 16;

impl Group {
    /// Starts loading the memory that the replica points to. The replica itself should be cached by now.
    pub(crate) fn prefetch_parts(&self) {
        prefetch(self.replicas());
        self.broadcast.prefetch();
    }

    /// The lookups that follow if a follower has accepted the log up to `len`, unless they are a long batch.
    pub(crate) fn accepted_lookups(&self, len: LogIndex) -> impl Iterator<Item = Lookup<'_>> {
        let first = self.broadcast.applied();
        self.entry_lookups(first, if len <= first + SHORT as u64 { len } else { first })
    }

    /// The lookups that follow if the current read round is confirmed, unless they are a long batch.
    pub(crate) fn confirmed_lookups(&self) -> impl Iterator<Item = Lookup<'_>> {
        let asked = self.reads.asked();
        self.read_lookups(asked.iter().take(if asked.len() <= SHORT { SHORT } else { 0 }))
    }

    /// Prefetches for some of the decided entries from `first` to `end`, and returns where these end.
    pub(super) fn prefetch_entries(&self, first: LogIndex, end: LogIndex) -> LogIndex {
        let end = end.min(first + ENTRIES_AHEAD);
        if end - first > if self.leads() { SHORT as u64 } else { 1 } {
            Lookup::prefetch_all(self.entry_lookups(first, end));
        }
        end
    }

    /// Prefetches for confirmed reads, if they are a long batch.
    pub(super) fn prefetch_reads<'a>(&'a self, reads: impl ExactSizeIterator<Item = &'a Read>) {
        if reads.len() > SHORT {
            Lookup::prefetch_all(self.read_lookups(reads));
        }
    }

    fn entry_lookups(&self, first: LogIndex, end: LogIndex) -> impl Iterator<Item = Lookup<'_>> {
        let bodies = (first.0..end.0).filter_map(|index| Some(self.broadcast.entry(LogIndex(index))?.body));
        self.store().map(|store| store.write_lookups(bodies)).into_iter().flatten()
    }

    fn read_lookups<'a>(&'a self, reads: impl Iterator<Item = &'a Read>) -> impl Iterator<Item = Lookup<'a>> {
        reads.filter_map(|read| match &read.what {
            What::Get(key) => Some(self.store()?.read_lookup(key)),
            _ => None,
        })
    }
}
