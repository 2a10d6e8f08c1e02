//! Decides which units share an optimistic transaction.
//!
//! A *merged* commit has the writes of independent commands. These rules keep it from changing their results:
//!
//! | Risk | Rule |
//! |---|---|
//! | A native watcher sees only the net change | Leaders refuse a merged commit of a watched key. The commands then commit one by one, each with its own version |
//! | One command makes the others fail | A merged attempt gets half the timeout. After a timeout, it is retried in quarters, so that overload does not end batching. Units run alone only after a refusal, or while a partition is down |
//! | A fencing token needs a committed write | A batch that asks for the token of its own write is divided |
//! | A lost partition blocks keys of healthy ones | Before a write across partitions queues or locks, each partition must have answered within the last 100 ms, or answer a read |

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;

use super::Executor;
use crate::execution::backend::Backend;
use crate::execution::unit::Unit;

/// The most uses of keys by the units of one transaction.
const BATCH_KEYS_MAX: usize = 2048;
/// The times left to the units of a transaction differ by at most the longest divided by this.
const DEADLINE_SPREAD_SHARE: u32 = 4;

/// What the units of a growing batch require of further ones.
#[derive(Clone, Copy, Default)]
pub(super) struct Batch {
    units: u16,
    units_max: Option<u16>,
    key_uses: usize,
    /// The partition that has numbered the remote units. Only one can decide a commit.
    anchor: Option<GroupId>,
    deadline: Option<Instant>,
}

impl Batch {
    /// Adds a unit if it fits, which the first always does.
    pub(super) fn add(&mut self, backend: &Backend, unit: &Unit) -> bool {
        let anchor = unit.remote().and_then(|remote| backend.partition(&remote.terms.anchor));
        let own_max = if backend.client.map().is_none() { 1 } else { unit.batch_max };
        let units_max = self.units_max.unwrap_or(own_max).min(own_max);
        let deadline = self.deadline.unwrap_or(unit.deadline);
        let joint = Self {
            units: self.units + 1,
            units_max: Some(units_max),
            key_uses: self.key_uses + unit.key_uses(),
            anchor: self.anchor.or(anchor),
            deadline: Some(deadline),
        };
        // A transaction has the earliest deadline of its units, which must not take much time from the others.
        let [first, own] = [deadline, unit.deadline].map(|at| at.saturating_since(backend.now));
        // Across partitions, a commit of its own would cost a unit more time than the earlier deadline does.
        let is_in_time = first.abs_diff(own) <= first.max(own) / DEADLINE_SPREAD_SHARE
            || first.max(own) <= 2 * first.min(own)
                && backend.client.map().is_some_and(|map| unit.spans_partitions(map));
        let fits = self.units == 0
            || joint.units <= units_max
                && joint.key_uses <= BATCH_KEYS_MAX
                && is_in_time
                && (anchor.is_none() || anchor == joint.anchor);
        if fits {
            *self = joint;
        }
        fits
    }
}

impl Executor {
    /// The next waiting units whose keys are free. All their partitions have answered before they queued.
    pub(super) fn next_batch(&mut self, backend: &Backend) -> Option<Vec<Unit>> {
        let mut batch = Batch::default();
        self.queues.next_batch(&mut self.states, |unit| batch.add(backend, unit))
    }

    /// Puts parked pops directly behind the pushes that will serve them. They need no place in the queues: the push
    /// holds the contended key, and the commit validates any others.
    pub(super) fn with_parked(&mut self, backend: &Backend, units: Vec<Unit>) -> Vec<Unit> {
        let mut batch = Batch::default();
        if self.parking.is_empty() || !units.iter().all(|unit| batch.add(backend, unit)) {
            return units;
        }
        let mut all = Vec::with_capacity(2 * units.len());
        let mut pops = Vec::new();
        for unit in units {
            unit.for_each_push(|key, count| {
                pops.extend(
                    (0..count).map_while(|_| {
                        self.parking.take(&mut self.states, key, |pop| batch.add(backend, pop))
                    }),
                )
            });
            all.push(unit);
            all.append(&mut pops);
        }
        all
    }
}
