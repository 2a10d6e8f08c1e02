//! Applies time-stamped entries, and decides transactions. The results must depend only on the log.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{Decode as _, Encode, Reader, decode_whole, encode_whole};
use haystack_wire::ids::{Epoch, LogIndex, SessionId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{BorrowedChange, BorrowedWrite, Effect, Outcome, Refusal};
use haystack_wire::message::data::{
    Action, Call, Change, Decision, Expiry, Failure, Kind, Locked, Op, OpResult, Remote, Response,
    TRANSACTION_BYTES_MAX, Transaction, TransactionId, UNCOMMITTED, Update, Verdict,
};
use haystack_wire::message::forward::{Number, Receipt};
use xxhash_rust::xxh3::xxh3_64;

use super::Store;
use super::history::Happened;
use super::sessions::{Answer, CachedReply, Session, Window, window};
use crate::mutation::mutated;

/// Expired keys that an entry frees for each deadline that it sets.
const FREED_PER_DEADLINE: usize = 2;
/// The most operations for [`Store::commit_plain_puts`]. Their results are far below the size limit of a decision.
const PLAIN_PUTS_MAX: usize = 4096;
/// A shorter transaction has too few keys and values to gain from sharing one buffer.
const SHARED_FROM_BYTES: usize = 192;

/// The keys of a transaction that other partitions have locked. They are ordered by hash first, because comparing
/// keys would dominate the cost of a large transaction.
pub(super) struct Remotes<'a>(BTreeMap<(u64, &'a [u8]), &'a Locked>);

impl Remotes<'_> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Locked> {
        if self.is_empty() { None } else { self.0.get(&(xxh3_64(key), key)).copied() }
    }

    pub(super) fn contains_key(&self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }
}

pub(super) fn remotes(remote: &[Remote]) -> Remotes<'_> {
    Remotes(remote.iter().map(|Remote { key, locked }| ((xxh3_64(key), &key[..]), locked)).collect())
}

/// The keys of a transaction that no other partition has locked, and that its home partition must therefore own.
pub(super) fn local_keys<'a>(
    transaction: &'a Transaction,
    remotes: &'a Remotes<'_>,
) -> impl Iterator<Item = &'a Bytes> {
    transaction.keys().map(|(key, _)| key).filter(|key| !remotes.contains_key(key))
}

/// The updates of an encoded decision.
pub(super) fn updates_of(decision: &Bytes) -> Vec<Update> {
    decode_whole::<Decision>(decision, "decision").map(|decision| decision.updates).unwrap_or_default()
}

/// A session's unacknowledged transaction decisions that update other partitions, with their log positions.
pub(super) fn decisions_of(
    id: SessionId,
    session: &Session,
) -> impl Iterator<Item = (TransactionId, LogIndex, &Bytes)> {
    session.replies.iter().filter_map(move |reply| match &reply.answer {
        Answer::Executed(executed) if Decision::has_updates(&executed.1) => Some((
            TransactionId { session: id, seq: reply.seq, home: reply.slot },
            executed.0.index,
            &executed.1,
        )),
        _ => None,
    })
}

/// The value of a `Put` that sets no time to live.
fn plain_value(op: &Op) -> Option<&[u8]> {
    match &op.action {
        Action::Put { value, expiry: Expiry::Keep | Expiry::Never } => Some(value),
        _ => None,
    }
}

fn too_large() -> Bytes {
    encode_whole(&Decision { updates: Vec::new(), verdict: Verdict::Failed(Failure::TooLarge) })
}

