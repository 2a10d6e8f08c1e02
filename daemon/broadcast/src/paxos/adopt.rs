//! How a candidate collects promises and adopts one peer's log (rules 1 and 2), and how that peer serves its log.

mod mutations;

use std::time::Duration;

use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::{BroadcastMessage, Entries};

use super::emptying::SNAPSHOT_NEEDED;
use super::follower::Follower;
use super::retry::{Retry, flight};
use super::staged::{Fit, Staged};
use super::{Broadcast, Observed, Part};

/// Maximum number of times that [`Limits::stall`](super::Limits::stall) is doubled.
const STALLS_MAX: u32 = 4;

/// A peer's log as described by its Promise. The log changes only after the peer receives this candidate's Sync or
/// promises a higher ballot, so a late Promise is safe to count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Promised {
    pub(super) accepted_round: Ballot,
    pub(super) len: LogIndex,
    pub(super) decided: LogIndex,
}

/// A chunk of a promised log.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) first: LogIndex,
    pub(super) snapshot: Option<SnapshotId>,
    pub(super) chain: u64,
    pub(super) entries: Entries,
}

/// State of a replica that is collecting promises or adopting a log.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) ballot: Ballot,
    /// Each peer's promise, unless it is missing or disregarded.
    promises: Vec<Option<Promised>>,
    phase: Phase,
    /// A stalled adoption, kept in case its source responds again.
    aside: Option<Box<Adoption>>,
    /// When to send Prepare and Pull again.
    retry: Retry,
    /// When Prepare was last sent.
    prepared: Instant,
}

#[derive(Debug)]
enum Phase {
    /// Waits for a majority of promises. Has a deadline only after an adoption has stalled.
    Gathering { until: Option<Instant> },
    /// Pulls the log of one promiser.
    Adopting(Adoption),
}

#[derive(Debug)]
struct Adoption {
    /// The peer whose log is being adopted.
    source: usize,
    promised: Promised,
    staged: Staged,
    /// When the source last answered.
    heard: Instant,
}

impl Candidate {
    pub(super) fn poll_timeout(&self, stall: Duration) -> Option<Instant> {
        let deadline = match &self.phase {
            Phase::Gathering { until } => *until,
            Phase::Adopting(adoption) => Some(adoption.heard + stall),
        };
        deadline.into_iter().chain(self.retry.at()).min()
    }

    pub(super) fn staged_weight(&self) -> u64 {
        let current = if let Phase::Adopting(adoption) = &self.phase { Some(adoption) } else { None };
        current.into_iter().chain(self.aside.as_deref()).map(|adoption| adoption.staged.weight()).sum()
    }

    pub(super) fn promises(&self) -> &[Option<Promised>] {
        &self.promises
    }

    pub(super) const fn staged_snapshot(&self) -> Option<SnapshotId> {
        if let Phase::Adopting(adoption) = &self.phase { adoption.staged.snapshot } else { None }
    }

    pub(super) const fn hasten(&mut self, now: Instant) {
        self.retry.hasten(now);
    }
}

impl Broadcast {
    /// The current timeout for a response from the adoption's source.
    pub(super) fn stall(&self) -> Duration {
        self.limits.stall * (1 << self.stalled)
    }

