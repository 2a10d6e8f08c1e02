//! Hashes.

use std::borrow::Cow;

use bytes::Bytes;
use haystack_wire::layout::hash::{self, Field};
use haystack_wire::layout::names;
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{Index, Row, Select, Type};

use super::{arguments, cursor};
use crate::buffer::{Collection, Need, WriteBuffer};
use crate::event_classes::HASH;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Prefetch::{Names, Preview, Rows};
use crate::family::{Definition, Request, command};
use crate::float::Float;
use crate::protocol::{OK, Reply, wrong_arity};

pub(super) const WRONG_FIELD_COUNT: Reply = Reply::Error(Cow::Borrowed(
    "ERR numfields should be greater than 0 and match the provided number of fields",
));

pub(super) static COMMANDS: &[Definition] = &[
    command("hdel", -3, Write, Names(1), hdel).notifies(HASH, "hdel"),
    command("hexists", 3, Read, Names(1), hexists),
    command("hget", 3, Read, Names(1), hget),
    command("hgetall", 2, Read, Preview, hgetall),
    command("hgetdel", -5, ReadWrite, Names(1), hgetdel).notifies(HASH, "hdel"),
    command("hincrby", 4, ReadWrite, Names(2), hincrby).notifies(HASH, "hincrby"),
    command("hincrbyfloat", 4, ReadWrite, Names(2), hincrbyfloat).notifies(HASH, "hincrbyfloat"),
    command("hkeys", 2, Read, Preview, hkeys),
    command("hlen", 2, Read, Rows(select_count), hlen),
    command("hmget", -3, Read, Names(1), hmget),
    command("hmset", -4, Write, Names(2), |request, buffer| hset(request, buffer).map(|_| OK))
        .notifies(HASH, "hset"),
    command("hrandfield", -2, Read, Preview, hrandfield),
    command("hscan", -3, Read, Preview, hscan),
    command("hset", -4, Write, Names(2), hset).notifies(HASH, "hset"),
    command("hsetnx", 4, Write, Names(2), hsetnx).notifies(HASH, "hset"),
    command("hstrlen", 3, Read, Names(1), hstrlen),
    command("hvals", 2, Read, Preview, hvals),
];

/// The head has the count, which may include due fields. A leader removes them all before it tells a rank.
fn select_count(_: &[Bytes], need: &mut Need) {
    need.select(Select::Rank { index: Index::Names, subkey: Bytes::new() }, 0);
}

pub(super) fn open<'a>(request: &Request, buffer: &'a mut WriteBuffer) -> Result<Collection<'a>, Reply> {
    buffer.collection(request.key(1), Type::Hash)
}

fn find(hash: &mut Collection<'_>, subkey: &Bytes) -> Option<Field> {
    hash.get(Index::Names, subkey).map(|value| Field::from_row(&Row { subkey: subkey.clone(), value }))
}

/// The value of a field.
pub(super) fn get(hash: &mut Collection<'_>, name: &[u8]) -> Option<Bytes> {
    find(hash, &names::subkey(name)).map(|field| field.value)
}

/// Sets a field, and returns whether it is new. It keeps its deadline.
pub(super) fn set(hash: &mut Collection<'_>, name: &Bytes, value: Bytes) -> bool {
    let subkey = names::subkey(name);
    if let Some(old) = find(hash, &subkey) {
        hash.replace(Index::Names, Row { subkey, value: Field { value, ..old }.row_value() });
        return false;
    }
    let ordinal = hash::next_ordinal(hash.metadata());
    hash.insert(
        Index::Names,
        Row { subkey, value: Field { ordinal, name: name.clone(), value }.row_value() },
    );
    hash.set_metadata(hash::metadata(ordinal.wrapping_add(1)));
    true
}

/// Removes the deadlines of those of these fields that exist, before they are overwritten or removed.
fn clear_deadlines<'a>(hash: &mut Collection<'_>, names: impl IntoIterator<Item = &'a Bytes>) {
    if hash.rows(Index::Deadlines) == 0 {
        return;
    }
    for subkey in names.into_iter().map(|name| names::subkey(name)) {
        // A leader returns a deadline with its field, so asking for that of an absent field would take another round.
        if hash.get(Index::Names, &subkey).is_some() {
            hash.take(Index::Deadlines, subkey);
        }
    }
}

/// The fields that follow their number, which is the word at this position. Each field takes `step` words.
pub(super) fn counted_fields(request: &Request, at: usize, step: usize) -> Result<&[Bytes], Reply> {
    let fields = &request.words[at + 1..];
    let words = usize::try_from(request.integer(at)?).ok().and_then(|count| count.checked_mul(step));
    if words == Some(fields.len()) && !fields.is_empty() { Ok(fields) } else { Err(WRONG_FIELD_COUNT) }
}

