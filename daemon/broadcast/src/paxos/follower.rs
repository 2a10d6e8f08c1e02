//! The follower's side of replication (rules 1 and 4 to 7).

mod mutations;

use std::collections::BTreeMap;

use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::{BroadcastMessage, Entries};

use super::log::weight;
use super::staged::{Fit, Staged};
use super::{Broadcast, Observed, Part};
use crate::digest;

/// Entries of an Accept.
#[derive(Debug)]
pub(super) struct AcceptPiece {
    pub(super) first: LogIndex,
    pub(super) chain: u64,
    pub(super) entries: Entries,
}

impl AcceptPiece {
    fn end(&self) -> LogIndex {
        self.first + self.entries.len() as u64
    }

    fn weight(&self) -> u64 {
        self.entries.iter().map(|entry| weight(&entry)).sum()
    }
}

/// A chunk of a Sync.
#[derive(Debug)]
pub(super) struct SyncPiece {
    pub(super) base: LogIndex,
    pub(super) end: LogIndex,
    pub(super) snapshot: Option<SnapshotId>,
    pub(super) first: LogIndex,
    pub(super) chain: u64,
    pub(super) entries: Entries,
    pub(super) decided: LogIndex,
}

/// Follower state for one promised ballot.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The Sync under way, with the leader's decided index.
    staged: Option<(Staged, LogIndex)>,
    /// Out-of-order Accepts, by first index.
    gap: BTreeMap<LogIndex, AcceptPiece>,
    gap_weight: u64,
    /// Whether a gap must be reported although no Accept is buffered after it.
    gap_seen: bool,
    ack_due: bool,
    /// Whether more of the log has reached the disk since the last flush.
    synced_more: bool,
    pull_due: bool,
    promise_due: bool,
    /// The local log length when a heartbeat last showed that the leader's log is longer. If the length is unchanged at
    /// the next heartbeat, Accepts were lost.
    short_at: Option<LogIndex>,
    /// Whether this replica was still waiting for its Sync at the leader's last heartbeat. Two such heartbeats in a row
    /// indicate a lost message.
    waits: bool,
    /// The index of the candidate's last Pull, and until when the reply may be in flight.
    pub(super) pulled: Option<(LogIndex, Instant)>,
}

impl Follower {
    pub(super) fn staged_weight(&self) -> u64 {
        self.gap_weight + self.staged.as_ref().map_or(0, |(staged, _)| staged.weight())
    }

    /// Schedules a retransmission of the reply to the leader.
    pub(super) const fn repeat(&mut self, to_leader: bool) {
        self.ack_due |= to_leader;
        self.pull_due |= to_leader;
        self.promise_due |= to_leader;
        if to_leader {
            self.pulled = None;
        }
    }

    pub(super) const fn handle_synced(&mut self, promised: bool, accepted: bool) {
        self.promise_due |= promised;
        self.synced_more |= accepted;
    }

    pub(super) fn staged_snapshot(&self) -> Option<SnapshotId> {
        self.staged.as_ref()?.0.snapshot
    }

    fn buffer(&mut self, piece: AcceptPiece, most: u64) -> bool {
        let size = piece.weight();
        if self.gap.get(&piece.first).is_some_and(|there| there.end() >= piece.end()) {
            return true;
        }
        // Evict the highest indexes, which are needed last.
        while self.gap_weight + size > most {
            match self.gap.last_key_value() {
                Some((last, _)) if *last > piece.first => {
                    self.gap_weight -= self.gap.pop_last().map_or(0, |(_, piece)| piece.weight());
                }
                _ => return false,
            }
        }
        self.gap_weight += size;
        if let Some(replaced) = self.gap.insert(piece.first, piece) {
            self.gap_weight -= replaced.weight();
        }
        true
    }

    /// Removes and returns the first buffered chunk, unless a gap separates it from a log of length `len`.
    fn reachable(&mut self, len: LogIndex) -> Option<AcceptPiece> {
        let piece = self.gap.first_entry().filter(|first| *first.key() <= len)?.remove();
        self.gap_weight -= piece.weight();
        Some(piece)
    }
}

