//! Ensures that a durable replica promises and acknowledges only state that is on its disk.
//!
//! Outgoing messages are not queued until a disk sync completes. Instead, the replica remembers the last synced
//! [`Vote`] and derives its messages from that.

use std::time::Duration;

use haystack_instrument::mutation::mutated;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex};
use haystack_wire::message::broadcast::Entries;

use super::{Broadcast, Part};

/// The state that a replica's Promise and Accepted messages report, within one view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The ballot that the log belongs to.
    pub accepted_round: Ballot,
    /// The length of the log.
    pub len: LogIndex,
}

/// How full or slow disks restrict a group's elections. If promises cannot be written to disk, an election would depose a
/// leader that still serves reads, without electing a successor.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shortage {
    /// This replica cannot log a promise, so it does not campaign.
    pub is_blocked: bool,
    /// No majority has space for entries, so a leader that decides nothing is not at fault.
    pub lacks_quorum: bool,
    /// This replica's disk keeps it waiting.
    pub is_slow: bool,
}

#[derive(Debug, Default)]
pub(super) struct Durability {
    is_contradicted: bool,
    /// The last vote that reached the disk. `None` until the current view, and any snapshot that precedes the log, are
    /// on disk.
    pub(super) synced: Option<Vote>,
    /// The first entry that was not handed to the write-ahead log. Compaction stops here.
    pub(super) unlogged: LogIndex,
    /// Whether a snapshot or forced recovery replaced the state, so that log replay cannot rebuild it.
    replaced: bool,
    sync_time: Duration,
    shortage: Shortage,
    /// Weight of applied entries that a leader keeps for a durable voter that is down.
    pub(super) retention: u64,
}

impl Broadcast {
    /// Handles the discovery that a later ballot's log lacks entries decided here. The cause is a bug, or a disk
    /// rollback that no witness detected. A panic would recur at every restart, so the replica instead asks to be
    /// retired in favor of the majority that elected the ballot.
    pub(super) fn contradict(&mut self) {
        // In memory mode nothing can be rolled back, so only a bug remains, and the process stops.
        let durability =
            self.durability.as_mut().expect("a later ballot's log has all decided entries (rules 2 and 4)");
        durability.is_contradicted = true;
        self.follow();
        self.outputs.push_back(super::Output::Contradicted);
    }

    /// Whether this replica holds decided entries that its group has lost.
    pub fn is_contradicted(&self) -> bool {
        self.durability.as_ref().is_some_and(|durability| durability.is_contradicted)
    }

    /// The current vote, synced or not.
    pub fn vote(&self) -> Vote {
        Vote { promised: self.promised, accepted_round: self.accepted_round, len: self.len() }
    }

    /// Whether the current view, and any snapshot that precedes the log, are on disk. Always true in memory mode.
    pub fn is_backed(&self) -> bool {
        self.synced().is_some()
    }

    /// Sets how long a disk sync takes, and how much of its log a leader keeps for voters that are down.
    pub const fn set_disk(&mut self, sync_time: Duration, retention: u64) {
        if let Some(durability) = &mut self.durability {
            durability.sync_time = sync_time;
            durability.retention = retention;
        }
    }

    /// Sets how the disks restrict this replica.
    pub const fn set_shortage(&mut self, shortage: Shortage) {
        if let Some(durability) = &mut self.durability {
            durability.shortage = shortage;
        }
    }

    /// How the disks restrict this replica.
    pub fn shortage(&self) -> Shortage {
        self.durability.as_ref().map(|durability| durability.shortage).unwrap_or_default()
    }

    /// How long a vote may take to reach the disk: the sync already in progress, plus the sync that writes the vote.
    pub fn disk_delay(&self) -> Duration {
        self.durability.as_ref().map_or(Duration::ZERO, |durability| 2 * durability.sync_time)
    }

    /// Whether a snapshot or a forced recovery has replaced the state since the last call.
    pub fn take_replaced(&mut self) -> bool {
        self.durability.as_mut().is_some_and(|durability| std::mem::take(&mut durability.replaced))
    }

    /// The first index at which the log has changed since the last call, or the log's length if nothing changed.
    pub fn take_unlogged(&mut self) -> LogIndex {
        let len = self.len();
        self.durability.as_mut().map_or(len, |durability| std::mem::replace(&mut durability.unlogged, len))
    }

    /// The entries from `first` on, as many as fit into one message.
    pub fn chunk(&self, first: LogIndex) -> Entries {
        self.log.slice(first, self.log.message_end(first, self.len(), self.limits.chunk))
    }

    /// The weight of the entries that are not applied.
    pub fn unapplied_bytes(&self) -> u64 {
        self.log.weight_from(self.applied)
    }

    /// Reports that `vote`, an earlier result of [`Self::vote`] in the current view, is on disk. The caller must report
    /// votes in order.
    pub fn handle_synced(&mut self, now: Instant, vote: Vote) {
        let had_promise = self.is_promise_synced();
        let had_len = self.synced_len();
        // The log that this vote describes has been replaced, and its replacement is not on disk yet.
        let Some(durability) = self.durability.as_mut().filter(|durability| !durability.replaced) else {
            return;
        };
        durability.synced = Some(vote);
        // Act only on what this disk sync has added. The messages that it allows were withheld, not queued.
        let promised = !had_promise && self.is_promise_synced();
        let accepted = self.synced_len() > had_len;
        match &mut self.part {
            Part::Follower(follower) if self.promised != Ballot::default() => {
                follower.handle_synced(promised, accepted)
            }
            Part::Candidate(_) if promised && !mutated!(self, PrepareUnsynced) => self.campaign(now),
            Part::Leader(_) if accepted => self.advance_decided(now),
            _ => {}
        }
        self.settle(now);
    }

    /// Whether the current promise is on disk. If so, the log that the Promise describes is on disk too, since the log
    /// does not change between a promise and the next Sync or adoption.
    pub(super) fn is_promise_synced(&self) -> bool {
        self.synced().is_some_and(|vote| vote.promised == self.promised)
    }

    /// How much of the current round's log is on disk. Within a round, a log only grows.
    pub fn synced_len(&self) -> Option<LogIndex> {
        let vote = self.synced()?;
        // A length from an earlier round counts entries that a Sync may have replaced since, while their replacements
        // are not on disk.
        (vote.accepted_round == self.accepted_round || mutated!(self, StaleCompletion))
            .then(|| vote.len.min(self.len()))
    }

    pub(super) fn note_truncated(&mut self, index: LogIndex) {
        if let Some(durability) = &mut self.durability {
            // The write-ahead log still has the removed entries, so their replacements must be written from here.
            durability.unlogged = durability.unlogged.min(index);
        }
    }

    pub(super) const fn note_new_view(&mut self) {
        if let Some(durability) = &mut self.durability {
            // Ballots restart in each view, so an old vote could match a new ballot by accident. A restart would also
            // return to the old view until the new one is on disk.
            durability.synced = None;
        }
    }

    pub(super) const fn note_replaced(&mut self) {
        if let Some(durability) = &mut self.durability {
            // Replaying the write-ahead log cannot rebuild this state. Nothing is promised or acknowledged until a
            // checkpoint has it.
            durability.synced = None;
            durability.unlogged = self.log.start();
            durability.replaced = true;
        }
    }

    fn synced(&self) -> Option<Vote> {
        self.durability.as_ref().map_or_else(|| Some(self.vote()), |durability| durability.synced)
    }
}
