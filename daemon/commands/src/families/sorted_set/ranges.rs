//! The commands on a range of a sorted set. Bounds are first converted to ranks, so that only the result is read.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::sorted_set::{Scored, sortable};
use haystack_wire::message::rows::{End, Index, Type};

use super::members::{self, open};
use crate::buffer::{Collection, WriteBuffer};
use crate::context::integer;
use crate::families::ranks;
use crate::family::Request;
use crate::float::parse_double_leniently;
use crate::protocol::{Reply, SYNTAX, lowercase};

/// The rows that are read together with the rank of a range's start. This saves a pass if the range is short.
const AHEAD_ROWS: u32 = 16;
/// The members that a search by rank compares in each pass.
const PROBES: u64 = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// A place between two members.
enum Cut {
    End(End),
    /// Before the members that have at least this [`sortable`] score.
    Score(u64),
    Member {
        member: Bytes,
        is_after: bool,
    },
}

impl Cut {
    fn parse_score(word: &[u8], is_max: bool) -> Result<Self, Reply> {
        let (number, is_after) = word.strip_prefix(b"(").map_or((word, is_max), |number| (number, !is_max));
        let score = parse_double_leniently(number).ok_or(Reply::error("ERR min or max is not a float"))?;
        Ok(match (score, is_after) {
            (f64::NEG_INFINITY, false) => Self::End(End::Front),
            (f64::INFINITY, true) => Self::End(End::Back),
            _ => Self::Score(sortable(score) + u64::from(is_after)),
        })
    }

    fn parse_member(word: &Bytes, is_max: bool) -> Result<Self, Reply> {
        match word[..] {
            [b'-'] => Ok(Self::End(End::Front)),
            [b'+'] => Ok(Self::End(End::Back)),
            [b'[', ..] => Ok(Self::Member { member: word.slice(1..), is_after: is_max }),
            [b'(', ..] => Ok(Self::Member { member: word.slice(1..), is_after: !is_max }),
            _ => Err(Reply::error("ERR min or max not valid string range item")),
        }
    }

    /// The number of members before the cut.
    fn rank(&self, set: &mut Collection<'_>, ahead: u32) -> Result<u64, Reply> {
        let subkey = match self {
            Self::End(End::Front) if ahead == 0 => return Ok(0),
            Self::End(End::Front) => Vec::new(),
            Self::End(End::Back) => return Ok(set.len()),
            Self::Score(score) => score.to_be_bytes().to_vec(),
            Self::Member { member, is_after } => {
                let ends = members_at(set, &[0, set.len().saturating_sub(1)])?;
                let Some(score) = ends.first().map(|first| first.score) else { return Ok(0) };
                if ends.iter().any(|end| end.score != score) {
                    return count_leading(set, |other| other < member || *is_after && other == member);
                }
                let mut subkey = Vec::from(Scored { member: member.clone(), score }.order_row().subkey);
                subkey.extend(is_after.then_some(0));
                subkey
            }
        };
        set.rank(Index::Order, &subkey.into(), ahead)
    }
}

/// Reads the members with these ranks in one pass.
fn members_at(set: &mut Collection<'_>, ranks: &[u64]) -> Result<Vec<Scored>, Reply> {
    let rows: Vec<_> = ranks.iter().filter_map(|rank| set.row(Index::Order, *rank, 0).transpose()).collect();
    rows.into_iter().map(|row| Ok(Scored::from_order_row(&row?))).collect()
}

/// The number of leading members for which `holds` is true. This finds a member's place if the scores differ but rise with
/// the members, which works in Redis too.
fn count_leading(set: &mut Collection<'_>, holds: impl Fn(&Bytes) -> bool) -> Result<u64, Reply> {
    let probes = set.elements_in(ranks::SMALL_READ_BYTES).clamp(2, PROBES);
    let mut unknown = 0..set.len();
    while !unknown.is_empty() {
        let probed: Vec<u64> =
            unknown.clone().step_by(ranks::count(&unknown).div_ceil(probes) as usize).collect();
        let leading = members_at(set, &probed)?.iter().take_while(|scored| holds(&scored.member)).count();
        unknown.start = probed[..leading].last().map_or(unknown.start, |rank| rank + 1);
        unknown.end = probed.get(leading).copied().unwrap_or(unknown.end);
    }
    Ok(unknown.start)
}

enum Bounds {
    Indexes(i64, i64),
    Cuts(Cut, Cut),
}

impl Bounds {
    /// Parses the first two words, which give the bounds as seen from one end.
    fn parse(words: &[Bytes], by: By, from: End) -> Result<Self, Reply> {
        let (min, max) = if from == End::Front { (&words[0], &words[1]) } else { (&words[1], &words[0]) };
        Ok(match by {
            By::Rank if from == End::Front => Self::Indexes(integer(min)?, integer(max)?),
            By::Rank => Self::Indexes(-1 - integer(min)?, -1 - integer(max)?),
            By::Score => Self::Cuts(Cut::parse_score(min, false)?, Cut::parse_score(max, true)?),
            By::Lex => Self::Cuts(Cut::parse_member(min, false)?, Cut::parse_member(max, true)?),
        })
    }

