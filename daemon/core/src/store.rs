//! The state machine of a data group: an ordered map of byte keys to versioned values, and client sessions.
//!
//! # Admission and application
//!
//! [`Store::admit`] checks a command against the leader's applied state and local limits. A refused command is never
//! appended. [`Store::apply`] is authoritative and depends only on the log (not on limits, clocks or hash order), so
//! all replicas give the same reply and have the same [`Store::digest`] at the same position.
//!
//! # Outcomes
//!
//! | case | at admission | when applied |
//! |---|---|---|
//! | first time | appended | its effect, cached until acknowledged |
//! | retry, reply cached | the original reply, nothing appended | the original reply |
//! | session unknown, of whatever group | `SessionExpired` (appended if the session may be opened by an entry not applied yet), or as for a slot of another group | the same |
//! | `seq` 0, or below the session's or its own `ack_below` | `Refused(OutOfWindow)` | `SessionExpired` |
//! | `seq` at or beyond `ack_below + 64` | `Refused(OutOfWindow)` | `Refused(OutOfWindow)` |
//! | slot of another group | `Refused(WrongGroup)` | `Refused(WrongGroup)`, unless a reply is cached |
//! | undecodable command | `Refused(Malformed)` | `Refused(Malformed)`, on which the replica halts |
//! | fence, reply cached | the reply, nothing appended | the reply |
//! | fence, nothing cached | appended | `NeverApplies`, cached as the reply of that `seq` |
//! | close, all replies acknowledged by it | appended | `SessionExpired`: the session is gone |
//! | close, other replies cached | `Refused(OutOfWindow)` | `Refused(OutOfWindow)` |
//!
//! An entry below the window is never applied. An earlier attempt may have been, but its reply was acknowledged and
//! dropped. The outcome is therefore `SessionExpired` ("may have applied, and cannot apply now"), although the session
//! stays open.
//!
//! `Refused` from `apply` means that this entry had no effect. A client reports failure only if *every* attempt was
//! refused, which is safe because an attempt that applied is never refused. For the same reason, cached replies are
//! looked up before the slot is checked. After a split ([`Store::divide`]), the new group has the replies for its
//! slots. The caller fills in the epoch of `WrongGroup`.
//!
//! A fence for `seq` also advances the session's window until it includes `seq`. This is safe because a client uses
//! `seq` only after it has received all replies below `seq - 63`.
//!
//! By closing a session, a client asserts that it has all replies. If an unacknowledged reply is still cached, the
//! close is refused, so that the operation can still be resolved. Attempts that arrive after a close find no session.
//!
//! A transaction is answered like a write. A write or call that meets a key which another transaction has locked has no
//! effect, and is `Refused(Overloaded)`. Deadlines, locks and watches are described in docs/internals/operations.md.
//!
//! # Memory
//!
//! [`Store::bytes`] counts keys, values, sessions and cached replies, each with a fixed overhead ([`RECORD_OVERHEAD`],
//! [`SESSION_OVERHEAD`], [`REPLY_OVERHEAD`]). At [`Limits::memory`], only writes that grow the state are refused as
//! `Full`: a longer record, or a CAS whose reply may retain a value. Unapplied entries ([`Pending`]) count with their
//! worst-case growth, and a request is credited with the replies that it acknowledges. DELETE, fences, and opening and
//! closing sessions stay allowed: their overhead is bounded by other limits, and they are needed to free memory.
//! Transactions that delete keys stay allowed too, and those that replace data may use [`Limits::overdraft`].
//!
//! If a session's cached replies would exceed [`Limits::pinned`] bytes of values, a CAS that may fail is refused as
//! `Overloaded` until the client acknowledges some. At most [`Limits::sessions`] sessions are open, excluding those
//! inherited in a split. These limits apply only at admission, never in `apply`.
//!
//! # Snapshots
//!
//! [`Store::freeze`] only records the position. The first later change to a record or session copies its old form to an
//! overlay. [`Store::chunk`] merges overlay and live state in canonical order: sessions by ID, records by key. Parts
//! can be requested in any order, from any replica that froze the same state. Only one snapshot is frozen at a time:
//! `freeze` returns the existing one until [`Store::thaw`]. A split, or an overlay above [`Limits::overlay`] bytes,
//! discards the snapshot ([`Chunk::Gone`]). [`Restore`] rebuilds a store from the chunks.

mod activity;
mod admit;
mod apply;
mod backup;
mod calls;
mod census;
mod checkpoint;
mod collections;
mod digest;
mod distribution;
mod edits;
mod expiry;
mod feeds;
mod frozen;
mod history;
mod locks;
mod overlays;
mod pending;
mod prefetch;
mod read;
mod receipts;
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

use std::collections::BTreeSet;

