//! Applies decided entries. The results must depend only on the log.

use bytes::Bytes;
use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{LogIndex, SessionId, Slot, Version};
use haystack_wire::message::access::Principal;
use haystack_wire::message::client::{
    BorrowedWrite, Command, Effect, Outcome, Refusal, SESSION_WINDOW, VALUE_LIMIT,
};
use haystack_wire::message::data::{passes_on, unstamp};

use super::Store;
use crate::overlays::Overlays;
use crate::replies::{Answer, CachedReply};
use crate::rows::SEARCH_WORK;
use crate::sessions::{Open, Session, Window, window};

impl Store {
    /// Applies the command at `index` and returns the client's outcome, as listed in [the module's
    /// documentation](crate). An undecodable body has no effect. `ExpireSessions`, which has no client, returns
    /// `SessionExpired`.
    ///
    /// # Panics
    /// If `index` is below the applied index, which would apply an entry twice.
    pub fn apply(&mut self, index: LogIndex, body: &[u8]) -> Outcome {
        assert!(
            index >= self.keys.rows.applied,
            "entry {index} comes after {} was applied",
            self.keys.rows.applied
        );
        self.keys.rows.applied = index + 1;
        self.keys.rows.stats.entries += 1;
        self.keys.rows.work += SEARCH_WORK;
        let outcome = match BorrowedWrite::of(body) {
            Some(write) => self.write(index, &write),
            None => self.apply_other(index, body).unwrap_or_else(|| {
                self.keys.rows.stats.malformed += 1;
                // Leave the entry unapplied, so that no checkpoint skips it: a newer release may be able to decode it.
                self.keys.rows.applied = index;
                Outcome::Refused(Refusal::Malformed)
            }),
        };
        if self.keys.has_collections() {
            self.keys.editor.settle(&self.keys.rows);
        }
        self.end_overrun();
        outcome
    }

    /// Like [`Self::apply`], but a value that fills nearly all of `body` keeps its buffer instead of being copied. That buffer
    /// should therefore hold little else.
    pub fn apply_long(&mut self, index: LogIndex, body: &Bytes) -> Outcome {
        self.keys.rows.long_entry = Some(body.clone());
        let outcome = self.apply(index, body);
        self.keys.rows.long_entry = None;
        outcome
    }

    /// Applies a stamped entry or a session command. Returns `None` if it cannot be decoded.
    fn apply_other(&mut self, index: LogIndex, body: &[u8]) -> Option<Outcome> {
        if let Some((time, command)) = unstamp(body) {
            self.keys.passes_on = passes_on(body);
            let outcome = self.apply_stamped(index, time, command);
            self.keys.passes_on = false;
            return outcome;
        }
        Some(match decode_whole(&Bytes::copy_from_slice(body), "command").ok()? {
            Command::Write { .. } => return None,
            Command::OpenSession => self.open(index, None),
            Command::OpenSessionAs(owner) => self.open(index, Some(owner)),
            Command::Resolve { session, seq, key }
                if self.large_commits().is_applying(&key, session, seq) =>
            {
                // The cached reply lacks the key's new version until its slice is applied, so the client must ask
                // again.
                Outcome::Refused(Refusal::Overloaded)
            }
            Command::Resolve { session, seq, key } => {
                self.fence(session, seq, self.keys.rows.owned_slot(&key))
            }
            Command::ExpireSessions { sessions } => self.expire(&sessions),
            Command::CloseSession { session, ack_below } => self.close(session, ack_below),
        })
    }

    pub(super) fn open(&mut self, index: LogIndex, owner: Option<Principal>) -> Outcome {
        // A log position is never used twice, so an ended session cannot be opened again and repeat its writes.
        let session = SessionId { group: self.keys.rows.group, index };
        self.sessions.insert(session, Session::new(index, owner));
        self.keys.rows.stats.sessions_opened += 1;
        Outcome::Opened { session }
    }

    fn expire(&mut self, sessions: &[SessionId]) -> Outcome {
        for session in sessions {
            // Keep a session whose transaction decisions other partitions may still need: see `Call::EndSession`.
            if self.sessions.decisions(*session).next().is_none()
                || mutated!(self.keys.rows.limits, DecisionExpires)
            {
                self.end(*session);
            }
        }
        Outcome::SessionExpired
    }

    fn close(&mut self, id: SessionId, ack_below: u64) -> Outcome {
        let Some(session) = self.sessions.get(id) else { return self.expired() };
        if !session.is_answered(ack_below) {
            // The client may still have to resolve such a reply, and a participant may need the decision in it.
            return self.refuse_window();
        }
        self.end(id);
        self.keys.rows.stats.sessions_closed += 1;
        Outcome::SessionExpired
    }

    /// Ends a session if it exists.
    pub(super) fn end(&mut self, id: SessionId) {
        let Some(session) = self.sessions.remove(id) else { return };
        self.keys.rows.stats.sessions_ended += 1;
        self.keys.rows.overlays.save_session(id, &session);
    }

