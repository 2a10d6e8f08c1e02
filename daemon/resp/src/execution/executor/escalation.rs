//! Hands the units that are too large for the ordinary lane to the bulk lane (docs/internals/bulk-lane.md).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use haystack_wire::Instant;

use super::Executor;
use crate::execution::backend::{Backend, ConnectionId, Failure};
use crate::execution::unit::{Done, Unit};
use crate::protocol::limit::Limit;

/// A message between an executor and the bulk lane. Each owner has at most one unit, so their number is bounded.
#[derive(Debug)]
pub(crate) enum Transfer {
    Run(Box<Unit>),
    Cancel(ConnectionId),
    Done(ConnectionId, Result<Done, Failure>),
}

#[derive(Debug, Default)]
pub(crate) struct Escalations {
    /// The owners whose units are in the bulk lane.
    away: BTreeSet<ConnectionId>,
    /// The owners whose clients have left, each with the time from which its unit is cancelled if it is away.
    deserters: BTreeMap<ConnectionId, Instant>,
    pub(crate) outbox: VecDeque<Transfer>,
    /// The number of units handed over so far.
    pub(crate) count: u64,
}

impl Escalations {
    pub(super) fn is_away(&self, owner: ConnectionId) -> bool {
        self.away.contains(&owner)
    }

    pub(super) fn cancel(&mut self, owner: ConnectionId) {
        self.outbox.push_back(Transfer::Cancel(owner));
    }

    /// Sets the time from which the owner's unit is cancelled if it is in the bulk lane. `None` means never.
    pub(crate) fn desert(&mut self, owner: ConnectionId, at: Option<Instant>) {
        match at {
            Some(at) => self.deserters.insert(owner, at),
            None => self.deserters.remove(&owner),
        };
    }

    pub(super) fn has_deserters(&self) -> bool {
        !self.deserters.is_empty()
    }

    pub(super) fn take_deserted(&mut self, now: Instant) -> Vec<ConnectionId> {
        let is_due = |owner: &ConnectionId, at: &mut Instant| *at <= now && self.away.contains(owner);
        self.deserters.extract_if(.., is_due).map(|(owner, _)| owner).collect()
    }
}

impl Executor {
    /// Hands over a unit that has had no effect, and is in no queue.
    #[cold]
    pub(super) fn escalate(&mut self, backend: &mut Backend, mut unit: Unit, exceeded: Option<Limit>) {
        // This gateway has waited for the subscriptions of other daemons, and the bulk lane has not.
        unit.count_receivers(&mut backend.audience);
        let cargo = unit.cargo.get_or_insert_default();
        cargo.exceeded = cargo.exceeded.or(exceeded);
        self.escalations.count += 1;
        self.escalations.away.insert(unit.owner);
        self.escalations.outbox.push_back(Transfer::Run(Box::new(unit)));
    }

    /// Takes the result of a unit that has run in the bulk lane.
    pub(crate) fn handle_bulk_result(&mut self, owner: ConnectionId, done: Result<Done, Failure>) {
        self.escalations.away.remove(&owner);
        self.done.push_back((owner, done));
    }
}
