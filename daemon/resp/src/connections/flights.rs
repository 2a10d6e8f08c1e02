//! The units that one connection has in flight, and how long they take (daemon/resp/src/execution/executor/early.rs).

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::level::Feature;

use super::shared::Shared;
use crate::execution::backend::{ConnectionId, Failure};
use crate::execution::executor::Executor;
use crate::execution::unit::{Done, Name, Unit};

/// If writes take this many times as long as the connection's fastest, they wait for processors rather than for commits.
/// Scripts then do not start early, because they cost much less in large batches.
const SLOWDOWN_MAX: u32 = 3;

#[derive(Debug)]
pub(super) struct Early {
    pub(super) owner: ConnectionId,
    pub(super) commands: usize,
    pub(super) started: Instant,
    pub(super) result: Option<Result<Done, Failure>>,
}

/// The units that a connection has in flight.
#[derive(Debug, Default)]
pub(super) struct Flights {
    /// Whether the client has ever sent a command while it waited for a reply. Only then do its units get names.
    pub(super) is_shared: bool,
    /// The owner of the awaited unit, if that has started early.
    pub(super) first: Option<ConnectionId>,
    /// The units behind the awaited one, in order.
    pub(super) early: VecDeque<Early>,
    /// The name and the start of the last unit, if another may follow it.
    pub(super) last: Option<(Name, Instant)>,
    /// When the awaited unit started, if it writes.
    pub(super) started: Option<Instant>,
    /// How long the previous unit that writes took, and how long the fastest one.
    pub(super) latency: Duration,
    latency_min: Option<Duration>,
    /// Whether the commands behind the early units must be refused, because an earlier one has failed.
    pub(super) refuses_rest: bool,
}

impl Flights {
    pub(super) fn has_early(&self) -> bool {
        !self.early.is_empty()
    }

    /// The number of commands in the early units.
    pub(super) fn early_commands(&self) -> usize {
        self.early.iter().map(|early| early.commands).sum()
    }

    /// Lets another unit follow one that starts now, if that is of use.
    pub(super) fn name(&mut self, shared: &mut Shared, unit: &mut Unit) {
        // A message's receivers are counted when it is answered, and a read has no commit to follow.
        let writes = unit.writes();
        if self.is_shared
            && shared.backend.level.has(Feature::Chains)
            && writes
            && unit.steps.iter().all(|it| it.mailbox().is_none())
        {
            unit.order.name = Executor::new_name(&mut shared.backend);
        }
        self.last = unit.order.name.map(|name| (name, shared.now));
        if !self.has_early() {
            self.started = writes.then_some(shared.now);
        }
    }

    /// Notes that the awaited unit has ended.
    pub(super) fn measure(&mut self, now: Instant) {
        if let Some(started) = self.started.take() {
            self.latency = now.saturating_since(started);
            self.latency_min = Some(self.latency_min.map_or(self.latency, |it| it.min(self.latency)));
        }
    }

    pub(super) fn waits_for_processors(&self) -> bool {
        self.latency_min.is_some_and(|least| self.latency > SLOWDOWN_MAX * least)
    }

    /// Cancels the early units, and ignores their results.
    pub(super) fn discard(&mut self, shared: &mut Shared) {
        self.early.drain(..).rev().for_each(|early| shared.executor.cancel(&mut shared.backend, early.owner));
        self.last = None;
    }

    /// Keeps the units from taking effect, as far as that is still possible.
    pub(super) fn cancel(&self, shared: &mut Shared, client: ConnectionId) {
        let owners = self.early.iter().rev().map(|early| early.owner).chain([self.first.unwrap_or(client)]);
        owners.for_each(|owner| shared.executor.cancel(&mut shared.backend, owner));
    }
}
