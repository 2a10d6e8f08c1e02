//! Evaluates a transaction in its primary partition, and applies its local changes.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::codec::{Encode as _, encode_whole};
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{
    Action, Change, Decision, Expiry, Failure, Item, KeyChange, Locked, Op, OpResult, Remote,
    TRANSACTION_BYTES_MAX, Transaction, Update, Verdict, evaluate,
};
use xxhash_rust::xxh3::xxh3_64;

use super::Keyspace;
use crate::collections::AT_ONCE_COLLECTIONS_MIN;
use crate::leases;
use crate::tree::COPIED_MAX;

/// Expired keys that an entry frees for each deadline that it sets.
const FREED_PER_DEADLINE: usize = 2;
/// The most operations for [`only_puts`]. Their results are far below the size limit of a decision.
const PLAIN_PUTS_MAX: usize = 4096;
/// The changes whose rows in the expiry schedule are prefetched together. Their memory must fit the CPU's cache.
pub(super) const PREFETCHED_CHANGES: usize = 32;

/// A key's change, and the deadline that the key has in this partition.
type Planned<'t> = KeyChange<'t, Option<u64>>;

/// The keys of a transaction that other partitions have locked. They are ordered by hash first, because comparing
/// keys would dominate the cost of a large transaction.
pub(crate) struct Remotes<'a>(Vec<((u64, &'a [u8]), &'a Locked)>);

impl Remotes<'_> {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Locked> {
        if self.is_empty() {
            return None;
        }
        let wanted = (xxh3_64(key), key);
        // If a call lists a key twice, its last state counts.
        let (found, locked) = self.0[..self.0.partition_point(|(it, _)| *it <= wanted)].last()?;
        (*found == wanted).then_some(*locked)
    }

    pub(crate) fn contains_key(&self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }
}

pub(crate) fn remotes(remote: &[Remote]) -> Remotes<'_> {
    let mut all =
        Vec::from_iter(remote.iter().map(|Remote { key, locked }| ((xxh3_64(key), &key[..]), locked)));
    all.sort_by_key(|(key, _)| *key);
    Remotes(all)
}

/// The keys of a transaction that no other partition has locked, and that its primary partition must therefore own.
pub(crate) fn local_keys<'a>(
    transaction: &'a Transaction,
    remotes: &'a Remotes<'_>,
) -> impl Iterator<Item = &'a Bytes> {
    transaction.keys().map(|(key, _)| key).filter(|key| !remotes.contains_key(key))
}

/// Whether a transaction only sets a limited number of keys, without conditions or a time to live.
fn only_puts(Transaction { conditions, then, .. }: &Transaction) -> bool {
    let is_plain = |op: &Op| matches!(op.action, Action::Put { expiry: Expiry::Keep | Expiry::Never, .. });
    conditions.is_empty() && then.len() <= PLAIN_PUTS_MAX && then.iter().all(is_plain)
}

/// Whether a result has a value that no client could decode.
#[cold]
fn returns_long_value(verdict: &Verdict) -> bool {
    let (Verdict::Then(results) | Verdict::Otherwise(results)) = verdict else { return false };
    results.iter().any(|result| matches!(result, OpResult::Got(Some(item)) if item.value.len() > VALUE_LIMIT))
}

fn too_large() -> Bytes {
    encode_whole(&Decision { updates: Vec::new(), verdict: Verdict::Failed(Failure::TooLarge) })
}

