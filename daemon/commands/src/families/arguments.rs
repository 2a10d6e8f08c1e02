//! The forms of arguments that several collection types share.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::End;

use crate::context::{integer, timeout};
use crate::family::Request;
use crate::protocol::{Reply, SYNTAX};

/// The keywords for the front and the back of a collection.
pub(super) type EndNames = [&'static str; 2];

/// Parses an integer of at least `min`. Any other word gets the same error.
pub(super) fn at_least(min: u64, word: &[u8], error: &'static str) -> Result<u64, Reply> {
    let number = parse_number(word).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= min).ok_or(Reply::error(error))
}

pub(super) fn key_count(word: &[u8]) -> Result<usize, Reply> {
    at_least(1, word, "ERR numkeys should be greater than 0")
        .map(|count| count.try_into().unwrap_or(usize::MAX))
}

/// Parses an integer whose sign selects a direction or a mode.
pub(super) fn signed_count(word: &[u8]) -> Result<i64, Reply> {
    match integer(word)? {
        i64::MIN => {
            Err(Reply::error(format!("ERR value is out of range, value must between -{0} and {0}", i64::MAX)))
        }
        count => Ok(count),
    }
}

/// Parses the optional count that follows the key of a pop.
pub(super) fn pop_count(words: &[Bytes]) -> Result<Option<u64>, Reply> {
    match &words[2..] {
        [] => Ok(None),
        [count] => at_least(0, count, "ERR value is out of range, must be positive").map(Some),
        _ => Err(SYNTAX),
    }
}

/// Parses the `[count [flag]]` that follows the key of `HRANDFIELD` or `ZRANDMEMBER`.
pub(super) fn sample_options(words: &[Bytes], flag: &[u8]) -> Result<(Option<i64>, bool), Reply> {
    let [count, rest @ ..] = &words[2..] else { return Ok((None, false)) };
    let count = signed_count(count)?;
    let has_flag = optional_flag(rest, flag)?;
    if has_flag && count.abs() > i64::MAX / 2 {
        return Err(Reply::error("ERR value is out of range"));
    }
    Ok((Some(count), has_flag))
}

/// Parses the end of a request, where only this flag may follow.
pub(super) fn optional_flag(rest: &[Bytes], flag: &[u8]) -> Result<bool, Reply> {
    match rest {
        [] => Ok(false),
        [word] if word.eq_ignore_ascii_case(flag) => Ok(true),
        _ => Err(SYNTAX),
    }
}

pub(super) fn end(word: &[u8], names: EndNames) -> Result<End, Reply> {
    let mut ends = names.into_iter().zip([End::Front, End::Back]);
    ends.find_map(|(name, end)| word.eq_ignore_ascii_case(name.as_bytes()).then_some(end)).ok_or(SYNTAX)
}

/// A pop from the first of several keys that exists.
pub(super) struct MultiPop {
    /// The positions of the keys among the words.
    pub(super) keys: Range<usize>,
    pub(super) end: End,
    pub(super) count: u64,
}

impl MultiPop {
    /// Parses `[timeout] numkeys key... end [COUNT count]`. The timeout of a blocking form is checked last.
    pub(super) fn parse(request: &Request, names: EndNames) -> Result<Self, Reply> {
        let words = &request.words;
        let is_blocking = matches!(request.definition.name, "blmpop" | "bzmpop");
        let at = if is_blocking { 2 } else { 1 };
        let keys = at + 1..key_count(&words[at])?.saturating_add(at + 1);
        let end = end(words.get(keys.end).ok_or(SYNTAX)?, names)?;
        let (count, rest) = match &words[keys.end + 1..] {
            [option, count, rest @ ..] if option.eq_ignore_ascii_case(b"count") => {
                (at_least(1, count, "ERR count should be greater than 0")?, rest)
            }
            rest => (1, rest),
        };
        if !rest.is_empty() {
            return Err(SYNTAX);
        }
        if is_blocking {
            timeout(&words[1])?;
        }
        Ok(Self { keys, end, count })
    }
}
