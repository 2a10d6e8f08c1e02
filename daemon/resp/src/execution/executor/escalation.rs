//! Hands the units that are too large for the ordinary lane to the bulk lane (docs/internals/bulk-lane.md).

use std::collections::{BTreeMap, VecDeque};

use haystack_wire::Instant;

use super::Executor;
use crate::execution::backend::{Backend, ConnectionId, Failure};
use crate::execution::unit::{Done, Unit};
use crate::limits::REQUEST_BYTES_MAX;
use crate::protocol::limit::Limit;

/// A message between an executor and the bulk lane. Each owner has at most one unit, so their number is bounded.
#[derive(Debug)]
pub(crate) enum Transfer {
    Run(Box<Unit>),
    Cancel(ConnectionId),
    Done(ConnectionId, Result<Done, Failure>),
}

/// A client's departure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Desertion {
    /// The time from which its unit is cancelled if it is in the bulk lane.
    pub(crate) at: Instant,
    /// Whether the client may have closed only its sending side, as `nc` does.
    pub(crate) may_read: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Escalations {
    /// The owners whose units are in the bulk lane, each with whether its unit runs on for a client that may still read.
    away: BTreeMap<ConnectionId, bool>,
    deserters: BTreeMap<ConnectionId, Desertion>,
    pub(crate) outbox: VecDeque<Transfer>,
    /// The number of units handed over so far.
    pub(crate) count: u64,
}

impl Escalations {
    pub(super) fn is_away(&self, owner: ConnectionId) -> bool {
        self.away.contains_key(&owner)
    }

    pub(super) fn cancel(&mut self, owner: ConnectionId) {
        self.outbox.push_back(Transfer::Cancel(owner));
    }

    /// Records whether the owner's client has left.
    pub(crate) fn desert(&mut self, owner: ConnectionId, desertion: Option<Desertion>) {
        match desertion {
            Some(desertion) => self.deserters.insert(owner, desertion),
            None => self.deserters.remove(&owner),
        };
    }

    pub(super) fn has_deserters(&self) -> bool {
        !self.deserters.is_empty()
    }

    pub(super) fn take_deserted(&mut self, now: Instant) -> Vec<ConnectionId> {
        let is_due = |owner: &ConnectionId, it: &mut Desertion| {
            it.at <= now && self.away.get(owner).is_some_and(|runs_on| !(*runs_on && it.may_read))
        };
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
        // Below feature level 5 such a request runs to its end, and shell scripts rely on that.
        let runs_on = cargo.request_bytes <= REQUEST_BYTES_MAX && unit.calls().next().is_none();
        self.escalations.away.insert(unit.owner, runs_on);
        self.escalations.outbox.push_back(Transfer::Run(Box::new(unit)));
    }

    /// Takes the result of a unit that has run in the bulk lane.
    pub(crate) fn handle_bulk_result(&mut self, owner: ConnectionId, done: Result<Done, Failure>) {
        self.escalations.away.remove(&owner);
        self.done.push_back((owner, done));
    }
}
