//! `ZADD` and `ZINCRBY`.

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, score_of};
use haystack_wire::message::rows::Index;

use super::members;
use crate::buffer::WriteBuffer;
use crate::event_classes::SORTED_SET;
use crate::family::Request;
use crate::float::parse_double;
use crate::protocol::{Reply, SYNTAX, lowercase};

/// The options of `ZADD`, by their names in Redis.
#[derive(Default)]
pub(in crate::families) struct Flags {
    pub(in crate::families) nx: bool,
    pub(in crate::families) xx: bool,
    gt: bool,
    lt: bool,
    pub(in crate::families) ch: bool,
    incr: bool,
}

impl Flags {
    /// Reads the options at the start of the words, and returns the pairs of score and member that follow.
    fn parse<'a>(&mut self, mut words: &'a [Bytes]) -> Result<&'a [[Bytes; 2]], Reply> {
        while let [word, rest @ ..] = words {
            match &*lowercase(word) {
                b"nx" => self.nx = true,
                b"xx" => self.xx = true,
                b"gt" => self.gt = true,
                b"lt" => self.lt = true,
                b"ch" => self.ch = true,
                b"incr" => self.incr = true,
                _ => break,
            }
            words = rest;
        }
        let (pairs @ [_, ..], []) = words.as_chunks() else { return Err(SYNTAX) };
        if self.nx && self.xx {
            Err(Reply::error("ERR XX and NX options at the same time are not compatible"))
        } else if self.nx && (self.gt || self.lt) || self.gt && self.lt {
            Err(Reply::error("ERR GT, LT, and/or NX options at the same time are not compatible"))
        } else if self.incr && pairs.len() > 1 {
            Err(Reply::error("ERR INCR option supports a single increment-element pair"))
        } else {
            Ok(pairs)
        }
    }

    /// A member's new score, or `None` if the options skip the member.
    fn new_score(&self, old: Option<f64>, given: f64) -> Result<Option<f64>, Reply> {
        let Some(old) = old else { return Ok((!self.xx).then_some(given)) };
        let new = if self.incr { old + given } else { given };
        if self.nx || self.gt && new <= old || self.lt && new >= old {
            Ok(None)
        } else if new.is_nan() {
            Err(Reply::error("ERR resulting score is not a number (NaN)"))
        } else {
            Ok(Some(new))
        }
    }
}

/// Whether the options of a `ZADD` return or compare stored scores.
pub(super) fn uses_old_scores(words: &[Bytes]) -> bool {
    let mut flags = Flags::default();
    flags.parse(&words[2..]).is_ok() && (flags.incr || flags.gt || flags.lt)
}

fn add(request: &Request, buffer: &mut WriteBuffer, mut flags: Flags) -> Result<Reply, Reply> {
    let pairs = flags.parse(&request.words[2..])?;
    let scores: Option<Vec<f64>> = pairs.iter().map(|[score, _]| parse_double(score)).collect();
    let scores = scores.ok_or(Reply::error("ERR value is not a valid float"))?;
    put_all(request, buffer, &flags, pairs.iter().map(|[_, member]| member).zip(scores))
}

/// Gives members of the request's first key these scores, as far as the flags allow, and replies as `ZADD` does.
pub(in crate::families) fn put_all<'a>(
    request: &Request,
    buffer: &mut WriteBuffer,
    flags: &Flags,
    scores: impl Iterator<Item = (&'a Bytes, f64)>,
) -> Result<Reply, Reply> {
    let mut set = members::open(request, buffer)?;
    let mut count = 0;
    let mut new = None;
    for (member, given) in scores {
        let subkey = names::subkey(member);
        let old = set.get(Index::Names, &subkey).map(|value| score_of(&value));
        // Only an increment can fail here. It has a single member, so nothing has changed yet.
        new = flags.new_score(old, given)?;
        if let Some(score) = new.filter(|_| new != old) {
            members::put(&mut set, subkey, old, Scored { member: member.clone(), score });
            count += i64::from(flags.ch || old.is_none());
        }
    }
    buffer.report(&request.keys[0], &[(SORTED_SET, if flags.incr { "zincr" } else { "zadd" })]);
    Ok(if flags.incr { new.map_or(Reply::Nil, Reply::Double) } else { Reply::Integer(count) })
}

pub(super) fn zadd(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    add(request, buffer, Flags::default())
}

pub(super) fn zincrby(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    add(request, buffer, Flags { incr: true, ..Flags::default() })
}