impl Broadcast {
    /// Rule 1: promises only a higher ballot. A repeated Prepare resets nothing, so duplicates are safe.
    pub(super) fn on_prepare(&mut self, now: Instant, from: NodeId, ballot: Ballot) {
        // Only a ballot's owner may lead in it, or one ballot could have two logs.
        if ballot.node != from {
            self.counters.drop_misrouted += 1;
        } else if ballot < self.promised {
            // The higher promise rules this ballot out here. The Nack lets its owner step down without a timeout.
            self.nack(from);
        } else if ballot > self.promised {
            if self.must_wait(now, from, ballot) {
                // The leader may still serve reads under this replica's lease, and would miss a new leader's writes.
                return;
            }
            self.promised = ballot;
            // Drop the old ballot's staged and buffered entries first. They must not reach the log once the Promise has
            // described it.
            self.follow();
            self.send_promise();
        } else if self.accepted_round < ballot {
            // The Promise may be lost. The log has not changed since, so the repeated one says the same.
            self.send_promise();
        } else if let Part::Follower(follower) = &mut self.part {
            // This replica has already synced in this ballot, so the leader needs an Accepted, not a Promise.
            follower.ack_due = true;
        }
    }

    /// Becomes a follower of `promised`, dropping the previous ballot's state except fetched snapshots.
    pub(super) fn follow(&mut self) {
        if !matches!(self.part, Part::Follower(_)) {
            self.counters.deposed += 1;
        }
        self.part = Part::Follower(Follower::default());
    }

    fn send_promise(&mut self) {
        // A restart would forget a promise that is not on disk, and the replica could then accept a lower ballot's
        // entries. The Promise is sent when the disk sync completes.
        if !self.is_promise_synced() && !mutated!(self, PromiseUnsynced) {
            return;
        }
        let message = BroadcastMessage::Promise {
            ballot: self.promised,
            accepted_round: self.accepted_round,
            len: self.len(),
            decided: self.decided,
        };
        self.send(self.promised.node, message);
    }

    /// Whether to process a leader's message: `ballot` must be the promised ballot, and `from` must own it.
    fn admits(&mut self, from: NodeId, ballot: Ballot) -> bool {
        if ballot.node != from {
            self.counters.drop_misrouted += 1;
        } else if ballot == self.promised {
            return matches!(self.part, Part::Follower(_));
        } else if ballot < self.promised {
            self.nack(from);
        } else {
            // The leader chooses the start of a Sync from the Promise, so a higher ballot must begin with Prepare.
            self.counters.drop_unpromised += 1;
        }
        false
    }

    /// Rule 5: appends only after this ballot's Sync. The log is then a prefix of the leader's and needs no truncation.
    pub(super) fn on_accept(&mut self, from: NodeId, ballot: Ballot, piece: AcceptPiece, decided: LogIndex) {
        if !self.admits(from, ballot) {
            return;
        }
        if self.is_emptied {
            return self.ask_for_snapshot();
        }
        // Until the Sync, the log may end in entries of a deposed leader. Appending after them, or taking the decided
        // index, would pass them off as this leader's.
        if self.accepted_round != ballot {
            self.counters.drop_unsynced += 1;
            mutate!(self, DecideUnsynced => self.set_decided(decided.min(self.len())));
            return;
        }
        self.accept(piece, decided);
    }

    fn accept(&mut self, piece: AcceptPiece, decided: LogIndex) {
        self.extend(piece);
        self.learn_decided(decided);
        if let Part::Follower(follower) = &mut self.part {
            follower.ack_due = true;
        }
    }

