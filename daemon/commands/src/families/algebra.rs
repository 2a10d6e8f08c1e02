//! Unions, intersections and differences of sets and sorted sets. A set's members have the score 1.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, score_of};
use haystack_wire::message::rows::{End, Index, Row, Type};

use super::arguments;
use super::ranks::Walk;
use crate::buffer::{Collection, WriteBuffer, costs};
use crate::protocol::{Reply, SYNTAX};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Union,
    Intersection,
    Difference,
}

/// Combines a member's score so far with its weighted score in another source.
pub(super) type Aggregate = fn(f64, f64) -> f64;

pub(super) fn sum(total: f64, score: f64) -> f64 {
    zero_if_nan(total + score)
}

/// Redis defines the sum of opposite infinities, and zero times infinity, as zero.
const fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// An input of an operation.
pub(super) struct Source {
    key: Bytes,
    kind: Type,
    len: u64,
    pub(super) weight: f64,
}

/// Checks the types of the inputs. A set is allowed in place of a sorted set.
pub(super) fn sources(buffer: &mut WriteBuffer, keys: &[Bytes], kind: Type) -> Result<Vec<Source>, Reply> {
    let source = |key: &Bytes| {
        let is_set = buffer.get(key).is_some_and(|entry| entry.kind == Some(Type::Set));
        let kind = if is_set { Type::Set } else { kind };
        Ok(Source { key: key.clone(), kind, len: buffer.collection(key.clone(), kind)?.len(), weight: 1.0 })
    };
    keys.iter().map(source).collect()
}

impl Source {
    fn open<'a>(&self, buffer: &'a mut WriteBuffer) -> Result<Collection<'a>, Reply> {
        buffer.collection(self.key.clone(), self.kind)
    }

    /// The member in a row of the main index, with its weighted score.
    fn decode(&self, row: &Row) -> Scored {
        let Scored { member, score } = match self.kind {
            Type::Set => Scored { member: names::set_member(row), score: 1.0 },
            _ => Scored::from_order_row(row),
        };
        Scored { member, score: zero_if_nan(score * self.weight) }
    }

    fn members(&self, buffer: &mut WriteBuffer) -> Result<Vec<Scored>, Reply> {
        let rows = self.open(buffer)?.all()?;
        buffer.allocate(rows.len() * costs::COMPARED_ELEMENT)?;
        Ok(rows.iter().map(|row| self.decode(row)).collect())
    }

    /// The weighted scores of the members with these subkeys.
    fn probe(&self, buffer: &mut WriteBuffer, subkeys: &[Bytes]) -> Result<Vec<Option<f64>>, Reply> {
        buffer.spend(subkeys.len() as u64, 0)?;
        buffer.allocate(subkeys.len() * size_of::<Option<f64>>())?;
        let mut source = self.open(buffer)?;
        // One range is cheaper to fetch than most of its rows separately.
        let bytes = source.limits().result_bytes as u64 / 8 * 3;
        if self.len <= source.elements_in(bytes).min(source.limits().read_rows).min(2 * subkeys.len() as u64)
        {
            source.range(Index::Names, 0..self.len)?;
        }
        let score = |value: Bytes| self.weight * if self.kind == Type::Set { 1.0 } else { score_of(&value) };
        Ok(subkeys.iter().map(|subkey| source.get(Index::Names, subkey).map(score)).collect())
    }
}

/// Reads from all sources even if one fails, so that their misses are fetched together.
fn read_each<T>(sources: &[Source], read: impl FnMut(&Source) -> Result<T, Reply>) -> Result<Vec<T>, Reply> {
    sources.iter().map(read).collect::<Vec<_>>().into_iter().collect()
}

fn subkeys(members: &[Scored]) -> Vec<Bytes> {
    members.iter().map(|scored| names::subkey(&scored.member)).collect()
}

