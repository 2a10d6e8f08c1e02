//! Reads the selected rows of collections, within a budget.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::LogIndex;
use haystack_wire::layout::hash;
use haystack_wire::message::data::{Observed, Wanted};
use haystack_wire::message::fetch::{Pinning, Selector};
use haystack_wire::message::rows::{End, Excerpt, Found, Index, Row, RowState, Select, Selection, Type};

use super::{Collections, PREFETCHED_ROWS, Visible};
use crate::field_rows::{deadline_key, remaining};
use crate::layout::{Collection, RowKey};
use crate::tables::Table;
use crate::tree::Record;

/// The most bytes of rows in one answer, unless its first row is larger.
pub const FETCH_BYTES_MAX: usize = 1 << 20;
/// The most bytes that one answer reads ahead.
const AHEAD_BYTES_MAX: usize = 256 << 10;
/// A row counts for at least this many bytes, so an answer has at most 16,384 rows.
const ROW_BYTES_MIN: usize = 64;
/// The most bytes that encoding adds to a row, even if the row is the only one of its [`Found`].
const FRAMING_BYTES: usize = 20;
/// A preview returns a whole collection up to this many rows and bytes.
const PREVIEW_ROWS_MAX: u64 = 128;
const PREVIEW_BYTES_MAX: u64 = 16 << 10;
/// A read from the back visits blocks of this many rows, each in ascending order.
const BLOCK_ROWS: u64 = 128;
/// A search is charged this many bytes per row, so one answer passes at most 65,536 rows.
const SEARCHED_ROW_BYTES: usize = 16;
/// Comparing this many bytes is charged like returning one.
const COMPARED_BYTES_PER_BYTE: usize = 16;

/// Limits the rows of one answer.
#[derive(Debug)]
pub struct FetchBudget {
    limit: usize,
    /// The limit for the answer's first row.
    first_limit: usize,
    /// The bytes charged so far.
    pub spent: usize,
    /// Whether a required row was left out.
    pub is_exceeded: bool,
    /// The bytes of the first row that was left out.
    pub refused: usize,
}

impl FetchBudget {
    /// A budget for an answer in which `room` bytes are left for excerpts.
    pub fn new(room: usize) -> Self {
        Self { limit: room.min(FETCH_BYTES_MAX), first_limit: room, spent: 0, is_exceeded: false, refused: 0 }
    }

    /// Charges a row if it fits. No further row fits after one that did not.
    pub(super) fn charge(&mut self, bytes: usize) -> bool {
        let spent = self.spent + (bytes + FRAMING_BYTES).max(ROW_BYTES_MIN);
        self.is_exceeded |= spent > if self.spent == 0 { self.first_limit } else { self.limit };
        if !self.is_exceeded {
            self.spent = spent;
        } else if self.refused == 0 {
            self.refused = bytes;
        }
        !self.is_exceeded
    }
}

/// Consecutive rows, as in [`Select::Range`].
#[derive(Clone, Copy)]
struct Span {
    index: Index,
    from: End,
    skip: u64,
    count: u64,
}

/// An excerpt that is being filled.
struct Reading<'a> {
    rows: Visible<'a>,
    key: u32,
    collection: Collection,
    /// For each index, the rank of its first row among the rows of all collections.
    starts: [Option<u64>; 2],
    found: Vec<Found>,
    /// The time from which the deadlines of fields are measured.
    time: u64,
}

