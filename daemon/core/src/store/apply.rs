//! Applies decided entries. The results must depend only on the log.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{LogIndex, SessionId, Slot, Version};
use haystack_wire::message::client::{
    BorrowedChange, BorrowedExpect, BorrowedWrite, Command, Effect, Outcome, Refusal, SESSION_WINDOW,
    Versioned,
};
use haystack_wire::message::data::unstamp;

use super::Store;
use super::admit::is_as_expected;
use super::digest::{Digest, KeyHash};
use super::overlays::Overlays;
use super::sessions::{Answer, CachedReply, Open, Session, Window, window};
use super::tables::Table;
use super::tree::{Change, Contents, Record};
use crate::mutation::mutated;

impl Store {
    /// Applies the command at `index` and returns the client's outcome, as listed in [the module's
    /// documentation](super). An undecodable body has no effect. `ExpireSessions`, which has no client, returns
    /// `SessionExpired`.
    ///
    /// # Panics
    /// If `index` is below the applied index, which would apply an entry twice.
    pub fn apply(&mut self, index: LogIndex, body: &[u8]) -> Outcome {
        assert!(index >= self.applied, "entry {index} comes after {} was applied", self.applied);
        self.applied = index + 1;
        self.stats.entries += 1;
        let outcome = match BorrowedWrite::of(body) {
            Some(write) if self.is_timed() => self.write_tracked(index, &write),
            Some(write) => self.write(index, &write),
            None => self.apply_other(index, body).unwrap_or_else(|| {
                self.stats.malformed += 1;
                // Leave the entry unapplied, so that no checkpoint skips it: a newer release may be able to decode it.
                self.applied = index;
                Outcome::Refused(Refusal::Malformed)
            }),
        };
        if self.has_collections() {
            self.settle_collections();
        }
        self.end_overrun();
        outcome
    }

    /// Applies a stamped entry or a session command. Returns `None` if it cannot be decoded.
    fn apply_other(&mut self, index: LogIndex, body: &[u8]) -> Option<Outcome> {
        if let Some((time, body)) = unstamp(body) {
            return self.apply_stamped(index, time, body);
        }
        Some(match decode_whole(&Bytes::copy_from_slice(body), "command").ok()? {
            Command::Write { .. } => return None,
            Command::OpenSession => self.open(index),
            Command::Resolve { session, seq, key } => self.fence(session, seq, self.owned_slot(&key)),
            Command::ExpireSessions { sessions } => self.expire(&sessions),
            Command::CloseSession { session, ack_below } => self.close(session, ack_below),
        })
    }

    fn open(&mut self, index: LogIndex) -> Outcome {
        let session = SessionId { group: self.group, index };
        self.sessions.insert(session, Session::new(index));
        self.stats.sessions_opened += 1;
        Outcome::Opened { session }
    }

    fn expire(&mut self, sessions: &[SessionId]) -> Outcome {
        for session in sessions {
            // Keep a session whose transaction decisions other partitions may still need: see `Call::EndSession`.
            if self.decisions(*session).next().is_none() || mutated!(self.limits, DecisionExpires) {
                self.end(*session);
            }
        }
        Outcome::SessionExpired
    }

    fn close(&mut self, id: SessionId, ack_below: u64) -> Outcome {
        let Some(session) = self.sessions.get(id) else { return self.expired() };
        if !session.is_answered(ack_below) {
            return self.refuse_window();
        }
        self.end(id);
        self.stats.sessions_closed += 1;
        Outcome::SessionExpired
    }

    /// Ends a session if it exists.
    pub(super) fn end(&mut self, id: SessionId) {
        let Some(session) = self.sessions.remove(id) else { return };
        self.stats.sessions_ended += 1;
        self.overlays.save_session(id, &session);
    }

    pub(super) fn write(&mut self, index: LogIndex, write: &BorrowedWrite<'_>) -> Outcome {
        let (seq, key) = (write.seq, write.change.key());
        let slot = self.owned_slot(key);
        let Some(session) = self.sessions.open(write.session) else { return self.unknown(slot) };
        let ack_below = write.ack_below.max(session.ack_below);
        if window(ack_below, seq) != Window::Inside {
            return self.outside_window(ack_below, seq);
        }
        let again = session.reply(seq).map(|reply| reply.answer.outcome());
        if let Some(outcome) = &again {
            self.stats.duplicates += 1;
            if !mutated!(self.limits, DuplicateApplied) {
                return outcome.clone();
            }
        }
        let slot = match slot {
            Ok(slot) => slot,
            Err(refusal) => return self.refuse_slot(refusal),
        };
        let version = Version { group: self.group, index };
        let mut change =
            Changing { table: None, key: KeyHash::new(key), version, overlays: &mut self.overlays };
        let mut was_collection = false;
        let effect = self.records.update(key, &mut self.digest, |old, digest| {
            was_collection = old.is_some_and(|old| old.value.is_empty())
                && self.tables[Table::Heads as usize].get(key).is_some();
            change.decide(old, was_collection, &write.change, digest)
        });
        let retires = was_collection && !matches!(effect, Effect::Mismatch { .. });
        self.stats.writes += 1;
        if let Effect::Deleted { previous: Some(previous) } = effect {
            self.removals.note(key, previous.index);
        }
        if let Some(outcome) = again {
            return outcome;
        }
        let reply = CachedReply { seq, slot, answer: Answer::new(version, effect) };
        let outcome = remember(index, session, &mut self.overlays, ack_below, reply);
        if retires {
            self.retire(key);
        }
        outcome
    }

