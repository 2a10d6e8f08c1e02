//! The raw rows of a partition. Every change goes through [`Rows`], which keeps the digest and the frozen states in step.

mod caches;
mod memory;
pub(crate) mod mutations;
mod patch;
mod split;

use bytes::Bytes;
use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::ids::{Epoch, GroupId, LogIndex, Slot, Version};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{BorrowedChange, BorrowedExpect, Effect, Outcome, Refusal, Versioned};
use haystack_wire::slot::{SLOTS, slot_of};

use crate::caches::{Caches, Summary, Weight};
use crate::digest::{Digest, KeyHash};
use crate::journal::Journal;
use crate::limits::Limits;
use crate::named_locks::NamedLocks;
use crate::origin::Origin;
use crate::overlays::Overlays;
use crate::records::Records;
use crate::reservations::Reservations;
use crate::stats::StoreStats;
use crate::tables::{Table, Trees, leading_number};
use crate::tears::Tears;
use crate::tombstones::Tombstones;
use crate::tree::{COPIED_MAX, Change, Column, Contents, Large, Shape, Stored};

/// How a user's key has changed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Write {
    Record,
    /// Its record, which was written at this index, is gone.
    Removal(LogIndex),
    /// Only its deadline has changed, which no listing shows.
    Deadline,
}

/// The records and tables of a range of slots, at a log position. It does not know what the rows mean.
#[derive(Debug)]
pub struct Rows {
    pub(super) group: GroupId,
    pub(super) first: Slot,
    pub(super) last: Slot,
    pub(super) limits: Limits,
    pub(super) applied: LogIndex,
    /// The highest time stamp applied. While it is 0, the tables are empty.
    pub(super) clock: u64,
    pub(super) origin: Origin,
    pub(super) trees: Trees,
    pub(super) tombstones: Tombstones,
    pub(super) named_locks: NamedLocks,
    pub(super) reservations: Reservations,
    pub(super) tears: Tears,
    /// The running digest of the slot range, records and tables. Sessions have a separate digest.
    pub(super) digest: Digest,
    pub(super) overlays: Overlays,
    pub(super) stats: StoreStats,
    /// See [`Store::apply_work`](crate::Store::apply_work).
    pub(super) work: u64,
    /// The entry being applied, if it is long and has a buffer to itself.
    pub(super) long_entry: Option<Bytes>,
    /// While this is set, it gets the changes to users' records and deadlines.
    pub journal: Option<Box<Journal>>,
    /// `None` unless the cluster has cache rules.
    pub(super) caches: Option<Box<Caches>>,
}

impl Rows {
    pub(super) fn new(group: GroupId, first: Slot, last: Slot, limits: Limits, shape: Shape) -> Self {
        Self {
            group,
            first,
            last,
            limits,
            applied: LogIndex::ZERO,
            clock: 0,
            origin: Origin::default(),
            trees: Trees::new(group, shape, &limits),
            tombstones: Tombstones::default(),
            named_locks: NamedLocks::default(),
            reservations: Reservations::new(SlotRange { first, last }, LogIndex::ZERO),
            tears: Tears::default(),
            digest: Digest::new(group, first, last),
            overlays: Overlays::default(),
            stats: StoreStats::default(),
            work: 0,
            long_entry: None,
            journal: None,
            caches: None,
        }
    }

    /// The slots that the group owns.
    pub const fn slots(&self) -> SlotRange {
        SlotRange { first: self.first, last: self.last }
    }

    /// Checks that this group owns `key`, and returns its slot. Must precede every read.
    ///
    /// # Errors
    /// [`Refusal::WrongGroup`] with epoch 0 if the group does not own it; the caller fills in the epoch.
    pub fn owned_slot(&self, key: &[u8]) -> Result<Slot, Refusal> {
        self.owned(slot_of(key))
    }

    /// Like [`Self::owned_slot`], but a partition with all slots need not hash the key.
    pub fn check_owned(&self, key: &[u8]) -> Result<(), Refusal> {
        if self.last.0 - self.first.0 == SLOTS - 1 { Ok(()) } else { self.owned_slot(key).map(drop) }
    }

