//! Applies time-stamped entries, and caches the decisions of transactions. The results must depend only on the log.

use bytes::Bytes;
use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::codec::{Decode as _, Reader, encode_whole};
use haystack_wire::ids::{LogIndex, SessionId, Slot};
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::client::{BorrowedChange, BorrowedWrite, Effect, Outcome, Refusal};
use haystack_wire::message::data::{
    Call, Decision, Expiry, Kind, Response, Transaction, TransactionId, Update, Verdict,
};
use haystack_wire::message::flush::Flush;
use haystack_wire::message::forward::{Number, Receipt};
use haystack_wire::message::large::LargeCall;
use haystack_wire::slot::slot_of;

use super::Store;
use crate::deadlines::set_expiry;
use crate::keyspace::{Fate, Remotes, local_keys, remotes};
use crate::leases;
use crate::replies::{Answer, CachedReply};
use crate::sessions::{Window, updates_of, window};
use crate::watches::Happened;

/// A shorter transaction has too few keys and values to gain from sharing one buffer.
const SHARED_FROM_BYTES: usize = 192;

/// The encoded decision of a call that changes no other partition.
fn local_decision(verdict: Verdict) -> Bytes {
    encode_whole(&Decision { updates: Vec::new(), verdict })
}

impl Store {
    /// Applies a command or call that was stamped at `time`. Returns `None`, and changes nothing, if it cannot be decoded.
    pub(super) fn apply_stamped(&mut self, index: LogIndex, time: u64, body: &[u8]) -> Option<Outcome> {
        if Kind::of(body) != Kind::Call {
            let write = BorrowedWrite::of(body)?;
            self.keys.advance_clock(time);
            return Some(self.write(index, &write));
        }
        if LargeCall::matches(body) {
            return self.apply_large(time, body);
        }
        let shared = match &self.keys.rows.long_entry {
            _ if !Call::is_execute(body) => None,
            Some(entry) => Some(entry.slice_ref(body)),
            // One copy of the entry spares each key and value an allocation.
            None => (body.len() > SHARED_FROM_BYTES).then(|| Bytes::copy_from_slice(body)),
        };
        let mut reader = shared.as_ref().map_or_else(|| Reader::new(body), Reader::shared);
        let call = Call::decode(&mut reader).ok().filter(|_| reader.remaining() == 0)?;
        // The clock advances only after decoding: a replica that halts at this entry must be left unchanged.
        if let Call::SetOrigin { origin, outage } | Call::Resume { origin, outage } = call {
            if matches!(call, Call::Resume { .. }) {
                leases::resume(&mut self.keys.rows, time);
            }
            self.keys.set_origin(time, origin, outage);
        }
        self.keys.advance_clock(time);
        Some(match call {
            Call::Execute { session, seq, ack_below, transaction, remote } => {
                self.execute(session, seq, ack_below, &transaction, &remotes(&remote), &[])
            }
            Call::ExecuteFor { after, receipts, session, seq, ack_below, mut transaction, remote } => {
                after.iter().for_each(|predecessor| self.follow(predecessor, &mut transaction));
                self.execute(session, seq, ack_below, &transaction, &remotes(&remote), &receipts)
            }
            Call::Flush { session, seq, ack_below, flush } => self.flush(session, seq, ack_below, &flush),
            Call::Add { session, seq, ack_below, write } => self.add(session, seq, ack_below, &write),
            Call::Prepare { id, timeout_ms, growth, keys } => {
                self.keys.prepare(id, timeout_ms, growth, &keys)
            }
            Call::Finish { id, updates, unchanged } => self.keys.finish(id, &updates, &unchanged),
            Call::Recover { id } => self.recover(id),
            Call::Subscribe { slots, pattern, from } => match self.keys.rows.has_slots(slots) {
                Ok(()) => self.keys.recorder.subscribe(&self.keys.rows, &pattern, from).into(),
                Err(refusal) => self.keys.rows.refuse_slot(refusal),
            },
            // The leader proposes the following calls itself, so their outcome is unused.
            Call::SetOrigin { .. } | Call::Resume { .. } => Outcome::SessionExpired,
            Call::Evict(victims) => {
                self.keys.evict(&victims);
                Outcome::SessionExpired
            }
            Call::ExpireFields(hashes) => {
                self.keys.expire_fields(&hashes);
                Outcome::SessionExpired
            }
            Call::TrimHistory => {
                self.keys.recorder.trim_history(&mut self.keys.rows);
                Outcome::SessionExpired
            }
            Call::Tick { free } => {
                let left = self.keys.free_due(free as usize);
                self.keys.free_discarded(left);
                Outcome::SessionExpired
            }
            Call::EndSession { session, below } => {
                // A decision from `below` on was applied after the leader had checked the deliveries, and may still be
                // needed.
                if self.sessions.decisions(session).all(|(_, at, _)| at < below) {
                    self.end(session);
                }
                Outcome::SessionExpired
            }
        })
    }

