//! A participant's side of a cross-partition transaction: locking keys, and applying the primary partition's decision
//! to them.

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::codec::Encode as _;
use haystack_wire::message::client::{Outcome, Refusal, VALUE_LIMIT};
use haystack_wire::message::data::{
    Change, Expiry, Locked, Response, TIMEOUT_MAX_MS, TRANSACTION_BYTES_MAX, TransactionId, Update, Wanted,
};
use haystack_wire::slot::slot_of;
use smallvec::SmallVec;

use super::Keyspace;
use super::commit::PREFETCHED_CHANGES;
use crate::deadlines::set_scheduled;
use crate::layout::LockRow;

/// Whether a change removes or replaces its key's deadline, whatever the key holds.
fn ends_deadline(change: &Change) -> bool {
    match change {
        Change::Put { expiry, .. } => *expiry != Expiry::Keep,
        Change::Delete | Change::Emptied(_) => true,
        Change::Edit(_) | Change::Patch(_) | Change::Expire(_) | Change::Touch(_) => false,
    }
}

impl Keyspace {
    /// Whether a key has hidden rows. A participant must apply any update, even one that their cut would remove.
    pub(crate) fn is_any_hiding(&self, keys: &[Wanted]) -> bool {
        keys.iter().any(|wanted| self.collections().is_hiding(&wanted.key))
    }

    pub(crate) fn prepare(
        &mut self,
        id: TransactionId,
        timeout_ms: u32,
        growth: u32,
        keys: &[Wanted],
    ) -> Outcome {
        // Admission has checked ownership and locks too, but a split or another `Prepare` may have been applied since.
        if let Err(refusal) = self.rows.owns_all(keys.iter().map(|wanted| &wanted.key)) {
            return self.rows.refuse_slot(refusal);
        }
        // All keys or none: a refusal must leave no lock behind. Applying cannot wait, so the leader or the client
        // tries again.
        let has_locks = keys.iter().any(|wanted| self.locks().is_locked(&wanted.key));
        if has_locks && self.locks().first_conflict(id, keys).is_some() || self.is_any_hiding(keys) {
            return Outcome::Refused(Refusal::Overloaded);
        }
        self.prefetch_keys(keys.iter().map(|wanted| &wanted.key));
        let may_have_deliveries = self.must_pass_on();
        let state = |wanted: &Wanted| {
            let (item, deadline) = self.item_and_deadline(&wanted.key, wanted.needs_value, self.rows.clock);
            let earlier_lock = has_locks.then(|| self.locks().lock_of(id, &wanted.key)).flatten();
            let locked = Locked {
                // The primary copies this position into the key's update, which ties the update to the state that is
                // read here.
                lock: earlier_lock.unwrap_or(self.rows.current_version()),
                item,
            };
            let is_empty =
                wanted.needs_value && locked.item.as_ref().is_some_and(|item| item.value.is_empty());
            let is_emptied = may_have_deliveries && locked.item.is_none() && self.has_deliveries(&wanted.key);
            if is_empty && self.collections().is_collection(&wanted.key) || is_emptied {
                (locked.marked_as_collection(), deadline)
            } else {
                (locked, deadline)
            }
        };
        let (locked, deadlines): (Vec<Locked>, Vec<Option<u64>>) = keys.iter().map(state).collect();
        let has_long_value =
            locked.iter().filter_map(|it| it.item.as_ref()).any(|item| item.value.len() > VALUE_LIMIT);
        // Only the primary sees the transaction, and it cannot note the uses of this partition's keys.
        if self.rows.tracks_reads() {
            let used =
                keys.iter().zip(&locked).filter(|(wanted, it)| wanted.needs_value && it.item.is_some());
            used.for_each(|(wanted, _)| self.rows.note_read(&wanted.key));
        }
        let response = Response::Prepared(locked);
        // This precedes the locking, since a client that cannot receive the states could never commit.
        if has_long_value || response.encoded_len() > TRANSACTION_BYTES_MAX {
            return Response::TooLarge.into();
        }
        // The timeout is capped, so that a dead client cannot block its keys for long.
        let overdue = self.rows.clock + u64::from(timeout_ms.min(TIMEOUT_MAX_MS)) * 1000;
        // The lock reserves the update's memory now, because `Finish` must not be refused later.
        let lock = LockRow::new(id, overdue, u64::from(growth).div_ceil(keys.len().max(1) as u64));
        let found = keys.iter().map(|wanted| &wanted.key[..]).zip(deadlines);
        // A repeated `Prepare` keeps the first lock, whose position the primary's decision may already name.
        let unlocked = found.filter(|(key, _)| !has_locks || !self.locks().is_locked(key)).collect();
        self.lock_all(unlocked, &lock);
        self.rows.stats.prepares += 1;
        response.into()
    }