impl Store {
    /// Applies a command or call that was stamped at `time`. Returns `None`, and changes nothing, if it cannot be decoded.
    pub(super) fn apply_stamped(&mut self, index: LogIndex, time: u64, body: &[u8]) -> Option<Outcome> {
        if Kind::of(body) != Kind::Call {
            let write = BorrowedWrite::of(body)?;
            self.advance_clock(time);
            return Some(self.write_tracked(index, &write));
        }
        // One copy of the entry spares the rows of an edit two allocations each.
        let shared = (self.has_collections() && Call::is_execute(body) && body.len() > SHARED_FROM_BYTES)
            .then(|| Bytes::copy_from_slice(body));
        let mut reader = shared.as_ref().map_or_else(|| Reader::new(body), Reader::shared);
        let call = Call::decode(&mut reader).ok().filter(|_| reader.remaining() == 0)?;
        self.advance_clock(time);
        Some(match call {
            Call::Execute { session, seq, ack_below, transaction, remote } => {
                self.execute(session, seq, ack_below, &transaction, &remotes(&remote), &[])
            }
            Call::ExecuteFor { receipts, session, seq, ack_below, transaction, remote } => {
                self.execute(session, seq, ack_below, &transaction, &remotes(&remote), &receipts)
            }
            Call::Prepare { id, patience_ms, growth, keys } => self.prepare(id, patience_ms, growth, &keys),
            Call::Finish { id, updates, unchanged } => self.finish(id, &updates, &unchanged),
            Call::Recover { id } => self.recover(id),
            Call::Subscribe { slots, pattern, from } => match self.has_slots(slots) {
                Ok(()) => self.subscribe(&pattern, from).into(),
                Err(refusal) => self.refuse_slot(refusal),
            },
            // The leader proposes the next three calls itself, so their outcome is unused.
            Call::TrimHistory => {
                self.trim_history();
                Outcome::SessionExpired
            }
            Call::Tick { free } => {
                let left = self.free_due(free as usize);
                self.free_garbage_for_keys(left);
                Outcome::SessionExpired
            }
            Call::EndSession { session, below } => {
                if self.decisions(session).all(|(_, at, _)| at < below) {
                    self.end(session);
                }
                Outcome::SessionExpired
            }
        })
    }

    /// Applies a plain PUT, CAS or DELETE in a partition that may have deadlines, locks or watchers.
    pub(super) fn write_tracked(&mut self, index: LogIndex, write: &BorrowedWrite<'_>) -> Outcome {
        let key = write.change.key();
        let is_new =
            || self.sessions.get(write.session).is_some_and(|session| session.reply(write.seq).is_none());
        if self.blocks_writes(key) && is_new() {
            return Outcome::Refused(Refusal::Overloaded);
        }
        self.free_if_expired(key);
        let outcome = self.write(index, write);
        if let Outcome::Applied { at, effect } = &outcome
            && *at == self.current_version()
        {
            let happened = match (effect, write.change) {
                (Effect::Written, BorrowedChange::Put { value, .. } | BorrowedChange::Cas { value, .. }) => {
                    Happened::Put(value)
                }
                (Effect::Deleted { previous: Some(_) }, _) => Happened::Deleted,
                _ => return outcome,
            };
            self.set_expiry(key, Expiry::Never);
            self.record(key, happened);
        }
        outcome
    }

    pub(super) fn blocks_writes(&self, key: &[u8]) -> bool {
        self.is_locked(key) && !mutated!(self.limits, WriteIgnoresLock)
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
        let home = self.owned(transaction.home().map_or(Slot(0), |(_, slot)| slot));
        let Some(session) = self.sessions.get(id) else { return self.unknown(home) };
        let ack_below = ack_below.max(session.ack_below);
        if window(ack_below, seq) != Window::Inside {
            return self.outside_window(ack_below, seq);
        }
        if let Some(outcome) = session.reply(seq).map(|reply| reply.answer.outcome()) {
            self.stats.duplicates += 1;
            if mutated!(self.limits, ExecutedTwice) && self.owns_all(local_keys(transaction, remotes)).is_ok()
            {
                self.commit(transaction, remotes);
            }
            return outcome;
        }
        let slot = match self.owns_all(local_keys(transaction, remotes)).and(home) {
            Ok(slot) => slot,
            Err(refusal) => return self.refuse_slot(refusal),
        };
        if local_keys(transaction, remotes).any(|key| self.blocks_writes(key)) {
            return Outcome::Refused(Refusal::Overloaded);
        }
        let decision = if receipts.is_empty() {
            self.commit(transaction, remotes)
        } else {
            self.commit_for(Number { session: id, seq, ack_below, slot }, transaction, remotes, receipts)
        };
        let answer = Answer::Executed(Box::new((self.current_version(), decision)));
        self.stats.transactions += 1;
        self.remember(id, ack_below, CachedReply { seq, slot, answer })
    }

