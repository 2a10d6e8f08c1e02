//! The state machine of a data group: an ordered map of byte keys to versioned values, and client sessions.
//!
//! # Before the log and after it
//!
//! [`Store::admit`] judges a client's command before the leader appends it, by what the leader has applied so far
//! and by its own limits: what it refuses was surely not appended. [`Store::apply`] is the judgement that counts. It
//! depends on the log alone (no limits, no clock, no order of a hash map), so every replica gives the same answer
//! and has the same [`Store::digest`] at the same position.
//!
//! # What a client is told
//!
//! | case | at admission | when applied |
//! |---|---|---|
//! | first time | appended | its effect, remembered until acknowledged |
//! | again, reply remembered | the original reply, nothing appended | the original reply |
//! | session unknown, of whatever group | `SessionExpired` (appended if the session may be opened by an entry not applied yet), or as for a slot of another group | the same |
//! | `seq` 0, or below the session's or its own `ack_below` | `Refused(OutOfWindow)` | `SessionExpired` |
//! | `seq` at or beyond `ack_below + 64` | `Refused(OutOfWindow)` | `Refused(OutOfWindow)` |
//! | slot of another group | `Refused(WrongGroup)` | `Refused(WrongGroup)`, unless a reply is remembered |
//! | bytes without meaning | `Refused(Malformed)` | `Refused(Malformed)`, on which the replica halts |
//! | fence, reply remembered | the reply, nothing appended | the reply |
//! | fence, nothing remembered | appended | `NeverApplies`, remembered as the reply of that `seq` |
//! | close, all replies acknowledged by it | appended | `SessionExpired`: the session is gone |
//! | close, other replies remembered | `Refused(OutOfWindow)` | `Refused(OutOfWindow)` |
//!
//! An entry below the window is never applied. Its operation may have been: the reply is forgotten, because the client
//! said that it needs it no more. "It may have applied and will not any more" is all that is known, and that is
//! what `SessionExpired` says; the session itself goes on. `Refused` from `apply` means that this entry had no effect
//! and will not get one, which for the client is as good as not appended: its rule, that an operation failed only if
//! *every* attempt was refused, stays right, since an earlier attempt that did apply was not refused.
//! Replies are looked up before the slot is checked: a retry must not be told "wrong group, nothing happened" of an
//! operation that did happen, unless that reply went to another group in a split ([`Store::divide`]), which has it
//! now. The epoch of `WrongGroup` is left 0 for the caller, who knows the map.
//!
//! A fence for `seq` also moves `ack_below` up to `seq - 63`: only a client that had all replies below that could
//! have used `seq`. Without this a fence could come from beyond a window that lags, and find no place to stay.
//!
//! A close ends a session for its client, which says with it that it has all replies and used no number beyond them.
//! Where a reply is remembered that it does not acknowledge, that was a mistake, and the session stays: whoever holds
//! the ticket of that operation can still settle it. Attempts that arrive after the close find no session.
//!
//! A transaction is answered like a write. A write or call that meets a key which another transaction has locked has no
//! effect, and is `Refused(Overloaded)`. Deadlines, locks and watches are described in docs/internals/operations.md.
//!
//! # Memory
//!
//! [`Store::bytes`] counts keys, values, sessions and remembered replies with a fixed overhead for each
//! ([`RECORD_OVERHEAD`], [`SESSION_OVERHEAD`], [`REPLY_OVERHEAD`]). At [`Limits::memory`] only writes that grow are
//! refused, by `Full`: a record that gets longer, or a CAS whose reply may hold the value that it found. What is under
//! way ([`Pending`]) counts as if it did the worst that it can, and what a request's own `ack_below` frees counts for it.
//! DELETE, opening and closing a session, and fences go on: they take [`SESSION_OVERHEAD`] or [`REPLY_OVERHEAD`] each,
//! whose number is bounded otherwise, and without them nothing would ever be freed.
//!
//! A session whose replies would hold more than [`Limits::pinned`] bytes of values gets `Overloaded` for a CAS that may
//! fail, until it acknowledges some. At most [`Limits::sessions`] sessions are opened, not counting those that came with
//! a split. These limits bind the leader that admits, never `apply`.
//!
//! # Snapshots
//!
//! [`Store::freeze`] takes no pass over the state: it notes the position. A record or a session that changes later
//! goes into an overlay the first time (its version, or last change, tells whether it is older than the freeze).
//! [`Store::chunk`] merges the two in canonical order: sessions by id, records by key. Any part can be asked for in any
//! order, of any replica that froze the same state. One snapshot is frozen at a time; a second `freeze` returns the
//! first, unchanged, until [`Store::thaw`]. An overlay over [`Limits::overlay`] bytes ends the snapshot, and so does a
//! split; chunks of it are [`Chunk::Gone`]. [`Restore`] is the way back.

mod activity;
mod admit;
mod apply;
mod backup;
mod calls;
mod checkpoint;
mod digest;
mod expiry;
mod frozen;
mod history;
mod locks;
mod overlays;
mod pending;
mod read;
mod records;
mod removals;
mod restore;
mod sessions;
mod split;
mod subscriptions;
mod tables;
mod tree;