use haystack_wire::ids::{Epoch, GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{KEY_LIMIT, Refusal};
use haystack_wire::slot::{SLOTS, slot_of};

use crate::mutation::Mutations;
use crate::stats::counters;
pub use activity::Activity;
pub use admit::Admitted;
pub(crate) use collections::{FETCH_BYTES_MAX, FetchBudget};
pub use frozen::{CHUNK_LIMIT, Chunk, FrozenId};
pub use history::Coverage;
pub use pending::{Admission, Pending};
pub use read::{Listing, Obstacle, PAGE_LIMIT, Page};
pub(crate) use restore::PieceDigest;
pub use restore::{Restore, RestoreError};
pub use subscriptions::ByPattern;
pub use tree::Lookup;

use digest::Digest;
pub(crate) use edits::edit_hash;
use overlays::Overlays;
use records::Records;
use removals::Removals;
use sessions::Sessions;
use subscriptions::Subscriptions;
use tables::Table;
use tree::Shape;

/// Memory charged per record beyond its key and value: header, padding, slot and inner nodes. A record of 116 bytes needs
/// about half of this.
pub const RECORD_OVERHEAD: u64 = 34;
/// Memory per session without its replies: its entries in a hash map and an ordered set.
pub const SESSION_OVERHEAD: u64 = 160;
/// Memory per cached reply, excluding any value.
pub const REPLY_OVERHEAD: u64 = 48;
/// Maximum bytes of values in one session's cached replies. A full window of failed CAS on the largest values would
/// retain 96 MiB. 8 MiB still allows five of them in flight, enough to hide the round trip.
pub const PINNED_LIMIT: u64 = 8 * 1024 * 1024;

/// Admission limits. They never affect how an entry applies, so replicas may differ in them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of state ([`Store::bytes`]) beyond which writes that grow are refused.
    pub memory: u64,
    /// Bytes that a transaction may use regardless of `memory`, if it is expected to leave the records no larger. The
    /// caller lowers this by as much as the node already exceeds its limit.
    pub overdraft: u64,
    /// Longest key, in bytes, at most [`KEY_LIMIT`].
    pub key: usize,
    /// Longest value, in bytes, at most [`haystack_wire::message::client::VALUE_LIMIT`].
    pub value: usize,
    /// Maximum open sessions, excluding those inherited in a split.
    pub sessions: u64,
    /// Maximum bytes of values in one session's cached replies. A single value, and the reply of the session's oldest
    /// transaction, may exceed it.
    pub pinned: u64,
    /// Maximum bytes of old records and sessions retained for a snapshot. Beyond it, the snapshot is dropped.
    pub overlay: u64,
    /// Whether the feeds of all partitions on the node exceed their budget, which leaves less room for posts.
    pub are_feeds_crowded: bool,
    /// Deliberate bugs for mutation testing. Empty in production.
    pub mutations: Mutations,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            memory: u64::MAX,
            overdraft: 0,
            key: KEY_LIMIT,
            value: 1024 * 1024,
            sessions: 100_000,
            pinned: PINNED_LIMIT,
            are_feeds_crowded: false,
            overlay: 256 * 1024 * 1024,
            mutations: Mutations::none(),
        }
    }
}

