//! The commands on the deadlines of hash fields. They check their arguments in the same order as Valkey 9.1.

use bytes::Bytes;
use haystack_wire::layout::hash::{deadline_value, expiry_of};
use haystack_wire::layout::names;
use haystack_wire::message::data::{Date, Expiry};
use haystack_wire::message::rows::{Index, Row};

use super::expiry::Time::{self, Millis, Seconds, UnixMillis, UnixSeconds};
use super::expiry::{TtlOption, after, conditions};
use super::hash::{WRONG_FIELD_COUNT, counted_fields, get, open, set};
use crate::buffer::{Collection, WriteBuffer};
use crate::context::Context;
use crate::event_classes::{Event, HASH};
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Prefetch::Fields;
use crate::family::{Arguments, Definition, Request, command};
use crate::protocol::{Reply, SYNTAX, lowercase};

pub(super) static COMMANDS: &[Definition] = &[
    command("hexpire", -6, Write, Fields(1), |request, buffer| hexpire(request, buffer, Seconds)),
    command("hexpireat", -6, Write, Fields(1), |request, buffer| hexpire(request, buffer, UnixSeconds)),
    command("hexpiretime", -5, Read, Fields(1), |request, buffer| httl(request, buffer, UnixSeconds)),
    command("hgetex", -5, ReadWrite, Fields(1), hgetex),
    command("hpersist", -5, Write, Fields(1), hpersist).notifies(HASH, "hpersist"),
    command("hpexpire", -6, Write, Fields(1), |request, buffer| hexpire(request, buffer, Millis)),
    command("hpexpireat", -6, Write, Fields(1), |request, buffer| hexpire(request, buffer, UnixMillis)),
    command("hpexpiretime", -5, Read, Fields(1), |request, buffer| httl(request, buffer, UnixMillis)),
    command("hpttl", -5, Read, Fields(1), |request, buffer| httl(request, buffer, Millis)),
    command("hsetex", -6, Write, Fields(2), hsetex),
    command("httl", -5, Read, Fields(1), |request, buffer| httl(request, buffer, Seconds)),
];

/// The replies for one field.
const NO_FIELD: Reply = Reply::Integer(-2);
const NO_DEADLINE: Reply = Reply::Integer(-1);
const CONDITION_FAILED: Reply = Reply::Integer(0);
const CHANGED: Reply = Reply::Integer(1);
const REMOVED: Reply = Reply::Integer(2);

/// What a command does to the deadlines of its fields.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    /// Sets, keeps or removes them.
    Set(Expiry),
    /// Removes the fields, since the given time has passed.
    Passed,
}

impl Change {
    /// Parses a time. Also returns it in Unix milliseconds.
    fn parse(request: &Request, now_ms: u64, time: Time, word: &[u8]) -> Result<(Self, u64), Reply> {
        let context = Context { unix_ms: now_ms, ..request.context };
        let args = Arguments { name: request.definition.name, words: &request.words, context };
        let (ms, date) = time.parse(&args, word, 0)?;
        let unix_ms = date.map_or(now_ms.saturating_add_signed(ms), i64::unsigned_abs);
        Ok((after(ms, date).map_or(Self::Passed, Self::Set), unix_ms))
    }

    /// The change for an option, whose flag means `flag`. Without an option, it means `missing`.
    fn of_option(
        request: &Request,
        now_ms: u64,
        option: TtlOption<'_>,
        [missing, flag]: [Expiry; 2],
    ) -> Result<Self, Reply> {
        match option {
            TtlOption::Missing => Ok(Self::Set(missing)),
            TtlOption::Flag => Ok(Self::Set(flag)),
            TtlOption::Given(time, word) => {
                Self::parse(request, now_ms, time, word).map(|(change, _)| change)
            }
        }
    }

    /// Applies the change to a field that exists, and has this expiry.
    fn apply(self, hash: &mut Collection<'_>, name: &[u8], old: Expiry) {
        let subkey = names::subkey(name);
        let value = match self {
            Self::Set(Expiry::Keep) => return,
            Self::Set(expiry) => deadline_value(expiry),
            Self::Passed => {
                hash.remove(Index::Names, subkey.clone());
                None
            }
        };
        match (old, value) {
            (Expiry::Never, None) => {}
            (Expiry::Never, Some(value)) => hash.insert(Index::Deadlines, Row { subkey, value }),
            (_, Some(value)) => hash.replace(Index::Deadlines, Row { subkey, value }),
            (_, None) => hash.remove(Index::Deadlines, subkey),
        }
    }

    const fn event(self) -> Event {
        match self {
            Self::Set(Expiry::Keep | Expiry::Never) => (HASH, "hpersist"),
            Self::Set(_) => (HASH, "hexpire"),
            Self::Passed => (HASH, "hexpired"),
        }
    }
}

/// The options from the word `first` up to the keyword `FIELDS`, and the position of the number of fields.
fn options_from(request: &Request, first: usize) -> Result<(&[Bytes], usize), Reply> {
    let keyword = request.fields_keyword(first).ok_or(WRONG_FIELD_COUNT)?;
    Ok((&request.words[first..keyword], keyword + 1))
}

/// The expiry of a field, or `None` if there is no such field.
fn expiry(hash: &mut Collection<'_>, name: &[u8]) -> Option<Expiry> {
    let subkey = names::subkey(name);
    hash.get(Index::Names, &subkey)?;
    Some(expiry_of(hash.get(Index::Deadlines, &subkey).as_deref()))
}

/// The date from which the times to live are measured.
fn now_ms(request: &Request, buffer: &WriteBuffer) -> u64 {
    buffer.unix_ms.unwrap_or(request.context.unix_ms)
}

