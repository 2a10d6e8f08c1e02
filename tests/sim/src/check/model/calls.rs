//! Models the calls of feature level 3. Unlike the store, the model removes a key as soon as it expires.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::codec::{decode_whole, encode_whole};
use haystack_wire::ids::{LogIndex, SessionId, Version};
use haystack_wire::message::caches::Victim;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{
    Action, Call, Change, Condition, Decision, EventKind, Expiry, Item, OpResult, Remote, Test, Transaction,
    TransactionId, Update, Verdict,
};
use haystack_wire::message::forward::{Number, Receipt, reply_in, wrap_reply};
use haystack_wire::message::patch::Patch;
use haystack_wire::message::pipelining::{Predecessor, placeholder};
use haystack_wire::message::rows::Base;
use haystack_wire::slot::slot_of;

use super::transaction::evaluate;
use super::{Eviction, Model, SessionOp, deadline};

impl Model {
    /// Applies a call. Watch subscriptions and the freeing of expired keys do not affect readable state.
    pub(super) fn call(&mut self, index: u64, call: Call) {
        let last = self.last;
        let is_own = |key: &Bytes| slot_of(key) <= last;
        match call {
            Call::Execute { session, seq, ack_below, transaction, remote } => {
                self.numbered(
                    index,
                    session,
                    seq,
                    Some(ack_below),
                    SessionOp::Execute(&transaction, &remote, &[]),
                );
            }
            Call::ExecuteFor { after, receipts, session, seq, ack_below, transaction, remote } => {
                let transaction = self.pipelined(&after, transaction);
                let execute = SessionOp::Execute(&transaction, &remote, &receipts);
                self.numbered(index, session, seq, Some(ack_below), execute);
            }
            Call::Flush { session, seq, ack_below, flush } => {
                self.numbered(index, session, seq, Some(ack_below), SessionOp::Flush(&flush));
            }
            Call::Add { session, seq, ack_below, write } => {
                self.numbered(index, session, seq, Some(ack_below), SessionOp::Add(&write));
            }
            Call::Prepare { id, keys, .. } => {
                let is_free = |key| {
                    self.locks.get(key).is_none_or(|(holder, _)| *holder == id)
                        && !self.large.hiding.contains(key)
                };
                if keys.iter().all(|wanted| is_own(&wanted.key) && is_free(&wanted.key)) {
                    let lock = (id, self.version(index));
                    keys.into_iter().for_each(|wanted| _ = self.locks.entry(wanted.key).or_insert(lock));
                    self.rare.prepares += 1;
                }
            }
            Call::Finish { id, updates, unchanged } => {
                if updates.iter().map(|update| &update.key).chain(&unchanged).all(is_own) {
                    self.finish(index, id, &updates, &unchanged);
                }
            }
            Call::Recover { id } if id.primary <= self.last => {
                match self.numbered(index, id.session, id.seq, None, SessionOp::Fence(id.primary)) {
                    Outcome::Executed { .. } => self.rare.recovered_commits += 1,
                    _ => self.rare.recovered_aborts += 1,
                }
            }
            Call::EndSession { session, below } => {
                if self.decisions(session).all(|at| at < below) {
                    self.rare.decisions_delivered += u64::from(self.sessions.remove(&session).is_some());
                }
            }
            Call::Evict(victims) => {
                for Victim { key, version, is_volatile } in victims {
                    if is_own(&key)
                        && let Some(found) =
                            self.get(&key, index + 1).filter(|found| found.version == version)
                        && !self.locks.contains_key(&key)
                        && (!is_volatile || self.deadlines.contains_key(&key))
                    {
                        self.evictions.push(Eviction {
                            group: self.group,
                            key: key.clone(),
                            value: found.value,
                            had_ttl: self.deadlines.contains_key(&key),
                            time: crate::clock::time(),
                        });
                        self.change_all(index, &[(&key, Change::Delete)]);
                        self.committed.push((key, Change::Delete));
                        self.rare.keys_evicted += 1;
                    }
                }
            }
            Call::ExpireFields(hashes) => self.expire_fields(index, hashes),
            Call::Recover { .. }
            | Call::Subscribe { .. }
            | Call::Tick { .. }
            | Call::SetOrigin { .. }
            | Call::Resume { .. }
            | Call::TrimHistory => {}
        }
    }

