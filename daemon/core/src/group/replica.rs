//! A replica's consensus state: its view, election, log and state machine. The group's other components borrow it.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{Ballot, Epoch, GroupId, HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::level::Level;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::broadcast::{BroadcastMessage, EntryKind};
use haystack_wire::message::client::{Command, Outcome, Refusal, Reply, RouteHint};
use haystack_wire::message::election::{
    GroupHeartbeat, HeartbeatBody, LeaderCheck, ReadVote, VOTE_REPLICAS_MAX,
};
use haystack_wire::message::view::{Division, StopSign, ViewMessage, ViewStart};
use haystack_wire::rng::Rng;
use haystack_wire::sorted::SortedSet;

use super::{Handled, Heard, Machine, Out, ReplyTo, Sink, Trouble};
use crate::broadcast::{self, Broadcast, Role};
use crate::config::Config;
use crate::election::{self, Election};
use crate::mutation::{Mutations, mutated};
use crate::store::Store;

/// How long a transfer of leadership usually takes at most.
const HANDOVER_TIME: Duration = Duration::from_millis(100);

/// A new view that still has no leader after this time is reported as leaderless. Electing a leader usually takes a few
/// round trips.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a follower spreads the application of decided entries over several loop iterations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Applying {
    /// Every decided entry is applied, but the follower may pause.
    Current,
    /// The follower has paused in a long backlog or before an unprepared split. It does not campaign meanwhile.
    Paused,
    /// The caller needs every decided entry applied now.
    Forced,
}

#[derive(Debug)]
pub(super) struct Replica {
    pub(super) me: NodeId,
    pub(super) broadcast: Broadcast,
    pub(super) machine: Machine,
    pub(super) mutations: Mutations,
    pub(super) applying: Applying,
    /// Whether the replica has yet to add the time without a leader to the partition's clock, in its current role.
    pub(super) awaits_dates: bool,
    /// The cluster's feature level, as far as the node knows.
    pub(super) level: Level,
    /// The current view.
    began: ViewStart,
    /// Where the earliest view began that this replica has been in, within the current history.
    first_start: LogIndex,
    /// The epoch of the latest map.
    epoch: Epoch,
    /// The setting `min_replicas_for_writes`.
    writers: u32,
    /// `None` for a learner.
    election: Option<Election>,
    /// The settings for the elections of later views.
    election_config: Box<election::Config>,
    rng: Box<Rng>,
    leader: Option<Ballot>,
    /// The designated leader of a view that has had no leader yet, and when this replica entered the view.
    successor: Option<(Option<NodeId>, Instant)>,
    leader_heard: Instant,
    /// Until when a replica that this leader has asked may still take over.
    handover_end: Instant,
    /// When the last message from a member of the view arrived.
    heard: Instant,
    may_lead: bool,
    /// Set when a decided command cannot be decoded by this release. The replica then stops taking part in the group.
    halted: bool,
}

impl Replica {
    pub(super) fn new(
        config: &Config,
        me: NodeId,
        began: ViewStart,
        machine: Machine,
        now: Instant,
        mut rng: Rng,
    ) -> Self {
        let broadcast = Broadcast::new(
            broadcast::Config {
                me,
                replicas: began.replicas.clone(),
                start: began.start,
                limits: config.limits,
                mutations: config.mutations,
            },
            now,
        );
        let election_config = election::Config {
            me,
            replicas: Vec::new(),
            priority: 0,
            round: config.round,
            // The directory serves no client reads, so it needs no lease.
            lease: if began.group == GroupId::DIRECTORY { Duration::ZERO } else { config.read_lease },
            mutations: config.mutations,
        };
        let election = election(&election_config, &began.replicas, now, &mut rng);
        Self {
            me,
            broadcast,
            machine,
            mutations: config.mutations,
            applying: Applying::Current,
            awaits_dates: false,
            level: Level::default(),
            first_start: began.start,
            began,
            epoch: Epoch(0),
            writers: 1,
            election,
            election_config: Box::new(election_config),
            rng: Box::new(rng),
            leader: None,
            successor: None,
            leader_heard: now,
            handover_end: now,
            heard: now,
            may_lead: true,
            halted: false,
        }
    }

    pub(super) const fn id(&self) -> GroupId {
        self.began.group
    }

    pub(super) const fn view(&self) -> ViewId {
        self.began.view
    }

    pub(super) const fn history(&self) -> HistoryId {
        self.began.history
    }

    pub(super) fn replicas(&self) -> &[NodeId] {
        &self.began.replicas
    }

