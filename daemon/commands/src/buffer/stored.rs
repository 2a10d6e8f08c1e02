//! What the gateway has read of one version of a collection.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::layout::hash::{deadline_value, expiry_of};
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::rows::{Base, Edit, End, Excerpt, Found, Index, Row, RowState, Select, Type};
use serde::{Deserialize, Serialize};

use super::costs;
use super::removal::Removal;

/// The bytes that a row or rank counts for, in addition to its subkey and value.
pub(super) const FACT_OVERHEAD: usize = 32;

/// The rows that have been read from one version of a collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The collection's type.
    pub kind: Type,
    pub(super) metadata: Bytes,
    /// The bytes of all rows, including those that were not read.
    pub(super) total_bytes: u64,
    /// The bytes that were read.
    pub read_bytes: usize,
    indexes: [StoredIndex; 2],
    /// The result of [`Select::Fields`].
    pub(super) fields: Option<Arc<Vec<Row>>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredIndex {
    pub(super) len: u64,
    /// Rows with their ranks, in order. There may be unread rows between them.
    rows: Vec<(u64, Row)>,
    /// Subkeys that were read without their ranks.
    values: BTreeMap<Bytes, Option<Bytes>>,
    /// Subkeys whose ranks were read without their values.
    ranks: BTreeMap<Bytes, u64>,
    /// For each value that was searched for, the ranks that do not have it. The ranges are in order, and do not touch.
    mismatches: BTreeMap<Bytes, Vec<Range<u64>>>,
}

fn bytes_of(rows: &[Row]) -> usize {
    rows.iter().map(|row| FACT_OVERHEAD + row.subkey.len() + row.value.len()).sum()
}

impl From<Excerpt> for Stored {
    fn from(Excerpt { head, found, .. }: Excerpt) -> Self {
        let mut indexes =
            Index::ALL.map(|index| StoredIndex { len: head.rows(index), ..StoredIndex::default() });
        let mut read_bytes = 0;
        let mut fields = None;
        for fact in found {
            match fact {
                Found::Row(RowState { index, subkey, value }) => {
                    read_bytes += FACT_OVERHEAD + subkey.len() + value.as_ref().map_or(0, Bytes::len);
                    indexes[index.position()].values.insert(subkey, value);
                }
                Found::Rank { index, subkey, rank } => {
                    read_bytes += FACT_OVERHEAD + subkey.len();
                    indexes[index.position()].ranks.insert(subkey, rank);
                }
                Found::Mismatches { value, first, count } => {
                    read_bytes += FACT_OVERHEAD + value.len();
                    indexes[Index::Order as usize]
                        .add_mismatches(value, std::iter::once(first..first + count));
                }
                Found::Rows { index, first, rows } => {
                    read_bytes += bytes_of(&rows);
                    indexes[index.position()].rows.extend((first..).zip(rows));
                }
                Found::Fields(rows) => {
                    read_bytes += bytes_of(&rows);
                    fields = Some(Arc::new(rows));
                }
            }
        }
        indexes.iter_mut().for_each(|index| sort(&mut index.rows));
        Self {
            kind: head.kind,
            metadata: head.metadata,
            total_bytes: head.bytes,
            read_bytes,
            indexes,
            fields,
        }
    }
}

impl Stored {
    pub(super) fn empty(kind: Type) -> Self {
        let indexes = Default::default();
        Self { kind, metadata: Bytes::new(), total_bytes: 0, read_bytes: 0, indexes, fields: None }
    }

    pub(super) const fn index(&self, index: Index) -> &StoredIndex {
        &self.indexes[index.position()]
    }