    /// What a transaction amounts to after these predecessors.
    fn pipelined(&self, after: &[Predecessor], mut transaction: Transaction) -> Transaction {
        let version = |it: &Predecessor| match self.sessions.get(&it.session)?.replies.get(&it.seq)? {
            (_, Outcome::Executed { at, decision }) if Decision::is_then(decision) => {
                Some((placeholder(it.label), *at))
            }
            _ => None,
        };
        let Some(versions) = after.iter().map(version).collect::<Option<Vec<_>>>() else {
            let key = transaction.primary().map(|(key, _)| key.clone()).unwrap_or_default();
            let contradiction =
                [Test::Absent, Test::Present].map(|test| Condition { key: key.clone(), test });
            transaction.conditions.extend(contradiction);
            return transaction;
        };
        for condition in &mut transaction.conditions {
            if let Some((_, at)) = versions.iter().find(|(named, _)| condition.test == Test::Version(*named))
            {
                condition.test = Test::Version(*at);
            }
        }
        transaction
    }

    /// The log indexes of a session's cached transaction decisions that contain updates.
    pub(super) fn decisions(&self, session: SessionId) -> impl Iterator<Item = LogIndex> {
        let replies = self.sessions.get(&session).into_iter().flat_map(|session| session.replies.values());
        replies.filter_map(|(_, reply)| match reply {
            Outcome::Executed { at, decision } if reply_in(decision).is_none() => {
                let decision: Decision = decode_whole(decision, "decision").expect("the model encoded it");
                (!decision.updates.is_empty()).then_some(at.index)
            }
            _ => None,
        })
    }

    /// Executes the transaction with the number `own`, unless one of its receipts is unusable.
    pub(super) fn execute_for(
        &mut self,
        index: u64,
        own: Number,
        transaction: &Transaction,
        remote: &[Remote],
        receipts: &[Receipt],
    ) -> Outcome {
        let numbers: Vec<Number> = receipts.iter().map(|receipt| receipt.number).collect();
        let is_usable = |position: usize| {
            let Number { session: id, seq, slot, .. } = numbers[position];
            (self.first..=self.last).contains(&slot)
                && self
                    .sessions
                    .get(&id)
                    .is_some_and(|it| it.ack_below <= seq && !it.replies.contains_key(&seq))
                && numbers.iter().chain([&own]).all(|other| other.session != id || other.ack_below <= seq)
                && numbers[..position].iter().all(|other| (other.session, other.seq) != (id, seq))
        };
        let unusable: Vec<_> =
            (0..numbers.len()).filter(|it| !is_usable(*it)).map(|it| OpResult::Number(it as i64)).collect();
        let at = self.version(index);
        if !unusable.is_empty() {
            let decision = Decision { updates: Vec::new(), verdict: Verdict::Otherwise(unusable) };
            return Outcome::Executed { at, decision: encode_whole(&decision) };
        }
        let outcome = self.execute(index, transaction, remote);
        if matches!(self.executed[&LogIndex(index)], (_, Verdict::Then(_))) {
            for Receipt { number, reply } in receipts {
                self.remember(*number, &Outcome::Executed { at, decision: wrap_reply(reply) });
            }
        }
        outcome
    }