    /// Starts a campaign. Ignored unless `ballot` is this replica's own and above its promise (rule 8), the replica
    /// [can lead](Self::can_lead), and no granted lease is active.
    pub fn lead(&mut self, now: Instant, ballot: Ballot) {
        // Rule 8: rules 3 and 5 assume that a ballot has one log. Leading in it twice could give it two.
        let used = ballot <= self.promised && !mutated!(self, BallotReused);
        // The candidate counts its own promise, so a lease that it has granted binds it as it would against any other.
        if used || ballot.node != self.me || !self.can_lead() || self.leased_until(now, self.me).is_some() {
            self.counters.drop_implausible += 1;
            return;
        }
        // Learners belong to the earlier leadership. Their promises must not count towards this majority.
        self.forget_learners();
        self.counters.campaigns += 1;
        // Rule 1: `choose` counts this replica, so it too must reject lower ballots from here on.
        if !mutated!(self, LeaderSkipsPromise) {
            self.promised = ballot;
        }
        let mut retry = Retry::new(&self.limits);
        retry.arm(now);
        self.part = Part::Candidate(Candidate {
            ballot,
            promises: vec![None; self.peers.len()],
            phase: Phase::Gathering { until: None },
            aside: None,
            retry,
            prepared: now,
        });
        self.campaign(now);
        self.settle(now);
    }

    /// Sends Prepares and checks for a majority of promises. Does nothing until the candidate's own promise is on disk.
    pub(super) fn campaign(&mut self, now: Instant) {
        self.progress_at = now;
        if self.may_campaign() {
            self.send_prepare();
            self.choose(now);
        }
    }

    /// Whether the candidate's ballot is on disk. Otherwise it could be reused after a restart, violating rule 8.
    fn may_campaign(&self) -> bool {
        self.is_promise_synced() || mutated!(self, PrepareUnsynced)
    }

    /// Sends Prepare to every peer whose promise does not count yet.
    fn send_prepare(&mut self) {
        let Part::Candidate(candidate) = &self.part else { return };
        let to = self.peers.iter().zip(&candidate.promises).filter(|(_, promise)| promise.is_none());
        let to: super::Recipients = to.map(|(peer, _)| *peer).collect();
        if !to.is_empty() && self.may_campaign() {
            let message = self.prepare(candidate.ballot);
            self.outputs.push_back(super::Output::Send { to, message });
        }
    }

    pub(super) fn prepare(&self, ballot: Ballot) -> BroadcastMessage {
        BroadcastMessage::Prepare {
            ballot,
            decided: self.decided,
            accepted_round: self.accepted_round,
            len: self.len(),
        }
    }

    /// Handles a Promise, which may arrive before, during or after the adoption. Each peer counts once.
    pub(super) fn on_promise(&mut self, now: Instant, peer: usize, ballot: Ballot, promised: Promised) {
        if promised.accepted_round >= ballot || promised.decided > promised.len {
            // No correct peer sends this: it promises only before it syncs in the ballot, and decides only what it
            // holds.
            self.counters.drop_implausible += 1;
            return;
        }
        match &mut self.part {
            Part::Candidate(candidate) if candidate.ballot == ballot => {
                // One slot per peer, so that duplicates cannot add up to a majority.
                let counted = &mut candidate.promises[peer];
                if counted.is_some() {
                    self.counters.drop_repeated += 1;
                    return;
                }
                *counted = Some(promised);
                self.progress_at = now;
                // A promise beyond the first majority need not change the choice: that majority's best log already has
                // every entry that may be decided.
                if let Phase::Gathering { .. } = candidate.phase {
                    self.choose(now);
                }
            }
            // A late promiser has no say in the adoption. It is synced to the adopted log.
            Part::Leader(leader) if leader.ballot == ballot => self.follower_promised(now, peer, promised),
            // A promise of another ballot does not bind the peer to this one, and its log may have changed since.
            _ => self.counters.drop_not_leading += 1,
        }
    }

    /// Rule 2: picks the log with the greatest (accepted_round, len) among a majority of promises. Majorities
    /// intersect, so that log holds every decided entry. The local log wins ties, since it needs no transfer.
    fn choose(&mut self, now: Instant) {
        let Part::Candidate(candidate) = &self.part else { return };
        let count = 1 + candidate.promises.iter().flatten().count();
        // A minority may not include any replica that holds the latest decided entries.
        if !self.is_majority(count) {
            return;
        }
        let mut best = ((self.accepted_round, self.len()), None);
        for (peer, promise) in candidate.promises.iter().enumerate() {
            let Some(promise) = promise else { continue };
            // The round ranks first. A longer log of an older round may end in entries that a later leader has replaced
            // with decided ones.
            let rank = (promise.accepted_round, promise.len);
            if rank > best.0 {
                best = (rank, Some((peer, *promise)));
            }
        }
        mutate!(self, AdoptByLength => best.1 = mutations::longest_log(candidate, self.len()));
        match best.1 {
            None => self.become_leader(now, self.accepted_round),
            Some((source, promised)) => self.adopt(now, source, promised),
        }
    }

