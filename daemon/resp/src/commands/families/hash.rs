//! Hashes.

use bytes::Bytes;
use haystack_wire::layout::hash::{self, Field};
use haystack_wire::layout::names;
use haystack_wire::message::rows::{Index, Row, Type};

use crate::commands::family::Access::{Read, Write};
use crate::commands::family::Prefetch::Names;
use crate::commands::family::{Definition, Request, command};
use crate::commands::view::{Collection, View};
use crate::protocol::reply::{Reply, wrong_arity};

pub(super) static COMMANDS: &[Definition] =
    &[command("hget", 3, Read, Names(1), hget), command("hset", -4, Write, Names(2), hset)];

fn open<'a>(request: &Request, view: &'a mut View) -> Result<Collection<'a>, Reply> {
    view.collection(request.key(1), Type::Hash)
}

fn find(hash: &mut Collection<'_>, subkey: Bytes) -> Option<Field> {
    hash.get(Index::Names, &subkey).map(|value| Field::from_row(&Row { subkey, value }))
}

/// Sets a field, and returns whether it is new.
fn set(hash: &mut Collection<'_>, name: &Bytes, value: Bytes) -> bool {
    let subkey = names::subkey(name);
    if let Some(old) = find(hash, subkey.clone()) {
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

fn hget(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let field = find(&mut open(request, view)?, names::subkey(&request.words[2]));
    Ok(field.map_or(Reply::Nil, |field| Reply::Bulk(field.value)))
}

fn hset(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let (pairs, []) = request.words[2..].as_chunks() else {
        return Err(wrong_arity(request.definition.name));
    };
    let mut hash = open(request, view)?;
    Ok(Reply::count(pairs.iter().filter(|[name, value]| set(&mut hash, name, value.clone())).count()))
}