    pub(super) fn fence(&mut self, id: SessionId, seq: u64, slot: Result<Slot, Refusal>) -> Outcome {
        let Some(session) = self.sessions.get(id) else { return self.unknown(slot) };
        if seq == 0 {
            return self.refuse_window();
        }
        if window(session.ack_below, seq) == Window::Below {
            return self.outside_window(session.ack_below, seq);
        }
        if let Some(reply) = session.reply(seq) {
            self.stats.duplicates += 1;
            return reply.answer.outcome();
        }
        let slot = match slot {
            Ok(slot) => slot,
            Err(refusal) => return self.refuse_slot(refusal),
        };
        self.stats.fences += 1;
        // Advance the window to include `seq`. The client could only use `seq` after receiving all replies below that
        // window.
        let ack_below = (seq + 1).saturating_sub(SESSION_WINDOW);
        self.remember(id, ack_below, CachedReply { seq, slot, answer: Answer::NeverApplies })
    }

    /// Caches the current entry's reply in a session that exists, and returns the outcome.
    pub(super) fn remember(&mut self, id: SessionId, ack_below: u64, reply: CachedReply) -> Outcome {
        let index = self.current_version().index;
        let session = self.sessions.open(id).expect("the caller has looked it up");
        remember(index, session, &mut self.overlays, ack_below, reply)
    }

    /// The outcome for an unknown session. `WrongGroup` takes precedence, since the key's group may know the session.
    pub(super) fn unknown(&mut self, slot: Result<Slot, Refusal>) -> Outcome {
        match slot {
            Ok(_) => self.expired(),
            Err(refusal) => self.refuse_slot(refusal),
        }
    }

    fn expired(&mut self) -> Outcome {
        self.stats.expired += 1;
        Outcome::SessionExpired
    }

    /// The outcome for a `seq` outside the session's window. Below the window it is `SessionExpired` instead of a
    /// refusal, because the operation may have been applied and its reply dropped.
    pub(super) fn outside_window(&mut self, ack_below: u64, seq: u64) -> Outcome {
        if seq >= ack_below {
            return self.refuse_window();
        }
        self.stats.out_of_window += 1;
        Outcome::SessionExpired
    }

    fn refuse_window(&mut self) -> Outcome {
        self.stats.out_of_window += 1;
        Outcome::Refused(Refusal::OutOfWindow)
    }

    pub(super) fn refuse_slot(&mut self, refusal: Refusal) -> Outcome {
        self.stats.wrong_group += 1;
        Outcome::Refused(refusal)
    }
}

/// Caches a reply in a session, and returns the outcome.
fn remember(
    index: LogIndex,
    mut session: Open<'_>,
    overlays: &mut Overlays,
    ack_below: u64,
    reply: CachedReply,
) -> Outcome {
    let outcome = reply.answer.outcome();
    overlays.save_session(session.id, &session);
    session.touch(index);
    session.acknowledge(ack_below);
    session.remember(reply);
    outcome
}

/// The context for changing one record or table row.
pub(super) struct Changing<'s> {
    pub(super) table: Option<Table>,
    pub(super) key: KeyHash,
    pub(super) version: Version,
    pub(super) overlays: &'s mut Overlays,
}

impl Changing<'_> {
    /// Computes a write's change and effect from the existing record.
    fn decide<'w>(
        &mut self,
        old: Option<Record<'_>>,
        is_collection: bool,
        write: &BorrowedChange<'w>,
        digest: &mut Digest,
    ) -> (Change<'w>, Effect) {
        let found =
            |old: Option<Record<'_>>| old.map(|old| Versioned { value: old.share(), version: old.version });
        match *write {
            BorrowedChange::Put { value, .. } => (self.put(old, value, digest), Effect::Written),
            BorrowedChange::Cas { expect, value, .. } => {
                if is_as_expected(expect, old.as_ref())
                    && !(is_collection && matches!(expect, BorrowedExpect::Value(_)))
                {
                    (self.put(old, value, digest), Effect::Written)
                } else {
                    (Change::Keep, Effect::Mismatch { actual: found(old) })
                }
            }
            BorrowedChange::Delete { .. } => {
                let previous = old.as_ref().map(|old| old.version);
                self.leave(old, digest);
                (Change::Remove, Effect::Deleted { previous })
            }
        }
    }

    pub(super) fn put<'w>(
        &mut self,
        old: Option<Record<'_>>,
        value: &'w [u8],
        digest: &mut Digest,
    ) -> Change<'w> {
        self.leave(old, digest);
        digest.add_record(self.key, value, self.version);
        Change::Put(self.version, Contents::Copy(value))
    }

    /// Removes the old record from the digest and saves it for frozen states.
    pub(super) fn leave(&mut self, old: Option<Record<'_>>, digest: &mut Digest) {
        let Some(old) = old else { return };
        digest.remove_record(self.key, old.value, old.version);
        self.overlays.save_record(self.table, &old);
    }
}
