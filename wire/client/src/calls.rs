//! Checks and sizes requests, and decodes their answers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::arena::detached;
use haystack_wire::codec::{Encode as _, encode_whole};
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::client::{Command, Expect, VALUE_LIMIT, Write};
use haystack_wire::message::data::{
    EventKind, Failure, KEYS_MAX, Response, TRANSACTION_BYTES_MAX, Transaction, UNCOMMITTED, Verdict, Wanted,
};
use haystack_wire::message::forward::{PAYLOAD_BYTES_MAX, RECEIPT_BYTES_MAX, RECEIPTS_MAX};
use haystack_wire::message::pipelining::PREDECESSORS_MAX;
use haystack_wire::message::reservation::Guard;
use haystack_wire::slot::slot_of;

use crate::config::Limits;
use crate::data::{self, Absences, Answer, Commit, EXECUTE_OVERHEAD, Invalid, Request};
use crate::error::{Ticket, Usage};

/// Bytes of a message that are reserved for everything but keys and values.
const MESSAGE_ROOM: usize = 256;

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

/// Adds the absent keys to the guard of a call that lists `keys`, and goes to the partition with these slots.
pub(super) fn guard_absences<'k>(
    guard: &mut Guard,
    absences: &Absences,
    slots: SlotRange,
    keys: impl Iterator<Item = &'k Bytes>,
) {
    for (position, key) in (0..).zip(keys) {
        if let Some(&since) = absences.get(key)
            && (slots.first..=slots.last).contains(&slot_of(key))
        {
            guard.since = if guard.keys.is_empty() { since } else { guard.since.min(since) };
            guard.keys.push(position);
        }
    }
}

/// Each key of a transaction once, in key order.
pub(super) fn distinct_keys(transaction: &Transaction) -> Vec<Wanted> {
    let mut keys: BTreeMap<&Bytes, bool> = BTreeMap::new();
    for (key, needs_value) in transaction.keys() {
        *keys.entry(key).or_default() |= needs_value;
    }
    keys.into_iter().map(|(key, needs_value)| Wanted { key: key.clone(), needs_value }).collect()
}

impl Request {
    /// The bytes of keys and values that count towards the limit.
    #[inline]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Get { key, .. } => key.len(),
            Self::Write(write) => write.key().len() + values_of(write).iter().sum::<usize>(),
            Self::Scan { after, .. } => after.as_ref().map_or(0, Bytes::len),
            Self::Commit(commit) => commit.bytes(),
            Self::Large(commit) => commit.transaction.encoded_len(),
            Self::Add(write) => write.encoded_len(),
            Self::Forward { key, payload } => key.len() + payload.len(),
            Self::Resolve(ticket, _) => ticket.key.len(),
            Self::Query(query) => query.keys().map(Bytes::len).sum(),
            Self::Flush(..) | Self::Track(_) | Self::Backup(_) | Self::Admin(..) => 0,
        }
    }
}

/// The lengths of the value that a write sets, and of the value that it expects.
#[inline]
const fn values_of(write: &Write) -> [usize; 2] {
    match write {
        Write::Cas { value, expect: Expect::Value(old), .. } => [value.len(), old.len()],
        Write::Put { value, .. } | Write::Cas { value, .. } => [value.len(), 0],
        _ => [0; 2],
    }
}

const fn check_size(bytes: usize, limit: usize) -> Result<(), Invalid> {
    if bytes > limit { Err(Invalid::TooLarge { bytes, limit }) } else { Ok(()) }
}

fn check_commit(commit: &Commit, limits: &Limits) -> Result<(), Invalid> {
    let Commit { transaction, receipts, after, .. } = commit;
    data::check(transaction, limits)?;
    if !commit.names_others() {
        return Ok(());
    }
    if receipts.len() > RECEIPTS_MAX {
        return Err(Invalid::TooManyReceipts { count: receipts.len(), limit: RECEIPTS_MAX });
    }
    if after.len() > PREDECESSORS_MAX {
        return Err(Invalid::TooManyPredecessors { count: after.len(), limit: PREDECESSORS_MAX });
    }
    check_size(receipts.iter().map(|receipt| receipt.reply.len()).sum(), RECEIPT_BYTES_MAX)?;
    check_size(commit.bytes(), TRANSACTION_BYTES_MAX - EXECUTE_OVERHEAD)
}

/// Checks a write against the limits, and against the size of one message.
#[inline]
fn check_write(write: &Write, limits: &Limits, message_bytes: usize) -> Result<(), Usage> {
    let check_value =
        |bytes, limit| if bytes > limit { Err(Usage::ValueTooLong { bytes, limit }) } else { Ok(()) };
    data::check_key(write.key(), limits)?;
    let room = message_bytes.saturating_sub(MESSAGE_ROOM + write.key().len());
    let [new, old] = values_of(write);
    check_value(new.max(old), limits.value.min(VALUE_LIMIT).min(room))?;
    check_value(new + old, room)
}

/// Checks a query of these keys. Many long keys can make it too large for a daemon to decode.
fn check_keys<'k>(keys: impl Iterator<Item = &'k Bytes>, limits: &Limits) -> Result<(), Invalid> {
    let mut count = 0;
    let mut bytes = 0;
    for key in keys {
        data::check_key(key, limits)?;
        count += 1;
        bytes += key.len();
    }
    check_size(bytes, TRANSACTION_BYTES_MAX)?;
    if count > KEYS_MAX { Err(Invalid::TooManyKeys { count, limit: KEYS_MAX }) } else { Ok(()) }
}

#[inline(always)]
pub(super) fn check(request: &Request, limits: &Limits, message_bytes: usize) -> Result<(), Invalid> {
    match request {
        Request::Write(write) => Ok(check_write(write, limits, message_bytes)?),
        Request::Get { key, .. }
        | Request::Scan { after: Some(key), .. }
        | Request::Add(BlindWrite { key, .. })
        | Request::Resolve(Ticket { key, .. }, _) => Ok(data::check_key(key, limits)?),
        Request::Commit(commit) => check_commit(commit, limits),
        Request::Large(commit) => data::check_items(&commit.transaction, limits),
        Request::Forward { key, payload } => {
            data::check_key(key, limits)?;
            check_size(payload.len(), PAYLOAD_BYTES_MAX)
        }
        Request::Query(query) => check_keys(query.keys(), limits),
        Request::Scan { .. }
        | Request::Flush(..)
        | Request::Track(_)
        | Request::Backup(_)
        | Request::Admin(..) => Ok(()),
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
