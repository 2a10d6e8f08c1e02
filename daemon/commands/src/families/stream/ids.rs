//! Parses and generates the IDs of stream entries.

use haystack_wire::layout::stream::Id;
use haystack_wire::message::rows::End;

use crate::protocol::Reply;

/// The lowest ID that an entry can have.
pub(super) const FIRST: Id = Id { ms: 0, seq: 1 };
pub(super) const LAST: Id = Id { ms: u64::MAX, seq: u64::MAX };

pub(super) fn next(Id { ms, seq }: Id) -> Option<Id> {
    let (seq, carry) = seq.overflowing_add(1);
    Some(Id { ms: ms.checked_add(carry.into())?, seq })
}

fn previous(Id { ms, seq }: Id) -> Option<Id> {
    let (seq, borrow) = seq.overflowing_sub(1);
    Some(Id { ms: ms.checked_sub(borrow.into())?, seq })
}

fn parse_part(digits: &[u8]) -> Result<u64, Reply> {
    let number = str::from_utf8(digits.trim_ascii_start()).ok().and_then(|digits| digits.parse().ok());
    number.ok_or(Reply::error("ERR Invalid stream ID specified as stream command argument"))
}

fn parse_with_default(word: &[u8], default_seq: u64) -> Result<Id, Reply> {
    Ok(match word.iter().position(|byte| *byte == b'-') {
        Some(dash) => Id { ms: parse_part(&word[..dash])?, seq: parse_part(&word[dash + 1..])? },
        None => Id { ms: parse_part(word)?, seq: default_seq },
    })
}

/// Parses `ms-seq`, or `ms` for `ms-0`.
pub(super) fn parse(word: &[u8]) -> Result<Id, Reply> {
    parse_with_default(word, 0)
}

/// Parses an ID, `-` or `+`.
pub(super) fn parse_or_extreme(word: &[u8]) -> Result<Id, Reply> {
    if word.starts_with(b"(") { parse(word) } else { parse_bound(word, End::Front) }
}

/// Parses one end of a range, and returns the outermost ID that the range includes.
pub(super) fn parse_bound(word: &[u8], end: End) -> Result<Id, Reply> {
    match (word, end) {
        (b"-", _) => Ok(Id::default()),
        (b"+", _) => Ok(LAST),
        ([b'(', id @ ..], End::Front) => {
            next(parse(id)?).ok_or(Reply::error("ERR invalid start ID for the interval"))
        }
        ([b'(', id @ ..], End::Back) => previous(parse_with_default(id, u64::MAX)?)
            .ok_or(Reply::error("ERR invalid end ID for the interval")),
        (_, End::Front) => parse(word),
        (_, End::Back) => parse_with_default(word, u64::MAX),
    }
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewId {
    /// `*`
    Automatic,
    /// `ms-*`
    InMillisecond(u64),
    Exact(Id),
}

impl NewId {
    pub(super) fn parse(word: &[u8]) -> Result<Self, Reply> {
        match word {
            b"*" => Ok(Self::Automatic),
            [ms @ .., b'-', b'*'] => parse_part(ms).map(Self::InMillisecond),
            _ => parse(word).map(Self::Exact),
        }
    }

    /// The ID of the entry that follows `last`. IDs increase even if the daemons' clocks disagree.
    pub(super) fn after(self, last: Id, unix_ms: u64) -> Result<Id, Reply> {
        let lowest = next(last).ok_or(Reply::error(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ))?;
        match self {
            Self::Automatic => Ok(lowest.max(Id { ms: unix_ms, seq: 0 })),
            Self::InMillisecond(ms) if ms >= lowest.ms => Ok(lowest.max(Id { ms, seq: 0 })),
            Self::Exact(id) if id >= lowest => Ok(id),
            _ => Err(Reply::error(
                "ERR The ID specified in XADD is equal or smaller than the target stream top item",
            )),
        }
    }
}
