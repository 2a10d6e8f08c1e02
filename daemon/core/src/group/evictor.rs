//! A leader's evictions of cached keys, from its choice until they are applied (docs/internals/partitions.md#caches).
//!
//! An `Evict` entry names up to 1,024 keys with their versions. The leader chooses them while earlier entries may still
//! be unapplied. Applying the entry therefore spares a key that has been written since, is locked, or has lost the time
//! to live that a volatile rule requires.
//!
//! Once the removal of a cache rule is confirmed to the operator, no key may be evicted under it. Two rules ensure that:
//!
//! - A node reports a new version of the shared configuration as stored only when its evictions under earlier rules are
//!   applied.
//! - A node evicts nothing until it has asked its peers for newer rules, or while it knows that there are some.

use std::collections::VecDeque;
use std::sync::Arc;

use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Call, Response};
use haystack_wire::rng::Rng;

use super::context::Context;
use super::{Group, Machine};
use crate::mutation::mutate;
use crate::store::{Limits, Recency, Rows, Rulebook, Store};

/// The most evictions that are appended and not applied. A partition that decides nothing thus gets no more.
const UNAPPLIED_MAX: usize = 8;
/// One entry frees about this much at most, since returning memory to the kernel takes time.
const ENTRY_BYTES_MAX: u64 = 16 << 20;
/// The watch history is trimmed to this fraction of the caches. It would otherwise displace them with copies of their old values.
const HISTORY_DIVISOR: u64 = 4;

/// An entry that this leader has appended.
#[derive(Debug)]
struct Eviction {
    index: LogIndex,
    bytes: u64,
    /// Whether the rules have changed since.
    is_outdated: bool,
}

/// The leader's recent evictions, in log order.
#[derive(Debug, Default)]
pub(super) struct Evictor(VecDeque<Eviction>);

/// The leader's answer to `Query::IdleTime`.
pub(super) fn idle_time(cx: &mut Context<'_>, key: &[u8]) -> Result<Response, Refusal> {
    let Machine::Data(store) = &mut cx.replica.machine else { return Err(Refusal::NotReady) };
    let rows = store.rows_mut();
    rows.check_owned(key)?;
    // The time of an idle partition stands still until something advances it.
    rows.advance_recency(cx.now, true);
    Ok(Response::IdleTime(rows.idle_time(key).map(|time| time.as_secs())))
}

impl Group {
    /// The store's rows, for their local state.
    pub(crate) const fn rows_mut(&mut self) -> Option<&mut Rows> {
        if let Machine::Data(store) = &mut self.replica.machine { Some(store.rows_mut()) } else { None }
    }

    /// What the replica knows about the use of its cached keys, brought up to date. `None` without rules.
    pub(crate) fn recency(&mut self, now: Instant) -> Option<&mut Recency> {
        let is_leader = self.leads();
        self.rows_mut()?.advance_recency(now, is_leader)
    }

    /// Follows a change of the cache rules.
    pub(crate) fn change_rules(&mut self, rulebook: Option<&Arc<Rulebook>>) {
        self.rows_mut().into_iter().for_each(|rows| rows.set_rules(rulebook));
        self.evictor.iter_mut().flat_map(|evictor| &mut evictor.0).for_each(|it| it.is_outdated = true);
    }

    /// The part of the replica's expected size that evictions can free.
    pub fn evictable_bytes(&self) -> u64 {
        let stored = || self.store().map_or(0, |store| store.rows().evictable_bytes());
        self.emptied.as_ref().map_or_else(stored, |emptied| emptied.evictable)
    }

    /// The part of [`Self::stored_bytes`] that is deleted already, and about to be freed.
    pub(crate) fn freeing_bytes(&self) -> u64 {
        self.store().map_or(0, Store::freeing_bytes)
    }

    /// An upper bound on the part of [`Self::stored_bytes`] that is deleted already.
    pub(crate) fn discarded_bytes_max(&self) -> u64 {
        self.store().map_or(0, |store| store.keys().discarded_bytes_max())
    }

    /// The part of [`Self::stored_bytes`] that is watch history, and gives way to writes.
    pub(crate) fn trimmable_bytes(&self) -> u64 {
        self.store().map_or(0, |store| store.watches().trimmable_memory())
    }

