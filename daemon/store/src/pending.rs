//! Tracks the leader's appended but unapplied entries for admission control.

use core::hash::BuildHasherDefault;
use std::collections::{HashMap, VecDeque};

use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::level::Level;
use haystack_wire::message::previous::KeyFilter;
use haystack_wire::queue::Queue as _;

use crate::sessions::{BySession, PositionHasher};

/// The worst-case resource use of an admitted command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// The slot of the command's key, if it has a key.
    pub slot: Option<Slot>,
    /// The session to record as active, if any.
    pub session: Option<SessionId>,
    /// The maximum bytes by which applying the command grows the state.
    pub growth: u64,
    /// The part of `growth` that is a value retained by the cached reply.
    pub pins: u64,
    /// Bytes of the value that a write may set; `None` for other commands.
    pub sets: Option<u64>,
    /// Whether the command opens a session.
    pub opens: bool,
    /// Bytes of the command's post, which are not part of `growth`.
    pub posts: u32,
    /// The rows of this partition's collections that the command may change.
    pub rows: u32,
}

/// The [`Admission`]s of the leader's appended but unapplied entries.
///
/// Only a CAS or a write near the memory limit needs per-session or per-slot totals, so entries are indexed lazily.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// Bytes by which the pending entries may grow the state.
    pub growth: u64,
    /// The number of sessions that the pending entries open.
    pub sessions: u64,
    /// Bytes of the pending entries' posts.
    pub posts: u64,
    /// The rows that the pending entries may change.
    pub rows: u64,
    /// The cluster's feature level, as far as the leader knows.
    pub level: Level,
    /// The partition's clock when the leader began to serve.
    pub term_start: u64,
    /// The partition's clock now, if the leader serves.
    pub time: Option<u64>,
    /// The queues on which the pending entries may store unacknowledged deliveries. It is outdated while `rows` is 0.
    pub(super) unacked_queues: KeyFilter,
    /// The pending entries' admissions, in log order.
    entries: VecDeque<Admission>,
    /// How many of the first entries are in the index.
    indexed: usize,
    index: Index,
}

/// Totals of the pending entries, by session and by slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Index {
    users: BySession<User>,
    slots: HashMap<Slot, Writes, BuildHasherDefault<PositionHasher>>,
}

/// Totals of one session's pending entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct User {
    pub(super) entries: u64,
    /// Bytes of values that the entries' cached replies may retain.
    pub(super) pins: u64,
}

/// Totals of the pending writes to one slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Writes {
    entries: u64,
    /// Bytes of the longest value that these writes may set.
    pub(super) longest: u64,
}

impl Pending {
    /// Notes an entry that was appended.
    pub fn push(&mut self, admission: Admission) {
        self.growth += admission.growth;
        self.rows += u64::from(admission.rows);
        self.posts += u64::from(admission.posts);
        self.sessions += u64::from(admission.opens);
        self.entries.push_back(admission);
    }

    /// Removes the oldest entry, which has been applied.
    ///
    /// # Panics
    /// If no entry is pending.
    pub fn pop(&mut self) {
        let admission = self.entries.pop_oldest().expect("what is applied was appended");
        self.growth -= admission.growth;
        self.rows -= u64::from(admission.rows);
        self.posts -= u64::from(admission.posts);
        self.sessions -= u64::from(admission.opens);
        if self.indexed > 0 {
            self.indexed -= 1;
            self.index.remove(&admission);
        }
    }

    /// Brings the index up to date and returns it.
    pub(super) fn index(&mut self) -> &Index {
        self.entries.range(self.indexed..).for_each(|admission| self.index.add(admission));
        self.indexed = self.entries.len();
        &self.index
    }
}

impl Index {
    fn add(&mut self, admission: &Admission) {
        if let Some(session) = admission.session {
            let user = self.users.entry(session).or_default();
            user.entries += 1;
            user.pins += admission.pins;
        }
        if let (Some(slot), Some(len)) = (admission.slot, admission.sets) {
            let writes = self.slots.entry(slot).or_default();
            writes.entries += 1;
            writes.longest = writes.longest.max(len);
        }
    }

    fn remove(&mut self, admission: &Admission) {
        if let Some(session) = admission.session {
            let user = self.users.get_mut(&session).expect("the entry was added");
            user.entries -= 1;
            user.pins -= admission.pins;
            if user.entries == 0 {
                self.users.remove(&session);
            }
        }
        if let (Some(slot), Some(_)) = (admission.slot, admission.sets) {
            let writes = self.slots.get_mut(&slot).expect("the entry was added");
            writes.entries -= 1;
            if writes.entries == 0 {
                self.slots.remove(&slot);
            }
        }
    }

    pub(super) fn user(&self, session: SessionId) -> User {
        self.users.get(&session).copied().unwrap_or_default()
    }

    /// Pending writes to keys of a slot, if there are any.
    pub(super) fn writes(&self, slot: Slot) -> Option<Writes> {
        self.slots.get(&slot).copied()
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::{GroupId, LogIndex};
    use haystack_wire::rng::Rng;

    use super::*;

    #[test]
    fn lazy_index_matches_the_pending_entries() {
        let mut rng = Rng::from_u64(1);
        let mut pending = Pending::default();
        let id = |number| SessionId { group: GroupId(1), index: LogIndex(number) };
        for _ in 0..10_000 {
            let session = id(rng.below(3));
            let slot = Slot(rng.below(3) as u16);
            let pins = rng.below(100);
            if pending.entries.len() as u64 > rng.below(20) {
                pending.pop();
            } else {
                let session = Some(session);
                let slot = Some(slot);
                let sets = Some(pins);
                pending.push(Admission { session, slot, pins, sets, ..Admission::default() });
            }
            if rng.chance(0.1) {
                let own = pending.entries.iter().filter(|entry| entry.session == Some(session));
                let user =
                    User { entries: own.clone().count() as u64, pins: own.map(|entry| entry.pins).sum() };
                let there = pending.entries.iter().filter(|entry| entry.slot == Some(slot));
                let longest = there.filter_map(|entry| entry.sets).max();
                assert_eq!(pending.index().user(session), user);
                let bound = pending.index().writes(slot).map(|writes| writes.longest);
                assert!(bound >= longest && bound.is_some() == longest.is_some());
            }
        }
    }
}