    /// Appends the chunk's new entries, or buffers the chunk if it follows a gap.
    fn extend(&mut self, piece: AcceptPiece) {
        let Part::Follower(follower) = &mut self.part else { return };
        let len = self.log.len();
        // An Accepted vouches for every entry below its length (rule 6), so the log must have no holes.
        if piece.first > len {
            follower.gap_seen = true;
            if piece.entries.is_empty() {
                // An empty Accept is a probe. It has shown the gap, and has nothing to buffer.
                return;
            }
            let piece = AcceptPiece { entries: piece.entries.detached(), ..piece };
            if follower.buffer(piece, self.limits.gap) {
                self.counters.gap_buffered += 1;
            } else {
                self.counters.drop_gap_full += 1;
            }
            return;
        }
        self.append(piece);
        while let Part::Follower(follower) = &mut self.part
            && let Some(piece) = follower.reachable(self.log.len())
        {
            self.counters.gap_filled += 1;
            self.append(piece);
        }
    }

    /// Appends the new entries of a contiguous chunk. Overlapping entries must be identical (rule 5).
    fn append(&mut self, AcceptPiece { first, chain, mut entries }: AcceptPiece) {
        mutate!(self, OverlapTruncates if first < self.len() => self.truncate(first.max(self.decided)));
        let len = self.log.len();
        self.assert_chain(first, chain);
        // Skip the overlap instead of truncating. A delayed Accept would otherwise cut off later entries, which the
        // leader may have counted towards a decision.
        if first < len {
            self.counters.overlapped += u64::from(!entries.is_empty());
            let known = (len - first).min(entries.len() as u64);
            let mut running = chain;
            for (count, entry) in (1..=known).zip(entries.iter()) {
                running = digest::chain(running, &entry);
                self.assert_chain(first + count, running);
            }
            entries = entries.slice(known as usize..entries.len());
        }
        self.log.extend(&entries, |before, entry| digest::chain(before, &entry));
    }

    /// Asserts that the local log matches the leader's below `index` (rule 5).
    fn assert_chain(&self, index: LogIndex, chain: u64) {
        // A compacted index has no hash, but the entries below it are decided and cannot be replaced anyway.
        if let Some(own) = self.log.chain(index) {
            assert!(own == chain, "two logs of one ballot differ below {index}");
        }
    }

    /// Rule 7: advances `decided`. The index must come from the leader of `accepted_round`, since only then is the
    /// local log known to be a prefix of the sender's.
    fn learn_decided(&mut self, decided: LogIndex) {
        if self.is_emptied {
            // There is no state to apply the entries to.
            return;
        }
        // A majority without this replica may have decided entries that have not arrived here.
        self.set_decided(decided.min(self.len()).max(self.decided));
    }

    /// Handles a standalone update of the decided index (rule 7).
    pub(super) fn on_decided(&mut self, from: NodeId, ballot: Ballot, decided: LogIndex) {
        if !self.admits(from, ballot) {
            return;
        }
        if self.accepted_round == ballot {
            self.learn_decided(decided);
        } else {
            self.counters.drop_unsynced += 1;
        }
    }