    /// Starts pulling the log of `source` from the first index at which the local log may differ.
    fn adopt(&mut self, now: Instant, source: usize, promised: Promised) {
        let own = self.len();
        let same_round = promised.accepted_round == self.accepted_round;
        // Logs of one round are prefixes of the same leader's log, so they agree as far as both reach. Logs of
        // different rounds are known to agree only on decided entries.
        let base = if same_round { own.min(promised.len).max(self.decided) } else { self.decided };
        // The best log of a majority cannot lack entries that are decided here, unless a disk was rolled back.
        if base > promised.len && !mutated!(self, AdoptByLength) {
            return self.contradict();
        }
        let chain = self.log.chain(base).expect("a base within the log, above what is decided");
        let staged = Staged::on_log(base, chain, promised.len.max(base));
        let Part::Candidate(candidate) = &mut self.part else { return };
        candidate.phase = Phase::Adopting(Adoption { source, promised, staged, heard: now });
        // The stalled adoption has lost to a new choice, and must not be resumed.
        candidate.aside = None;
        candidate.retry = Retry::after(&self.limits, self.stalled);
        candidate.retry.arm(now);
        self.send_pull();
        self.complete_adoption(now);
    }

    fn send_pull(&mut self) {
        let Part::Candidate(candidate) = &self.part else { return };
        let Phase::Adopting(adoption) = &candidate.phase else { return };
        let message = BroadcastMessage::Pull { ballot: candidate.ballot, from: adoption.staged.next() };
        let source = self.peers[adoption.source];
        self.send(source, message);
    }

    /// Stages a chunk of the adopted log. The local log stays intact until all chunks have arrived, so an aborted
    /// adoption loses nothing (rule 2).
    pub(super) fn on_pull_reply(&mut self, now: Instant, peer: usize, ballot: Ballot, piece: Piece) {
        let decided = self.decided;
        let Part::Candidate(candidate) = &mut self.part else {
            self.counters.drop_not_leading += 1;
            return;
        };
        if let Phase::Gathering { .. } = candidate.phase
            && candidate.ballot == ballot
            && let Some(adoption) = candidate.aside.take_if(|adoption| adoption.source == peer)
        {
            // Resuming the stalled adoption is safe: the source replies only while its promise holds, and if other
            // promises had formed a majority meanwhile, the candidate would have left this phase.
            candidate.promises[peer] = Some(adoption.promised);
            candidate.phase = Phase::Adopting(*adoption);
        }
        let Phase::Adopting(adoption) = &mut candidate.phase else {
            self.counters.drop_repeated += 1;
            return;
        };
        // Only the chosen source's log may be staged. A late reply from an earlier source or ballot is of another log.
        if candidate.ballot != ballot || adoption.source != peer {
            self.counters.drop_repeated += 1;
            return;
        }
        let mut wanted = None;
        if let Some(snapshot) = piece.snapshot {
            let known = adoption.staged.snapshot == Some(snapshot);
            // Switching to a snapshot discards the staged entries, so it must lie beyond them. It must also hold only
            // decided entries, since an installed state cannot be truncated.
            let useful = snapshot.index == piece.first
                && snapshot.index > adoption.staged.next().max(decided)
                && snapshot.index <= adoption.promised.decided;
            if !known && !useful {
                self.counters.drop_repeated += 1;
                return;
            }
            if !known {
                adoption.staged = Staged::on_snapshot(snapshot, adoption.promised.len);
            }
            wanted = Some(snapshot);
        }
        adoption.heard = now;
        let fit = adoption.staged.take(piece.first, piece.chain, &piece.entries, self.limits.stage);
        match fit {
            Fit::Extended => {
                self.progress_at = now;
                candidate.retry.answered(now, &self.limits, true);
            }
            Fit::Repeated => self.counters.drop_repeated += 1,
            Fit::Gap => self.counters.drop_piece_gap += 1,
            Fit::Full => self.counters.drop_stage_full += 1,
            Fit::Foreign => return self.contradict(),
        }
        mutate!(self, AdoptUnstaged if fit == Fit::Extended => mutations::write_staged(self));
        if let Some(snapshot) = wanted {
            self.want(self.peers[peer], snapshot);
        }
        if !self.complete_adoption(now) && fit == Fit::Extended {
            self.send_pull_unless_whole();
        }
    }