    /// Adds another read of the same version.
    pub fn merge(&mut self, other: Self) {
        self.read_bytes += other.read_bytes;
        self.fields = self.fields.take().or(other.fields);
        for (own, other) in self.indexes.iter_mut().zip(other.indexes) {
            own.values.extend(other.values);
            own.ranks.extend(other.ranks);
            other.mismatches.into_iter().for_each(|(value, ranges)| own.add_mismatches(value, ranges));
            // A long range arrives in many parts, each of which follows nearly all known rows.
            if let Some((first, _)) = other.rows.first() {
                let mut tail = own.rows.split_off(own.rows.partition_point(|(rank, _)| rank < first));
                tail.extend(other.rows);
                sort(&mut tail);
                own.rows.append(&mut tail);
            }
        }
    }

    /// The number of rows, absences and ranks that are known.
    pub(super) fn facts(&self) -> usize {
        self.indexes.iter().map(|it| it.rows.len() + it.values.len() + it.ranks.len()).sum()
    }

    /// How many elements of average size a read of this many bytes holds.
    pub fn elements_in(&self, bytes: u64) -> u64 {
        bytes / self.element_bytes()
    }

    /// What a read of an element of average size counts for.
    pub fn element_bytes(&self) -> u64 {
        self.total_bytes / self.index(self.kind.main_index()).len.max(1) + FACT_OVERHEAD as u64
    }

    /// The number of rows in an index, and how many of them were read with their ranks.
    pub const fn progress(&self, index: Index) -> (u64, u64) {
        (self.index(index).len, self.index(index).known_rows() as u64)
    }

    /// A lower bound on the memory that reading the unknown rows among these ranks will add.
    pub(super) fn least_memory(&self, index: Index, ranks: &Range<u64>) -> usize {
        let own = self.index(index);
        let count = ranks.end - ranks.start;
        // Some rows may be far longer than others, so the bytes are known only for all of them.
        let bytes = match self.kind {
            _ if count < own.len => 0,
            Type::SortedSet => self.total_bytes / 3,
            _ if self.indexes.iter().map(|it| it.len).sum::<u64>() > own.len => 0,
            _ => self.total_bytes,
        };
        let unknown = count as usize - own.known(ranks).len();
        unknown * (FACT_OVERHEAD + costs::STORED_ROW) + (bytes as usize).saturating_sub(self.read_bytes)
    }

    /// The part of a read that is still unanswered. Previews and searches have none, since they may end anywhere.
    pub fn rest_of(&self, select: &Select) -> Option<Select> {
        match *select {
            Select::Row { index, ref subkey } => {
                self.index(index).get(subkey).is_none().then(|| select.clone())
            }
            Select::Rank { index, ref subkey } => {
                self.index(index).rank(subkey).is_none().then(|| select.clone())
            }
            Select::Range { index, from, skip, count } => {
                let stored = self.index(index);
                let [near, far] = [skip, skip.saturating_add(count)].map(|distance| distance.min(stored.len));
                let ranks = if from == End::Front { near..far } else { stored.len - far..stored.len - near };
                // Reading from the front lets each answer be appended.
                let Range { start, end } = stored.range(&ranks).is_none().then(|| stored.unknown(&ranks))?;
                Some(Select::Range { index, from: End::Front, skip: start, count: end - start })
            }
            Select::Fields => self.fields.is_none().then_some(Select::Fields),
            Select::Preview | Select::Search { .. } => None,
        }
    }

    /// The distance from an end of the first row after `skip` others that is not yet compared with `value`. `None` if a
    /// match or the other end comes first.
    pub fn unsearched(&self, value: &Bytes, from: End, mut skip: u64) -> Option<u64> {
        let order = self.index(Index::Order);
        while skip < order.len {
            let rank = if from == End::Front { skip } else { order.len - 1 - skip };
            match order.mismatches(value, rank, from) {
                None => return Some(skip),
                Some(ranks) if ranks.is_empty() => break,
                Some(ranks) => skip = if from == End::Front { ranks.end } else { order.len - ranks.start },
            }
        }
        None
    }

