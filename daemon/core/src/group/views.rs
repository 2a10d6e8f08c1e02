//! From view to view (docs/internals/consensus.md#reconfiguration): what the coordinator wants, the stop-sign, and the
//! next view.
//!
//! The leader lets learners learn the log, and appends the stop-sign once they are near its end. It *closes* the view
//! when two things are true: the stop-sign is decided, and a majority of the next view's replicas has the whole log.
//! From then on nothing that this view has decided depends on it, so that everybody who is told may leave it for good:
//! the replicas of the next view take part in that only, the others let go of everything.
//!
//! Why both: a view whose stop-sign is merely decided may have left the last entries with those that go, and those that
//! come could neither lead nor learn without them. So no replica ever takes part in two views, and no state is fetched
//! across them. Until a view is closed it goes on as ever, with elections and all, but for writes.
//!
//! Whoever did not hear of the new view goes on asking in the old one, and is told by those that left it. A leader that
//! such stragglers elect finds the stop-sign in the log that it adopts, so it neither writes nor reads.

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

/// A learner that hears from no leader for so long lets go of what it learned, unless the next view may count on it.
const LEARNER_PATIENCE: Duration = Duration::from_secs(30);
/// A learner that the next view may count on asks others of it after so long a silence, and again as often.
const LEARNER_DOUBT: Duration = Duration::from_secs(1);
/// A view without a leader is told to be so after this time: usually it gets one within a few round trips.
const HEIR_PATIENCE: Duration = Duration::from_millis(500);

