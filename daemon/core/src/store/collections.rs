//! Keys that own ordered rows (docs/internals/collections.md).
//!
//! A collection is an empty record, a row of [`Table::Heads`] under the same key, and any number of rows in
//! [`Table::Rows`]. The head holds the collection's ID, with which the keys of its rows begin.

mod edit;
mod fetch;
mod garbage;

use bytes::Bytes;
use haystack_wire::codec::{Decode as _, Encode as _, Reader, put_varint, varint_len};
use haystack_wire::ids::Slot;
use haystack_wire::message::rows::{Head, Index, Row};
use haystack_wire::slot::slot_of;
use smallvec::SmallVec;

use super::Store;
use super::tables::Table;
use super::tree::{Lookup, Record};

pub(crate) use fetch::{FETCH_BYTES_MAX, FetchBudget};

/// The most bytes that precede the subkey in a row's key: a slot and a varint.
pub(super) const ROW_PREFIX_MAX: usize = 10;
/// Rows that are prefetched together. Their memory must fit the first-level cache.
const PREFETCHED_ROWS: usize = 32;

/// A key of [`Table::Rows`].
pub(super) type RowKey = SmallVec<[u8; 48]>;

/// Identifies a collection's rows, whichever key owns them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CollectionId {
    slot: Slot,
    number: u64,
}

impl CollectionId {
    /// The key of a row: the slot, twice the number plus the index as a varint, and the subkey. Varints sort like their
    /// values, so a collection's rows are adjacent, with [`Index::Names`] first.
    pub(super) fn row_key(self, index: Index, subkey: &[u8]) -> RowKey {
        let (mut prefix, number) = ([0; ROW_PREFIX_MAX], 2 * self.number + index as u64);
        prefix[..2].copy_from_slice(&self.slot.0.to_be_bytes());
        put_varint(&mut &mut prefix[2..], number);
        let mut key = RowKey::from_slice(&prefix[..2 + varint_len(number)]);
        key.extend_from_slice(subkey);
        key
    }

    /// The lowest possible key of the collection's rows. It is also the collection's key in [`Table::Garbage`].
    pub(super) fn first_key(self) -> RowKey {
        self.row_key(Index::Names, &[])
    }

    /// Reverses [`Self::row_key`].
    pub(super) fn split_row_key(key: &[u8]) -> Option<(Self, Index, &[u8])> {
        let mut reader = Reader::new(key);
        let (slot, number) = (Slot(reader.u16("slot").ok()?), reader.varint("collection").ok()?);
        Some((Self { slot, number: number / 2 }, Index::ALL[(number % 2) as usize], reader.rest()))
    }

    /// Whether this key of [`Table::Rows`] belongs to the collection.
    pub(super) fn owns(self, key: &[u8]) -> bool {
        Self::split_row_key(key).is_some_and(|(id, ..)| id == self)
    }
}

/// A row of [`Table::Heads`]. Its value is the number of the ID as a varint, and then the encoded head.
#[derive(Clone, Debug)]
pub(super) struct Collection {
    pub(super) id: CollectionId,
    pub(super) head: Head,
}

impl Collection {
    pub(super) fn decode(row: &Record<'_>) -> Option<Self> {
        let mut reader = Reader::new(row.value);
        let id = CollectionId { slot: slot_of(row.key), number: reader.varint("collection").ok()? };
        Some(Self { id, head: Head::decode(&mut reader).ok()? })
    }

    fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(varint_len(self.id.number) + self.head.encoded_len());
        put_varint(&mut value, self.id.number);
        self.head.encode(&mut value);
        value
    }

    /// The number of rows in both indexes.
    pub(super) const fn rows(&self) -> u64 {
        self.head.names + self.head.order
    }
}

impl Store {
    /// Whether the partition has any collection, or rows of a deleted one.
    pub const fn has_collections(&self) -> bool {
        self.next_collection != 0
    }

    /// How many keys hold collections.
    pub fn collections(&self) -> u64 {
        self.table(Table::Heads).len()
    }

