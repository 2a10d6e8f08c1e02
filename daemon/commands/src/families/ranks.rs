//! Reads and removes elements by rank, for all collection types.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::message::rows::{End, Index, Row, Type};

use super::arguments::MultiPop;
use crate::buffer::{Collection, WriteBuffer, over_limit, row_bytes};
use crate::context::timeout;
use crate::family::Request;
use crate::protocol::Reply;

/// The size of a read that costs little more than its round trip.
pub(super) const SMALL_READ_BYTES: u64 = 64 << 10;
/// The most bytes that a command reads at once, where it has a choice.
pub(super) const LARGE_READ_BYTES: u64 = 1 << 20;
/// The most bytes of unchanged elements that a command chooses to write again. They fit into one transaction.
pub(super) const REWRITTEN_BYTES_MAX: u64 = 3 << 20;
const FIRST_WINDOW_ROWS: u64 = 32;
const WINDOW_GROWTH: u64 = 8;
/// A walk reads this many bytes before it skips rows. Unlike a leader's search, they serve all commands of an
/// optimistic transaction.
const UNSKIPPED_BYTES: u64 = 128 << 10;

/// Replies with the number of elements in the request's key.
pub(super) fn len(request: &Request, buffer: &mut WriteBuffer, kind: Type) -> Result<Reply, Reply> {
    Ok(Reply::count(buffer.collection(request.key(1), kind)?.len()))
}

/// The ranks from `first` to `last` inclusive. Negative indexes count from the end.
pub(super) fn between(first: i64, last: i64, len: u64) -> Range<u64> {
    let clamped = |index: i64, offset: i64| match index {
        ..0 => len.saturating_add_signed(index + offset),
        _ => index.unsigned_abs().saturating_add_signed(offset).min(len),
    };
    clamped(first, 0)..clamped(last, 1).max(clamped(first, 0))
}

pub(super) const fn count(ranks: &Range<u64>) -> u64 {
    ranks.end.saturating_sub(ranks.start)
}

/// Up to `limit` of the ranks, after skipping some at one end.
pub(super) fn part(ranks: Range<u64>, from: End, skip: u64, limit: u64) -> Range<u64> {
    let [near, far] = [skip, skip.saturating_add(limit)].map(|distance| distance.min(count(&ranks)));
    match from {
        End::Front => ranks.start + near..ranks.start + far,
        End::Back => ranks.end - far..ranks.end - near,
    }
}

/// The rows of the main index with these ranks, starting with the one nearest to `from`.
pub(super) fn read(collection: &mut Collection<'_>, ranks: Range<u64>, from: End) -> Result<Vec<Row>, Reply> {
    let mut rows = collection.range(collection.kind().main_index(), ranks)?;
    if from == End::Back {
        rows.reverse();
    }
    Ok(rows)
}

/// The number of rows that each element has.
fn copies(kind: Type) -> u64 {
    if kind == Type::SortedSet { 2 } else { 1 }
}

/// Removes the elements that have these rows in the main index.
pub(super) fn remove(collection: &mut Collection<'_>, rows: &[Row]) -> Result<(), Reply> {
    if !rows.is_empty() && rows.len() as u64 == collection.len() {
        collection.clear();
        return Ok(());
    }
    collection.check_edited(rows.len() as u64)?;
    rows.iter().for_each(|row| collection.remove_element(row));
    Ok(())
}

/// Removes up to `limit` elements from one end of a list or sorted set, and returns their rows in that order.
pub(super) fn pop(collection: &mut Collection<'_>, from: End, limit: u64) -> Result<Vec<Row>, Reply> {
    let len = collection.len();
    let ranks = part(0..len, from, 0, limit);
    let is_cut = limit < len && collection.prefers_cut(limit);
    if limit < len && !is_cut {
        collection.check_edited(limit)?;
    }
    let rows = read(collection, ranks.clone(), from)?;
    if is_cut { collection.cut(&ranks) } else { remove(collection, &rows) }.map(|()| rows)
}

/// Pops from the first key that exists, and returns its name and the rows.
pub(super) fn pop_first(
    request: &Request,
    buffer: &mut WriteBuffer,
    kind: Type,
    MultiPop { keys, end, count }: MultiPop,
) -> Result<Option<(Bytes, Vec<Row>)>, Reply> {
    for at in keys {
        let rows = pop(&mut buffer.collection(request.key(at), kind)?, end, count)?;
        if !rows.is_empty() {
            return Ok(Some((request.words[at].clone(), rows)));
        }
    }
    Ok(None)
}

/// One attempt of a blocking pop whose arguments are `key... timeout`.
pub(super) fn try_pop(
    request: &Request,
    buffer: &mut WriteBuffer,
    kind: Type,
    end: End,
) -> Result<Option<(Bytes, Row)>, Reply> {
    let keys = 1..request.words.len() - 1;
    timeout(&request.words[keys.end])?;
    let popped = pop_first(request, buffer, kind, MultiPop { keys, end, count: 1 })?;
    Ok(popped.and_then(|(name, mut rows)| Some((name, rows.pop()?))))
}

/// Reads two ranges of a list or sorted set in the same pass.
fn read_both(collection: &mut Collection<'_>, ranges: [Range<u64>; 2]) -> Result<Vec<Row>, Reply> {
    let [first, second] = ranges.map(|ranks| collection.range(Index::Order, ranks));
    Ok(first?.into_iter().chain(second?).collect())
}

