//! Admission control for [`Call`]s.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::SessionId;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{
    Action, Call, Expiry, OPERATIONS_MAX, Op, Remote, Response, TRANSACTION_BYTES_MAX, Transaction,
};
use haystack_wire::slot::slot_of;

use super::{Admitted, Request, bytes_of, record_bytes};
use crate::store::calls::{local_keys, remotes};
use crate::store::sessions::{Window, window};
use crate::store::{Admission, Pending, RECORD_OVERHEAD, REPLY_OVERHEAD, Store};

/// Maximum locked keys per partition. Prepares that are appended but not yet applied are not counted.
const LOCKS_MAX: u64 = 16 * 1024;
/// The maximum size of a `Finish` call: a transaction's updates, plus the keys that it unlocks unchanged.
const FINISH_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + 128 * 1024;
/// Bytes of an operation's result, excluding its value.
const RESULT_OVERHEAD: u64 = 24;
/// Replies up to this size are cached even at the memory limit, so that clients can still release locks and delete
/// keys.
const SMALL_REPLY_BYTES: u64 = 256;
/// The longest value that a counter can have, in decimal.
const NUMBER: &[u8; 20] = b"-9223372036854775808";

/// Bytes of the rows that give a key a deadline, or a lock.
const fn row_bytes(key: &[u8]) -> u64 {
    2 * (key.len() as u64 + 8 + RECORD_OVERHEAD)
}

impl Store {
    pub(super) fn admit_call(&self, bytes: &Bytes, pending: &mut Pending) -> Result<Admitted, Refusal> {
        let call = decode_whole(bytes, "call").map_err(|_| Refusal::Malformed)?;
        let limit =
            if matches!(call, Call::Finish { .. }) { FINISH_BYTES_MAX } else { TRANSACTION_BYTES_MAX };
        if bytes.len() > limit {
            return Err(Refusal::TooLarge { limit: limit as u64 });
        }
        let growth = match call {
            Call::Execute { session, seq, ack_below, transaction, remote } => {
                return self.admit_execute(session, seq, ack_below, &transaction, &remote, pending);
            }
            Call::Prepare { id, growth, keys, .. } => {
                keys.iter().try_for_each(|wanted| self.check_sizes(&wanted.key, None))?;
                self.owns_all(keys.iter().map(|wanted| &wanted.key))?;
                if let Some(key) = self.first_conflict(id, &keys) {
                    return Ok(Admitted::Wait(key.clone()));
                }
                if self.locks() + keys.len() as u64 > LOCKS_MAX {
                    return Err(Refusal::Overloaded);
                }
                self.check_growth(growth.into(), pending)?;
                u64::from(growth) + keys.iter().map(|wanted| row_bytes(&wanted.key)).sum::<u64>()
            }
            // A decided transaction must be applied, so no size or memory limit refuses it here.
            Call::Finish { updates, unchanged, .. } => {
                self.owns_all(updates.iter().map(|update| &update.key).chain(&unchanged))?;
                bytes.len() as u64
            }
            Call::Recover { id } => self.owned(id.home).map(|_| REPLY_OVERHEAD)?,
            Call::Subscribe { slots, pattern, .. } => {
                self.has_slots(slots)?;
                if !self.subscriptions.has_room_for(&pattern) {
                    return Ok(Admitted::Answer(Response::TooManyWatchers.into()));
                }
                0
            }
            Call::Tick { .. } | Call::EndSession { .. } | Call::TrimHistory => {
                return Err(Refusal::Forbidden);
            }
        };
        Ok(Admitted::Append(Admission { growth, ..Admission::default() }))
    }

