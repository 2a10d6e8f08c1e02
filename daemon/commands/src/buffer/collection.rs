//! The interface through which commands use a collection.
//!
//! The write buffer holds only some of the rows. [`Collection::get`] guesses that an unknown row is absent, and the
//! methods that need ranks fail instead. Both record a miss, after which the command runs again with more rows. A
//! command therefore must not panic or loop on inconsistent answers, and should make independent reads before it
//! propagates an error, so that they are fetched together.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::message::rows::{End, Head, Index, Row, Select, Type};

use super::pending::RowChange;
use super::stored::{FACT_OVERHEAD, count_leading};
use super::{Draft, Need, Write, WriteBuffer, costs, key_work};
use crate::protocol::{Limit, Reply};

/// Rows that a leader compares count as work too, so that a transaction with many searches cannot hold its list for long.
const SEARCHED_ROWS_PER_WORK: u64 = 3;
/// Comparing this many bytes in a search counts like copying one.
const SEARCHED_BYTES_PER_BYTE: u64 = 16;
/// Reading this many short rows as one range takes less memory and time than reading one row by its name.
const RANGE_ROWS_PER_NAME: u64 = 2;
const SHORT_ROW_BYTES: u64 = 128;
/// A range is read instead of single rows if at least this many are needed, and at least one in this many of the range.
const DENSE_ROWS_MIN: u64 = 256;
const DENSE_SHARE: u64 = 3;

/// A key that holds a collection of one type, or nothing. The first write creates the collection.
pub(crate) struct Collection<'a> {
    pub(super) buffer: &'a mut WriteBuffer,
    pub(super) key: Bytes,
    pub(super) kind: Type,
}

/// The bytes of the rows' subkeys and values.
pub(crate) fn row_bytes(rows: &[Row]) -> u64 {
    rows.iter().map(|row| (row.subkey.len() + row.value.len()) as u64).sum()
}

