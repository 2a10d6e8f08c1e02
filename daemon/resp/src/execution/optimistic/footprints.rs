//! Fills in the footprints of an optimistic transaction's units.

use haystack_wire::message::tracking::CachedKey;

use super::Txn;

impl Txn {
    /// Records the reads of the finished evaluation, in place of those of any earlier one.
    pub(super) fn record_reads(&self) {
        for (at, unit) in self.units.iter().enumerate() {
            let Some(footprint) = &unit.footprint else { continue };
            let reads = self.evaluation.reads.get(at).into_iter().flatten().filter_map(|key| {
                let seen = self.inputs.seen.get(key)?;
                let expires = seen.item.as_ref().is_some_and(|item| item.ttl_ms.is_some());
                let cached = CachedKey { key: key.clone(), at: seen.at, version: seen.version(), expires };
                Some((cached, self.evaluation.buffer.is_written(key)))
            });
            footprint.write().reads = reads.collect();
        }
    }
}