impl Reading<'_> {
    fn start(&mut self, index: Index) -> u64 {
        *self.starts[index.position()]
            .get_or_insert_with(|| self.rows.rank(&self.collection.id.row_key(index, &[])))
    }

    /// Whether the index holds deadlines, which clients see in another form than the stored one.
    const fn has_deadlines(&self, index: Index) -> bool {
        self.collection.first_deadline.is_some() && !matches!(index, Index::Names)
    }

    const fn indexes(&self) -> [Index; 2] {
        if self.has_deadlines(Index::Deadlines) { Type::Hash.indexes() } else { Index::ALL }
    }

    fn row_key(&self, index: Index, subkey: &[u8]) -> RowKey {
        let id = self.collection.id;
        if self.has_deadlines(index) { deadline_key(id, subkey) } else { id.row_key(index, subkey) }
    }

    fn deadline_value(&self, stored: &[u8]) -> Bytes {
        hash::deadline_value(remaining(stored, self.time)).unwrap_or_default()
    }

    /// Reads one row, and returns whether it exists.
    fn row(&mut self, index: Index, subkey: &Bytes, budget: &mut FetchBudget) -> bool {
        let row = self.rows.get(&self.row_key(index, subkey));
        if budget.charge(subkey.len() + row.map_or(0, |row| row.value.len())) {
            let is_deadline = self.has_deadlines(index);
            let value = row.map(|row| if is_deadline { self.deadline_value(row.value) } else { row.share() });
            self.found.push(Found::Row(RowState { index, subkey: subkey.clone(), value }));
        }
        row.is_some()
    }

    /// Reads what a selection requires, and passes on the spans to read ahead.
    fn select(&mut self, selection: &Selection, budget: &mut FetchBudget, mut ahead: impl FnMut(Span)) {
        let further = selection.ahead.into();
        match selection.select {
            Select::Row { index, ref subkey } => {
                // Most commands that write a field need its deadline too, which would cost them another round.
                if self.row(index, subkey, budget)
                    && index == Index::Names
                    && self.has_deadlines(Index::Deadlines)
                {
                    self.row(Index::Deadlines, subkey, budget);
                }
            }
            Select::Rank { index, ref subkey } => {
                if budget.charge(subkey.len()) {
                    let rank = self.rows.rank(&self.row_key(index, subkey)) - self.start(index);
                    self.found.push(Found::Rank { index, subkey: subkey.clone(), rank });
                    ahead(Span { index, from: End::Front, skip: rank, count: further });
                }
            }
            Select::Range { index, from, skip, count } => {
                self.read(Span { index, from, skip, count }, budget);
                ahead(Span { index, from, skip: skip.saturating_add(count), count: further });
            }
            Select::Search { from, skip, ref value } => self.search(from, skip, value, budget),
            Select::Fields => {
                let rows = self.fields(budget).unwrap_or_default();
                self.found.push(Found::Fields(rows));
            }
            Select::Preview => {
                let head = &self.collection.head;
                let rows = self.collection.rows();
                if rows <= PREVIEW_ROWS_MAX && head.bytes <= PREVIEW_BYTES_MAX && head.kind != Type::Stream {
                    for index in self.indexes() {
                        ahead(Span { index, from: End::Front, skip: 0, count: head.rows(index) });
                    }
                } else if head.kind == Type::List {
                    for from in [End::Front, End::Back] {
                        ahead(Span { index: Index::Order, from, skip: 0, count: further });
                    }
                }
            }
        }
    }

    /// All rows of a hash without their values, if they fit. The client reads the whole rows otherwise, so none is required.
    fn fields(&mut self, budget: &mut FetchBudget) -> Option<Vec<Row>> {
        let count = self.collection.head.names as usize;
        let mut own = FetchBudget::new(budget.limit.saturating_sub(budget.spent));
        let prefix = self.collection.id.first_key().len();
        let start = self.start(Index::Names);
        let mut packed = BytesMut::new();
        let mut copy = |bytes: &[u8]| {
            packed.extend_from_slice(bytes);
            packed.split().freeze()
        };
        let field = |row: Record<'_>| {
            let parts = [row.key.get(prefix..)?, hash::without_value(row.value)];
            let [subkey, value] =
                own.charge(parts[0].len() + parts[1].len()).then(|| parts.map(&mut copy))?;
            Some(Row { subkey, value })
        };
        let rows = self.rows.iter_at(start).take(count).map(field).collect();
        // Rows that were visited in vain count too, so that the work of one answer stays bounded.
        budget.spent += own.spent;
        rows
    }

    /// Compares blocks of rows until one has the value or the budget is spent.
    fn search(&mut self, from: End, skip: u64, value: &Bytes, budget: &mut FetchBudget) {
        let index = Index::Order;
        let rest = self.collection.head.rows(index).saturating_sub(skip);
        // The answer repeats the value.
        if rest == 0 || !budget.charge(value.len()) {
            return;
        }
        let start = self.start(index);
        let mut count = 0;
        let mut is_found = false;
        while !is_found && count < rest {
            let len = BLOCK_ROWS.min(rest - count);
            let first = if from == End::Front { skip + count } else { rest - count - len };
            let block = (0..len).zip(self.rows.iter_at(start + first));
            let candidates: Vec<_> = block.filter(|(_, row)| row.value.len() == value.len()).collect();
            let compared = candidates.len() * value.len();
            if !budget.charge(len as usize * SEARCHED_ROW_BYTES + compared / COMPARED_BYTES_PER_BYTE) {
                break;
            }
            let matches = candidates.into_iter().filter(|(_, row)| row.value == value);
            let nearest = matches.map(|(at, _)| if from == End::Front { at } else { len - 1 - at }).min();
            count += nearest.unwrap_or(len);
            is_found = nearest.is_some();
        }
        if count > 0 {
            let first = if from == End::Front { skip } else { rest - count };
            self.found.push(Found::Mismatches { value: value.clone(), first, count });
        }
        if is_found {
            self.read(Span { index, from, skip: skip + count, count: 1 }, budget);
        }
    }

    fn read(&mut self, Span { index, from, skip, count }: Span, budget: &mut FetchBudget) {
        let rest = self.collection.head.rows(index).saturating_sub(skip);
        let count = count.min(rest);
        if count == 0 || budget.is_exceeded {
            return;
        }
        let start = self.start(index);
        let rows = &self.rows;
        let surcharge = rows.surcharge(index);
        let ascending = |first: u64, count: u64| rows.iter_at(start + first).take(count as usize);
        let fits = |row: &Record<'_>| budget.charge(row.size() + surcharge);
        let (first, records) = match from {
            End::Front => (skip, ascending(skip, count).take_while(fits).collect()),
            End::Back => {
                let descending = (0..count).step_by(BLOCK_ROWS as usize).flat_map(|done| {
                    let len = BLOCK_ROWS.min(count - done);
                    ascending(rest - done - len, len).collect::<Vec<_>>().into_iter().rev()
                });
                let mut records: Vec<_> = descending.take_while(fits).collect();
                records.reverse();
                (rest - records.len() as u64, records)
            }
        };
        if !records.is_empty() {
            let mut rows = to_rows(&records, self.row_key(index, &[]).len());
            if self.has_deadlines(index) {
                rows.iter_mut().for_each(|row| row.value = self.deadline_value(&row.value));
            }
            self.found.push(Found::Rows { index, first, rows });
        }
    }
}