    /// Has the effect of [`Self::lock`] on each distinct key, given its deadline.
    fn lock_all(&mut self, mut keys: Vec<(&[u8], Option<u64>)>, lock: &LockRow) {
        // Watchers see expiries in the order of the call, which is therefore part of the replicated state.
        for (key, deadline) in &mut keys {
            if self.deadlines().has_passed(key, *deadline) {
                *deadline = self.free_if_expired(key);
            }
        }
        // The order of the other changes leaves no trace, and a tree takes ascending keys without searching.
        keys.sort_unstable();
        // Of a key that was listed twice and has been freed, this keeps the copy without a deadline.
        keys.dedup_by_key(|(key, _)| *key);
        for batch in keys.chunks(PREFETCHED_CHANGES) {
            self.deadlines().prefetch(batch.iter().map(|(key, deadline)| (*key, *deadline, Expiry::Never)));
            batch.iter().for_each(|(key, deadline)| self.lock_alive(key, *deadline, lock));
        }
    }

    pub(crate) fn finish(&mut self, id: TransactionId, updates: &[Update], unchanged: &[Bytes]) -> Outcome {
        if let Err(refusal) = self.rows.owns_all(updates.iter().map(|update| &update.key).chain(unchanged)) {
            // After a split, some of the locks are in the other half. Confirming this call would let the primary forget
            // updates that were never applied.
            return self.rows.refuse_slot(refusal);
        }
        if self.large_commits().has_parts(id) {
            // Releasing a large commit's locks here would expose its keys before its slices have been applied. Only its
            // own calls have that right. The call is not `Malformed`, on which a replica halts.
            return Outcome::Refused(Refusal::Forbidden);
        }
        self.prefetch_keys(updates.iter().map(|update| &update.key));
        let mut changes = SmallVec::<_, 8>::new();
        for Update { key, lock, change } in updates {
            let Some(held) = self.locker.unlock(&mut self.rows, id, key) else { continue };
            let deadline = self.deadlines().get(key);
            // The update applies only under the lock that it was computed for. A delayed `Prepare` may have locked the
            // key again after the first `Finish`, and a second application would overwrite the writes in between.
            let applies = held == *lock || mutated!(self.rows.limits, UpdateIgnoresLockVersion);
            // Scheduling a deadline that this entry then removes would lead to the same state.
            if !(applies && ends_deadline(change)) {
                set_scheduled(&mut self.rows, key, deadline, true);
            }
            changes.extend(applies.then_some((key, deadline, change)));
        }
        self.pass_on_all(changes.iter().map(|(key, _, change)| (*key, *change)));
        // Rows are moved before any other change, which could delete their source.
        if changes.iter().any(|(_, _, change)| change.moved_from().is_some()) {
            self.move_contents(changes.iter().map(|(key, _, change)| (*key, *change)));
        }
        for batch in changes.chunks(PREFETCHED_CHANGES) {
            let expiries = batch.iter().map(|(key, deadline, change)| {
                (&key[..], *deadline, change.expiry().unwrap_or(Expiry::Never))
            });
            self.deadlines().prefetch(expiries);
            batch.iter().for_each(|(key, deadline, change)| self.change_found(key, *deadline, change));
        }
        for key in unchanged {
            // Any lock of this ID may go: once `Finish` is sent, the transaction is decided or has given up the ID.
            self.unlock(id, key);
        }
        // A duplicate is confirmed as well, since the first confirmation may have been lost.
        Response::Finished { id, slot: updates.first().map(|update| slot_of(&update.key)) }.into()
    }
}