impl Collection<'_> {
    pub(super) fn draft(&self) -> Option<&Draft> {
        self.buffer.cells.get(&self.key)?.draft.as_deref()
    }

    pub(crate) fn exists(&self) -> bool {
        self.draft().is_some()
    }

    /// The number of elements.
    pub(crate) fn len(&self) -> u64 {
        self.rows(self.kind.main_index())
    }

    /// The number of rows in an index.
    pub(crate) fn rows(&self, index: Index) -> u64 {
        self.draft().map_or(0, |draft| draft.rows(index))
    }

    /// Whether all stored elements have been read.
    pub(crate) fn is_fully_read(&self) -> bool {
        self.draft()
            .map(|draft| draft.stored.index(self.kind.main_index()))
            .is_none_or(|index| index.known_rows() as u64 == index.len)
    }

    /// The bytes of the rows, without the changes in this buffer.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.draft().map_or(0, |draft| draft.stored.total_bytes)
    }

    /// The collection's head. Its bytes lack the changes in this buffer.
    pub(crate) fn summary(&self) -> Head {
        let [names, order] = Index::ALL.map(|index| self.rows(index));
        let metadata = Bytes::copy_from_slice(self.metadata());
        Head { kind: self.kind, metadata, names, order, bytes: self.stored_bytes() }
    }

    /// The metadata, which is empty at first.
    pub(crate) fn metadata(&self) -> &[u8] {
        self.draft().map_or(&[], |draft| &draft.metadata)
    }

    pub(crate) const fn kind(&self) -> Type {
        self.kind
    }

    /// How many elements of average size a read of this many bytes holds, but at least one.
    pub(crate) fn elements_in(&self, bytes: u64) -> u64 {
        self.draft().map_or(bytes / FACT_OVERHEAD as u64, |draft| draft.stored.elements_in(bytes)).max(1)
    }

    /// The value of a row.
    pub(crate) fn get(&mut self, index: Index, subkey: &Bytes) -> Option<Bytes> {
        let WriteBuffer { cells, misses, work, limits, meter, .. } = &mut *self.buffer;
        *work += key_work(&self.key);
        if *work > limits.work() || meter.is_short() {
            return None;
        }
        let cell = cells.get(&self.key)?;
        if let Some(changed) =
            cell.draft.as_ref().and_then(|draft| draft.pending[index.position()].get(subkey))
        {
            return changed.cloned();
        }
        *work += 1;
        let source = match cell.draft.as_deref() {
            Some(draft @ Draft { origin: Some(origin), .. }) => {
                match draft.stored_row(index, subkey, meter) {
                    Some(known) => return known.cloned(),
                    None => origin,
                }
            }
            _ if cell.is_guess => &self.key,
            _ => return None,
        };
        let need = misses.of(source);
        let before = need.selects.len();
        need.select(Select::Row { index, subkey: subkey.clone() }, 0);
        meter.hold((need.selects.len() - before) * costs::SELECTION);
        None
    }

    /// Interrupts the command unless the rows with these names are known. For many names, this takes far less memory than
    /// prefetching or guessing: an absent key needs no read, and a small collection is read as one range.
    pub(crate) fn require_names<'a>(
        &mut self,
        index: Index,
        names: impl ExactSizeIterator<Item = &'a Bytes>,
    ) -> Result<(), Reply> {
        let Some(draft) = self.draft().filter(|draft| draft.cuts.is_empty()) else { return Ok(()) };
        let stored = Arc::clone(&draft.stored);
        let count = stored.index(index).len;
        let Some(rest) = stored.rest_of(&Select::Range { index, from: End::Front, skip: 0, count }) else {
            return Ok(());
        };
        if count <= RANGE_ROWS_PER_NAME * names.len() as u64 && stored.element_bytes() <= SHORT_ROW_BYTES {
            return Err(self.interrupt([(rest, 0)]));
        }
        let mut result = Ok(());
        for subkey in names.map(|name| names::subkey(name)).filter(|it| stored.index(index).get(it).is_none())
        {
            self.buffer.meter.hold(costs::SELECTION);
            self.buffer.spend(0, 0)?;
            result = Err(self.interrupt([(Select::Row { index, subkey }, 0)]));
        }
        result
    }

    /// Prepares lookups of `count` rows of [`Index::Names`] among these subkeys. If those are a large share of many rows,
    /// it interrupts the command until all are read as one range.
    pub(crate) fn require_dense(&mut self, subkeys: Range<Bytes>, count: u64) -> Result<(), Reply> {
        let index = Index::Names;
        let Some(Draft { stored, .. }) =
            self.draft().filter(|it| it.cuts.is_empty() && count >= DENSE_ROWS_MIN)
        else {
            return Ok(());
        };
        let bounds = [subkeys.start, subkeys.end];
        let [Some(skip), Some(end)] = bounds.each_ref().map(|subkey| stored.index(index).rank(subkey)) else {
            return Err(self.interrupt(bounds.map(|subkey| (Select::Rank { index, subkey }, 0))));
        };
        let rows = end.saturating_sub(skip);
        let rest = stored.rest_of(&Select::Range { index, from: End::Front, skip, count: rows });
        let rest = rest.filter(|_| rows <= DENSE_SHARE * count);
        rest.map_or(Ok(()), |rest| Err(self.interrupt([(rest, 0)])))
    }

    /// All rows of a hash, for a command that ignores the values of its fields. Long values are not read.
    pub(crate) fn fields(&mut self) -> Result<Vec<Row>, Reply> {
        let is_cheaper = |draft: &&Draft| {
            draft.stored.element_bytes() > SHORT_ROW_BYTES + FACT_OVERHEAD as u64
                && draft.pending[Index::Names as usize].changed_rows() == 0
        };
        let may_list = !self.is_fully_read();
        match self.draft().filter(is_cheaper).filter(|_| may_list).map(|draft| draft.stored.fields.clone()) {
            Some(None) => Err(self.interrupt([(Select::Fields, 0)])),
            Some(Some(rows)) if !rows.is_empty() => {
                self.buffer.spend(rows.len() as u64, row_bytes(&rows))?;
                let used = rows.len() * costs::used_row(self.kind, Index::Names);
                self.buffer.allocate(used + costs::joined_names(self.kind, &rows))?;
                Ok(rows.to_vec())
            }
            _ => self.all(),
        }
    }

    /// The value of a row that probably exists. Unlike [`Self::get`], it fails instead of guessing.
    pub(crate) fn known(&mut self, index: Index, subkey: &Bytes) -> Result<Option<Bytes>, Reply> {
        let before = self.buffer.misses.count;
        let value = self.get(index, subkey);
        self.buffer.spend(0, 0)?;
        if self.buffer.misses.count == before { Ok(value) } else { Err(self.buffer.interrupt()) }
    }

    /// The misses of the key that holds the stored rows.
    fn need(&mut self) -> &mut Need {
        let origin = self.draft().and_then(|draft| draft.origin.clone()).unwrap_or_else(|| self.key.clone());
        self.buffer.misses.of(&origin)
    }

    /// Records misses that interrupt the command.
    pub(super) fn interrupt(&mut self, selects: impl IntoIterator<Item = (Select, u32)>) -> Reply {
        let mut selects = Vec::from_iter(selects);
        if let Some(draft) = self.draft().filter(|draft| !draft.cuts.is_empty()) {
            let uncut = |(select, ahead)| draft.uncut(select).into_iter().map(move |select| (select, ahead));
            selects = selects.into_iter().flat_map(uncut).collect();
        }
        let need = self.need();
        let before = need.selects.len();
        selects.into_iter().for_each(|(select, ahead)| need.select(select, ahead));
        self.buffer.misses.count += (need.selects.len() - before) as u64;
        self.buffer.interrupt()
    }

    /// Prepares an index for reads by rank.
    pub(super) fn place(&mut self, index: Index) -> Result<(), Reply> {
        self.buffer.spend(key_work(&self.key), 0)?;
        let WriteBuffer { cells, work, limits, meter, .. } = &mut *self.buffer;
        let Some(draft) = cells.get_mut(&self.key).and_then(|cell| cell.draft.as_deref_mut()) else {
            return Ok(());
        };
        if !meter.has_room(draft.pending[index.position()].unplaced_rows() * costs::PLACED_ROW) {
            return Err(self.buffer.exhausted());
        }
        let unplaced = draft.pending[index.position()].place(draft.stored.index(index), work, limits.work());
        let selects: Vec<_> =
            unplaced.iter().map(|subkey| (Select::Rank { index, subkey: subkey.clone() }, 0)).collect();
        self.buffer.spend(0, 0)?;
        if selects.is_empty() { Ok(()) } else { Err(self.interrupt(selects)) }
    }

    /// The number of rows below a subkey. `ahead` is a hint: the number of rows from there on that will be read next.
    pub(crate) fn rank(&mut self, index: Index, subkey: &Bytes, ahead: u32) -> Result<u64, Reply> {
        let placed = self.place(index);
        let Some(Draft { stored, pending, .. }) = self.draft() else { return Ok(0) };
        match stored.index(index).rank(subkey) {
            Some(rank) => placed.map(|()| pending[index.position()].rank(subkey, rank).min(self.rows(index))),
            None => Err(self.interrupt([(Select::Rank { index, subkey: subkey.clone() }, ahead)])),
        }
    }

    /// Interrupts the command unless a subkey's rank among the stored rows is known.
    pub(crate) fn require_rank(&mut self, index: Index, subkey: &Bytes) -> Result<(), Reply> {
        if self.draft().is_some_and(|draft| draft.stored.index(index).rank(subkey).is_none()) {
            return Err(self.interrupt([(Select::Rank { index, subkey: subkey.clone() }, 0)]));
        }
        Ok(())
    }

    /// The rows with these ranks, in ascending order. Ranks beyond the last row are ignored.
    pub(crate) fn range(&mut self, index: Index, ranks: Range<u64>) -> Result<Vec<Row>, Reply> {
        self.read(index, ranks, 0)
    }

    /// The rows of [`Index::Order`] with these ranks, or only the first of them once those have `bytes`.
    pub(crate) fn range_within(&mut self, ranks: Range<u64>, bytes: u64) -> Result<Vec<Row>, Reply> {
        self.place(Index::Order)?;
        if let Some(Draft { stored, pending, .. }) =
            self.draft().filter(|it| it.stored.read_bytes as u64 >= bytes)
        {
            let first = |count: usize| {
                let ranks = ranks.start..ranks.start + count as u64;
                pending[Index::Order as usize].range(stored.index(Index::Order), &ranks)
            };
            let known = count_leading((ranks.end - ranks.start) as usize, |at| first(at + 1).is_ok());
            if first(known).is_ok_and(|rows| row_bytes(&rows) >= bytes) {
                return self.range(Index::Order, ranks.start..ranks.start + known as u64);
            }
        }
        self.range(Index::Order, ranks)
    }

    /// Adds to the misses of an interrupted command what proves that no row has these subkeys, if that is so.
    pub(crate) fn expect_none(&mut self, index: Index, subkeys: Range<Bytes>) {
        let Some(Draft { stored, .. }) = self.draft().filter(|draft| draft.cuts.is_empty()) else { return };
        // An answer may be cut short, so known ranks must not take the place of the other misses.
        let ranks =
            [subkeys.start, subkeys.end].map(|subkey| stored.rest_of(&Select::Rank { index, subkey }));
        drop(self.interrupt(ranks.into_iter().flatten().map(|select| (select, 0))));
    }

    /// The row with this rank. `ahead` is a hint: the number of following rows that will be read next.
    pub(crate) fn row(&mut self, index: Index, rank: u64, ahead: u32) -> Result<Option<Row>, Reply> {
        Ok(self.read(index, rank..rank + 1, ahead)?.pop())
    }

    fn read(&mut self, index: Index, ranks: Range<u64>, ahead: u32) -> Result<Vec<Row>, Reply> {
        let ranks = ranks.start..ranks.end.min(self.rows(index));
        if ranks.is_empty() {
            return Ok(Vec::new());
        }
        let count = ranks.end - ranks.start;
        self.check_read(count)?;
        self.buffer.meter.allocate(count as usize * costs::used_row(self.kind, index));
        self.buffer.spend(count, 0)?;
        self.place(index)?;
        let Some(Draft { stored, pending, cuts, .. }) = self.draft() else { return Ok(Vec::new()) };
        match pending[index.position()].range(stored.index(index), &ranks) {
            Ok(rows) if rows.len() as u64 == count => {
                self.buffer.meter.allocate(costs::joined_names(self.kind, &rows));
                self.buffer.spend(0, row_bytes(&rows)).map(|()| rows)
            }
            // A wrong guess has this effect, but then the reply is discarded.
            Ok(_) => Err(Limit::Internal.error("ERR the key's rows are inconsistent; delete the key")),
            Err(needed) => {
                let (select, is_walk) = stored.index(index).missing(index, &needed);
                let ahead = ahead.max(is_walk.into());
                if !cuts.is_empty() {
                    return Err(self.interrupt([(select, ahead)]));
                }
                // The optimistic transaction thus waits for its memory, or is refused, before it reads the rows.
                let expected = stored.least_memory(index, &needed);
                self.buffer.check_room(expected)?;
                self.need().select_rest(select, count, ahead);
                Err(self.buffer.interrupt())
            }
        }
    }

    /// How many rows of [`Index::Order`] a search for a value can pass unread, after `skip` rows at one end.
    pub(crate) fn mismatches(&mut self, value: &Bytes, from: End, skip: u64) -> Result<u64, Reply> {
        self.place(Index::Order)?;
        let Some(Draft { stored, pending, .. }) = self.draft() else { return Ok(0) };
        let pending = &pending[Index::Order as usize];
        let known = pending.mismatches(stored.index(Index::Order), value, from, skip);
        let (rows, bytes) = pending.comparison_cost(value);
        let passed = known.unwrap_or(0);
        let compared = passed * stored.element_bytes().min(value.len() as u64);
        self.buffer
            .spend(rows + passed / SEARCHED_ROWS_PER_WORK, bytes + compared / SEARCHED_BYTES_PER_BYTE)?;
        self.buffer.misses.searches += u32::from(known.is_err());
        known.map_err(|skip| self.interrupt([(Select::Search { from, skip, value: value.clone() }, 0)]))
    }

    /// All rows of the type's main index.
    pub(crate) fn all(&mut self) -> Result<Vec<Row>, Reply> {
        self.range(self.kind.main_index(), 0..u64::MAX)
    }

    fn write(&mut self, write: Write) {
        if !self.buffer.is_exhausted() && !self.exists() {
            self.clear();
        }
        self.buffer.apply(&self.key, write);
    }

    fn set(&mut self, index: Index, subkey: Bytes, value: Option<Bytes>, existed: bool) {
        self.write(Write::Row(index, subkey, RowChange { value, existed, beyond: None }));
    }

    /// Adds a row that does not exist.
    pub(crate) fn insert(&mut self, index: Index, Row { subkey, value }: Row) {
        self.set(index, subkey, Some(value), false);
    }

    /// Changes the value of a row that exists.
    pub(crate) fn replace(&mut self, index: Index, Row { subkey, value }: Row) {
        self.set(index, subkey, Some(value), true);
    }

    /// Removes a row that exists. A collection that is empty when the command ends is deleted, unless it is a stream.
    pub(crate) fn remove(&mut self, index: Index, subkey: Bytes) {
        self.set(index, subkey, None, true);
    }

    /// Removes a row if it exists, and returns its value.
    pub(crate) fn take(&mut self, index: Index, subkey: Bytes) -> Option<Bytes> {
        self.get(index, &subkey).inspect(|_| self.remove(index, subkey))
    }

    /// Adds a row to [`Index::Order`] whose subkey lies beyond all rows at this end. Its rank need not be read.
    pub(crate) fn push(&mut self, end: End, Row { subkey, value }: Row) {
        self.write(Write::Row(
            Index::Order,
            subkey,
            RowChange { value: Some(value), existed: false, beyond: Some(end) },
        ));
    }

    pub(crate) fn set_metadata(&mut self, metadata: Bytes) {
        self.write(Write::Metadata(metadata));
    }

    /// Removes all rows in constant time, and keeps the metadata and the expiry.
    pub(crate) fn clear(&mut self) {
        self.buffer.apply(&self.key, Write::Clear(self.kind));
    }
}
