//! Lists. The blocking commands make a single attempt here, as they do within a transaction.

mod insertion;

use bytes::Bytes;
use haystack_wire::layout::list::Pushes;
use haystack_wire::message::rows::End::{self, Back, Front};
use haystack_wire::message::rows::{Index, Row, SEARCHED_BYTES_MAX, Type};

use super::arguments::{self, EndNames, MultiPop};
use super::ranks::{self, Walk};
use crate::buffer::{Collection, WriteBuffer};
use crate::context::timeout;
use crate::event_classes::{Event, LIST};
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Keys::{Between, Counted};
use crate::family::Prefetch::{self, Head, Preview};
use crate::family::{Definition, Request, command};
use crate::protocol::{OK, Reply, SYNTAX, lowercase, wrong_arity};

const ENDS: EndNames = ["left", "right"];
/// A search of more bytes lets the leader compare the elements, instead of reading them all.
const READ_SEARCH_BYTES_MAX: u64 = 2 << 20;

pub(super) static COMMANDS: &[Definition] = &[
    command("blmove", 6, ReadWrite, Preview, lmove).with_keys(Between(1, 2)),
    command("blmpop", -5, ReadWrite, Preview, pop_many).with_keys(Counted(2)),
    command("blpop", -3, ReadWrite, Prefetch::End(Front), |request, buffer| bpop(request, buffer, Front))
        .with_keys(Between(1, -2))
        .notifies(LIST, "lpop"),
    command("brpop", -3, ReadWrite, Prefetch::End(Back), |request, buffer| bpop(request, buffer, Back))
        .with_keys(Between(1, -2))
        .notifies(LIST, "rpop"),
    command("brpoplpush", 4, ReadWrite, Prefetch::End(Back), rpoplpush).with_keys(Between(1, 2)),
    command("lindex", 3, Read, Preview, lindex),
    command("linsert", 5, ReadWrite, Preview, linsert).notifies(LIST, "linsert"),
    command("llen", 2, Read, Head, |request, buffer| ranks::len(request, buffer, Type::List)),
    command("lmove", 5, ReadWrite, Preview, lmove).with_keys(Between(1, 2)),
    command("lmpop", -4, ReadWrite, Preview, pop_many).with_keys(Counted(1)),
    command("lpop", -2, ReadWrite, Prefetch::End(Front), |request, buffer| pop(request, buffer, Front))
        .notifies(LIST, "lpop"),
    command("lpos", -3, Read, Preview, lpos),
    command("lpush", -3, Write, Head, |request, buffer| push(request, buffer, Front)).notifies(LIST, "lpush"),
    command("lpushx", -3, Write, Head, |request, buffer| pushx(request, buffer, Front))
        .notifies(LIST, "lpush"),
    command("lrange", 4, Read, Preview, lrange),
    command("lrem", 4, Write, Preview, lrem).notifies(LIST, "lrem"),
    command("lset", 4, Write, Preview, lset).notifies(LIST, "lset"),
    command("ltrim", 4, Write, Preview, ltrim).notifies(LIST, "ltrim"),
    command("rpop", -2, ReadWrite, Prefetch::End(Back), |request, buffer| pop(request, buffer, Back))
        .notifies(LIST, "rpop"),
    command("rpoplpush", 3, ReadWrite, Prefetch::End(Back), rpoplpush).with_keys(Between(1, 2)),
    command("rpush", -3, Write, Head, |request, buffer| push(request, buffer, Back)).notifies(LIST, "rpush"),
    command("rpushx", -3, Write, Head, |request, buffer| pushx(request, buffer, Back))
        .notifies(LIST, "rpush"),
];

fn open<'a>(request: &Request, buffer: &'a mut WriteBuffer) -> Result<Collection<'a>, Reply> {
    buffer.collection(request.key(1), Type::List)
}

/// Pushes elements one after the other.
pub(super) fn extend(list: &mut Collection<'_>, end: End, elements: impl IntoIterator<Item = Bytes>) {
    let mut pushes = Pushes::decode(list.metadata());
    for value in elements {
        list.push(end, Row { subkey: pushes.next(end), value });
    }
    list.set_metadata(pushes.encode());
}

