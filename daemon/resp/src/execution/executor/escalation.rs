//! Hands the units that are too large for the ordinary lane to the bulk lane (docs/internals/redis.md#the-bulk-lane).

use std::collections::{BTreeMap, VecDeque};

use haystack_commands::limits::REQUEST_BYTES_MAX;
use haystack_wire::Instant;

use super::states::State;
use super::{Ended, Executor};
use crate::execution::backend::{Backend, ConnectionId, Failure};
use crate::execution::unit::{Done, Unit};

/// A message between an executor and the bulk lane. Each owner has at most one unit, so their number is bounded.
#[derive(Debug)]
pub(crate) enum Transfer {
    Run(Box<Unit>),
    Cancel(ConnectionId),
    Done(ConnectionId, Result<Done, Failure>),
}

/// A client that has closed its connection while its unit runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disconnect {
    /// The time from which its unit is cancelled if it is in the bulk lane.
    pub(crate) at: Instant,
    /// Whether the client may have closed only its sending side, as `nc` does.
    pub(crate) may_read: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Escalations {
    /// The owners whose clients have left.
    pub(crate) disconnects: BTreeMap<ConnectionId, Disconnect>,
    pub(crate) outbox: VecDeque<Transfer>,
}

impl Executor {
    #[cold]
    pub(super) fn escalate(&mut self, backend: &mut Backend, mut unit: Unit) {
        // This gateway has waited for the subscriptions of other daemons, and the bulk lane has not.
        unit.count_receivers(&mut backend.audience);
        self.counts.escalated += 1;
        // No unit follows one in the bulk lane.
        unit.order.name.take().into_iter().for_each(|name| self.txns.sequences.end(name, false));
        // Shell scripts close their sending side after a request, and rely on one of ordinary size running to its end.
        let runs_on = unit.make_bulk().request_bytes <= REQUEST_BYTES_MAX && unit.calls().next().is_none();
        self.states.set(unit.owner, State::Escalated { runs_on });
        self.escalations.outbox.push_back(Transfer::Run(Box::new(unit)));
    }

    /// Takes the result of a unit that has run in the bulk lane.
    pub(crate) fn handle_bulk_result(&mut self, owner: ConnectionId, done: Result<Done, Failure>) {
        self.states.take(owner);
        self.done.push_back(Ended { client: owner, owner, result: done });
    }

    pub(super) fn cancel_disconnected(&mut self, backend: &mut Backend) {
        let is_due = |owner: &ConnectionId, it: &mut Disconnect| {
            it.at <= backend.now
                && matches!(self.states.all.get(owner), Some(State::Escalated { runs_on }) if !(*runs_on && it.may_read))
        };
        for (owner, _) in self.escalations.disconnects.extract_if(.., is_due).collect::<Vec<_>>() {
            self.cancel(backend, owner);
        }
    }
}