    /// Rule 4: stages a Sync and applies it atomically. A partial log with the new `accepted_round` could win an
    /// adoption while lacking decided entries.
    #[inline(never)]
    pub(super) fn on_sync(&mut self, from: NodeId, ballot: Ballot, mut piece: SyncPiece) {
        if !self.admits(from, ballot) {
            return;
        }
        // The staged entries must continue the snapshot exactly, or the log would skip or repeat some.
        if piece.end < piece.base || piece.snapshot.is_some_and(|snapshot| snapshot.index != piece.base) {
            self.counters.drop_implausible += 1;
            return;
        }
        if !self.is_emptied && piece.base == self.decided {
            // A snapshot of exactly the decided entries adds nothing, so the entries after it are a whole Sync (rule 3).
            piece.snapshot = None;
        }
        let SyncPiece { base, snapshot, first, .. } = piece;
        let is_accept =
            self.accepted_round == ballot && snapshot.is_none_or(|snapshot| snapshot.index <= self.len());
        if self.is_emptied && (is_accept || snapshot.is_none()) {
            // With more entries, this log could win an adoption, although the state that it continues is gone.
            return self.ask_for_snapshot();
        }
        // After the first Sync of a ballot, the log is a prefix of the leader's, and may be acknowledged. A further
        // Sync must not truncate it, and so counts as an Accept, unless its snapshot lies beyond the log.
        if is_accept {
            mutate!(self, LateSyncTruncates if snapshot.is_none() => self.truncate(first.max(self.decided)));
            self.accept(AcceptPiece { first, chain: piece.chain, entries: piece.entries }, piece.decided);
            return;
        }
        if self.accepted_round < ballot && piece.end < self.decided && self.durability.is_some() {
            // The leader's whole log is shorter than what is decided here, which rule 2 excludes unless a disk was
            // rolled back.
            return self.contradict();
        }
        // Take only a Sync that keeps all decided entries, and leaves no hole between them and its own.
        let continues = match snapshot {
            // The leader may be unable to decide, and so to take a newer snapshot, until an emptied follower acknowledges.
            Some(snapshot) => snapshot.index > self.decided || self.is_emptied,
            None => base >= self.decided && base <= self.len(),
        };
        if !continues {
            self.counters.drop_sync_below_decided += 1;
            return;
        }
        mutate!(self, AcceptedRoundEarly => return mutations::accept_unstaged(self, from, piece));
        self.stage(from, piece);
        self.complete_sync();
    }

    /// Stages a chunk of the Sync identified by `(ballot, base, end)`. A newer Sync has a higher `(end, base)`, so
    /// chunks with a lower pair are stale and are dropped.
    fn stage(&mut self, from: NodeId, piece: SyncPiece) {
        let SyncPiece { base, end, snapshot, first, chain, entries, decided } = piece;
        let Part::Follower(follower) = &mut self.part else { return };
        follower.pull_due = true;
        if let Some((staged, _)) = &follower.staged {
            if (end, base) < (staged.end, staged.base) {
                self.counters.drop_sync_replaced += 1;
                return;
            }
            if (end, base) > (staged.end, staged.base) || staged.snapshot != snapshot {
                // Chunks of two Syncs must not be combined, since only one whole Sync is known to give the leader's
                // log.
                follower.staged = None;
            }
        }
        let (staged, known) = follower.staged.get_or_insert_with(|| {
            let staged = match snapshot {
                Some(snapshot) => Staged::on_snapshot(snapshot, end),
                None => {
                    let chain = self.log.chain(base).expect("a base within the log, above what is decided");
                    Staged::on_log(base, chain, end)
                }
            };
            (staged, LogIndex::ZERO)
        });
        // The decided index refers to the leader's log, so it must wait until the Sync has made that the local one.
        *known = (*known).max(decided);
        match staged.take(first, chain, &entries, self.limits.stage) {
            Fit::Extended => {}
            Fit::Repeated => self.counters.drop_repeated += 1,
            Fit::Gap => self.counters.drop_piece_gap += 1,
            Fit::Full => self.counters.drop_stage_full += 1,
            Fit::Foreign => return self.contradict(),
        }
        if let Some(snapshot) = snapshot {
            self.want(from, snapshot);
        }
    }

    /// Applies the staged Sync if it is complete.
    pub(super) fn complete_sync(&mut self) {
        let fetched = self.snapshots.fetched();
        let Part::Follower(follower) = &mut self.part else { return };
        let Some((staged, decided)) = follower.staged.take_if(|(staged, _)| staged.is_whole(fetched)) else {
            return;
        };
        follower.pull_due = false;
        follower.ack_due = true;
        // A higher promise discards the staged Sync, so this is still the ballot that sent it.
        let round = self.promised;
        if self.accepted_round == round && staged.base <= self.len() {
            // Accepts of this ballot brought the log up to the snapshot's index during the fetch, so the Sync is
            // obsolete.
            self.counters.drop_repeated += 1;
            return;
        }
        self.stalled = 0;
        self.counters.synced += 1;
        self.counters.synced_snapshot += u64::from(staged.snapshot.is_some());
        self.counters.synced_truncating += u64::from(staged.base < self.len());
        self.commit(staged, round);
        self.learn_decided(decided);
    }

