//! Runs a search. The cells of its shape are first converted to ranks, so that only their members are read.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, sortable};
use haystack_wire::message::rows::{End, Index, Row, Select, Type};

use super::query::{self, Options, Order};
use super::shape::Shape;
use super::{cell, nearest, position};
use crate::buffer::{Collection, Need, WriteBuffer, costs};
use crate::families::ranks;
use crate::families::sorted_set::members;
use crate::family::Request;
use crate::protocol::{Reply, SYNTAX, echoed};

/// With `ANY`, a search reads at least this many members at first, and then ever more.
const FIRST_WINDOW_ROWS: u64 = 32;
const WINDOW_GROWTH: u64 = 4;

/// A member within the shape.
struct Match {
    scored: Scored,
    meters: f64,
}

/// The subkeys in [`Index::Order`] at which each searched range starts and ends.
fn bounds(shape: &Shape) -> impl Iterator<Item = [Bytes; 2]> {
    let subkey = |score| Bytes::copy_from_slice(&sortable(score).to_be_bytes());
    shape.scores().into_iter().map(move |scores| [scores.start, scores.end].map(subkey))
}

/// Selects all of a small index. For a large one, it selects what the first pass would miss.
pub(super) fn prefetch(words: &[Bytes], need: &mut Need) {
    need.select(Select::Preview, 1);
    // The cells around a member are unknown until its row is read, so parsing stops there.
    let parsed = query::parse(words, &mut |member| {
        need.select(Select::Row { index: Index::Names, subkey: names::subkey(member) }, 0);
        Err(SYNTAX)
    });
    for subkey in parsed.iter().flat_map(|(shape, _)| bounds(shape)).flatten() {
        need.select(Select::Rank { index: Index::Order, subkey }, 0);
    }
}

/// The ranks of the members in each searched range. All misses are recorded before one interrupts the command.
fn candidates(set: &mut Collection<'_>, shape: &Shape) -> Result<Vec<Range<u64>>, Reply> {
    let ranks = Vec::from_iter(bounds(shape).map(|ends| ends.map(|end| set.rank(Index::Order, &end, 0))));
    ranks.into_iter().map(|[start, end]| Ok(start?..end?)).collect()
}

/// Reads the first `count` of the ranks in one pass, and removes them from the ranges.
fn read_next(
    set: &mut Collection<'_>,
    ranges: &mut [Range<u64>],
    mut count: u64,
) -> Result<Vec<Vec<Row>>, Reply> {
    let parts = Vec::from_iter(ranges.iter_mut().map(|ranks| {
        let part = ranks::part(ranks.clone(), End::Front, 0, count);
        ranks.start = part.end;
        count -= ranks::count(&part);
        set.range(Index::Order, part)
    }));
    parts.into_iter().collect()
}

/// The first `limit` members within the shape, in the order of its cells.
fn find(buffer: &mut WriteBuffer, key: &Bytes, shape: &Shape, limit: u64) -> Result<Vec<Match>, Reply> {
    let mut ranges = candidates(&mut buffer.collection(key.clone(), Type::SortedSet)?, shape)?;
    let total: u64 = ranges.iter().map(ranks::count).sum();
    let mut matches = Vec::new();
    let mut read = 0;
    let mut window = limit.max(FIRST_WINDOW_ROWS);
    while read < total && (matches.len() as u64) < limit {
        // Refuse only if the search cannot end within the limit on rows.
        let least = (limit - matches.len() as u64).min(total - read);
        buffer.check_read(read + least)?;
        let count = window.min(total.min(buffer.limits.read_rows) - read);
        let rows = read_next(&mut buffer.collection(key.clone(), Type::SortedSet)?, &mut ranges, count)?;
        buffer.allocate(count as usize * costs::COMPARED_ELEMENT)?;
        buffer.spend(0, count * shape.tested_bytes())?;
        let within = rows.iter().flatten().map(Scored::from_order_row).filter_map(|scored| {
            shape.distance_within(cell::position(scored.score)).map(|meters| Match { scored, meters })
        });
        matches.extend(within.take((limit - matches.len() as u64) as usize));
        read += count;
        window = window.saturating_mul(WINDOW_GROWTH);
    }
    Ok(matches)
}

fn describe(Match { scored, meters }: Match, shape: &Shape, options: &Options) -> Reply {
    let member = Reply::Bulk(scored.member);
    if !options.has_details() {
        return member;
    }
    let details = [
        options.has_distance.then(|| shape.unit.reply(meters)),
        options.has_hash.then_some(Reply::Integer(scored.score as i64)),
        options.has_position.then(|| cell::position(scored.score).reply()),
    ];
    Reply::Array(std::iter::once(member).chain(details.into_iter().flatten()).collect())
}

pub(super) fn search(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let key = request.key(query::source(&request.words));
    let mut set = buffer.collection(key.clone(), Type::SortedSet)?;
    let (shape, options) = query::parse(&request.words, &mut |member| match position(&mut set, member) {
        None if set.exists() => Err(Reply::error(format!("ERR member {} does not exist", echoed(member)))),
        found => Ok(found),
    })?;
    let count = options.count.unwrap_or(u64::MAX);
    let mut matches = find(buffer, &key, &shape, if options.is_any { count } else { u64::MAX })?;
    if let Some(order) = options.order {
        let sign = if order == Order::NearestFirst { 1.0 } else { -1.0 };
        nearest::keep_lowest(&mut matches, count as usize, |found| sign * found.meters);
    }
    if let Some(at) = options.destination {
        let stored = matches.into_iter().map(|Match { scored, meters }| match options.stores_distances {
            true => Scored { score: meters / shape.unit.meters, ..scored },
            false => scored,
        });
        return members::store(buffer, request.key(at), stored.collect());
    }
    // A member, its three details and two coordinates are the most that one result holds.
    let nested = if options.has_details() { 6 } else { 0 };
    buffer.allocate(matches.len() * nested * costs::REPLY_ELEMENT)?;
    Ok(Reply::Array(matches.into_iter().map(|found| describe(found, &shape, &options)).collect()))
}
