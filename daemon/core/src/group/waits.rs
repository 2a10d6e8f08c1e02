//! `Wait` queries that a leader holds until a key's version differs from what the client has seen
//! (daemon/resp/src/execution/executor/waiters.rs).

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{AwaitedKey, Response};
use xxhash_rust::xxh3::xxh3_64;

use super::ReplyTo;
use super::context::Context;
use super::waiting::{Awaited, Ticket, Waiter, Waiting};
use crate::mutation::mutated;
use crate::store::{Journal, Store};

/// The most keys in the held queries of one partition. Each takes at most about 400 bytes.
pub(super) const HELD_KEYS_MAX: usize = 131_072;
/// One loop iteration wakes the queries of this many keys. The others stay until their deadlines, and their renewals find the
/// change.
const WOKEN_KEYS_MAX: usize = 4096;

/// A key's hash, its query, and its position there. A collision only causes a needless wake-up.
type HeldKey = (u64, Ticket, u32);

#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The version in which the client has seen each key.
    keys: BTreeMap<HeldKey, Option<LogIndex>>,
}

fn entries_of(key: &[u8]) -> RangeInclusive<HeldKey> {
    let hash = xxh3_64(key);
    (hash, (Instant::ZERO, 0), 0)..=(hash, (Instant::from_nanos(u64::MAX), 0), 0)
}

fn version_of(store: &Store, key: &[u8]) -> Option<LogIndex> {
    store.keys().item(key, false, 0).map(|item| item.version.index)
}

impl Waits {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether a query is held for this key, or for one with the same hash.
    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        !self.is_empty() && self.keys.range(entries_of(key)).next().is_some()
    }

    /// Answers a query whose keys differ from what the client has seen, and holds any other.
    pub(super) fn on_wait(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        (reply_to, id): (ReplyTo, u64),
        keys: &[AwaitedKey],
        wait_ms: u32,
    ) -> Result<(), Refusal> {
        let store = cx.replica.current_store()?;
        let mut changed = Vec::new();
        for (position, AwaitedKey { key, seen }) in (0..).zip(keys) {
            store.rows().owned_slot(key).map_err(|refusal| cx.replica.with_epoch(refusal))?;
            if version_of(store, key) != *seen {
                changed.push(position);
            }
        }
        if !changed.is_empty() && !mutated!(cx.replica, WaitIgnoresState) || keys.is_empty() {
            cx.reply(reply_to, id, Response::Woken(changed).into());
            return Ok(());
        }
        if self.keys.len() + keys.len() > HELD_KEYS_MAX {
            return Err(Refusal::Overloaded);
        }
        let hashes: Vec<u64> = keys.iter().map(|awaited| xxh3_64(&awaited.key)).collect();
        let waiter = Waiter { reply_to, id, awaited: Awaited::Version(hashes.clone()) };
        let ticket = waiting.insert_poll(cx.now, wait_ms, waiter);
        for (position, (hash, awaited)) in (0..).zip(hashes.into_iter().zip(keys)) {
            self.keys.insert((hash, ticket, position), awaited.seen);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, ticket: Ticket, hashes: &[u64]) {
        for (position, hash) in (0..).zip(hashes) {
            self.keys.remove(&(*hash, ticket, position));
        }
    }

    /// Answers the queries whose keys have changed.
    pub(super) fn wake(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, journal: &Journal) {
        let Some(store) = cx.replica.store().filter(|_| !self.is_empty()) else { return };
        let mut changed = Vec::new();
        for (key, _) in journal.changes() {
            // The change may precede a query, or concern only the key's deadline.
            let version = LazyCell::new(|| version_of(store, key));
            let outdated = self.keys.extract_if(entries_of(key), |_, seen| *seen != *version);
            changed.extend(outdated.take(WOKEN_KEYS_MAX - changed.len()));
        }
        // After `FLUSHDB` or an overflow of the journal, any key may have changed. A needless wake-up costs one read.
        if journal.has_gaps() {
            changed.extend(self.keys.extract_if(.., |_, _| true).take(WOKEN_KEYS_MAX));
        }
        let mut woken: BTreeMap<Ticket, Vec<u32>> = BTreeMap::new();
        for ((_, ticket, position), _) in changed {
            woken.entry(ticket).or_default().push(position);
        }
        for (ticket, positions) in woken {
            if let Some(Awaited::Version(hashes)) = waiting.answer(cx, ticket, Response::Woken(positions)) {
                self.remove(ticket, &hashes);
            }
        }
    }
}
