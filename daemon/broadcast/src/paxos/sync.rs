//! Replication to each follower: a Sync aligns its log with the leader's, then Accepts follow under flow control.

use haystack_instrument::mutation::mutate;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::broadcast::BroadcastMessage;

use super::adopt::Promised;
use super::leader::{Leader, Peer};
use super::log::ALONE_BYTES;
use super::stream::{Flow, Plan, Stream};
use super::types::{Limits, Output, Recipients};
use super::{Broadcast, Part};

/// Describes a message, so that followers at the same position can share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outgoing {
    plan: Option<Plan>,
    first: LogIndex,
    last: LogIndex,
}

impl Broadcast {
    /// Rule 3: where the follower's log may start to differ. Logs of the same round agree on their common length;
    /// otherwise only the decided prefix is certain.
    fn sync_start(&self, promised: &Promised, leader: &Leader) -> LogIndex {
        if promised.accepted_round != leader.adopted_round {
            // The follower's undecided entries may be from a leader whose log was not adopted.
            return promised.decided;
        }
        // A follower outside the adopting majority may have more of that round than was adopted. From the read floor
        // on, this leader has written other entries, so the logs agree only up to there.
        let shared = promised.len.min(leader.read_floor);
        mutate!(self, SyncStartWithoutMin => let shared = promised.len.min(self.len()));
        promised.decided.max(shared)
    }

    /// Plans a follower's catch-up. It starts at the follower's length in this ballot or at the index given by rule 3,
    /// and uses a snapshot if those entries are compacted.
    pub(super) fn plan(&mut self, now: Instant, peer: usize) {
        let len = self.len();
        let Part::Leader(leader) = &self.part else { return };
        let follower = &leader.peers[peer];
        let acked = follower.acked;
        let is_emptied = follower.is_emptied;
        let from = match (acked, &follower.promise) {
            // A snapshot replaces the whole log, so it needs no sync point.
            _ if is_emptied => LogIndex::ZERO,
            // An acknowledgement proves that the follower has synced in this ballot, which makes its Promise obsolete.
            (Some(acked), _) => acked,
            (None, Some(promised)) => self.sync_start(promised, leader),
            // Without a Promise, nothing is known about the log, and the follower would drop a Sync anyway.
            (None, None) => return,
        };
        // A follower's decided index can exceed the leader's log length only after a disk rollback. Send a Sync anyway,
        // so that the follower detects the contradiction.
        let from = if self.durability.is_some() { from.min(len) } else { from };
        let flow = if from >= self.compacted() && !is_emptied {
            // The Sync must include the whole adopted log. A follower that entered this ballot with less could win a
            // later adoption, and lose decided entries (rule 4).
            let plan = acked.is_none().then_some(Plan { base: from, end: len, snapshot: None });
            Flow::Open(Stream::new(plan, from))
        } else {
            // A snapshot at or below `from` would give the follower nothing that it lacks, unless it has no state.
            match self.offer_snapshot(now, if is_emptied { from } else { from + 1 }) {
                Some(id) => {
                    self.counters.snapshot_plans += 1;
                    let plan = Plan { base: id.index, end: len, snapshot: Some(id) };
                    Flow::Open(Stream::new(Some(plan), id.index))
                }
                None => Flow::Waiting,
            }
        };
        let Part::Leader(leader) = &mut self.part else { return };
        let follower = &mut leader.peers[peer];
        follower.flow = flow;
        follower.retry.answered(now, &self.limits, true);
    }

    /// Handles a follower's report that it has staged its Sync up to `from`.
    pub(super) fn follower_staged(&mut self, now: Instant, peer: usize, from: LogIndex) {
        let Part::Leader(leader) = &mut self.part else { return };
        let follower = &mut leader.peers[peer];
        let Flow::Open(stream) = &mut follower.flow else {
            self.plan(now, peer);
            return;
        };
        let Some(plan) = stream.plan else { return };
        if from < plan.base || from > plan.end {
            // The report is about another Sync. Any report is only flow control: staged entries are not in the
            // follower's log, and never count towards a decision.
            self.counters.drop_repeated += 1;
            return;
        }
        let more = from > stream.confirmed;
        if more {
            follower.retry.answered(now, &self.limits, true);
            if peer < self.voters {
                // Only a voter's progress counts, since a learner cannot help to decide.
                self.progress_at = now;
            }
        } else if stream.held {
            // The probe's reply shows no progress, so resend from the reported position. Either later chunks were lost,
            // or `confirmed` came from a delayed reply to an earlier Sync.
            stream.next = from;
        }
        if more || stream.held {
            stream.confirmed = from;
        }
        stream.next = stream.next.max(stream.confirmed);
        // A reply that shows progress may have been sent before the probe arrived, so it does not prove that the
        // remaining chunks were lost. Probes are cheap, so send another.
        stream.held &= more && from < stream.next.min(plan.end);
        stream.poke |= stream.held;
        if plan.snapshot.is_some() {
            self.snapshots.touch(now);
        }
    }