fn in_insertion_order(rows: &[Row]) -> impl Iterator<Item = Field> + use<> {
    let mut fields: Vec<Field> = rows.iter().map(Field::from_row).collect();
    fields.sort_by_key(|field| field.ordinal);
    fields.into_iter()
}

fn pair(field: Field) -> (Reply, Reply) {
    (Reply::Bulk(field.name), Reply::Bulk(field.value))
}

fn hdel(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut hash = open(request, buffer)?;
    clear_deadlines(&mut hash, &request.words[2..]);
    Ok(Reply::count(
        request.words[2..].iter().filter_map(|name| hash.take(Index::Names, names::subkey(name))).count(),
    ))
}

fn hexists(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(Reply::count(get(&mut open(request, buffer)?, &request.words[2]).is_some()))
}

fn hget(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(get(&mut open(request, buffer)?, &request.words[2]).map_or(Reply::Nil, Reply::Bulk))
}

fn hgetall(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(Reply::Map(in_insertion_order(&open(request, buffer)?.all()?).map(pair).collect()))
}

/// Like Valkey 9.1, this does not check the keyword `FIELDS`.
fn hgetdel(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let fields = counted_fields(request, 3, 1)?;
    let mut hash = open(request, buffer)?;
    clear_deadlines(&mut hash, fields);
    let values = fields.iter().map(|name| {
        let subkey = names::subkey(name);
        let Some(field) = find(&mut hash, &subkey) else { return Reply::Nil };
        hash.remove(Index::Names, subkey);
        Reply::Bulk(field.value)
    });
    Ok(Reply::Array(values.collect()))
}

fn hincrby(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let name = &request.words[2];
    let increment = request.integer(3)?;
    let mut hash = open(request, buffer)?;
    let old = get(&mut hash, name).map_or(Some(0), |value| parse_number(&value));
    let old = old.ok_or(Reply::error("ERR hash value is not an integer"))?;
    let new = old.checked_add(increment).ok_or(Reply::error("ERR increment or decrement would overflow"))?;
    set(&mut hash, name, new.to_string().into());
    Ok(Reply::Integer(new))
}

fn hincrbyfloat(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let name = &request.words[2];
    let increment = Float::parse(&request.words[3])?;
    if !increment.is_finite() {
        return Err(Reply::error("ERR value is NaN or Infinity"));
    }
    let mut hash = open(request, buffer)?;
    let old = Float::parse(get(&mut hash, name).as_deref().unwrap_or(b"0"));
    let old = old.map_err(|error| match error {
        Reply::Error(_) => Reply::error("ERR hash value is not a float"),
        refused => refused,
    });
    let new = Bytes::from(old?.add(increment)?);
    set(&mut hash, name, new.clone());
    Ok(Reply::Bulk(new))
}

fn hkeys(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(Reply::strings(in_insertion_order(&open(request, buffer)?.fields()?).map(|field| field.name)))
}

fn hlen(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut hash = open(request, buffer)?;
    // A script has not [prefetched](select_count) the rank.
    if hash.rows(Index::Deadlines) > 0 {
        hash.require_rank(Index::Names, &Bytes::new())?;
    }
    Ok(Reply::count(hash.len()))
}

fn hmget(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut hash = open(request, buffer)?;
    let values = request.words[2..].iter().map(|name| get(&mut hash, name).map_or(Reply::Nil, Reply::Bulk));
    Ok(Reply::Array(values.collect()))
}

fn hrandfield(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let (count, has_values) = arguments::sample_options(&request.words, b"withvalues")?;
    let rows = open(request, buffer)?.sample(count.unwrap_or(1))?;
    let mut fields = rows.iter().map(Field::from_row);
    Ok(match count {
        None => fields.next().map_or(Reply::Nil, |field| Reply::Bulk(field.name)),
        Some(_) if has_values => Reply::Pairs(fields.map(pair).collect()),
        Some(_) => Reply::strings(fields.map(|field| field.name)),
    })
}

fn hscan(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    cursor::scan(request, buffer, Type::Hash, |rows| {
        in_insertion_order(rows).map(|field| (field.name, Some(field.value))).collect()
    })
}

fn hset(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let (pairs, []) = request.words[2..].as_chunks() else {
        return Err(wrong_arity(request.definition.name));
    };
    let mut hash = open(request, buffer)?;
    clear_deadlines(&mut hash, pairs.iter().map(|[name, _]| name));
    Ok(Reply::count(pairs.iter().filter(|[name, value]| set(&mut hash, name, value.clone())).count()))
}

fn hsetnx(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut hash = open(request, buffer)?;
    let name = &request.words[2];
    Ok(Reply::count(get(&mut hash, name).is_none() && set(&mut hash, name, request.words[3].clone())))
}

fn hstrlen(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(Reply::count(get(&mut open(request, buffer)?, &request.words[2]).map_or(0, |value| value.len())))
}

fn hvals(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(Reply::strings(in_insertion_order(&open(request, buffer)?.all()?).map(|field| field.value)))
}