impl Operation {
    /// The resulting members, in no particular order. There must be at least one source.
    pub(super) fn apply(
        self,
        buffer: &mut WriteBuffer,
        sources: Vec<Source>,
        aggregate: Aggregate,
    ) -> Result<Vec<Scored>, Reply> {
        match self {
            Self::Union => union(buffer, sources, aggregate),
            Self::Intersection => intersection(buffer, sources, aggregate, usize::MAX),
            Self::Difference => difference(buffer, sources),
        }
    }
}

fn union(
    buffer: &mut WriteBuffer,
    mut sources: Vec<Source>,
    aggregate: Aggregate,
) -> Result<Vec<Scored>, Reply> {
    buffer.check_read(sources.iter().map(|source| source.len).sum())?;
    // Redis adds the scores in this order, which affects their rounding.
    sources.sort_by_key(|source| source.len);
    let mut totals = BTreeMap::new();
    read_each(&sources, |source| {
        for Scored { member, score } in source.members(buffer)? {
            totals.entry(member).and_modify(|total| *total = aggregate(*total, score)).or_insert(score);
        }
        Ok(())
    })?;
    Ok(totals.into_iter().map(|(member, score)| Scored { member, score }).collect())
}

/// Looks up the members of the smallest source in the others, until `limit` are found.
fn intersection(
    buffer: &mut WriteBuffer,
    mut sources: Vec<Source>,
    aggregate: Aggregate,
    limit: usize,
) -> Result<Vec<Scored>, Reply> {
    sources.sort_by_key(|source| source.len);
    let smallest = sources.remove(0);
    let mut walk = Walk::new(&smallest.open(buffer)?, End::Front, u64::MAX, limit as u64 >= smallest.len)?;
    let mut found = Vec::new();
    while found.len() < limit
        && let Some(window) = walk.next(&mut smallest.open(buffer)?)?
    {
        buffer.allocate(window.len() * costs::COMPARED_ELEMENT)?;
        let candidates: Vec<Scored> = window.iter().map(|(_, row)| smallest.decode(row)).collect();
        let subkeys = subkeys(&candidates);
        let probes = read_each(&sources, |source| source.probe(buffer, &subkeys))?;
        for (at, Scored { member, score }) in candidates.into_iter().enumerate() {
            let total = probes.iter().try_fold(score, |total, scores| Some(aggregate(total, scores[at]?)));
            found.extend(total.map(|score| Scored { member, score }));
        }
    }
    found.truncate(limit);
    Ok(found)
}

/// Reads the sources that are smaller than the first, and probes the larger ones.
fn difference(buffer: &mut WriteBuffer, mut sources: Vec<Source>) -> Result<Vec<Scored>, Reply> {
    let first = sources.remove(0);
    let members = first.members(buffer)?;
    buffer.allocate(members.len() * costs::COMPARED_ELEMENT)?;
    let subkeys = subkeys(&members);
    let mut remaining: BTreeMap<&Bytes, Scored> = subkeys.iter().zip(members).collect();
    read_each(&sources, |source| {
        if source.len <= first.len {
            for row in source.open(buffer)?.range(Index::Names, 0..source.len)? {
                remaining.remove(&row.subkey);
            }
        } else {
            for (subkey, _) in
                subkeys.iter().zip(source.probe(buffer, &subkeys)?).filter(|(_, score)| score.is_some())
            {
                remaining.remove(subkey);
            }
        }
        Ok(())
    })?;
    Ok(remaining.into_values().collect())
}

/// Parses the `[LIMIT limit]` of `SINTERCARD` and `ZINTERCARD`.
pub(super) fn parse_limit(options: &[Bytes]) -> Result<usize, Reply> {
    let limit = options.chunks(2).try_fold(0, |_, option| match option {
        [name, limit] if name.eq_ignore_ascii_case(b"limit") => {
            arguments::at_least(0, limit, "ERR LIMIT can't be negative")
        }
        _ => Err(SYNTAX),
    })?;
    Ok(limit.try_into().ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX))
}

pub(super) fn count_intersection(
    buffer: &mut WriteBuffer,
    sources: Vec<Source>,
    limit: usize,
) -> Result<Reply, Reply> {
    intersection(buffer, sources, sum, limit).map(|found| Reply::count(found.len()))
}