    /// Pulls the next chunk. If only the snapshot is missing, the retry timer sends the Pull instead, which keeps the
    /// snapshot alive at the source.
    fn send_pull_unless_whole(&mut self) {
        if let Part::Candidate(Candidate { phase: Phase::Adopting(adoption), .. }) = &self.part
            && adoption.staged.next() < adoption.staged.end
        {
            self.send_pull();
        }
    }

    /// Atomically adopts the staged log if it is complete. Returns whether it was.
    pub(super) fn complete_adoption(&mut self, now: Instant) -> bool {
        let fetched = self.snapshots.fetched();
        let Part::Candidate(candidate) = &mut self.part else { return false };
        let Phase::Adopting(adoption) = &candidate.phase else { return false };
        // A part of the log, under this ballot, would outrank the complete logs in a later adoption, and could lose
        // decided entries.
        if !adoption.staged.is_whole(fetched) {
            return false;
        }
        let phase = std::mem::replace(&mut candidate.phase, Phase::Gathering { until: None });
        let ballot = candidate.ballot;
        let Phase::Adopting(Adoption { staged, promised, .. }) = phase else { return false };
        self.counters.adopted_entries += u64::from(staged.next() > staged.base);
        self.counters.adopted_snapshot += u64::from(staged.snapshot.is_some());
        self.commit(staged, ballot);
        // Rule 3 compares the followers' rounds with the round that the adopted log had at its source.
        self.become_leader(now, promised.accepted_round);
        true
    }

    /// Rule 2: ignores a stalled source's promise until the source responds again. Another log may be chosen only once
    /// the remaining promises form a majority, or decided entries could be lost.
    fn disregard_source(&mut self, now: Instant) {
        let until = Some(now + self.stall());
        self.stalled = (self.stalled + 1).min(STALLS_MAX);
        let Part::Candidate(candidate) = &mut self.part else { return };
        let phase = core::mem::replace(&mut candidate.phase, Phase::Gathering { until });
        let Phase::Adopting(adoption) = phase else { return };
        let source = adoption.source;
        self.counters.promises_disregarded += 1;
        candidate.retry.hasten(now);
        // Without its log, the promise must not count. The source may be the only member of this majority that holds a
        // decided entry.
        candidate.promises[source] = None;
        candidate.aside = Some(Box::new(adoption));
        mutate!(self, StalledPromiseCounts => mutations::count_as_empty(candidate, source));
        self.choose(now);
    }

    pub(super) fn candidate_timeout(&mut self, now: Instant) {
        let Part::Candidate(candidate) = &self.part else { return };
        match &candidate.phase {
            Phase::Adopting(adoption) if now.saturating_since(adoption.heard) >= self.stall() => {
                self.disregard_source(now);
            }
            Phase::Gathering { until: Some(until) } if *until <= now => {
                // No majority has formed without the stalled source. Let another replica try, such as the source
                // itself, which needs no transfer.
                self.counters.gave_up += 1;
                self.step_down(now);
            }
            _ => {}
        }
        let Part::Candidate(candidate) = &mut self.part else { return };
        if candidate.retry.fire(now, &self.limits) {
            candidate.prepared = now;
            self.counters.prepares_again += 1;
            self.send_prepare();
            self.send_pull();
        }
    }