    /// Whether the watch history must give way before the caches do.
    pub(crate) fn has_spare_history(&self) -> bool {
        let trimmable = self.store().map_or(0, |store| store.watches().trimmable_bytes());
        trimmable > self.evictable_bytes() / HISTORY_DIVISOR
    }

    /// Proposes to drop the oldest changes of a [spare](Self::has_spare_history) history, and returns whether there is one.
    pub(crate) fn trim_spare_history(&mut self, now: Instant) -> bool {
        self.has_spare_history() && self.clock.trim_history(now, &mut self.replica)
    }

    /// Sets [`Limits::is_memory_wanted`], and returns whether that has changed it.
    pub(crate) fn set_memory_wanted(&mut self, is_memory_wanted: bool) -> bool {
        mutate!(self.replica, FrozenStateStarvesWrites => return false);
        let Machine::Data(store) = &mut self.replica.machine else { return false };
        let old = *store.limits();
        store.set_limits(Limits { is_memory_wanted, ..old });
        old.is_memory_wanted != is_memory_wanted
    }

    /// The part of [`Self::stored_bytes`] that stays whatever memory is needed.
    pub(crate) fn protected_bytes(&self) -> u64 {
        mutate!(self.replica, CachesSplit => return self.stored_bytes());
        self.stored_bytes().saturating_sub(self.evictable_bytes() + self.freeing_bytes())
    }

    fn unapplied_evictions(&self) -> impl Iterator<Item = &Eviction> {
        let all = self.evictor.iter().flat_map(|evictor| &evictor.0);
        all.filter(|eviction| eviction.index >= self.replica.broadcast.applied())
    }

    /// The bytes that this leader's appended evictions will free.
    pub(crate) fn evicting_bytes(&self) -> u64 {
        mutate!(self.replica, EvictionsRepeated => return 0);
        self.unapplied_evictions().map(|eviction| eviction.bytes).sum()
    }

    /// Whether a client could still see a key that this leader will evict under a rule that no longer exists.
    ///
    /// Entries of earlier leaders do not matter: no read is served until they are applied or overruled.
    pub(crate) fn has_outdated_evictions(&self) -> bool {
        self.unapplied_evictions().any(|eviction| eviction.is_outdated)
    }

    /// Proposes to evict about `goal` bytes in up to `keys_max` keys of at least `age_min`, and returns the number of keys.
    pub(crate) fn evict(
        &mut self,
        now: Instant,
        goal: u64,
        keys_max: usize,
        age_min: u64,
        rng: &mut Rng,
    ) -> usize {
        mutate!(self.replica, EvictionIgnoresGoal => let goal = ENTRY_BYTES_MAX);
        let may_propose = self.replica.is_settled()
            && !self.replica.broadcast.stopped()
            && self.unapplied_evictions().count() < UNAPPLIED_MAX;
        let Some(store) = self.store().filter(|_| may_propose) else { return 0 };
        // Evicting a key that has a latch would be safe, but its holder would have to start again.
        let is_busy = |key: &[u8]| self.requests.is_reserved(now, key);
        let (victims, bytes) =
            store.keys().choose_victims(goal.min(ENTRY_BYTES_MAX), keys_max, age_min, rng, is_busy);
        let count = victims.len();
        self.trim_spare_history(now);
        if count > 0
            && let Some(index) = self.clock.propose_call(now, &mut self.replica, &Call::Evict(victims))
        {
            let Evictor(evictions) = &mut **self.evictor.get_or_insert_default();
            evictions.retain(|eviction| eviction.index >= self.replica.broadcast.applied());
            evictions.push_back(Eviction { index, bytes, is_outdated: false });
        }
        count
    }

    /// The room that the latest write waits for, if it needs evictions.
    pub(crate) fn take_wanted_room(&mut self) -> u64 {
        std::mem::take(&mut self.requests.wanted_room)
    }

    /// The bytes that this node has received so far, if it is a learner.
    pub(crate) fn incoming_bytes(&self) -> u64 {
        if self.votes() { 0 } else { self.transfer.restored_bytes() }
    }
}