#[cfg(test)]
mod tests;

use haystack_wire::ids::{Epoch, GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{KEY_LIMIT, Refusal};
use haystack_wire::slot::slot_of;

use crate::mutation::Mutations;
use crate::stats::counters;
pub use activity::Activity;
pub use admit::Admitted;
pub use frozen::{CHUNK_LIMIT, Chunk, FrozenId};
pub use history::Coverage;
pub use pending::{Admission, Pending};
pub use read::{Listing, Obstacle, PAGE_LIMIT, Page};
pub use restore::{Restore, RestoreError};
pub use subscriptions::ByPattern;
pub use tree::Lookup;

use digest::Digest;
use overlays::Overlays;
use records::Records;
use removals::Removals;
use sessions::Sessions;
use subscriptions::Subscriptions;
use tables::Table;
use tree::Shape;

/// What a record costs beyond its key and value, in bytes: header, slot, its part of nodes and of spare room
/// (measured: 34 for records of 116 B that came in random order, less for ordered ones).
pub const RECORD_OVERHEAD: u64 = 34;
/// What a session costs without its replies, in bytes (its places in a hash table and an ordered set).
pub const SESSION_OVERHEAD: u64 = 160;
/// What a remembered reply costs without a value, in bytes.
pub const REPLY_OVERHEAD: u64 = 48;
/// Most bytes of values that the remembered replies of one session hold: 8 MiB. A window of 64 failed CAS of the
/// longest values would be 96 MiB that no key shows; with a twelfth of it a client still has five of them under way,
/// enough to hide the round trip, and hundreds of any usual size.
pub const PINNED_LIMIT: u64 = 8 * 1024 * 1024;

/// What the leader holds clients to. Replicas may differ in them: none of this decides what an entry does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of state ([`Store::bytes`]) beyond which writes that grow are refused.
    pub memory: u64,
    /// Longest key, in bytes, at most [`KEY_LIMIT`].
    pub key: usize,
    /// Longest value, in bytes, at most [`haystack_wire::message::client::VALUE_LIMIT`].
    pub value: usize,
    /// Most sessions that the group opened itself (judgement).
    pub sessions: u64,
    /// Most bytes of values that the remembered replies of one session hold, if it is more than one. The session's oldest
    /// transaction may add its reply to that.
    pub pinned: u64,
    /// Bytes of records and sessions kept aside for a frozen snapshot, beyond which it is dropped (judgement).
    pub overlay: u64,
    /// Rules broken on purpose: empty but in tests.
    pub mutations: Mutations,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            memory: u64::MAX,
            key: KEY_LIMIT,
            value: 1024 * 1024,
            sessions: 100_000,
            pinned: PINNED_LIMIT,
            overlay: 128 * 1024 * 1024,
            mutations: Mutations::none(),
        }
    }
}

counters! {
    /// How often things happened since the process started. Not part of the state.
    pub struct StoreStats;

    /// Log entries applied, regardless of outcome.
    entries,
    /// Writes that took effect, failed CAS included.
    writes,
    /// Duplicate entries answered with a cached reply.
    duplicates,
    /// Entries whose session had ended.
    expired,
    /// Entries outside their session's window.
    out_of_window,
    /// Entries for slots of other groups.
    wrong_group,
    /// Entries that could not be decoded.
    malformed,
    /// Fences that prevented an operation from ever being applied.
    fences,
    /// Sessions opened.
    sessions_opened,
    /// Sessions ended.
    sessions_ended,
    /// Sessions closed by their clients.
    sessions_closed,
    /// Snapshots created.
    frozen,
    /// Snapshots discarded because too much data changed after their creation.
    overrun,
    /// Splits that moved slots to a new partition.
    splits,
    /// Transactions evaluated here, including counters and writes with a time to live.
    transactions,
    /// Transactions of other partitions that locked keys here.
    prepares,
    /// Decisions that other partitions asked for because a client had not finished its transaction in time.
    recoveries,
    /// Expired keys freed.
    keys_expired,
}

/// The state machine of one data group, at one replica.
#[derive(Debug)]
pub struct Store {
    group: GroupId,
    first: Slot,
    last: Slot,
    limits: Limits,
    applied: LogIndex,
    records: Records,
    sessions: Sessions,
    /// See [`Self::clock`]. While it is 0, the tables and subscriptions are empty.
    clock: u64,
    /// By [`Table`].
    tables: Box<[Records; 4]>,
    /// The sum of the bytes that the locks reserve for their updates.
    reserved: u64,
    subscriptions: Box<Subscriptions>,
    removals: Removals,
    /// The entry and ordinal of the change that was recorded last. It matters only within one entry.
    last_change: (LogIndex, u16),
    /// Of the slots, the records and the tables.
    digest: Digest,
    overlays: Overlays,
    stats: StoreStats,
}

impl Store {
    /// The state at the start of a group that owns the slots from `first` to `last`, inclusive.
    pub fn new(group: GroupId, first: Slot, last: Slot, limits: Limits) -> Self {
        Self::with_shape(group, first, last, limits, Shape::DEFAULT)
    }