    /// What is known of the rows that a cut leaves.
    pub(super) fn without(&self, removal: &Removal) -> Self {
        let [names, order] = &self.indexes;
        let names = if removal.names > 0 { names.without_names(removal) } else { names.clone() };
        let remaining = order.without_range(removal);
        let total_bytes =
            u128::from(self.total_bytes) * u128::from(remaining.len) / u128::from(order.len.max(1));
        let metadata = self.metadata.clone();
        let indexes = [names, remaining];
        Self { metadata, total_bytes: total_bytes as u64, indexes, fields: None, ..*self }
    }

    /// Changes one index. `apply` returns the added bytes and the removed rows, which are taken to be of average size.
    pub(super) fn change(&mut self, index: Index, apply: impl FnOnce(&mut StoredIndex) -> (usize, u64)) {
        let rows: u64 = self.indexes.iter().map(|it| it.len).sum();
        let (bytes, removed) = apply(&mut self.indexes[index.position()]);
        self.total_bytes =
            self.total_bytes.saturating_sub(self.total_bytes / rows.max(1) * removed) + bytes as u64;
        self.read_bytes += bytes;
        // No replica can list the fields of the changed version yet, so commands must read whole rows.
        self.fields = Some(Arc::default());
    }

    /// Whether the collection is a hash with fields that expire.
    pub fn has_deadlines(&self) -> bool {
        self.kind == Type::Hash && self.index(Index::Deadlines).len > 0
    }

    /// Replaces each known expiry of a hash's fields.
    pub fn map_expiries(&mut self, map: impl Fn(Expiry) -> Expiry) {
        let StoredIndex { rows, values, .. } = &mut self.indexes[Index::Deadlines.position()];
        for value in rows.iter_mut().map(|(_, row)| &mut row.value).chain(values.values_mut().flatten()) {
            *value = deadline_value(map(expiry_of(Some(value)))).unwrap_or_default();
        }
    }

    /// The element of a list that has `skip` others between itself and an end, if it was read.
    pub fn list_element(&self, end: End, skip: u64) -> Option<&Bytes> {
        let order = (self.kind == Type::List).then(|| self.index(Index::Order))?;
        let rank = if end == End::Front { skip } else { order.len.checked_sub(skip + 1)? };
        order.known(&(rank..rank + 1)).first().map(|(_, row)| &row.value)
    }

    /// For a sorted set, the rows of [`Index::Names`] that belong to the known rows of [`Index::Order`].
    pub(super) fn implied_names(&self) -> BTreeMap<Bytes, Bytes> {
        let members = self.index(Index::Order).rows.iter().map(|(_, row)| Scored::from_order_row(row));
        members.map(|scored| (names::subkey(&scored.member), scored.name_value())).collect()
    }

    /// Whether an edit may leave the collection larger. It must remove only rows that exist.
    pub fn may_grow_by(&self, edit: &Edit) -> bool {
        let mut added = edit.metadata.len();
        let mut removed = self.metadata.len();
        for RowState { index, subkey, value } in &edit.rows {
            let bytes = |value: &Bytes| FACT_OVERHEAD + subkey.len() + value.len();
            added += value.as_ref().map_or(0, bytes);
            removed += match self.index(*index).get(subkey).flatten() {
                Some(old) => bytes(old),
                None if value.is_none() => bytes(&Bytes::new()),
                None => 0,
            };
        }
        edit.base != Base::Own || edit.kind != self.kind || added > removed
    }

    /// Whether `select` asks for one row, which is known not to exist.
    pub fn lacks(&self, select: &Select) -> bool {
        matches!(select, Select::Row { index, subkey } if self.index(*index).get(subkey) == Some(None))
    }
}

/// The number of leading positions below `len` for which `holds` is true. It must be false for all later positions.
pub(super) fn count_leading(len: usize, holds: impl Fn(usize) -> bool) -> usize {
    let mut low = 0;
    let mut high = len;
    while low < high {
        let middle = low.midpoint(high);
        if holds(middle) { low = middle + 1 } else { high = middle }
    }
    low
}

