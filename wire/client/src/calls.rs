//! Checks, sizes and decodes the calls and queries.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::arena::detached;
use haystack_wire::codec::{Decode as _, Encode as _, Reader, encode_whole};
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::chain::{PREDECESSORS_MAX, Predecessor};
use haystack_wire::message::client::Command;
use haystack_wire::message::data::{
    Decision, EventKind, Failure, KEYS_MAX, Query, Response, TRANSACTION_BYTES_MAX, Transaction, UNCOMMITTED,
    Verdict, Wanted,
};
use haystack_wire::message::forward::{PAYLOAD_BYTES_MAX, RECEIPT_BYTES_MAX, RECEIPTS_MAX, Receipt};
use haystack_wire::message::turn::Guard;
use haystack_wire::slot::slot_of;

use crate::config::Limits;
use crate::data::{self, Absences, Answer, EXECUTE_OVERHEAD, Invalid, Request};

/// A generous estimate of how long a partition works on a request, counted in whole thousands of its `operations`.
pub(super) fn work_time(operations: usize) -> Duration {
    const PER_THOUSAND: Duration = Duration::from_millis(15);
    PER_THOUSAND * (operations / 1000) as u32
}

/// The smallest range that contains all of `slots`, or `None` if there are none.
pub(super) fn span(slots: impl Iterator<Item = Slot>) -> Option<SlotRange> {
    slots
        .map(single)
        .reduce(|all, one| SlotRange { first: all.first.min(one.first), last: all.last.max(one.last) })
}

/// The range that consists of `slot`.
pub(super) const fn single(slot: Slot) -> SlotRange {
    SlotRange { first: slot, last: slot }
}

pub(super) fn fence(session: SessionId, seq: u64, key: &Bytes) -> Bytes {
    encode_whole(&Command::Resolve { session, seq, key: key.clone() })
}

/// Decodes a decision, copying its keys and values so that they do not pin the receive buffer.
pub(super) fn decode_decision(bytes: &[u8]) -> Option<Decision> {
    let mut reader = Reader::new(bytes);
    Decision::decode(&mut reader).ok().filter(|_| reader.remaining() == 0)
}

/// The guard of a call that lists `keys`, and goes to the partition with these slots.
pub(super) fn guard<'k>(
    absences: &Absences,
    slots: SlotRange,
    keys: impl Iterator<Item = &'k Bytes>,
) -> Option<Guard> {
    let mut guard = None;
    for (position, key) in (0..).zip(keys) {
        if let Some(&since) = absences.get(key)
            && (slots.first..=slots.last).contains(&slot_of(key))
        {
            let guard = guard.get_or_insert_with(|| Guard { since, keys: Vec::new() });
            guard.since = guard.since.min(since);
            guard.keys.push(position);
        }
    }
    guard
}

/// Each key of a transaction once, in key order.
pub(super) fn distinct_keys(transaction: &Transaction) -> Vec<Wanted> {
    let mut keys: BTreeMap<&Bytes, bool> = BTreeMap::new();
    for (key, needs_value) in transaction.keys() {
        *keys.entry(key).or_default() |= needs_value;
    }
    keys.into_iter().map(|(key, needs_value)| Wanted { key: key.clone(), needs_value }).collect()
}

pub(super) fn rider_bytes(receipts: &[Receipt], after: &[Predecessor]) -> usize {
    receipts.iter().map(Receipt::encoded_len).chain(after.iter().map(Predecessor::encoded_len)).sum()
}

impl Request {
    /// The bytes of keys and values that count towards the limit.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Transaction(transaction)
            | Self::Commit(transaction, _)
            | Self::Guarded(transaction, ..) => transaction.encoded_len(),
            Self::CommitFor(transaction, _, receipts) => {
                transaction.encoded_len() + rider_bytes(receipts, &[])
            }
            Self::CommitWith(transaction, _, riders) => {
                transaction.encoded_len()
                    + rider_bytes(riders.receipts.as_deref().unwrap_or_default(), &riders.after)
            }
            Self::Forward { key, payload } => key.len() + payload.len(),
            Self::Resolve(ticket) => ticket.key.len(),
            Self::Query(query) => keys_of(query).map(Bytes::len).sum(),
            Self::Turn(request) => request.keys().map(Bytes::len).sum(),
            Self::Backup(_) | Self::Track(_) | Self::Scope(_) => 0,
            Self::Scoped(scoped) => scoped.commit.transaction.encoded_len(),
            Self::Large(commit) => commit.transaction.encoded_len(),
        }
    }
}