    pub(super) fn owned(&self, slot: Slot) -> Result<Slot, Refusal> {
        if self.first <= slot && slot <= self.last {
            Ok(slot)
        } else {
            Err(Refusal::WrongGroup { slot, epoch: Epoch(0) })
        }
    }

    pub(super) fn owns_all<'k>(&self, mut keys: impl Iterator<Item = &'k Bytes>) -> Result<(), Refusal> {
        keys.try_for_each(|key| self.check_owned(key))
    }

    /// Checks that the partition has exactly these slots. A request for the wider range before a split would silently
    /// miss the keys that have moved.
    ///
    /// # Errors
    /// [`Refusal::WrongGroup`] with epoch 0.
    pub fn has_slots(&self, slots: SlotRange) -> Result<(), Refusal> {
        if slots == self.slots() {
            return Ok(());
        }
        let slot = if slots.first == self.first { slots.last } else { slots.first };
        Err(Refusal::WrongGroup { slot, epoch: Epoch(0) })
    }

    pub(super) fn refuse_slot(&mut self, refusal: Refusal) -> Outcome {
        self.stats.wrong_group += 1;
        Outcome::Refused(refusal)
    }

    #[inline]
    pub(super) fn records(&self) -> Records<'_> {
        self.trees.records()
    }

    #[inline]
    pub(super) fn table(&self, table: Table) -> Records<'_> {
        self.trees.table(table)
    }

    /// Looks up a row, with a fast path for empty tables because every read and write calls it.
    #[inline]
    pub(super) fn row(&self, table: Table, key: &[u8]) -> Option<Stored<'_>> {
        if self.clock == 0 || self.table(table).len() == 0 { None } else { self.table(table).get(key) }
    }

    /// A user's record and its deadline, even if that has passed.
    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Option<(Stored<'_>, Option<u64>)> {
        let (record, deadline) = self.records().tree.holding(key).main().get_with(key, Column::Deadline)?;
        Some((record, deadline.map(|row| leading_number(row.value))))
    }

    /// Whether the key has a record that a flush has deleted.
    #[inline]
    pub(super) fn is_flushed(&self, key: &[u8]) -> bool {
        !self.tombstones.is_empty()
            && self.records().get(key).is_some_and(|it| self.tombstones.hide(key, it.version))
    }

    /// Whether the key's record is that of a named lock.
    pub fn is_named_lock(&self, key: &[u8]) -> bool {
        self.named_locks.contains(key)
    }

    /// The version for writes of the entry being applied.
    pub(super) fn current_version(&self) -> Version {
        Version { group: self.group, index: LogIndex(self.applied.0 - 1) }
    }

    /// Sets a row of `table` to at most [`COPIED_MAX`] bytes, or removes it. Returns the version and the length of the previous value.
    #[inline]
    pub(super) fn set_row(
        &mut self,
        table: Table,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Option<(Version, usize)> {
        self.replace(Some(table), key, value.map(Contents::Copy))
    }

    /// Like [`Self::set_row`], for a value of any length, and for a user's record if there is no `table`. The caller must retire
    /// the collection that the record may stand for. A value beyond [`COPIED_MAX`] keeps its whole buffer alive.
    #[inline]
    pub(super) fn set(
        &mut self,
        table: Option<Table>,
        key: &[u8],
        value: Option<&Bytes>,
    ) -> Option<(Version, usize)> {
        match value {
            Some(value) if value.len() >= REMEMBERED_MIN => self.set_long(table, key, value),
            _ => self.replace(table, key, value.map(|value| Contents::Copy(value))),
        }
    }

    #[cold]
    fn set_long(&mut self, table: Option<Table>, key: &[u8], value: &Bytes) -> Option<(Version, usize)> {
        // A touch puts the record's own buffer again, which no other write can do. The value then stays a patched one.
        let touched = table.is_none().then(|| self.records().get(key)).flatten();
        let touched = touched.filter(|old| core::ptr::eq(old.value, &**value));
        let large = if let Some(sum) = touched.and_then(|old| old.block_sum()) {
            Large::patched(key, value, sum)
        } else if value.len() > COPIED_MAX {
            self.long_record(table, key, value)
        } else {
            self.remembering(key, value, self.current_version())
        };
        self.replace(table, key, Some(Contents::Shared(&large)))
    }

    /// Prepares a value from [`REMEMBERED_MIN`] to [`COPIED_MAX`] bytes for storing.
    #[inline(never)]
    fn remembering(&self, key: &[u8], value: &[u8], version: Version) -> Large {
        let is_most_of = |entry: &&Bytes| {
            entry.as_ptr_range().contains(&value.as_ptr())
                && entry.len() - value.len() <= entry.len() / SHARED_DIVISOR
        };
        let entry = self.long_entry.as_ref().filter(is_most_of);
        let value = entry.map_or_else(|| Bytes::copy_from_slice(value), |entry| entry.slice_ref(value));
        Large::with_term(key, KeyHash::new(key).term(&value, version), value, version)
    }

    /// Prepares a value beyond [`COPIED_MAX`] for storing.
    pub(super) fn long_record(&self, table: Option<Table>, key: &[u8], value: &Bytes) -> Large {
        // Such a row is the growing prefix of a value, which is hashed once it is complete.
        if table == Some(Table::Parts) {
            return Large::unhashed(key, value);
        }
        // A touch and a recorded change have the same value as the user's record.
        let known = self.records().get(table.map_or(key, |table| table.user_key(key)));
        Large::new(key, value, known.and_then(|known| known.large()))
    }

    fn replace(
        &mut self,
        table: Option<Table>,
        key: &[u8],
        value: Option<Contents<'_>>,
    ) -> Option<(Version, usize)> {
        if table == Some(Table::Rows) && !self.overlays.pins.is_empty() {
            let bytes_max = self.pinned_bytes_max();
            let old = || self.trees.table(Table::Rows).get(key);
            self.overlays.pins.note_change(key, old, value.is_some(), bytes_max);
        }
        let old_collection = (table == Some(Table::Heads) && self.caches.is_some())
            .then(|| Weight::of_collection(&self.trees, key));
        let version = self.current_version();
        let mut change = Changing::new(table, key, version, &mut self.overlays);
        let is_put = value.is_some();
        let is_tallied = table.is_none() && self.caches.is_some();
        let mut old_summary = None;
        let old = self.trees.update(table, key, &mut self.digest, |old, digest| {
            old_summary = old.filter(|_| is_tallied).map(|old| Summary::of(old.value));
            if table.is_none() {
                let was_lock = old.is_some_and(|old| self.named_locks.has_value(old.value));
                self.named_locks.note(key, was_lock, value.map(|it| it.value()));
            }
            let previous = old.map(|old| (old.version, old.value.len()));
            if let Some(value) = value {
                return (change.put(old, value, digest), previous);
            }
            change.leave(old, digest);
            (Change::Remove, previous)
        });
        self.count_work(table);
        if matches!(table, None | Some(Table::Deadlines)) && (is_put || old.is_some()) {
            let is_collection =
                old.is_some_and(|(_, len)| len == 0) || value.is_some_and(|it| it.value().is_empty());
            let write = match old {
                _ if table.is_some() => Write::Deadline,
                Some((removed, _)) if !is_put => Write::Removal(removed.index),
                _ => Write::Record,
            };
            mutate!(self.limits, CommitKeepsReservation if is_put => let write = Write::Deadline);
            mutate!(self.limits, RemovalKeepsReservation if !is_put => let write = Write::Deadline);
            self.note_write(key, write, is_collection);
        }
        if let Some(Caches { tally, .. }) = self.caches.as_deref_mut() {
            match (table, old_collection) {
                (None, _) => {
                    tally.note_record(&self.trees, key, old_summary, value.map(|it| Summary::of(it.value())))
                }
                (Some(Table::Deadlines), _) if is_put != old.is_some() => {
                    tally.note_deadline(&self.trees, key, is_put)
                }
                (_, Some(old)) => tally.note_head(&self.trees, key, old),
                _ => {}
            }
        }
        old
    }

    /// Every change to a user's key ends here, except for a flush's tombstone. It breaks the key's reservations, and lists the
    /// key for the clients that wait for it. `is_collection` says whether the old or the new record may stand for one.
    #[inline]
    pub(super) fn note_write(&mut self, key: &[u8], write: Write, is_collection: bool) {
        match write {
            Write::Record => self.reservations.note_write(key, None),
            Write::Removal(written) => self.reservations.note_write(key, Some(written)),
            Write::Deadline => {}
        }
        if let Some(journal) = self.journal.as_mut().filter(|journal| journal.lists_all || is_collection) {
            journal.note(key, LogIndex(self.applied.0 - 1));
        }
    }

    /// Like [`Self::note_write`], for a flush. Neither trackers nor blocked clients can be told which keys are gone.
    pub(super) fn note_flush(&mut self) {
        self.journal.iter_mut().for_each(|journal| journal.note_gap());
        mutate!(self.limits, FlushKeepsReservation => return);
        self.reservations.break_scopes(|_| true);
    }

    /// Counts the change of a row that has just been made.
    #[inline]
    fn count_work(&mut self, table: Option<Table>) {
        let rows = self.trees.get(table);
        // A key's deadline and head lie beside its record.
        let is_near = rows.column != Column::Main || rows.is_sequential();
        self.work += if is_near { 1 } else { SEARCH_WORK };
    }

    /// The most memory of all pins together.
    pub(super) const fn pinned_bytes_max(&self) -> u64 {
        self.limits.overlay / PINS_DIVISOR
    }

    /// Removes consecutive rows of one collection from the key `from` on, while `is_due` accepts their keys and values.
    /// Whole blocks are freed at once.
    pub(super) fn remove_rows(&mut self, from: &[u8], mut is_due: impl FnMut(&[u8], &[u8]) -> bool) {
        let table = Some(Table::Rows);
        let version = self.current_version();
        let bytes_max = self.pinned_bytes_max();
        self.trees.tree_mut(table).remove_while(from, &mut self.digest, |key, old, digest| {
            let is_due = is_due(key, old.value);
            if is_due {
                self.work += 1;
                if !self.overlays.pins.is_empty() {
                    self.overlays.pins.note_change(key, || Some(old), false, bytes_max);
                }
                Changing::new(table, key, version, &mut self.overlays).leave(Some(old), digest);
            }
            is_due
        });
    }

    /// Applies a PUT, CAS or DELETE. Also returns whether the key may have held a collection that must be retired.
    #[inline]
    pub(super) fn write(&mut self, version: Version, write: &BorrowedChange<'_>) -> (Effect, bool) {
        let key = write.key();
        let long = match *write {
            BorrowedChange::Put { value, .. } if value.len() >= REMEMBERED_MIN => {
                Some(self.remembering(key, value, version))
            }
            _ => None,
        };
        // A collection's record has an empty value, which a CAS must not take for an empty string.
        let is_collection = matches!(write, BorrowedChange::Cas { expect: BorrowedExpect::Value([]), .. })
            && self.table(Table::Heads).get(key).is_some();
        let mut change = Changing::new(None, key, version, &mut self.overlays);
        let mut old_len = None;
        let mut was_lock = false;
        let mut old_summary = None;
        let effect = self.trees.update(None, key, &mut self.digest, |old, digest| {
            old_len = old.map(|old| old.value.len());
            was_lock = old.is_some_and(|old| self.named_locks.has_value(old.value));
            old_summary = old.filter(|_| self.caches.is_some()).map(|old| Summary::of(old.value));
            match &long {
                Some(long) => (change.put(old, Contents::Shared(long), digest), Effect::Written),
                None => change.decide(old, is_collection, write, digest),
            }
        });
        match (&effect, *write) {
            (Effect::Mismatch { .. }, _) => {}
            (_, BorrowedChange::Put { value, .. } | BorrowedChange::Cas { value, .. }) => {
                self.named_locks.note(key, was_lock, Some(value))
            }
            (_, BorrowedChange::Delete { .. }) => self.named_locks.note(key, was_lock, None),
        }
        self.stats.writes += 1;
        self.count_work(None);
        match effect {
            Effect::Written if !mutated!(self.limits, PutKeepsReservation) => {
                self.note_write(key, Write::Record, old_len == Some(0));
            }
            Effect::Deleted { previous: Some(removed) } => {
                self.note_write(key, Write::Removal(removed.index), old_len == Some(0));
            }
            _ => {}
        }
        if let Some(caches) = &mut self.caches {
            let new_summary = match (&effect, *write) {
                (Effect::Mismatch { .. }, _) => old_summary,
                (_, BorrowedChange::Put { value, .. } | BorrowedChange::Cas { value, .. }) => {
                    Some(Summary::of(value))
                }
                (_, BorrowedChange::Delete { .. }) => None,
            };
            caches.tally.note_record(&self.trees, key, old_summary, new_summary);
        }
        let retires = old_len == Some(0) && !matches!(effect, Effect::Mismatch { .. });
        (effect, retires)
    }
}

