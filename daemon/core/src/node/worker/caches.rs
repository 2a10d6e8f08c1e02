//! Gives the replicas the cache rules, and paces counting and eviction across them (docs/internals/partitions.md#caches).

use std::sync::Arc;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::NodeId;
use haystack_wire::message::caches::{CacheReport, CacheRules, CacheUsage, RuleUsage};
use haystack_wire::rng::Rng;

use super::Worker;
use crate::group::Group;
use crate::store::Rulebook;

/// The least time between two rounds.
const ROUND_PERIOD: Duration = Duration::from_millis(1);
/// After a write, a round waits this long for the next one. Its evictions then share that write's sync, whereas a sync of
/// their own would delay it.
const DEFERRAL_TIME: Duration = Duration::from_millis(20);
/// Rounds continue for this long after the last eviction. Steady writes are thus matched by small batches.
const LINGER_TIME: Duration = Duration::from_millis(100);
/// A disk that keeps a write waiting for this long explains why no evictions are applied.
const SLOW_DISK_TIME: Duration = Duration::from_millis(500);
/// The keys that one round evicts, and those that it counts. Each takes about a millisecond.
const EVICTED_KEYS_MAX: usize = 1024;
const COUNTED_KEYS_MAX: usize = 2048;
/// A partition evicts this fraction of its caches at once, up to [`BATCH_BYTES_MAX`], so that few entries are needed.
const BATCH_DIVISOR: u64 = 64;
const BATCH_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug)]
pub(in crate::node) struct Caches {
    /// `None` without rules.
    pub(super) rulebook: Option<Arc<Rulebook>>,
    /// Whether no newer rules are known to exist.
    is_current: bool,
    /// Whether the next round is needed.
    is_awake: bool,
    last_round: Instant,
    /// Until when only a write starts a round.
    deferred_until: Instant,
    /// Whether the last round has left work undone.
    is_behind: bool,
    last_due: Option<Instant>,
    /// The keys that this daemon's Redis clients have found and missed.
    lookups: [u64; 2],
    rng: Rng,
}

impl Caches {
    pub(super) fn new() -> Self {
        Self {
            rulebook: None,
            is_current: false,
            is_awake: false,
            last_round: Instant::ZERO,
            deferred_until: Instant::ZERO,
            is_behind: false,
            last_due: None,
            lookups: [0; 2],
            rng: Rng::from_u64(0),
        }
    }

    /// Schedules a round, because some node may need room.
    pub(super) const fn wake(&mut self) {
        self.is_awake = self.rulebook.is_some();
    }

    /// Schedules a round without deferral, because a write waits for it.
    pub(super) const fn hurry(&mut self) {
        self.deferred_until = Instant::ZERO;
        self.wake();
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.is_awake.then(|| (self.last_round + ROUND_PERIOD).max(self.deferred_until))
    }

    /// Sets whether the rules are the newest that the node can learn of. An outdated rule may cover keys that are protected now.
    pub(in crate::node) const fn set_rules_current(&mut self, is_current: bool) {
        self.is_current = is_current;
    }

    pub(in crate::node) const fn note_lookups(&mut self, hits: u64, misses: u64) {
        self.lookups = [hits, misses];
    }
}

impl Worker {
    pub(in crate::node) fn set_cache_rules(&mut self, rules: CacheRules) {
        if self.caches.rulebook.as_ref().map_or(rules.is_empty(), |old| *old.rules() == rules) {
            return;
        }
        self.caches.rulebook = (!rules.is_empty()).then(|| Arc::new(Rulebook::new(rules)));
        self.groups.values_mut().for_each(|group| group.change_rules(self.caches.rulebook.as_ref()));
        self.review_caches();
    }

    /// A restore must find every key that it has written, so nothing gives way during one.
    pub(super) const fn has_caches(&self) -> bool {
        self.caches.rulebook.is_some() && self.mode.restore.is_none()
    }

    pub(super) fn review_caches(&mut self) {
        self.limiter.set_caches(self.has_caches());
        self.caches.wake();
    }