/// The election of a replica that votes, in a view of these `replicas`; all else is as in `before`. The first replicas are
/// preferred for leading.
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
    /// The view that this replica takes part in, as others are to know it.
    pub fn began(&self) -> ViewStart {
        self.began.clone()
    }

    /// Who was named to lead the view, if it has not been led yet.
    pub fn heir(&self) -> Option<NodeId> {
        self.heir.and_then(|(heir, _)| heir)
    }

    /// Whether the group owns a slot, as far as this replica knows.
    pub fn serves(&self, slot: Slot) -> bool {
        self.slots().is_some_and(|slots| slots.first <= slot && slot <= slots.last)
    }

    /// Who learns from this replica.
    pub fn learners(&self) -> &[NodeId] {
        self.broadcast.learners()
    }

    /// Whether fewer replicas answer than the settings ask for: how many do, and how many should.
    pub(super) fn lacks_writers(&self) -> Option<(u32, u32)> {
        let needed = self.writers.min(self.replicas().len() as u32);
        let election = self.election.as_ref()?;
        let answer = election.live() as u32;
        // Before the first round is over nobody can have answered it.
        (election.has_judged() && answer < needed).then_some((answer, needed))
    }

    /// The slots that the group has now, as far as this replica knows; none for the directory.
    pub fn slots(&self) -> Option<SlotRange> {
        match &self.machine {
            Machine::Directory { .. } => None,
            Machine::Data(store) => Some(store.slots()),
        }
    }

    /// Whether the view's end is decided: others may write in the next one already.
    pub(super) fn is_over(&self) -> bool {
        let over = self.broadcast.stop_index().is_some_and(|stop| self.broadcast.decided() > stop);
        over && !mutated!(self, ReadAfterStop)
    }

    /// What a process is told that asks for the view without a part in it: it may hold a stop-sign that was lost with the
    /// leader who wrote it, and wait for a view that never begins.
    pub fn needless(&self, node: NodeId) -> Option<ViewMessage> {
        let Role::Leader { ballot, ready: true } = self.broadcast.role() else { return None };
        let idle = !self.takes_part(node) && !self.broadcast.stopped();
        idle.then(|| ViewMessage::Needless { group: self.id, view: self.view(), ballot })
    }

    /// A leader has no stop-sign in its log, and no use for this learner. An older ballot than that of the own log says
    /// nothing of the stop-sign there.
    pub fn on_needless(&mut self, view: ViewId, ballot: Ballot, sink: &mut Sink) {
        if !self.votes() && view == self.view() && ballot > self.broadcast.accepted_round() {
            self.retire(None, sink);
        }
    }

    /// The stop-sign that ends the own log, if there is one.
    pub(super) fn stop_sign(&self) -> Option<(LogIndex, StopSign)> {
        let stop = self.broadcast.stop_index()?;
        let entry = self.broadcast.entry(stop)?.copied();
        Some((stop, decode_whole(&entry.body, "stop-sign").ok()?))
    }

    /// Who is to vote in the next view, if the present one has ended in the own log and is not closed.
    pub fn awaits(&self) -> Vec<NodeId> {
        let ended = self.votes() && self.is_over();
        self.stop_sign().filter(|_| ended).map(|(_, sign)| sign.replicas).unwrap_or_default()
    }

    /// Whether the view has ended, and the next cannot begin because no majority of its voters responds.
    pub fn is_stuck(&self, responds: impl Fn(NodeId) -> bool) -> bool {
        let next = self.awaits();
        !next.is_empty() && 2 * next.iter().filter(|node| responds(**node)).count() <= next.len()
    }

    /// A view has begun, as another replica says.
    pub fn on_begun(&mut self, now: Instant, start: ViewStart, heir: Option<NodeId>, sink: &mut Sink) {
        if (start.history, start.view) > (self.history(), self.view()) {
            let votes = start.replicas.contains(&self.me);
            self.begin(now, start, heir, votes, sink);
        }
    }

    /// This replica is to learn what a view decides.
    pub fn on_learn(&mut self, now: Instant, start: ViewStart, sink: &mut Sink) {
        let newer = (start.history, start.view) > (self.history(), self.view());
        // Who votes learns of the end of its view first, and is taught anew.
        if newer && !self.votes() {
            self.begin(now, start, None, true, sink);
        }
    }

    /// Leaves the present view for good, for a later one if this replica has a part in it.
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

    /// Enters a view that this replica has a part in.
    pub(super) fn take_part(
        &mut self,
        now: Instant,
        start: ViewStart,
        heir: Option<NodeId>,
        sink: &mut Sink,
    ) {
        self.transfer.giving().stop_helping(&mut self.machine);
        // What the end of the old view says of slots is done between the views.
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
        // Everything that was decided is applied, and whoever waits for it is answered.
        self.pump(now, sink);
        self.refuse_waiting(&Refusal::NotLeader, sink);
        sink.push_back(Out::Entered(self.began()));
        self.succeed(now, heir, sink);
    }

    /// Gives slots to a new group, if the stop-sign at `stop` says so. Every replica that comes by here does it, and a
    /// majority of the next view has the log up to here: whoever of them dies, the others have both halves.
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

    /// The groups that were split off here and have no replica yet, with their state.
    pub fn take_half(&mut self) -> Option<(ViewStart, Store)> {
        self.halves.pop_front()
    }

    /// A replica that has everything below the view: of a group that was split off, or that goes on alone.
    pub fn half(config: &Config, me: NodeId, began: ViewStart, state: Store, now: Instant, rng: Rng) -> Self {
        let (start, chain) = (began.start, began.chain);
        let mut group = Self::new(config, me, began, *state.limits(), now, rng);
        group.broadcast.begin_at(start, chain);
        group.clock = Clock::new(now, Some(&state));
        group.machine = Machine::Data(state);
        group
    }

    /// Whoever ended the view before has named who is to lead this one: if it is this replica, it does so at once.
    pub fn succeed(&mut self, now: Instant, heir: Option<NodeId>, sink: &mut Sink) {
        self.heir = Some((heir, now));
        if heir != Some(self.me) {
            return;
        }
        // The word of the view goes before what is said in it.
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

    /// What the map says of this group. A replica that the view in force does not name is of no use: that view began,
    /// so that it has everything.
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
            // The map does not know of a split yet, or is of a directory that has forgotten it.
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

    /// What is due when nothing happened for a while.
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

    /// When a learner that hears nothing is to do something about it.
    pub(super) fn learner_deadline(&self) -> Option<Instant> {
        match (self.votes(), self.broadcast.stopped()) {
            (true, _) => None,
            (false, true) => Some(self.next_resend.max(self.heard + LEARNER_DOUBT)),
            (false, false) => Some(self.heard + LEARNER_PATIENCE),
        }
    }

    /// A learner that nobody teaches any more lets go of what it has. If the log ends in a stop-sign, the next view may
    /// have begun by what is here, and whoever knows of it may have ended, or think that everybody was told: the learner
    /// asks.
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
