//! Streams, without consumer groups.

mod ids;
mod info;
mod trim;

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::stream::{self, Id, Metadata};
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{End, Index, Row, Type};

use crate::commands::context::integer;
use crate::commands::event_classes::STREAM;
use crate::commands::family::Access::{Read, Write};
use crate::commands::family::Prefetch::{self, Head, Preview};
use crate::commands::family::{Definition, Keys, Request, command};
use crate::commands::view::{Collection, View, over_limit};
use crate::protocol::limit::Limit;
use crate::protocol::reply::{OK, Reply, SYNTAX, wrong_arity};
use crate::protocol::words::lowercase;
use ids::NewId;
use trim::Trim;

pub(super) static COMMANDS: &[Definition] = &[
    command("xadd", -5, Write, Head, xadd),
    command("xdel", -3, Write, Preview, xdel).notifies(STREAM, "xdel"),
    command("xinfo", -2, Read, Preview, info::xinfo).with_keys(Keys::Found(|words| 2..words.len().min(3))),
    command("xlen", 2, Read, Head, xlen),
    command("xrange", -4, Read, Preview, |request, view| xrange(request, view, End::Front)),
    command("xread", -4, Read, Head, xread).with_keys(Keys::Found(xread_keys)),
    command("xrevrange", -4, Read, Preview, |request, view| xrange(request, view, End::Back)),
    command("xsetid", -3, Write, Prefetch::End(End::Back), xsetid).notifies(STREAM, "xsetid"),
    command("xtrim", -4, Write, Head, xtrim).notifies(STREAM, "xtrim"),
];

/// Opens the stream that the word at this position names.
fn open<'a>(request: &Request, view: &'a mut View, at: usize) -> Result<Collection<'a>, Reply> {
    view.collection(request.key(at), Type::Stream)
}

fn open_existing<'a>(request: &Request, view: &'a mut View, at: usize) -> Result<Collection<'a>, Reply> {
    Some(open(request, view, at)?).filter(Collection::exists).ok_or(Reply::error("ERR no such key"))
}

/// The number of entries below an ID. `None` stands for an ID above all others. `ahead` entries will be read from there.
fn rank(stream: &mut Collection<'_>, id: Option<Id>, ahead: u64) -> Result<u64, Reply> {
    match id.filter(|id| *id <= Metadata::decode(stream.metadata()).last_id) {
        None => Ok(stream.len()),
        Some(id) if id <= ids::FIRST => Ok(0),
        Some(id) => stream.rank(Index::Order, &id.subkey(), ahead.try_into().unwrap_or(u32::MAX)),
    }
}

fn last_row(stream: &mut Collection<'_>) -> Result<Option<Row>, Reply> {
    Ok(stream.range(Index::Order, stream.len().saturating_sub(1)..u64::MAX)?.pop())
}

fn id_reply(id: Id) -> Reply {
    Reply::bulk(id.to_string())
}

fn entry_reply(row: &Row) -> Reply {
    let words = stream::words(&row.value).into_iter().map(Reply::Bulk).collect();
    Reply::Array(vec![id_reply(Id::from_subkey(&row.subkey)), Reply::Array(words)])
}

/// Converts rows to entries, and adds their size to `bytes`. It stops at the `limit` of a reply, since an entry with many
/// short fields takes far more memory than its row.
fn entries_reply<'a>(
    rows: impl IntoIterator<Item = &'a Row>,
    bytes: &mut usize,
    limit: usize,
) -> Result<Reply, Reply> {
    let mut entries = Vec::new();
    for entry in rows.into_iter().map(entry_reply) {
        *bytes += entry.size();
        if *bytes > limit {
            return Err(over_limit(&format!("return more than {limit} bytes; use a lower COUNT")));
        }
        entries.push(entry);
    }
    Ok(Reply::Array(entries))
}

