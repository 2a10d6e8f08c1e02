//! Sets.

use bytes::Bytes;
use haystack_wire::layout::names::{self, set_member, set_row};
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{Index, Type};

use super::algebra::Operation::{self, Difference, Intersection, Union};
use super::{algebra, arguments, cursor, ranks};
use crate::buffer::{Collection, WriteBuffer};
use crate::event_classes::SET;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Keys::{self, Between, Counted};
use crate::family::Prefetch::{Head, Names, Preview};
use crate::family::{Definition, Request, command};
use crate::protocol::{Reply, SYNTAX};

/// Redis lists a set of up to this many integers in numeric order.
const ORDERED_MEMBERS_MAX: usize = 512;

pub(super) static COMMANDS: &[Definition] = &[
    command("sadd", -3, Write, Names(1), sadd).notifies(SET, "sadd"),
    command("scard", 2, Read, Head, |request, buffer| ranks::len(request, buffer, Type::Set)),
    command("sdiff", -2, Read, Preview, |request, buffer| combine(request, buffer, Difference))
        .with_keys(Keys::ALL),
    command("sdiffstore", -3, ReadWrite, Preview, |request, buffer| store(request, buffer, Difference))
        .with_keys(Keys::ALL)
        .notifies(SET, "sdiffstore"),
    command("sinter", -2, Read, Preview, |request, buffer| combine(request, buffer, Intersection))
        .with_keys(Keys::ALL),
    command("sintercard", -3, Read, Preview, sintercard).with_keys(Counted(1)),
    command("sinterstore", -3, ReadWrite, Preview, |request, buffer| store(request, buffer, Intersection))
        .with_keys(Keys::ALL)
        .notifies(SET, "sinterstore"),
    command("sismember", 3, Read, Names(1), sismember),
    command("smembers", 2, Read, Preview, smembers),
    command("smismember", -3, Read, Names(1), smismember),
    command("smove", 4, Write, Names(1), smove).with_keys(Between(1, 2)),
    command("spop", -2, ReadWrite, Preview, spop).notifies(SET, "spop"),
    command("srandmember", -2, Read, Preview, srandmember),
    command("srem", -3, Write, Names(1), srem).notifies(SET, "srem"),
    command("sscan", -3, Read, Preview, sscan),
    command("sunion", -2, Read, Preview, |request, buffer| combine(request, buffer, Union))
        .with_keys(Keys::ALL),
    command("sunionstore", -3, ReadWrite, Preview, |request, buffer| store(request, buffer, Union))
        .with_keys(Keys::ALL)
        .notifies(SET, "sunionstore"),
];

fn open<'a>(request: &Request, buffer: &'a mut WriteBuffer) -> Result<Collection<'a>, Reply> {
    buffer.collection(request.key(1), Type::Set)
}

fn contains(set: &mut Collection<'_>, member: &[u8]) -> bool {
    set.get(Index::Names, &names::subkey(member)).is_some()
}

/// Adds a member, and returns whether it is new.
fn add(set: &mut Collection<'_>, member: &Bytes) -> bool {
    let row = set_row(member);
    let is_new = set.get(Index::Names, &row.subkey).is_none();
    if is_new {
        set.insert(Index::Names, row);
    }
    is_new
}

/// Sorts the members of a small set: integers by value, and then other members by their bytes.
pub(super) fn ordered(members: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
    let mut members = Vec::from_iter(members);
    if members.len() <= ORDERED_MEMBERS_MAX {
        members.sort_by_cached_key(|member| parse_number(member).ok_or_else(|| member.clone()));
    }
    members
}

fn listing(members: impl IntoIterator<Item = Bytes>) -> Reply {
    Reply::Set(ordered(members).into_iter().map(Reply::Bulk).collect())
}

fn combined(buffer: &mut WriteBuffer, keys: &[Bytes], operation: Operation) -> Result<Vec<Bytes>, Reply> {
    let sources = algebra::sources(buffer, keys, Type::Set)?;
    Ok(operation.apply(buffer, sources, algebra::sum)?.into_iter().map(|scored| scored.member).collect())
}

fn combine(request: &Request, buffer: &mut WriteBuffer, operation: Operation) -> Result<Reply, Reply> {
    combined(buffer, &request.keys, operation).map(listing)
}

fn store(request: &Request, buffer: &mut WriteBuffer, operation: Operation) -> Result<Reply, Reply> {
    let members = combined(buffer, &request.keys[1..], operation)?;
    buffer.check_edited(Type::Set, members.len() as u64)?;
    buffer.delete(&request.keys[0]);
    let mut set = open(request, buffer)?;
    members.iter().for_each(|member| set.insert(Index::Names, set_row(member)));
    Ok(Reply::count(members.len()))
}

fn sadd(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut set = open(request, buffer)?;
    Ok(Reply::count(request.words[2..].iter().filter(|member| add(&mut set, member)).count()))
}

fn sintercard(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let options = request.words[2..].get(arguments::key_count(&request.words[1])?..);
    let options = options.ok_or(Reply::error("ERR Number of keys can't be greater than number of args"))?;
    let limit = algebra::parse_limit(options)?;
    let sources = algebra::sources(buffer, &request.keys, Type::Set)?;
    algebra::count_intersection(buffer, sources, limit)
}

fn sismember(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(Reply::count(contains(&mut open(request, buffer)?, &request.words[2])))
}

fn smembers(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(listing(open(request, buffer)?.all()?.iter().map(set_member)))
}

fn smismember(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut set = open(request, buffer)?;
    Ok(Reply::Array(
        request.words[2..].iter().map(|member| Reply::count(contains(&mut set, member))).collect(),
    ))
}

fn smove(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut source = open(request, buffer)?;
    let member = &request.words[3];
    if !source.exists() {
        return Ok(Reply::Integer(0));
    }
    let is_member = contains(&mut source, member);
    let mut destination = buffer.collection(request.key(2), Type::Set)?;
    if is_member && request.words[1] != request.words[2] {
        add(&mut destination, member);
        open(request, buffer)?.remove(Index::Names, names::subkey(member));
        buffer.report(&request.keys[0], &[(SET, "srem")]);
        buffer.report(&request.keys[1], &[(SET, "sadd")]);
    }
    Ok(Reply::count(is_member))
}

fn spop(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let count = arguments::pop_count(&request.words)?;
    let mut set = open(request, buffer)?;
    count.filter(|count| *count < set.len()).map_or(Ok(()), |count| set.check_edited(count))?;
    let rows = set.sample(count.map_or(1, u64::cast_signed))?;
    ranks::remove(&mut set, &rows)?;
    let mut members = rows.iter().map(set_member).map(Reply::Bulk);
    Ok(if count.is_some() { Reply::Set(members.collect()) } else { members.next().unwrap_or(Reply::Nil) })
}

fn srandmember(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let count = match &request.words[2..] {
        [] => None,
        [count] => Some(arguments::signed_count(count)?),
        _ => return Err(SYNTAX),
    };
    let rows = open(request, buffer)?.sample(count.unwrap_or(1))?;
    let mut members = rows.iter().map(set_member);
    Ok(if count.is_some() { Reply::strings(members) } else { members.next().map_or(Reply::Nil, Reply::Bulk) })
}

fn srem(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut set = open(request, buffer)?;
    let removed =
        request.words[2..].iter().filter_map(|member| set.take(Index::Names, names::subkey(member)));
    Ok(Reply::count(removed.count()))
}

fn sscan(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    cursor::scan(request, buffer, Type::Set, |rows| {
        ordered(rows.iter().map(set_member)).into_iter().map(|member| (member, None)).collect()
    })
}
