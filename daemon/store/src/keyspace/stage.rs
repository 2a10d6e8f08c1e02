//! Tests and locks the keys of a large commit, and stores its parts.

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::codec::encode_whole;
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::message::data::{Observed, TransactionId};
use haystack_wire::message::large::{Expected, LargeReply, Part, Piece, Share, Step};

use super::Keyspace;
use crate::large::part_key;
use crate::layout::LockRow;
use crate::tables::Table;

/// The microseconds after which a lock is overdue. That matters only if its commit has no last piece for the key.
const LOCK_TIMEOUT: u64 = 30_000_000;

fn locking(parts: &[Part]) -> impl Iterator<Item = &Piece> + Clone {
    parts.iter().flat_map(|part| &part.pieces).filter(|piece| piece.step.locks())
}

impl Keyspace {
    /// Checks that the partition owns the parts. All keys of a part have one slot.
    pub(crate) fn owns_parts(&self, parts: &[Part]) -> Result<(), Refusal> {
        parts.iter().filter_map(|part| part.pieces.first()).try_for_each(|piece| {
            self.rows.check_owned(&piece.key)?;
            if let Step::Move(source) = &piece.step { self.rows.check_owned(source) } else { Ok(()) }
        })
    }

    /// The first key of the parts that another transaction has locked.
    pub(crate) fn foreign_lock<'p>(&self, id: TransactionId, parts: &'p [Part]) -> Option<&'p Bytes> {
        let mut keys = locking(parts).map(|piece| &piece.key);
        keys.find(|key| self.locks().is_locked(key) && self.locks().lock_of(id, key).is_none())
    }

    /// Whether a key of the parts cannot be locked yet, because it has hidden rows.
    pub(crate) fn meets_hidden(&self, parts: &[Part]) -> bool {
        locking(parts).any(|piece| self.collections().is_hiding(&piece.key))
    }

    fn is_as_expected(&self, Piece { key, expected, .. }: &Piece) -> bool {
        let version = || self.item(key, false, self.rows.clock).map(|item| item.version);
        match *expected {
            Expected::Any => true,
            Expected::Absent | Expected::AbsentSince(_) => version().is_none(),
            Expected::Version(expected) => version() == Some(expected),
        }
    }

    /// Whether a key may have been set and removed again since its read.
    fn has_come_and_gone(&self, Piece { key, expected, .. }: &Piece) -> bool {
        matches!(*expected, Expected::AbsentSince(since)
            if !matches!(self.observe(key, false, self.rows.clock), Observed::Absent { unset_from } if unset_from <= since))
    }

    pub(crate) fn stage(&mut self, id: TransactionId, parts: &[Part]) -> Outcome {
        if let Err(refusal) = self.owns_parts(parts) {
            return self.rows.refuse_slot(refusal);
        }
        self.prefetch_locked(locking(parts).map(|piece| &piece.key));
        // All checks precede the first change, so that a part is stored together with all its locks or not at all.
        if let Some(key) = self.foreign_lock(id, parts) {
            return LargeReply::Locked(self.large_commits().holder_of(key)).into();
        }
        if self.meets_hidden(parts) {
            return LargeReply::Locked(None).into();
        }
        // A key that the commit has locked was tested then, and no one else can have changed it.
        let has_failed = |piece: &Piece| !self.is_as_expected(piece) && !self.locks().is_locked(&piece.key);
        if locking(parts).any(has_failed) && !mutated!(self.rows.limits, StageUntested) {
            return LargeReply::Conflict.into();
        }
        let lock = LockRow::new(id, self.rows.clock + LOCK_TIMEOUT, 0);
        for part in parts {
            // A repeated part keeps its index, by which a slice tells whether the decision covers it.
            let row_key = part_key(id, part);
            if self.rows.row(Table::Parts, &row_key).is_some() {
                continue;
            }
            self.rows.set_row(Table::Parts, &row_key, Some(&encode_whole(part)));
            for Piece { key, .. } in locking(core::slice::from_ref(part)) {
                if !self.locks().is_locked(key) {
                    self.lock(key, &lock);
                }
            }
        }
        // Replicas differ in what they remember of removals, so that may affect only the reply. Every attempt is checked,
        // and the client cannot decide without one that has passed.
        if locking(parts).any(|piece| self.has_come_and_gone(piece))
            && !mutated!(self.rows.limits, StageUntested)
        {
            return LargeReply::Conflict.into();
        }
        // The decision quotes this bound. It covers the parts staged so far, and excludes any copy that arrives later.
        LargeReply::Staged(Share { slots: self.rows.slots(), below: self.rows.applied }).into()
    }
}
