//! Strings and counters.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::{Expiry, parse_number};

use super::expiry::{Time, TtlOption, persist};
use crate::buffer::{Need, WriteBuffer};
use crate::context::integer;
use crate::event_classes::STRING;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Prefetch::{Parts, Value};
use crate::family::{Arguments, Definition, Keys, LENGTH, Request, command, native};
use crate::float::Float;
use crate::native::{Change, Native, Output, When};
use crate::protocol::{Reply, SYNTAX, lowercase, wrong_arity};

const NEVER: Option<Expiry> = Some(Expiry::Never);

pub(super) static COMMANDS: &[Definition] = &[
    command("append", 3, Write, LENGTH, append).notifies(STRING, "append"),
    native("decr", 2, ReadWrite, |args| Ok(increment(args, -1))),
    native("decrby", 3, ReadWrite, decrby),
    native("delifeq", 3, ReadWrite, delifeq),
    native("get", 2, Read, |args| Ok(args.read(Output::Value))),
    native("getdel", 2, ReadWrite, |args| Ok(args.change(Change::Delete, Output::Value))),
    native("getex", -2, ReadWrite, getex),
    command("getrange", 4, Read, Parts(select_range), getrange),
    native("getset", 3, ReadWrite, |args| put(args, 2, NEVER, Output::Value)),
    native("haystack.token", 3, Read, |args| Ok(args.read(Output::Token(args.words[2].clone().into())))),
    native("incr", 2, ReadWrite, |args| Ok(increment(args, 1))),
    native("incrby", 3, ReadWrite, |args| Ok(increment(args, integer(&args.words[2])?))),
    command("incrbyfloat", 3, ReadWrite, Value, incrbyfloat).notifies(STRING, "incrbyfloat"),
    native("mget", -2, Read, |args| Ok(Native::read_each(args.keys(), Output::Values))).with_keys(Keys::ALL),
    native("mset", -3, Write, |args| mset(args, Output::OkOrNil)).with_keys(Keys::Pairs),
    native("msetex", -4, Write, msetex).with_keys(Keys::CountedPairs),
    native("msetnx", -3, Write, |args| Ok(mset(args, Output::OneOrZero)?.when(When::Absent)))
        .with_keys(Keys::Pairs),
    native("psetex", 4, Write, |args| setex(args, Time::Millis)),
    native("set", -3, Write, set),
    native("setex", 4, Write, |args| setex(args, Time::Seconds)),
    native("setnx", 3, Write, |args| Ok(put(args, 2, NEVER, Output::OneOrZero)?.when(When::Absent))),
    command("setrange", 4, Write, LENGTH, setrange).notifies(STRING, "setrange"),
    command("strlen", 2, Read, LENGTH, strlen),
    command("substr", 4, Read, Parts(select_range), getrange),
];

/// Stores the word at this position. Without an expiry, the deadline has passed.
#[inline]
fn put(args: &Arguments<'_>, at: usize, expiry: Option<Expiry>, output: Output) -> Result<Native, Reply> {
    let value = args.value(at)?;
    Ok(args
        .change(if let Some(expiry) = expiry { Change::Put(value, expiry) } else { Change::Delete }, output))
}

fn set(args: &Arguments<'_>) -> Result<Native, Reply> {
    let mut condition = None;
    let mut output = Output::OkOrNil;
    let mut ttl = TtlOption::Missing;
    let mut rest = args.words[3..].iter();
    while let Some(word) = rest.next() {
        match (&*lowercase(word), &condition) {
            (b"nx", None | Some(When::Absent)) => condition = Some(When::Absent),
            (b"xx", None | Some(When::Present)) => condition = Some(When::Present),
            (b"ifeq", None) => condition = Some(When::Equal(rest.next().ok_or(SYNTAX)?.clone().into())),
            (b"get", _) => output = Output::Value,
            (option, _) => ttl = ttl.and(option, b"keepttl", &mut rest)?,
        }
    }
    Ok(put(args, 2, new_expiry(args, ttl)?, output)?.when(condition))
}

/// The expiry that the options of `SET` or `MSETEX` ask for, or `None` if the deadline has passed.
#[inline]
fn new_expiry(args: &Arguments<'_>, ttl: TtlOption<'_>) -> Result<Option<Expiry>, Reply> {
    match ttl {
        TtlOption::Missing => Ok(NEVER),
        TtlOption::Flag => Ok(Some(Expiry::Keep)),
        TtlOption::Given(time, word) => time.expiry(args, word),
    }
}

fn setex(args: &Arguments<'_>, time: Time) -> Result<Native, Reply> {
    put(args, 3, time.expiry(args, &args.words[2])?, Output::OkOrNil)
}

fn mset(args: &Arguments<'_>, output: Output) -> Result<Native, Reply> {
    let (pairs, []) = args.words[1..].as_chunks() else { return Err(wrong_arity(args.name)) };
    put_each(args, pairs, NEVER, output)
}

