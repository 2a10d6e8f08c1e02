//! Admission control: the leader's checks before it appends a client's command.

mod balance;
mod calls;
mod draining;
mod edits;
mod large;
mod previous;
mod times;

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::layout::size::Size;
use haystack_wire::message::client::{
    BorrowedChange, BorrowedExpect, BorrowedWrite, Command, Outcome, Refusal, VALUE_LIMIT,
};
use haystack_wire::message::data::Kind;
use haystack_wire::message::large::LargeCall;

use crate::keyspace::Keyspace;
use crate::limits::{Limits, REPLY_OVERHEAD, SESSION_OVERHEAD};
use crate::pending::{Admission, Pending};
use crate::rows::is_as_expected;
use crate::sessions::{Session, Sessions, Window, window};
use crate::tree::Stored;

/// What to do with a command that is not refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admitted {
    /// Append the command to the log.
    Append(Admission),
    /// Reply at once: the applied state already determines the outcome.
    Answer(Outcome),
    /// Try again when a transaction has unlocked this key.
    Wait(Bytes),
}

/// `Ok(Some(_))` if the outcome is already known, `Ok(None)` if the command must be appended.
type Verdict = Result<Option<Outcome>, Refusal>;

/// A write under admission. `session` is `None` if the entry that opens it may not be applied yet.
struct Request<'s> {
    session: Option<&'s Session>,
    id: SessionId,
    /// The higher of the request's and the session's `ack_below`.
    ack_below: u64,
    slot: Slot,
}

impl Request<'_> {
    /// The sequence number below which applying this write is guaranteed to free the cached replies.
    fn forgets_below(&self, pending: &mut Pending) -> u64 {
        // If the session has a pending entry, this write may be a duplicate of it, and a duplicate frees no replies.
        if pending.index().user(self.id).entries == 0 { self.ack_below } else { 0 }
    }
}

/// A write's worst-case memory growth, excluding the fixed reply overhead.
#[derive(Clone, Copy)]
struct Growth {
    /// Bytes that the written record may add.
    record: u64,
    /// Bytes of the value that its cached reply retains. A CAS either writes a record or retains a value, never both.
    pins: u64,
}

/// Decides which commands a leader appends. It only reads the state.
#[derive(Clone, Copy, Debug)]
pub struct Admitter<'a> {
    pub(super) keys: &'a Keyspace,
    pub(super) sessions: &'a Sessions,
}