    /// How many rows there are, including those of deleted collections that are not freed yet.
    pub fn collection_rows(&self) -> u64 {
        self.table(Table::Rows).len()
    }

    /// Whether the key holds a collection, even one that has expired and is not freed yet.
    #[inline]
    pub fn is_collection(&self, key: &[u8]) -> bool {
        self.has_collections() && self.table(Table::Heads).get(key).is_some()
    }

    /// The summary of the key's collection. `None` if the key is absent, has expired or holds a string.
    pub fn head(&self, key: &[u8]) -> Option<Head> {
        self.collection(key).filter(|_| !self.is_expired(key)).map(|collection| collection.head)
    }

    /// All rows in one index of the key's collection, in order.
    pub fn rows_of(&self, key: &[u8], index: Index) -> impl Iterator<Item = Row> {
        self.collection(key).into_iter().flat_map(move |collection| {
            let prefix = collection.id.row_key(index, &[]);
            self.table(Table::Rows).iter_from(&prefix).map_while(move |row| {
                Some(Row {
                    subkey: Bytes::copy_from_slice(row.key.strip_prefix(&prefix[..])?),
                    value: row.share(),
                })
            })
        })
    }

    /// The key's collection, even if it has expired.
    pub(super) fn collection(&self, key: &[u8]) -> Option<Collection> {
        Collection::decode(&self.row(Table::Heads, key)?)
    }

    /// Checks that every head belongs to an empty record and counts its rows correctly, and that every row belongs to
    /// exactly one collection or is garbage. Reads all rows, so only tests call it.
    ///
    /// # Errors
    /// The rule that is broken.
    pub fn check_collections(&self) -> Result<(), &'static str> {
        let (mut ids, mut owned) = (Vec::new(), 0);
        for row in self.table(Table::Heads).iter(None) {
            let Collection { id, head } = Collection::decode(&row).ok_or("a head cannot be decoded")?;
            if self.records.get(row.key).is_none_or(|record| !record.value.is_empty()) {
                return Err("a head has no empty record");
            }
            let (mut counts, mut bytes) = ([0; 2], 0);
            for row in self.rows_with_id(id) {
                let (_, index, subkey) =
                    CollectionId::split_row_key(row.key).ok_or("a row has an invalid key")?;
                counts[index as usize] += 1;
                bytes += (subkey.len() + row.value.len()) as u64;
            }
            if (counts, bytes) != ([head.names, head.order], head.bytes) {
                return Err("a head does not match its rows");
            }
            let rank = |id: CollectionId| self.table(Table::Rows).rank(&id.first_key());
            if rank(id) + head.names + head.order != rank(CollectionId { number: id.number + 1, ..id }) {
                return Err("the tree's counts do not match its rows");
            }
            ids.push(id);
            owned += head.names + head.order;
        }
        for id in self.garbage_ids() {
            ids.push(id);
            owned += self.rows_with_id(id).count() as u64;
        }
        ids.sort_unstable();
        if ids.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err("two collections have the same ID");
        }
        if owned == self.collection_rows() { Ok(()) } else { Err("a row has no owner and is not garbage") }
    }

    fn rows_with_id(&self, id: CollectionId) -> impl Iterator<Item = Record<'_>> {
        self.table(Table::Rows).iter_from(&id.first_key()).take_while(move |row| id.owns(row.key))
    }

    fn prefetch_rows(&self, keys: &[RowKey]) {
        if keys.len() > 1 {
            Lookup::prefetch_all(keys.iter().map(|key| self.table(Table::Rows).lookup(key)));
        }
    }

    /// Ends a log entry or a split. A partition without collections and garbage returns to the state, and the snapshot
    /// format, of one that never had any.
    pub(super) fn settle_collections(&mut self) {
        self.freed_at_once = 0;
        if Table::COLLECTIONS.iter().all(|table| self.table(*table).len() == 0) {
            self.next_collection = 0;
        }
    }
}
