//! Commands on keys of any type.

use bytes::Bytes;
use haystack_wire::layout::size::estimate;
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::Type;
use haystack_wire::unlisted_variant;

use crate::buffer::{Entry, Listing, WriteBuffer};
use crate::context::integer;
use crate::event_classes::{GENERIC, NEW};
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Prefetch::{Source, SourceLength};
use crate::family::{Arguments, Definition, Keys, LENGTH, Request, Use, command, native};
use crate::native::{Change, Native, Output};
use crate::protocol::{Limit, OK, Reply, SYNTAX, echoed, lowercase, unknown_subcommand, wrong_arity};

/// The longest string that Redis calls `embstr`.
const EMBEDDED_BYTES_MAX: usize = 44;

pub(super) static COMMANDS: &[Definition] = &[
    command("copy", -3, ReadWrite, Source, copy).with_keys(Keys::Between(1, 2)),
    native("del", -2, Write, |args| Ok(count(args, &Change::Delete))).with_keys(Keys::ALL),
    native("exists", -2, Read, |args| Ok(count(args, &Change::None)))
        .with_keys(Keys::ALL)
        .with_use(Use::Never),
    command("memory", -2, Read, LENGTH, memory).with_keys(Keys::AFTER_SUBCOMMAND).with_use(Use::Never),
    command("move", 3, ReadWrite, SourceLength, move_key),
    command("object", -2, Read, LENGTH, object).with_keys(Keys::AFTER_SUBCOMMAND).with_use(Use::Never),
    command("rename", 3, ReadWrite, SourceLength, |request, buffer| {
        rename(request, buffer, true).map(|_| OK)
    })
    .with_keys(Keys::Between(1, 2)),
    command("renamenx", 3, ReadWrite, SourceLength, |request, buffer| rename(request, buffer, false))
        .with_keys(Keys::Between(1, 2)),
    native("touch", -2, Read, |args| Ok(count(args, &Change::None)))
        .with_keys(Keys::ALL)
        .with_use(Use::Always),
    native("type", 2, Read, |args| Ok(args.read(Output::Type))).with_use(Use::Never),
    native("unlink", -2, Write, |args| Ok(count(args, &Change::Delete))).with_keys(Keys::ALL),
];

/// Applies a change to all arguments, and replies with the number that existed.
fn count(args: &Arguments<'_>, change: &Change) -> Native {
    Native::each(args.keys().map(|key| (key, change.clone())), Output::Count)
}

/// Whether the source exists and the destination may be written. The latter is undeclared if it is in another database.
fn can_transfer(buffer: &mut WriteBuffer, from: &Bytes, to: &Bytes, replaces: bool) -> Result<bool, Reply> {
    if from == to {
        return Err(Reply::error("ERR source and destination objects are the same"));
    }
    buffer.require(to, false)?;
    buffer.require_existence(from)?;
    buffer.require_existence(to)?;
    Ok(buffer.get(from).is_some() && (replaces || buffer.get(to).is_none()))
}

fn transfer(
    buffer: &mut WriteBuffer,
    from: &Bytes,
    to: &Bytes,
    events: [&'static str; 2],
) -> Result<(), Reply> {
    buffer.rename(from, to)?;
    buffer.notify(to, NEW, "new");
    buffer.notify(from, GENERIC, events[0]);
    buffer.notify(to, GENERIC, events[1]);
    Ok(())
}

fn copy(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut rest = request.words[3..].iter();
    let mut replaces = false;
    let mut database = request.context.database;
    while let Some(word) = rest.next() {
        match &*lowercase(word) {
            b"replace" => replaces = true,
            b"db" => database = request.context.parse_database(rest.next().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX),
        }
    }
    let from = &request.keys[0];
    let to = &database.key(&request.words[2]);
    let is_copied = can_transfer(buffer, from, to, replaces)?;
    if is_copied {
        buffer.copy(from, to)?;
        buffer.report(to, &[(GENERIC, "copy_to")]);
    }
    Ok(Reply::count(is_copied))
}

fn rename(request: &Request, buffer: &mut WriteBuffer, replaces: bool) -> Result<Reply, Reply> {
    let from = &request.keys[0];
    let to = &request.keys[1];
    buffer.require_existence(from)?;
    buffer.get(from).ok_or(Reply::error("ERR no such key"))?;
    let is_renamed = from != to && can_transfer(buffer, from, to, replaces)?;
    if is_renamed {
        transfer(buffer, from, to, ["rename_from", "rename_to"])?;
    }
    Ok(Reply::count(is_renamed))
}

fn move_key(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let database = request.context.parse_database(&request.words[2])?;
    let from = &request.keys[0];
    let to = &database.key(&request.words[1]);
    let is_moved = can_transfer(buffer, from, to, false)?;
    if is_moved {
        transfer(buffer, from, to, ["move_from", "move_to"])?;
    }
    Ok(Reply::count(is_moved))
}

fn memory(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    if !request.words[1].eq_ignore_ascii_case(b"usage") {
        return Err(unknown_subcommand(&request.words, "USAGE; see also `haystackctl status`"));
    }
    // The replicas know each collection's size, so the number of samples does not matter.
    for option in request.words.get(3..).ok_or_else(|| wrong_arity("memory|usage"))?.chunks(2) {
        match option {
            [name, count] if name.eq_ignore_ascii_case(b"samples") && integer(count)? >= 0 => {}
            _ => return Err(SYNTAX),
        }
    }
    let key = request.key(2);
    buffer.require_existence(&key)?;
    let Some(entry @ Entry { kind, ttl_ms, .. }) = buffer.get(&key).cloned() else { return Ok(Reply::Nil) };
    let head = kind.map(|kind| buffer.collection(key.clone(), kind).map(|it| it.summary())).transpose()?;
    let expiry = ttl_ms.map_or(0, |_| estimate::expiry(key.len()));
    Ok(Reply::count(estimate::key(key.len(), entry.string_len(), head.as_ref()) + expiry))
}

/// The encoding that Redis uses for such a string, or for a large collection of this type.
fn encoding(entry: &Entry) -> &'static str {
    match entry.kind {
        None if parse_number(&entry.value).is_some() => "int",
        None if entry.string_len() <= EMBEDDED_BYTES_MAX => "embstr",
        None => "raw",
        Some(Type::Hash | Type::Set) => "hashtable",
        Some(Type::List) => "quicklist",
        Some(Type::SortedSet) => "skiplist",
        Some(Type::Stream) => "stream",
        _ => unlisted_variant(),
    }
}

fn object(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    request.keys.iter().try_for_each(|key| buffer.require_existence(key))?;
    let entry = || buffer.get(&request.key(2));
    match (&*lowercase(&request.words[1]), &request.words[2..]) {
        (b"encoding", [_]) => Ok(entry().map_or(Reply::Nil, |entry| Reply::bulk(encoding(entry)))),
        (b"refcount", [_]) => Ok(entry().map_or(Reply::Nil, |_| Reply::Integer(1))),
        (b"idletime", [_]) if entry().is_none() => Ok(Reply::Nil),
        (b"idletime", [name]) => buffer.list(&Listing::of_idle_time(request.context.database, name)),
        (b"freq", _) => Err(Limit::Subcommand.error(
            "ERR stormy-haystack keeps no frequency for each key; `haystackctl top` shows the hottest",
        )),
        (name @ (b"encoding" | b"idletime" | b"refcount"), _) => {
            Err(wrong_arity(&format!("object|{}", echoed(name))))
        }
        _ => Err(unknown_subcommand(&request.words, "ENCODING, IDLETIME or REFCOUNT")),
    }
}
