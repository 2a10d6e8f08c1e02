//! Uniform total order broadcast of one view of one group: Sequence Paxos, re-specified so that **safety never
//! depends on the links**. Every message may be lost, repeated, late or reordered; agreement still holds. The links
//! make it fast and live.
//!
//! | rule | where |
//! |---|---|
//! | 1 promises | `follower::on_prepare`, `adopt::lead` |
//! | 2 adoption, from one promiser, staged | `adopt` |
//! | 3 where a Sync starts | `sync::sync_start` |
//! | 4 a Sync is taken whole, in one step | `follower::on_sync`, `Broadcast::commit` |
//! | 5 Accepts never truncate; gaps are buffered and asked for | `follower::extend` |
//! | 6 acknowledgements are cumulative, of the leader's own ballot | `leader::on_accepted`, `follower::flush_follower` |
//! | 7 decided by a majority in one ballot | `leader::advance_decided`, `follower::learn_decided` |
//! | 8 a ballot is used once | `adopt::lead`; the election draws it above everything promised |
//! | 9 nothing follows a stop-sign | `propose`, `Log::note` |
//! | 10 messages of at most 256 KiB | `Log::chunk_end` |
//!
//! # Views
//! A stop-sign ends a view, and the next view continues the same log: [`Broadcast::enter`]. A majority of the new view
//! holds all earlier decided entries; the others sync like any follower. A replica that lacks them may vote, since it
//! truthfully reports that it accepted nothing in this view. It cannot lead, since the log that it adopts could lack
//! them too.
//!
//! The leader replicates to learners as to followers, but they never count towards a majority.
//!
//! # Leases
//! A follower that grants a lease ([`Broadcast::grant_lease`]) defers other candidates' Prepares until it expires. This is
//! safe: to rule 1 it is only a message delay.
//!
//! # Driving it
//!
//! [`Broadcast`] is a plain state machine. Call any of the `handle_*`, `observe`, `lead`, `propose` and `snapshot_*`
//! methods of one wake-up, then [`Broadcast::flush`] once, then drain [`Broadcast::poll_output`] and act on each
//! output in order. `poll_timeout` says when `handle_timeout` (and `flush`) are due. Time never goes back; spurious
//! calls are no-ops.
//!
//! A message may leave as soon as it is polled. A durable replica produces Prepare, Promise and Accepted, and counts its
//! own log, only after [`Broadcast::handle_synced`] has reported that the disk backs them.
//!
//! Authenticated peers are trusted to follow the protocol. A message that contradicts the rules indicates a bug, and
//! fails an assertion so that the damage cannot spread.

mod adopt;
mod counters;
mod durable;
mod emptying;
mod enter;
mod follower;
mod leader;
mod lease;
mod log;
mod pages;
mod retry;
mod snapshot;
mod staged;
mod stored;
mod stream;
mod sync;
mod tail;
#[cfg(test)]
mod tests;
mod types;

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_instrument::mutation::{Mutations, mutated};
use haystack_wire::Instant;
use haystack_wire::cache::{prefetch, prefetch_front};
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::broadcast::{BroadcastMessage, Entry, EntryKind};
use haystack_wire::queue::Queue as _;
use haystack_wire::time::{Duration, earliest};

use adopt::Candidate;
use durable::Durability;
use follower::Follower;
use leader::Leader;
use lease::GrantedLease;
use log::Log;
use snapshot::Snapshots;
use staged::Staged;

pub use crate::observed::Observed;
pub use counters::Counters;
pub use durable::{Shortage, Vote};
pub use stored::StoredLog;
pub use tail::Lag;
pub use tail::Tails;
pub use types::{Config, ENTRY_OVERHEAD, HEADER_BYTES, Limits, Output, ProposeError, Recipients, Role};

/// The most that a link backlog can extend a leader's progress timeout: the time to send 4 MiB at 4 Mbit/s.
const BACKLOG_MAX: Duration = Duration::from_secs(8);

/// A leader's progress timeout while other groups fill its links: the time to send 30 MB at 4 Mbit/s.
const CROWDED_MAX: Duration = Duration::from_secs(60);

