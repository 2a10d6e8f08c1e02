//! The state of each unit in an executor.
//!
//! One function, `decide` in `executor/routing.rs`, chooses a unit's next state from its `Route`, its `Kind` and its
//! `Method`.
//!
//! ```text
//! submitted
//!     |      +<------------------------------- had no effect, and may run again --------------------------------+
//!     v      v                                                                                                  |
//!   [ decide ] -- a push for blocked clients --> Waiting for Pops -- they are parked -------------------------->+
//!     |  |  |  -- a partition may be down -----> Waiting for Probe -- it has answered ------------------------->+
//!     |  |  |  -- it has started early --------> Waiting for Predecessor -- that has sent its commit ---------->+
//!     |  |  |  -- the anchor is elsewhere -----> Forwarded -- declined ---------------------------------------->+
//!     |  |  |  -- another thread's partition --> Delegated                                                      |
//!     |  |  |  -- too large for this lane -----> Escalated                                                      |
//!     |  |  |  -- in the bulk lane ------------> Waiting for Memory --+                                         |
//!     |  |  +---- it can join other units -----> Waiting for Batch ---+--> Reading -- its batch has failed ---->+
//!     |  +------- it cannot conflict ---------------------------------+--> Direct -- no result ---------------->+
//!     |                                                               |                                         |
//!     +---------- it can --> Waiting for Keys -- they are free -------+--> InTxn -- no result ----------------->+
//!                     |        ^                                            |  ^
//!                     |        +-- its time is up, or news --+              |  | a push takes it along
//!                     +-- a pop of empty keys --> Waiting for Push <--------+--+ (from InTxn: it has found nothing)
//! ```
//!
//! Every state can end the unit with its replies or a failure, except that the waits for pops and for a push end it only by
//! cancellation.

use std::collections::BTreeSet;

use haystack_client_core::OpId;
use haystack_wire::ids::GroupId;

use crate::IdMap;
use crate::execution::backend::ConnectionId;
use crate::execution::report::Terms;
use crate::execution::snapshot::Round;
use crate::execution::unit::{Route, Unit};

#[derive(Debug)]
pub(super) enum State {
    /// The unit has no request in flight that could take effect, so it can be cancelled at once.
    Waiting(Unit, WaitFor),
    /// The unit is one native request, with this operation if that has started and is not grouped.
    Direct(Unit, Option<OpId>),
    /// This other thread of the daemon owns the unit, which had this route here.
    Delegated(usize, Route),
    /// Another daemon runs the unit.
    Forwarded(Unit, Box<Terms>),
    /// A batch of pipelined reads owns the unit.
    Reading,
    /// The optimistic transaction with this ID owns the unit.
    InTxn(u64),
    /// The bulk lane owns the unit, which `runs_on` if its client has closed only its sending side.
    Escalated { runs_on: bool },
}

#[derive(Debug)]
pub(super) enum WaitFor {
    /// The unit is a push, and the blocked clients that it will serve have yet to be parked.
    Pops,
    /// Partitions must answer a read, before the unit is sent or holds any key.
    Probe(Probed, Box<Round>),
    /// The previous unit of the connection has yet to send its commit.
    Predecessor,
    /// The start of this queue's next batch.
    Batch(Queue),
    /// The unit is in the queues of its keys.
    Keys,
    /// The unit is a parked pop, with this order of arrival.
    Push(u64),
    /// This many bytes, in the bulk lane.
    Memory(usize),
}

/// The units that may form a batch (`batcher.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Queue {
    pub(super) kind: BatchKind,
    /// The partition that decides the batch's commit.
    pub(super) primary: Option<GroupId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BatchKind {
    /// Pipelined reads across partitions (`reads.rs`).
    Read,
    /// Short optimistic writes to separate keys (`grouped_optimistic.rs`).
    Optimistic,
    /// Pipelined writes across partitions (`grouped_transactions.rs`).
    Transaction,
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
        match self {
            Self::Waiting(unit, _) | Self::Direct(unit, _) | Self::Forwarded(unit, _) => Some(unit),
            Self::Reading | Self::InTxn(_) | Self::Delegated(..) | Self::Escalated { .. } => None,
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
    pub(super) fn wait(&mut self, unit: Unit, wait: WaitFor) {
        self.set(unit.owner, State::Waiting(unit, wait));
    }

    #[inline]
    pub(super) fn take(&mut self, owner: ConnectionId) -> Option<State> {
        self.all.swap_remove(&owner)
    }

    pub(super) fn take_waiting(&mut self, owner: ConnectionId) -> Option<Unit> {
        self.take_if(owner, |_| true)
    }

    /// Takes an owner's unit if its wait matches. It may have been cancelled, and the owner may have another by now.
    pub(super) fn take_if(
        &mut self,
        owner: ConnectionId,
        matches: impl Fn(&WaitFor) -> bool,
    ) -> Option<Unit> {
        match self.take(owner)? {
            State::Waiting(unit, wait) if matches(&wait) => Some(unit),
            other => {
                self.set(owner, other);
                None
            }
        }
    }

    /// The owners of the states that match, in the order of their IDs.
    pub(super) fn owners(&self, matches: impl Fn(&State) -> bool) -> BTreeSet<ConnectionId> {
        self.all.iter().filter(|(_, state)| matches(state)).map(|(owner, _)| *owner).collect()
    }
}