/// The Unix time at which a field expires.
fn expires_at(expiry: Expiry, now_ms: u64) -> Option<u64> {
    expiry.new_ttl_ms().map(|ms| expiry.date().map_or(now_ms.saturating_add(ms), Date::get))
}

fn hexpire(request: &Request, buffer: &mut WriteBuffer, time: Time) -> Result<Reply, Reply> {
    let (options, count_at) = options_from(request, 3)?;
    let [nx, xx, gt, lt] = conditions(options)?;
    let fields = counted_fields(request, count_at, 1)?;
    let now_ms = now_ms(request, buffer);
    let (change, new) = Change::parse(request, now_ms, time, &request.words[2])?;
    let mut hash = open(request, buffer)?;
    let replies = fields.iter().map(|name| {
        let Some(old) = expiry(&mut hash, name) else { return NO_FIELD };
        let is_refused = match expires_at(old, now_ms) {
            None => xx || gt,
            Some(old) => nx || gt && new <= old || lt && new >= old,
        };
        if is_refused {
            return CONDITION_FAILED;
        }
        change.apply(&mut hash, name, old);
        if change == Change::Passed { REMOVED } else { CHANGED }
    });
    let reply = Reply::Array(replies.collect());
    buffer.report(&request.keys[0], &[change.event()]);
    Ok(reply)
}

fn hgetex(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let (options, count_at) = options_from(request, 2)?;
    let mut options = options.iter();
    let mut ttl = TtlOption::Missing;
    while let Some(option) = options.next() {
        ttl = ttl.and(&lowercase(option), b"persist", &mut options)?;
    }
    let fields = counted_fields(request, count_at, 1)?;
    let now_ms = now_ms(request, buffer);
    let mut hash = open(request, buffer)?;
    let change = Change::of_option(request, now_ms, ttl, [Expiry::Keep, Expiry::Never])?;
    let values = fields.iter().map(|name| {
        let value = get(&mut hash, name);
        if let Some(old) = expiry(&mut hash, name) {
            change.apply(&mut hash, name, old);
        }
        value.map_or(Reply::Nil, Reply::Bulk)
    });
    let reply = Reply::Array(values.collect());
    buffer.report(&request.keys[0], &[change.event()]);
    Ok(reply)
}

/// Like Valkey 9.1, this does not check the keyword `FIELDS`.
fn hpersist(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let fields = counted_fields(request, 3, 1)?;
    let mut hash = open(request, buffer)?;
    let replies = fields.iter().map(|name| match expiry(&mut hash, name) {
        None => NO_FIELD,
        Some(Expiry::Never) => NO_DEADLINE,
        Some(old) => {
            Change::Set(Expiry::Never).apply(&mut hash, name, old);
            CHANGED
        }
    });
    Ok(Reply::Array(replies.collect()))
}

fn hsetex(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let (options, count_at) = options_from(request, 2)?;
    let mut options = options.iter();
    let mut ttl = TtlOption::Missing;
    // Whether the key must exist or must not, and the same for all fields.
    let mut key_exists = None;
    let mut fields_exist = None;
    while let Some(option) = options.next() {
        match &*lowercase(option) {
            b"nx" if key_exists != Some(true) => key_exists = Some(false),
            b"xx" if key_exists != Some(false) => key_exists = Some(true),
            b"fnx" if fields_exist != Some(true) => fields_exist = Some(false),
            b"fxx" if fields_exist != Some(false) => fields_exist = Some(true),
            other => ttl = ttl.and(other, b"keepttl", &mut options)?,
        }
    }
    let (pairs, _) = counted_fields(request, count_at, 2)?.as_chunks();
    let now_ms = now_ms(request, buffer);
    let mut hash = open(request, buffer)?;
    if key_exists.is_some_and(|required| required != hash.exists()) {
        return Ok(CONDITION_FAILED);
    }
    let change = Change::of_option(request, now_ms, ttl, [Expiry::Never, Expiry::Keep])?;
    // All fields are looked up, so that one round reads any that are missing.
    let mismatches =
        |required| pairs.iter().filter(|[name, _]| get(&mut hash, name).is_some() != required).count();
    if fields_exist.map_or(0, mismatches) > 0 {
        return Ok(CONDITION_FAILED);
    }
    for [name, value] in pairs {
        let old = expiry(&mut hash, name);
        if change != Change::Passed {
            set(&mut hash, name, value.clone());
        } else if old.is_none() {
            continue;
        }
        change.apply(&mut hash, name, old.unwrap_or(Expiry::Never));
    }
    let events = [(HASH, "hset"), (HASH, "hexpire"), (HASH, "hexpired")];
    let count = 1 + usize::from(matches!(ttl, TtlOption::Given(..))) + usize::from(change == Change::Passed);
    buffer.report(&request.keys[0], &events[..count]);
    Ok(CHANGED)
}

/// Like Valkey 9.1, this does not check the keyword `FIELDS`.
fn httl(request: &Request, buffer: &mut WriteBuffer, time: Time) -> Result<Reply, Reply> {
    request.integer(3)?;
    let fields = counted_fields(request, 3, 1).or(Err(SYNTAX))?;
    let now_ms = now_ms(request, buffer);
    let mut hash = open(request, buffer)?;
    let unit = if time.in_seconds() { 1000 } else { 1 };
    let replies = fields.iter().map(|name| {
        let Some(expiry) = expiry(&mut hash, name) else { return NO_FIELD };
        let ms = if time.is_absolute() { expires_at(expiry, now_ms) } else { expiry.new_ttl_ms() };
        ms.map_or(NO_DEADLINE, |ms| Reply::count(ms.saturating_add(unit / 2) / unit))
    });
    Ok(Reply::Array(replies.collect()))
}
