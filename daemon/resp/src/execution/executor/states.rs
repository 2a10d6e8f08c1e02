//! The state of each unit in an executor.
//!
//! One function, `decide` in `executor/routing.rs`, chooses a unit's next state from its `Route`, its `Kind` and its
//! `Method`.
//!
//! ```text
//! submitted
//!     |      +<------------------------------- had no effect, and may run again ---------------------------+
//!     v      v                                                                                             |
//!   [ decide ] -- a push for blocked clients --> Deferred -- they are parked ----------------------------->+
//!     |  |  |  -- a partition may be down -----> Probing --- it has answered ----------------------------->+
//!     |  |  |  -- the anchor is elsewhere -----> Forwarded - declined ------------------------------------>+
//!     |  |  |  -- another thread's partition --> Delegated                                                 |
//!     |  |  |  -- it has started early --------> Following - the previous unit has sent its commit ------->+
//!     |  |  |  -- a short write to free keys --> Gathering - its shared job has ended without effect ----->+
//!     |  |  |  -- pipelined writes that span --> Sharing --- its shared transaction has had no effect ---->+
//!     |  |  |  -- a pipeline of reads ---------> Reading --- its shared batch has failed ----------------->+
//!     |  |  |  -- too large for this lane -----> Escalated                                                 |
//!     |  |  +---- in the bulk lane ------------> Reserving -+                                              |
//!     |  +------- it cannot conflict -----------------------+--> Direct - needs a read ------------------->+
//!     |                                                     |                                              |
//!     +---------- it can --> Queued -- its keys are free ---+--> InJob -- no result ---------------------->+
//!                     |        ^                                  |  ^
//!                     |        +-- its time is up, or news --+    |  | a push takes it along
//!                     +-- a pop of empty keys -------------> Parked <+ (from InJob: it has found nothing)
//! ```
//!
//! Every state can end the unit with its replies or a failure, except that `Deferred` and `Parked` end it only by
//! cancellation.

use std::collections::BTreeSet;

use haystack_client_core::OpId;

use crate::IdMap;
use crate::execution::backend::ConnectionId;
use crate::execution::report::Terms;
use crate::execution::snapshot::Round;
use crate::execution::unit::{Route, Unit};

#[derive(Debug)]
pub(super) enum State {
    /// A push that waits until the blocked clients that it will serve are parked.
    Deferred(Unit),
    /// The unit waits for partitions to answer a read, before it is sent or holds any key.
    Probing(Unit, Probed, Box<Round>),
    /// The unit waits until its connection's previous unit has sent its commit.
    Following(Unit),
    /// The unit has its keys, and waits for the end of the loop iteration to share a job with others.
    Gathering(Unit),
    /// A pipeline across partitions that waits to share a transaction with others.
    Sharing(Unit),
    /// The unit waits in the queues of its keys.
    Queued(Unit),
    /// A blocking pop that waits for a push, with its order of arrival.
    Parked(Unit, u64),
    /// In the bulk lane, the unit waits for this much memory.
    Reserving(Unit, usize),
    /// The unit is one native request, with this operation if that has started and is not shared.
    Direct(Unit, Option<OpId>),
    /// This other thread of the daemon owns the unit, which had this route here.
    Delegated(usize, Route),
    /// Another daemon runs the unit.
    Forwarded(Unit, Box<Terms>),
    /// A batch of pipelined reads owns the unit.
    Reading,
    /// The job with this ID owns the unit.
    InJob(u64),
    /// The bulk lane owns the unit, which `runs_on` if its client has closed only its sending side.
    Escalated { runs_on: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probed {
    /// The unit runs here if its anchor does not answer.
    Anchor,
    /// The unit fails if one of its partitions does not answer.
    Keys,
}

impl State {
    pub(super) const fn unit(&self) -> Option<&Unit> {
        use State::{
            Deferred, Direct, Following, Forwarded, Gathering, Parked, Probing, Queued, Reserving, Sharing,
        };
        match self {
            Deferred(unit) | Probing(unit, ..) | Queued(unit) | Parked(unit, _) | Reserving(unit, _) => {
                Some(unit)
            }
            Following(unit) | Gathering(unit) | Sharing(unit) | Direct(unit, _) | Forwarded(unit, _) => {
                Some(unit)
            }
            Self::Reading | Self::InJob(_) | Self::Delegated(..) | Self::Escalated { .. } => None,
        }
    }
}

/// An owner has at most one unit. It has no state only while the executor moves it to the next.
#[derive(Debug, Default)]
pub(super) struct States {
    pub(super) all: IdMap<ConnectionId, State>,
    /// The owners whose running units must not be tried again.
    pub(super) cancelled: BTreeSet<ConnectionId>,
}

impl States {
    #[inline]
    pub(super) fn set(&mut self, owner: ConnectionId, state: State) {
        let old = self.all.insert(owner, state);
        debug_assert!(old.is_none(), "an owner has one unit");
    }

    #[inline]
    pub(super) fn take(&mut self, owner: ConnectionId) -> Option<State> {
        self.all.swap_remove(&owner)
    }

    /// Takes a unit that has no request in flight that could take effect.
    pub(super) fn take_waiting(&mut self, owner: ConnectionId) -> Option<Unit> {
        use State::{Deferred, Following, Gathering, Parked, Probing, Queued, Reserving, Sharing};
        match self.take(owner)? {
            Deferred(unit) | Probing(unit, ..) | Queued(unit) | Parked(unit, _) | Reserving(unit, _) => {
                Some(unit)
            }
            Following(unit) | Gathering(unit) | Sharing(unit) => Some(unit),
            running => {
                self.set(owner, running);
                None
            }
        }
    }

    /// The owners of the states that match, in the order of their IDs.
    pub(super) fn owners(&self, matches: impl Fn(&State) -> bool) -> BTreeSet<ConnectionId> {
        self.all.iter().filter(|(_, state)| matches(state)).map(|(owner, _)| *owner).collect()
    }
}