    pub(super) const fn votes(&self) -> bool {
        self.election.is_some()
    }

    pub(super) const fn leader(&self) -> Option<Ballot> {
        self.leader
    }

    pub(super) const fn is_halted(&self) -> bool {
        self.halted
    }

    pub(super) const fn election(&self) -> Option<&Election> {
        self.election.as_ref()
    }

    pub(super) const fn store(&self) -> Option<&Store> {
        self.machine.store()
    }

    pub(super) fn leads(&self) -> bool {
        matches!(self.broadcast.role(), Role::Leader { ready: true, .. })
    }

    /// The leader, unless it is this replica. The election may still name this replica just after it has stepped down.
    pub(super) fn leader_elsewhere(&self) -> Option<NodeId> {
        self.leader.map(|ballot| ballot.node).or_else(|| self.successor()).filter(|leader| *leader != self.me)
    }

    fn state(&self, now: Instant) -> election::State {
        let leading = match self.broadcast.role() {
            Role::Leader { ballot, .. } => Some(ballot),
            Role::Follower { .. } => None,
        };
        let leased_until = self.broadcast.leased_until(now, self.me);
        election::State {
            promised: self.broadcast.promised(),
            accepted_round: self.broadcast.accepted_round(),
            len: self.broadcast.len(),
            decided: self.broadcast.decided(),
            leading,
            progressing: self.broadcast.progressing(now),
            is_disk_slow: self.broadcast.shortage().is_slow,
            may_lead: self.may_lead
                && self.applying != Applying::Paused
                && self.broadcast.can_lead()
                && !self.broadcast.shortage().is_blocked,
            leased_until,
            is_lease_foreign: leased_until.is_some()
                && self.broadcast.leased_until(now, self.broadcast.promised().node).is_some(),
        }
    }

    /// Classifies a message by its sender and view.
    pub(super) fn classify(&self, from: NodeId, view: ViewId) -> Heard {
        match view.cmp(&self.view()) {
            Ordering::Less => Heard::Earlier,
            Ordering::Greater => Heard::Later,
            Ordering::Equal if self.takes_part(from) => Heard::Taken,
            Ordering::Equal => Heard::Stranger,
        }
    }

    /// Whether `node` is a voter in the view, or one of this leader's learners.
    pub(super) fn takes_part(&self, node: NodeId) -> bool {
        self.replicas().contains(&node) || self.broadcast.learners().contains(&node)
    }

    pub(super) fn hint(&self) -> RouteHint {
        let leader = if self.leads() { Some(self.me) } else { self.leader_elsewhere() };
        RouteHint { epoch: self.epoch, group: self.id(), leader }
    }

    pub(super) fn began(&self) -> ViewStart {
        self.began.clone()
    }

    pub(super) fn successor(&self) -> Option<NodeId> {
        self.successor.and_then(|(successor, _)| successor)
    }

    /// The numbers of reachable and required voters, if fewer than `min_replicas_for_writes` are reachable.
    pub(super) fn lacks_writers(&self) -> Option<(u32, u32)> {
        let needed = self.writers.min(self.replicas().len() as u32);
        let election = self.election.as_ref()?;
        let answer = election.live() as u32;
        // Reachability is unknown until the first heartbeat round ends.
        (election.has_completed_round() && answer < needed).then_some((answer, needed))
    }

    pub(super) fn slots(&self) -> Option<SlotRange> {
        self.store().map(Store::slots)
    }

    /// Whether the stop-sign is decided, so that the next view may already accept writes.
    pub(super) fn is_over(&self) -> bool {
        let over = self.broadcast.stop_index().is_some_and(|stop| self.broadcast.decided() > stop);
        over && !mutated!(self, ReadAfterStop)
    }

    /// The stop-sign at the end of the local log, if any.
    pub(super) fn stop_sign(&self) -> Option<(LogIndex, StopSign)> {
        let stop = self.broadcast.stop_index()?;
        let entry = self.broadcast.entry(stop)?.copied();
        Some((stop, decode_whole(&entry.body, "stop-sign").ok()?))
    }

    /// The split that the entry at `index` orders, if any.
    pub(super) fn split_at(&self, index: LogIndex) -> Option<Division> {
        let entry = self.broadcast.entry(index).filter(|entry| entry.kind == EntryKind::StopSign)?;
        decode_whole::<StopSign>(&entry.copied().body, "stop-sign").ok()?.division
    }

