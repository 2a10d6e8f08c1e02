//! A group that becomes two.
//!
//! Every replica divides its store where the split stands in the log, so nothing is copied over the network. What
//! clients are told stays right whichever half they ask:
//!
//! - A remembered reply goes with the slot of its key. A retry that reaches the old group finds none there and is told
//!   `WrongGroup`, which is true of *this* attempt: it was not appended. The new group has the original reply.
//! - Both halves have every session, as operations that were numbered in one may be of keys of either. The window of a
//!   copy stands still until somebody uses it, and moves on with the `ack_below` of whatever comes. Each half ends its
//!   copy for itself: a client closes a session where it was opened, and the other copy is found idle.
//! - A session that the old group opens later is unknown to the new one. Nothing of it can have been applied for the
//!   slots that were given away, so "it will not be applied" is all there is to say, and right.
//!
//! Positions of the new group go on after that of the split: versions and sessions that came along are older than
//! everything of its own. A frozen snapshot does not survive a split: its records would have to be kept a second time.

use haystack_wire::ids::{GroupId, LogIndex, Slot};

use super::digest::{Digest, KeyHash};
use super::overlays::Overlays;
use super::records::Records;
use super::tables::Table;
use super::tree::Shape;
use super::{Store, StoreStats};
use crate::mutation::mutated;

/// Most records that one call of [`Store::prepare_split`] looks at; fewer if they are long (judgement).
const PREPARE_LIMIT: usize = 4 * 1024;

impl Store {
    /// Gathers the records that a split at `at` would give to the group `new`, some at a time: a million takes a
    /// few hundred calls of a millisecond or two. Returns whether such a split takes no time for its
    /// records any more. One that was not prepared is as good, but takes all the time at once.
    ///
    /// Nothing of this shows in the state. Replicas prepare for themselves, and what is prepared for a split that never
    /// comes does no harm.
    pub fn prepare_split(&mut self, at: Slot, new: GroupId) -> bool {
        !self.can_split(at, new)
            || self.records.gather(at, new, PREPARE_LIMIT)
                && self.tables.iter_mut().all(|rows| rows.len() == 0 || rows.gather(at, new, PREPARE_LIMIT))
    }

    pub(super) fn can_split(&self, at: Slot, new: GroupId) -> bool {
        self.first < at && at <= self.last && new > self.group
    }

    /// Gives the slots from `at` on to the group `new`, whose store is returned; nothing happens if they are not among
    /// those of this one, or `new` is not a newer group. Everything below `index`, where the log says so, is applied, and the
    /// new group's own positions begin behind it.
    pub fn divide(&mut self, index: LogIndex, at: Slot, new: GroupId) -> Option<Self> {
        if !self.can_split(at, new) {
            return None;
        }
        self.stats.splits += 1;
        self.overlays = Overlays::default();
        let (old, last) = ((self.first, self.last), Slot(at.0 - 1));
        let (records, mut moved) = self.records.split(at, new);
        let mut tables = Box::new(self.tables.each_mut().map(|rows| {
            let (rows, digest) = rows.split(at, new);
            moved = moved.with(digest);
            rows
        }));
        self.digest = self.digest.with_slots(self.group, old, (self.first, last)).without(moved);
        if mutated!(self.limits, SplitDropsHistory) {
            let mut history = Records::new(new, Shape::DEFAULT).with_prefix(Table::History.prefix());
            core::mem::swap(&mut history, &mut tables[Table::History as usize]);
            history
                .iter(None)
                .for_each(|row| moved.remove_record(KeyHash::new(row.key), row.value, row.version));
        }
        let mut store = Self {
            group: new,
            first: at,
            last: self.last,
            limits: self.limits,
            applied: index + 1,
            records,
            sessions: self.sessions.split(at, new),
            clock: self.clock,
            tables,
            reserved: 0,
            subscriptions: Box::new(self.subscriptions.split(at)),
            removals: self.removals.clone(),
            last_change: (LogIndex::ZERO, 0),
            digest: Digest::new(new, at, self.last).with(moved),
            overlays: Overlays::default(),
            stats: StoreStats::default(),
        };
        self.last = last;
        self.count_reserved();
        store.count_reserved();
        Some(store)
    }
}
