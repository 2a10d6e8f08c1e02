//! Frees *discarded* rows: those of flushed keys and of deleted collections.
//!
//! While a frozen state needs such rows, freeing only moves them to its overlay, and ends the copy or the backup once that
//! overlay exceeds its limit. A leader therefore pauses the freeing, except in two cases:
//!
//! - A write waits for memory ([`Limits::is_memory_wanted`](crate::Limits::is_memory_wanted)). The rows then move as fast as
//!   writes take their place, which costs the frozen state no more than if those writes had overwritten them.
//! - After a flush, a snapshot consists mostly of discarded rows. It ends, because a later one is shorter to copy. Other
//!   deletions end no snapshot: a collection that is replaced again and again would be as large in the next one.
//!
//! Neither case affects the replicated state, since the ticks in the log say how much to free.

use haystack_wire::message::rows::Index;

use super::Keyspace;
use crate::collections::Editor;
use crate::scopes::count_prefix;
use crate::tables::Table;

/// A snapshot goes on until it has saved discarded rows of one part in this many of its overlay's limit. That is too little
/// to slow writes down, and lets a small partition be copied however often it is flushed.
const TOLERATED_DIVISOR: u64 = 16;
/// The deleted collections from whose sizes that of the others is estimated.
const SAMPLED_COLLECTIONS: usize = 16;

impl Keyspace {
    /// An upper bound on the memory of the discarded rows. It is 0 if there are none.
    pub fn discarded_bytes_max(&self) -> u64 {
        if self.is_flushing() {
            self.record_bytes() + self.rows.memory_of_tables([Table::Schedule, Table::FieldSchedule])
        } else if self.collections().garbage() > 0 {
            self.rows.memory_of_tables([Table::Rows, Table::Garbage])
        } else {
            0
        }
    }

    /// Estimates the memory of the discarded rows.
    fn discarded_bytes(&self) -> u64 {
        let rows = self.rows.table(Table::Rows);
        let ids = self.collections().garbage_ids().take(SAMPLED_COLLECTIONS);
        let sample = ids.map(|id| {
            Index::ALL.map(|index| count_prefix(rows, &id.row_key(index, &[]))).iter().sum::<u64>()
        });
        let (sum, count) = sample.fold((0, 0), |(sum, count), rows| (sum + rows, count + 1));
        let garbage_rows = (sum / count.max(1)).saturating_mul(self.collections().garbage()).min(rows.len());
        self.flushed_bytes() + self.rows.memory_of_tables([Table::Rows]) / rows.len().max(1) * garbage_rows
    }

    /// Frees discarded rows, with the budget that a tick has for this many expired keys.
    pub(crate) fn free_discarded(&mut self, keys: usize) {
        let before = self.rows.overlays.snapshot_bytes();
        let follows_flush = self.is_flushing() || self.has_flushed_garbage;
        self.free_flushed(keys);
        Editor::free_garbage_for_keys(&mut self.rows, keys);
        self.has_flushed_garbage = follows_flush && self.collections().garbage() > 0;
        let Some(snapshot) = self.rows.overlays.snapshot.as_mut().filter(|_| follows_flush) else { return };
        let growth = snapshot.bytes().saturating_sub(before);
        snapshot.discarded_bytes += growth;
        let saved = snapshot.discarded_bytes;
        let frozen = snapshot.record_bytes;
        if growth > 0 && saved > self.rows.limits.overlay / TOLERATED_DIVISOR {
            // Only what the snapshot holds counts, not the keys that were written and flushed since. Each restart thus halves
            // the copy, and regular flushes cannot restart it forever. The learners ask for another, as after an overrun.
            if frozen > 2 * self.record_bytes().saturating_sub(self.discarded_bytes()) {
                self.rows.overlays.discard_snapshot();
            }
        }
    }
}