/// A replica's part in the broadcast of one view of one group. See the [module](self).
#[derive(Debug)]
pub struct Broadcast {
    me: NodeId,
    /// Whether this replica votes; a learner does not.
    votes: bool,
    /// The other voters, sorted. A leader appends its learners after them.
    peers: Vec<NodeId>,
    /// How many of the peers vote.
    voters: usize,
    limits: Limits,
    tails: Tails,
    /// The first entry that the leader has asked this replica to keep, and when that request expires.
    retained: Option<(LogIndex, Instant)>,
    mutations: Mutations,
    promised: Ballot,
    accepted_round: Ballot,
    lease: GrantedLease,
    /// No promises are made before this time, since a lease unknown to this replica may still be active.
    no_promises_until: Instant,
    /// Tracks which state is on disk. `None` in memory mode.
    durability: Option<Durability>,
    log: Log,
    decided: LogIndex,
    applied: LogIndex,
    is_emptied: bool,
    part: Part,
    snapshots: Snapshots,
    outputs: VecDeque<Output>,
    /// Peers that get a Nack at the next flush.
    nacks: Vec<NodeId>,
    announced: Role,
    /// The latest time passed by the caller.
    clock: Instant,
    /// When this leader or candidate last made progress or was idle.
    progress_at: Instant,
    /// Queueing delay on the links for this group's next message.
    backlog: Duration,
    /// See [`Self::set_link_stall`].
    do_links_deliver: bool,
    /// When a full link to a voter last became writable.
    crowded_at: Option<Instant>,
    /// The number of consecutive stalled adoptions, up to a cap. Each stall doubles the next adoption's timeout, since
    /// sending a large entry over a slow link can take longer than an election timeout.
    stalled: u32,
    counters: Box<Counters>,
}

/// The replica's role and its role-specific state.
#[derive(Debug)]
enum Part {
    /// Follows `promised`.
    Follower(Follower),
    /// Leads `promised`, but has not adopted the log yet.
    Candidate(Candidate),
    /// Leads `promised`, which is also `accepted_round`.
    Leader(Leader),
}

impl Broadcast {
    /// Creates a replica with an empty log and no promise.
    pub fn new(config: Config, now: Instant) -> Self {
        let Config { me, replicas, start, limits, mutations } = config;
        let (votes, peers) = enter::voting_peers(me, &replicas);
        Self {
            me,
            votes,
            voters: peers.len(),
            peers,
            limits,
            tails: Tails::unscaled(&limits),
            retained: None,
            mutations,
            promised: Ballot::default(),
            accepted_round: Ballot::default(),
            lease: GrantedLease::default(),
            no_promises_until: Instant::ZERO,
            durability: me.is_durable().then(Durability::default),
            log: Log::new(start),
            decided: LogIndex::ZERO,
            applied: LogIndex::ZERO,
            is_emptied: false,
            part: Part::Follower(Follower::default()),
            snapshots: Snapshots::default(),
            outputs: VecDeque::new(),
            nacks: Vec::new(),
            announced: Role::Follower { leader: Ballot::default() },
            clock: now,
            progress_at: now,
            backlog: Duration::ZERO,
            do_links_deliver: true,
            crowded_at: None,
            stalled: 0,
            counters: Box::default(),
        }
    }

    /// Loads the memory that the next input will touch into the processor's cache.
    pub fn prefetch(&self) {
        prefetch(&*self.peers);
        prefetch_front(&self.outputs);
        if let Part::Leader(leader) = &self.part {
            prefetch(&*leader.peers);
        }
        self.log.prefetch(self.applied);
    }

    /// The current role.
    pub const fn role(&self) -> Role {
        match &self.part {
            Part::Follower(_) => Role::Follower { leader: self.promised },
            Part::Candidate(candidate) => Role::Leader { ballot: candidate.ballot, ready: false },
            Part::Leader(leader) => Role::Leader { ballot: leader.ballot, ready: true },
        }
    }

    /// The highest ballot promised.
    pub const fn promised(&self) -> Ballot {
        self.promised
    }

    /// The ballot of the last Sync or adoption.
    pub const fn accepted_round(&self) -> Ballot {
        self.accepted_round
    }

    /// Log length, compacted entries included.
    pub fn len(&self) -> LogIndex {
        self.log.len()
    }

    /// Whether nothing was ever appended.
    pub fn is_empty(&self) -> bool {
        self.len() == LogIndex::ZERO
    }

    /// Entries below this are decided.
    pub const fn decided(&self) -> LogIndex {
        self.decided
    }

    /// Entries below this are in the state machine.
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Entries below this are gone from the log.
    pub const fn compacted(&self) -> LogIndex {
        self.log.start()
    }

    /// On a ready leader, the index up to which the log must be decided before serving reads. An earlier leader may
    /// have acknowledged those entries.
    pub const fn read_floor(&self) -> Option<LogIndex> {
        match &self.part {
            Part::Leader(leader) => Some(leader.read_floor),
            _ => None,
        }
    }

