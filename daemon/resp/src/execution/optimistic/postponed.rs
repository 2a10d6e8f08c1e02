//! Postpones reads from partitions that may be unavailable, since only a wrong guess may have asked for them
//! (daemon/commands/src/script/guesses.rs).
//!
//! The next pass misses a postponed key again if it still uses it. The optimistic transaction waits for it once nothing
//! else is missing.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::limits::KEYS_MAX;

use super::{Context, Phase, Purpose, Txn, TxnResult};
use crate::execution::backend::{Backend, Reader};

/// A partition counts as stalled if it takes this much longer than the others, in addition to its usual time.
const STRAGGLER_TIME: Duration = Duration::from_millis(200);
/// A transaction postpones no keys once it has its limit divided by this, or after so many passes.
const POSTPONING_KEYS_SHARE: usize = 4;
const POSTPONING_PASSES_MAX: u32 = 32;

impl Txn {
    /// The guess for a postponed key can keep a loop from ending, so the transaction must read the key before it reaches
    /// a limit.
    fn may_postpone_keys(&self) -> bool {
        let keys_max = self.inputs.limits.probed_keys.min(KEYS_MAX) / POSTPONING_KEYS_SHARE;
        self.attempt.passes <= POSTPONING_PASSES_MAX
            && self.inputs.needs.len() + self.evaluation.buffer.misses.needs.len() <= keys_max
    }

    /// Whether a partly answered read of misses has stalled, and only on keys that the transaction may not need.
    pub(in crate::execution) fn has_stragglers(&self, backend: &Backend) -> bool {
        let Phase::Reading(round, Purpose::Supplement) = &self.phase else { return false };
        !self.policy().reads_in_pages
            && self.attempt.last_answer + STRAGGLER_TIME + backend.client.answer_time().smoothed() * 4
                <= backend.now
            && self.may_postpone_keys()
            && round.unanswered().count() < round.seen.len()
            && round.unanswered().all(|key| !self.inputs.needs.contains_key(key))
    }

    /// Starts the next pass with the keys that were answered.
    pub(in crate::execution) fn skip_stragglers(&mut self, cx: &mut Context<'_>) -> TxnResult {
        let Phase::Reading(round, Purpose::Supplement) = std::mem::take(&mut self.phase) else {
            unreachable!("the transaction has stragglers")
        };
        cx.backend.cancel_reads(Reader::Txn(self.id));
        let skipped: BTreeSet<Bytes> = round.unanswered().cloned().collect();
        let misses = &mut self.evaluation.buffer.misses;
        let answered = misses.needs.keys().zip(round.seen).filter(|(key, _)| !skipped.contains(*key));
        let read = answered.map(|(_, seen)| seen).collect();
        self.fallbacks.stalled.extend(skipped.iter().filter_map(|key| cx.backend.partition(key)));
        self.first_missed.retain(|key, _| !skipped.contains(key));
        misses.needs.retain(|key, _| !skipped.contains(key));
        misses.has_interrupted = true;
        self.add_missed(cx, read)
    }

    /// Drops the missed keys of partitions that have stalled or have an uncertain write, unless no others remain.
    pub(super) fn postpone_misses(&mut self, backend: &Backend) {
        if !self.may_postpone_keys() {
            return;
        }
        let uncertain_keys = self.units.iter().flat_map(|unit| &unit.uncertain_keys);
        let mut avoided = self.fallbacks.stalled.clone();
        avoided.extend(uncertain_keys.filter_map(|key| backend.partition(key)));
        let is_avoided = |key: &Bytes| backend.partition(key).is_some_and(|group| avoided.contains(&group));
        let misses = &mut self.evaluation.buffer.misses;
        if !avoided.is_empty() && misses.needs.keys().any(is_avoided) && !misses.needs.keys().all(is_avoided)
        {
            misses.needs.retain(|key, _| !is_avoided(key));
            misses.has_interrupted = true;
        }
    }

    /// Drops the transaction's first listings if it has missed keys too, since a listing needs every partition.
    pub(super) fn postpone_listings(&mut self) {
        let misses = &mut self.evaluation.buffer.misses;
        if self.inputs.listings.is_empty() && !misses.listings.is_empty() && !misses.needs.is_empty() {
            misses.listings.clear();
            misses.has_interrupted = true;
        }
    }
}
