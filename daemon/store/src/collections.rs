//! Keys that own ordered rows (docs/internals/partitions.md#records-and-collections).
//!
//! A collection is an empty record, a row of [`Table::Heads`] under the same key, and any number of rows in
//! [`Table::Rows`]. The head holds the collection's ID, with which the keys of its rows begin.
//!
//! Every edit rewrites the empty record, so versions, locks, deadlines and watches work
//! as for strings. The tables share the records' digest, snapshots and splits, and a split never divides a collection.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | Heads | The user's key | ID, type, metadata, row counts, bytes |
//! | Rows | Slot, ID and index (3 to 6 bytes for the first 500 million collections), then the subkey | Bytes |
//! | Garbage | Slot and ID of a deleted collection | |
//!
//! IDs come from a counter in the partition's state. Rows do not contain the user's key, so a rename moves only the head,
//! even to another slot (`split_tree/displaced.rs`).
//!
//! | Native operation on a collection | Result |
//! |---|---|
//! | Read, watch | An empty value. The watch history records the type, which a watcher gets by repeating the page with `is_typed` |
//! | Put, delete, CAS by version | Replaces the collection |
//! | Increment; test of the value in a CAS or a transaction | Fails |
//! | `Expire`, `Touch` | Keeps the rows. A participant marks its lock, so that the primary partition knows that the key is a collection |
//! | Scan, listing with values | `Refusal::Collection`, so that no old tool omits a collection silently |
//!
//! # Indexes
//!
//! A collection has two *indexes*, each sorted by subkey. `wire/src/layout` defines their bytes for each Redis type, and
//! those formats are permanent. `Names` holds the fields of a hash, and the members of a set or sorted set. Its subkeys
//! begin with a 32-bit hash, which gives scans a numeric cursor. `Order` holds a list by position, a sorted set by score,
//! and a stream by ID. A hash uses it for the deadlines of its [fields](crate::fields).
//!
//! A stream's `Names` holds its consumer groups, consumers and pending entries. They share the stream's version, so a
//! delivery is one edit. Each pending entry has a second row under its consumer, and every count is a difference of two
//! ranks. Deleting a group or a consumer cuts the range of those second rows, and the replicas remove the first ones with
//! them. Backups and dumps hold these rows before the entries, and omit the second rows (`wire/src/layout/part.rs`).

pub(crate) mod edit;
mod fetch;
mod field_deadlines;
mod garbage;
mod hidden;
mod strings;

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::data::{Action, Op};
use haystack_wire::message::rows::{Base, Head, Index, Row};
use haystack_wire::slot::slot_of;

use crate::deadlines::Deadlines;
use crate::fields::Fields;
use crate::layout::{Collection, CollectionId, RowKey};
use crate::rows::Rows;
use crate::tables::Table;
use crate::tree::{Lookup, Record};
use hidden::Visible;

pub use fetch::{FETCH_BYTES_MAX, FetchBudget};
pub(super) use garbage::AT_ONCE_COLLECTIONS_MIN;
pub use strings::LongStrings;

/// Rows that are prefetched together. Their memory must fit the first-level cache.
const PREFETCHED_ROWS: usize = 32;

/// Reads the collections.
#[derive(Clone, Copy, Debug)]
pub struct Collections<'a>(pub(super) &'a Rows);

impl<'a> Collections<'a> {
    /// How many keys hold collections.
    pub fn count(self) -> u64 {
        self.0.table(Table::Heads).len()
    }

    /// How many rows there are, including those of deleted collections that are not freed yet.
    pub fn row_count(self) -> u64 {
        self.0.table(Table::Rows).len()
    }

    /// Whether the key holds a collection, even one that has expired and is not freed yet.
    #[inline]
    pub fn is_collection(self, key: &[u8]) -> bool {
        self.0.row(Table::Heads, key).is_some()
    }

    /// The summary of the key's collection. `None` if the key is absent, has expired or holds a string.
    pub fn head(self, key: &[u8]) -> Option<Head> {
        let collection = self.get(key).filter(|_| !Deadlines(self.0).is_expired(key))?;
        Some(self.visible(&collection).head(Head { order: collection.visible_order(), ..collection.head }))
    }