    /// Whether the log ends in a stop-sign, decided or not.
    pub const fn stopped(&self) -> bool {
        self.log.stop().is_some()
    }

    /// Where the log's stop-sign is, if it has one.
    pub const fn stop_index(&self) -> Option<LogIndex> {
        self.log.stop()
    }

    /// Whether this leader or candidate advanced within the last election timeout, has nothing to decide, or is sending
    /// a snapshot to a voter. Also true if so many disks are full that no other leader could decide either. Always
    /// false for a follower.
    pub fn progressing(&self, now: Instant) -> bool {
        let waited = || now.saturating_since(self.progress_at).saturating_sub(self.disk_delay());
        match &self.part {
            Part::Follower(_) => false,
            // Use the base timeout even if the adoption's timeout was extended. The replica whose log is being pulled
            // can then take over, and it needs no transfer.
            Part::Candidate(_) => waited() < self.limits.stall,
            Part::Leader(leader) => {
                self.decided >= leader.flushed
                    || waited() < self.limits.stall
                    || self.do_links_deliver
                        && (waited() < self.limits.stall + self.time_of_flight(leader).max(self.backlog)
                            || waited() < CROWDED_MAX && self.is_crowded(now))
                    || self.is_copied(now, leader)
                    || self.shortage().lacks_quorum
            }
        }
    }

    /// Whether a link to a voter recently dropped this group's messages because it was full, then became writable
    /// again. Replacing the leader would not relieve such congestion.
    fn is_crowded(&self, now: Instant) -> bool {
        self.crowded_at.is_some_and(|at| now.saturating_since(at) < 2 * self.limits.stall)
    }

    /// Sets the queueing delay on the links to a majority, which all groups share. It extends the progress timeout,
    /// since a new leader would face the same delay.
    pub fn set_backlog(&mut self, backlog: Duration) {
        self.backlog = backlog.min(BACKLOG_MAX);
    }

    /// Sets for how long the links to a majority have delivered no part of any entry. Long entries and full links extend the
    /// progress timeout only while they advance, since another leader's links may work.
    pub fn set_link_stall(&mut self, stall: Duration) {
        self.do_links_deliver = stall < self.limits.stall;
    }

    /// The entry at `index`, if the log still holds it. Everything in `applied..decided` is there.
    pub fn entry(&self, index: LogIndex) -> Option<Entry<&[u8]>> {
        self.log.entry(index)
    }

    /// Shares the `body` of the entry at `index`, if it is long and has a buffer to itself.
    #[inline]
    pub fn long_body(&self, index: LogIndex, body: &[u8]) -> Option<Bytes> {
        if (body.len() as u64) < log::ALONE_BYTES { None } else { self.log.unshared_body(index) }
    }

    /// Bytes of the entries that the log still holds, as [`Limits`] count them.
    pub fn log_bytes(&self) -> u64 {
        self.log.weight_from(self.log.start())
    }

    /// Bytes of the entries that have been received, but are not in the log yet.
    pub fn staged_bytes(&self) -> u64 {
        match &self.part {
            Part::Follower(follower) => follower.staged_weight(),
            Part::Candidate(candidate) => candidate.staged_weight(),
            Part::Leader(_) => 0,
        }
    }

    /// Chained hash of the entries below `index`, for `compacted() <= index <= len()`.
    pub fn chain(&self, index: LogIndex) -> Option<u64> {
        self.log.chain(index)
    }

    /// Counters of dropped messages and rare events.
    pub const fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Appends an entry, to be sent at the next flush. An error guarantees that it was not appended.
    ///
    /// # Errors
    /// If this replica may not propose, or too much is in flight.
    pub fn propose(&mut self, entry: Entry<impl AsRef<[u8]>>) -> Result<LogIndex, ProposeError> {
        // A candidate must not append yet: the log that it adopts may replace its own.
        let Part::Leader(_) = &self.part else { return Err(ProposeError::NotLeader) };
        // Rule 9: the next view begins right after the stop-sign, and fills the following indexes with its own entries.
        if self.stopped() && !mutated!(self, AppendPastStop) {
            return Err(ProposeError::Stopped);
        }
        let waiting = self.log.weight_from(self.decided);
        // A stop-sign bypasses the in-flight limit, or a busy view could never end.
        let ends = entry.kind == EntryKind::StopSign;
        // With nothing in flight, any entry is admitted. One above the limit could otherwise never be proposed.
        if waiting > 0 && waiting + log::weight(&entry) > self.limits.inflight && !ends {
            self.counters.overloaded += 1;
            return Err(ProposeError::Overloaded);
        }
        let index = self.len();
        self.log.append(entry);
        Ok(index)
    }

