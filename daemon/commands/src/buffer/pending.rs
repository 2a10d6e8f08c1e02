//! The uncommitted changes to one index of a collection, and the ranks that result from them.
//!
//! A *stored rank* counts the rows of the stored version, and a plain rank those after the changes. Converting between
//! them takes the stored rank of each added or removed row. Most commands need no ranks, so a change is *placed* only
//! when one does.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use haystack_wire::message::rows::{End, Row};
use serde::{Deserialize, Serialize};

use super::random;
use super::stored::{StoredIndex, count_leading};

/// How often a draw may hit removed rows before it picks among the remaining rows directly.
const REDRAWS_MAX: usize = 16;
/// Shifting this many items of a queue counts as the work of one row.
const SHIFTS_PER_WORK: u64 = 1024;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RowChange {
    /// The new value, or `None` for a removal.
    pub(super) value: Option<Bytes>,
    /// Whether the row existed before the change.
    pub(super) existed: bool,
    /// Set if the subkey is known to lie beyond this end of the stored rows.
    pub(super) beyond: Option<End>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Pending {
    /// The net change of each row.
    changes: BTreeMap<Bytes, RowChange>,
    /// The number of rows added, less those removed.
    growth: i64,
    /// The rows that were added or removed since the last placing. Before the first, all are unplaced and none is listed.
    unplaced: Option<Vec<Bytes>>,
    /// The placed new rows in order, each with the stored rank of its subkey.
    added: VecDeque<(Bytes, u64)>,
    /// The stored ranks of the placed removals, in order.
    removed: VecDeque<u64>,
}

/// Inserts an item into a sorted queue or removes one, given the result of a search. Returns the work of shifting the
/// other items, or `None` if the item to insert is unknown.
fn set_presence<T>(
    queue: &mut VecDeque<T>,
    found: Result<usize, usize>,
    is_present: bool,
    item: Option<T>,
) -> Option<u64> {
    let (Ok(at) | Err(at)) = found;
    match (found, is_present) {
        (Err(_), true) => queue.insert(at, item?),
        (Ok(_), false) => drop(queue.remove(at)),
        _ => return Some(0),
    }
    Some(at.min(queue.len() - at) as u64 / SHIFTS_PER_WORK)
}

// The subtractions saturate, because changes that follow a wrong guess can contradict the stored rows.
impl Pending {
    pub(super) const fn len(&self, stored: &StoredIndex) -> u64 {
        stored.len.saturating_add_signed(self.growth)
    }

    /// The state of a subkey, if it has changed.
    pub(super) fn get(&self, subkey: &[u8]) -> Option<Option<&Bytes>> {
        self.changes.get(subkey).map(|change| change.value.as_ref())
    }

    /// Returns whether this is the row's first change.
    pub(super) fn set(&mut self, subkey: Bytes, change: RowChange) -> bool {
        if change.existed != change.value.is_some() {
            self.growth += if change.existed { -1 } else { 1 };
            self.unplaced.iter_mut().for_each(|unplaced| unplaced.push(subkey.clone()));
        }
        let before = self.changes.len();
        let first = RowChange { value: None, ..change };
        self.changes.entry(subkey).or_insert(first).value = change.value;
        self.changes.len() > before
    }

    pub(super) fn changed_rows(&self) -> usize {
        self.changes.len()
    }

    /// Upper bounds on the numbers of added and of removed rows.
    pub(super) fn churn(&self) -> [u64; 2] {
        [self.growth, -self.growth]
            .map(|growth| (self.changes.len() as u64).saturating_add_signed(growth) / 2)
    }

    /// Makes what is known of the stored rows describe the rows after the changes. Ranks stay exact, because every added
    /// and removed subkey is known, even where its own rank is not. Returns the bytes of the added rows, and the
    /// number of removed ones.
    pub(super) fn apply_to(&self, stored: &mut StoredIndex) -> (usize, u64) {
        let (added, removed): (Vec<_>, Vec<_>) = self
            .changes
            .iter()
            .filter(|(_, change)| change.existed != change.value.is_some())
            .partition(|(_, change)| change.value.is_some());
        let below =
            |all: &[(&Bytes, &RowChange)], subkey: &Bytes| all.partition_point(|(it, _)| *it < subkey) as u64;
        let renumber =
            |subkey: &Bytes, rank: u64| rank.saturating_sub(below(&removed, subkey)) + below(&added, subkey);
        let placed = added.iter().filter_map(|(subkey, change)| {
            let rank = match change.beyond {
                Some(End::Front) => below(&added, subkey),
                Some(End::Back) => stored.len.saturating_sub(removed.len() as u64) + below(&added, subkey),
                None => renumber(subkey, stored.rank(subkey)?),
            };
            Some((rank, Row { subkey: (*subkey).clone(), value: change.value.clone()? }))
        });
        let placed = placed.collect();
        stored.rewrite(self.len(stored), placed, renumber, |subkey| self.get(subkey));
        let bytes =
            added.iter().map(|(subkey, change)| subkey.len() + change.value.as_ref().map_or(0, Bytes::len));
        (bytes.sum(), removed.len() as u64)
    }

    /// Adapts the changes to stored rows from which those that `is_cut` selects have been removed.
    pub(super) fn rebase(&mut self, is_cut: impl Fn(&Bytes) -> bool) {
        *self = Self { changes: std::mem::take(&mut self.changes), ..Self::default() };
        for (subkey, change) in &mut self.changes {
            change.existed &= !is_cut(subkey);
            if change.existed != change.value.is_some() {
                self.growth += if change.existed { -1 } else { 1 };
            }
        }
    }

    /// The rows to write or remove, in order.
    pub(super) fn net_changes(&self) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
        let effective = self.changes.iter().filter(|(_, change)| change.existed || change.value.is_some());
        effective.map(|(subkey, change)| (subkey, &change.value))
    }

    /// Like [`Self::net_changes`], but frees the changes one by one. Only [`Self::len`] remains valid.
    pub(super) fn take_net_changes(&mut self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        let Self { changes, .. } = std::mem::replace(self, Self { growth: self.growth, ..Self::default() });
        let effective = changes.into_iter().filter(|(_, change)| change.existed || change.value.is_some());
        effective.map(|(subkey, change)| (subkey, change.value))
    }

    /// An upper bound on the number of rows that [`Self::place`] places.
    pub(super) fn unplaced_rows(&self) -> usize {
        self.unplaced.as_ref().map_or(self.changes.len(), Vec::len)
    }

    /// Places all changes whose stored ranks are known, and returns the subkeys of the others. The methods below require
    /// that there are none. It adds to the write buffer's `work`, and stops beyond `work_max`.
    pub(super) fn place(&mut self, stored: &StoredIndex, work: &mut u64, work_max: u64) -> &[Bytes] {
        let mut unplaced = self.unplaced.take().unwrap_or_else(|| {
            let moved = self.changes.iter().filter(|(_, change)| change.existed != change.value.is_some());
            moved.map(|(subkey, _)| subkey.clone()).collect()
        });
        // In this order, the insertions into the queues move few elements.
        unplaced.sort();
        unplaced.retain(|subkey| {
            let cost = if *work > work_max { None } else { self.place_one(stored, subkey) };
            *work += cost.unwrap_or(1);
            cost.is_none()
        });
        self.unplaced.insert(unplaced)
    }

    /// Returns the work done, or `None` if the stored rank is unknown.
    fn place_one(&mut self, stored: &StoredIndex, subkey: &Bytes) -> Option<u64> {
        let RowChange { value, existed, beyond } = &self.changes[subkey];
        let rank = match beyond {
            Some(End::Front) => Some(0),
            Some(End::Back) => Some(stored.len),
            None => stored.rank(subkey),
        };
        if *existed {
            let found = self.removed.binary_search(&rank?);
            set_presence(&mut self.removed, found, value.is_none(), rank)
        } else {
            let found = self.added.binary_search_by(|(added, _)| added.cmp(subkey));
            set_presence(&mut self.added, found, value.is_some(), rank.map(|rank| (subkey.clone(), rank)))
        }
    }

    /// The number of stored rows below a stored rank that are not removed.
    fn survivors_below(&self, stored_rank: u64) -> u64 {
        stored_rank.saturating_sub(self.removed.partition_point(|removed| *removed < stored_rank) as u64)
    }

    /// The stored rank of the surviving stored row that has this many survivors before it.
    fn survivor(&self, before: u64) -> u64 {
        before + count_leading(self.removed.len(), |at| self.removed[at] <= before + at as u64) as u64
    }

    /// The number of new rows below a rank.
    fn added_below(&self, rank: u64) -> usize {
        count_leading(self.added.len(), |at| at as u64 + self.survivors_below(self.added[at].1) < rank)
    }

    /// The rank of a subkey that has this stored rank.
    pub(super) fn rank(&self, subkey: &Bytes, stored_rank: u64) -> u64 {
        self.survivors_below(stored_rank) + self.added.partition_point(|(added, _)| added < subkey) as u64
    }

    /// The rows and bytes that [`Self::mismatches`] compares. Values of another length cost no bytes.
    pub(super) fn comparison_cost(&self, value: &Bytes) -> (u64, u64) {
        let lengths = self.changes.values().filter_map(|change| change.value.as_ref()).map(Bytes::len);
        let bytes = value.len() + lengths.filter(|len| *len == value.len()).sum::<usize>();
        (1 + self.changes.len() as u64, bytes as u64)
    }

    /// A lower bound on the consecutive rows that differ from `value`, after the first `skip` rows at one end.
    ///
    /// # Errors
    /// The number of stored rows at that end after which a search must start.
    pub(super) fn mismatches(
        &self,
        stored: &StoredIndex,
        value: &Bytes,
        from: End,
        skip: u64,
    ) -> Result<u64, u64> {
        let boundary = if from == End::Front { skip } else { self.len(stored).saturating_sub(skip) };
        let below = boundary.saturating_sub(self.added_below(boundary) as u64);
        let next = if from == End::Front { Some(below) } else { below.checked_sub(1) };
        let Some(next) = next.map(|before| self.survivor(before)).filter(|rank| *rank < stored.len) else {
            return Ok(0);
        };
        // The changed rows among the stored ones are passed too, so none of them may match.
        if self.changes.values().any(|change| change.value.as_ref() == Some(value)) {
            return Ok(0);
        }
        match (stored.mismatches(value, next, from), from) {
            (Some(ranks), _) if ranks.is_empty() => Ok(0),
            (Some(ranks), End::Front) => {
                let added = self.added.partition_point(|(_, rank)| *rank <= ranks.end) as u64;
                Ok((self.survivors_below(ranks.end) + added).saturating_sub(boundary))
            }
            (Some(ranks), End::Back) => {
                let added = self.added.partition_point(|(_, rank)| *rank < ranks.start) as u64;
                Ok(boundary.saturating_sub(self.survivors_below(ranks.start) + added))
            }
            (None, End::Front) => Err(next),
            (None, End::Back) => Err(stored.len - 1 - next),
        }
    }

    /// A random row, or its stored rank if the row is unknown. Returns `None` only if the changes are inconsistent.
    pub(super) fn draw(&self, stored: &StoredIndex, mut seed: u64) -> Option<Result<Row, u64>> {
        let survivors = self.survivors_below(stored.len);
        let choice = random(&mut seed, survivors + self.added.len() as u64);
        let (subkey, old) = if let Some(at) = choice.checked_sub(survivors) {
            (&self.added.get(at as usize)?.0, None)
        } else {
            let mut ranks = std::iter::repeat_with(|| random(&mut seed, stored.len)).take(REDRAWS_MAX);
            let rank = ranks.find(|rank| self.removed.binary_search(rank).is_err());
            let rank = rank.unwrap_or_else(|| self.survivor(choice));
            let Some([(_, row)]) = stored.range(&(rank..rank + 1)) else {
                return Some(Err(rank));
            };
            (&row.subkey, Some(&row.value))
        };
        Some(Ok(Row { subkey: subkey.clone(), value: self.get(subkey).unwrap_or(old)?.clone() }))
    }

    /// The new rows among these ranks, and how many surviving stored rows precede their start and their end.
    fn divide(&self, ranks: &Range<u64>) -> (Range<usize>, Range<u64>) {
        let added = self.added_below(ranks.start)..self.added_below(ranks.end);
        let survivors =
            ranks.start.saturating_sub(added.start as u64)..ranks.end.saturating_sub(added.end as u64);
        (added, survivors)
    }

    /// The stored ranks from the first to the last of some survivors.
    fn span(&self, stored: &StoredIndex, survivors: &Range<u64>) -> Range<u64> {
        self.survivor(survivors.start).min(stored.len)..(self.survivor(survivors.end - 1) + 1).min(stored.len)
    }

    /// The stored ranks from the first to the last stored row among these ranks.
    pub(super) fn stored_ranks(&self, stored: &StoredIndex, ranks: &Range<u64>) -> Range<u64> {
        let (_, survivors) = self.divide(ranks);
        if survivors.is_empty() { 0..0 } else { self.span(stored, &survivors) }
    }

    /// The new rows among these ranks, and the replaced rows with these subkeys.
    pub(super) fn written(&self, ranks: &Range<u64>, subkeys: Option<RangeInclusive<&Bytes>>) -> Vec<Row> {
        let added =
            self.added.range(self.divide(ranks).0).filter_map(|(it, _)| self.changes.get_key_value(it));
        let among = subkeys.into_iter().flat_map(|subkeys| self.changes.range::<Bytes, _>(subkeys));
        let written = added.chain(among.filter(|(_, change)| change.existed));
        written
            .filter_map(|(subkey, it)| Some(Row { subkey: subkey.clone(), value: it.value.clone()? }))
            .collect()
    }

    /// The rows with these ranks.
    ///
    /// # Errors
    /// The stored ranks that are needed, if some of their rows are unknown.
    pub(super) fn range(&self, stored: &StoredIndex, ranks: &Range<u64>) -> Result<Vec<Row>, Range<u64>> {
        let (added, survivors) = self.divide(ranks);
        let mut rows = Vec::new();
        let current = |subkey: &Bytes, old: Option<&Bytes>| {
            Some(Row { subkey: subkey.clone(), value: self.get(subkey).unwrap_or(old)?.clone() })
        };
        if !survivors.is_empty() {
            let needed = self.span(stored, &survivors);
            let known = stored.range(&needed).ok_or_else(|| needed.clone())?;
            rows.reserve_exact(added.len() + (survivors.end - survivors.start) as usize);
            // Any number of removed rows may lie between the survivors, so they are not visited.
            let surviving = survivors.filter_map(|at| known.get((self.survivor(at) - needed.start) as usize));
            rows.extend(surviving.filter_map(|(_, row)| current(&row.subkey, Some(&row.value))));
        }
        if !added.is_empty() {
            rows.extend(self.added.range(added).filter_map(|(subkey, _)| current(subkey, None)));
            rows.sort_by(|a, b| a.subkey.cmp(&b.subkey));
        }
        Ok(rows)
    }
}