    /// Updates a follower's send position after an acknowledgement.
    pub(super) fn follower_accepted(
        &mut self,
        now: Instant,
        peer: usize,
        missing: Option<LogIndex>,
        more: bool,
    ) {
        let start = self.compacted();
        let Part::Leader(leader) = &mut self.part else { return };
        let follower = &mut leader.peers[peer];
        let Some(acked) = follower.acked else { return };
        let Flow::Open(stream) = &mut follower.flow else {
            self.plan(now, peer);
            return;
        };
        if let Some(plan) = stream.plan {
            if acked >= plan.end {
                stream.plan = None;
            } else if acked >= start {
                // The follower completed an earlier, shorter Sync, so Accepts can carry the rest.
                stream.plan = None;
                stream.confirmed = acked;
                stream.next = acked;
            } else {
                // The follower still needs compacted entries, so only the planned snapshot can help it.
                return;
            }
        }
        follower.copies.take_if(|_| self.log.weight_between(acked, self.decided) <= self.tails.lagging / 2);
        stream.held = false;
        stream.confirmed = stream.confirmed.max(acked);
        stream.next = stream.next.max(acked);
        // Every Accept after a lost one reports the same gap. Rewind once, and leave a second loss to the timer.
        if let Some(missing) = missing
            && missing < stream.next
            && stream.rewound != Some(missing)
        {
            self.counters.rewound += 1;
            stream.next = missing;
            stream.rewound = Some(missing);
        }
        let outstanding = stream.next > acked;
        let behind = stream.next < start;
        if more || !outstanding {
            follower.retry.answered(now, &self.limits, outstanding);
        }
        if behind {
            // The entries to send next are compacted, so the follower needs a snapshot.
            self.plan(now, peer);
        }
    }

    /// Sends as much as each follower's window allows. Followers at the same position share a message.
    pub(super) fn flush_leader(&mut self, now: Instant) {
        self.note_flush(now);
        if self.is_majority(1) {
            // Without other voters, no acknowledgement will trigger the decision.
            self.advance_decided(now);
        }
        // This must precede the loop, which can build messages only from entries that are still in the log.
        self.replan_overtaken(now);
        if self.must_release_decided() {
            self.release_decided();
        }
        loop {
            let Part::Leader(leader) = &self.part else { return };
            let count = leader.peers.len();
            let Some((lead, outgoing)) = (0..count).find_map(|peer| Some((peer, self.next_for(peer)?)))
            else {
                break;
            };
            // Followers may learn of a decision late: the announced index never exceeds the decided one, and no client
            // waits for it.
            let message = self.message(outgoing, leader.announced.decided);
            let mut to = Recipients::new();
            for peer in lead..count {
                if peer == lead || self.next_for(peer) == Some(outgoing) {
                    self.sent(now, peer, outgoing);
                    to.push(self.peers[peer]);
                }
            }
            let is_all = to.len() == count && outgoing.plan.is_none() && outgoing.last == self.len();
            self.outputs.push_back(Output::Send { to, message });
            if is_all {
                break;
            }
        }
        let Part::Leader(leader) = &mut self.part else { return };
        if leader.peers.iter().any(|peer| peer.is_stale(self.decided)) {
            let Limits { announce, announce_busy, .. } = self.limits;
            leader
                .announce_at
                .get_or_insert(now + if leader.announced.is_busy { announce_busy } else { announce });
        } else {
            leader.announce_at = None;
        }
    }