    fn visible(self, collection: &Collection) -> Visible<'a> {
        Visible::of(self.0.table(Table::Rows), collection)
    }

    /// The key's collection, if it has hidden rows. The cut's part is stored for as long as it has.
    #[inline]
    pub(super) fn hiding(self, key: &[u8]) -> Option<Collection> {
        if self.0.table(Table::Parts).len() == 0 {
            return None;
        }
        self.get(key).filter(|collection| collection.hidden.is_some())
    }

    /// Whether the key's collection has hidden rows. It cannot be locked or frozen until they are freed.
    #[inline]
    pub fn is_hiding(self, key: &[u8]) -> bool {
        self.hiding(key).is_some()
    }

    /// Whether an operation must wait until hidden rows are freed. Their cut would remove what it writes, or would not
    /// find them under their new key.
    #[inline]
    pub(super) fn awaits_cut(self, Op { key, action }: &Op) -> bool {
        match action {
            Action::Edit(edit) => match &edit.base {
                Base::Empty | Base::Deleted => false,
                Base::Own => self.hiding(key).is_some_and(|it| {
                    self.visible(&it).hides_any(edit.rows.iter().map(|row| (row.index, &row.subkey)))
                }),
                Base::Moved(source) | Base::Adopted(source) => self.is_hiding(source),
            },
            // A patch cannot change a collection, but released replicas let it wait, and all must apply a log alike.
            Action::Patch(patch) => {
                self.hiding(key).is_some_and(|it| self.visible(&it).hides_any(patch.encoded_rows()))
            }
            _ => false,
        }
    }

    /// All rows in one index of the key's collection, in order.
    pub fn rows_of(self, key: &[u8], index: Index) -> impl Iterator<Item = Row> {
        self.get(key).into_iter().flat_map(move |collection| {
            let prefix = collection.id.row_key(index, &[]);
            let visible = self.visible(&collection);
            let rows =
                self.0.table(Table::Rows).iter_from(&prefix).filter(move |row| !visible.hides(&row.key));
            rows.map_while(move |row| {
                Some(Row {
                    subkey: Bytes::copy_from_slice(row.key.strip_prefix(&prefix[..])?),
                    value: row.share(),
                })
            })
        })
    }

    /// The key's collection, even if it has expired.
    pub(super) fn get(self, key: &[u8]) -> Option<Collection> {
        Collection::decode(key, self.0.row(Table::Heads, key)?.value)
    }

    /// Checks that every head belongs to an empty record and counts its rows correctly, and that every row belongs to
    /// exactly one collection or is garbage. Reads all rows, so only tests call it.
    ///
    /// # Errors
    /// The rule that is broken.
    pub fn check(self) -> Result<(), &'static str> {
        let mut ids = Vec::new();
        let mut owned = 0;
        let mut displaced = BTreeMap::new();
        for row in self.0.table(Table::Heads).iter(None) {
            let Collection { id, is_displaced, head, hidden, .. } =
                Collection::decode(&row.key, row.value).ok_or("a head cannot be decoded")?;
            if hidden.is_some() && (!self.is_hiding(&row.key) || self.0.row(Table::Locks, &row.key).is_some())
            {
                return Err("a collection with hidden rows is locked, or no part will free them");
            }
            if self.0.records().get(&row.key).is_none_or(|record| !record.value.is_empty()) {
                return Err("a head has no empty record");
            }
            let mut counts = [0; 2];
            let mut bytes = 0;
            for row in self.rows_with_id(id) {
                let (_, index, subkey) =
                    CollectionId::split_row_key(&row.key).ok_or("a row has an invalid key")?;
                counts[index.position()] += 1;
                bytes += (subkey.len() + row.value.len()) as u64;
            }
            if (counts, bytes) != ([head.names, head.order], head.bytes) {
                return Err("a head does not match its rows");
            }
            let rank = |id: CollectionId| self.0.table(Table::Rows).rank(&id.first_key());
            if rank(id) + head.names + head.order != rank(CollectionId { number: id.number + 1, ..id }) {
                return Err("the tree's counts do not match its rows");
            }
            displaced.extend(is_displaced.then(|| (id, slot_of(&row.key))));
            ids.push(id);
            owned += head.names + head.order;
        }
        if displaced != *self.0.table(Table::Rows).tree.displaced() {
            return Err("a split would separate rows from their head");
        }
        for id in self.garbage_ids() {
            ids.push(id);
            owned += self.rows_with_id(id).count() as u64;
        }
        ids.sort_unstable();
        if ids.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err("two collections have the same ID");
        }
        if owned != self.row_count() {
            return Err("a row has no owner and is not garbage");
        }
        Fields(self.0).check()
    }

    fn rows_with_id(self, id: CollectionId) -> impl Iterator<Item = Record<'a>> {
        self.0.table(Table::Rows).iter_from(&id.first_key()).take_while(move |row| id.owns(&row.key))
    }

    fn prefetch_rows(self, keys: &[RowKey]) {
        if keys.len() > 1 {
            Lookup::prefetch_all(keys.iter().map(|key| self.0.table(Table::Rows).lookup(key)));
        }
    }

    /// How many deleted collections still have rows.
    pub fn garbage(self) -> u64 {
        self.0.table(Table::Garbage).len()
    }

    /// Whether a leader should propose ticks that free garbage. While a frozen state needs the rows, freeing would only
    /// move them to its overlay.
    pub fn can_free_garbage(self) -> bool {
        let next = || self.0.table(Table::Garbage).iter(None).next();
        self.garbage() > 0
            && (self.0.limits.is_memory_wanted
                || !self.0.overlays.backups.iter().any(|it| next().is_some_and(|row| it.needs_garbage(&row)))
                    && self.0.overlays.bytes() <= self.0.limits.overlay / 4)
    }

    pub(super) fn garbage_ids(self) -> impl Iterator<Item = CollectionId> {
        self.0
            .table(Table::Garbage)
            .iter(None)
            .filter_map(|row| Some(CollectionId::split_row_key(&row.key)?.0))
    }
}

/// Creates, edits and deletes collections.
#[derive(Debug, Default)]
pub(crate) struct Editor {
    /// The number in the next collection's ID. It is 0 exactly if the tables of collections are empty.
    pub(super) next_number: u64,
    /// The work that the current entry has spent on freeing the small collections that it deletes.
    freed_at_once: u64,
    /// The number of deadlines that edits have given to fields. It is not replicated.
    pub(super) deadlines_set: u64,
}

impl Editor {
    /// The editor for the new half of a split, whose rows are `half`.
    pub(super) fn divide(&mut self, rows: &Rows, half: &Rows) -> Self {
        let mut other = Self { next_number: self.next_number, ..Self::default() };
        self.settle(rows);
        other.settle(half);
        other
    }

    /// Ends a log entry or a split. A partition without collections and garbage returns to the state, and the snapshot
    /// format, of one that never had any.
    pub(super) fn settle(&mut self, rows: &Rows) {
        self.freed_at_once = 0;
        if Table::COLLECTIONS.iter().all(|table| rows.table(*table).len() == 0) {
            self.next_number = 0;
        }
    }
}
