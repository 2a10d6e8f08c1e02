//! Moves a group's components from one view to the next (docs/internals/consensus.md#reconfiguration).
//!
//! The leader replicates the log to the learners, and appends the stop-sign once they have nearly caught up. It
//! *closes* the view when the stop-sign is decided and a majority of the next view's voters has the whole log. No
//! decided entry then depends on the old view, so each replica may enter the next view or discard its state.
//!
//! A decided stop-sign alone is not enough: the last entries might exist only on departing replicas, and the new voters
//! could neither lead nor catch up. With both conditions, no replica is ever in two views, and no state is fetched
//! across views. Until a view is closed, it holds elections as usual but accepts no writes.
//!
//! A replica that missed the change keeps sending heartbeats in the old view, and its peers reply with the new one. A
//! leader elected by such stragglers finds the stop-sign in the log that it adopts, so it serves neither writes nor
//! reads.
//!
//! When a replica enters a view, it checks that its log matches the entries decided in earlier views. After a mismatch,
//! it drops its undecided entries and waits for a Sync. Until the Sync, it may vote but not lead.
//!
//! Durable nodes that depart keep their IDs until the directory has recorded the next view, in case Begun is lost.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, GroupId, LogIndex, NodeId, ViewId};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::election::LEASE_MAX;
use haystack_wire::message::view::{Change, Division, StopSign, ViewMessage, ViewStart};

use super::audit::Audit;
use super::reconfiguration::Placement;
use super::replica::Applying;
use super::{Group, Machine, Out, Sink};
use crate::broadcast::Role;
use crate::mutation::mutated;
use crate::store::Store;

impl Group {
    /// Handles the coordinator's proposed view change. Every replica prepares for a split, but only the leader drives
    /// the change.
    pub fn on_change(&mut self, now: Instant, change: Change, sink: &mut Sink) {
        // A Change for another view names a split that this view will not perform.
        if change.view == self.view() {
            self.splitter.request(now, change.division);
        }
        self.reconfiguration.on_change(now, &mut self.replica, change, sink);
    }

    /// Starts a new view with the same voters, because a voter that has lost its replica may not vote in the current
    /// view again. A view change that is already in progress serves the same purpose.
    pub fn renew_view(&mut self, now: Instant, sink: &mut Sink) {
        self.reconfiguration.renew_view(now, &mut self.replica, sink);
    }

    /// Builds the message with which the leader tells `node`, if it is outside the view, to remove its replica. A
    /// former learner may hold a stop-sign that was never decided, and would otherwise wait forever for the next view.
    pub fn needless(&self, node: NodeId) -> Option<ViewMessage> {
        let Role::Leader { ballot, ready: true } = self.replica.broadcast.role() else { return None };
        // With a stop-sign in the log, the next view may need that node's copy.
        let idle = !self.replica.takes_part(node) && !self.replica.broadcast.stopped();
        idle.then(|| ViewMessage::Needless { group: self.id(), view: self.view(), ballot })
    }

    /// Retires this learner after a leader has dismissed it. Only a ballot above the accepted round proves that a
    /// stop-sign in the local log was abandoned.
    pub fn on_needless(&mut self, view: ViewId, ballot: Ballot, sink: &mut Sink) {
        if !self.votes() && view == self.view() && ballot > self.replica.broadcast.accepted_round() {
            self.retire(None, sink);
        }
    }

    /// The next view's voters, if the stop-sign is decided but the view is not closed yet.
    pub fn awaits(&self) -> Vec<NodeId> {
        let ended = self.votes() && self.replica.is_over();
        self.replica.stop_sign().filter(|_| ended).map(|(_, sign)| sign.replicas).unwrap_or_default()
    }

    /// Whether the view has ended, and the next cannot begin because no majority of its voters responds.
    pub fn is_stuck(&self, responds: impl Fn(NodeId) -> bool) -> bool {
        let next = self.awaits();
        !next.is_empty() && 2 * next.iter().filter(|node| responds(**node)).count() <= next.len()
    }

    /// Handles another replica's announcement that a view has begun.
    pub fn on_begun(&mut self, now: Instant, start: ViewStart, successor: Option<NodeId>, sink: &mut Sink) {
        // Views only advance: returning to one would mean voting in it without the promises made there. Skipping views
        // is safe, since each is announced only after its predecessor has closed.
        if (start.history, start.view) > (self.history(), self.view()) {
            let votes = start.replicas.contains(&self.replica.me);
            if votes && start.history == self.history() && !self.prepare_to_leave_view(now) {
                // Deferring is safe, since the announcement could equally have been delayed by the network.
                self.deferred_view.take_if(|deferred| deferred.0.view < start.view);
                self.deferred_view.get_or_insert_with(|| Box::new((start, successor)));
                return;
            }
            self.begin(now, start, successor, votes, sink);
        }
    }