    /// Uses the leader's heartbeat to detect a lost Decided, Accept or Promise.
    pub(super) fn follower_observes(&mut self, _now: Instant, from: NodeId, seen: Observed) {
        let ballot = self.promised;
        let Part::Follower(follower) = &mut self.part else { return };
        // Only the promised leader, while it is in that ballot, speaks for the log that this replica follows.
        if from != ballot.node || seen.promised != ballot {
            return;
        }
        if self.accepted_round < ballot {
            // The Promise or the Sync may be lost, or just in flight. Resend only at the second such heartbeat.
            follower.promise_due |= follower.waits;
            follower.waits = !follower.waits;
        } else if seen.accepted_round == ballot {
            let short = (seen.len > self.log.len()).then_some(self.log.len());
            // Under load a follower is always a little behind. Only a log that has stopped growing indicates a loss.
            let stuck = short.is_some() && short == follower.short_at;
            follower.short_at = short;
            follower.ack_due |= stuck;
            follower.gap_seen |= stuck;
            // Both logs belong to this ballot, so the local one is a prefix of the leader's (rule 7).
            self.learn_decided(seen.decided);
        }
    }

    /// Replies to the leader's messages from this loop iteration, with one cumulative Accepted (rule 6) or with a Pull
    /// that reports how much of a Sync is staged.
    pub(super) fn flush_follower(&mut self) {
        let end = self.len();
        // The leader decides on this acknowledgement, so it may cover only entries that a restart would keep.
        let on_disk = self.synced_len();
        mutate!(self, AcceptUnsynced if self.votes => let on_disk = Some(end));
        mutate!(self, LearnerUnsynced if !self.votes => let on_disk = Some(end));
        let len = on_disk.unwrap_or_default();
        let is_whole = on_disk == Some(end);
        let ballot = self.promised;
        let synced = self.accepted_round == self.promised;
        let Part::Follower(follower) = &mut self.part else { return };
        // Before the Sync, the log belongs to another ballot, and its length says nothing about the leader's entries.
        let ack_due = std::mem::take(&mut follower.ack_due) && synced;
        let synced_more = std::mem::take(&mut follower.synced_more) && synced && on_disk.is_some();
        let pull_due = std::mem::take(&mut follower.pull_due);
        let promise_due = std::mem::take(&mut follower.promise_due) && !synced;
        // While the disk lags, `len` is below the end of the log. A gap reported there would have the leader resend
        // entries that have arrived.
        let gap_seen = is_whole && (std::mem::take(&mut follower.gap_seen) || !follower.gap.is_empty());
        let staged = follower.staged.as_ref().map(|(staged, _)| staged.next());
        let credit = self.limits.gap.saturating_sub(follower.gap_weight);
        mutate!(self, AckAcrossGap => let len = mutations::buffered_end(follower, len));
        if ballot.node == self.me {
            // A leader that has stepped down still follows its own ballot, and has nobody to answer.
            return;
        }
        if self.is_emptied {
            // An acknowledgement would make the leader replace the snapshot with entries.
            if ack_due {
                self.ask_for_snapshot();
            }
        } else if synced_more || ack_due && is_whole {
            // If a disk sync is pending, the acknowledgement is deferred until it completes.
            let missing = gap_seen.then_some(len);
            self.send(ballot.node, BroadcastMessage::Accepted { ballot, len, missing, credit });
        } else if ack_due && !self.is_backed() {
            // Writing a snapshot to disk can be slow. Send a Pull meanwhile, so that the leader assumes that the fetch
            // is still running and retains its log.
            self.send(ballot.node, BroadcastMessage::Pull { ballot, from: end });
        }
        match staged {
            Some(from) if pull_due => self.send(ballot.node, BroadcastMessage::Pull { ballot, from }),
            None if promise_due => self.send_promise(),
            _ => {}
        }
    }
}