    /// Resends Prepare if a peer sends heartbeats but its promise is missing, since the Prepare or the Promise was
    /// probably lost.
    pub(super) fn candidate_observes(&mut self, now: Instant, peer: usize, seen: Observed) {
        let Part::Candidate(candidate) = &mut self.part else { return };
        let due = now.saturating_since(candidate.prepared) >= self.limits.retry_min;
        // A peer with a higher promise would only answer with a Nack.
        if candidate.promises[peer].is_none() && seen.promised <= candidate.ballot && due {
            candidate.prepared = now;
            candidate.retry.arm(now);
            self.counters.prepares_again += 1;
            self.send_prepare();
        }
    }

    /// Steps down if a peer has promised a higher ballot. A Nack never starts a campaign.
    pub(super) fn on_nack(&mut self, promised: Ballot) {
        let deposed = match &self.part {
            Part::Follower(_) => false,
            // A delayed Nack may have answered an earlier ballot, so only a promise above the present one counts.
            Part::Candidate(candidate) => promised > candidate.ballot,
            Part::Leader(leader) => promised > leader.ballot,
        };
        if deposed {
            self.follow();
        }
    }

    /// Serves a candidate's Pull (rule 2). On a leader, a Pull in its own ballot instead reports how much of a Sync the
    /// follower has staged.
    pub(super) fn on_pull(&mut self, now: Instant, peer: usize, ballot: Ballot, from: LogIndex) {
        if let Part::Leader(leader) = &self.part
            && leader.ballot == ballot
        {
            if from == SNAPSHOT_NEEDED {
                self.follower_emptied(now, peer);
            } else {
                self.follower_staged(now, peer, from);
            }
            return;
        }
        // The log is the one that the Promise described only until this replica promises again or is synced. After
        // that, its chunks would not fit those that the candidate has staged.
        let promised =
            ballot == self.promised && self.accepted_round < ballot && ballot.node == self.peers[peer];
        if !promised {
            self.counters.drop_pull_unpromised += 1;
            self.nack(self.peers[peer]);
            return;
        }
        // An emptied replica's log lacks decided entries, so a candidate chooses it only if a disk was rolled back.
        if from > self.len() || self.is_emptied {
            self.counters.drop_implausible += 1;
            return;
        }
        self.snapshots.touch(now);
        if let Part::Follower(Follower { pulled: Some((position, until)), .. }) = &self.part
            && *position == from
            && now < *until
        {
            // The previous reply may still be in flight, and a duplicate would delay the candidate further.
            self.counters.drop_repeated += 1;
            return;
        }
        let (first, snapshot) = if from >= self.compacted() {
            (from, None)
        } else {
            match self.offer_snapshot(now, from + 1) {
                Some(snapshot) => (snapshot.index, Some(snapshot)),
                None => {
                    // The state is not frozen yet. `snapshot_frozen` runs this Pull again, and so checks the promise
                    // again.
                    self.snapshots.remember_pull(peer, ballot, from);
                    return;
                }
            }
        };
        let end = self.log.chunk_end(first, self.len(), self.limits.chunk);
        if let Part::Follower(follower) = &mut self.part {
            follower.pulled = Some((from, now + flight(self.log.weight_between(first, end))));
        }
        let chain = self.log.chain(first).expect("a position within the log");
        let entries = self.log.slice(first, end);
        let message = BroadcastMessage::PullReply { ballot, from: first, snapshot, chain, entries };
        self.send(self.peers[peer], message);
    }
}