    fn ranks(&self, set: &mut Collection<'_>, ahead: u32) -> Result<Range<u64>, Reply> {
        match self {
            Self::Indexes(first, last) => Ok(ranks::between(*first, *last, set.len())),
            Self::Cuts(min, max) => {
                let start = min.rank(set, ahead);
                let end = max.rank(set, 0);
                let start = start?;
                Ok(start..end?.max(start))
            }
        }
    }
}

/// The arguments of `ZRANGE` and its variants.
struct Query {
    bounds: Bounds,
    from: End,
    offset: u64,
    limit: u64,
    has_scores: bool,
}

impl Query {
    /// Parses the words after the key. A `form` is given if the command's name implies it.
    fn parse(words: &[Bytes], form: Option<(By, End)>, is_stored: bool) -> Result<Self, Reply> {
        let (mut by, mut from) = form.unzip();
        let mut rest = &words[2..];
        let mut offset = 0;
        let mut limit = -1;
        let mut has_scores = false;
        while let [option, tail @ ..] = rest {
            rest = tail;
            match (&*lowercase(option), tail) {
                (b"withscores", _) if !is_stored => has_scores = true,
                (b"limit", [first, count, tail @ ..]) => {
                    offset = integer(first)?;
                    limit = integer(count)?;
                    rest = tail;
                }
                (b"rev", _) if from.is_none() => from = Some(End::Back),
                (b"byscore", _) if by.is_none() => by = Some(By::Score),
                (b"bylex", _) if by.is_none() => by = Some(By::Lex),
                _ => return Err(SYNTAX),
            }
        }
        let by = by.unwrap_or(By::Rank);
        let from = from.unwrap_or(End::Front);
        match by {
            By::Rank if limit != -1 => {
                return Err(Reply::error(
                    "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
                ));
            }
            By::Lex if has_scores => {
                return Err(Reply::error(
                    "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
                ));
            }
            By::Rank => offset = 0,
            By::Score | By::Lex => {}
        }
        // A negative offset skips all members, and a negative limit allows all.
        let [offset, limit] = [offset, limit].map(|number| u64::try_from(number).unwrap_or(u64::MAX));
        Ok(Self { bounds: Bounds::parse(words, by, from)?, from, offset, limit, has_scores })
    }

    fn ranks(&self, set: &mut Collection<'_>) -> Result<Range<u64>, Reply> {
        let starts_at_min = self.from == End::Front && self.offset == 0;
        let ahead = if starts_at_min { self.limit.min(AHEAD_ROWS.into()) as u32 } else { 0 };
        Ok(ranks::part(self.bounds.ranks(set, ahead)?, self.from, self.offset, self.limit))
    }

    fn answer(&self, set: &mut Collection<'_>) -> Result<Reply, Reply> {
        let ranks = self.ranks(set)?;
        let rows = ranks::read(set, ranks, self.from)?;
        Ok(members::listing(rows.iter().map(Scored::from_order_row), self.has_scores))
    }
}

pub(super) fn zrange(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Query::parse(&request.words[2..], None, false)?.answer(&mut open(request, buffer)?)
}

pub(super) fn list(request: &Request, buffer: &mut WriteBuffer, by: By, from: End) -> Result<Reply, Reply> {
    Query::parse(&request.words[2..], Some((by, from)), false)?.answer(&mut open(request, buffer)?)
}

pub(super) fn zrangestore(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let query = Query::parse(&request.words[3..], None, true)?;
    let mut source = buffer.collection(request.key(2), Type::SortedSet)?;
    let ranks = query.ranks(&mut source)?;
    source.check_edited(ranks::count(&ranks))?;
    let rows = source.range(Index::Order, ranks)?;
    members::store(buffer, request.key(1), rows.iter().map(Scored::from_order_row).collect())
}

pub(super) fn count(request: &Request, buffer: &mut WriteBuffer, by: By) -> Result<Reply, Reply> {
    let bounds = Bounds::parse(&request.words[2..], by, End::Front)?;
    Ok(Reply::count(ranks::count(&bounds.ranks(&mut open(request, buffer)?, 0)?)))
}

pub(super) fn remove(request: &Request, buffer: &mut WriteBuffer, by: By) -> Result<Reply, Reply> {
    let bounds = Bounds::parse(&request.words[2..], by, End::Front)?;
    let mut set = open(request, buffer)?;
    let removed = bounds.ranks(&mut set, AHEAD_ROWS)?;
    let count = ranks::count(&removed);
    let kept = [0..removed.start, removed.end..set.len()];
    ranks::trim(&mut set, [removed, 0..0], kept).map(|()| Reply::count(count))
}