fn sort(rows: &mut Vec<(u64, Row)>) {
    rows.sort_by_key(|(rank, _)| *rank);
    rows.dedup_by_key(|(rank, _)| *rank);
}

impl StoredIndex {
    /// Moves the facts to another version with `len` rows. `changed` gives the new state of a subkey, if it has one.
    pub(super) fn rewrite<'a>(
        &mut self,
        len: u64,
        mut added: Vec<(u64, Row)>,
        renumber: impl Fn(&Bytes, u64) -> u64,
        changed: impl Fn(&Bytes) -> Option<Option<&'a Bytes>>,
    ) {
        self.len = len;
        self.rows.retain_mut(|(rank, row)| {
            *rank = renumber(&row.subkey, *rank);
            changed(&row.subkey).is_none_or(|new| new.inspect(|new| row.value.clone_from(new)).is_some())
        });
        self.rows.append(&mut added);
        sort(&mut self.rows);
        self.ranks.iter_mut().for_each(|(subkey, rank)| *rank = renumber(subkey, *rank));
        for (subkey, value) in &mut self.values {
            if let Some(new) = changed(subkey) {
                *value = new.cloned();
            }
        }
        self.mismatches.clear();
    }

    fn without_range(&self, removal: &Removal) -> Self {
        let rows = self.rows.iter().filter(|(rank, _)| !removal.ranks.contains(rank));
        let value = |(subkey, value): (&Bytes, &Option<Bytes>)| {
            (subkey.clone(), value.clone().filter(|_| !removal.covers(subkey)))
        };
        let mut remaining = Self {
            len: removal.renumber(self.len),
            rows: rows.map(|(rank, row)| (removal.renumber(*rank), row.clone())).collect(),
            values: self.values.iter().map(value).collect(),
            ranks: self
                .ranks
                .iter()
                .map(|(subkey, rank)| (subkey.clone(), removal.renumber(*rank)))
                .collect(),
            mismatches: BTreeMap::new(),
        };
        for (value, ranges) in &self.mismatches {
            let ranges = ranges.iter().map(|it| removal.renumber(it.start)..removal.renumber(it.end));
            remaining.add_mismatches(value.clone(), ranges.filter(|range| !range.is_empty()));
        }
        remaining
    }

    /// The names that a cut leaves. Their ranks are lost unless all names are known.
    fn without_names(&self, removal: &Removal) -> Self {
        let rows = self.rows.iter().map(|(_, row)| row);
        if self.rows.len() as u64 == self.len {
            let kept = rows.filter(|row| !removal.covers_name(&row.subkey, &row.value));
            let rows: Vec<_> = (0..).zip(kept.cloned()).collect();
            return Self { len: rows.len() as u64, rows, ..Self::default() };
        }
        let known = self.values.iter().map(|(subkey, value)| (subkey, value.as_ref()));
        let values = known.chain(rows.map(|row| (&row.subkey, Some(&row.value)))).map(|(subkey, value)| {
            (subkey.clone(), value.filter(|value| !removal.covers_name(subkey, value)).cloned())
        });
        Self { len: self.len.saturating_sub(removal.names), values: values.collect(), ..Self::default() }
    }

    fn add_mismatches(&mut self, value: Bytes, new: impl IntoIterator<Item = Range<u64>>) {
        let ranges = self.mismatches.entry(value).or_default();
        ranges.extend(new);
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
    }

    /// The ranks around `rank` that are known to differ from `value`, as far as a search from this end can pass them. The
    /// range is empty if that row matches.
    pub(super) fn mismatches(&self, value: &Bytes, rank: u64, from: End) -> Option<Range<u64>> {
        let searched = self.mismatches.get(value).and_then(|ranges| {
            ranges.get(ranges.partition_point(|range| range.end <= rank)).filter(|range| range.start <= rank)
        });
        if searched.is_some() {
            return searched.cloned();
        }
        // Rows that were read need no leader to compare them, which would cost a pass.
        let at = self.rows.binary_search_by_key(&rank, |(rank, _)| *rank).ok()?;
        let differs = |((own, row), distance): &(&(u64, Row), u64)| {
            own.abs_diff(rank) == *distance && row.value != value
        };
        Some(match from {
            End::Front => rank..rank + self.rows[at..].iter().zip(0..).take_while(differs).count() as u64,
            End::Back => {
                let count = self.rows[..=at].iter().rev().zip(0..).take_while(differs).count();
                rank + 1 - count as u64..rank + 1
            }
        })
    }

    /// The rank and the value of a subkey, if it is a row that was read or lies between two adjacent ones.
    fn locate(&self, subkey: &[u8]) -> Option<(u64, Option<&Bytes>)> {
        match self.rows.binary_search_by(|(_, row)| row.subkey[..].cmp(subkey)) {
            Ok(at) => Some((self.rows[at].0, Some(&self.rows[at].1.value))),
            Err(at) => {
                let lowest = self.rows[..at].last().map_or(0, |(rank, _)| rank + 1);
                (lowest == self.rows.get(at).map_or(self.len, |(rank, _)| *rank)).then_some((lowest, None))
            }
        }
    }

    /// The state of a subkey, if it is known.
    pub(super) fn get(&self, subkey: &[u8]) -> Option<Option<&Bytes>> {
        let known = self.values.get(subkey).map(Option::as_ref).or_else(|| Some(self.locate(subkey)?.1));
        known.or_else(|| {
            // No row lies between two subkeys of equal rank.
            let (_, below) = self.ranks.range::<[u8], _>((Unbounded, Included(subkey))).next_back()?;
            let (_, above) = self.ranks.range::<[u8], _>((Excluded(subkey), Unbounded)).next()?;
            (below == above).then_some(None)
        })
    }

    /// The number of rows below a subkey, if it is known.
    pub(super) fn rank(&self, subkey: &[u8]) -> Option<u64> {
        self.ranks.get(subkey).copied().or_else(|| Some(self.locate(subkey)?.0))
    }

    /// The number of rows that were read with their ranks.
    pub(super) const fn known_rows(&self) -> usize {
        self.rows.len()
    }

    fn known(&self, ranks: &Range<u64>) -> &[(u64, Row)] {
        let [start, end] =
            [ranks.start, ranks.end].map(|bound| self.rows.partition_point(|(rank, _)| *rank < bound));
        &self.rows[start..end]
    }

    /// The rows with these ranks, if all are known.
    pub(super) fn range(&self, ranks: &Range<u64>) -> Option<&[(u64, Row)]> {
        let known = self.known(ranks);
        (known.len() as u64 == ranks.end - ranks.start).then_some(known)
    }

    /// The ranks from the first to the last unknown row of an incomplete range.
    fn unknown(&self, ranks: &Range<u64>) -> Range<u64> {
        let known = self.known(ranks);
        let start =
            ranks.start + count_leading(known.len(), |at| known[at].0 == ranks.start + at as u64) as u64;
        let end = ranks.end
            - count_leading(known.len(), |at| known[known.len() - 1 - at].0 == ranks.end - 1 - at as u64)
                as u64;
        start..end
    }

    /// The read that completes a range, and whether it continues a walk from an end or from known rows. Only such a read
    /// benefits from reading ahead.
    pub(super) fn missing(&self, index: Index, ranks: &Range<u64>) -> (Select, bool) {
        let Range { start, end } = self.unknown(ranks);
        let follows = start == 0 || !self.known(&(start - 1..start)).is_empty();
        let precedes = end == self.len || !self.known(&(end..end + 1)).is_empty();
        let (from, skip) =
            if precedes && !follows { (End::Back, self.len - end) } else { (End::Front, start) };
        (Select::Range { index, from, skip, count: end - start }, follows || precedes)
    }
}
