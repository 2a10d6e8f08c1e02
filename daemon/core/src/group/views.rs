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

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{Ballot, GroupId, LogIndex, NodeId, Slot, ViewId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::view::{Division, StopSign, ViewMessage, ViewStart};
use haystack_wire::rng::Rng;

use super::audit::Audit;
use super::clock::Clock;
use super::reconfiguration::Placement;
use super::{Group, Machine, Out, Sink};
use crate::broadcast::Role;
use crate::config::Config;
use crate::election::{self, Election};
use crate::mutation::mutated;
use crate::store::Store;

/// A learner discards its state after this long without a leader, unless its log ends in a stop-sign.
const LEARNER_PATIENCE: Duration = Duration::from_secs(30);
/// How often a learner whose log ends in a stop-sign asks for the next view while the leader is silent.
const LEARNER_DOUBT: Duration = Duration::from_secs(1);
/// A new view is reported as leaderless after this time. It usually has a leader within a few round trips.
const HEIR_PATIENCE: Duration = Duration::from_millis(500);

/// Creates the election for a view of `replicas`, with the other settings from `before`. Earlier replicas have higher
/// priority. Returns `None` for a learner.
pub(super) fn election(
    before: &election::Config,
    replicas: &[NodeId],
    now: Instant,
    rng: &mut Rng,
) -> Option<Election> {
    let rank = replicas.iter().position(|replica| *replica == before.me)?;
    let priority = (replicas.len() - rank) as u32;
    let config = election::Config { replicas: replicas.to_vec(), priority, ..*before };
    Some(Election::new(config, now, rng.fork()))
}

impl Group {
    /// The description of the current view that is sent to other nodes.
    pub fn began(&self) -> ViewStart {
        self.began.clone()
    }

    /// The designated leader of a view that has not had a leader yet.
    pub fn heir(&self) -> Option<NodeId> {
        self.heir.and_then(|(heir, _)| heir)
    }

    /// Whether the group owns a slot, as far as this replica knows.
    pub fn serves(&self, slot: Slot) -> bool {
        self.slots().is_some_and(|slots| slots.first <= slot && slot <= slots.last)
    }

    /// The learners that this leader replicates to.
    pub fn learners(&self) -> &[NodeId] {
        self.broadcast.learners()
    }

    /// The numbers of reachable and required voters, if fewer than `min_replicas_for_writes` are reachable.
    pub(super) fn lacks_writers(&self) -> Option<(u32, u32)> {
        let needed = self.writers.min(self.replicas().len() as u32);
        let election = self.election.as_ref()?;
        let answer = election.live() as u32;
        // Reachability is unknown until the first heartbeat round ends.
        (election.has_judged() && answer < needed).then_some((answer, needed))
    }

    /// The slots that the group has now, as far as this replica knows; none for the directory.
    pub fn slots(&self) -> Option<SlotRange> {
        match &self.machine {
            Machine::Directory { .. } => None,
            Machine::Data(store) => Some(store.slots()),
        }
    }

    /// Whether the stop-sign is decided, so that the next view may already accept writes.
    pub(super) fn is_over(&self) -> bool {
        let over = self.broadcast.stop_index().is_some_and(|stop| self.broadcast.decided() > stop);
        over && !mutated!(self, ReadAfterStop)
    }

    /// The leader's dismissal of a node outside the view. A former learner may hold a stop-sign that was never decided,
    /// and would otherwise wait forever for the next view.
    pub fn needless(&self, node: NodeId) -> Option<ViewMessage> {
        let Role::Leader { ballot, ready: true } = self.broadcast.role() else { return None };
        let idle = !self.takes_part(node) && !self.broadcast.stopped();
        idle.then(|| ViewMessage::Needless { group: self.id, view: self.view(), ballot })
    }

    /// Retires this learner after a leader has dismissed it. Only a ballot above the accepted round proves that a
    /// stop-sign in the local log was abandoned.
    pub fn on_needless(&mut self, view: ViewId, ballot: Ballot, sink: &mut Sink) {
        if !self.votes() && view == self.view() && ballot > self.broadcast.accepted_round() {
            self.retire(None, sink);
        }
    }

    /// The stop-sign at the end of the local log, if any.
    pub(super) fn stop_sign(&self) -> Option<(LogIndex, StopSign)> {
        let stop = self.broadcast.stop_index()?;
        let entry = self.broadcast.entry(stop)?.copied();
        Some((stop, decode_whole(&entry.body, "stop-sign").ok()?))
    }

    /// The next view's voters, if the stop-sign is decided but the view is not closed yet.
    pub fn awaits(&self) -> Vec<NodeId> {
        let ended = self.votes() && self.is_over();
        self.stop_sign().filter(|_| ended).map(|(_, sign)| sign.replicas).unwrap_or_default()
    }

    /// Whether the view has ended, and the next cannot begin because no majority of its voters responds.
    pub fn is_stuck(&self, responds: impl Fn(NodeId) -> bool) -> bool {
        let next = self.awaits();
        !next.is_empty() && 2 * next.iter().filter(|node| responds(**node)).count() <= next.len()
    }

    /// Handles another replica's announcement that a view has begun.
    pub fn on_begun(&mut self, now: Instant, start: ViewStart, heir: Option<NodeId>, sink: &mut Sink) {
        if (start.history, start.view) > (self.history(), self.view()) {
            let votes = start.replicas.contains(&self.me);
            self.begin(now, start, heir, votes, sink);
        }
    }

    /// Handles a leader's request to become a learner in the view `start`.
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
        heir: Option<NodeId>,
        takes_part: bool,
        sink: &mut Sink,
    ) {
        self.pump(now, sink);
        if !takes_part || start.history != self.history() {
            return self.retire(Some((start, heir)), sink);
        }
        self.take_part(now, start, heir, sink);
    }

    /// Enters a view as a voter or learner.
    pub(super) fn take_part(
        &mut self,
        now: Instant,
        start: ViewStart,
        heir: Option<NodeId>,
        sink: &mut Sink,
    ) {
        self.transfer.giving().stop_helping(&mut self.machine);
        // A split in the old view's stop-sign takes effect between the two views.
        let passed = self.stop_sign().filter(|(stop, _)| self.broadcast.applied() > *stop);
        self.broadcast.enter(now, &start.replicas, start.start, start.chain);
        self.election = election(&self.elects, &start.replicas, now, &mut self.rng);
        self.reconfiguration.handle_new_view();
        self.audit = Audit::default();
        self.heard = now;
        self.leader = None;
        self.began = start;
        if let Some((stop, sign)) = passed {
            self.divide(stop, &sign, sink);
        }
        // Apply the remaining decided entries and reply to their clients before refusing the rest.
        self.pump(now, sink);
        self.refuse_waiting(&Refusal::NotLeader, sink);
        sink.push_back(Out::Entered(self.began()));
        self.succeed(now, heir, sink);
    }

    /// Performs the split in the stop-sign at `stop`, if any. Every replica that applies it does so, and a majority of
    /// the next view has the log up to here, so both groups survive the loss of a minority.
    pub(super) fn divide(&mut self, stop: LogIndex, sign: &StopSign, sink: &mut Sink) {
        let (Some(Division { at, new }), Machine::Data(store)) = (sign.division, &mut self.machine) else {
            return;
        };
        let Some(chain) = self.broadcast.chain(stop + 1) else { return };
        self.transfer.free_later(store.end_backups_for_split(at, new));
        let Some(half) = store.divide(stop, at, new) else { return };
        let start = ViewStart {
            group: new,
            history: self.began.history,
            view: ViewId(0),
            replicas: sign.replicas.clone(),
            start: stop + 1,
            chain,
            slots: Some(half.slots()),
        };
        self.halves.push_back((start, half));
        sink.push_back(Out::Split { group: self.id });
    }

    /// Takes the first view and state of a group that was split off here and has no local replica yet.
    pub fn take_half(&mut self) -> Option<(ViewStart, Store)> {
        self.halves.pop_front()
    }

    /// A replica that starts with the complete state of its view, after a split or forced recovery.
    pub fn half(config: &Config, me: NodeId, began: ViewStart, state: Store, now: Instant, rng: Rng) -> Self {
        let (start, chain) = (began.start, began.chain);
        let mut group = Self::new(config, me, began, *state.limits(), now, rng);
        group.broadcast.begin_at(start, chain);
        group.clock = Clock::new(now, Some(&state));
        group.machine = Machine::Data(state);
        group
    }

    /// Records the leader that the previous view designated. If it is this replica, it claims leadership at once.
    pub fn succeed(&mut self, now: Instant, heir: Option<NodeId>, sink: &mut Sink) {
        self.heir = Some((heir, now));
        if heir != Some(self.me) {
            return;
        }
        // Announce the view first, so that peers do not drop the messages sent in it.
        let to = self.replicas().iter().copied().filter(|node| *node != self.me).collect();
        let message = ViewMessage::Begun { start: self.began(), leader: heir };
        sink.push_back(Out::View { to, message });
        let state = self.state(now);
        if let Some(election) = &mut self.election {
            election.claim(now, &state);
        }
        self.pump(now, sink);
    }

    pub(super) fn retire(&mut self, by: Option<(ViewStart, Option<NodeId>)>, sink: &mut Sink) {
        self.refuse_waiting(&Refusal::NotLeader, sink);
        sink.push_back(Out::Retired { group: self.id, by });
    }

    /// Refuses the reads, the watches and the blocked commands.
    pub(super) fn refuse_waiting(&mut self, why: &Refusal, sink: &mut Sink) {
        for read in self.reads.drain() {
            self.refuse(read.reply_to, read.id, why.clone(), sink);
        }
        for waiter in self.blocked.take() {
            self.refuse(waiter.reply_to, waiter.id, why.clone(), sink);
        }
        for poll in
            self.watchers.take_until(Instant::from_nanos(u64::MAX)).into_iter().flat_map(|(_, polls)| polls)
        {
            self.refuse(poll.reply_to, poll.id, why.clone(), sink);
        }
    }

    /// Handles a new map, and retires this replica if a later view excludes it. That is safe because a view begins only
    /// once a majority of it has the whole log.
    pub fn on_map(&mut self, map: &PartitionMap, sink: &mut Sink) {
        self.epoch = map.epoch;
        self.writers = map.settings.min_replicas_for_writes;
        let (history, view, slots, replicas) = match map.partition(self.id) {
            _ if self.id == GroupId::DIRECTORY => {
                (map.history, map.directory.view, None, &map.directory.replicas)
            }
            Some(part) => {
                let slots = SlotRange { first: part.first, last: part.last };
                (part.history, part.view, Some(slots), &part.replicas)
            }
            // The map predates the split that created this group, or a recovered directory has lost that split.
            None => {
                self.reconfiguration.set_mapped(None);
                return;
            }
        };
        self.reconfiguration.set_mapped(Some(Placement { history, view, slots }));
        if (history, view) > (self.history(), self.view()) && !replicas.contains(&self.me) {
            self.retire(None, sink);
        }
    }

    /// Runs the timers of view changes.
    pub(super) fn view_timeout(&mut self, now: Instant, sink: &mut Sink) {
        if let Some((_, since)) = self.heir
            && self.leader.is_none()
            && now.saturating_since(since) >= HEIR_PATIENCE
        {
            self.heir = None;
            sink.push_back(Out::Leader(self.id, None));
        }
        if !self.votes() {
            return self.learner_timeout(now, sink);
        }
        self.reconfiguration_timeout(now, sink);
    }

    /// When a learner acts on its leader's silence.
    pub(super) fn learner_deadline(&self) -> Option<Instant> {
        match (self.votes(), self.broadcast.stopped()) {
            (true, _) => None,
            (false, true) => Some(self.next_resend.max(self.heard + LEARNER_DOUBT)),
            (false, false) => Some(self.heard + LEARNER_PATIENCE),
        }
    }

    /// Retires an abandoned learner. If its log ends in a stop-sign, the next view may depend on this copy and the
    /// announcement may have been lost, so the learner asks the voters instead.
    fn learner_timeout(&mut self, now: Instant, sink: &mut Sink) {
        if self.learner_deadline().is_none_or(|at| at > now) {
            return;
        }
        let Some((_, sign)) = self.stop_sign() else { return self.retire(None, sink) };
        self.next_resend = now + LEARNER_DOUBT;
        let all: BTreeSet<NodeId> = self.replicas().iter().chain(&sign.replicas).copied().collect();
        let to = all.into_iter().filter(|node| *node != self.me).collect();
        sink.push_back(Out::View { to, message: ViewMessage::Ask { group: self.id } });
    }
}
