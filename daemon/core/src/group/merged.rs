//! Keeps transactions that merge independent writes of one key away from watched keys, whose watchers must see every write.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Action, Call, Pattern, unstamp};

use super::replica::Replica;
use crate::store::ByPattern;

/// Whether a `Prepare` or `Execute` that is appended now may write a watched key of this partition. All of this
/// leader's `Subscribe` entries lie below `subscribe_end`.
pub(super) fn writes_watched_key(replica: &Replica, call: &Bytes, subscribe_end: LogIndex) -> bool {
    let unapplied = replica.broadcast.applied().0..subscribe_end.0;
    let Some(store) =
        replica.store().filter(|store| store.watches().subscriptions() > 0 || !unapplied.is_empty())
    else {
        return false;
    };
    let mut pending = ByPattern::default();
    for pattern in unapplied.filter_map(|index| subscribed_at(replica, LogIndex(index))) {
        pending.get_or_insert_with(&pattern, drop);
    }
    let is_watched = |key: &Bytes| store.watches().is_watched(key) || pending.matches(key);
    match decode_whole(call, "call") {
        Ok(Call::Prepare { id, keys, .. }) => keys
            .iter()
            .any(|wanted| is_watched(&wanted.key) && store.locks().lock_of(id, &wanted.key).is_none()),
        Ok(Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. }) => {
            transaction.ops().filter(|op| !matches!(op.action, Action::Post { .. })).any(|op| {
                !op.action.is_read() && is_watched(&op.key) && store.rows().owned_slot(&op.key).is_ok()
            })
        }
        _ => false,
    }
}

/// The pattern of the entry at `index`, if that entry is a `Subscribe`.
fn subscribed_at(replica: &Replica, index: LogIndex) -> Option<Pattern> {
    let (_, call) =
        unstamp(replica.broadcast.entry(index)?.body).filter(|(_, call)| Call::is_subscribe(call))?;
    match decode_whole(&Bytes::copy_from_slice(call), "call") {
        Ok(Call::Subscribe { pattern, .. }) => Some(pattern),
        _ => None,
    }
}