/// Copies records without the first `prefix` bytes of their keys. Small rows share one allocation.
fn to_rows(records: &[Record<'_>], prefix: usize) -> Vec<Row> {
    let mut packed =
        BytesMut::with_capacity(records.iter().map(|row| row.packed_size().max(row.key.len())).sum());
    let mut own = |bytes: &[u8]| {
        packed.extend_from_slice(bytes);
        if bytes.is_empty() { Bytes::new() } else { packed.split().freeze() }
    };
    let row = |record: &Record<'_>| Row {
        subkey: own(record.key.get(prefix..).unwrap_or_default()),
        value: if record.packed_size() == 0 { record.share() } else { own(record.value) },
    };
    records.iter().map(row).collect()
}

/// The pinned versions that the selections ask for, by the positions of their keys.
fn pinned_versions(selections: &[Selector]) -> BTreeMap<u32, LogIndex> {
    let pinned = selections.iter().filter_map(|selector| {
        let Selector::Pin(key, Pinning::AsOf(index)) = *selector else { return None };
        Some((key, index))
    });
    pinned.collect()
}

impl Collections<'_> {
    /// An excerpt of each collection among `keys`, whose states are `observed`. A pinned state replaces the current one.
    /// The deadlines of fields are measured from `time`.
    pub fn excerpts(
        self,
        keys: &[Wanted],
        observed: &mut [Observed],
        selections: &[Selector],
        time: u64,
        budget: &mut FetchBudget,
    ) -> Vec<Excerpt> {
        let mut readings = Vec::new();
        let pins = &self.0.overlays.pins;
        let versions = if pins.is_empty() { BTreeMap::new() } else { pinned_versions(selections) };
        for (key, (wanted, observed)) in (0..).zip(keys.iter().zip(observed)) {
            let table = self.0.table(Table::Rows);
            let pinned = versions.get(&key).and_then(|index| pins.get(table, &wanted.key, *index));
            let (rows, mut collection) = if let Some((item, collection, rows)) = pinned {
                *observed = Observed::Present(item.clone());
                (Visible::pinned(table, rows), collection.clone())
            } else if matches!(observed, Observed::Present(item) if item.value.is_empty())
                && let Some(mut collection) = self.get(&wanted.key)
            {
                let rows = self.visible(&collection);
                collection.head = rows.head(collection.head);
                (rows, collection)
            } else {
                continue;
            };
            collection.head.order = collection.visible_order();
            budget.first_limit =
                budget.first_limit.saturating_sub(FRAMING_BYTES + collection.head.encoded_len());
            readings.push(Reading { rows, key, collection, starts: [None; 2], found: Vec::new(), time });
        }
        budget.limit = budget.limit.min(budget.first_limit);
        let ahead = self.read_required(&mut readings, selections, budget);
        if !budget.is_exceeded {
            let mut rest = FetchBudget::new(AHEAD_BYTES_MAX.min(budget.limit.saturating_sub(budget.spent)));
            ahead.into_iter().for_each(|(at, span)| readings[at].read(span, &mut rest));
            budget.spent += rest.spent;
        }
        let excerpt = |Reading { key, collection, found, .. }| Excerpt { key, head: collection.head, found };
        readings.into_iter().map(excerpt).collect()
    }

    /// Returns the spans to read ahead, each with the position of its reading.
    fn read_required(
        self,
        readings: &mut [Reading<'_>],
        selections: &[Selector],
        budget: &mut FetchBudget,
    ) -> Vec<(usize, Span)> {
        let position = |readings: &[Reading<'_>], key| readings.binary_search_by_key(&key, |it| it.key).ok();
        let mut ahead = Vec::new();
        for selections in selections.chunks(PREFETCHED_ROWS) {
            let selections = selections.iter().filter_map(Selector::rows);
            let keys = selections.clone().filter_map(|selection| match &selection.select {
                Select::Row { index, subkey } | Select::Rank { index, subkey } => {
                    Some(readings[position(readings, selection.key)?].collection.id.row_key(*index, subkey))
                }
                _ => None,
            });
            self.prefetch_rows(&keys.collect::<Vec<_>>());
            for selection in selections {
                if let Some(at) = position(readings, selection.key) {
                    readings[at].select(selection, budget, |span| {
                        ahead.extend((span.count > 0).then_some((at, span)))
                    });
                }
            }
            if budget.is_exceeded {
                break;
            }
        }
        ahead
    }
}