fn elements(rows: Vec<Row>) -> Reply {
    Reply::strings(rows.into_iter().map(|row| row.value))
}

fn row_at(list: &mut Collection<'_>, index: i64) -> Result<Option<Row>, Reply> {
    Ok(list.range(Index::Order, ranks::between(index, index, list.len()))?.pop())
}

/// Redis uses 0 for "no limit".
const fn limit_or_max(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}

/// The ranks and rows of the first `wanted` occurrences of an element, among the `depth` elements at one end.
fn search(
    list: &mut Collection<'_>,
    element: &Bytes,
    from: End,
    wanted: u64,
    depth: u64,
) -> Result<Vec<(u64, Row)>, Reply> {
    let skips = depth.min(list.len()) > list.elements_in(READ_SEARCH_BYTES_MAX)
        && element.len() <= SEARCHED_BYTES_MAX;
    let mut walk = Walk::new(list, from, depth, !skips && wanted >= list.len())?;
    let mut found = Vec::new();
    let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
    while found.len() < wanted
        && let Some(window) = walk.next(list)?
    {
        found.extend(window.into_iter().filter(|(_, row)| row.value == element));
        if skips && found.len() < wanted {
            walk.skip_to(list, element)?;
        }
    }
    found.truncate(wanted);
    Ok(found)
}

fn push(request: &Request, buffer: &mut WriteBuffer, end: End) -> Result<Reply, Reply> {
    let mut list = open(request, buffer)?;
    extend(&mut list, end, request.words[2..].iter().cloned());
    Ok(Reply::count(list.len()))
}

fn pushx(request: &Request, buffer: &mut WriteBuffer, end: End) -> Result<Reply, Reply> {
    if open(request, buffer)?.exists() { push(request, buffer, end) } else { Ok(Reply::Integer(0)) }
}

fn pop(request: &Request, buffer: &mut WriteBuffer, end: End) -> Result<Reply, Reply> {
    if request.words.len() > 3 {
        return Err(wrong_arity(request.definition.name));
    }
    let count = arguments::pop_count(&request.words)?;
    let mut list = open(request, buffer)?;
    Ok(match count {
        None => ranks::pop(&mut list, end, 1)?.pop().map_or(Reply::Nil, |row| Reply::Bulk(row.value)),
        Some(count) if list.exists() => elements(ranks::pop(&mut list, end, count)?),
        Some(_) => Reply::NilArray,
    })
}

fn bpop(request: &Request, buffer: &mut WriteBuffer, end: End) -> Result<Reply, Reply> {
    let popped = ranks::try_pop(request, buffer, Type::List, end)?;
    Ok(popped.map_or(Reply::NilArray, |(name, row)| Reply::strings([name, row.value])))
}

fn pop_event(end: End) -> Event {
    (LIST, if end == Front { "lpop" } else { "rpop" })
}

fn pop_many(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let pop = MultiPop::parse(request, ENDS)?;
    let event = pop_event(pop.end);
    let popped = ranks::pop_first(request, buffer, Type::List, pop)?;
    request.keys.iter().for_each(|key| buffer.report(key, &[event]));
    Ok(popped.map_or(Reply::NilArray, |(name, rows)| Reply::Array(vec![Reply::Bulk(name), elements(rows)])))
}

fn move_element(request: &Request, buffer: &mut WriteBuffer, from: End, to: End) -> Result<Reply, Reply> {
    if open(request, buffer)?.exists() {
        // A destination of the wrong type must fail the command before the element is removed.
        buffer.collection(request.key(2), Type::List)?;
    }
    let Some(row) = ranks::pop(&mut open(request, buffer)?, from, 1)?.pop() else { return Ok(Reply::Nil) };
    extend(&mut buffer.collection(request.key(2), Type::List)?, to, [row.value.clone()]);
    let events = [(LIST, if to == Front { "lpush" } else { "rpush" }), pop_event(from)];
    buffer.report(&request.keys[1], if request.keys[0] == request.keys[1] { &events } else { &events[..1] });
    buffer.report(&request.keys[0], &events[1..]);
    Ok(Reply::Bulk(row.value))
}