    /// Evaluates a transaction on the applied state, without changing that state.
    pub(super) fn evaluate<'t>(
        &self,
        transaction: &'t Transaction,
        remotes: &Remotes<'_>,
    ) -> (Verdict, BTreeMap<&'t Bytes, Change>) {
        let read = |key: &Bytes, needs_value| match remotes.get(key) {
            Some(locked) => locked.item.clone(),
            None => self.item(key, needs_value, self.clock),
        };
        transaction.evaluate_typed(read, |key| {
            remotes.get(key).map_or_else(|| self.is_collection(key), Locked::is_collection)
        })
    }

    /// Evaluates a transaction, applies its local changes, and returns the encoded decision.
    pub(super) fn commit(&mut self, transaction: &Transaction, remotes: &Remotes<'_>) -> Bytes {
        let tested = transaction.conditions.iter().map(|condition| &condition.key);
        self.prefetch_keys(tested.chain(transaction.then.iter().map(|op| &op.key)));
        if remotes.is_empty()
            && let Some(decision) = self.commit_plain_puts(transaction)
        {
            return decision;
        }
        // Fast path for one local operation whose conditions, if any, are on its own key and hold. It needs one lookup
        // and no map of changes. An empty value may stand for a collection, which only `evaluate` can tell.
        if let [op] = &transaction.then[..]
            && remotes.is_empty()
            && let needs_value = transaction.keys().any(|(_, needs_value)| needs_value)
            && let item = self.item(&op.key, needs_value, self.clock)
            && !(needs_value && item.as_ref().is_some_and(|item| item.value.is_empty()))
            && transaction.conditions.iter().all(|it| it.key == op.key && it.test.holds(item.as_ref()))
        {
            let (verdict, change) = match op.perform(item) {
                Ok((result, change)) => (Verdict::Then(vec![result]), change),
                Err(failure) => (Verdict::Failed(failure), None),
            };
            return self.decide(
                transaction,
                &Decision { updates: Vec::new(), verdict },
                change.map(|change| (&op.key, change)).as_slice(),
            );
        }
        let (verdict, changes) = self.evaluate(transaction, remotes);
        // `Touch` rewrites values that are not in the entry, so the entry's size limit does not bound them.
        let written = changes
            .values()
            .map(|change| if let Change::Put { value, .. } = change { value.len() } else { 0 });
        if written.sum::<usize>() > TRANSACTION_BYTES_MAX {
            return too_large();
        }
        let (mut updates, mut local) = (Vec::new(), Vec::new());
        for (key, change) in changes {
            match remotes.get(key) {
                Some(locked) => updates.push(Update { key: key.clone(), lock: locked.taken_at(), change }),
                None => local.push((key, change)),
            }
        }
        self.decide(transaction, &Decision { updates, verdict }, &local)
    }

    /// The fast path for a local transaction that only sets keys, as a pipeline of Redis `SET` commands does. Such a
    /// transaction cannot fail, so each operation is applied at once. Returns `None`, and changes nothing, for any other
    /// transaction, or if the partition has deadlines, locks or watchers.
    fn commit_plain_puts(&mut self, transaction: &Transaction) -> Option<Bytes> {
        let ops = &transaction.then;
        let written: usize = ops.iter().map(|op| plain_value(op).map(<[u8]>::len)).sum::<Option<_>>()?;
        let is_small = ops.len() <= PLAIN_PUTS_MAX && written <= TRANSACTION_BYTES_MAX;
        if !is_small || !transaction.conditions.is_empty() || self.is_timed() {
            return None;
        }
        let own = self.current_version();
        let results = ops.iter().map(|op| {
            let previous = self.set_row(None, &op.key, plain_value(op));
            OpResult::Done {
                previous: previous.map(|version| if version == own { UNCOMMITTED } else { version }),
            }
        });
        Some(encode_whole(&Decision { updates: Vec::new(), verdict: Verdict::Then(results.collect()) }))
    }

    /// Applies a decision's local changes and returns the encoded decision. An oversized decision changes nothing and
    /// becomes a `TooLarge` failure.
    fn decide(
        &mut self,
        transaction: &Transaction,
        decision: &Decision,
        changes: &[(&Bytes, Change)],
    ) -> Bytes {
        if decision.encoded_len() > TRANSACTION_BYTES_MAX {
            return too_large();
        }
        if changes.iter().any(|(_, change)| change.moved_from().is_some()) {
            changes.iter().for_each(|(key, _)| self.free_if_expired(key));
            self.move_collections(changes.iter().map(|(key, change)| (*key, change)));
        }
        if let (Some((key, feed, payload)), Verdict::Then(_)) = (transaction.post(), &decision.verdict) {
            self.add_to_feed(feed, key, payload);
        }
        let mut deadlines = 0;
        for (key, change) in changes {
            self.free_if_expired(key);
            self.change(key, change);
            deadlines += usize::from(matches!(change.expiry(), Some(Expiry::After(_))));
        }
        self.free_due(deadlines * FREED_PER_DEADLINE);
        encode_whole(decision)
    }

    /// Changes an unlocked key.
    pub(super) fn change(&mut self, key: &[u8], change: &Change) {
        match change {
            Change::Put { value, expiry } => {
                self.set_row(None, key, Some(value));
                self.set_expiry(key, *expiry);
                self.record(key, Happened::Put(value));
            }
            Change::Expire(_) if mutated!(self.limits, RenewalIgnored) || self.records.get(key).is_none() => {
            }
            Change::Edit(edit) => {
                self.note_edit(key);
                self.edit(key, edit);
                self.touch_collection(key, edit.expiry);
            }
            Change::Touch(expiry) if self.is_collection(key) => self.touch_collection(key, *expiry),
            Change::Touch(_) => {}
            Change::Expire(expiry) => self.set_expiry(key, *expiry),
            Change::Delete => {
                self.set_expiry(key, Expiry::Never);
                if self.set_row(None, key, None).is_some() {
                    self.record(key, Happened::Deleted);
                } else {
                    // The net change to an absent key is a deletion only if the transaction has set the key first.
                    self.removals.note(key, self.current_version().index);
                }
            }
        }
    }

    /// Writes a collection's empty record, which gives the collection a new version.
    fn touch_collection(&mut self, key: &[u8], expiry: Expiry) {
        self.replace_row(None, key, Some(&[]));
        self.set_expiry(key, expiry);
        if self.is_watched(key) {
            let edited = self.collection(key).map(|collection| Happened::Edited(collection.head.kind));
            self.record(key, edited.unwrap_or(Happened::Put(&[])));
        }
    }

    /// Fences a transaction's sequence number, so that it cannot commit later, and returns its decision.
    ///
    /// A transaction whose reply is no longer cached is treated as aborted. This is safe because a reply is dropped
    /// only after all its updates are applied.
    fn recover(&mut self, id: TransactionId) -> Outcome {
        let home = self.owned(id.home);
        let outcome = match home {
            Err(refusal) => return self.refuse_slot(refusal),
            Ok(_) if mutated!(self.limits, RecoveredWithoutFence) => {
                let reply = self.sessions.get(id.session).and_then(|session| session.reply(id.seq));
                reply.map_or(Outcome::NeverApplies, |reply| reply.answer.outcome())
            }
            Ok(_) => self.fence(id.session, id.seq, home),
        };
        self.stats.recoveries += 1;
        let updates = match outcome {
            Outcome::Executed { decision, .. } => updates_of(&decision),
            _ => Vec::new(),
        };
        Response::Recovered { id, updates }.into()
    }

    /// See [`decisions_of`].
    pub(super) fn decisions(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (TransactionId, LogIndex, &Bytes)> {
        self.sessions.get(session).into_iter().flat_map(move |found| decisions_of(session, found))
    }

    /// The updates that must reach their partitions before a session may end.
    pub fn undelivered(&self, session: SessionId) -> impl Iterator<Item = (TransactionId, Vec<Update>)> {
        self.decisions(session).map(|(id, _, decision)| (id, updates_of(decision)))
    }

    pub(super) fn owns_all<'k>(&self, mut keys: impl Iterator<Item = &'k Bytes>) -> Result<(), Refusal> {
        keys.try_for_each(|key| self.check_owned(key))
    }

    /// Checks that the partition has exactly these slots. A request for the wider range before a split would silently
    /// miss the keys that have moved.
    ///
    /// # Errors
    /// [`Refusal::WrongGroup`] with epoch 0.
    pub fn has_slots(&self, slots: SlotRange) -> Result<(), Refusal> {
        if slots == self.slots() {
            return Ok(());
        }
        let slot = if slots.first == self.first { slots.last } else { slots.first };
        Err(Refusal::WrongGroup { slot, epoch: Epoch(0) })
    }
}
