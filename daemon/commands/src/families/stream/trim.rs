//! Removes the oldest entries of a stream, for `XADD` and `XTRIM`.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::rows::{End, Index, Row};

use super::{ids, rank};
use crate::buffer::Collection;
use crate::context::integer;
use crate::protocol::{Reply, lowercase};

/// An approximate trim waits until this many entries are due, so that most calls of `XADD` read no rows. Redis has as
/// many entries in a node, and removes whole nodes.
pub(super) const STEP: u64 = 100;
/// A short stream waits only for half the entries that it keeps, but at least for this many. Redis's nodes also end at
/// 4 KiB, so applications expect such a stream to stay short.
const STEP_MIN: u64 = 10;
/// A long stream waits for more: the entries that it keeps divided by this, up to [`SLACK_MAX`]. A trim costs all
/// commands of its optimistic transaction another pass.
const SLACK_SHARE: u64 = 10;
const SLACK_MAX: u64 = 10 * STEP;
/// The `LIMIT` of an approximate trim that gives none, as in Redis.
const DEFAULT_LIMIT: u64 = 100 * STEP;
/// The most bytes that an approximate trim removes row by row, and that any trim writes again.
const BYTES_MAX: u64 = 2 << 20;

#[derive(Clone, Copy, Debug)]
enum Threshold {
    MaxLen(u64),
    MinId(Id),
}

#[derive(Debug, Default)]
pub(super) struct Trim {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<u64>,
}

fn parse_count(word: &[u8], option: &str) -> Result<u64, Reply> {
    integer(word)?.try_into().map_err(|_| Reply::error(format!("ERR The {option} argument must be >= 0.")))
}

/// Reads the first rows of a range that fit into [`BYTES_MAX`], and at least one.
fn read_bounded(stream: &mut Collection<'_>, ranks: Range<u64>) -> Result<Vec<Row>, Reply> {
    if stream.stored_bytes() <= BYTES_MAX {
        return stream.range(Index::Order, ranks);
    }
    // The sizes of the rows are unknown, so they are only read ahead, which the leader limits by size.
    let mut rows = Vec::new();
    let mut bytes = 0;
    for at in ranks.clone() {
        let Some(row) = stream.row(Index::Order, at, (ranks.end - at - 1) as u32)? else { break };
        bytes += (row.subkey.len() + row.value.len()) as u64;
        if bytes > BYTES_MAX && !rows.is_empty() {
            break;
        }
        rows.push(row);
    }
    Ok(rows)
}

impl Trim {
    /// Parses the trimming options at the start of `words`, and returns the remaining words.
    pub(super) fn parse<'a>(&mut self, mut words: &'a [Bytes]) -> Result<&'a [Bytes], Reply> {
        while let [name, first, rest @ ..] = words {
            let mut value = first;
            let mut rest = rest;
            match &*lowercase(name) {
                b"limit" => self.limit = Some(parse_count(value, "LIMIT")?),
                b"maxlen" | b"minid" if self.threshold.is_some() => {
                    return Err(Reply::error(
                        "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                    ));
                }
                name @ (b"maxlen" | b"minid") => {
                    if let (b"~" | b"=", [second, tail @ ..]) = (&first[..], rest) {
                        self.is_approximate = first == "~";
                        value = second;
                        rest = tail;
                    }
                    self.threshold = Some(match name {
                        b"maxlen" => Threshold::MaxLen(parse_count(value, "MAXLEN")?),
                        _ => Threshold::MinId(ids::parse(value)?),
                    });
                }
                _ => break,
            }
            words = rest;
        }
        Ok(words)
    }

    /// Checks that the parsed options go together.
    pub(super) fn check(&self, needs_threshold: bool) -> Result<(), Reply> {
        let problem = match (self.threshold, self.limit) {
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if needs_threshold => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !self.is_approximate => "LIMIT cannot be used without the special ~ option",
            _ => return Ok(()),
        };
        Err(Reply::error(format!("ERR syntax error, {problem}")))
    }

    /// The number of entries to remove.
    fn count(&self, stream: &mut Collection<'_>, added: Option<Id>) -> Result<u64, Reply> {
        let len = stream.len() + u64::from(added.is_some());
        let due = match self.threshold {
            None => 0,
            Some(Threshold::MaxLen(max)) => len.saturating_sub(max),
            Some(Threshold::MinId(min)) if added.is_some_and(|id| id < min) => len,
            Some(Threshold::MinId(min)) => rank(stream, Some(min), 0)?,
        };
        // Removing all entries reads none, so it need not wait for a full step.
        let step = ((len - due) / 2).clamp(STEP_MIN, STEP);
        // Steps count from the first entry ever added, as Redis's nodes do.
        let gone = Metadata::decode(stream.metadata()).entries_added.saturating_sub(stream.len());
        let rounded = if due == len { due } else { due.saturating_sub((gone % step + due) % step) };
        Ok(match self.limit {
            _ if !self.is_approximate => due,
            _ if due < len && due < ((len - due) / SLACK_SHARE).clamp(step, SLACK_MAX) => 0,
            Some(0) => rounded,
            limit => rounded.min(limit.unwrap_or(DEFAULT_LIMIT)),
        })
    }

    /// Trims the stream as if it ended with the entry `added`. Returns the number of removed entries, which may include
    /// that entry.
    pub(super) fn apply(&self, stream: &mut Collection<'_>, added: Option<Id>) -> Result<u64, Reply> {
        let count = self.count(stream, added)?;
        if count == 0 {
            return Ok(0);
        }
        let kept = stream.len().saturating_sub(count);
        let rows_max = stream.limits().edited_rows / 2;
        // Clearing would remove the consumer groups too.
        let may_clear = stream.rows(Index::Names) == 0;
        if (kept > 0 || !may_clear) && stream.prefers_cut(count) {
            return stream.cut(&(0..count.min(stream.len()))).map(|()| count);
        }
        // Clearing takes constant time, so it is cheaper to write a few remaining entries again.
        if may_clear && kept <= rows_max.min(count / 2) {
            let rows = read_bounded(stream, count..count + kept)?;
            if rows.len() as u64 == kept {
                stream.clear();
                rows.into_iter().for_each(|row| stream.push(End::Back, row));
                return Ok(count);
            }
        }
        // An approximate trim may leave entries, but a backlog is better cut at once in the bulk lane.
        let is_backlog =
            count > rows_max.min(stream.elements_in(2 * BYTES_MAX)) && stream.limits().policy().escalates;
        let rows = if self.is_approximate && !is_backlog {
            read_bounded(stream, 0..count.min(rows_max))?
        } else {
            stream.check_edited(count)?;
            stream.range(Index::Order, 0..count)?
        };
        // The added entry goes only after all others.
        let removed = if rows.len() as u64 == stream.len() { count } else { rows.len() as u64 };
        rows.into_iter().for_each(|row| stream.remove(Index::Order, row.subkey));
        Ok(removed)
    }
}