    /// Applies a plain PUT, CAS or DELETE.
    #[inline]
    pub(super) fn write(&mut self, index: LogIndex, write: &BorrowedWrite<'_>) -> Outcome {
        let key = write.change.key();
        let is_new =
            || self.sessions.get(write.session).is_some_and(|session| session.reply(write.seq).is_none());
        // The key may have been locked after admission. A duplicate passes: it only gets its cached reply, and must not
        // be refused once it has applied.
        if self.keys.locks().blocks_writes(key) && is_new() {
            return Outcome::Refused(Refusal::Overloaded);
        }
        // A CAS or DELETE must find an expired key absent, as a read does.
        let deadline = self.keys.free_if_expired(key);
        let outcome = self.write_record(index, write);
        // A duplicate returns the position of its first attempt, and must not clear a later deadline or notify again.
        if let Outcome::Applied { at, effect } = &outcome
            && *at == self.keys.rows.current_version()
        {
            if matches!(effect, Effect::Deleted { .. }) && self.keys.must_pass_on() {
                self.keys.pass_on(key, Fate::Delete, |_| false);
            }
            let happened = match (effect, write.change) {
                (Effect::Written, BorrowedChange::Put { value, .. } | BorrowedChange::Cas { value, .. }) => {
                    Happened::Put(value)
                }
                (Effect::Deleted { previous: Some(_) }, _) => Happened::Deleted,
                _ => return outcome,
            };
            set_expiry(&mut self.keys.rows, key, deadline, Expiry::Never);
            self.keys.recorder.record(&mut self.keys.rows, key, happened);
        }
        outcome
    }

    fn execute(
        &mut self,
        id: SessionId,
        seq: u64,
        ack_below: u64,
        transaction: &Transaction,
        remotes: &Remotes<'_>,
        receipts: &[Receipt],
    ) -> Outcome {
        let primary = transaction.primary().map_or(Slot(0), |(_, slot)| slot);
        // A cached reply may be an earlier attempt's decision, or a fence from `Recover`. In that case participants may have
        // released their locks, and the states in this call are no longer current.
        mutate!(self.limits(), ExecutedTwice if self.has_reply(id, seq) => self.commit_again(transaction, remotes));
        let number = match self.check_number(id, seq, ack_below, primary) {
            Ok(number) => number,
            Err(outcome) => return outcome,
        };
        // A split may have moved a key since the client grouped them. It would then look absent here.
        if let Err(refusal) = self.keys.rows.owns_all(local_keys(transaction, remotes)) {
            return self.keys.rows.refuse_slot(refusal);
        }
        // A locked key may already have been changed by a commit whose `Finish` has not arrived. The refusal caches
        // nothing, so the same number can be tried again.
        if local_keys(transaction, remotes).any(|key| self.keys.locks().blocks_writes(key))
            || transaction.ops().any(|op| self.keys.collections().awaits_cut(op))
        {
            return Outcome::Refused(Refusal::Overloaded);
        }
        let decision = if receipts.is_empty() {
            self.keys.commit(transaction, remotes)
        } else {
            self.commit_for(number, transaction, remotes, receipts)
        };
        self.keys.rows.stats.transactions += 1;
        // This is the commit point. The decision is cached with the local changes, so `Recover` finds it if and only if
        // they were applied.
        self.cache_decision(number, decision)
    }