    /// The part of [`Self::write`] that changes the record and the session.
    pub(super) fn write_record(&mut self, index: LogIndex, write: &BorrowedWrite<'_>) -> Outcome {
        let seq = write.seq;
        let key = write.change.key();
        let slot = self.keys.rows.owned_slot(key);
        // Without the session, a retry cannot be told from a first attempt, so nothing is applied.
        let Some(session) = self.sessions.open(write.session) else { return self.unknown(slot) };
        let ack_below = write.ack_below.max(session.ack_below);
        // Only the window has replies. Outside it, a missing reply would not prove that the write is new.
        if window(ack_below, seq) != Window::Inside {
            return self.outside_window(ack_below, seq);
        }
        // A retry can be in the log beside its first attempt, so admission cannot deduplicate alone. This precedes the
        // slot's check, because a write that has applied must never be refused.
        if let Some(outcome) = session.reply(seq).map(|reply| reply.answer.outcome()) {
            self.keys.rows.stats.duplicates += 1;
            mutate!(self.limits(), DuplicateApplied => return self.write_again(index, write, outcome));
            return outcome;
        }
        let slot = match slot {
            Ok(slot) => slot,
            Err(refusal) => return self.keys.rows.refuse_slot(refusal),
        };
        let version = Version { group: self.keys.rows.group, index };
        let (effect, retires) = self.keys.rows.write(version, &write.change);
        // No reply can carry the actual value. The CAS has had no effect, so it may be refused.
        if matches!(&effect, Effect::Mismatch { actual: Some(actual) } if actual.value.len() > VALUE_LIMIT) {
            return Outcome::Refused(Refusal::TooLarge { limit: VALUE_LIMIT as u64 });
        }
        // The reply is cached by the entry that writes, so no replica or snapshot has one without the other.
        let reply = CachedReply { seq, slot, answer: Answer::new(version, effect) };
        let outcome = remember(index, session, &mut self.keys.rows.overlays, ack_below, reply);
        if retires {
            self.keys.editor.retire(&mut self.keys.rows, key);
        }
        outcome
    }

    pub(super) fn fence(&mut self, id: SessionId, seq: u64, slot: Result<Slot, Refusal>) -> Outcome {
        let Some(session) = self.sessions.get(id) else { return self.unknown(slot) };
        if seq == 0 {
            return self.refuse_window();
        }
        if window(session.ack_below, seq) == Window::Below {
            // The reply was acknowledged and dropped, so `NeverApplies` could be false.
            return self.outside_window(session.ack_below, seq);
        }
        // The log orders the fence and the operation. Whichever comes first sets the reply, and the other returns it.
        if let Some(reply) = session.reply(seq) {
            self.keys.rows.stats.duplicates += 1;
            return reply.answer.outcome();
        }
        // After a split, the operation would apply in the other half, where a fence in this one cannot stop it.
        let slot = match slot {
            Ok(slot) => slot,
            Err(refusal) => return self.keys.rows.refuse_slot(refusal),
        };
        self.keys.rows.stats.fences += 1;
        // Advance the window to include `seq`. The client could only use `seq` after receiving all replies below that
        // window.
        let ack_below = (seq + 1).saturating_sub(SESSION_WINDOW);
        self.remember(id, ack_below, CachedReply { seq, slot, answer: Answer::NeverApplies })
    }

    /// Caches the current entry's reply in a session that exists, and returns the outcome.
    pub(super) fn remember(&mut self, id: SessionId, ack_below: u64, reply: CachedReply) -> Outcome {
        let index = self.keys.rows.current_version().index;
        let session = self.sessions.open(id).expect("the caller has looked it up");
        remember(index, session, &mut self.keys.rows.overlays, ack_below, reply)
    }

    /// The outcome for an unknown session. `WrongGroup` takes precedence, since the key's group may know the session.
    pub(super) fn unknown(&mut self, slot: Result<Slot, Refusal>) -> Outcome {
        match slot {
            Ok(_) => self.expired(),
            Err(refusal) => self.keys.rows.refuse_slot(refusal),
        }
    }

    fn expired(&mut self) -> Outcome {
        self.keys.rows.stats.expired += 1;
        Outcome::SessionExpired
    }

    /// The outcome for a `seq` outside the session's window. Below the window it is `SessionExpired` instead of a
    /// refusal, because the operation may have been applied and its reply dropped.
    pub(super) fn outside_window(&mut self, ack_below: u64, seq: u64) -> Outcome {
        if seq >= ack_below {
            return self.refuse_window();
        }
        self.keys.rows.stats.out_of_window += 1;
        Outcome::SessionExpired
    }

    fn refuse_window(&mut self) -> Outcome {
        self.keys.rows.stats.out_of_window += 1;
        Outcome::Refused(Refusal::OutOfWindow)
    }
}

/// Caches a reply in a session, and returns the outcome.
#[inline(always)]
fn remember(
    index: LogIndex,
    mut session: Open<'_>,
    overlays: &mut Overlays,
    ack_below: u64,
    reply: CachedReply,
) -> Outcome {
    let outcome = reply.answer.outcome();
    // A frozen snapshot needs the session as it was, so it is saved before the first change.
    overlays.save_session(session.id, &session);
    session.touch(index);
    session.acknowledge(ack_below);
    session.remember(reply);
    outcome
}
