//! The frozen collections of a backup.
//!
//! Rows are stored by collection ID, not by key, so the client's position does not say which rows it still needs. A
//! backup therefore saves every changed row, unless it has learned that the row's collection is finished.

use std::borrow::Cow;

use bytes::Bytes;
use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::layout::part::{copied_indexes, copied_prefix, stored_subkey};
use haystack_wire::message::backup::RowPage;
use haystack_wire::message::data::{Expiry, Item, Listed};
use haystack_wire::message::rows::Row;

use super::{Backup, PageBuffer, Received};
use crate::field_rows::{deadline_key, remaining};
use crate::frozen::merged;
use crate::layout::{Collection, CollectionId};
use crate::limits::BYTES_PER_SKIP;
use crate::tables::{Table, Trees};
use crate::tree::{Record, Stored};

impl Backup {
    /// Limits a backup that has just begun to one key, whose state is `item`.
    pub(crate) fn restrict(&mut self, trees: &Trees, key: &[u8], item: Option<Item>) {
        self.pin(trees, key);
        self.only = Some(Vec::from_iter(item.map(|item| Listed { key: Bytes::copy_from_slice(key), item })));
        self.received = Received::All;
    }

    /// About `limit` bytes of the key's frozen rows, if it held a collection.
    pub(crate) fn rows_of(
        &self,
        trees: &Trees,
        key: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Option<RowPage> {
        Some(self.row_page(trees, self.collection(trees, key)?, after, &mut PageBuffer::new(limit)))
    }

    /// Keeps the key's frozen collection until the backup ends, even once the key is acknowledged.
    pub(super) fn pin(&mut self, trees: &Trees, key: &[u8]) {
        let Some(collection) = self.collection(trees, key) else { return };
        if self.pinned_ids.insert(collection.id) {
            self.extra_bytes += (key.len() + size_of::<Collection>()) as u64;
            self.pinned.insert(key.into(), collection);
        }
    }

    /// Whether the client may still read this row of [`Table::Rows`].
    pub(super) fn needs_row(&self, key: &[u8]) -> bool {
        CollectionId::split_row_key(key).is_some_and(|(id, ..)| self.needs(id))
    }

    fn needs(&self, id: CollectionId) -> bool {
        self.pinned_ids.contains(&id) || self.received != Received::All && !self.finished.contains(&id)
    }

    /// Whether the client may still read the collection that this row of [`Table::Garbage`] names.
    pub(crate) fn needs_garbage(&self, garbage: &Record<'_>) -> bool {
        !self.includes(garbage) && self.needs_row(&garbage.key)
    }

    /// Stops saving the rows of the collection `id`, if its row of [`Table::Garbage`] predates the freeze.
    pub(crate) fn skip_old_garbage(&mut self, id: CollectionId, garbage: &Stored<'_>) {
        if self.includes(garbage) && self.needs(id) {
            self.finished.insert(id);
        }
    }

    /// The collection that the key held at the freeze, if the client may still read it.
    pub(super) fn collection(&self, trees: &Trees, key: &[u8]) -> Option<Collection> {
        if self.received.covers(key) {
            return self.pinned.get(key).cloned();
        }
        let live = || trees.table(Table::Heads).get(key).filter(|row| self.includes(row));
        Collection::decode(key, self.heads.main().get(key).or_else(live)?.value)
    }

    /// Reads the rows after the subkey `after`, until the page is full. Always advances by at least one row.
    pub(super) fn row_page(
        &self,
        trees: &Trees,
        collection: Collection,
        after: Option<&[u8]>,
        buffer: &mut PageBuffer,
    ) -> RowPage {
        let Collection { id, head, first_deadline, .. } = collection;
        let kind = head.kind;
        let after = after.map(|subkey| stored_subkey(kind, subkey));
        let indexes = copied_indexes(kind).iter().filter(|index| after.is_none_or(|(of, _)| of <= **index));
        let id_bytes = id.first_key().len();
        let rows_in = |&index| {
            let after = after.filter(|(of, _)| *of == index).map(|(_, subkey)| subkey);
            let [prefix, start] = [None, after].map(|subkey| id.row_key(index, subkey.unwrap_or_default()));
            let saved = self.rows.main().iter_from(&start);
            mutate!(self, BackupRowsUnfrozen => let saved = self.rows.main().iter_at(self.rows.main().len()));
            merged(saved, trees.table(Table::Rows).iter_from(&start))
                .take_while(move |row| row.key.starts_with(&prefix))
                .skip_while(move |row| Some(&row.key[id_bytes..]) == after)
                // The rows that parts omit are the last of their index.
                .map_while(move |row| Some((copied_prefix(kind, index, &row.key[id_bytes..])?, row)))
        };
        let mut rows = indexes.flat_map(rows_in).peekable();
        buffer.spent += head.metadata.len();
        let mut page =
            RowPage { kind, metadata: head.metadata, rows: Vec::new(), deadlines: Vec::new(), next: None };
        while let Some((mark, row)) = rows.next() {
            let subkey = &row.key[id_bytes..];
            let subkey =
                &*if mark.is_empty() { Cow::Borrowed(subkey) } else { Cow::Owned([mark, subkey].concat()) };
            buffer.spent += BYTES_PER_SKIP;
            if self.includes(&row) || mutated!(self, BackupRowsUnfrozen) {
                // The collection's ID is not counted, so that a restored cluster divides its dump into the same parts.
                buffer.spent += subkey.len() + row.value.len();
                let subkey = buffer.copy(subkey);
                if let Some(expiry) = first_deadline.and_then(|_| self.field_expiry(trees, id, &subkey)) {
                    buffer.spent += subkey.len() + size_of::<Expiry>();
                    page.deadlines.push((subkey.clone(), expiry));
                }
                page.rows.push(Row { subkey, value: buffer.value(&row) });
            }
            if buffer.is_full() {
                page.next = rows.peek().map(|_| Bytes::copy_from_slice(subkey));
                break;
            }
        }
        page
    }

    /// The expiry that a field of a hash had at the freeze, if any.
    fn field_expiry(&self, trees: &Trees, id: CollectionId, subkey: &[u8]) -> Option<Expiry> {
        let key = deadline_key(id, subkey);
        let live = || trees.table(Table::Rows).get(&key).filter(|row| self.includes(row));
        self.rows.main().get(&key).or_else(live).map(|row| remaining(row.value, self.time))
    }
}

/// The ID in a row of [`Table::Heads`].
pub(super) fn id_of(key: &[u8], head: &Stored<'_>) -> Option<CollectionId> {
    Collection::decode(key, head.value).map(|collection| collection.id)
}
