//! Sets.

use bytes::Bytes;
use haystack_wire::layout::names::{self, set_member, set_row};
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{Index, Type};

use super::algebra::Operation::{self, Difference, Intersection, Union};
use super::{algebra, arguments, cursor, ranks};
use crate::event_classes::SET;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Keys::{self, Between, Counted};
use crate::family::Prefetch::{Head, Names, Preview};
use crate::family::{Definition, Request, command};
use crate::protocol::{Reply, SYNTAX};
use crate::view::{Collection, View};

/// Redis lists a set of up to this many integers in numeric order.
const ORDERED_MEMBERS_MAX: usize = 512;

pub(super) static COMMANDS: &[Definition] = &[
    command("sadd", -3, Write, Names(1), sadd).notifies(SET, "sadd"),
    command("scard", 2, Read, Head, |request, view| ranks::len(request, view, Type::Set)),
    command("sdiff", -2, Read, Preview, |request, view| combine(request, view, Difference))
        .with_keys(Keys::ALL),
    command("sdiffstore", -3, ReadWrite, Preview, |request, view| store(request, view, Difference))
        .with_keys(Keys::ALL)
        .notifies(SET, "sdiffstore"),
    command("sinter", -2, Read, Preview, |request, view| combine(request, view, Intersection))
        .with_keys(Keys::ALL),
    command("sintercard", -3, Read, Preview, sintercard).with_keys(Counted(1)),
    command("sinterstore", -3, ReadWrite, Preview, |request, view| store(request, view, Intersection))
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
    command("sunion", -2, Read, Preview, |request, view| combine(request, view, Union)).with_keys(Keys::ALL),
    command("sunionstore", -3, ReadWrite, Preview, |request, view| store(request, view, Union))
        .with_keys(Keys::ALL)
        .notifies(SET, "sunionstore"),
];

fn open<'a>(request: &Request, view: &'a mut View) -> Result<Collection<'a>, Reply> {
    view.collection(request.key(1), Type::Set)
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

fn combined(view: &mut View, keys: &[Bytes], operation: Operation) -> Result<Vec<Bytes>, Reply> {
    let sources = algebra::sources(view, keys, Type::Set)?;
    Ok(operation.apply(view, sources, algebra::sum)?.into_iter().map(|scored| scored.member).collect())
}

fn combine(request: &Request, view: &mut View, operation: Operation) -> Result<Reply, Reply> {
    combined(view, &request.keys, operation).map(listing)
}

fn store(request: &Request, view: &mut View, operation: Operation) -> Result<Reply, Reply> {
    let members = combined(view, &request.keys[1..], operation)?;
    view.check_edited(Type::Set, members.len() as u64)?;
    view.delete(&request.keys[0]);
    let mut set = open(request, view)?;
    members.iter().for_each(|member| set.insert(Index::Names, set_row(member)));
    Ok(Reply::count(members.len()))
}

fn sadd(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let mut set = open(request, view)?;
    Ok(Reply::count(request.words[2..].iter().filter(|member| add(&mut set, member)).count()))
}

fn sintercard(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let options = request.words[2..].get(arguments::key_count(&request.words[1])?..);
    let options = options.ok_or(Reply::error("ERR Number of keys can't be greater than number of args"))?;
    let limit = algebra::parse_limit(options)?;
    let sources = algebra::sources(view, &request.keys, Type::Set)?;
    algebra::count_intersection(view, sources, limit)
}

fn sismember(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    Ok(Reply::count(contains(&mut open(request, view)?, &request.words[2])))
}

fn smembers(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    Ok(listing(open(request, view)?.all()?.iter().map(set_member)))
}

fn smismember(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let mut set = open(request, view)?;
    Ok(Reply::Array(
        request.words[2..].iter().map(|member| Reply::count(contains(&mut set, member))).collect(),
    ))
}

fn smove(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let mut source = open(request, view)?;
    let member = &request.words[3];
    if !source.exists() {
        return Ok(Reply::Integer(0));
    }
    let is_member = contains(&mut source, member);
    let mut destination = view.collection(request.key(2), Type::Set)?;
    if is_member && request.words[1] != request.words[2] {
        add(&mut destination, member);
        open(request, view)?.remove(Index::Names, names::subkey(member));
        view.report(&request.keys[0], &[(SET, "srem")]);
        view.report(&request.keys[1], &[(SET, "sadd")]);
    }
    Ok(Reply::count(is_member))
}

fn spop(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let count = arguments::pop_count(&request.words)?;
    let mut set = open(request, view)?;
    count.filter(|count| *count < set.len()).map_or(Ok(()), |count| set.check_edited(count))?;
    let rows = set.sample(count.map_or(1, u64::cast_signed))?;
    ranks::remove(&mut set, &rows)?;
    let mut members = rows.iter().map(set_member).map(Reply::Bulk);
    Ok(if count.is_some() { Reply::Set(members.collect()) } else { members.next().unwrap_or(Reply::Nil) })
}

fn srandmember(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let count = match &request.words[2..] {
        [] => None,
        [count] => Some(arguments::signed_count(count)?),
        _ => return Err(SYNTAX),
    };
    let rows = open(request, view)?.sample(count.unwrap_or(1))?;
    let mut members = rows.iter().map(set_member);
    Ok(if count.is_some() { Reply::strings(members) } else { members.next().map_or(Reply::Nil, Reply::Bulk) })
}

fn srem(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let mut set = open(request, view)?;
    let removed =
        request.words[2..].iter().filter_map(|member| set.take(Index::Names, names::subkey(member)));
    Ok(Reply::count(removed.count()))
}

fn sscan(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    cursor::scan(request, view, Type::Set, |rows| {
        ordered(rows.iter().map(set_member)).into_iter().map(|member| (member, None)).collect()
    })
}