    fn admit_execute(
        &self,
        id: SessionId,
        seq: u64,
        ack_below: u64,
        transaction: &Transaction,
        remote: &[Remote],
        pending: &mut Pending,
    ) -> Result<Admitted, Refusal> {
        let is_allowed = transaction.keys().count() <= OPERATIONS_MAX;
        let (_, home) = transaction.home().filter(|_| is_allowed).ok_or(Refusal::Malformed)?;
        let session = match self.find_session(id) {
            Ok(session) => session,
            Err(outcome) => return self.owned(home).map(|_| Admitted::Answer(outcome)),
        };
        let ack_below = ack_below.max(session.map_or(1, |session| session.ack_below));
        if window(ack_below, seq) != Window::Inside {
            return Err(Refusal::OutOfWindow);
        }
        if let Some(reply) = session.and_then(|session| session.reply(seq)) {
            return Ok(Admitted::Answer(reply.answer.outcome()));
        }
        let remotes = remotes(remote);
        let slot = self.owns_all(local_keys(transaction, &remotes)).and(self.owned(home))?;
        // Worst-case bytes of written records (`grown`) and of values in the cached reply (`pins`).
        let (mut grown, mut pins, mut longest) = (0, 0, 0);
        // Bytes of values that `Touch` rewrites. They count towards the session's reply limit, to bound how much data
        // its pending entries copy.
        let mut touched = 0;
        for Op { key, action } in transaction.ops() {
            let value = written_value(action);
            self.check_sizes(key, value)?;
            let len = value.map_or(0, <[u8]>::len) as u64;
            longest = longest.max(len);
            // A `Get` may return what an earlier operation has written.
            pins += match (remotes.get(key), action) {
                (Some(locked), Action::Get | Action::Touch(_)) => {
                    longest.max(locked.item.as_ref().map_or(0, |item| item.value.len() as u64))
                }
                (Some(_), _) => key.len() as u64 + len,
                (None, Action::Get) => {
                    let coming = pending.index().writes(slot_of(key)).map_or(0, |writes| writes.longest);
                    longest
                        .max(coming)
                        .max(self.records.get(key).map_or(0, |record| record.value.len() as u64))
                }
                (None, Action::Touch(_)) => {
                    touched += self.records.get(key).map_or(0, |record| record.value.len() as u64);
                    0
                }
                (None, _) => {
                    grown += self.growth_of(key, action, false);
                    0
                }
            };
        }
        if let Some(key) = local_keys(transaction, &remotes).find(|key| self.blocks_writes(key)) {
            return Ok(Admitted::Wait(key.clone()));
        }
        let pins = pins.min(TRANSACTION_BYTES_MAX as u64);
        let large_reply = if pins > SMALL_REPLY_BYTES { pins } else { 0 };
        // The session's oldest operation is exempt from the reply limit: the client cannot acknowledge later replies
        // before it has this one.
        if pins + touched > SMALL_REPLY_BYTES && seq != ack_below {
            self.check_pins(&Request { session, id, ack_below, slot }, pins + touched, pending)?;
        }
        if self.check_growth(grown + large_reply, pending).is_err() {
            // Near the memory limit, refine the estimate by subtracting the records that the writes replace.
            let local = transaction.ops().filter(|op| !remotes.contains_key(&op.key));
            grown = local.map(|op| self.growth_of(&op.key, &op.action, true)).sum();
            self.check_growth(grown + large_reply, pending)?;
        }
        Ok(Admitted::Append(Admission {
            slot: Some(slot),
            session: Some(id),
            growth: grown + pins + REPLY_OVERHEAD + RESULT_OVERHEAD * transaction.ops().count() as u64,
            pins: pins + touched,
            sets: Some(longest),
            opens: false,
        }))
    }

    /// Bytes that an operation may add, minus what it replaces if `is_net`. Expiry changes and increments of existing
    /// keys count as 0, so a full partition can still renew locks and expire keys.
    fn growth_of(&self, key: &[u8], action: &Action, is_net: bool) -> u64 {
        let Some(value) = written_value(action) else { return 0 };
        let old = is_net.then(|| self.records.get(key)).flatten();
        match action {
            Action::Increment(_) if old.is_some() => 0,
            Action::Put { expiry: Expiry::After(_), .. } if old.is_none() => {
                record_bytes(key, value) + row_bytes(key)
            }
            _ => record_bytes(key, value).saturating_sub(bytes_of(old)),
        }
    }

    fn check_growth(&self, grown: u64, pending: &Pending) -> Result<(), Refusal> {
        let used = self.bytes().saturating_add(pending.growth);
        if grown > 0 && used.saturating_add(grown) > self.limits.memory { Err(Refusal::Full) } else { Ok(()) }
    }
}

/// The longest value that an operation may write.
fn written_value(action: &Action) -> Option<&[u8]> {
    match action {
        Action::Put { value, .. } => Some(value),
        Action::Increment(_) => Some(NUMBER),
        Action::Get | Action::Inspect | Action::Delete | Action::Expire(_) | Action::Touch(_) => None,
    }
}