fn msetex(args: &Arguments<'_>) -> Result<Native, Reply> {
    let count = parse_number(&args.words[1]).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(Reply::error("ERR invalid numkeys value or out of range"))?;
    let (pairs, options) = args.words[2..].split_at_checked(2 * count as usize).ok_or(SYNTAX)?;
    let mut condition = None;
    let mut ttl = TtlOption::Missing;
    let mut rest = options.iter();
    while let Some(word) = rest.next() {
        match (&*lowercase(word), &condition) {
            (b"nx", None | Some(When::Absent)) => condition = Some(When::Absent),
            (b"xx", None | Some(When::Present)) => condition = Some(When::Present),
            (option, _) => ttl = ttl.and(option, b"keepttl", &mut rest)?,
        }
    }
    Ok(put_each(args, pairs.as_chunks().0, new_expiry(args, ttl)?, Output::OneOrZero)?.when(condition))
}

/// Like [`put`], for pairs of key and value.
fn put_each(
    args: &Arguments<'_>,
    pairs: &[[Bytes; 2]],
    expiry: Option<Expiry>,
    output: Output,
) -> Result<Native, Reply> {
    pairs.iter().try_for_each(|[_, value]| args.context.check_value(value.len()))?;
    let put = |[name, value]: &[Bytes; 2]| {
        let change = expiry.map_or(Change::Delete, |expiry| Change::Put(value.clone(), expiry));
        (args.context.database.key(name), change)
    };
    Ok(Native::each(pairs.iter().map(put), output))
}

fn getex(args: &Arguments<'_>) -> Result<Native, Reply> {
    let mut rest = args.words[2..].iter();
    let mut ttl = TtlOption::Missing;
    while let Some(word) = rest.next() {
        ttl = ttl.and(&lowercase(word), b"persist", &mut rest)?;
    }
    Ok(match ttl {
        TtlOption::Missing => args.read(Output::Value),
        TtlOption::Flag => persist(args, Output::Value),
        TtlOption::Given(time, word) => match time.expiry(args, word) {
            // Redis looks up the key before it checks the time.
            Err(Reply::Error(text)) => args.read(Output::Error(text.into_owned().into())),
            expiry => args.change(expiry?.map_or(Change::Delete, Change::Expire), Output::Value),
        },
    })
}

fn strlen(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(Reply::count(buffer.string_len(&request.keys[0])?.unwrap_or(0)))
}

fn select_range(words: &[Bytes], need: &mut Need) {
    if let (Some(first), Some(last)) = (parse_number(&words[2]), parse_number(&words[3])) {
        need.select_between(first, last);
    }
}

fn getrange(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let offsets = [request.integer(2)?, request.integer(3)?];
    let len = buffer.string_len(&request.keys[0])?.unwrap_or(0);
    buffer.substring(&request.keys[0], substring(len, offsets), 0).map(Reply::Bulk)
}

/// The bytes of a string of this length between two inclusive offsets, which count from the end if negative.
fn substring(len: usize, [start, end]: [i64; 2]) -> Range<usize> {
    let len = len as i64;
    let [first, last] = [start, end].map(|at| if at < 0 { (len + at).max(0) } else { at });
    let last = last.min(len - 1);
    if first > last || start < 0 && end < start { 0..0 } else { first as usize..last as usize + 1 }
}

fn delifeq(args: &Arguments<'_>) -> Result<Native, Reply> {
    Ok(args.change(Change::Delete, Output::Count).when(When::Equal(args.value(2)?.into())))
}

fn increment(args: &Arguments<'_>, by: i64) -> Native {
    args.change(Change::Increment(by), Output::Sum)
}

fn decrby(args: &Arguments<'_>) -> Result<Native, Reply> {
    let by = integer(&args.words[2])?.checked_neg().ok_or(Reply::error("ERR decrement would overflow"))?;
    Ok(increment(args, by))
}

fn incrbyfloat(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let old = Float::parse(buffer.string(&request.keys[0])?.as_deref().unwrap_or(b"0"))?;
    let sum = Bytes::from(old.add(Float::parse(&request.words[2])?)?);
    buffer.put(&request.keys[0], sum.clone(), Expiry::Keep).map(|()| Reply::Bulk(sum))
}

fn append(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    splice(request, buffer, None, &request.words[2])
}

fn setrange(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let offset = request.integer(2)?.try_into().map_err(|_| Reply::error("ERR offset is out of range"))?;
    splice(request, buffer, Some(offset), &request.words[3])
}

/// Overwrites part of a value or appends to it, and replies with the new length.
fn splice(
    request: &Request,
    buffer: &mut WriteBuffer,
    offset: Option<usize>,
    part: &Bytes,
) -> Result<Reply, Reply> {
    let len = buffer.string_len(&request.keys[0])?.unwrap_or(0);
    if offset.is_some() && part.is_empty() {
        return Ok(Reply::count(len));
    }
    let start = offset.unwrap_or(len);
    let end = start.saturating_add(part.len());
    request.context.check_value(end)?;
    buffer.patch(&request.keys[0], start, part.clone()).map(|()| Reply::count(end.max(len)))
}
