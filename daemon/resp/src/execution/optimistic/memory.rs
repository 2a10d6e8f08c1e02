//! The memory of an optimistic transaction in the bulk lane (daemon/resp/src/execution/reservations.rs).

use std::sync::Arc;

use haystack_commands::buffer::{Lender, STEP_BYTES, costs};
use haystack_memory::Budget;

use super::{Progress, Txn, TxnResult};
use crate::execution::backend::Failure;
use crate::execution::reservations::Reservation;

/// The memory of a key in a transaction's maps, rounds and commit, in addition to its bytes.
const KEY_BYTES: usize = 768;
/// A listed name exists this many times when its listing ends.
const LISTING_COPIES: usize = 3;
/// A delivery reads up to twice its bytes and copies them once, so they may be this part of the attainable memory.
const DELIVERY_SHARE: u64 = 8;
/// The attainable memory that allows the delivery of one short entry.
const DELIVERED_ENTRY_BYTES: u64 = 2048;

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// The memory of the request, and of the steps that were parsed from it.
    request_bytes: usize,
    /// The number of rows and ranges that the transaction's commands name.
    selections: usize,
    /// The most that the transaction has needed or expects to need. It keeps that much, since each pass needs it again.
    peak: usize,
}

/// Lends an evaluation the part of its transaction's reservation that the inputs leave.
#[derive(Debug)]
struct Credit {
    reservation: Option<Arc<Reservation>>,
    input_bytes: usize,
}

impl Lender for Credit {
    fn lend(&self, bytes: usize) -> bool {
        self.reservation.as_ref().is_none_or(|it| it.try_set(self.input_bytes + bytes))
    }
}

impl Txn {
    pub(super) fn estimate_memory(&mut self) {
        let unit = &self.units[0];
        self.memory.request_bytes = unit.parsed_bytes();
        self.memory.selections = self.inputs.needs.values().map(|need| need.selects.len()).sum();
        self.memory.peak = self.input_bytes() + unit.expected_write_bytes();
        let Some((reservation, bulk)) = unit.reservation() else { return };
        self.memory.peak = self.memory.peak.max(bulk.needed_bytes);
        // A delivery must fit, since a refusal would stop the consumers of a backlog for good.
        let attainable = reservation.limit() as u64;
        let limits = &mut self.inputs.limits;
        limits.delivered_bytes = limits.delivered_bytes.min(attainable / DELIVERY_SHARE).max(1);
        limits.delivered_entries = limits.delivered_entries.min(attainable / DELIVERED_ENTRY_BYTES).max(1);
    }

    /// The memory that the transaction holds between its passes.
    fn input_bytes(&self) -> usize {
        self.memory.request_bytes
            + self.read_bytes
            + self.phase.listing_bytes() * LISTING_COPIES
            + self.inputs.needs.len() * KEY_BYTES
            + self.memory.selections * costs::SELECTION
            + self.attempt.read_rows * costs::STORED_ROW
    }

    /// The memory that the transaction needs for its next step, if that may read an answer of this size.
    pub(in crate::execution) fn footprint(&self, answer_bytes: usize) -> usize {
        let allowance = self.allowance.map_or(0, |allowance| allowance.0);
        self.memory.peak.max(self.step_bytes() + answer_bytes + allowance)
    }

    fn step_bytes(&self) -> usize {
        self.final_bytes() + self.evaluation.buffer.misses.needs.len() * KEY_BYTES + STEP_BYTES
    }

    /// Adds an allowance for the next scripts to the transaction's footprint.
    pub(in crate::execution) fn size_allowance(&mut self, memory: &Budget) {
        let limit = self.units[0].reservation().map_or(memory.attainable() as usize, |(it, _)| it.limit());
        let attainable = limit.saturating_sub(self.step_bytes());
        let data_bytes = self.memory.request_bytes + self.read_bytes;
        let sizing = &mut self.units[0].make_bulk().sizing;
        self.allowance = Some(sizing.next(memory, data_bytes, attainable));
    }

    /// Notes that the interpreter has ended. Returns whether its scripts should run again with a larger allowance.
    pub(in crate::execution) fn end_allowance(&mut self, is_exceeded: bool) -> bool {
        self.allowance.take().is_some() && is_exceeded && self.units[0].make_bulk().sizing.raise()
    }

    /// Whether the transaction's latest allowance was cut by a passing shortage.
    pub(in crate::execution) fn has_met_shortage(&self) -> bool {
        self.units[0].bulk().is_some_and(|bulk| bulk.sizing.is_shortage)
    }

    /// The memory that an evaluated transaction needs until its reply is encoded.
    pub(in crate::execution) fn final_bytes(&self) -> usize {
        self.input_bytes() + self.evaluation.buffer.meter.used()
    }

    /// Evaluates steps with the memory that is reserved, or can be without a wait. Returns whether the pass has ended.
    pub(super) fn metered(&mut self, evaluate: impl FnOnce(&mut Self) -> bool) -> bool {
        if !self.policy().reserves_memory {
            return evaluate(self);
        }
        let input_bytes = self.input_bytes();
        let reservation = self.units[0].bulk().and_then(|bulk| bulk.reservation.clone());
        let meter = &mut self.evaluation.buffer.meter;
        let reserved = self.memory.peak.saturating_sub(input_bytes).max(meter.used() + STEP_BYTES);
        meter.fund(reserved, Arc::new(Credit { reservation, input_bytes }));
        let has_ended = evaluate(self);
        self.memory.peak = self.memory.peak.max(input_bytes + self.evaluation.buffer.meter.demand());
        has_ended
    }

    /// Ends a transaction whose pass has lacked memory. Nothing has an effect before the commit, so the unit can start again.
    pub(super) fn restart_with_more(&mut self) -> TxnResult {
        if let Some((reservation, _)) = self.units[0].reservation() {
            reservation.check(self.memory.peak)?;
        }
        Ok(self.restart(self.memory.peak))
    }

    /// Ends the transaction without effect, and frees its memory. Its unit starts again once it has this much.
    pub(in crate::execution) fn restart(&mut self, bytes: usize) -> Progress {
        // An allowance is sized anew, and reserved only once an interpreter is free.
        let bytes = self.allowance.take().map_or(bytes, |_| self.footprint(0));
        if let Some((reservation, _)) = self.units[0].reservation() {
            reservation.release_spare();
            // Doubling keeps the repeated work below the useful work.
            reservation.expect(2 * bytes);
        }
        self.units[0].make_bulk().needed_bytes = bytes;
        self.abandon()
    }

    /// Reserves the memory of the commit and the reply, since neither can wait or fail once the writes are sent. Returns
    /// the transaction's progress if it cannot go on.
    pub(super) fn reserve_end(&mut self) -> Result<Option<Progress>, Failure> {
        let Some((reservation, bulk)) = self.units[0].reservation() else { return Ok(None) };
        let bytes = self.final_bytes();
        reservation.check(bytes)?;
        let is_reserved = reservation.try_set(bytes.max(bulk.needed_bytes));
        Ok((!is_reserved).then(|| self.restart(bytes)))
    }
}
