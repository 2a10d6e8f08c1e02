//! The leader tracks its followers' acknowledgements and advances the decided index (rules 6 and 7).

use std::time::Duration;

use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::time::earliest;

use super::adopt::Promised;
use super::retry::{Retry, flight};
use super::stream::{Flow, Stream};
use super::types::{Limits, Output, Recipients};
use super::{Broadcast, Observed, Part};

/// A group counts as busy if one announcement advances the decided index by at least this many entries.
const BUSY_ENTRIES: u64 = 3;

/// The contents of an Accepted message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledged {
    pub(super) len: LogIndex,
    pub(super) missing: Option<LogIndex>,
    pub(super) credit: u64,
}

/// A leader that has adopted the log.
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) ballot: Ballot,
    /// Length of the adopted log, which covers every write that earlier leaders acknowledged.
    pub(super) read_floor: LogIndex,
    /// The round of the adopted log, used to choose where each follower's Sync starts (rule 3).
    pub(super) adopted_round: Ballot,
    pub(super) peers: Vec<Peer>,
    /// Log length at the last flush.
    pub(super) flushed: LogIndex,
    /// When to send the decided index to idle followers.
    pub(super) announce_at: Option<Instant>,
    pub(super) announced: Announced,
    /// See [`Broadcast::hold_decisions`].
    is_holding: bool,
}

/// The decided index that the leader's messages carry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Announced {
    pub(super) decided: LogIndex,
    /// The log's weight below the announced index.
    pub(super) weight: u64,
    /// Whether the last announcement covered several entries.
    pub(super) is_busy: bool,
}

/// The leader's state for one follower.
#[derive(Debug)]
pub(super) struct Peer {
    /// The follower's promise for this ballot.
    pub(super) promise: Option<Promised>,
    /// The log length acknowledged in this ballot, if any.
    pub(super) acked: Option<LogIndex>,
    pub(super) flow: Flow,
    pub(super) retry: Retry,
    /// When the leader last sent the follower a message.
    pub(super) sent: Instant,
    /// When the follower's last message arrived.
    pub(super) heard: Instant,
    /// The decided index last sent to the follower.
    pub(super) decided_sent: LogIndex,
    /// The entry weight that the follower can still buffer.
    pub(super) credit: u64,
    /// When the follower last requested a snapshot chunk. Cleared once the follower has nearly caught up.
    pub(super) copies: Option<Instant>,
    /// Whether the follower has asked for a snapshot, and acknowledged nothing since.
    pub(super) is_emptied: bool,
}

impl Leader {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.peers.iter().fold(self.announce_at, |first, peer| earliest([first, peer.retry.at()]))
    }
}

impl Peer {
    pub(super) fn new(now: Instant, promise: Option<Promised>, limits: &Limits) -> Self {
        let mut retry = Retry::new(limits);
        retry.arm(now);
        Self {
            promise,
            acked: None,
            flow: Flow::Unpromised,
            retry,
            sent: now,
            heard: now,
            decided_sent: LogIndex::ZERO,
            credit: limits.window,
            copies: None,
            is_emptied: false,
        }
    }

    /// Whether the follower has accepted entries that it does not know are decided. False during a Sync, whose chunks
    /// already carry the decided index.
    pub(super) fn is_stale(&self, decided: LogIndex) -> bool {
        matches!(&self.flow, Flow::Open(stream) if !stream.syncs())
            && self.acked.is_some_and(|acked| acked.min(decided) > self.decided_sent)
    }
}

impl Broadcast {
    /// Worst-case transmission time of the oldest unacknowledged message to a voter. This time extends the progress
    /// timeout, since a new leader would have to send the same entries.
    pub(super) fn time_of_flight(&self, leader: &Leader) -> Duration {
        let under_way = leader.peers[..self.voters].iter().filter_map(|peer| match &peer.flow {
            Flow::Open(stream) => Some((stream.confirmed, stream.next)),
            _ => None,
        });
        let weight = |(first, next)| {
            let end = self.log.chunk_end(first, next, self.limits.chunk);
            self.log.weight_between(first, end)
        };
        let bytes = under_way.filter(|(first, _)| *first >= self.log.start()).map(weight).max();
        flight(bytes.unwrap_or_default())
    }

    /// Whether a voter is fetching a snapshot. This counts as progress: a new leader would repeat the transfer, and
    /// serve no reads meanwhile.
    pub(super) fn is_copied(&self, now: Instant, leader: &Leader) -> bool {
        let copies = |peer: &Peer| {
            let needs = matches!(&peer.flow, Flow::Open(stream) if stream.on_snapshot());
            needs && peer.copies.is_some_and(|at| now.saturating_since(at) < self.limits.timeout)
        };
        leader.peers[..self.voters].iter().any(copies)
    }

