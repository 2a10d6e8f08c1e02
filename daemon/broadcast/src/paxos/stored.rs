//! A replica's log while it is read back from disk.

use haystack_wire::ids::{Ballot, LogIndex};
use haystack_wire::message::broadcast::{Entries, Entry, EntryKind};

use super::log::Log;
use super::{Broadcast, Output, Vote};
use crate::digest;

/// The part of a [`Broadcast`] that survives a restart.
#[derive(Debug)]
pub struct StoredLog {
    log: Log,
    promised: Ballot,
    accepted_round: Ballot,
    decided: LogIndex,
    applied: LogIndex,
}

impl StoredLog {
    /// An empty log whose state machine already holds the entries below `start`.
    pub fn new(start: LogIndex, chain: u64) -> Self {
        // The view's start is unknown until replay ends. Use the highest index, so that every stop-sign counts as an
        // earlier view's and does not block appends.
        let mut log = Log::new(LogIndex(u64::MAX));
        log.reset(start, chain);
        Self {
            log,
            promised: Ballot::default(),
            accepted_round: Ballot::default(),
            decided: start,
            applied: start,
        }
    }

    /// The stored vote.
    pub fn vote(&self) -> Vote {
        Vote { promised: self.promised, accepted_round: self.accepted_round, len: self.log.len() }
    }

    /// Replaces the ballots.
    pub const fn set_ballots(&mut self, promised: Ballot, accepted_round: Ballot) {
        self.promised = promised;
        self.accepted_round = accepted_round;
    }

    /// Truncates at `first` and appends. Returns false if the entries do not continue this log.
    #[must_use]
    pub fn append(&mut self, first: LogIndex, chain: u64, entries: &Entries) -> bool {
        if first > self.log.len() || self.log.chain(first).is_some_and(|own| own != chain) {
            // A hole or another hash means that these entries were written after a different log.
            return false;
        }
        // A checkpoint writes entries to the log again. Skip those that are already decided.
        let known = self.decided.saturating_since(first).min(entries.len() as u64) as usize;
        if first < self.log.len() {
            // The replica truncated here when it wrote these entries, and replay must arrive at the same log.
            self.log.truncate(first.max(self.decided));
        }
        self.log.extend(&entries.slice(known..entries.len()), |before, entry| digest::chain(before, &entry));
        true
    }

    /// Advances the decided index to `index`, capped at the log length.
    pub fn decide(&mut self, index: LogIndex) {
        self.decided = self.decided.max(index.min(self.log.len()));
    }

    /// Marks the entries below a view's `start` as decided, if the log has that view's `chain` hash there.
    pub fn decide_earlier_views(&mut self, start: LogIndex, chain: u64) {
        if self.log.chain(start) == Some(chain) {
            self.decide(start);
        }
    }

    /// The decided entries that are not applied.
    pub fn unapplied(&self) -> impl Iterator<Item = (LogIndex, Entry<&[u8]>)> {
        (self.applied.0..self.decided.0)
            .map(LogIndex)
            .map_while(|index| Some((index, self.log.entry(index)?)))
    }

    /// Marks the first `count` [unapplied](Self::unapplied) entries as applied.
    pub fn mark_applied(&mut self, count: usize) {
        self.applied += count as u64;
    }

    /// Compacts the applied entries, keeping the last `tail` bytes (by weight) for lagging followers.
    pub fn compact(&mut self, tail: u64) {
        let applied = self.applied;
        let end = self.log.weight_below(self.applied);
        self.log.compact_while(|index, weights| index < applied && end - weights.end >= tail);
    }
}

impl Broadcast {
    /// Restores the state that was read from disk. The replica resumes as a follower.
    pub fn resume(&mut self, stored: StoredLog) {
        assert!(self.is_empty(), "only a new replica resumes");
        let vote = stored.vote();
        let view_start = self.view_start();
        StoredLog {
            log: self.log,
            promised: self.promised,
            accepted_round: self.accepted_round,
            decided: self.decided,
            applied: self.applied,
        } = stored;
        self.log.begin_view(view_start);
        // Replay ignored stop-signs. Rule 9 must hold after a restart too, and a stop-sign can only be the last entry.
        if let Some(last) = vote.len.0.checked_sub(1).map(LogIndex)
            && last >= view_start
            && self.log.entry(last).is_some_and(|entry| entry.kind == EntryKind::StopSign)
        {
            self.log.set_stop(last);
        }
        if let Some(durability) = &mut self.durability {
            // This vote was read from the disk, so it can be reported at once.
            durability.synced = Some(vote);
            durability.unlogged = vote.len;
        }
        if self.applied < self.decided {
            self.outputs.push_back(Output::Decided { upto: self.decided });
        }
    }
}