    fn flush(&mut self, id: SessionId, seq: u64, ack_below: u64, flush: &Flush) -> Outcome {
        // A flush is not idempotent: a second one would delete what was written since the first.
        mutate!(self.limits(), FlushedTwice if self.has_reply(id, seq) => self.keys.flush(flush));
        match self.check_number(id, seq, ack_below, flush.slot) {
            Err(outcome) => outcome,
            Ok(_) if self.keys.blocks_flush(flush).is_some() => Outcome::Refused(Refusal::Overloaded),
            Ok(number) => {
                let verdict = self.keys.flush(flush);
                self.cache_decision(number, local_decision(verdict))
            }
        }
    }

    fn add(&mut self, id: SessionId, seq: u64, ack_below: u64, write: &BlindWrite) -> Outcome {
        mutate!(self.limits(), AddedTwice if self.has_reply(id, seq) => self.keys.add(write));
        let is_locked =
            self.keys.locks().is_locked(&write.key) && !mutated!(self.limits(), BlindWriteIgnoresLock);
        match self.check_number(id, seq, ack_below, slot_of(&write.key)) {
            Err(outcome) => outcome,
            Ok(_) if is_locked => Outcome::Refused(Refusal::Overloaded),
            Ok(number) => {
                let verdict = self.keys.add(write);
                self.keys.rows.stats.transactions += 1;
                self.cache_decision(number, local_decision(verdict))
            }
        }
    }

    /// Checks that a call's sequence number is unused, and that this partition decides it. Otherwise returns the call's outcome.
    #[inline]
    fn check_number(
        &mut self,
        id: SessionId,
        seq: u64,
        ack_below: u64,
        slot: Slot,
    ) -> Result<Number, Outcome> {
        let owned = self.keys.rows.owned(slot);
        let Some(session) = self.sessions.get(id) else { return Err(self.unknown(owned)) };
        let ack_below = ack_below.max(session.ack_below);
        if window(ack_below, seq) != Window::Inside {
            return Err(self.outside_window(ack_below, seq));
        }
        if let Some(outcome) = session.reply(seq).map(|reply| reply.answer.outcome()) {
            self.keys.rows.stats.duplicates += 1;
            return Err(outcome);
        }
        owned.map_err(|refusal| self.keys.rows.refuse_slot(refusal))?;
        Ok(Number { session: id, seq, ack_below, slot })
    }

    fn cache_decision(
        &mut self,
        Number { session, seq, ack_below, slot }: Number,
        decision: Bytes,
    ) -> Outcome {
        let answer = Answer::Executed(Box::new((self.keys.rows.current_version(), decision)));
        self.remember(session, ack_below, CachedReply { seq, slot, answer })
    }

    /// Fences a transaction's sequence number, so that it cannot commit later, and returns its decision.
    ///
    /// A transaction whose reply is no longer cached is treated as aborted. This is safe because a reply is dropped
    /// only after all its updates are applied.
    fn recover(&mut self, id: TransactionId) -> Outcome {
        let primary = self.keys.rows.owned(id.primary);
        // Only the owner of the primary slot has the decision. Any other partition would report a commit as aborted.
        if let Err(refusal) = primary {
            return self.keys.rows.refuse_slot(refusal);
        }
        self.keys.rows.stats.recoveries += 1;
        mutate!(self.limits(), RecoveredWithoutFence => return self.recover_without_fence(id));
        // Looking the reply up is not enough: a delayed `Execute` could commit after the participant has unlocked.
        let updates = match self.fence(id.session, id.seq, primary) {
            Outcome::Executed { decision, .. } => updates_of(&decision),
            _ => Vec::new(),
        };
        Response::Recovered { id, updates }.into()
    }

    /// The updates that must reach their partitions before a session may end.
    pub fn undelivered(&self, session: SessionId) -> impl Iterator<Item = (TransactionId, Vec<Update>)> {
        self.sessions.decisions(session).map(|(id, _, decision)| (id, updates_of(decision)))
    }
}