    /// Stops leading or campaigning. The promise is kept (rule 1).
    pub fn step_down(&mut self, now: Instant) {
        // Stepping down is always safe: it drops only the role, and the next adoption finds the entries in the log.
        if !matches!(self.part, Part::Follower(_)) {
            self.part = Part::Follower(Follower::default());
        }
        self.settle(now);
    }

    /// Handles a message from a peer.
    pub fn handle_message(&mut self, now: Instant, from: NodeId, message: BroadcastMessage) {
        // A node outside the view is in none of its majorities, so its promises and acknowledgements mean nothing.
        let Some(peer) = self.peer(from) else {
            self.counters.drop_stranger += 1;
            return;
        };
        self.heard(now, peer);
        match message {
            BroadcastMessage::Prepare { ballot, .. } => self.on_prepare(now, from, ballot),
            BroadcastMessage::Promise { ballot, accepted_round, len, decided } => {
                self.on_promise(now, peer, ballot, adopt::Promised { accepted_round, len, decided });
            }
            BroadcastMessage::Pull { ballot, from: position } => self.on_pull(now, peer, ballot, position),
            BroadcastMessage::PullReply { ballot, from: first, snapshot, chain, entries } => {
                self.on_pull_reply(now, peer, ballot, adopt::Piece { first, snapshot, chain, entries });
            }
            BroadcastMessage::Sync { ballot, from: base, end, snapshot, first, chain, entries, decided } => {
                let piece = follower::SyncPiece { base, end, snapshot, first, chain, entries, decided };
                self.on_sync(from, ballot, piece);
            }
            BroadcastMessage::Accept { ballot, first, chain, entries, decided } => {
                self.on_accept(from, ballot, follower::AcceptPiece { first, chain, entries }, decided);
            }
            BroadcastMessage::Accepted { ballot, len, missing, credit } => {
                self.on_accepted(now, peer, ballot, leader::Acknowledged { len, missing, credit });
            }
            BroadcastMessage::Nack { promised } => self.on_nack(promised),
            BroadcastMessage::Decided { ballot, decided } => self.on_decided(from, ballot, decided),
        }
        self.settle(now);
    }

    /// Uses a peer's heartbeat state to detect lost messages. It never counts as an acknowledgement (rule 6).
    pub fn observe(&mut self, now: Instant, from: NodeId, seen: Observed) {
        let Some(peer) = self.peer(from) else { return };
        self.heard(now, peer);
        match &self.part {
            Part::Follower(_) => self.follower_observes(now, from, seen),
            Part::Candidate(_) => self.candidate_observes(now, peer, seen),
            Part::Leader(_) => self.leader_observes(now, peer, seen),
        }
        self.settle(now);
    }

    /// Reports that the link to `to` is writable again after dropping messages. Retransmission starts at the next flush
    /// instead of after a timeout.
    pub fn dropped(&mut self, now: Instant, to: NodeId) {
        let Some(peer) = self.peer(to) else { return };
        if peer < self.voters {
            self.crowded_at = Some(now);
        }
        match &mut self.part {
            Part::Follower(follower) => follower.repeat(to == self.promised.node),
            Part::Candidate(candidate) => candidate.hasten(now),
            Part::Leader(leader) => leader.peers[peer].retry.hasten(now),
        }
        self.handle_timeout(now);
    }

    /// Runs the expired timers. A call too early does nothing.
    pub fn handle_timeout(&mut self, now: Instant) {
        match &self.part {
            Part::Follower(_) => {}
            Part::Candidate(_) => self.candidate_timeout(now),
            Part::Leader(_) => self.leader_timeout(now),
        }
        self.snapshot_timeout(now);
        self.promise_waiting(now);
        self.settle(now);
    }

