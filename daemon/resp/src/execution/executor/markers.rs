//! Tells a read that waits for a key from one that is slow because its host is busy.
//!
//! A leader answers reads in their order, unless a key makes one wait. If a later read, the *marker*, is answered first,
//! the earlier one is therefore waiting. A timeout could not tell, and would discard work just when time is short.

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_instrument::mutated;
use haystack_wire::Instant;

use super::Executor;
use super::txns::Txns;
use crate::execution::backend::{Backend, Failure, Owner, Reader};
use crate::execution::optimistic::Txn;
use crate::execution::snapshot::Round;

/// How long a grouped optimistic transaction's read may take before a marker follows it, and how long a suspended
/// script's read.
const GROUPED_DELAY: Duration = Duration::from_millis(2);
const DEMAND_DELAY: Duration = Duration::from_millis(20);

/// When each marker is due, with its transaction and the number of the round that it follows.
#[derive(Debug, Default)]
pub(super) struct Markers(BTreeSet<(Instant, u64, u32)>);

fn round_of(txns: &Txns, id: u64, number: u32) -> Option<&Round> {
    txns.running.get(&id).filter(|txn| txn.rounds == number)?.phase.round()
}

impl Markers {
    /// Plans a marker for a round that has just begun, if others would wait with it.
    pub(super) fn plan(&mut self, now: Instant, id: u64, txn: &Txn) {
        let delay =
            txn.phase.is_supplying().then_some(DEMAND_DELAY).or(txn.is_grouped.then_some(GROUPED_DELAY));
        self.0.extend(delay.map(|delay| (now + delay, id, txn.rounds)));
    }

    /// Forgets the oldest markers whose rounds have ended, so that they wake no thread.
    pub(super) fn prune(&mut self, txns: &Txns) {
        while self.0.first().is_some_and(|&(_, id, number)| round_of(txns, id, number).is_none()) {
            self.0.pop_first();
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.0.first().map(|(at, ..)| *at)
    }

    pub(super) fn send_due(&mut self, backend: &mut Backend, txns: &Txns) {
        while let Some(&(_, id, number)) = self.0.first().filter(|(at, ..)| *at <= backend.now) {
            self.0.pop_first();
            if let Some(marker) = round_of(txns, id, number).and_then(Round::marker) {
                backend.submit(Owner::Marker(id, number), marker, backend.now + backend.timeout);
            }
        }
    }
}

impl Executor {
    /// Gives up a round that its marker has overtaken.
    pub(crate) fn handle_marker(&mut self, backend: &mut Backend, id: u64, number: u32) {
        if round_of(&self.txns, id, number).is_none() || mutated!(backend, GroupedReadWaits) {
            return;
        }
        if self.txns.running[&id].is_grouped {
            backend.cancel_reads(Reader::Txn(id));
            self.end_txn(backend, id, Some(Failure::Unmergeable));
            self.resume(backend);
        } else {
            self.scripts.end_suspension(backend.now, id);
        }
    }
}