    /// Returns whether entering the next view takes only a short step. If not, schedules the work that must come first.
    pub(super) fn prepare_to_leave_view(&mut self, now: Instant) -> bool {
        let is_ready = self.replica.applying != Applying::Paused
            && self
                .replica
                .logged_split()
                .is_none_or(|split| self.splitter.is_prepared(&self.replica, split));
        if !is_ready {
            self.splitter.wake(now);
        }
        is_ready
    }

    /// Handles a leader's request that this replica become a learner in the view `start`.
    pub fn on_learn(&mut self, now: Instant, start: ViewStart, sink: &mut Sink) {
        let newer = (start.history, start.view) > (self.history(), self.view());
        // A voter ignores this until it learns that its own view has ended, and is then recreated as a learner.
        if newer && !self.votes() {
            self.begin(now, start, None, true, sink);
        }
    }

    /// Leaves the current view permanently: enters `start` if `takes_part`, and otherwise retires.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        start: ViewStart,
        successor: Option<NodeId>,
        takes_part: bool,
        sink: &mut Sink,
    ) {
        // The queued outputs belong to the old view, and must not be sent under the new one's number.
        self.pump(now, sink);
        // Another history does not continue this log, so none of this state can be carried into it.
        if !takes_part || start.history != self.history() {
            return self.retire(Some((start, successor)), sink);
        }
        self.enter_view(now, start, successor, sink);
    }

    /// Enters a view as a voter or learner.
    pub(super) fn enter_view(
        &mut self,
        now: Instant,
        start: ViewStart,
        successor: Option<NodeId>,
        sink: &mut Sink,
    ) {
        self.transfer.serving.stop_helping(&mut self.replica.machine);
        // A split in the old view's stop-sign takes effect between the two views.
        let passed = self.replica.stop_sign().filter(|(stop, _)| self.replica.broadcast.applied() > *stop);
        self.replica.enter(now, start);
        self.reconfiguration.handle_new_view();
        self.splitter.request(now, None);
        self.audit = Audit::default();
        if let Some((stop, sign)) = passed {
            self.split(stop, &sign, sink);
        }
        // Apply the remaining decided entries and reply to their clients, before refusing the requests that are still
        // waiting. A split must reach the disk together with the view, or a restart would lose the new group's state.
        self.pump_without_pause(now, sink);
        // Reads and latches were waiting for the old view's leader, whose confirmation says nothing about the new view.
        self.requests.refuse_waiting(&self.replica, &Refusal::NotLeader, sink);
        sink.push_back(Out::Entered(self.began()));
        self.succeed(now, successor, sink);
    }

    /// Performs the split that the stop-sign at `stop` orders, if any. Every replica that applies the stop-sign splits,
    /// and a majority of the next view has the log up to `stop`, so both groups survive the loss of a minority.
    pub(super) fn split(&mut self, stop: LogIndex, sign: &StopSign, sink: &mut Sink) {
        let (Some(Division { at, new }), Machine::Data(store)) = (sign.division, &mut self.replica.machine)
        else {
            return;
        };
        let Some(chain) = self.replica.broadcast.chain(stop + 1) else { return };
        let Some(child) = store.divide(stop, at, new) else { return };
        // The new group continues from the same index and hash on every replica, so they agree without any message.
        let start = ViewStart {
            group: new,
            history: self.history(),
            view: ViewId(0),
            replicas: sign.replicas.clone(),
            start: stop + 1,
            chain,
            slots: Some(child.slots()),
        };
        self.children.push_back((start, child));
        sink.push_back(Out::Split { group: self.id() });
    }

    /// Takes the first view and state of a group that was split off here and has no local replica yet.
    pub fn take_child(&mut self) -> Option<(ViewStart, Store)> {
        self.children.pop_front()
    }

    /// Records the leader that the previous view designated. If it is this replica, it takes over at once.
    pub fn succeed(&mut self, now: Instant, successor: Option<NodeId>, sink: &mut Sink) {
        self.replica.succeed(now, successor, sink);
        if successor == Some(self.replica.me) {
            self.pump(now, sink);
        }
    }

    pub(super) fn retire(&mut self, by: Option<(ViewStart, Option<NodeId>)>, sink: &mut Sink) {
        self.requests.refuse_waiting(&self.replica, &Refusal::NotLeader, sink);
        sink.push_back(Out::Retired { group: self.id(), by });
    }

    /// Handles a new map, and retires this replica if a later view excludes it. Retiring is safe because a view begins
    /// only once a majority of its voters has the whole log.
    pub fn on_map(&mut self, map: &PartitionMap, sink: &mut Sink) {
        self.replica.set_map(map.epoch, map.settings.min_replicas_for_writes);
        self.pacer.on_map(map);
        let (history, view, slots, replicas) = match map.partition(self.id()) {
            _ if self.id() == GroupId::DIRECTORY => {
                (map.history, map.directory.view, None, &map.directory.replicas)
            }
            Some(part) => (part.history, part.view, Some(part.slots()), &part.replicas),
            // The map predates the split that created this group, or a recovered directory has lost that split.
            None => {
                self.reconfiguration.mapped = None;
                if self.is_superseded_in(map) && !mutated!(self.replica, UndoneSplitServes) {
                    self.retire(None, sink);
                }
                return;
            }
        };
        self.reconfiguration.mapped = Some(Placement { history, view, slots });
        // An older map may omit this replica only because it has joined since, so the map must be ahead of it.
        if (history, view) > (self.history(), self.view()) && !replicas.contains(&self.replica.me) {
            self.retire(None, sink);
        }
    }

    /// Whether the map gives this replica's slots to a later history. The directory records a history together with its
    /// splits, so for a group that the map lacks, this means that a forced recovery has undone the split that created it.
    pub(crate) fn is_superseded_in(&self, map: &PartitionMap) -> bool {
        let owner = self.slots().and_then(|slots| map.partition_of(slots.first));
        owner.is_some_and(|owner| owner.history > self.history())
    }

    /// Runs the timers of view changes.
    pub(super) fn view_timeout(&mut self, now: Instant, sink: &mut Sink) {
        if self.splitter.poll_timeout().is_some_and(|at| at <= now) {
            self.splitter.step(now, &mut self.replica, sink);
            self.resume_applying(now, sink);
            if let Some((start, successor)) = self.deferred_view.take().map(|deferred| *deferred) {
                self.on_begun(now, start, successor, sink);
            }
        }
        self.replica.expire_successor(now, sink);
        if !self.votes() {
            if self.reconfiguration.learner_timeout(now, &self.replica, sink) {
                self.retire(None, sink);
            }
        } else if self.reconfiguration.poll_resend(now, self.leads()) {
            if self.replica.is_over() {
                // This view has ended and the next has not begun yet. Refuse waiting reads, so that their clients retry
                // instead of hanging.
                self.requests.refuse_waiting(&self.replica, &Refusal::NotReady, sink);
            }
            self.reconfiguration.sync_learners(now, &mut self.replica, sink);
            self.reconfiguration.report(now, &self.replica, (&self.transfer, &self.pacer), sink);
            self.reconfiguration.relay_change(self.splitter.unprepared(now, &self.replica), sink);
        }
    }

    /// Retires a replica that failed an audit. The node rebuilds it from its peers.
    #[cold]
    pub(super) fn retire_diverged(&mut self, sink: &mut Sink) {
        self.retire(Some((self.began(), None)), sink);
    }

    /// Refrains from leading for the maximum lease duration, because an isolated old leader may still serve reads under
    /// a lease.
    pub fn defer_promises(&mut self, now: Instant) {
        self.replica.broadcast.defer_promises(now + Duration::from_millis(u64::from(LEASE_MAX)));
    }

    /// Performs a forced recovery: this replica keeps its data and becomes the only voter of the view `next`. It first
    /// performs the splits in `given` (those that the map already records, highest slots first) and any split in the
    /// log. The caller collects the new groups with [`Self::take_child`].
    pub fn recover(&mut self, now: Instant, next: ViewStart, given: &[Division], sink: &mut Sink) {
        self.pump(now, sink);
        // No majority is left to tell which entries were decided. Keeping all of them loses the fewest acknowledged
        // writes.
        self.replica.broadcast.decide_all(now);
        self.emptied = None;
        self.pump_without_pause(now, sink);
        // A stop-sign in the log now counts as decided, like every other entry.
        let sign = self.replica.stop_sign().and_then(|(_, sign)| sign.division);
        let end = self.replica.broadcast.len();
        for Division { at, new } in given.iter().copied().chain(sign) {
            let Machine::Data(store) = &mut self.replica.machine else { break };
            let Some(child) = store.divide(end, at, new) else { continue };
            let replicas = self.replicas().to_vec();
            let slots = Some(child.slots());
            let start = ViewStart { group: new, view: ViewId(0), replicas, slots, ..self.began() };
            self.children.push_back((start, child));
        }
        // The indexes jump ahead so that no version or session of the lost entries is issued again.
        let next = ViewStart { start: next.start.max(end + 1), slots: self.slots(), ..next };
        self.replica.broadcast.leap(next.start, next.chain);
        // The old leader may be cut off rather than dead, and still serve reads under its lease.
        self.defer_promises(now);
        // Release any snapshot that this replica was serving.
        self.pump(now, sink);
        let others = self.replica.peers();
        let message = ViewMessage::Begun { start: next.clone(), leader: Some(self.replica.me) };
        sink.push_back(Out::View { to: others, message });
        self.enter_view(now, next, Some(self.replica.me), sink);
    }
}