    /// Records that a peer requested a snapshot chunk.
    pub fn note_copy(&mut self, now: Instant, by: NodeId) {
        if let (Some(peer), Part::Leader(leader)) = (self.peer(by), &mut self.part) {
            leader.peers[peer].copies = Some(now);
        }
    }

    /// Completes the adoption: enters this replica's ballot and syncs every follower that promised.
    pub(super) fn become_leader(&mut self, now: Instant, adopted_round: Ballot) {
        let Part::Candidate(candidate) = &self.part else { return };
        let ballot = candidate.ballot;
        let promises = candidate.promises().to_vec();
        self.counters.elected += 1;
        // The adopted entries now count as proposed in this ballot. Once a majority has them in it, they are decided
        // like new ones, so the leader needs no empty entry as in Raft.
        self.accepted_round = ballot;
        self.stalled = 0;
        let peers = promises.iter().map(|promise| Peer::new(now, *promise, &self.limits)).collect();
        self.part = Part::Leader(Leader {
            ballot,
            // The leader cannot tell which adopted entries its predecessor has decided, so reads wait for all of them.
            read_floor: self.len(),
            is_holding: false,
            adopted_round,
            peers,
            flushed: self.len(),
            announce_at: None,
            announced: Announced::default(),
        });
        self.progress_at = now;
        for (peer, promise) in promises.into_iter().enumerate() {
            if let Some(promise) = promise {
                self.follower_promised(now, peer, promise);
            }
        }
        // A sole voter gets no acknowledgement that would trigger this.
        self.advance_decided(now);
    }

    /// Starts syncing a follower that has promised.
    pub(super) fn follower_promised(&mut self, now: Instant, peer: usize, promised: Promised) {
        let Part::Leader(leader) = &mut self.part else { return };
        let follower = &mut leader.peers[peer];
        match follower.flow {
            Flow::Unpromised => {}
            Flow::Waiting => {
                self.plan(now, peer);
                return;
            }
            // A follower that has restarted has its old state again, and refuses a snapshot older than that. If it is
            // still emptied, it asks again.
            Flow::Open(_) if follower.is_emptied => follower.is_emptied = false,
            Flow::Open(_) => {
                // This Promise is a duplicate, and planning again would restart a Sync that is under way.
                self.counters.drop_repeated += 1;
                return;
            }
        }
        if promised.decided > self.log.len() && self.durability.is_none() {
            // By rules 2 and 3, no follower has decided more than the leader holds. Step down rather than overwrite
            // decided entries.
            self.counters.gave_up += 1;
            self.step_down(now);
            return;
        }
        follower.promise = Some(promised);
        self.plan(now, peer);
    }

    /// Rule 6: records each follower's highest acknowledgement in this ballot. Acknowledgements from other ballots are
    /// ignored, since they may cover entries that have been replaced.
    pub(super) fn on_accepted(&mut self, now: Instant, peer: usize, ballot: Ballot, ack: Acknowledged) {
        let Part::Leader(leader) = &mut self.part else {
            self.counters.drop_not_leading += 1;
            return;
        };
        if leader.ballot != ballot && !mutated!(self, AckWithoutBallot) {
            self.counters.drop_not_leading += 1;
            return;
        }
        let is_known = ack.len <= self.log.len() || mutated!(self, AckWithoutBallot);
        assert!(is_known, "a follower accepts only what its leader has");
        let follower = &mut leader.peers[peer];
        let more = follower.acked.is_none_or(|acked| ack.len > acked);
        // Within a ballot a follower's log only grows, so a lower length is a reordered message and retracts nothing.
        let acked = follower.acked.map_or(ack.len, |acked| acked.max(ack.len));
        follower.acked = Some(acked);
        follower.credit = ack.credit;
        follower.is_emptied = false;
        // An older acknowledgement, or a gap below the highest one, would only cause needless retransmissions.
        if ack.len == acked || more {
            self.follower_accepted(now, peer, ack.missing.filter(|missing| *missing == acked), more);
        }
        if more && acked > self.decided {
            self.advance_decided(now);
        }
    }

    /// Rule 7: decides the prefix that a majority has acknowledged in this ballot. Every later candidate needs a
    /// promise from that majority, and so adopts the prefix (rule 2).
    pub(super) fn advance_decided(&mut self, now: Instant) {
        // The leader's own copy counts like any other: only as far as it is on disk. Otherwise a power cut could leave
        // a decided entry with a minority.
        let own = self.synced_len().unwrap_or_default();
        mutate!(self, OwnVoteUnsynced => let own = self.len());
        let Part::Leader(leader) = &self.part else { return };
        // Learners are left out: a later candidate does not ask them, and so could miss what only they hold.
        // Quadratic counting is fastest for a few replicas.
        let voters = &leader.peers[..self.voters];
        mutate!(self, LearnerCounts => let voters = &leader.peers[..]);
        let reached = |length: LogIndex| {
            let followers = voters.iter().filter(|peer| peer.acked.is_some_and(|acked| acked >= length));
            // The leader is not counted unconditionally, since a majority of followers can be ahead of its disk.
            followers.count() + usize::from(own >= length)
        };
        let lengths = voters.iter().filter_map(|peer| peer.acked).chain([own]);
        let decided =
            lengths.filter(|length| *length > self.decided && self.is_majority(reached(*length))).max();
        if let Some(decided) = decided {
            // A held decision is progress too, or the election would depose a leader that only waits.
            self.progress_at = now;
            if !leader.is_holding {
                self.set_decided(decided.min(self.len()));
            }
        }
    }