fn xadd(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let (mut trim, mut creates) = (Trim::default(), true);
    let mut rest = trim.parse(&request.words[2..])?;
    while rest.first().is_some_and(|word| word.eq_ignore_ascii_case(b"nomkstream")) {
        (creates, rest) = (false, trim.parse(&rest[1..])?);
    }
    let new_id = rest.split_off_first().map(|word| NewId::parse(word)).transpose()?;
    trim.check(false)?;
    let new_id =
        new_id.filter(|_| !rest.is_empty() && rest.len() % 2 == 0).ok_or_else(|| wrong_arity("xadd"))?;
    if new_id == NewId::Exact(Id::default()) {
        return Err(Reply::error("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let value = stream::row_value(rest);
    let limit = request.context.entry_limit();
    if value.len() > limit {
        return Err(Limit::ValueSize.error(format!(
            "ERR the entry has {} bytes, and the maximum is {limit}; split it across entries",
            value.len()
        )));
    }
    let mut stream = open(request, view, 1)?;
    if !creates && !stream.exists() {
        return Ok(Reply::Nil);
    }
    let old = Metadata::decode(stream.metadata());
    let id = new_id.after(old.last_id, request.context.unix_ms)?;
    // Trimming can fail, so it comes first. It counts the new entry, which it may remove too.
    let old_len = stream.len();
    let trimmed = trim.apply(&mut stream, Some(id))?;
    if trimmed <= old_len {
        stream.push(End::Back, Row { subkey: id.subkey(), value });
    }
    stream.set_metadata(
        Metadata { last_id: id, entries_added: old.entries_added.saturating_add(1), ..old }.encode(),
    );
    let events = [(STREAM, "xadd"), (STREAM, "xtrim")];
    view.report(&request.keys[0], if trimmed > 0 { &events } else { &events[..1] });
    Ok(id_reply(id))
}

fn xtrim(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let mut trim = Trim::default();
    if !trim.parse(&request.words[2..])?.is_empty() {
        return Err(SYNTAX);
    }
    trim.check(true)?;
    trim.apply(&mut open(request, view, 1)?, None).map(Reply::count)
}

fn xlen(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    Ok(Reply::count(open(request, view, 1)?.len()))
}

fn xdel(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let mut stream = open(request, view, 1)?;
    if !stream.exists() {
        return Ok(Reply::Integer(0));
    }
    let ids: Vec<Id> = request.words[2..].iter().map(|word| ids::parse(word)).collect::<Result<_, _>>()?;
    let (mut metadata, mut deleted) = (Metadata::decode(stream.metadata()), 0);
    for id in ids {
        let subkey = id.subkey();
        if stream.get(Index::Order, &subkey).is_some() {
            stream.remove(Index::Order, subkey);
            metadata.max_deleted_id = metadata.max_deleted_id.max(id);
            deleted += 1;
        }
    }
    if deleted > 0 {
        stream.set_metadata(metadata.encode());
    }
    Ok(Reply::Integer(deleted))
}

/// `XRANGE` from the front, and `XREVRANGE` from the back.
fn xrange(request: &Request, view: &mut View, from: End) -> Result<Reply, Reply> {
    let (low, high) = if from == End::Front { (2, 3) } else { (3, 2) };
    let low = ids::parse_bound(&request.words[low], End::Front)?;
    let high = ids::parse_bound(&request.words[high], End::Back)?;
    let mut count = u64::MAX;
    for option in request.words[4..].chunks(2) {
        match option {
            [name, value] if name.eq_ignore_ascii_case(b"count") => {
                count = integer(value)?.try_into().unwrap_or(0)
            }
            _ => return Err(SYNTAX),
        }
    }
    let mut stream = open(request, view, 1)?;
    if count == 0 && stream.exists() {
        return Ok(Reply::NilArray);
    }
    // Without a count, the range may be far shorter than the rest of the stream.
    let ahead = if from == End::Front && count < u64::MAX { count } else { 1 };
    let (start, end) = (rank(&mut stream, Some(low), ahead), rank(&mut stream, ids::next(high), 0));
    let (start, end) = (start?, end?);
    let (count, limit) = (count.min(end.saturating_sub(start)), stream.limits().result_bytes);
    match from {
        End::Front => entries_reply(&stream.range(Index::Order, start..start + count)?, &mut 0, limit),
        End::Back => entries_reply(stream.range(Index::Order, end - count..end)?.iter().rev(), &mut 0, limit),
    }
}

/// Parses the options of `XREAD`. Returns the most entries to return per stream, and the positions of the keys.
fn parse_xread(words: &[Bytes]) -> Result<(u64, Range<usize>), Reply> {
    let needs_group = |option: &str| {
        Reply::error(format!(
            "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
        ))
    };
    let mut count = u64::MAX;
    for at in (1..words.len()).step_by(2) {
        match (&*lowercase(&words[at]), &words[at + 1..]) {
            (b"count", [value, ..]) => {
                count = integer(value)?.try_into().ok().filter(|count| *count > 0).unwrap_or(u64::MAX)
            }
            (b"block", [timeout, ..]) => match parse_number(timeout) {
                None => return Err(Reply::error("ERR timeout is not an integer or out of range")),
                Some(..0) => return Err(Reply::error("ERR timeout is negative")),
                Some(_) => {}
            },
            (b"streams", rest) if rest.len() % 2 == 1 => {
                return Err(Reply::error(
                    "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.",
                ));
            }
            (b"streams", rest @ [_, ..]) => return Ok((count, at + 1..at + 1 + rest.len() / 2)),
            (b"group", [_, _, ..]) => return Err(needs_group("GROUP")),
            (b"noack", _) => return Err(needs_group("NOACK")),
            _ => break,
        }
    }
    Err(SYNTAX)
}

fn xread_keys(words: &[Bytes]) -> Range<usize> {
    parse_xread(words).map_or(0..0, |(_, keys)| keys)
}

fn xread(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let (count, keys) = parse_xread(&request.words)?;
    let (mut found, mut bytes, mut result) = (Vec::new(), 0, Ok(()));
    for (at, after) in keys.clone().zip(&request.words[keys.end..]) {
        let mut stream = open(request, view, at)?;
        let first = match &after[..] {
            b"$" => None,
            b">" => {
                return Err(Reply::error(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> \
                     option.",
                ));
            }
            _ => ids::next(ids::parse(after)?),
        };
        let rows = rank(&mut stream, first, count)
            .and_then(|start| stream.range(Index::Order, start..start.saturating_add(count)));
        match rows {
            Ok(rows) if rows.is_empty() => {}
            Ok(rows) => found.push((
                Reply::Bulk(request.words[at].clone()),
                entries_reply(&rows, &mut bytes, view.limits.result_bytes)?,
            )),
            // Continue, so that the missed rows of all streams are read together.
            Err(error) => result = Err(error),
        }
    }
    result.map(|()| if found.is_empty() { Reply::NilArray } else { Reply::NestedMap(found) })
}

fn xsetid(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let too_small = |what: &str, bound: &str| {
        Err(Reply::error(format!("ERR The {what} specified in XSETID is smaller than {bound}")))
    };
    let (last_id, mut added, mut deleted) = (ids::parse(&request.words[2])?, None, Id::default());
    for option in request.words[3..].chunks(2) {
        match (&*lowercase(&option[0]), option.get(1)) {
            (b"entriesadded", Some(count)) => {
                let count = u64::try_from(integer(count)?);
                added = Some(count.map_err(|_| Reply::error("ERR entries_added must be positive"))?);
            }
            (b"maxdeletedid", Some(id)) => deleted = ids::parse(id)?,
            _ => return Err(SYNTAX),
        }
        if last_id < deleted {
            return too_small("ID", "the provided max_deleted_entry_id");
        }
    }
    let mut stream = open_existing(request, view, 1)?;
    let old = Metadata::decode(stream.metadata());
    if last_id < old.max_deleted_id {
        return too_small("ID", "current max_deleted_entry_id");
    }
    if last_row(&mut stream)?.is_some_and(|row| last_id < Id::from_subkey(&row.subkey)) {
        return too_small("ID", "the target stream top item");
    }
    if added.is_some_and(|added| added < stream.len()) {
        return too_small("entries_added", "the target stream length");
    }
    let max_deleted_id = if deleted == Id::default() { old.max_deleted_id } else { deleted };
    stream.set_metadata(
        Metadata { last_id, max_deleted_id, entries_added: added.unwrap_or(old.entries_added) }.encode(),
    );
    Ok(OK)
}
