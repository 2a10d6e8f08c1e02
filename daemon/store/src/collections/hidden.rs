//! The rows that a cut has taken from a stream, and that its slices have yet to free.
//!
//! Freeing a million rows takes a thousand slices of a large commit, and a stream's writers should not wait for those.
//! A cut of a stream that outlasts its first slice is therefore recorded in the head. That slice
//! also applies the key's last edit and unlocks it. Later slices free the rows without changing the version, and the
//! command is answered after the last. Reads leave the hidden rows out of their results, ranks and counts.
//!
//! | Until the rows are freed | Reason |
//! |---|---|
//! | An edit of a hidden row is refused as `Overloaded`, and so is a rename | The cut would remove the new row, or look under the old key |
//! | The key cannot be locked | A participant or a slice must be able to apply any edit |
//! | A backup waits, as for any large commit | It reads the stored rows |
//! | Renewable latches on the key end | The command's own latch would last until its reply |
//!
//! A cut keeps its lock instead if its own commit writes hidden rows, or has more than one further part for the key.
//!
//! A *position* counts all rows of the table, and a *rank* only the visible ones. A native client can store rows of groups
//! that do not match each other. Reads may then be wrong until the cut ends, but they stay within their collection.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::stream::groups::{ids_beside, is_derived, source_of};
use haystack_wire::message::large::Cut;
use haystack_wire::message::rows::{Edit, Head, Index, Type};

use crate::layout::{Collection, CollectionId, RowKey};
use crate::pins::PinnedRows;
use crate::records::Records;
use crate::tree::{Record, Stored};

/// After this many consecutive hidden rows, searching for the next visible one is cheaper than stepping on.
const STEPS_MAX: u32 = 16;
/// A row among scattered hidden ones may need such a search, and is charged this many further bytes.
const SEARCH_BYTES: usize = 1024;

/// Consecutive keys of the table, and the positions of their rows.
struct Run {
    keys: Range<RowKey>,
    positions: Range<u64>,
}

impl Run {
    fn new(rows: Records<'_>, id: CollectionId, index: Index, first: &[u8], last: &[u8]) -> Self {
        let keys = id.row_key(index, first)..id.row_key(index, &[last, &[0]].concat());
        Self { positions: rows.rank(&keys.start)..rows.rank(&keys.end), keys }
    }

    fn contains(&self, key: &[u8]) -> bool {
        (&self.keys.start[..]..&self.keys.end[..]).contains(&key)
    }

    /// The number of the run's rows below a position.
    fn below(&self, position: u64) -> u64 {
        position.min(self.positions.end).saturating_sub(self.positions.start)
    }
}

struct Hidden {
    id: CollectionId,
    index: Index,
    cut: Run,
    /// If the cut rows list pending entries by consumer, all pending entries of their group.
    pending: Option<Run>,
    /// If they have one consumer, the keys' common start. Only that consumer's part of `pending` is then hidden.
    owner: Option<RowKey>,
}

impl Hidden {
    fn new(rows: Records<'_>, id: CollectionId, Cut { index, first, last }: &Cut) -> Self {
        let group = source_of(first).filter(|_| *index == Index::Names).map(|source| ids_beside(&source));
        let consumer = ids_beside(first).start;
        let has_owner = group.is_some() && consumer == ids_beside(last).start;
        Self {
            id,
            index: *index,
            cut: Run::new(rows, id, *index, first, last),
            pending: group.map(|ids| Run::new(rows, id, *index, &ids.start, &ids.end)),
            owner: has_owner.then(|| id.row_key(*index, &consumer)),
        }
    }

    /// The key that a row of `pending` has among the rows of the owner, if the entry is the owner's.
    fn owned_key(&self, key: &[u8]) -> Option<RowKey> {
        let mut owned = self.owner.clone()?;
        owned.extend_from_slice_copy(key.strip_prefix(&self.pending.as_ref()?.keys.start[..])?);
        Some(owned)
    }

    /// Whether the cut would remove a row with this key.
    fn covers(&self, rows: Records<'_>, key: &[u8]) -> bool {
        let is_owned = |owned: RowKey| self.cut.contains(&owned) && rows.get(&owned).is_some();
        self.cut.contains(key)
            || self.pending.as_ref().is_some_and(|pending| pending.contains(key))
                && self.owned_key(key).is_none_or(is_owned)
    }

    /// The number of hidden rows below a position.
    fn below(&self, rows: Records<'_>, position: u64) -> u64 {
        let mut passed = self.pending.as_ref().map_or(0, |pending| pending.below(position));
        if passed > 0 && self.owner.is_some() {
            // Both runs are in the order of IDs, so the owner's rows tell how many of the passed entries are its own.
            let next = rows.iter_at(position).next().and_then(|row| self.owned_key(&row.key));
            passed = passed.min(self.cut.below(next.map_or(u64::MAX, |owned| rows.rank(&owned))));
        }
        passed + self.cut.below(position)
    }

    /// The number of hidden rows. The cut follows the pending entries.
    fn count(&self, rows: Records<'_>) -> u64 {
        self.below(rows, self.cut.positions.end)
    }

    /// The position of the visible row with this rank: the lowest one up to which there are more visible rows.
    fn position(&self, rows: Records<'_>, rank: u64) -> u64 {
        let mut low = rank;
        let mut high = rank + self.count(rows);
        while low < high {
            let middle = low.midpoint(high);
            if middle + 1 > rank + self.below(rows, middle + 1) { high = middle } else { low = middle + 1 }
        }
        low
    }
}