    /// Pauses or resumes advancing the decided index in the current ballot. Pausing is safe, since it is equivalent to
    /// delaying acknowledgements.
    pub fn hold_decisions(&mut self, now: Instant, is_holding: bool) {
        let Part::Leader(leader) = &mut self.part else { return };
        leader.is_holding = is_holding;
        self.advance_decided(now);
        self.settle(now);
    }

    /// Whether this leader [holds](Self::hold_decisions) its decisions.
    pub const fn is_holding(&self) -> bool {
        matches!(&self.part, Part::Leader(leader) if leader.is_holding)
    }

    /// Retransmits early if a follower's heartbeat shows that messages were lost. The log length in a heartbeat never
    /// counts as an acknowledgement (rule 6).
    pub(super) fn leader_observes(&mut self, now: Instant, peer: usize, seen: Observed) {
        let Part::Leader(leader) = &mut self.part else { return };
        let follower = &mut leader.peers[peer];
        // A recent message may have been in flight when the peer sent this heartbeat.
        let patient = now.saturating_since(follower.sent) < self.limits.retry_min;
        let lost = match &follower.flow {
            // The election handles peers with a higher promise.
            Flow::Unpromised => seen.promised <= leader.ballot,
            Flow::Waiting => {
                self.plan(now, peer);
                return;
            }
            Flow::Open(Stream { next, .. }) => {
                let short = seen.accepted_round < leader.ballot || seen.len < *next;
                seen.promised == leader.ballot && (short || seen.decided < self.decided)
            }
        };
        if lost && !patient {
            follower.retry.hasten(now);
            self.leader_timeout(now);
        }
    }

    /// Updates the decided index that outgoing messages carry to its current value.
    pub(super) fn release_decided(&mut self) {
        let Part::Leader(Leader { announced, .. }) = &mut self.part else { return };
        if self.decided > announced.decided {
            *announced = Announced {
                decided: self.decided,
                weight: self.log.weight_below(self.decided),
                is_busy: self.decided - announced.decided >= BUSY_ENTRIES,
            };
        }
    }

    /// Sends the decided index to followers that have not learned it from an Accept.
    fn announce(&mut self, now: Instant) {
        self.release_decided();
        let decided = self.decided;
        let ends = self.stopped();
        let Part::Leader(leader) = &mut self.part else { return };
        leader.announce_at = None;
        let mut to = Recipients::new();
        for (peer, follower) in leader.peers.iter_mut().enumerate().filter(|(_, peer)| peer.is_stale(decided))
        {
            match &mut follower.flow {
                // The next view cannot start until followers learn that the stop-sign is decided.
                Flow::Open(stream) if ends => stream.announce(),
                _ => {
                    // A Decided message may overtake Accepts, and the follower caps the index at its log length. So
                    // record the index as sent only up to the acknowledged length.
                    follower.decided_sent = follower.acked.map_or(decided, |acked| acked.min(decided));
                    follower.sent = now;
                    to.push(self.peers[peer]);
                }
            }
        }
        if !to.is_empty() {
            let message = BroadcastMessage::Decided { ballot: leader.ballot, decided };
            self.outputs.push_back(Output::Send { to, message });
        }
    }

    pub(super) fn leader_timeout(&mut self, now: Instant) {
        let Part::Leader(leader) = &mut self.part else { return };
        let mut silent = Recipients::new();
        for (peer, follower) in leader.peers.iter_mut().enumerate() {
            if !follower.retry.fire(now, &self.limits) {
                continue;
            }
            match &mut follower.flow {
                // A Prepare makes the follower answer, which starts its Sync. Rule 1 makes repeating it safe.
                Flow::Unpromised | Flow::Waiting => {
                    follower.sent = now;
                    silent.push(self.peers[peer]);
                }
                Flow::Open(stream) => {
                    self.counters.probes += 1;
                    stream.probe();
                }
            }
        }
        let ballot = leader.ballot;
        if leader.announce_at.is_some_and(|at| at <= now) {
            self.announce(now);
        }
        if !silent.is_empty() {
            self.counters.prepares_again += 1;
            let message = self.prepare(ballot);
            self.outputs.push_back(Output::Send { to: silent, message });
        }
    }
}