/// Removes ranges from a list or sorted set. They must be in ascending order or empty, and `kept` must cover all other ranks.
///
/// The cost of a large trim does not depend on the number of removed elements. They are cut if the lane allows that.
/// Otherwise, if little remains, the rest is written to a new collection.
pub(super) fn trim(
    collection: &mut Collection<'_>,
    removed: [Range<u64>; 2],
    kept: [Range<u64>; 2],
) -> Result<(), Reply> {
    let kind = collection.kind();
    let [removed_count, kept_count] = [&removed, &kept].map(|ranges| ranges.iter().map(count).sum::<u64>());
    if kept_count > 0 && collection.prefers_cut(removed_count) {
        let [low, high] = removed.each_ref().map(|ranks| collection.prepare_cut(ranks));
        low.and(high)?;
        // Cutting the higher range first leaves the ranks of the lower one unchanged.
        return removed.iter().rev().try_for_each(|ranks| collection.cut(ranks));
    }
    let removal = collection.check_edited(removed_count);
    let is_cheaper = kept_count < removed_count
        && (kept_count == 0 || removed_count > collection.elements_in(SMALL_READ_BYTES))
        && kept_count <= collection.elements_in(REWRITTEN_BYTES_MAX)
        && collection.check_edited(kept_count).is_ok();
    if is_cheaper || removal.is_err() {
        collection.check_edited(kept_count)?;
        let rows = read_both(collection, kept)?;
        // The kept elements may be much larger than the average.
        if removal.is_err() || row_bytes(&rows) * copies(kind) <= REWRITTEN_BYTES_MAX {
            collection.clear();
            rows.into_iter().for_each(|row| restore(collection, row));
            return Ok(());
        }
    }
    let rows = read_both(collection, removed)?;
    remove(collection, &rows)
}

/// Adds the element that had this row in [`Index::Order`].
fn restore(collection: &mut Collection<'_>, row: Row) {
    if collection.kind() == Type::SortedSet {
        let scored = Scored::from_order_row(&row);
        collection
            .insert(Index::Names, Row { subkey: names::subkey(&scored.member), value: scored.name_value() });
    }
    collection.insert(Index::Order, row);
}

/// A search from one end in growing windows, so that an early match costs little and a late one few passes.
pub(super) struct Walk {
    from: End,
    visited: u64,
    /// The visited rows that were not read.
    skipped: u64,
    limit: u64,
    window: u64,
}

impl Walk {
    /// Starts a search of up to `limit` elements. If it `is_complete`, the caller will not stop early.
    pub(super) fn new(
        collection: &Collection<'_>,
        from: End,
        limit: u64,
        is_complete: bool,
    ) -> Result<Self, Reply> {
        let limit = limit.min(collection.len());
        let window = if is_complete {
            limit
        } else if collection.is_fully_read() {
            // A small window cannot cause another read, and a queue usually removes its oldest element.
            1
        } else {
            collection.elements_in(SMALL_READ_BYTES).min(FIRST_WINDOW_ROWS)
        };
        collection.check_read(window).map(|()| Self { from, visited: 0, skipped: 0, limit, window })
    }

    /// Moves towards the next row of a list that has this value. The leader compares the rows in between.
    pub(super) fn skip_to(&mut self, list: &mut Collection<'_>, value: &Bytes) -> Result<(), Reply> {
        let start = self.visited;
        let searched_rows = list.limits().searched_rows;
        while (list.elements_in(UNSKIPPED_BYTES)..self.limit).contains(&self.visited) {
            if self.visited >= searched_rows {
                return Err(over_limit(&format!(
                    "search more than {searched_rows} elements; search from the other end, or shorten the list"
                )));
            }
            let count = list.mismatches(value, self.from, self.visited)?.min(self.limit - self.visited);
            if count == 0 {
                break;
            }
            self.visited += count;
            self.skipped += count;
        }
        // Where matches are frequent, large windows take fewer passes than a search for each.
        if self.visited - start >= list.elements_in(LARGE_READ_BYTES) {
            self.window = 1;
        }
        Ok(())
    }

    /// The next rows of the main index with their ranks, in the order of the search.
    pub(super) fn next(&mut self, collection: &mut Collection<'_>) -> Result<Option<Vec<(u64, Row)>>, Reply> {
        let size =
            self.window.min(self.limit.min(collection.limits().read_rows + self.skipped) - self.visited);
        if size == 0 {
            // The bulk lane may find a match long before the end, so the ordinary lane's refusal must not be final.
            let end = if collection.limits().policy().escalates {
                self.limit.min(self.visited + 1)
            } else {
                self.limit
            };
            return collection.check_read(end - self.skipped).map(|()| None);
        }
        let ranks = part(0..collection.len(), self.from, self.visited, size);
        let rows = read(collection, ranks.clone(), self.from)?;
        self.visited += size;
        self.window = (size * WINDOW_GROWTH).min(collection.elements_in(LARGE_READ_BYTES));
        Ok(Some(match self.from {
            End::Front => ranks.zip(rows).collect(),
            End::Back => ranks.rev().zip(rows).collect(),
        }))
    }
}