    /// Whether to announce the decided index now: a batch is full, or a follower is outside steady-state replication.
    fn must_release_decided(&self) -> bool {
        let Part::Leader(leader) = &self.part else { return false };
        let is_streaming = |peer: &Peer| match &peer.flow {
            Flow::Open(stream) => !stream.poke && !stream.syncs(),
            Flow::Unpromised | Flow::Waiting => true,
        };
        let held = self.log.weight_below(self.len()).saturating_sub(leader.announced.weight);
        held >= self.limits.announce_batch || self.stopped() || !leader.peers.iter().all(is_streaming)
    }

    /// Starts the progress timeout when the first undecided entry is sent.
    fn note_flush(&mut self, now: Instant) {
        let len = self.len();
        let Part::Leader(leader) = &mut self.part else { return };
        if self.decided >= leader.flushed {
            self.progress_at = now;
        }
        leader.flushed = len;
    }

    /// Plans a snapshot transfer for each follower whose next entry has been compacted.
    fn replan_overtaken(&mut self, now: Instant) {
        for peer in 0..self.peers.len() {
            if let Part::Leader(leader) = &self.part
                && let Flow::Open(stream) = &leader.peers[peer].flow
                && stream.position() < self.log.start()
            {
                self.counters.outrun += 1;
                self.plan(now, peer);
            }
        }
    }

    /// The next message for a follower, if its window allows one.
    #[inline(always)]
    fn next_for(&self, peer: usize) -> Option<Outgoing> {
        let Part::Leader(leader) = &self.part else { return None };
        let follower = &leader.peers[peer];
        let Flow::Open(stream) = &follower.flow else { return None };
        let window = self.limits.window.min(follower.credit);
        if stream.plan.is_none() && !stream.poke && !stream.held {
            // In the steady state, the follower has been sent everything, or one message can carry the rest.
            if stream.next >= self.len() {
                return None;
            }
            if self.log.weight_from(stream.confirmed.min(stream.next))
                <= window.min(self.limits.chunk).min(ALONE_BYTES)
            {
                return Some(Outgoing { plan: None, first: stream.next, last: self.len() });
            }
        }
        self.next_within(stream, window)
    }

    /// The next message of a stream that may have `window` bytes of entries in flight.
    fn next_within(&self, stream: &Stream, window: u64) -> Option<Outgoing> {
        let first = stream.position();
        let len = self.len();
        let plan = stream.plan.filter(|plan| first < plan.end || stream.poke && first == plan.end);
        // Accepts may be pipelined after a Sync, unless the follower must first install a snapshot.
        let limit = match plan.or(stream.plan.filter(|plan| plan.snapshot.is_some())) {
            Some(plan) => plan.end,
            None => len,
        };
        let sent = self.log.weight_between(stream.confirmed, first);
        // With nothing in flight, allow one message of any size, or a large entry could never be sent.
        let room = if sent == 0 { u64::MAX } else { window.saturating_sub(sent) };
        let mut last = self.log.message_end(first, limit.max(first), self.limits.chunk.min(room));
        if stream.held || self.log.weight_between(first, last) > room {
            last = first;
        }
        (last > first || stream.poke).then_some(Outgoing { plan, first, last })
    }

    fn message(&self, Outgoing { plan, first, last }: Outgoing, decided: LogIndex) -> BroadcastMessage {
        let ballot = self.accepted_round;
        // The hash of all earlier entries lets the follower verify that this chunk continues its own log.
        let chain = self.log.chain(first).expect("a position within the log");
        let entries = self.log.slice(first, last);
        match plan {
            Some(Plan { base, end, snapshot }) => {
                BroadcastMessage::Sync { ballot, from: base, end, snapshot, first, chain, entries, decided }
            }
            None => BroadcastMessage::Accept { ballot, first, chain, entries, decided },
        }
    }

    fn sent(&mut self, now: Instant, peer: usize, outgoing: Outgoing) {
        let Part::Leader(leader) = &mut self.part else { return };
        let follower = &mut leader.peers[peer];
        let Flow::Open(stream) = &mut follower.flow else { return };
        stream.poke = false;
        stream.next = stream.next.max(outgoing.last);
        // Sending moves only `next`. The entries stay in flight, and the timer armed, until the follower confirms them.
        follower.sent = now;
        follower.decided_sent = leader.announced.decided;
        if stream.plan.is_some() || stream.next > stream.confirmed {
            follower.retry.arm(now);
        }
    }
}