    fn execute(&mut self, index: u64, transaction: &Transaction, remote: &[Remote]) -> Outcome {
        let locked =
            |key: &Bytes| remote.iter().find(|remote| remote.key == key).map(|remote| &remote.locked);
        let is_collection =
            |key: &Bytes| locked(key).map_or(self.collections.contains_key(key), |it| it.is_collection());
        let (verdict, changes) = evaluate(transaction, is_collection, |key| match locked(key) {
            Some(locked) => locked.item.clone(),
            None => self
                .get(key, index + 1)
                .map(|found| Item {
                    value: found.value,
                    version: found.version,
                    ttl_ms: self.deadlines.get(key).map(|deadline| (deadline - self.clock).div_ceil(1000)),
                    date: None,
                })
                .or_else(|| self.revoked_lock(transaction, key)),
        });
        let changed: BTreeSet<_> = changes.iter().map(|(key, _)| *key).collect();
        let mut updates = Vec::new();
        let mut local = Vec::new();
        for (key, change) in changes {
            self.rare.adopted_collections +=
                u64::from(matches!(&change, Change::Edit(edit) if matches!(edit.base, Base::Adopted(_))));
            self.rare.adopted_strings +=
                u64::from(matches!(&change, Change::Patch(it) if it.source.is_some()));
            let change = match &change {
                Change::Patch(patch) if let Some(source) = &patch.source => self
                    .patched(index, source, patch)
                    .map_or(Change::Delete, |value| Change::Put { value, expiry: patch.expiry }),
                _ => change,
            };
            self.committed.push((key.clone(), change.clone()));
            match locked(key) {
                Some(locked) => updates.push(Update { key: key.clone(), lock: locked.taken_at(), change }),
                None => local.push((key, change)),
            }
        }
        // An absent key may be an emptied queue, which its participant marks as a collection.
        let ops = match &verdict {
            Verdict::Then(_) if self.passes_on => &transaction.then[..],
            Verdict::Otherwise(_) if self.passes_on => &transaction.otherwise,
            _ => &[],
        };
        let deleted: BTreeSet<_> =
            ops.iter().filter(|op| op.action == Action::Delete).map(|op| &op.key).collect();
        for key in deleted.into_iter().filter(|key| !changed.contains(key)) {
            match locked(key) {
                Some(locked) if locked.is_emptied() => {
                    updates.push(Update { key: key.clone(), lock: locked.taken_at(), change: Change::Delete })
                }
                Some(_) => {}
                None => local.push((key, Change::Delete)),
            }
        }
        self.change_all(index, &local);
        if matches!(verdict, Verdict::Then(_)) {
            self.renew_lease(transaction);
        }
        self.executed.insert(LogIndex(index), (transaction.clone(), verdict.clone()));
        Outcome::Executed { at: self.version(index), decision: encode_whole(&Decision { updates, verdict }) }
    }

    fn finish(&mut self, index: u64, id: TransactionId, updates: &[Update], unchanged: &[Bytes]) {
        let mut changes = Vec::new();
        for Update { key, lock, change } in updates {
            match self.unlock(id, key) {
                Some(held) if held == *lock => changes.push((key, change.clone())),
                Some(_) => self.rare.duplicate_locks += 1,
                None => {}
            }
        }
        self.change_all(index, &changes);
        unchanged.iter().for_each(|key| _ = self.unlock(id, key));
        self.expire(index);
    }

    fn unlock(&mut self, id: TransactionId, key: &Bytes) -> Option<Version> {
        self.locks.get(key).filter(|(holder, _)| *holder == id)?;
        self.locks.remove(key).map(|(_, lock)| lock)
    }

    /// The key's string with a patch applied, if that fits.
    fn patched(&self, index: u64, key: &Bytes, patch: &Patch) -> Option<Bytes> {
        let mut value = self.get(key, index + 1)?.value.to_vec();
        if value.is_empty() || value.len() + patch.growth < patch.len {
            return None;
        }
        value.resize(value.len().max(patch.len), 0);
        for (offset, bytes) in patch.runs.iter().cloned() {
            value.splice(offset..offset + bytes.len(), bytes);
        }
        Some(value.into())
    }

    pub(super) fn change(&mut self, index: u64, key: &Bytes, change: &Change) {
        let exists = self.get(key, index + 1).is_some();
        let expiry = match change {
            Change::Put { value, expiry } => {
                self.collections.remove(key);
                self.record(index, key, EventKind::Put(value.clone()));
                *expiry
            }
            Change::Patch(patch) => {
                let Some(value) = self.patched(index, key, patch) else { return };
                self.record(index, key, EventKind::Put(value));
                patch.expiry
            }
            Change::Edit(_) | Change::Touch(_) => {
                self.record(index, key, EventKind::Put(Bytes::new()));
                change.expiry().unwrap_or(Expiry::Keep)
            }
            _ if !exists => return,
            Change::Expire(expiry) => *expiry,
            Change::Delete | Change::Emptied(_) => {
                self.collections.remove(key);
                self.record(index, key, EventKind::Deleted);
                Expiry::Never
            }
        };
        match deadline(expiry, self.clock) {
            None if expiry == Expiry::Keep => {}
            None => _ = self.deadlines.remove(key),
            Some(deadline) => _ = self.deadlines.insert(key.clone(), deadline),
        }
    }

    /// Removes the unlocked keys whose deadlines the clock has reached.
    pub(super) fn expire(&mut self, index: u64) {
        let is_due =
            |key: &Bytes, deadline: &mut u64| *deadline <= self.clock && !self.locks.contains_key(key);
        for (key, _) in self.deadlines.extract_if(.., is_due).collect::<Vec<_>>() {
            self.collections.remove(&key);
            self.record(index, &key, EventKind::Expired);
            self.committed.push((key, Change::Delete));
            self.rare.keys_expired += 1;
        }
    }
}