/// A value of this length remembers its term in the digest. Its removal would otherwise read it all from memory again.
/// A touch keeps only such a value patched, so changing this needs a new feature level.
const REMEMBERED_MIN: usize = 16 << 10;

/// The [work](crate::Store::apply_work) of an entry, and of changing a row that takes a search of its tree.
pub(super) const SEARCH_WORK: u64 = 3;

/// All pins together may keep one part in this many of the limit on a snapshot's old values.
const PINS_DIVISOR: u64 = 8;

/// A value keeps its entry's buffer only if all but one part in this many of the entry is that value.
const SHARED_DIVISOR: usize = 64;

/// Whether the stored record satisfies a CAS condition.
pub(super) fn is_as_expected(expect: BorrowedExpect<'_>, found: Option<&Stored<'_>>) -> bool {
    match (expect, found) {
        (BorrowedExpect::Absent, found) => found.is_none(),
        (BorrowedExpect::Value(value), Some(found)) => value == found.value,
        (BorrowedExpect::Version(version), Some(found)) => version == found.version,
        (_, None) => false,
    }
}

/// The context for changing one record or table row.
struct Changing<'s> {
    table: Option<Table>,
    key: &'s [u8],
    hash: KeyHash,
    version: Version,
    overlays: &'s mut Overlays,
}