/// `LMOVE`, and `BLMOVE`, which adds a timeout.
fn lmove(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let from = arguments::end(&request.words[3], ENDS)?;
    let to = arguments::end(&request.words[4], ENDS)?;
    request.words.get(5).map(|word| timeout(word)).transpose()?;
    move_element(request, buffer, from, to)
}

/// `RPOPLPUSH`, and `BRPOPLPUSH`, which adds a timeout.
fn rpoplpush(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    request.words.get(3).map(|word| timeout(word)).transpose()?;
    move_element(request, buffer, Back, Front)
}

fn lindex(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut list = open(request, buffer)?;
    let row = if list.exists() { row_at(&mut list, request.integer(2)?)? } else { None };
    Ok(row.map_or(Reply::Nil, |row| Reply::Bulk(row.value)))
}

fn linsert(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let side = arguments::end(&request.words[2], ["before", "after"])?;
    let mut list = open(request, buffer)?;
    let element = request.words[4].clone();
    let Some((pivot, _)) = search(&mut list, &request.words[3], Front, 1, u64::MAX)?.pop() else {
        return Ok(Reply::Integer(if list.exists() { -1 } else { 0 }));
    };
    let rank = pivot + u64::from(side == Back);
    if rank == 0 || rank == list.len() {
        extend(&mut list, side, [element]);
    } else {
        insertion::insert(&mut list, rank, element)?;
    }
    Ok(Reply::count(list.len()))
}

fn lpos(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut occurrence = 1;
    let mut count = None;
    let mut depth = 0;
    for option in request.words[3..].chunks(2) {
        let [name, value] = option else { return Err(SYNTAX) };
        match &*lowercase(name) {
            b"rank" if value == "0" => {
                return Err(Reply::error(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative \
                     to start from the end of the list",
                ));
            }
            b"rank" => occurrence = arguments::signed_count(value)?,
            b"count" => count = Some(arguments::at_least(0, value, "ERR COUNT can't be negative")?),
            b"maxlen" => depth = arguments::at_least(0, value, "ERR MAXLEN can't be negative")?,
            _ => return Err(SYNTAX),
        }
    }
    let from = if occurrence < 0 { Back } else { Front };
    let skipped = occurrence.unsigned_abs() - 1;
    let wanted = count.map_or(1, limit_or_max).saturating_add(skipped);
    let found = search(&mut open(request, buffer)?, &request.words[2], from, wanted, limit_or_max(depth))?;
    let mut ranks =
        found.iter().skip(skipped.try_into().unwrap_or(usize::MAX)).map(|(rank, _)| Reply::count(*rank));
    Ok(if count.is_some() { Reply::Array(ranks.collect()) } else { ranks.next().unwrap_or(Reply::Nil) })
}

fn lrange(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let first = request.integer(2)?;
    let last = request.integer(3)?;
    let mut list = open(request, buffer)?;
    list.range(Index::Order, ranks::between(first, last, list.len())).map(elements)
}

fn lrem(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let count = request.integer(2)?;
    let mut list = open(request, buffer)?;
    let from = if count < 0 { Back } else { Front };
    let found = search(&mut list, &request.words[3], from, limit_or_max(count.unsigned_abs()), u64::MAX)?;
    let rows: Vec<Row> = found.into_iter().map(|(_, row)| row).collect();
    ranks::remove(&mut list, &rows).map(|()| Reply::count(rows.len()))
}

fn lset(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut list = open(request, buffer)?;
    if !list.exists() {
        return Err(Reply::error("ERR no such key"));
    }
    let old = row_at(&mut list, request.integer(2)?)?.ok_or(Reply::error("ERR index out of range"))?;
    list.replace(Index::Order, Row { value: request.words[3].clone(), ..old });
    Ok(OK)
}

fn ltrim(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let first = request.integer(2)?;
    let last = request.integer(3)?;
    let mut list = open(request, buffer)?;
    let kept = ranks::between(first, last, list.len());
    let removed = [0..kept.start, kept.end..list.len()];
    ranks::trim(&mut list, removed, [kept, 0..0]).map(|()| OK)
}
