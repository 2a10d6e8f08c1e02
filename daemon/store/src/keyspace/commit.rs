//! Evaluates a transaction in its home partition, and applies its local changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{Encode as _, encode_whole};
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{
    Action, Change, Decision, Expiry, Failure, Locked, Op, OpResult, Remote, TRANSACTION_BYTES_MAX,
    Transaction, UNCOMMITTED, Update, Verdict,
};
use xxhash_rust::xxh3::xxh3_64;

use super::Keyspace;
use crate::tree::COPIED_MAX;

/// Expired keys that an entry frees for each deadline that it sets.
const FREED_PER_DEADLINE: usize = 2;
/// The most operations for [`Keyspace::commit_plain_puts`]. Their results are far below the size limit of a decision.
const PLAIN_PUTS_MAX: usize = 4096;

/// The keys of a transaction that other partitions have locked. They are ordered by hash first, because comparing
/// keys would dominate the cost of a large transaction.
pub(crate) struct Remotes<'a>(BTreeMap<(u64, &'a [u8]), &'a Locked>);

impl Remotes<'_> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Locked> {
        if self.is_empty() { None } else { self.0.get(&(xxh3_64(key), key)).copied() }
    }

    pub(crate) fn contains_key(&self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }
}

pub(crate) fn remotes(remote: &[Remote]) -> Remotes<'_> {
    Remotes(remote.iter().map(|Remote { key, locked }| ((xxh3_64(key), &key[..]), locked)).collect())
}

/// The keys of a transaction that no other partition has locked, and that its home partition must therefore own.
pub(crate) fn local_keys<'a>(
    transaction: &'a Transaction,
    remotes: &'a Remotes<'_>,
) -> impl Iterator<Item = &'a Bytes> {
    transaction.keys().map(|(key, _)| key).filter(|key| !remotes.contains_key(key))
}

/// The value of a `Put` that sets no time to live.
const fn plain_value(op: &Op) -> Option<&Bytes> {
    match &op.action {
        Action::Put { value, expiry: Expiry::Keep | Expiry::Never } => Some(value),
        _ => None,
    }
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
    ) -> (Verdict, BTreeMap<&'t Bytes, Change>) {
        // The participants' locks keep the remote states current. Local keys need no lock, since this one entry both
        // reads and changes them.
        let read = |key: &Bytes, needs_value| match remotes.get(key) {
            Some(locked) => locked.item.clone(),
            None => self.item(key, needs_value, self.rows.clock),
        };
        transaction.evaluate_typed(read, |key| {
            remotes.get(key).map_or_else(|| self.collections().is_collection(key), Locked::is_collection)
        })
    }

    /// Evaluates a transaction, applies its local changes, and returns the encoded decision.
    pub(crate) fn commit(&mut self, transaction: &Transaction, remotes: &Remotes<'_>) -> Bytes {
        let tested = transaction.conditions.iter().map(|condition| &condition.key);
        self.prefetch_keys(tested.chain(transaction.then.iter().map(|op| &op.key)));
        if self.rows.tracks_reads() {
            self.note_uses(transaction);
        }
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
            && let item = self.item(&op.key, needs_value, self.rows.clock)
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
        // `Touch` rewrites values that are not in the entry, so the entry's size limit does not bound them. It
        // does not copy the longest ones.
        let written = changes
            .values()
            .map(|change| if let Change::Put { value, .. } = change { value.len() } else { 0 });
        if written.filter(|len| *len <= COPIED_MAX).sum::<usize>() > TRANSACTION_BYTES_MAX {
            return too_large();
        }
        let mut updates = Vec::new();
        let mut local = Vec::new();
        for (key, change) in changes {
            match remotes.get(key) {
                // The decision is the only record of a remote change until its participant has applied it.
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
        let written: usize = ops.iter().map(|op| plain_value(op).map(Bytes::len)).sum::<Option<_>>()?;
        let is_small = ops.len() <= PLAIN_PUTS_MAX && written <= TRANSACTION_BYTES_MAX;
        // The loop below skips deadlines and watchers, so it is right only where there are none.
        if !is_small || !transaction.conditions.is_empty() || self.is_timed() {
            return None;
        }
        let own = self.rows.current_version();
        let results = ops.iter().map(|op| {
            let previous = self.set_record(&op.key, plain_value(op));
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
        let len = decision.encoded_len();
        // This is the last way to fail, so it precedes every change: a transaction applies entirely or not at all.
        if len > VALUE_LIMIT && (len > TRANSACTION_BYTES_MAX || returns_long_value(&decision.verdict)) {
            return too_large();
        }
        if changes.iter().any(|(_, change)| change.moved_from().is_some()) {
            changes.iter().for_each(|(key, _)| self.free_if_expired(key));
            self.editor.move_collections(&mut self.rows, changes.iter().map(|(key, change)| (*key, change)));
        }
        if let (Some((key, feed, payload)), Verdict::Then(_)) = (transaction.post(), &decision.verdict) {
            self.post(feed, key, payload);
        }
        let mut deadlines = 0;
        for (key, change) in changes {
            // An expired record is freed first, so that the change does not inherit its deadline or its rows.
            self.free_if_expired(key);
            self.change(key, change);
            deadlines += usize::from(change.expiry().and_then(Expiry::new_ttl_ms).is_some());
        }
        self.free_due(deadlines * FREED_PER_DEADLINE);
        encode_whole(decision)
    }
}
