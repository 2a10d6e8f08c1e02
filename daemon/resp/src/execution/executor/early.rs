//! Starts a connection's unit before the previous one has its reply.
//!
//! Many libraries send the commands of independent callers over one connection. The commands that arrive while a write
//! commits form the next unit, which starts *early* if it writes too and lies in the same partition. A connection has up
//! to eight units in flight, whose starts are spread over the time of a commit. Replies keep the order of the commands.
//!
//! The unit takes the same way as the previous one, and its commit names that one's commit. If the previous unit does
//! not complete, this one therefore has no effect.
//!
//! | The previous unit | The early unit |
//! |---|---|
//! | Has failed for certain, or has run only some of its commands | Has no effect. Its commands are handled as if they had never started |
//! | Has an unknown outcome | Learns its own outcome, since it may have applied |
//! | Has written nothing, and so runs again if its commit's outcome is unknown | Waits until that unit has ended |
//! | Was forwarded and has no receipt, so its origin may run it again | Has no effect, and runs again after the reply |
//!
//! Units that only read or that publish do not start early. Nor do the units of a connection that tracks keys, or has a
//! write of unknown outcome. Scripts also wait while the connection's writes are slow (`connections/pipeline/flights.rs`).

use haystack_wire::message::pipelining::Predecessor;

use super::Executor;
use super::routing::{Next, Stage};
use super::states::{BatchKind, Queue, State, WaitFor};
use crate::execution::backend::{Backend, ConnectionId};
use crate::execution::sequences::Standing;
use crate::execution::unit::{Method, Name, Route, Unit};

/// A direct unit has no condition on a version, so its predecessor needs no particular label.
const DIRECT_LABEL: u64 = 1;

impl Executor {
    /// A random name. Its 64 bits keep it apart from those of other daemons' units.
    pub(crate) fn new_name(backend: &mut Backend) -> Option<Name> {
        Name::new(backend.rng.u64())
    }

    /// The state of a running unit, and whether `unit` lies in the same single partition.
    fn state_of(&self, backend: &Backend, name: Name, unit: &Unit) -> Option<(&State, bool)> {
        let Standing::Running(owner, partition) = self.txns.sequences.standing(name) else { return None };
        Some((self.states.all.get(&owner)?, partition.is_some() && partition == unit.sole_partition(backend)))
    }

    /// Whether a unit would gain from starting behind an earlier one. Otherwise it should wait, and grow.
    pub(crate) fn may_follow(&self, backend: &Backend, earlier: Name, unit: &mut Unit) -> bool {
        unit.review_method(backend);
        match self.state_of(backend, earlier, unit) {
            Some((State::Direct(..), true)) => {
                unit.is_direct() && self.direct_predecessor(backend, earlier).is_some()
            }
            Some((State::Forwarded(..) | State::Delegated(..), true)) => true,
            Some((
                State::Waiting(_, WaitFor::Keys | WaitFor::Batch(Queue { kind: BatchKind::Optimistic, .. }))
                | State::InTxn(_),
                true,
            )) => unit.sole_partition(backend).is_some_and(|group| backend.leads(group)),
            _ => false,
        }
    }

    /// How a commit refers to a unit that is in flight as a native transaction.
    pub(super) fn direct_predecessor(&self, backend: &Backend, name: Name) -> Option<Predecessor> {
        let Standing::Running(owner, _) = self.txns.sequences.standing(name) else { return None };
        let State::Direct(_, op) = self.states.all.get(&owner)? else { return None };
        Some(Predecessor::new(DIRECT_LABEL, backend.client.number((*op)?)?))
    }

    /// The next state of a unit that must follow an earlier one. `None` once that has completed.
    pub(super) fn follow(&self, backend: &Backend, unit: &mut Unit, earlier: Name) -> Option<Next> {
        match self.txns.sequences.standing(earlier) {
            Standing::Running(..) => {}
            Standing::Unknown => return Some(Next::Skip),
            Standing::Completed => {
                unit.order.after = None;
                return None;
            }
        }
        let is_open = matches!(unit.route, Route::Open { .. });
        Some(match self.state_of(backend, earlier, unit) {
            Some((State::Direct(..), true))
                if unit.is_direct() && self.direct_predecessor(backend, earlier).is_some() =>
            {
                Next::Start
            }
            Some((State::Forwarded(_, terms), _)) if is_open => {
                unit.route = Route::Open { anchor: Some(Box::new(terms.anchor.clone())), declines: 0 };
                Next::Forward
            }
            Some((&State::Delegated(thread, _), _)) if is_open => Next::Delegate(thread),
            _ if self.txns.pipeline.completes(earlier) => {
                unit.method = Method::Txn;
                Next::Queue
            }
            _ => Next::Follow(earlier),
        })
    }

    pub(super) fn release_follower(&mut self, backend: &mut Backend, owner: ConnectionId) {
        if let Some(unit) = self.states.take_if(owner, |wait| matches!(wait, WaitFor::Predecessor)) {
            self.route(backend, unit, Stage::Again);
        }
    }
}