impl Admitter<'_> {
    const fn limits(&self) -> &Limits {
        &self.keys.rows.limits
    }

    /// The memory that counts towards the limit.
    pub(super) fn bytes(&self) -> u64 {
        self.keys.record_bytes() + self.sessions.bytes() + self.keys.table_bytes()
    }

    pub(super) fn admit(&self, command: &Bytes, pending: &mut Pending) -> Result<Admitted, Refusal> {
        if let Some(write) = BorrowedWrite::of(command) {
            return self.admit_write(&write, pending);
        }
        if LargeCall::matches(command) {
            return self.admit_large(command, pending);
        }
        if Kind::of(command) == Kind::Call {
            return self.admit_call(command, pending);
        }
        let Ok(command) = decode_whole::<Command>(command, "command") else { return Err(Refusal::Malformed) };
        let admission = match command {
            Command::Write { .. } => return Err(Refusal::Malformed),
            // Only the leader proposes this. A client could otherwise end the sessions of others.
            Command::ExpireSessions { .. } => return Err(Refusal::Forbidden),
            Command::OpenSession | Command::OpenSessionAs(_) => self.admit_session(pending)?,
            Command::Resolve { session, seq, key } => {
                self.check_sizes(&key, None)?;
                // Check the slot first: a session opened in the key's new group is unknown here, but has not expired.
                let slot = Some(self.keys.rows.owned_slot(&key)?);
                if self.keys.large_commits().is_applying(&key, session, seq) {
                    return Err(Refusal::Overloaded);
                }
                // A known outcome is final. Otherwise the fence must be logged, to be ordered against attempts in
                // flight.
                if let Some(outcome) = self.check_fence(session, seq)? {
                    return Ok(Admitted::Answer(outcome));
                }
                Admission { slot, session: Some(session), growth: REPLY_OVERHEAD, ..Admission::default() }
            }
            Command::CloseSession { session, ack_below } => {
                match self.find_session(session) {
                    Err(outcome) => return Ok(Admitted::Answer(outcome)),
                    Ok(Some(session)) if !session.is_answered(ack_below) => return Err(Refusal::OutOfWindow),
                    Ok(_) => {}
                }
                // A closing session is not recorded as active.
                Admission::default()
            }
        };
        Ok(Admitted::Append(admission))
    }

    fn admit_write(&self, write: &BorrowedWrite<'_>, pending: &mut Pending) -> Result<Admitted, Refusal> {
        let BorrowedWrite { session: id, seq, ack_below, change } = *write;
        let session = match self.find_session(id) {
            Ok(session) => session,
            Err(outcome) => {
                // As for a fence: the key's new group may know the session, so a wrong slot takes precedence.
                return self.keys.rows.owned_slot(change.key()).map(|_| Admitted::Answer(outcome));
            }
        };
        let ack_below = ack_below.max(session.map_or(1, |session| session.ack_below));
        if window(ack_below, seq) != Window::Inside {
            return Err(Refusal::OutOfWindow);
        }
        // A cached reply is decided and final, so even a deposed leader may return it. This precedes the other checks,
        // because a write that has applied must never be refused.
        if let Some(reply) = session.and_then(|session| session.reply(seq)) {
            return Ok(Admitted::Answer(reply.answer.outcome()));
        }
        let (key, value) = match change {
            BorrowedChange::Put { key, value } => (key, Some(value)),
            BorrowedChange::Cas { key, value, expect } => {
                if let BorrowedExpect::Value(value) = expect {
                    self.check_sizes(key, Some(value))?;
                }
                (key, Some(value))
            }
            BorrowedChange::Delete { key } => (key, None),
        };
        self.check_sizes(key, value)?;
        let slot = self.keys.rows.owned_slot(key)?;
        // Waiting only saves an entry that would be refused. Safety rests on the same check when the write is applied.
        if self.keys.locks().blocks_writes(key) {
            return Ok(Admitted::Wait(Bytes::copy_from_slice(key)));
        }
        let request = Request { session, id, ack_below, slot };
        let estimate = self.estimate_growth(&request, change, pending);
        if estimate.pins > 0 {
            self.check_pins(&request, estimate.pins, pending)?;
        }
        let grown = self.check_memory(&request, change, estimate, pending)?;
        Ok(Admitted::Append(Admission {
            slot: Some(slot),
            session: Some(id),
            growth: grown + REPLY_OVERHEAD,
            pins: estimate.pins,
            sets: Some(value.map_or(0, |value| value.len() as u64)),
            ..Admission::default()
        }))
    }

    /// Admits an entry that opens a session.
    fn admit_session(&self, pending: &Pending) -> Result<Admission, Refusal> {
        // Pending entries count too, since applying them checks no limit.
        if self.sessions.own() + pending.sessions >= self.limits().sessions {
            return Err(Refusal::Overloaded);
        }
        Ok(Admission { growth: SESSION_OVERHEAD, opens: true, ..Admission::default() })
    }

    /// Looks up a session. `Ok(None)` if the entry that opens it may not be applied yet.
    pub(super) fn find_session(&self, id: SessionId) -> Result<Option<&Session>, Outcome> {
        match self.sessions.get(id) {
            Some(session) => Ok(Some(session)),
            // The ID is the position of the opening entry. A new leader may not have applied that yet, and must not
            // report the session as expired.
            None if id.group == self.keys.rows.group && id.index >= self.keys.rows.applied => Ok(None),
            None => Err(Outcome::SessionExpired),
        }
    }

    fn check_fence(&self, id: SessionId, seq: u64) -> Verdict {
        match self.find_session(id) {
            Err(outcome) => Ok(Some(outcome)),
            _ if seq == 0 => Err(Refusal::OutOfWindow),
            Ok(None) => Ok(None),
            Ok(Some(session)) if window(session.ack_below, seq) == Window::Below => {
                Ok(Some(Outcome::SessionExpired))
            }
            Ok(Some(session)) => Ok(session.reply(seq).map(|reply| reply.answer.outcome())),
        }
    }

    fn check_sizes(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), Refusal> {
        check_len(key.len(), self.limits().key)?;
        check_len(value.map_or(0, <[u8]>::len), self.limits().value)
    }

    /// Estimates a write's growth. For a PUT it skips the lookup of the old value, which matters only near the limit.
    fn estimate_growth(
        &self,
        request: &Request<'_>,
        change: BorrowedChange<'_>,
        pending: &mut Pending,
    ) -> Growth {
        match change {
            BorrowedChange::Delete { .. } => Growth { record: 0, pins: 0 },
            BorrowedChange::Put { key, value } => Growth { record: record_bytes(key, value), pins: 0 },
            BorrowedChange::Cas { key, expect, value } => {
                let found = self.keys.rows.records().get(key);
                let there = cached_len(found);
                let record = record_bytes(key, value).saturating_sub(bytes_of(key, found));
                match pending.index().writes(request.slot) {
                    // Pending writes make the outcome unknown, so assume the longest value that they may set.
                    Some(writes) => Growth { record, pins: there.max(writes.longest) },
                    None if is_as_expected(expect, found.as_ref()) => Growth { record, pins: 0 },
                    None => Growth { record: 0, pins: there },
                }
            }
        }
    }

    /// Enforces the limit on the bytes of values in a session's cached replies. A single value may exceed it.
    fn check_pins(&self, request: &Request<'_>, pins: u64, pending: &mut Pending) -> Result<(), Refusal> {
        let held = request.session.map_or(0, |session| session.pinned_from(request.forgets_below(pending)));
        let held = held + pending.index().user(request.id).pins;
        if held > 0 && held + pins > self.limits().pinned { Err(Refusal::Overloaded) } else { Ok(()) }
    }

    /// Checks the memory limit and returns the write's growth, excluding the reply overhead. A write that neither grows
    /// its record nor retains a value is always admitted, so that memory can be freed.
    fn check_memory(
        &self,
        request: &Request<'_>,
        change: BorrowedChange<'_>,
        estimate: Growth,
        pending: &mut Pending,
    ) -> Result<u64, Refusal> {
        let grown = estimate.record.max(estimate.pins);
        // Pending entries count with their worst case, because no write can be refused for memory once it is appended.
        let used = self.bytes().saturating_add(pending.growth).saturating_add(REPLY_OVERHEAD);
        if grown == 0 || used.saturating_add(grown) <= self.limits().memory {
            return Ok(grown);
        }
        let grown = match change {
            BorrowedChange::Put { key, .. } => grown.saturating_sub(self.freed_by(key)),
            _ => grown,
        };
        let freed = request.session.map_or(0, |session| session.freed(request.forgets_below(pending)));
        if grown > 0 && used.saturating_add(grown) > self.limits().memory.saturating_add(freed) {
            return Err(Refusal::Full);
        }
        Ok(grown)
    }
}

const fn record_bytes(key: &[u8], value: &[u8]) -> u64 {
    Size::of_record(key.len(), value.len()).unpacked()
}

/// The bytes of a record's value that a cached reply can retain. An entry that would return a longer value fails.
fn cached_len(found: Option<Stored<'_>>) -> u64 {
    found.map(|record| record.value.len()).filter(|len| *len <= VALUE_LIMIT).unwrap_or(0) as u64
}

fn bytes_of(key: &[u8], found: Option<Stored<'_>>) -> u64 {
    found.map_or(0, |record| record_bytes(key, record.value))
}

const fn check_len(len: usize, limit: usize) -> Result<(), Refusal> {
    if len > limit { Err(Refusal::TooLarge { limit: limit as u64 }) } else { Ok(()) }
}
