//! Group commit (`batcher.rs`) for short optimistic writes to separate keys of one partition, in the leader's daemon.
//!
//! The units form one optimistic transaction, which holds back the next while it reads. Scripts, watched transactions and
//! units on keys that have recently conflicted run alone.
//!
//! A group commit never waits for a key, since that would delay its unrelated units:
//!
//! - Its commit is *immediate*: the leader declines it if it would wait for a lock or a latch.
//! - If its read takes over 2 ms, a marker (`markers.rs`) tells whether the read waits for a lock.

use haystack_commands::op::Op;

use super::Executor;
use super::batches::Batch;
use super::states::{BatchKind, Queue};
use crate::execution::backend::Backend;
use crate::execution::unit::{BATCH_UNITS_MAX, Step, Unit};

/// A unit with more commands has enough work to run alone.
const STEPS_MAX: usize = 16;

impl Executor {
    /// The queue in which a unit with free keys may join others. Nothing about it must suggest that it would delay them.
    pub(super) fn optimistic_queue(&self, backend: &Backend, unit: &Unit) -> Option<Queue> {
        let is_short = |step: &Step| matches!(step, Step::Op(Op::Native(_) | Op::Family(_)) | Step::Reply(_));
        let mut is_plain = self.batcher.is_open(backend, BatchKind::Optimistic)
            && unit.batch_max == BATCH_UNITS_MAX
            && unit.steps.len() <= STEPS_MAX
            && unit.steps.iter().all(is_short)
            && unit.writes()
            && !unit.is_direct()
            && unit.watches().is_empty()
            && unit.attempt().is_none()
            && unit.order.after.is_none()
            && unit.uncertain_keys.is_empty();
        unit.for_each_key(|key, _| {
            is_plain =
                is_plain && !self.txns.pipeline.writes(key) && !self.txns.contended.has(backend.now, key)
        });
        // A push may take parked pops along.
        unit.for_each_push(|_, _| is_plain &= self.parking.is_empty());
        let primary = is_plain.then(|| unit.sole_partition(backend))??;
        backend.leads(primary).then_some(Queue { kind: BatchKind::Optimistic, primary: Some(primary) })
    }

    /// Starts an optimistic transaction with the first unit, and with those of the others that fit.
    pub(super) fn start_grouped_optimistic(&mut self, backend: &mut Backend, id: u64, units: &mut Vec<Unit>) {
        let mut batch = Batch::default();
        let units: Vec<_> = units.extract_if(.., |unit| batch.add(backend, unit)).collect();
        let is_grouped = units.len() > 1;
        self.run_txn(backend, id, units, is_grouped);
    }
}
