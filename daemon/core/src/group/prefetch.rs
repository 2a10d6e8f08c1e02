//! Prefetches the data that a replica is about to need into the CPU cache. This affects only speed, never behavior.
//!
//! Key lookups are interleaved so that their cache misses overlap. A replica does this itself for a long batch. With
//! many partitions most batches are short, so the worker interleaves the lookups of all groups in a datagram.

use std::collections::VecDeque;

use haystack_wire::ids::LogIndex;
use haystack_wire::message::fetch::Fetch;

use super::reads::{Read, Target};
use super::replica::Replica;
use crate::store::Lookup;

/// The longest batch of lookups that the worker prefetches for a leader. The leader prefetches longer ones itself.
const SHORT: usize = 8;
/// Entries that are prefetched before the first of them is applied. Their memory must fit the first-level cache.
pub(super) const ENTRIES_AHEAD: u64 = 16;

pub(super) fn accepted_lookups(replica: &Replica, len: LogIndex) -> impl Iterator<Item = Lookup<'_>> {
    let first = replica.broadcast.applied();
    entry_lookups(replica, first, if len <= first + SHORT as u64 { len } else { first })
}

pub(super) fn confirmed_lookups<'a>(
    replica: &'a Replica,
    reads: &'a VecDeque<Read>,
) -> impl Iterator<Item = Lookup<'a>> {
    read_lookups(replica, reads.iter().take(if reads.len() <= SHORT { SHORT } else { 0 }))
}

/// Prefetches the keys of the next few decided entries in `first..end`, and returns the index after the last one
/// covered.
pub(super) fn prefetch_entries(replica: &Replica, first: LogIndex, end: LogIndex) -> LogIndex {
    let end = end.min(first + ENTRIES_AHEAD);
    if end - first > if replica.leads() { SHORT as u64 } else { 1 } {
        Lookup::prefetch_all(entry_lookups(replica, first, end));
    }
    end
}

/// Prefetches the keys of confirmed reads, unless the batch is short enough for the worker to do so.
pub(super) fn prefetch_reads<'a>(replica: &'a Replica, reads: impl ExactSizeIterator<Item = &'a Read>) {
    if reads.len() > SHORT {
        Lookup::prefetch_all(read_lookups(replica, reads));
    }
}

fn entry_lookups(replica: &Replica, first: LogIndex, end: LogIndex) -> impl Iterator<Item = Lookup<'_>> {
    let bodies = (first.0..end.0).filter_map(|index| Some(replica.broadcast.entry(LogIndex(index))?.body));
    replica.store().map(|store| store.write_lookups(bodies)).into_iter().flatten()
}

fn read_lookups<'a>(
    replica: &'a Replica,
    reads: impl Iterator<Item = &'a Read>,
) -> impl Iterator<Item = Lookup<'a>> {
    reads.filter_map(|read| match &read.target {
        Target::Get(key) => Some(replica.store()?.keys().read_lookup(key)),
        // A read of several keys prefetches them when it is answered.
        Target::Items(keys) | Target::Fetch(Fetch { keys, .. }) if keys.len() == 1 => {
            Some(replica.store()?.keys().read_lookup(&keys[0].key))
        }
        _ => None,
    })
}