    fn with_shape(group: GroupId, first: Slot, last: Slot, limits: Limits, shape: Shape) -> Self {
        Self {
            group,
            first,
            last,
            limits,
            applied: LogIndex::ZERO,
            records: Records::new(group, shape),
            sessions: Sessions::new(group),
            clock: 0,
            tables: Box::new(Table::ALL.map(|table| Records::new(group, shape).with_prefix(table.prefix()))),
            reserved: 0,
            subscriptions: Box::default(),
            removals: Removals::default(),
            last_change: (LogIndex::ZERO, 0),
            digest: Digest::new(group, first, last),
            overlays: Overlays::default(),
            stats: StoreStats::default(),
        }
    }

    /// Changes the limits: the leader's memory limit may depend on what other groups of its node hold.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// What the leader holds clients to.
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The slots that the group owns.
    pub const fn slots(&self) -> SlotRange {
        SlotRange { first: self.first, last: self.last }
    }

    /// Everything of this state comes from entries below this position.
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Digest of the whole state: keys, values, versions, sessions, remembered replies. Hashes the sessions that changed
    /// last, at most a thousand, and the subscriptions.
    pub fn digest(&self) -> u128 {
        let digest = self.digest.with(self.sessions.digest());
        if self.clock == 0 {
            return digest.value();
        }
        let mut rest = self.clock.to_be_bytes().to_vec();
        self.subscriptions.encode(&mut rest);
        digest.with(Digest::of_bytes(&rest)).value()
    }

    /// How many keys there are.
    pub fn len(&self) -> u64 {
        self.records.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of the state, as the memory limit counts them: about what it takes of memory.
    pub fn bytes(&self) -> u64 {
        self.record_bytes() + self.session_bytes() + self.table_bytes()
    }

    /// Those of deadlines, transaction locks and watches.
    pub fn table_bytes(&self) -> u64 {
        if self.clock == 0 {
            return 0;
        }
        let rows = self.tables.iter().map(|rows| rows.bytes() + rows.len() * RECORD_OVERHEAD);
        rows.sum::<u64>() + self.reserved + self.subscriptions.bytes()
    }

    /// Those of keys and values.
    pub fn record_bytes(&self) -> u64 {
        self.records.bytes() + self.len() * RECORD_OVERHEAD
    }

    /// Those of sessions and remembered replies.
    pub fn session_bytes(&self) -> u64 {
        self.sessions.len() * SESSION_OVERHEAD
            + self.sessions.replies() * REPLY_OVERHEAD
            + self.sessions.pinned()
    }

    /// Bytes kept aside for a snapshot and a checkpoint in progress, beside [`Self::bytes`].
    pub fn overlay_bytes(&self) -> u64 {
        self.overlays.snapshot.iter().chain(&self.overlays.checkpoint).map(|frozen| frozen.bytes()).sum()
    }

    /// How many sessions are open.
    pub fn sessions(&self) -> u64 {
        self.sessions.len()
    }

    /// What happened so far.
    pub const fn stats(&self) -> &StoreStats {
        &self.stats
    }

    /// The slot of a key that this group owns. To be asked before every read.
    ///
    /// # Errors
    /// [`Refusal::WrongGroup`] with epoch 0 if the group does not own it; the caller fills in the epoch.
    pub fn owned_slot(&self, key: &[u8]) -> Result<Slot, Refusal> {
        self.owned(slot_of(key))
    }

    fn owned(&self, slot: Slot) -> Result<Slot, Refusal> {
        if self.first <= slot && slot <= self.last {
            Ok(slot)
        } else {
            Err(Refusal::WrongGroup { slot, epoch: Epoch(0) })
        }
    }

    /// What is stored under a key, without a copy.
    pub fn view(&self, key: &[u8]) -> Option<(&[u8], Version)> {
        self.records.get(key).filter(|_| !self.is_expired(key)).map(|record| (record.value, record.version))
    }

    /// Makes this replica's digest differ from the others', as a bug in `apply` would.
    #[cfg(test)]
    pub(crate) fn diverge(&mut self) {
        self.digest = self.digest.with(Digest::new(self.group, self.first, self.last));
    }

    /// What is left when nobody needs this store any more, to be freed little by little.
    pub fn into_remains(self) -> Remains {
        let tables = *self.tables;
        Remains(tree::Remains::of([self.records].into_iter().chain(tables).flat_map(Records::into_trees)))
    }

    /// Sessions after `after` in the order of ids, for [`Activity`].
    fn session_ids(&self, after: Option<SessionId>) -> impl Iterator<Item = SessionId> {
        self.sessions.iter(after).map(|(id, _)| id)
    }
}

/// The records of a store that nobody needs any more. Freeing those of a gigabyte takes tens of milliseconds, too long
/// to do at once.
#[derive(Debug)]
pub struct Remains(tree::Remains);

impl Remains {
    /// Frees about `budget` records or nodes. True while more is left.
    pub fn free(&mut self, budget: usize) -> bool {
        self.0.free(budget)
    }
}
