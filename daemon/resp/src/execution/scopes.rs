//! The requests by which listings and flushes reserve scopes (docs/internals/partitions.md#reservations).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::data::{Pattern, Response, Wanted};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::fetch::{Fetch, Hold};
use haystack_wire::message::query::Query;
use haystack_wire::message::reservation::{LATCHED_KEYS_MAX, Reserve, SCOPES_MAX, contains};
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::unacked_tag;

use super::backend::{Failure, Outcome};
use super::task::{Call, Io};

/// A renewable latch outlasts several renewals that are lost.
pub(super) const RENEWAL_PERIOD: Duration = Duration::from_millis(500);
/// The holder of a renewable latch gives it up if a request gets no answer for this long. The request may wait for a writer
/// that waits for the latch.
pub(super) const STALLED_TIME: Duration = Duration::from_secs(1);
/// The most requests that a command sends to all partitions at a time.
pub(super) const IN_FLIGHT_MAX: usize = 64;
/// The most bytes of keys in one request for a latch. Further keys are reserved without waiting, when they are read.
const KEY_BYTES_MAX: usize = 256 << 10;

/// Adds a scope to a list in which none contains another, and returns whether it has further keys.
pub(super) fn add(list: &mut Vec<Scope>, scope: Scope) -> bool {
    let is_new = !list.iter().any(|own| contains(own, &scope));
    if is_new {
        list.retain(|own| !contains(&scope, own));
        list.push(scope);
    }
    if list.len() > SCOPES_MAX {
        merge(list);
    }
    is_new
}

/// Replaces the scopes in each database with their common prefix.
pub(super) fn merge(list: &mut Vec<Scope>) {
    list.sort();
    list.dedup_by(|later, first| {
        let is_merged = later.database == first.database;
        if is_merged {
            let common = first.prefix.iter().zip(&later.prefix).take_while(|(a, b)| a == b).count();
            first.prefix.truncate(common);
        }
        is_merged
    });
}

/// A key that routes a request to a partition. No transaction locks the tag of a slot's unacknowledged deliveries.
pub(super) fn key_in(slots: SlotRange) -> Bytes {
    Bytes::copy_from_slice(&unacked_tag(slots.first))
}

fn look_at(key: Bytes) -> Fetch {
    Fetch { is_look: true, ..Fetch::of(vec![Wanted { key, needs_value: false }]) }
}

/// Renews a latch in the partition of a key.
pub(super) fn renewal(latch: u64, key: Bytes) -> Request {
    Fetch { latch: Some((latch, Hold::Renewable)), ..look_at(key) }.into()
}

/// The request for each partition with scopes or keys, in slot order. Earlier keys have priority for the room in a request.
pub(super) fn plan(
    map: &PartitionMap,
    latch: Option<u64>,
    scopes: &[Scope],
    keys: Vec<Bytes>,
) -> Vec<Reserve> {
    let mut keys_by_slot: BTreeMap<_, (Vec<Bytes>, usize)> = BTreeMap::new();
    for key in keys {
        let (own, bytes) =
            keys_by_slot.entry(map.partition_of(slot_of(&key)).map(|it| it.first)).or_default();
        *bytes += key.len();
        if own.len() < LATCHED_KEYS_MAX && *bytes <= KEY_BYTES_MAX {
            own.push(key);
        }
    }
    let requests = map.partitions.iter().filter_map(|partition| {
        let slots = partition.slots();
        let may_have_keys = |scope: &&Scope| {
            let slot = Pattern::Prefix(scope.stored_prefix()).slot();
            slot.is_none_or(|slot| (slots.first..=slots.last).contains(&slot))
        };
        let scopes: Vec<_> = scopes.iter().filter(may_have_keys).cloned().collect();
        let (keys, _) = keys_by_slot.remove(&Some(slots.first)).unwrap_or_default();
        let is_needed = !scopes.is_empty() || !keys.is_empty();
        is_needed.then_some(Reserve { slots, scopes, latch, keys })
    });
    requests.collect()
}

/// The log position in the answer to a request for scopes, or to a probe. `None` if a reservation has ended, or the partition has split.
pub(super) fn position(outcome: Outcome) -> Result<Option<LogIndex>, Failure> {
    match outcome {
        Ok(Answer::Response(Response::Held(at) | Response::Observed { at, .. })) => Ok(Some(at)),
        Ok(Answer::Response(Response::Ended)) | Err(Failure::Split) => Ok(None),
        Ok(_) => Err(Failure::unexpected()),
        Err(failure) => Err(failure),
    }
}

/// Sends queries in parallel, and returns their positions if all are answered with one.
pub(super) async fn ask_all(io: &Io, queries: Vec<Query>) -> Result<Option<Vec<LogIndex>>, Failure> {
    let mut positions = Vec::new();
    for batch in queries.chunks(IN_FLIGHT_MAX) {
        (0..).zip(batch).for_each(|(tag, query)| io.send(tag, Call::Request(Request::Query(query.clone()))));
        // An answer that came after a failure could be taken for that of a later call.
        let mut answers = Vec::new();
        for _ in batch {
            answers.push(io.receive().await);
        }
        answers.sort_by_key(|(tag, _)| *tag);
        for (_, outcome) in answers {
            let Some(at) = position(outcome)? else { return Ok(None) };
            positions.push(at);
        }
    }
    Ok(Some(positions))
}

/// Whether the later partitions of a latch are available. A command that cannot succeed must not stop the writers of the
/// earlier ones.
pub(super) async fn probe(io: &Io, plan: &[Reserve]) -> Result<bool, Failure> {
    let probes = plan.iter().skip(1).map(|request| look_at(key_in(request.slots)).into());
    Ok(ask_all(io, probes.collect()).await?.is_some())
}
