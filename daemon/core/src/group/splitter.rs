//! Prepares a split in bounded steps, and undoes the preparation if the split is abandoned.
//!
//! A replica *prepares* by moving the departing records to a second tree. The leader appends the split's stop-sign once
//! it and a majority are prepared, after a limited wait for the other followers. A replica that meets the stop-sign
//! unprepared continues in steps, while the majority serves clients:
//!
//! - If its log ends with the stop-sign, it enters the next view only when it is prepared. The view and the split then
//!   reach its disk together.
//! - If it receives the stop-sign in a later view, it stops applying there. It neither campaigns nor serves stale reads
//!   until it has split.
//!
//! The replay at a start and a forced recovery perform a split in one step, whose time grows with the partition. So does
//! a replica that is already a candidate or the leader when it learns that an earlier view has decided a split.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::view::{Division, ViewMessage};
use haystack_wire::sorted::SortedMap;

use super::replica::Replica;
use super::{Machine, Out, Sink};
use crate::broadcast::ENTRY_OVERHEAD;
use crate::mutation::mutated;

/// The interval between steps.
const STEP_PERIOD: Duration = Duration::from_millis(1);
/// A step that is urgent, or follows many writes, does the work of up to this many steps.
const STEPS_MAX: usize = 4;
/// A split is abandoned if it has not been requested for this long. The coordinator repeats its request five times a
/// second.
const REQUEST_TTL: Duration = Duration::from_secs(5);
/// How long a follower's `Prepared` counts. The follower loses its preparation if it restarts or installs a snapshot.
const PREPARED_TTL: Duration = Duration::from_secs(1);
/// How long a prepared leader waits for responsive followers that its majority does not need.
const STRAGGLER_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Requested {
    division: Division,
    renewed: Instant,
    /// When this replica completed its preparation.
    prepared_at: Option<Instant>,
    /// When each follower last reported that it is prepared.
    followers: SortedMap<NodeId, Instant>,
}

#[derive(Debug)]
pub(super) struct Splitter {
    requested: Option<Box<Requested>>,
    /// `None` if no split is requested and no preparation is left to undo.
    next_step: Option<Instant>,
    last_step: Instant,
    /// The cumulative weight of the log at the last step.
    appended: u64,
    /// See [`crate::config::Config::split_step`].
    step: usize,
}

impl Splitter {
    pub(super) const fn new(step: usize) -> Self {
        Self { requested: None, next_step: None, last_step: Instant::ZERO, appended: 0, step }
    }

    /// Starts or renews the preparation of `division`. `None` abandons the current split.
    pub(super) fn request(&mut self, now: Instant, division: Option<Division>) {
        self.requested.take_if(|requested| Some(requested.division) != division);
        if let Some(division) = division {
            let new = Requested { division, renewed: now, prepared_at: None, followers: SortedMap::new() };
            self.requested.get_or_insert_with(|| Box::new(new)).renewed = now;
        }
        if division.is_some() || self.next_step.is_some() {
            self.wake(now);
        }
    }

    /// Schedules a step as soon as the pace allows.
    pub(super) fn wake(&mut self, now: Instant) {
        self.next_step = Some(now.max(self.last_step + STEP_PERIOD));
    }

    pub(super) fn on_prepared(&mut self, now: Instant, from: NodeId, division: Division) {
        if let Some(requested) = self.requested.as_mut().filter(|requested| requested.division == division) {
            requested.followers.insert(from, now);
        }
    }

    /// Whether the store can be split within one step without any preparation.
    fn is_small(&self, replica: &Replica) -> bool {
        replica.store().is_none_or(|store| store.rows().split_cost() <= (STEPS_MAX * self.step) as u64)
            || mutated!(replica, SplitAtOnce)
    }

    /// Whether the split must wait until flushed keys are freed. Counting those of each half would stall the node.
    pub(super) fn awaits_flush(&self, replica: &Replica, is_flush_pending: bool) -> bool {
        !self.is_small(replica)
            && (is_flush_pending || replica.store().is_some_and(|store| store.keys().is_flushing()))
    }

    /// Whether this replica can perform the split without stalling its node.
    pub(super) fn is_prepared(&self, replica: &Replica, Division { at, new }: Division) -> bool {
        self.is_small(replica) || replica.store().is_some_and(|store| store.rows().is_split_prepared(at, new))
    }

    /// The followers that must prepare the requested split, and have not reported that they are done.
    pub(super) fn unprepared(&self, now: Instant, replica: &Replica) -> Vec<NodeId> {
        let Some(requested) = self.requested.as_ref().filter(|_| !self.is_small(replica)) else {
            return Vec::new();
        };
        let mut peers = replica.peers();
        peers.retain(|node| requested.followers.get(node).is_none_or(|at| now >= *at + PREPARED_TTL));
        peers
    }

    /// Whether enough replicas are prepared for this leader to append the split's stop-sign.
    pub(super) fn may_stop(&self, now: Instant, replica: &Replica) -> bool {
        let Some(Requested { prepared_at: Some(prepared_at), .. }) = self.requested.as_deref() else {
            return self.is_small(replica);
        };
        let unprepared = self.unprepared(now, replica);
        2 * unprepared.len() < replica.replicas().len()
            && (now >= *prepared_at + STRAGGLER_WAIT
                || !unprepared.iter().any(|node| replica.responds(*node)))
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_step
    }

    /// Does one step. A split that is already in the log takes precedence over the requested split.
    pub(super) fn step(&mut self, now: Instant, replica: &mut Replica, sink: &mut Sink) {
        self.requested.take_if(|requested| now >= requested.renewed + REQUEST_TTL);
        let logged = replica.logged_split();
        let requested = self.requested.as_ref().map(|it| it.division);
        // The scan speeds up with the writes, so that new keys cannot outrun it. It does not make up for late steps: on
        // a slow host, longer steps would make each other later still.
        let appended = replica.broadcast.appended_bytes();
        let extra = appended.saturating_sub(std::mem::replace(&mut self.appended, appended)) / ENTRY_OVERHEAD;
        let most = STEPS_MAX * self.step;
        let budget = if logged.is_some() { most } else { most.min(self.step + extra as usize) };
        let division = logged.or(requested);
        let is_done = match (&mut replica.machine, division) {
            (Machine::Data(store), Some(Division { at, new })) => {
                store.rows_mut().prepare_split(at, new, budget)
            }
            (Machine::Data(store), None) => store.rows_mut().abandon_split(budget),
            (Machine::Directory { .. }, _) => true,
        };
        self.last_step = now;
        self.next_step = if is_done { division.map(|_| now + PREPARED_TTL) } else { Some(now + STEP_PERIOD) };
        let Some(requested) = self.requested.as_mut().filter(|_| division == requested) else { return };
        requested.prepared_at = is_done.then(|| requested.prepared_at.unwrap_or(now));
        if let Some(leader) = replica.leader_elsewhere().filter(|_| is_done) {
            let message = ViewMessage::Prepared { group: replica.id(), division: requested.division };
            sink.push_back(Out::View { to: vec![leader], message });
        }
    }
}