counters! {
    /// Counters since the process started. Not part of the replicated state.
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
    /// Rows of collections that were set, removed or freed.
    rows_changed,
    /// Turns on contended keys that were granted here.
    turns_granted,
    /// Turns whose holder neither committed nor released them in time.
    turns_timed_out,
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
    /// See [`Self::clock`]. While the clock is 0, the tables and subscriptions are empty.
    clock: u64,
    /// Indexed by [`Table`].
    tables: Box<[Records; Table::ALL.len()]>,
    /// The number in the next collection's ID. It is 0 exactly if the tables of collections are empty.
    next_collection: u64,
    /// The work that the current entry has spent on freeing the small collections that it deletes.
    freed_at_once: u64,
    /// The sum of the bytes that the locks reserve for their updates.
    reserved: u64,
    subscriptions: Box<Subscriptions>,
    removals: Removals,
    /// The hashes of the recently edited collections, while the leader tracks them.
    edits: Option<BTreeSet<u64>>,
    /// The log index of the last change in the watch history, and its ordinal within that entry. Only used while that
    /// entry is applied.
    last_change: (LogIndex, u16),
    /// The running digest of the slot range, records and tables. Sessions have a separate digest.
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
            tables: Box::new(Table::ALL.map(|table| table.empty(group, shape, &limits))),
            next_collection: 0,
            freed_at_once: 0,
            reserved: 0,
            subscriptions: Box::default(),
            edits: None,
            removals: Removals::new(SlotRange { first, last }, LogIndex::ZERO),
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

    /// The current admission limits.
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The slots that the group owns.
    pub const fn slots(&self) -> SlotRange {
        SlotRange { first: self.first, last: self.last }
    }

    /// The applied index: the state reflects exactly the entries below it.
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The digest of the whole state: keys, values, versions, sessions and cached replies. Each call hashes only the
    /// subscriptions and up to about a thousand recently changed sessions.
    pub fn digest(&self) -> u128 {
        let digest = self.digest.with(self.sessions.digest());
        if self.clock == 0 {
            return digest.value();
        }
        let mut rest = self.clock.to_be_bytes().to_vec();
        self.subscriptions.encode(&mut rest);
        if self.has_collections() {
            rest.extend(self.next_collection.to_be_bytes());
        }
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

    /// The state's approximate memory use in bytes, which counts towards the memory limit.
    pub fn bytes(&self) -> u64 {
        self.record_bytes() + self.session_bytes() + self.table_bytes()
    }

    /// The part of [`Self::bytes`] for deadlines, transaction locks and watches.
    pub fn table_bytes(&self) -> u64 {
        if self.clock == 0 {
            return 0;
        }
        self.bytes_of_tables(Table::TIMED) + self.reserved + self.subscriptions.bytes()
    }

    /// The part of [`Self::bytes`] for keys, values and collections.
    pub fn record_bytes(&self) -> u64 {
        let rows = if self.has_collections() { self.bytes_of_tables(Table::COLLECTIONS) } else { 0 };
        self.records.bytes() + self.len() * RECORD_OVERHEAD + rows
    }

    /// The part of [`Self::bytes`] for sessions and cached replies.
    pub fn session_bytes(&self) -> u64 {
        self.sessions.len() * SESSION_OVERHEAD
            + self.sessions.replies() * REPLY_OVERHEAD
            + self.sessions.pinned()
    }

    /// Bytes of old data retained for a snapshot and a checkpoint. Not included in [`Self::bytes`].
    pub fn overlay_bytes(&self) -> u64 {
        self.overlays.snapshot.iter().chain(&self.overlays.checkpoint).map(|frozen| frozen.bytes()).sum()
    }

    /// How many sessions are open.
    pub fn sessions(&self) -> u64 {
        self.sessions.len()
    }

    /// The store's counters.
    pub const fn stats(&self) -> &StoreStats {
        &self.stats
    }

    pub(crate) const fn stats_mut(&mut self) -> &mut StoreStats {
        &mut self.stats
    }

    /// Checks that this group owns `key`, and returns its slot. Must precede every read.
    ///
    /// # Errors
    /// [`Refusal::WrongGroup`] with epoch 0 if the group does not own it; the caller fills in the epoch.
    pub fn owned_slot(&self, key: &[u8]) -> Result<Slot, Refusal> {
        self.owned(slot_of(key))
    }

    /// Like [`Self::owned_slot`], but a partition with all slots need not hash the key.
    pub(crate) fn check_owned(&self, key: &[u8]) -> Result<(), Refusal> {
        if self.last.0 - self.first.0 == SLOTS - 1 { Ok(()) } else { self.owned_slot(key).map(drop) }
    }

    fn owned(&self, slot: Slot) -> Result<Slot, Refusal> {
        if self.first <= slot && slot <= self.last {
            Ok(slot)
        } else {
            Err(Refusal::WrongGroup { slot, epoch: Epoch(0) })
        }
    }

    /// Borrows a key's value and version.
    pub fn view(&self, key: &[u8]) -> Option<(&[u8], Version)> {
        self.records.get(key).filter(|_| !self.is_expired(key)).map(|record| (record.value, record.version))
    }

    /// Makes this replica's digest differ from the others', as a bug in `apply` would.
    #[cfg(test)]
    pub(crate) fn diverge(&mut self) {
        self.digest = self.digest.with(Digest::new(self.group, self.first, self.last));
    }

    /// Discards the store, returning its records so that they can be freed incrementally.
    pub fn into_remains(mut self) -> Remains {
        let live = [self.records].into_iter().chain(*self.tables).flat_map(Records::into_trees);
        self.overlays.discard_all();
        Remains::of(live.chain(self.overlays.discarded))
    }

    /// Takes the old records of frozen states that have ended, for the caller to free incrementally.
    #[inline]
    pub fn take_discarded(&mut self) -> Option<Remains> {
        (!self.overlays.discarded.is_empty()).then(|| Remains::of(self.overlays.discarded.drain(..)))
    }

    /// Sessions after `after` in the order of ids, for [`Activity`].
    fn session_ids(&self, after: Option<SessionId>) -> impl Iterator<Item = SessionId> {
        self.sessions.iter(after).map(|(id, _)| id)
    }
}

/// The records of a discarded store. Freeing a gigabyte at once would stall the event loop for tens of milliseconds.
#[derive(Debug)]
pub struct Remains {
    nodes: tree::Remains,
    /// The mean size of a record in bytes.
    record_size: u64,
}

impl Remains {
    /// Returning this many bytes to the kernel takes about as long as freeing one short record.
    const BYTES_PER_RECORD: u64 = 4096;

    fn of(trees: impl IntoIterator<Item = tree::Tree>) -> Self {
        let (mut bytes, mut len) = (0, 0);
        let nodes = tree::Remains::of(
            trees.into_iter().inspect(|tree| (bytes, len) = (bytes + tree.bytes(), len + tree.len())),
        );
        Self { nodes, record_size: bytes / len.max(1) }
    }

    /// Frees about `budget` records or nodes, or fewer if the records are large. True while more is left.
    pub fn free(&mut self, budget: usize) -> bool {
        self.nodes.free(budget.div_ceil(1 + (self.record_size / Self::BYTES_PER_RECORD) as usize))
    }
}