pub(super) fn keys_of(query: &Query) -> impl Iterator<Item = &Bytes> {
    let (keys, awaited, others): (&[_], &[_], _) = match query {
        Query::Read { keys } | Query::Observe { keys } => (keys, &[], [None; 2]),
        Query::Wait { keys, .. } => (&[], keys, [None; 2]),
        Query::Count { .. } | Query::Census { .. } => (&[], &[], [None; 2]),
        Query::List { prefix, after, .. }
        | Query::ListTyped { prefix, after, .. }
        | Query::ListFlushable { prefix, after, .. } => (&[], &[], [Some(prefix), after.as_ref()]),
        Query::Watch { pattern, .. } | Query::ChangesTyped { pattern, .. } => {
            (&[], &[], [Some(pattern.bytes()), None])
        }
    };
    let awaited = awaited.iter().map(|awaited| &awaited.key);
    keys.iter().map(|wanted| &wanted.key).chain(awaited).chain(others.into_iter().flatten())
}

const fn check_size(bytes: usize, limit: usize) -> Result<(), Invalid> {
    if bytes > limit { Err(Invalid::TooLarge { bytes, limit }) } else { Ok(()) }
}

fn check_riders(
    transaction: &Transaction,
    receipts: &[Receipt],
    after: &[Predecessor],
    limits: &Limits,
) -> Result<(), Invalid> {
    if receipts.len() > RECEIPTS_MAX {
        return Err(Invalid::TooManyReceipts { count: receipts.len(), limit: RECEIPTS_MAX });
    }
    if after.len() > PREDECESSORS_MAX {
        return Err(Invalid::TooManyPredecessors { count: after.len(), limit: PREDECESSORS_MAX });
    }
    data::check(transaction, limits)?;
    check_size(receipts.iter().map(|receipt| receipt.reply.len()).sum(), RECEIPT_BYTES_MAX)?;
    check_size(
        transaction.encoded_len() + rider_bytes(receipts, after),
        TRANSACTION_BYTES_MAX - EXECUTE_OVERHEAD,
    )
}

pub(super) fn check(request: &Request, limits: &Limits) -> Result<(), Invalid> {
    // Many long keys can make a query too large for a daemon to decode.
    if matches!(request, Request::Query(_) | Request::Turn(_)) && request.bytes() > TRANSACTION_BYTES_MAX {
        return Err(Invalid::TooLarge { bytes: request.bytes(), limit: TRANSACTION_BYTES_MAX });
    }
    match request {
        Request::Transaction(transaction)
        | Request::Commit(transaction, _)
        | Request::Guarded(transaction, ..) => data::check(transaction, limits),
        Request::CommitFor(transaction, _, receipts) => check_riders(transaction, receipts, &[], limits),
        Request::CommitWith(transaction, _, riders) => {
            check_riders(transaction, riders.receipts.as_deref().unwrap_or_default(), &riders.after, limits)
        }
        Request::Forward { key, payload } => {
            data::check_key(key, limits)?;
            check_size(payload.len(), PAYLOAD_BYTES_MAX)
        }
        Request::Resolve(ticket) => Ok(data::check_key(&ticket.key, limits)?),
        Request::Query(Query::Read { keys } | Query::Observe { keys }) if keys.len() > KEYS_MAX => {
            Err(Invalid::TooManyKeys { count: keys.len(), limit: KEYS_MAX })
        }
        Request::Query(query) => Ok(keys_of(query).try_for_each(|key| data::check_key(key, limits))?),
        Request::Turn(request) => match request.keys().count() {
            count if count > KEYS_MAX => Err(Invalid::TooManyKeys { count, limit: KEYS_MAX }),
            _ => Ok(request.keys().try_for_each(|key| data::check_key(key, limits))?),
        },
        Request::Large(commit) => data::check_items(&commit.transaction, limits),
        Request::Scoped(scoped) => data::check_items(&scoped.commit.transaction, limits),
        Request::Backup(_) | Request::Track(_) | Request::Scope(_) => Ok(()),
    }
}

/// Takes ownership of a response. Items and events are copied out of the receive buffer, but a page keeps sharing it,
/// as in a scan.
pub(super) fn take_response(response: &mut Response) -> Response {
    match response {
        Response::Items { items, .. } => {
            items.iter_mut().flatten().for_each(|item| item.value = detached(&item.value));
        }
        Response::Changes { events, .. } | Response::TypedChanges { events, .. } => {
            for event in events {
                event.key = detached(&event.key);
                if let EventKind::Put(value) = &mut event.kind {
                    *value = detached(value);
                }
            }
        }
        _ => {}
    }
    core::mem::replace(response, Response::TooLarge)
}

/// The answer to a transaction whose data exceeds a log entry.
pub(super) const TOO_LARGE: Answer =
    Answer::Executed { at: UNCOMMITTED, verdict: Verdict::Failed(Failure::TooLarge) };
