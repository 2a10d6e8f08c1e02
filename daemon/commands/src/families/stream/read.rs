//! `XREAD` and `XREADGROUP`, as they run without blocking.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::layout::stream::groups::{self, Group, Pending, Prefix};
use haystack_wire::layout::stream::{COUNT_MAX, Id, Metadata};
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{Index, Row};

use super::group::{self, Member, gather};
use super::lag::Counters;
use super::{Page, id_reply, ids, last_row, open, rank};
use crate::buffer::{Collection, Need, WriteBuffer};
use crate::context::integer;
use crate::family::Request;
use crate::protocol::{Reply, SYNTAX, lowercase};

/// How many entries a consumer without a `COUNT` reads ahead.
const AHEAD_DEFAULT: u64 = 16;

/// The options of either command.
#[derive(Debug)]
pub(crate) struct ReadOptions<'a> {
    /// The most entries per stream.
    pub(crate) count: u64,
    /// How long the command may block, if at all. Zero means no limit.
    pub(crate) block: Option<Duration>,
    /// The names of the group and the consumer.
    pub(crate) member: Option<[&'a Bytes; 2]>,
    is_acknowledged: bool,
    /// The positions of the keys. Their IDs follow.
    pub(crate) keys: Range<usize>,
}

impl<'a> ReadOptions<'a> {
    pub(crate) fn parse(words: &'a [Bytes]) -> Result<Self, Reply> {
        let (name, new) = if words[0].len() == "xread".len() { ("xread", '$') } else { ("xreadgroup", '>') };
        let mut options =
            Self { count: u64::MAX, block: None, member: None, is_acknowledged: false, keys: 0..0 };
        let mut rest = &words[1..];
        while let Some(option) = rest.split_off_first() {
            let used = match (&*lowercase(option), rest) {
                (b"count", [value, ..]) => {
                    options.count =
                        integer(value)?.try_into().ok().filter(|count| *count > 0).unwrap_or(u64::MAX);
                    1
                }
                (b"block", [timeout, ..]) => {
                    let ms = parse_number(timeout)
                        .ok_or(Reply::error("ERR timeout is not an integer or out of range"))?;
                    let ms = ms.try_into().map_err(|_| Reply::error("ERR timeout is negative"))?;
                    options.block = Some(Duration::from_millis(ms));
                    1
                }
                (b"streams", _) if rest.len() % 2 == 1 => {
                    return Err(Reply::error(format!(
                        "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{new}' must be specified."
                    )));
                }
                (b"streams", [_, ..]) if name == "xreadgroup" && options.member.is_none() => {
                    return Err(Reply::error("ERR Missing GROUP option for XREADGROUP"));
                }
                (b"streams", [_, ..]) => {
                    let start = words.len() - rest.len();
                    return Ok(Self { keys: start..start + rest.len() / 2, ..options });
                }
                (option @ b"group", [_, _, ..]) | (option @ b"noack", _) if name == "xread" => {
                    return Err(Reply::error(format!(
                        "ERR The {} option is only supported by XREADGROUP. You called XREAD instead.",
                        option.to_ascii_uppercase().escape_ascii()
                    )));
                }
                (b"group", [group, consumer, ..]) => {
                    options.member = Some([group, consumer]);
                    2
                }
                (b"noack", _) => {
                    options.is_acknowledged = true;
                    0
                }
                _ => break,
            };
            rest = &rest[used..];
        }
        Err(SYNTAX)
    }
}

pub(super) fn keys(words: &[Bytes]) -> Range<usize> {
    ReadOptions::parse(words).map_or(0..0, |options| options.keys)
}

pub(super) fn prefetch(words: &[Bytes], need: &mut Need) {
    if let Ok(ReadOptions { member: Some([group, consumer]), .. }) = ReadOptions::parse(words) {
        group::prefetch(need, group, Some(consumer), &[]);
    }
}

