//! Streams and their consumer groups (daemon/store/src/collections.rs).

mod claim;
mod group;
mod ids;
mod info;
mod lag;
mod manage;
mod pending;
pub(crate) mod read;
mod trim;

use bytes::Bytes;
use haystack_wire::layout::stream::{self, COUNT_MAX, Id, Metadata};
use haystack_wire::message::rows::{End, Index, Row, Select, Type};

use super::ranks;
use crate::buffer::{Collection, Need, WriteBuffer, over_limit};
use crate::context::integer;
use crate::event_classes::STREAM;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Prefetch::{self, Head, Preview, Rows};
use crate::family::{Definition, Keys, Request, command};
use crate::protocol::{Limit, OK, Reply, SYNTAX, StreamEntry, echoed, lowercase, wrong_arity};
use group::Member;
use ids::NewId;
use trim::Trim;

pub(super) static COMMANDS: &[Definition] = &[
    command("xack", -4, Write, Rows(pending::prefetch_acknowledged), pending::xack),
    command("xadd", -5, Write, Head, xadd),
    command("xautoclaim", -6, ReadWrite, Rows(claim::prefetch_member), claim::xautoclaim),
    command("xclaim", -6, ReadWrite, Rows(claim::prefetch_claimed), claim::xclaim),
    command("xdel", -3, Write, Rows(prefetch_entries), xdel).notifies(STREAM, "xdel"),
    command("xgroup", -2, Write, Rows(manage::prefetch), manage::xgroup)
        .with_subcommands(manage::SUBCOMMANDS),
    command("xinfo", -2, Read, Preview, info::xinfo).with_subcommands(info::SUBCOMMANDS),
    command("xlen", 2, Read, Head, |request, buffer| ranks::len(request, buffer, Type::Stream)),
    command("xpending", -3, Read, Rows(pending::prefetch_group), pending::xpending),
    command("xrange", -4, Read, Preview, |request, buffer| xrange(request, buffer, End::Front)),
    command("xread", -4, Read, Head, read::xread).with_keys(Keys::Found(read::keys)),
    command("xreadgroup", -7, ReadWrite, Rows(read::prefetch), read::xreadgroup)
        .with_keys(Keys::Found(read::keys)),
    command("xrevrange", -4, Read, Preview, |request, buffer| xrange(request, buffer, End::Back)),
    command("xsetid", -3, Write, Prefetch::End(End::Back), xsetid).notifies(STREAM, "xsetid"),
    command("xtrim", -4, Write, Head, xtrim).notifies(STREAM, "xtrim"),
];

/// Opens the stream that the word at this position names.
fn open<'a>(request: &Request, buffer: &'a mut WriteBuffer, at: usize) -> Result<Collection<'a>, Reply> {
    buffer.collection(request.key(at), Type::Stream)
}

fn open_existing<'a>(
    request: &Request,
    buffer: &'a mut WriteBuffer,
    at: usize,
) -> Result<Collection<'a>, Reply> {
    Some(open(request, buffer, at)?).filter(Collection::exists).ok_or(Reply::error("ERR no such key"))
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
    Reply::Entry(Box::new(StreamEntry::new(Id::from_subkey(&row.subkey), row.value.clone())))
}

/// Converts rows to the entries of one reply. It stops at the reply's limit.
struct Page {
    bytes: usize,
    limit: usize,
    /// How many more entries a consumer may get.
    room: u64,
    /// The bytes after which a consumer gets no more.
    delivered_bytes: u64,
}

impl Page {
    const fn new(buffer: &WriteBuffer) -> Self {
        Self {
            bytes: 0,
            limit: buffer.limits.result_bytes,
            room: buffer.limits.delivered_entries,
            delivered_bytes: buffer.limits.delivered_bytes,
        }
    }

    fn entry(&mut self, row: &Row) -> Result<Reply, Reply> {
        let entry = entry_reply(row);
        self.bytes += entry.size();
        if self.bytes > self.limit {
            return Err(over_limit(&format!("return more than {} bytes; use a lower COUNT", self.limit)));
        }
        Ok(entry)
    }

