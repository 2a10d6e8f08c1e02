//! Splits a partition's store in two.
//!
//! Every replica splits its own store at the same log position, so no data crosses the network. Replies stay correct
//! whichever half a client asks:
//!
//! - A cached reply moves with its key's slot. A retry at the old group gets `WrongGroup`, which says only that the
//!   retry had no effect. The new group has the original reply.
//! - Both halves get every session, since its operations may concern either half. Each copy's window advances with the
//!   requests that it receives. A client closes the original, and the other copy expires when idle.
//! - A session that the old group opens later is unknown to the new group. None of its operations can have applied to
//!   the moved slots. The store cannot tell it from one that has expired, so the leader does that when it answers a fence.
//!
//! The new group's log continues after the split position, so the versions and sessions that it inherits have lower
//! indexes than those that it creates. A split discards a frozen snapshot, whose records would otherwise be stored
//! twice.

use haystack_wire::ids::{GroupId, LogIndex, Slot};

use super::Store;

impl Store {
    /// Moves the slots from `at` on to group `new` and returns its store. `index` is the split's log position, after
    /// which the new group's log begins. Returns `None` unless `at` is inside this group's range and `new` is a higher
    /// group ID.
    pub fn divide(&mut self, index: LogIndex, at: Slot, new: GroupId) -> Option<Self> {
        Some(Self { keys: self.keys.divide(index, at, new)?, sessions: self.sessions.split(at, new) })
    }
}