/// The reply for the streams that have something to report.
fn streams_reply(request: &Request, keys: Range<usize>, found: Vec<Option<Vec<Reply>>>) -> Reply {
    let named = request.words[keys].iter().zip(found);
    let found =
        Vec::from_iter(named.filter_map(|(name, it)| Some((Reply::Bulk(name.clone()), Reply::Array(it?)))));
    if found.is_empty() { Reply::NilArray } else { Reply::NestedMap(found) }
}

pub(super) fn xread(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let ReadOptions { count, keys, .. } = ReadOptions::parse(&request.words)?;
    let mut page = Page::new(buffer);
    let read = |(at, after): (usize, &Bytes)| {
        let stream = &mut open(request, buffer, at)?;
        let rows = match &after[..] {
            b"$" => Vec::new(),
            b"+" => Vec::from_iter(last_row(stream)?),
            b">" => {
                return Err(Reply::error(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> \
                     option.",
                ));
            }
            _ => {
                let start = rank(stream, ids::next(ids::parse(after)?), count)?;
                stream.range(Index::Order, start..start.saturating_add(count))?
            }
        };
        Ok(Some(page.entries(&rows)?).filter(|entries| !entries.is_empty()))
    };
    let found = gather(keys.clone().zip(&request.words[keys.end..]).map(read))?;
    Ok(streams_reply(request, keys, found))
}

/// Parses an ID of `XREADGROUP`. `None` asks for new entries.
fn parse_start(word: &[u8]) -> Result<Option<Id>, Reply> {
    match word {
        b">" => Ok(None),
        [id @ (b'$' | b'+')] => Err(Reply::error(format!(
            "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer \
             by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty \
             result set.",
            char::from(*id)
        ))),
        _ => ids::parse(word).map(Some),
    }
}

pub(super) fn xreadgroup(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    read_group(request, buffer, true)
}

/// Runs `XREADGROUP`. Unless it `is_first`, an attempt that finds nothing changes nothing: the blocked consumers of a
/// stream would otherwise keep waking each other.
pub(crate) fn read_group(
    request: &Request,
    buffer: &mut WriteBuffer,
    is_first: bool,
) -> Result<Reply, Reply> {
    let words = &request.words;
    let options = ReadOptions::parse(&request.words)?;
    let [group, consumer] = options.member.ok_or(SYNTAX)?;
    let find = |stream: &mut Collection<'_>, at: usize| {
        let missing = || group::no_key_or_group(&words[at], group, " in XREADGROUP with GROUP option");
        group::find(stream, group)?.ok_or_else(missing)
    };
    // No stream changes unless all arguments are valid.
    let check = |(at, word): (usize, &Bytes)| {
        find(&mut open(request, buffer, at)?, at)?;
        Ok((at, parse_start(word)?))
    };
    let starts = gather(options.keys.clone().zip(&words[options.keys.end..]).map(check))?;
    let mut page = Page::new(buffer);
    let read = |(at, start): (usize, Option<Id>)| {
        let stream = &mut open(request, buffer, at)?;
        let group = find(stream, at)?;
        let mut member = Member::open(stream, &group, consumer, request.context.unix_ms)?;
        let entries = match start {
            Some(after) => Some(redeliver(stream, &group, &member, (after, options.count), &mut page)?),
            None => {
                Some(deliver(stream, group, &mut member, &options, &mut page)?).filter(|it| !it.is_empty())
            }
        };
        if is_first || entries.is_some() {
            let events = member.save(stream);
            buffer.report(&request.key(at), events);
        }
        Ok(entries)
    };
    let found = gather(starts.into_iter().map(read))?;
    Ok(streams_reply(request, options.keys, found))
}

/// The ranks of the entries that a group has not delivered, of which the first `ahead` will be read next.
fn undelivered(stream: &mut Collection<'_>, group: &Group, ahead: u64) -> Result<Range<u64>, Reply> {
    Ok(rank(stream, ids::next(group.last_id), ahead)?..stream.len())
}