    /// The entry with this ID, if the stream has it.
    fn find(&mut self, stream: &mut Collection<'_>, id: Id) -> Result<Option<Reply>, Reply> {
        let subkey = id.subkey();
        stream.known(Index::Order, &subkey)?.map(|value| self.entry(&Row { subkey, value })).transpose()
    }

    /// Counts one more entry for a consumer, unless the reply is full.
    fn admits(&mut self, member: &Member) -> bool {
        let has_room = self.room > 0 && (self.bytes as u64) < self.delivered_bytes;
        self.room = if has_room { self.room - 1 } else { 0 };
        // Both rows of a pending entry hold the names, which may be far longer than the entry.
        self.bytes += if has_room { 2 * (member.new.group.len() + member.new.name.len()) } else { 0 };
        has_room
    }

    fn entries(&mut self, rows: &[Row]) -> Result<Vec<Reply>, Reply> {
        let mut entries = Vec::with_capacity(rows.len());
        for row in rows {
            entries.push(self.entry(row)?);
        }
        Ok(entries)
    }
}

/// The error for a subcommand's options.
fn bad_options(words: &[Bytes]) -> Reply {
    let subcommand = echoed(&words[1]);
    let command = echoed(&words[0]).to_uppercase();
    Reply::error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
    ))
}

fn help(command: &str, usage: &[&'static str]) -> Reply {
    let title = Reply::Status(format!("{command} <subcommand> [<arg> ...]. Subcommands are:").into());
    Reply::Array([title].into_iter().chain(usage.iter().map(|line| Reply::Status((*line).into()))).collect())
}

fn xadd(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut trim = Trim::default();
    let mut creates = true;
    let mut rest = trim.parse(&request.words[2..])?;
    while rest.first().is_some_and(|word| word.eq_ignore_ascii_case(b"nomkstream")) {
        creates = false;
        rest = trim.parse(&rest[1..])?;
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
    let mut stream = open(request, buffer, 1)?;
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
        Metadata { last_id: id, entries_added: old.entries_added.saturating_add(1).min(COUNT_MAX), ..old }
            .encode(),
    );
    let events = [(STREAM, "xadd"), (STREAM, "xtrim")];
    buffer.report(&request.keys[0], if trimmed > 0 { &events } else { &events[..1] });
    Ok(id_reply(id))
}

fn xtrim(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut trim = Trim::default();
    if !trim.parse(&request.words[2..])?.is_empty() {
        return Err(SYNTAX);
    }
    trim.check(true)?;
    trim.apply(&mut open(request, buffer, 1)?, None).map(Reply::count)
}

fn prefetch_entries(words: &[Bytes], need: &mut Need) {
    for id in words[2..].iter().map_while(|word| ids::parse(word).ok()) {
        need.select(Select::Row { index: Index::Order, subkey: id.subkey() }, 0);
    }
}

fn xdel(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut stream = open(request, buffer, 1)?;
    if !stream.exists() {
        return Ok(Reply::Integer(0));
    }
    let ids: Vec<Id> = request.words[2..].iter().map(|word| ids::parse(word)).collect::<Result<_, _>>()?;
    let mut metadata = Metadata::decode(stream.metadata());
    let mut deleted = 0;
    for id in ids {
        if stream.take(Index::Order, id.subkey()).is_some() {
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
fn xrange(request: &Request, buffer: &mut WriteBuffer, from: End) -> Result<Reply, Reply> {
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
    let mut page = Page::new(buffer);
    let mut stream = open(request, buffer, 1)?;
    if count == 0 && stream.exists() {
        return Ok(Reply::NilArray);
    }
    // Without a count, the range may be far shorter than the rest of the stream.
    let ahead = if from == End::Front && count < u64::MAX { count } else { 1 };
    let start = rank(&mut stream, Some(low), ahead);
    let end = rank(&mut stream, ids::next(high), 0);
    let rows = ranks::read(&mut stream, ranks::part(start?..end?, from, 0, count), from)?;
    page.entries(&rows).map(Reply::Array)
}

fn xsetid(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let too_small = |what: &str, bound: &str| {
        Err(Reply::error(format!("ERR The {what} specified in XSETID is smaller than {bound}")))
    };
    let last_id = ids::parse(&request.words[2])?;
    let mut added = None;
    let mut deleted = Id::default();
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
    let mut stream = open_existing(request, buffer, 1)?;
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
