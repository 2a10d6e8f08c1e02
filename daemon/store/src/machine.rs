//! Combines a keyspace and the sessions into a state machine, which applies each entry once.

mod apply;
mod calls;
mod large;
mod mutations;
mod owners;
mod pins;
mod pipelining;
mod receipts;
mod snapshots;
mod split;

use bytes::Bytes;
use haystack_wire::cache::prefetch;
use haystack_wire::ids::{GroupId, LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{BorrowedWrite, Refusal};
use haystack_wire::message::data::{Call, unstamp};

use crate::admit::{Admitted, Admitter};
use crate::backups::Backups;
use crate::collections::Collections;
use crate::defrag::Defrag;
use crate::digest::Digest;
use crate::fields::Fields;
use crate::keyspace::Keyspace;
use crate::large::LargeCommits;
use crate::leases::Leases;
use crate::limits::Limits;
use crate::locks::Locks;
use crate::overlays::Overlays;
use crate::pending::Pending;
use crate::remains::Remains;
use crate::rows::Rows;
use crate::sessions::Sessions;
use crate::stats::StoreStats;
use crate::tables::Table;
use crate::tree::{Lookup, Shape};
use crate::watches::Watches;

/// The state machine of one data group, at one replica.
#[derive(Debug)]
pub struct Store {
    pub(super) keys: Keyspace,
    pub(super) sessions: Sessions,
}

impl Store {
    /// The state at the start of a group that owns the slots from `first` to `last`, inclusive.
    pub fn new(group: GroupId, first: Slot, last: Slot, limits: Limits) -> Self {
        Self::with_shape(group, first, last, limits, Shape::DEFAULT)
    }

    /// Continues a pass over the records and tables. Returns whether it has finished them.
    pub fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        defrag.each(self.keys.rows.trees.iter_mut(), |defrag, records| records.defragment(defrag))
    }

    pub(super) fn with_shape(group: GroupId, first: Slot, last: Slot, limits: Limits, shape: Shape) -> Self {
        Self {
            keys: Keyspace::new(Rows::new(group, first, last, limits, shape)),
            sessions: Sessions::new(group),
        }
    }

    /// Reads keys.
    pub const fn keys(&self) -> &Keyspace {
        &self.keys
    }

    /// The raw rows, and the slots that they belong to.
    pub const fn rows(&self) -> &Rows {
        &self.keys.rows
    }

    /// Prepares splits and reads the journal, which does not change the replicated state.
    pub const fn rows_mut(&mut self) -> &mut Rows {
        &mut self.keys.rows
    }

    /// Reads transactions' locks.
    pub const fn locks(&self) -> Locks<'_> {
        self.keys.locks()
    }

    /// Reads the records and parts of large commits.
    pub const fn large_commits(&self) -> LargeCommits<'_> {
        self.keys.large_commits()
    }

    /// Whether a lock may need recovery. Scanning those of large commits is futile while parts still release them.
    pub fn has_recoverable_locks(&self) -> bool {
        let count = self.locks().count();
        count > 0 && (count > self.keys.locker.large() || self.large_commits().is_empty())
    }

    /// Reads collections.
    pub const fn collections(&self) -> Collections<'_> {
        self.keys.collections()
    }

    /// The leases of locks and registrations.
    pub const fn leases(&self) -> Leases<'_> {
        self.keys.leases()
    }

    /// Reads the deadlines of hash fields.
    pub const fn fields(&self) -> Fields<'_> {
        Fields(&self.keys.rows)
    }

    /// How many deadlines of fields this replica has set since it was created or restored.
    pub const fn field_deadlines_set(&self) -> u64 {
        self.keys.editor.deadlines_set
    }

    /// Reads the watch history and the feeds.
    pub fn watches(&self) -> Watches<'_> {
        self.keys.watches()
    }

    /// The frozen states.
    pub const fn overlays(&self) -> &Overlays {
        &self.keys.rows.overlays
    }

    /// Begins, reads and ends backups.
    pub const fn backups(&mut self) -> Backups<'_> {
        Backups { keys: &mut self.keys, sessions: &self.sessions }
    }

    /// Checks commands before a leader appends them.
    pub const fn admitter(&self) -> Admitter<'_> {
        Admitter { keys: &self.keys, sessions: &self.sessions }
    }

    /// Decides whether the leader appends a command, based on the applied state, the unapplied entries in `pending` and
    /// the [`Limits`]. See the table in [the module's documentation](crate).
    ///
    /// # Errors
    /// A refusal: the command must not be appended.
    #[inline]
    pub fn admit(&self, command: &Bytes, pending: &mut Pending) -> Result<Admitted, Refusal> {
        self.admitter().admit(command, pending)
    }

    /// The group whose state this is.
    pub const fn group(&self) -> GroupId {
        self.keys.rows.group
    }

    /// The slots that the group owns.
    pub const fn slots(&self) -> SlotRange {
        self.keys.rows.slots()
    }

    /// Changes the limits: the leader's memory limit may depend on what other groups of its node hold.
    pub fn set_limits(&mut self, limits: Limits) {
        self.keys.rows.limits = limits;
    }

    /// The current admission limits.
    pub const fn limits(&self) -> &Limits {
        &self.keys.rows.limits
    }

    /// The applied index: the state reflects exactly the entries below it.
    pub const fn applied(&self) -> LogIndex {
        self.keys.rows.applied
    }

    /// The highest time stamp applied, or 0 if the partition has never used an operation of feature level 3.
    pub const fn clock(&self) -> u64 {
        self.keys.rows.clock
    }

    /// The latest date at which the clock may have read zero, in microseconds since 1970, or 0 if that is unknown.
    pub const fn origin(&self) -> u64 {
        self.keys.rows.origin.date
    }

    /// The digest of the whole state: keys, values, versions, sessions and cached replies. Each call hashes only the
    /// subscriptions and up to about a thousand recently changed sessions.
    pub fn digest(&self) -> u128 {
        let digest = self.keys.rows.digest.with(self.sessions.digest());
        if self.keys.rows.clock == 0 {
            return digest.value();
        }
        let mut rest = self.keys.rows.clock.to_be_bytes().to_vec();
        self.keys.rows.origin.encode(&mut rest);
        self.keys.recorder.subscriptions.encode(&mut rest);
        if self.keys.has_collections() {
            rest.extend(self.keys.editor.next_number.to_be_bytes());
        }
        self.keys.rows.tombstones.encode(&mut rest);
        digest.with(Digest::of_bytes(&rest)).value()
    }

    /// How many keys there are.
    pub fn len(&self) -> u64 {
        self.keys.rows.records().len() - self.keys.rows.tombstones.keys()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The state's approximate memory use in bytes, which counts towards the memory limit.
    pub fn bytes(&self) -> u64 {
        self.admitter().bytes()
    }

    /// What [`Self::bytes`] would be if no records were packed. The state's encoding is smaller than this, but may be larger
    /// than its memory.
    pub fn unpacked_bytes(&self) -> u64 {
        self.bytes() + self.keys.rows.saved_memory()
    }

    /// An upper bound on the part of [`Self::bytes`] that will be freed by itself: the parts of large commits, and the rows
    /// of deleted collections, whose size is not known. It includes an estimate for flushed keys.
    pub fn passing_bytes(&self) -> u64 {
        let garbage =
            if self.collections().garbage() > 0 { self.keys.rows.memory_of_tables([Table::Rows]) } else { 0 };
        self.keys.rows.memory_of_tables([Table::Parts]) + garbage + self.keys.flushed_bytes()
    }

    /// The part of [`Self::bytes`] that is garbage, and is freed at the latest when a write needs it. Without cache rules,
    /// only that of flushed keys is known.
    pub fn freeing_bytes(&self) -> u64 {
        self.keys.flushed_bytes()
            + if self.collections().can_free_garbage() { self.keys.rows.garbage_bytes() } else { 0 }
    }

    /// How many sessions are open.
    pub fn sessions(&self) -> u64 {
        self.sessions.len()
    }

    /// Estimates the work of the entries that were applied since the store was created or restored, and so the time to replay
    /// them. The unit is a change of a row next to the previous one. Replicas may differ in it.
    pub const fn apply_work(&self) -> u64 {
        self.keys.rows.work
    }

    /// The store's counters.
    pub const fn stats(&self) -> &StoreStats {
        &self.keys.rows.stats
    }

    /// The counters, for events that only the group sees.
    pub const fn stats_mut(&mut self) -> &mut StoreStats {
        &mut self.keys.rows.stats
    }

    /// Makes this replica's digest differ from the others', as a bug in `apply` would.
    #[cfg(feature = "fault-injection")]
    pub fn diverge(&mut self) {
        let rows = &mut self.keys.rows;
        rows.digest = rows.digest.with(Digest::new(rows.group, rows.first, rows.last));
    }

    /// Takes the old records of frozen states that have ended, for the caller to free incrementally.
    #[inline]
    pub fn take_discarded(&mut self) -> Option<Remains> {
        (!self.keys.rows.overlays.discarded.is_empty())
            .then(|| Remains::of(self.keys.rows.overlays.discarded.drain(..)))
    }

    /// The tree lookups to prefetch before these commands are applied. Also prefetches the sessions of plain writes. A
    /// transaction with several keys prefetches them itself, once it is decoded.
    pub fn write_lookups<'a>(
        &'a self,
        bodies: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = Lookup<'a>> {
        // Skip prefetching while writes touch adjacent memory, which is already in the CPU cache.
        bodies.take_while(|_| !self.keys.rows.records().is_sequential()).filter_map(|body| {
            let body = unstamp(body).map_or(body, |(_, body)| body);
            let key = match BorrowedWrite::of(body) {
                Some(write) => {
                    self.sessions.get(write.session).into_iter().for_each(prefetch);
                    write.change.key()
                }
                None => Call::first_key(body)?,
            };
            Some(self.keys.rows.records().lookup(key))
        })
    }

    /// The part of [`Self::bytes`] for sessions and cached replies.
    pub fn session_bytes(&self) -> u64 {
        self.sessions.bytes()
    }

    /// Discards the store, returning its records so that they can be freed incrementally.
    pub fn into_remains(self) -> Remains {
        let Rows { trees, mut overlays, .. } = self.keys.rows;
        overlays.discard_all();
        Remains::of(trees.into_trees().chain(overlays.discarded))
    }
}