/// How many entries a group has yet to deliver, or `None` if it does not exist.
pub(crate) fn backlog(stream: &mut Collection<'_>, group: &[u8]) -> Result<Option<u64>, Reply> {
    let Some(group) = group::find(stream, group)? else { return Ok(None) };
    undelivered(stream, &group, 0).map(|ranks| Some(ranks.end - ranks.start))
}

/// Gives a consumer the group's next entries. They become pending in the same commit that moves the group past them.
fn deliver(
    stream: &mut Collection<'_>,
    mut group: Group,
    member: &mut Member,
    options: &ReadOptions<'_>,
    page: &mut Page,
) -> Result<Vec<Reply>, Reply> {
    let last_id = Metadata::decode(stream.metadata()).last_id;
    let Some(first) = ids::next(group.last_id).filter(|first| *first <= last_id) else {
        return Ok(Vec::new());
    };
    // One more entry tells a blocking attempt how many are left.
    let ahead = options.count.checked_add(1).unwrap_or(AHEAD_DEFAULT);
    let counters = Counters::read(stream);
    let prefix = Prefix::pending(&group.name);
    let Range { start, end } = undelivered(stream, &group, ahead).inspect_err(|_| {
        // An entry can be pending already, but only after `XGROUP SETID` or `XCLAIM FORCE`.
        stream.expect_none(Index::Names, group::between(&prefix, first, ids::LAST));
    })?;
    let count = options.count.min(end - start).min(page.room);
    stream.check_edited(if options.is_acknowledged { 0 } else { 2 * count })?;
    let rows = stream.range_within(start..start + count, page.delivered_bytes)?;
    let counters = counters?;
    let mut entries = Vec::new();
    for (row, rank) in rows.iter().zip(start..) {
        if !page.admits(member) {
            break;
        }
        entries.push(page.entry(row)?);
        let id = Id::from_subkey(&row.subkey);
        counters.advance(&mut group, id, rank);
        if !options.is_acknowledged {
            let subkey = prefix.id(id);
            let old =
                stream.get(Index::Names, &subkey).map(|value| Pending::from_row(&Row { subkey, value }));
            group::set_pending(stream, old.as_ref(), &member.delivery(id, 1));
        }
    }
    if !entries.is_empty() {
        stream.replace(Index::Names, group.row());
    }
    Ok(entries)
}

/// Gives a consumer its own pending entries above an ID again. One that the stream has lost has no fields.
fn redeliver(
    stream: &mut Collection<'_>,
    group: &Group,
    member: &Member,
    (after, count): (Id, u64),
    page: &mut Page,
) -> Result<Vec<Reply>, Reply> {
    let Some(first) = ids::next(after) else { return Ok(Vec::new()) };
    let subkeys = group::between(&Prefix::owned(&group.name, &member.new.name), first, ids::LAST);
    let owned = group::rows(stream, subkeys, count.min(page.room))?;
    stream.check_edited(owned.len() as u64)?;
    group::require_owned(stream, group, &owned)?;
    let mut read = |id: Id, page: &mut Page| {
        let pending = group::pending(stream, group, id);
        let entry = page.find(stream, id);
        Ok((id, pending?, entry?))
    };
    let ids = owned.iter().map(|row| groups::id_of(&row.subkey));
    let found = gather(ids.map_while(|id| page.admits(member).then(|| read(id, page))))?;
    let deliver = |(id, pending, entry): (Id, Option<Pending>, Option<Reply>)| {
        let (Some(old), Some(entry)) = (pending, entry) else {
            return Reply::Array(vec![id_reply(id), Reply::NilArray]);
        };
        let delivered_ms = member.new.seen_ms;
        let deliveries = old.deliveries.saturating_add(1).min(COUNT_MAX);
        group::set_pending(stream, Some(&old), &Pending { delivered_ms, deliveries, ..old.clone() });
        entry
    };
    Ok(found.into_iter().map(deliver).collect())
}