    /// When `handle_timeout` is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let part = match &self.part {
            Part::Follower(_) => None,
            Part::Candidate(candidate) => candidate.poll_timeout(self.stall()),
            Part::Leader(leader) => leader.poll_timeout(),
        };
        earliest([part, self.snapshots.poll_timeout(&self.limits), self.waiting_until()])
    }

    /// Ends a loop iteration. Batches new proposals into one Accept per follower, and acknowledgements into one
    /// Accepted. Sends nothing when idle.
    pub fn flush(&mut self, now: Instant) {
        match &self.part {
            Part::Follower(_) => self.flush_follower(),
            Part::Candidate(_) => {}
            Part::Leader(_) => self.flush_leader(now),
        }
        self.flush_nacks();
        self.flush_lease(now);
        self.settle(now);
    }

    /// Whether [`Self::poll_output`] has an action.
    pub fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// The next action for the caller.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_or_rewind()
    }

    fn peer(&self, node: NodeId) -> Option<usize> {
        self.peers.iter().position(|peer| *peer == node)
    }

    /// Whether `count` voters, including this replica, form a majority.
    const fn is_majority(&self, count: usize) -> bool {
        // `voters` excludes this replica. More than half is needed so that any two majorities share a voter.
        count * 2 > self.voters + 1
    }

    fn send(&mut self, to: NodeId, message: BroadcastMessage) {
        self.outputs.push_back(Output::Send { to: Recipients::from(&[to]), message });
    }

    /// Queues at most one Nack to `to` for the next flush.
    fn nack(&mut self, to: NodeId) {
        self.counters.drop_old_ballot += 1;
        if !self.nacks.contains(&to) {
            self.nacks.push(to);
        }
    }

    fn flush_nacks(&mut self) {
        if self.nacks.is_empty() {
            return;
        }
        let message = BroadcastMessage::Nack { promised: self.promised };
        self.outputs.push_back(Output::Send { to: std::mem::take(&mut self.nacks).into(), message });
    }

    fn heard(&mut self, now: Instant, peer: usize) {
        if let Part::Leader(leader) = &mut self.part {
            leader.peers[peer].heard = now;
        }
    }

    fn set_decided(&mut self, decided: LogIndex) {
        assert!(decided <= self.len(), "only what is in the log is decided here");
        // A reordered message can carry an older index, and a decision is final.
        if decided <= self.decided {
            return;
        }
        self.decided = decided;
        match self.outputs.back_mut() {
            Some(Output::Decided { upto }) => *upto = decided,
            _ => self.outputs.push_back(Output::Decided { upto: decided }),
        }
    }

    /// Applies a staged log atomically (rule 4): truncates, installs any snapshot, appends, and enters `round`.
    fn commit(&mut self, staged: Staged, round: Ballot) {
        let Staged { snapshot, base, end, .. } = staged;
        let decided = self.decided;
        if let Some(snapshot) = snapshot {
            assert!(snapshot.index > decided || self.is_emptied, "a snapshot never takes the state back");
            assert!(
                round > self.accepted_round || snapshot.index > self.len(),
                "within a round a log only grows (rule 4)"
            );
            self.install(snapshot);
        } else {
            assert!(
                round > self.accepted_round || base >= self.len(),
                "within a round a log only grows (rule 4)"
            );
            self.truncate(base);
        }
        staged.append_to(&mut self.log);
        assert!(self.len() == end, "a Sync and an adoption are taken whole or not at all (rules 2 and 4)");
        // The round changes in the same step as the log, so no Promise pairs it with a part of that log.
        self.accepted_round = round;
        // An emptied replica takes even a snapshot below its decided index. The entries in between are in the new log.
        self.set_decided(decided);
    }

    fn truncate(&mut self, index: LogIndex) {
        assert!(index >= self.decided, "what is decided is never cut off");
        if index < self.len() {
            self.log.truncate(index);
            self.note_truncated(index);
        }
    }

    /// Runs after every state change: checks the invariants and reports a new role.
    fn settle(&mut self, now: Instant) {
        self.clock = self.clock.max(now);
        let is_synced = self.accepted_round == self.promised;
        assert!(is_synced || self.accepted_round < self.promised, "nothing is accepted above the promise");
        assert!(self.decided <= self.len(), "what is decided is in the log");
        assert!(self.applied <= self.decided, "only what is decided is applied");
        assert!(self.compacted() <= self.applied, "only what is applied is compacted");
        let is_told = match &self.part {
            Part::Follower(_) => self.announced == Role::Follower { leader: self.promised },
            Part::Candidate(Candidate { ballot, .. }) | Part::Leader(Leader { ballot, .. }) => {
                let ready = matches!(self.part, Part::Leader(_));
                assert!(*ballot == self.promised, "a leader keeps its own promise");
                assert!(!ready || is_synced, "a leader has accepted its own log");
                self.announced == Role::Leader { ballot: *ballot, ready }
            }
        };
        if !is_told {
            self.report_role(now);
        }
    }

    #[cold]
    fn report_role(&mut self, now: Instant) {
        let role = self.role();
        self.announced = role;
        self.progress_at = now;
        self.outputs.push_back(Output::Role(role));
    }
}