/// The table of rows as the readers of one collection see it.
pub(super) struct Visible<'a> {
    rows: Records<'a>,
    hidden: Option<Box<Hidden>>,
    /// Present for an earlier version of the collection. That has no hidden rows.
    pinned: Option<Box<PinnedRows<'a>>>,
}

impl<'a> Visible<'a> {
    #[inline]
    pub(super) fn of(rows: Records<'a>, collection: &Collection) -> Self {
        let hidden = collection.hidden.as_deref().map(|cut| Box::new(Hidden::new(rows, collection.id, cut)));
        Self { rows, hidden, pinned: None }
    }

    pub(super) fn pinned(rows: Records<'a>, pinned: PinnedRows<'a>) -> Self {
        Self { rows, hidden: None, pinned: Some(Box::new(pinned)) }
    }

    /// The collection's summary without its hidden rows, whose bytes it estimates.
    pub(super) fn head(&self, mut head: Head) -> Head {
        let Some(hidden) = &self.hidden else { return head };
        let all = head.names + head.order;
        let count = if hidden.index == Index::Names { &mut head.names } else { &mut head.order };
        *count = count.saturating_sub(hidden.count(self.rows));
        let bytes = u128::from(head.bytes) * u128::from(head.names + head.order) / u128::from(all.max(1));
        Head { bytes: bytes as u64, ..head }
    }

    #[inline]
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.hidden.as_ref().is_some_and(|hidden| hidden.covers(self.rows, key))
    }

    /// Whether the cut would remove a row with one of these subkeys.
    pub(super) fn hides_any(&self, mut rows: impl Iterator<Item = (Index, impl AsRef<[u8]>)>) -> bool {
        self.hidden.as_ref().is_some_and(|hidden| {
            rows.any(|(index, subkey)| hidden.covers(self.rows, &hidden.id.row_key(index, subkey.as_ref())))
        })
    }

    /// The bytes that reading a row of this index is charged in addition to its own.
    pub(super) fn surcharge(&self, index: Index) -> usize {
        let is_scattered = self.hidden.as_ref().is_some_and(|it| it.index == index && it.owner.is_some());
        if is_scattered { SEARCH_BYTES } else { 0 }
    }

    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Stored<'a>> {
        if let Some(pinned) = &self.pinned {
            return pinned.get(key);
        }
        self.rows.get(key).filter(|_| !self.hides(key))
    }

    /// The number of visible rows below a key.
    #[inline]
    pub(super) fn rank(&self, key: &[u8]) -> u64 {
        if let Some(pinned) = &self.pinned {
            return pinned.rank(key);
        }
        let position = self.rows.rank(key);
        position - self.hidden.as_ref().map_or(0, |hidden| hidden.below(self.rows, position))
    }

    /// The visible rows from this rank on.
    pub(super) fn iter_at(&self, mut rank: u64) -> impl Iterator<Item = Record<'a>> {
        let rows = self.rows;
        let mut position = self.hidden.as_ref().map_or(rank, |hidden| hidden.position(rows, rank));
        let mut walk = rows.iter_at(position);
        let mut pinned = self.pinned.as_ref().map(|pinned| Box::new(pinned.iter_at(rank)));
        std::iter::from_fn(move || {
            if let Some(pinned) = &mut pinned {
                return pinned.next();
            }
            let Some(hidden) = &self.hidden else { return walk.next() };
            loop {
                for _ in 0..STEPS_MAX {
                    let row = walk.next().filter(|row| hidden.id.owns(&row.key))?;
                    position += 1;
                    if !hidden.covers(rows, &row.key) {
                        rank += 1;
                        return Some(row);
                    }
                }
                position = position.max(hidden.position(rows, rank));
                walk = rows.iter_at(position);
            }
        })
    }
}

impl Collection {
    /// The collection with the rows of a cut hidden, if it can hide them and `edit` changes none of them.
    pub(crate) fn hiding(self, rows: Records<'_>, cut: &Cut, edit: &Edit) -> Option<Self> {
        let index = cut.index;
        let Range { start, end } = Run::new(rows, self.id, index, &cut.first, &cut.last).positions;
        if self.head.kind != Type::Stream || start >= end {
            return None;
        }
        // The rows' own bounds leave room for the later IDs of a consumer that comes back at once.
        let subkey = |position| {
            let row = rows.iter_at(position).next()?;
            let (.., subkey) = CollectionId::split_row_key(&row.key)?;
            Some(Bytes::copy_from_slice(subkey))
        };
        let cut = Cut { index, first: subkey(start)?, last: subkey(end - 1)? };
        let hidden = Hidden::new(rows, self.id, &cut);
        let is_whole_group = hidden.pending.as_ref().is_some_and(|run| run.below(u64::MAX) == end - start);
        let has_form =
            index == Index::Order || is_derived(&cut.first) && (hidden.owner.is_some() || is_whole_group);
        let visible = Visible { rows, hidden: Some(Box::new(hidden)), pinned: None };
        let edited = edit.rows.iter().map(|row| (row.index, &row.subkey));
        (has_form && !visible.hides_any(edited)).then(|| Self { hidden: Some(Box::new(cut)), ..self })
    }
}