    /// The split that this replica is about to perform: in the next entry to apply, or at the end of the view.
    pub(super) fn logged_split(&self) -> Option<Division> {
        self.split_at(self.broadcast.applied()).or_else(|| self.split_at(self.broadcast.stop_index()?))
    }

    /// Whether this replica leads, and has applied every entry of earlier leaders. Only then does it know the
    /// partition's latest time stamp.
    pub(super) fn has_applied_inherited(&self) -> bool {
        self.broadcast.read_floor().is_some_and(|floor| self.broadcast.applied() >= floor)
    }

    /// Whether this replica leads, and knows both the partition's state and its time.
    pub(super) fn is_settled(&self) -> bool {
        self.has_applied_inherited() && !self.awaits_dates
    }

    /// The store, if this replica is a [settled](Self::is_settled) leader whose view has not ended.
    pub(super) fn current_store(&self) -> Result<&Store, Refusal> {
        self.store().filter(|_| self.is_settled() && !self.is_over()).ok_or(Refusal::NotReady)
    }

    pub(super) fn has_lease(&mut self, now: Instant) -> bool {
        if !self.election().is_some_and(Election::uses_leases) {
            return false;
        }
        let state = self.state(now);
        self.election.as_mut().is_some_and(|election| election.has_lease(now, &state))
    }

    /// Whether `command` is a fence for a session that this group has never had, and never will.
    ///
    /// A group gets other groups' sessions only in the split that creates it. Its log continues its parent's, so those were
    /// opened before any of its views began. The parent refused all later writes to the slots that moved.
    ///
    /// A group with a higher ID may have been split off from this one, unknown to a deposed leader, and have applied the write.
    #[cold]
    pub(super) fn fences_later_session(&self, command: &Bytes) -> bool {
        matches!(decode_whole(command, "command"), Ok(Command::Resolve { session, .. })
            if session.group < self.id() && session.index >= self.first_start)
    }

    /// Adds the map's epoch, which the store does not know, to a `WrongGroup` refusal.
    pub(super) fn with_epoch(&self, refusal: Refusal) -> Refusal {
        match refusal {
            Refusal::WrongGroup { slot, .. } => Refusal::WrongGroup { slot, epoch: self.epoch },
            refusal => refusal,
        }
    }

    pub(super) fn refuse(&self, reply_to: ReplyTo, id: u64, refusal: Refusal, sink: &mut Sink) -> Handled {
        self.reply(reply_to, id, Outcome::Refused(refusal), sink);
        Handled::Taken
    }

    pub(super) fn reply(&self, reply_to: ReplyTo, id: u64, mut outcome: Outcome, sink: &mut Sink) {
        if outcome.has_long_value() && !reply_to.downloads {
            outcome = outcome.too_large();
        }
        // Only a client that reached the wrong node needs a routing hint.
        let lost = matches!(&outcome, Outcome::Refused(Refusal::NotLeader | Refusal::NotReady));
        let hint = (reply_to.forwarded || lost).then(|| self.hint());
        sink.push_back(Out::Reply { reply_to, reply: Reply { id, hint, outcome } });
    }

    pub(super) fn set_delays(&mut self, rtt: Duration, backlog: Duration) {
        if let Some(election) = &mut self.election {
            election.set_rtt(rtt + self.broadcast.disk_delay() / 2);
        }
        self.broadcast.set_backlog(backlog);
    }

    /// The store, if this replica is the leader that must advance the partition's clock.
    pub(super) fn timed_store(&self) -> Option<&Store> {
        self.store().filter(|store| store.keys().is_timed() && self.is_settled() && !self.broadcast.stopped())
    }

