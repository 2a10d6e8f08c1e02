//! `Wait` queries that a leader holds until a collection is edited (daemon/resp/src/execution/waiters.rs).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{AwaitedKey, Response, WATCH_WAIT_MAX_MS};

use super::context::Context;
use super::{Machine, ReplyTo};
use crate::mutation::mutated;
use crate::store::edit_hash;

/// The most keys in the held queries of one partition. Each takes at most about 300 bytes.
pub(super) const HELD_KEYS_MAX: usize = 131_072;
/// Deadlines are rounded down to a multiple of this, so that a client can renew many queries in one.
const GRANULARITY_NANOS: u64 = 100_000_000;
/// One flush answers about this many keys' queries for edits, and as many for timeouts.
const FLUSH_KEYS_MAX: usize = 4096;

/// A query's deadline and serial number.
type Handle = (Instant, u64);

#[derive(Debug)]
pub(super) struct Wait {
    pub(super) reply_to: ReplyTo,
    pub(super) id: u64,
    /// The hashes of the query's keys. A collision only causes a needless wake-up.
    hashes: Vec<u64>,
    /// The positions of the keys that existed, and that `FLUSHDB` may therefore change.
    existing: Vec<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Waits {
    held: BTreeMap<Handle, Wait>,
    /// Each key's hash, with its query and its position there.
    keys: BTreeSet<(u64, Handle, u32)>,
    last_serial: u64,
}

impl Waits {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.held.first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Whether a query is held for this key, or for one with the same hash.
    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        let hash = edit_hash(key);
        self.keys.range((hash, (Instant::ZERO, 0), 0)..).next().is_some_and(|(other, ..)| *other == hash)
    }

    /// Answers a query whose keys differ from what the client has seen, and holds any other.
    pub(super) fn on_wait(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        keys: &[AwaitedKey],
        wait_ms: u32,
    ) -> Result<(), Refusal> {
        // Earlier edits must not wake the new query.
        self.wake(cx);
        let store = cx.replica.current_store()?;
        let mut changed = Vec::new();
        for (position, AwaitedKey { key, seen }) in (0..).zip(keys) {
            store.rows().owned_slot(key).map_err(|refusal| cx.replica.with_epoch(refusal))?;
            if store.keys().item(key, false, 0).map(|item| item.version.index) != *seen {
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
        let end = (cx.now + Duration::from_millis(wait_ms.min(WATCH_WAIT_MAX_MS).into())).as_nanos();
        self.last_serial += 1;
        let handle = (Instant::from_nanos(end - end % GRANULARITY_NANOS), self.last_serial);
        let hashes: Vec<u64> = keys.iter().map(|awaited| edit_hash(&awaited.key)).collect();
        self.keys.extend((0..).zip(&hashes).map(|(position, hash)| (*hash, handle, position)));
        let existing =
            (0..).zip(keys).filter_map(|(position, awaited)| awaited.seen.map(|_| position)).collect();
        self.held.insert(handle, Wait { reply_to, id, hashes, existing });
        Ok(())
    }

    fn remove(&mut self, handle: Handle) -> Option<Wait> {
        let wait = self.held.remove(&handle)?;
        for (position, hash) in (0..).zip(&wait.hashes) {
            self.keys.remove(&(*hash, handle, position));
        }
        Some(wait)
    }

    /// Answers the queries whose keys were edited since the last call. Queries beyond the work limit stay until their
    /// deadlines, and their renewals find the change.
    pub(super) fn wake(&mut self, cx: &mut Context<'_>) {
        let Machine::Data(store) = &mut cx.replica.machine else { return };
        let matches = store.editor().take_edits().into_iter().flat_map(|hash| {
            self.keys.range((hash, (Instant::ZERO, 0), 0)..).take_while(move |(other, ..)| *other == hash)
        });
        let mut woken: BTreeMap<Handle, Vec<u32>> = BTreeMap::new();
        for (_, handle, position) in matches.take(FLUSH_KEYS_MAX) {
            woken.entry(*handle).or_default().push(*position);
        }
        if store.editor().take_flush() {
            let existing =
                self.held.iter().flat_map(|(handle, wait)| wait.existing.iter().map(|it| (*handle, *it)));
            for (handle, position) in existing.take(FLUSH_KEYS_MAX) {
                let positions = woken.entry(handle).or_default();
                if !positions.contains(&position) {
                    positions.push(position);
                }
            }
        }
        for (handle, positions) in woken {
            if let Some(Wait { reply_to, id, .. }) = self.remove(handle) {
                cx.reply(reply_to, id, Response::Woken(positions).into());
            }
        }
    }

    /// Removes queries whose deadline has passed.
    pub(super) fn take_overdue(&mut self, now: Instant) -> Vec<Wait> {
        let mut overdue = Vec::new();
        let keys_before = self.keys.len();
        while let Some(&handle) = self.held.keys().next().filter(|(deadline, _)| *deadline <= now)
            && keys_before - self.keys.len() < FLUSH_KEYS_MAX
        {
            overdue.extend(self.remove(handle));
        }
        overdue
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Wait> + use<> {
        std::mem::take(self).held.into_values()
    }
}
