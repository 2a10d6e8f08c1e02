//! Keeps the units that one connection has in flight in their order (daemon/resp/src/execution/executor/early.rs).

use std::collections::VecDeque;

use haystack_instrument::mutated;
use haystack_wire::ids::GroupId;

use super::backend::{Backend, ConnectionId};
use super::unit::{Done, Name, Unit};
use crate::IdMap;
use crate::cache::Cache;

/// The memory for the names of completed units. A follower that finds its predecessor forgotten runs again.
const COMPLETED_BYTES_MAX: usize = 1 << 20;

/// What an executor knows of a named unit.
#[derive(Clone, Copy, Debug)]
pub(super) enum Standing {
    /// Its owner, and the partition of all its keys.
    Running(ConnectionId, Option<GroupId>),
    /// All its commands have run, and none of them can run again.
    Completed,
    /// It may have failed, or run only in part.
    Unknown,
}

/// Whether a result, once it is committed, lets the unit's follower take effect.
///
/// A remote unit needs its receipt for that. Without one, its origin runs it again if the report is lost.
pub(super) fn completes(backend: &Backend, unit: &Unit, done: &Done) -> bool {
    (unit.is_completed_by(done) || mutated!(backend, EarlyUnitSkipsCommands))
        && unit.remote().is_none_or(|remote| remote.has_receipt || mutated!(backend, EarlyUnitTrustsReport))
}

#[derive(Debug, Default)]
pub(super) struct Sequences {
    running: IdMap<Name, (ConnectionId, Option<GroupId>)>,
    pub(super) completed: Cache<Name, ()>,
    /// The owners that wait for a running unit.
    followers: IdMap<Name, ConnectionId>,
    /// The owners whose wait is over.
    pub(super) woken: VecDeque<ConnectionId>,
}

impl Sequences {
    pub(super) fn begin(&mut self, name: Name, owner: ConnectionId, partition: Option<GroupId>) {
        self.running.insert(name, (owner, partition));
    }

    pub(super) fn standing(&self, name: Name) -> Standing {
        match self.running.get(&name) {
            Some(&(owner, partition)) => Standing::Running(owner, partition),
            None if self.completed.get(&name).is_some() => Standing::Completed,
            None => Standing::Unknown,
        }
    }

    pub(super) fn wait_for(&mut self, name: Name, follower: ConnectionId) {
        self.followers.insert(name, follower);
    }

    /// Wakes the follower of a unit that has sent its commit, or has ended.
    pub(super) fn wake_follower(&mut self, name: Name) {
        self.woken.extend(self.followers.swap_remove(&name));
    }

    pub(super) fn end(&mut self, name: Name, is_completed: bool) {
        self.running.swap_remove(&name);
        if is_completed {
            self.completed.insert(name, (), 0);
            self.completed.trim(COMPLETED_BYTES_MAX);
        }
        self.wake_follower(name);
    }
}