impl<'s> Changing<'s> {
    #[inline]
    fn new(table: Option<Table>, key: &'s [u8], version: Version, overlays: &'s mut Overlays) -> Self {
        Self { table, key, hash: KeyHash::new(key), version, overlays }
    }

    /// Computes a write's change and effect from the existing record.
    fn decide<'w>(
        &mut self,
        old: Option<Stored<'_>>,
        is_collection: bool,
        write: &BorrowedChange<'w>,
        digest: &mut Digest,
    ) -> (Change<'w>, Effect) {
        match *write {
            BorrowedChange::Cas { expect, .. } if is_collection || !is_as_expected(expect, old.as_ref()) => {
                let actual = old.map(|old| Versioned { value: old.share(), version: old.version });
                (Change::Keep, Effect::Mismatch { actual })
            }
            BorrowedChange::Put { value, .. } | BorrowedChange::Cas { value, .. } => {
                (self.put(old, Contents::Copy(value), digest), Effect::Written)
            }
            BorrowedChange::Delete { .. } => {
                let previous = old.as_ref().map(|old| old.version);
                self.leave(old, digest);
                (Change::Remove, Effect::Deleted { previous })
            }
        }
    }

    #[inline]
    fn put<'w>(&mut self, old: Option<Stored<'_>>, value: Contents<'w>, digest: &mut Digest) -> Change<'w> {
        self.leave(old, digest);
        if let Contents::Shared(large) = value
            && let Some(term) = large.term(self.version)
        {
            digest.add_term(term);
        } else {
            digest.add_record(self.hash, value.fingerprint(), self.version);
        }
        Change::Put(self.version, value)
    }

    /// Removes the old record from the digest and saves it for frozen states.
    #[inline]
    fn leave(&mut self, old: Option<Stored<'_>>, digest: &mut Digest) {
        let Some(old) = old else { return };
        match old.term() {
            Some(term) => digest.remove_term(term),
            None => digest.remove_record(self.hash, old.fingerprint(), old.version),
        }
        self.overlays.save_record(self.table, self.key, &old);
    }
}
