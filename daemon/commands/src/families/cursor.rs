//! The pages of `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! A cursor is the lowest name hash that has not been returned yet. It needs no state, and stays valid whatever is added
//! or removed.

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::message::rows::{Index, Row, Type};

use super::ranks::{LARGE_READ_BYTES, SMALL_READ_BYTES};
use crate::buffer::{Collection, WriteBuffer};
use crate::context::integer;
use crate::context::pattern_too_long;
use crate::family::Request;
use crate::glob;
use crate::limits::PATTERN_BYTES_MAX;
use crate::protocol::{Reply, SYNTAX, lowercase};

const DEFAULT_COUNT: u64 = 10;
/// As in Redis, a collection of up to this many short elements is returned in one page.
const SINGLE_PAGE_ELEMENTS_MAX: u64 = 128;

/// A field or member, with its value or score if the type has one.
type Element = (Bytes, Option<Bytes>);

struct Options<'a> {
    count: u64,
    pattern: &'a [u8],
    has_values: bool,
}

impl<'a> Options<'a> {
    fn parse(words: &'a [Bytes], kind: Type) -> Result<Self, Reply> {
        let mut options = Self { count: DEFAULT_COUNT, pattern: b"*", has_values: true };
        let mut words = words.iter();
        while let Some(option) = words.next() {
            match &*lowercase(option) {
                b"count" => match integer(words.next().ok_or(SYNTAX)?)? {
                    count @ 1.. => options.count = count.unsigned_abs(),
                    _ => return Err(SYNTAX),
                },
                b"match" => options.pattern = words.next().ok_or(SYNTAX)?,
                b"novalues" if kind == Type::Hash => options.has_values = false,
                b"noscores" if kind == Type::SortedSet => options.has_values = false,
                b"novalues" => return Err(Reply::error("ERR NOVALUES option can only be used in HSCAN")),
                b"noscores" => return Err(Reply::error("ERR NOSCORES option can only be used in ZSCAN")),
                _ => return Err(SYNTAX),
            }
        }
        if options.pattern.len() > PATTERN_BYTES_MAX {
            return Err(pattern_too_long());
        }
        Ok(options)
    }
}

/// About `count` rows from a cursor on, and the next cursor. Rows with the same hash share a page.
fn page(collection: &mut Collection<'_>, cursor: u64, count: u64) -> Result<(Vec<Row>, u32), Reply> {
    let Ok(cursor) = u32::try_from(cursor) else { return Ok((Vec::new(), 0)) };
    let is_small = collection.len() <= collection.elements_in(SMALL_READ_BYTES).min(SINGLE_PAGE_ELEMENTS_MAX);
    let mut count =
        if is_small { SINGLE_PAGE_ELEMENTS_MAX } else { count.min(collection.elements_in(LARGE_READ_BYTES)) };
    let start = match cursor {
        0 => 0,
        _ => collection.rank(Index::Names, &names::first_with_hash(cursor), count as u32 + 1)?,
    };
    loop {
        let mut rows = collection.range(Index::Names, start..start + count + 1)?;
        let Some(next) = rows.get(count as usize).map(|row| names::hash_of(&row.subkey)) else {
            return Ok((rows, 0));
        };
        rows.retain(|row| names::hash_of(&row.subkey) < next);
        if !rows.is_empty() {
            return Ok((rows, next));
        }
        count *= 2;
    }
}

/// Answers a scan. `decode` turns rows of [`Index::Names`] into elements, in the type's usual order.
pub(super) fn scan(
    request: &Request,
    buffer: &mut WriteBuffer,
    kind: Type,
    decode: fn(&[Row]) -> Vec<Element>,
) -> Result<Reply, Reply> {
    let cursor = str::from_utf8(&request.words[2]).ok().and_then(|text| text.parse().ok());
    let cursor = cursor.ok_or(Reply::error("ERR invalid cursor"))?;
    let mut collection = buffer.collection(request.key(1), kind)?;
    // Redis does not check the options if the key is absent.
    let options = Options::parse(if collection.exists() { &request.words[3..] } else { &[] }, kind)?;
    let (rows, next) = page(&mut collection, cursor, options.count)?;
    let mut found = Vec::new();
    for (name, value) in decode(&rows) {
        buffer.spend(0, (options.pattern.len() * name.len()) as u64)?;
        if glob::matches(options.pattern, &name) {
            found.push(Reply::Bulk(name));
            found.extend(value.filter(|_| options.has_values).map(Reply::Bulk));
        }
    }
    Ok(Reply::Array(vec![Reply::bulk(next.to_string()), Reply::Array(found)]))
}
