//! Commands on keys of any type: `MOVE`, `MEMORY USAGE` and `OBJECT`.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::Type;

use crate::commands::context::integer;
use crate::commands::family::Access::{Read, ReadWrite};
use crate::commands::family::Prefetch::Value;
use crate::commands::family::{Definition, Keys, Request, command};
use crate::commands::view::{Entry, View};
use crate::protocol::limit::Limit;
use crate::protocol::reply::{Reply, SYNTAX, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

/// The bytes that a replica charges for a record, beyond its key and its value.
const RECORD_BYTES: u64 = 34;
/// The same for a collection's row, whose key also identifies the collection.
const ROW_BYTES: u64 = RECORD_BYTES + 10;
/// The longest string that Redis calls `embstr`.
const EMBEDDED_BYTES_MAX: usize = 44;

pub(super) static COMMANDS: &[Definition] = &[
    command("memory", -2, Read, Value, memory).with_keys(Keys::Found(after_subcommand)),
    command("move", 3, ReadWrite, Value, move_key),
    command("object", -2, Read, Value, object).with_keys(Keys::Found(after_subcommand)),
];

fn after_subcommand(words: &[Bytes]) -> Range<usize> {
    2..words.len().min(3)
}

fn move_key(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let database = request.context.parse_database(&request.words[2])?;
    let (from, to) = (request.key(1), database.key(&request.words[1]));
    if from == to {
        return Err(Reply::error("ERR source and destination objects are the same"));
    }
    view.require(&to, false)?;
    let is_moved = view.get(&from).is_some() && view.get(&to).is_none();
    if is_moved {
        view.rename(&from, &to)?;
    }
    Ok(Reply::Integer(is_moved.into()))
}

fn memory(request: &Request, view: &mut View) -> Result<Reply, Reply> {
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
    let Some(Entry { value, kind, ttl_ms, .. }) = view.get(&key).cloned() else { return Ok(Reply::Nil) };
    let record = |value_bytes: usize| RECORD_BYTES + (key.len() + value_bytes) as u64;
    // A deadline is stored twice: by key and by time.
    let mut bytes = record(value.len()) + ttl_ms.map_or(0, |_| 2 * record(size_of::<u64>()));
    if let Some(kind) = kind {
        let collection = view.collection(key.clone(), kind)?;
        let rows = collection.len() * if kind == Type::SortedSet { 2 } else { 1 };
        bytes += record(collection.metadata().len()) + collection.stored_bytes() + rows * ROW_BYTES;
    }
    Ok(Reply::count(bytes))
}

/// The encoding that Redis uses for such a string, or for a large collection of this type.
fn encoding(entry: &Entry) -> &'static str {
    match entry.kind {
        None if parse_number(&entry.value).is_some() => "int",
        None if entry.value.len() <= EMBEDDED_BYTES_MAX => "embstr",
        None => "raw",
        Some(Type::Hash | Type::Set) => "hashtable",
        Some(Type::List) => "quicklist",
        Some(Type::SortedSet) => "skiplist",
        Some(Type::Stream) => "stream",
    }
}

fn object(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let entry = || view.get(&request.key(2));
    match (&*lowercase(&request.words[1]), &request.words[2..]) {
        (b"encoding", [_]) => Ok(entry().map_or(Reply::Nil, |entry| Reply::bulk(encoding(entry)))),
        (b"refcount", [_]) => Ok(entry().map_or(Reply::Nil, |_| Reply::Integer(1))),
        (b"freq" | b"idletime", _) => {
            Err(Limit::Subcommand
                .error("ERR stormy-haystack never evicts keys, so it does not track their use"))
        }
        (name @ (b"encoding" | b"refcount"), _) => Err(wrong_arity(&format!("object|{}", echoed(name)))),
        _ => Err(unknown_subcommand(&request.words, "ENCODING or REFCOUNT")),
    }
}