    /// See [`Group::has_outdated_evictions`].
    pub(in crate::node) fn has_outdated_evictions(&self) -> bool {
        self.groups().any(Group::has_outdated_evictions)
    }

    pub(in crate::node) fn handle_cache_report(&mut self, from: NodeId, report: CacheReport) {
        self.limiter.handle_cache_report(from, report);
        self.caches.wake();
    }

    /// Runs a round beside a write that has just been appended, if one is due.
    #[inline]
    pub(super) fn evict_beside_write(&mut self, now: Instant) {
        if self.caches.is_awake && now >= self.caches.last_round + ROUND_PERIOD {
            self.run_cache_round(now);
            self.caches.deferred_until = if self.caches.is_behind { now } else { now + DEFERRAL_TIME };
        }
    }

    /// Counts some keys, and evicts what is due.
    #[cold]
    pub(super) fn run_cache_round(&mut self, now: Instant) {
        self.caches.last_round = now;
        let mut budget = COUNTED_KEYS_MAX;
        let mut is_counting = false;
        for group in self.groups.values_mut() {
            let Some(rows) = group.rows_mut() else { continue };
            rows.set_rules(self.caches.rulebook.as_ref());
            if budget > 0 {
                budget -= rows.count_keys(budget);
            }
            is_counting |= rows.is_counting();
            self.exchange.watch(now, self.me, group);
        }
        self.caches.is_behind = is_counting;
        if self.has_caches() && self.caches.is_current && !self.is_muted() {
            self.evict(now);
        }
        self.caches.is_awake = is_counting || self.caches.last_due.is_some_and(|at| now < at + LINGER_TIME);
    }

    fn evict(&mut self, now: Instant) {
        let is_disk_slow = self.journal().is_some_and(|journal| journal.longest_wait() >= SLOW_DISK_TIME);
        let mut dues = self.limiter.eviction_dues(now, &self.groups, is_disk_slow, &mut self.caches.rng);
        // The budget may not reach all partitions.
        self.caches.rng.shuffle(&mut dues);
        let mut budget = EVICTED_KEYS_MAX;
        for (id, due) in dues {
            let Some(group) = self.groups.get_mut(&id).filter(|_| budget > 0) else { break };
            self.caches.last_due = Some(now);
            // A partition that owes less than a batch evicts one by chance, which frees as much on average. It may then have
            // only one key to give, so many partitions with large values must not all evict at once.
            let keys = group.store().map_or(0, |store| store.rows().evictable_keys()).max(1);
            let evictable = group.evictable_bytes();
            let batch = (evictable / BATCH_DIVISOR).min(BATCH_BYTES_MAX).max(evictable / keys).max(1);
            if self.caches.rng.below(batch) < due.bytes {
                budget -= group.evict(now, due.bytes.max(batch), budget, due.age_min, &mut self.caches.rng);
                self.dirty.insert(id);
            }
        }
        self.caches.is_behind |= budget == 0;
    }

    /// The part of this node's usage that gives way to writes.
    pub(in crate::node) fn evictable_bytes(&self) -> u64 {
        self.limiter.reclaimable(&self.groups)
    }

    /// This node's part of the figures in a status. `None` without rules.
    pub(in crate::node) fn cache_usage(&self) -> Option<CacheUsage> {
        let rules = self.caches.rulebook.as_ref()?.rules();
        let [hits, misses] = self.caches.lookups;
        let mut usage = CacheUsage {
            rules: rules.iter().map(|rule| RuleUsage { rule: rule.clone(), keys: 0, bytes: 0 }).collect(),
            databases: vec![0; Database::COUNT.into()],
            evictable: self.evictable_bytes(),
            hits,
            misses,
            evictions: 0,
        };
        for store in self.groups().filter(|group| group.leads()).filter_map(Group::store) {
            usage.evictions += store.stats().keys_evicted;
            let rows = store.rows();
            usage.databases.iter_mut().zip(rows.database_bytes()).for_each(|(sum, bytes)| *sum += bytes);
            for (sum, (keys, bytes)) in usage.rules.iter_mut().zip(rows.rule_sizes()) {
                sum.keys += keys;
                sum.bytes += bytes;
            }
        }
        Some(usage)
    }
}
