//! Reads and writes the members of a sorted set, keeping its two indexes consistent.

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, score_of, sortable};
use haystack_wire::message::rows::{Index, Row, Type};

use crate::buffer::{Collection, WriteBuffer};
use crate::family::Request;
use crate::protocol::Reply;

pub(in crate::families) fn open<'a>(
    request: &Request,
    buffer: &'a mut WriteBuffer,
) -> Result<Collection<'a>, Reply> {
    buffer.collection(request.key(1), Type::SortedSet)
}

pub(in crate::families) fn score(set: &mut Collection<'_>, member: &[u8]) -> Option<f64> {
    set.get(Index::Names, &names::subkey(member)).map(|value| score_of(&value))
}

/// Sets a member's score. `subkey` is the member's subkey in [`Index::Names`], and `old` its current score.
pub(super) fn put(set: &mut Collection<'_>, subkey: Bytes, old: Option<f64>, new: Scored) {
    let row = Row { subkey, value: new.name_value() };
    set.insert(Index::Order, new.order_row());
    if let Some(score) = old {
        set.remove(Index::Order, Scored { score, ..new }.order_row().subkey);
        set.replace(Index::Names, row);
    } else {
        set.insert(Index::Names, row);
    }
}

/// Removes a member, and returns whether it existed.
pub(super) fn remove(set: &mut Collection<'_>, member: &Bytes) -> bool {
    let Some(value) = set.take(Index::Names, names::subkey(member)) else { return false };
    set.remove(Index::Order, Scored { member: member.clone(), score: score_of(&value) }.order_row().subkey);
    true
}

/// Replaces a key with a sorted set of these distinct members, and replies with their number.
pub(in crate::families) fn store(
    buffer: &mut WriteBuffer,
    key: Bytes,
    members: Vec<Scored>,
) -> Result<Reply, Reply> {
    buffer.check_edited(Type::SortedSet, members.len() as u64)?;
    buffer.delete(&key);
    let mut set = buffer.collection(key, Type::SortedSet)?;
    members.into_iter().for_each(|scored| put(&mut set, names::subkey(&scored.member), None, scored));
    Ok(Reply::count(set.len()))
}

pub(super) fn sorted(mut members: Vec<Scored>) -> Vec<Scored> {
    members.sort_by(|a, b| (sortable(a.score), &a.member).cmp(&(sortable(b.score), &b.member)));
    members
}

pub(super) fn listing(members: impl Iterator<Item = Scored>, has_scores: bool) -> Reply {
    if has_scores {
        Reply::Pairs(
            members.map(|scored| (Reply::Bulk(scored.member), Reply::Double(scored.score))).collect(),
        )
    } else {
        Reply::strings(members.map(|scored| scored.member))
    }
}