impl Keyspace {
    /// Evaluates a transaction on the applied state, without changing that state.
    pub(crate) fn evaluate<'t>(
        &self,
        transaction: &'t Transaction,
        remotes: &Remotes<'_>,
    ) -> (Verdict, Vec<Planned<'t>>) {
        // The participants' locks keep the remote states current. Local keys need no lock, since this one entry both
        // reads and changes them.
        let lock = transaction.lease().and_then(|(key, is_lock)| is_lock.then_some(key));
        let read = |key: &Bytes, needs_value| match remotes.get(key) {
            Some(locked) => (locked.item.clone(), None),
            None if lock == Some(key) => self.lock_and_deadline(key, needs_value),
            None => self.item_and_deadline(key, needs_value, self.rows.clock),
        };
        evaluate(transaction, read, |key| {
            remotes.get(key).map_or_else(|| self.collections().is_collection(key), Locked::is_collection)
        })
    }

    /// A lock's key as its would-be holders find it.
    #[cold]
    fn lock_and_deadline(&self, key: &[u8], needs_value: bool) -> (Option<Item>, Option<u64>) {
        let (item, deadline) = self.item_and_deadline(key, needs_value, self.rows.clock);
        (item.or_else(|| self.leases().revoked(key)), deadline)
    }

    /// Evaluates a transaction, applies its local changes, and returns the encoded decision.
    pub(crate) fn commit(&mut self, transaction: &Transaction, remotes: &Remotes<'_>) -> Bytes {
        let tested = transaction.conditions.iter().map(|condition| &condition.key);
        self.prefetch_keys(tested.chain(transaction.then.iter().map(|op| &op.key)));
        // What its keys hold changes only the results of such a transaction. They are therefore read when they are written,
        // which needs no second search.
        let is_blind = remotes.is_empty() && only_puts(transaction);
        let (verdict, mut changes) = if is_blind {
            evaluate(transaction, |_, _| (None, None), |_| false)
        } else {
            self.evaluate(transaction, remotes)
        };
        if self.rows.tracks_reads() {
            self.note_uses(transaction, !matches!(verdict, Verdict::Otherwise(_)));
        }
        // `Touch` rewrites values that are not in the entry, so the entry's size limit does not bound them. It
        // does not copy the longest ones.
        let written =
            changes.iter().map(|it| if let Change::Put { value, .. } = &it.change { value.len() } else { 0 });
        if written.filter(|len| *len <= COPIED_MAX).sum::<usize>() > TRANSACTION_BYTES_MAX {
            return too_large();
        }
        let emptied = self.deleted_emptied_queues(transaction, &verdict, remotes, &changes);
        // The decision is the only record of a remote change until its participant has applied it.
        let updates = changes.extract_if(.., |it| remotes.contains_key(it.key)).map(
            |Planned { key, change, .. }| {
                let lock = remotes.get(key).expect("the key is remote").taken_at();
                Update { key: key.clone(), lock, change }
            },
        );
        let mut decision = Decision { updates: updates.collect(), verdict };
        decision.updates.extend(emptied.iter().filter_map(|key| {
            Some(Update { key: (*key).clone(), lock: remotes.get(key)?.taken_at(), change: Change::Delete })
        }));
        let len = decision.encoded_len();
        // This is the last way to fail, so it precedes every change: a transaction applies entirely or not at all.
        if len > VALUE_LIMIT && (len > TRANSACTION_BYTES_MAX || returns_long_value(&decision.verdict)) {
            return too_large();
        }
        let deletions =
            emptied.iter().filter(|key| !remotes.contains_key(key)).map(|key| (*key, &Change::Delete));
        self.pass_on_all(changes.iter().map(|it| (it.key, &it.change)).chain(deletions));
        // An entry frees only the first collections that it replaces, so their order is part of the replicated state. It is
        // the order of the keys, except that released replicas go by the order of the operations in this case.
        if is_blind && changes.len() > AT_ONCE_COLLECTIONS_MIN && self.has_collections() && !self.is_timed() {
            transaction.then.iter().for_each(|op| self.editor.retire(&mut self.rows, &op.key));
        }
        if changes.iter().any(|it| it.change.moved_from().is_some()) {
            changes.iter_mut().for_each(|it| it.found = self.free_if_passed(it.key, it.found));
            self.move_contents(changes.iter().map(|it| (it.key, &it.change)));
        }
        if let (Some((key, feed, payload)), Verdict::Then(_)) = (transaction.post(), &decision.verdict) {
            self.post(feed, key, payload);
        }
        let unread = match &mut decision.verdict {
            Verdict::Then(results) if is_blind => &mut results[..],
            _ => &mut [],
        };
        self.apply_changes(&changes, unread);
        if let (Some((key, is_lock)), Verdict::Then(_)) = (transaction.lease(), &decision.verdict)
            && !remotes.contains_key(key)
        {
            leases::renew(&mut self.rows, key, is_lock);
        }
        encode_whole(&decision)
    }

    /// The absent keys that a transaction deletes, and that have deliveries. Evaluating it yields no change for them.
    #[inline]
    fn deleted_emptied_queues<'t>(
        &self,
        transaction: &'t Transaction,
        verdict: &Verdict,
        remotes: &Remotes<'_>,
        changes: &[Planned<'_>],
    ) -> BTreeSet<&'t Bytes> {
        let ops = match verdict {
            _ if !self.passes_on || remotes.is_empty() && !self.has_collections() => return BTreeSet::new(),
            Verdict::Then(_) => &transaction.then[..],
            Verdict::Otherwise(_) => &transaction.otherwise,
            Verdict::Failed(_) => &[],
        };
        let deleted = ops.iter().filter(|op| matches!(op.action, Action::Delete)).map(|op| &op.key);
        deleted
            .filter(|key| changes.binary_search_by_key(key, |it| it.key).is_err())
            .filter(|key| remotes.get(key).map_or_else(|| self.has_deliveries(key), Locked::is_emptied))
            .collect()
    }

    /// Each key has one change, and no change affects another key's deadline, so the deadlines that were read stay current.
    /// If the keys have not been read, this reads them, and completes the `unread` results.
    fn apply_changes(&mut self, changes: &[Planned<'_>], unread: &mut [OpResult]) {
        let mut deadlines = 0;
        for batch in changes.chunks(PREFETCHED_CHANGES) {
            let expiries =
                batch.iter().map(|it| (&it.key[..], it.found, it.change.expiry().unwrap_or(Expiry::Never)));
            self.deadlines().prefetch(expiries);
            for Planned { key, change, position, found } in batch {
                let found = unread.get_mut(*position).map_or(*found, |result| {
                    let (item, deadline) = self.item_and_deadline(key, false, self.rows.clock);
                    *result = OpResult::Done { previous: item.map(|item| item.version) };
                    deadline
                });
                // An expired record is freed first, so that the change does not inherit its deadline or its rows.
                let deadline = self.free_if_passed(key, found);
                self.change_found(key, deadline, change);
                deadlines += usize::from(change.expiry().and_then(Expiry::new_ttl_ms).is_some());
            }
        }
        self.free_due(deadlines * FREED_PER_DEADLINE);
    }
}