    /// The other voters.
    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.replicas().iter().copied().filter(|node| *node != self.me).collect()
    }

    /// The other voters of this view and of the next one, in ID order.
    pub(super) fn peers_with(&self, next: &[NodeId]) -> Vec<NodeId> {
        let all: SortedSet<NodeId> = self.replicas().iter().chain(next).copied().collect();
        all.into_iter().filter(|node| *node != self.me).collect()
    }

    pub(super) fn responds(&self, node: NodeId) -> bool {
        self.election().is_some_and(|election| election.answers(node))
    }

    pub(super) fn is_held_up_by_disks(&self, now: Instant, node: NodeId) -> bool {
        self.election().is_some_and(|election| election.is_held_up_by_disks(node, &self.state(now)))
    }

    pub(super) const fn last_heard(&self) -> Instant {
        self.heard
    }

    pub(super) const fn leader_heard(&self) -> Instant {
        self.leader_heard
    }

    pub(super) const fn may_lead(&self) -> bool {
        self.may_lead
    }

    pub(super) const fn forbid_leading(&mut self) {
        self.may_lead = false;
    }

    pub(super) const fn set_map(&mut self, epoch: Epoch, writers: u32) {
        self.epoch = epoch;
        self.writers = writers;
    }

    #[inline]
    pub(super) fn handle_message(&mut self, now: Instant, from: NodeId, message: BroadcastMessage) {
        self.heard = now;
        self.broadcast.handle_message(now, from, message);
    }

    /// Returns false if the heartbeat is ignored, because this replica is a learner or has halted.
    #[inline]
    pub(super) fn handle_heartbeat(&mut self, now: Instant, from: NodeId, body: HeartbeatBody) -> bool {
        let state = self.state(now);
        let Some(election) = self.election.as_mut().filter(|_| !self.halted) else { return false };
        self.heard = now;
        election.handle(now, from, body, &state);
        true
    }

    #[inline]
    pub(super) fn flush(&mut self, now: Instant) {
        self.broadcast.flush(now);
        if self.election.as_ref().is_some_and(Election::is_quiescent) {
            let state = self.state(now);
            self.election.iter_mut().for_each(|election| election.look(now, &state));
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        let state = self.state(now);
        if let Some(election) = &mut self.election {
            election.handle_timeout(now, &state);
        }
        self.broadcast.handle_timeout(now);
    }

    /// Starts a heartbeat round that confirms this leader, and returns its nonce.
    pub(super) fn read_round(&mut self, now: Instant) -> Option<u64> {
        let state = self.state(now);
        Some(self.election.as_mut()?.read_round(now, &state))
    }

    /// Whether this replica votes in the check's view, and its latest promise is the ballot that `leader` checks.
    pub(super) fn confirms(&self, leader: NodeId, check: &LeaderCheck) -> bool {
        let promised = self.broadcast.promised();
        let is_promised =
            (promised.node, promised.n) == (leader, check.n) || mutated!(self, CheckIgnoresBallot);
        // A learner is in no majority, and a promise in another view says nothing about this one.
        check.view == self.view() && self.votes() && !self.halted && is_promised
    }

    /// This replica's confirmation of `leader`, for a request that has arrived already.
    pub(super) fn vote_for(&self, leader: NodeId) -> Option<ReadVote> {
        let vote = ReadVote { view: self.view(), n: self.broadcast.promised().n };
        (self.casts(leader, vote) || mutated!(self, VoteIgnoresBallot)).then_some(vote)
    }

    fn casts(&self, leader: NodeId, ReadVote { view, n }: ReadVote) -> bool {
        self.confirms(leader, &LeaderCheck { group: self.id(), view, n, nonce: 0 })
    }

    /// Whether `voter` and this leader are a majority that was promised to its ballot after the vote's read began. A newer
    /// leader that had finished a write by then would have had a promise from one of the two.
    pub(super) fn is_confirmed_by(&self, voter: NodeId, vote: ReadVote) -> bool {
        let is_voter = voter != self.me && (self.replicas().contains(&voter) || mutated!(self, LearnerVotes));
        let is_majority = self.replicas().len() <= VOTE_REPLICAS_MAX || mutated!(self, VoteOfMinority);
        self.leads()
            && is_voter
            && is_majority
            && (self.casts(self.me, vote) || mutated!(self, VoteIgnoresBallot))
    }

    pub(super) fn set_lease(&mut self, length: Duration) {
        if self.store().is_some() {
            self.election_config.lease = length;
            self.election.iter_mut().for_each(|election| election.set_lease(length));
        }
    }

    pub(super) fn handle_confirmation(&mut self, from: NodeId, check: &LeaderCheck) {
        // The leader counts itself towards the majority, so it must pass its own check too.
        if self.leads()
            && self.confirms(self.me, check)
            && let Some(election) = &mut self.election
        {
            election.handle_confirmation(from, check.nonce);
        }
    }

    pub(super) fn has_output(&self) -> bool {
        self.broadcast.has_output() || self.election().is_some_and(Election::has_output)
    }

    #[inline]
    pub(super) fn poll_election(&mut self) -> Option<election::Output> {
        self.election.as_mut()?.poll_output()
    }

    /// Handles an output of the election. Returns the nonce of a read round if the output confirms one.
    #[inline]
    pub(super) fn on_election(
        &mut self,
        now: Instant,
        output: election::Output,
        sink: &mut Sink,
    ) -> Option<u64> {
        let mut confirmed = None;
        match output {
            election::Output::Send { to, body, urgent } => {
                let heartbeat = GroupHeartbeat { group: self.id(), view: self.view(), body };
                sink.push_back(Out::Heartbeat { to, heartbeat, urgent });
            }
            election::Output::Lead { ballot } => self.broadcast.lead(now, ballot),
            election::Output::GrantLease { to, length } => self.broadcast.grant_lease(to, length),
            election::Output::LeaseReleased { ballot } => self.broadcast.release_lease(now, ballot),
            election::Output::StepDown => self.broadcast.step_down(now),
            election::Output::Confirmed { nonce } => confirmed = Some(nonce),
            election::Output::Observed { from, seen } => self.broadcast.observe(now, from, seen),
            election::Output::Trust { leader } => {
                if leader != self.leader {
                    self.leader = leader;
                    self.successor = None;
                    sink.push_back(Out::Leader(self.id(), leader));
                }
            }
        }
        if self.leader.is_some() {
            self.leader_heard = now;
        }
        confirmed
    }

    pub(super) fn doubt(&mut self, now: Instant, node: NodeId) -> bool {
        if !self.election.as_ref().is_some_and(Election::is_quiescent) || !self.replicas().contains(&node) {
            return false;
        }
        let state = self.state(now);
        self.election.iter_mut().for_each(|election| election.doubt(now, node, &state));
        true
    }

    pub(super) fn hand_over_to(&mut self, now: Instant, to: NodeId) -> bool {
        let state = self.state(now);
        let Some(election) = self.election.as_mut().filter(|election| election.answers(to)) else {
            return false;
        };
        if to == self.me || !matches!(self.broadcast.role(), Role::Leader { .. }) {
            return false;
        }
        election.hand_over(now, &state, to);
        self.handover_end = now + HANDOVER_TIME;
        true
    }

    /// Whether a planned change of leader or view is under way.
    pub(super) fn is_leaving(&self, now: Instant) -> bool {
        self.broadcast.stopped() || now < self.handover_end
    }

    /// Halts the replica at a command that it cannot decode. Leaders append only valid commands, so the command must
    /// come from a newer release, and skipping it would make the state diverge.
    pub(super) fn halt(&mut self, now: Instant, index: LogIndex, sink: &mut Sink) {
        self.halted = true;
        self.may_lead = false;
        self.broadcast.step_down(now);
        sink.push_back(Out::Trouble { group: self.id(), index, trouble: Trouble::UnknownCommand });
    }

    /// Continues the log in a new view, with a new election.
    pub(super) fn enter(&mut self, now: Instant, start: ViewStart) {
        self.broadcast.enter(now, &start.replicas, start.start, start.chain);
        self.election = election(&self.election_config, &start.replicas, now, &mut self.rng);
        self.heard = now;
        self.leader = None;
        if start.history != self.began.history {
            self.first_start = start.start;
        }
        self.began = start;
    }

    pub(super) fn succeed(&mut self, now: Instant, successor: Option<NodeId>, sink: &mut Sink) {
        self.successor = Some((successor, now));
        if successor != Some(self.me) {
            return;
        }
        // Announce the view first, so that peers do not drop the messages sent in it.
        let to = self.peers();
        let message = ViewMessage::Begun { start: self.began(), leader: successor };
        sink.push_back(Out::View { to, message });
        let state = self.state(now);
        if let Some(election) = &mut self.election {
            election.lead_as_successor(now, &state);
        }
    }

    /// Reports the view as leaderless if its designated leader has not taken over in time.
    pub(super) fn expire_successor(&mut self, now: Instant, sink: &mut Sink) {
        if let Some((_, since)) = self.successor
            && self.leader.is_none()
            && now.saturating_since(since) >= SUCCESSOR_TIMEOUT
        {
            self.successor = None;
            sink.push_back(Out::Leader(self.id(), None));
        }
    }
}

/// Creates the election for a view of `replicas`, with the other settings from `before`. Replicas listed earlier have
/// higher priority. Returns `None` for a learner.
fn election(before: &election::Config, replicas: &[NodeId], now: Instant, rng: &mut Rng) -> Option<Election> {
    let rank = replicas.iter().position(|replica| *replica == before.me)?;
    let priority = (replicas.len() - rank) as u32;
    let config = election::Config { replicas: replicas.to_vec(), priority, ..*before };
    Some(Election::new(config, now, rng.fork()))
}
