//! Chooses the keys to evict, and evicts those that a log entry names (docs/internals/partitions.md#caches).
//!
//! A rule's keys are ranges of ranks in the tree of records, or for a volatile rule in the table of deadlines. The leader
//! samples candidates evenly across these ranges, and takes the least recently used. Their ages come from
//! `caches/recency.rs`.
//!
//! Large collections are spared while a backup or checkpoint keeps their rows from being freed. After a change of the
//! rules, a split or a restart, a replica counts its evictable keys again. It takes uncounted keys to be evictable
//! meanwhile, so that writes wait instead of failing.

use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::message::caches::{VICTIMS_MAX, Victim};
use haystack_wire::message::data::{Action, Change, Feed, Transaction};
use haystack_wire::named_lock;
use haystack_wire::rng::Rng;

use super::Keyspace;
use super::expiry::FREE_KEY_BYTES;
use crate::caches::{Caches, Stretch, Weight};
use crate::rows::mutations;
use crate::tree::Record;
use crate::watches::EVICTED;

/// The candidates that are compared for each victim, and in all at least.
const CANDIDATES_PER_VICTIM: u64 = 5;
const CANDIDATES_MIN: u64 = 64;
/// Candidates are taken in runs of neighbors, because reaching a leaf costs more than reading it, or deleting from it.
/// Neighbors often have similar ages, so runs are longer than the minimum only in a sample that has [`RUNS`] of them.
const RUN_MIN: u64 = 8;
const RUN_MAX: u64 = 64;
const RUNS: u64 = 24;
/// Victims that are prefetched together. Their memory must fit the first-level cache.
const PREFETCHED_MAX: usize = 32;

/// An even sample of about `wanted` keys in runs of `run`, or all of them if there are no more. Each comes with its stretch.
fn sample<'a, 's>(
    stretches: &'s [Stretch<'a>],
    total: u64,
    wanted: u64,
    run: u64,
    rng: &mut Rng,
) -> Vec<(Record<'a>, &'s Stretch<'a>)> {
    let runs = wanted.div_ceil(run);
    let (stride, run) = if total <= runs * run { (total, total) } else { (total / runs, run) };
    let mut sample = Vec::new();
    // The distance to the next run, which carries over from one stretch to the next.
    let mut skip = if run == total { 0 } else { rng.below(stride) };
    for stretch @ Stretch { tree, ranks, .. } in stretches {
        let mut rank = ranks.start + if run == total { 0 } else { skip };
        while rank < ranks.end {
            let walk = tree.iter_at(rank);
            sample.extend(walk.take(run.min(ranks.end - rank) as usize).map(|row| (row, stretch)));
            rank += stride;
        }
        skip = rank - ranks.end;
    }
    sample
}

impl Keyspace {
    /// The ages of about `count` evictable keys, each with the evictable bytes that it stands for.
    pub fn sample_ages(&self, count: u64, rng: &mut Rng) -> Vec<(u64, u64)> {
        let Some(Caches { rulebook, recency, .. }) = self.rows.caches.as_deref() else { return Vec::new() };
        let stretches = Vec::from_iter(rulebook.stretches(&self.rows.trees));
        let total: u64 = stretches.iter().map(|it| it.ranks.end - it.ranks.start).sum();
        let measure = |(row, stretch): &(Record<'_>, &Stretch<'_>)| {
            let record = if stretch.is_volatile { self.rows.records().get(&row.key)? } else { row.stored };
            let bytes = self.rows.memory_of(Weight::of(&self.rows.trees, &row.key, record.value));
            // Other keys must give way in place of one that is spared.
            let is_spared =
                named_lock::is_owner(record.value) || self.collections().is_pinned_once_deleted(&row.key);
            Some((if is_spared { 0 } else { recency.age(&row.key, record.version.index) }, bytes))
        };
        let ages = Vec::from_iter(sample(&stretches, total, count, 1, rng).iter().filter_map(measure));
        let sampled: u64 = ages.iter().map(|(_, bytes)| bytes).sum();
        let scale = self.rows.evictable_bytes() as f64 / sampled.max(1) as f64;
        ages.into_iter().map(|(age, bytes)| (age, (bytes as f64 * scale).ceil() as u64)).collect()
    }

    /// Chooses up to `keys_max` of the least recently used keys, until they free `goal` bytes. None is younger than `age_min`.
    /// Also returns their bytes.
    pub fn choose_victims(
        &self,
        goal: u64,
        keys_max: usize,
        age_min: u64,
        rng: &mut Rng,
        is_busy: impl Fn(&[u8]) -> bool,
    ) -> (Vec<Victim>, u64) {
        let Some(Caches { rulebook, recency, .. }) = self.rows.caches.as_deref() else {
            return (Vec::new(), 0);
        };
        let stretches = Vec::from_iter(rulebook.stretches(&self.rows.trees));
        mutate!(self.rows.limits, EvictsUncovered => let stretches = mutations::all_keys(&self.rows));
        let total: u64 = stretches.iter().map(|it| it.ranks.end - it.ranks.start).sum();
        let keys_max = keys_max.min(VICTIMS_MAX) as u64;
        let mean = (self.rows.evictable_bytes() / total.max(1)).max(1);
        let wanted = (goal.div_ceil(mean).min(keys_max) * CANDIDATES_PER_VICTIM).max(CANDIDATES_MIN);
        let sample = sample(&stretches, total, wanted, (wanted / RUNS).clamp(RUN_MIN, RUN_MAX), rng);
        let written = |(row, stretch): &(Record<'_>, &Stretch<'_>)| {
            let record = if stretch.is_volatile { self.rows.records().get(&row.key)? } else { row.stored };
            Some(record.version.index)
        };
        let candidates = sample.iter().enumerate().filter_map(|(at, it)| Some((at, written(it)?)));
        let oldest =
            recency.oldest_first(candidates, |at| &sample[at].0.key).take_while(|(_, age)| *age >= age_min);
        let mut victims = Vec::new();
        let mut bytes = 0;
        let mut key_bytes = 0;
        for (row, stretch) in oldest.map(|(at, _)| &sample[at]) {
            // If the victims are smaller than the mean, taking more of this sample would reach its recent keys.
            let is_enough = victims.len() as u64 >= keys_max.min(wanted / CANDIDATES_PER_VICTIM);
            if is_enough || bytes >= goal || key_bytes >= FREE_KEY_BYTES {
                break;
            }
            let record =
                if stretch.is_volatile { self.rows.records().get(&row.key) } else { Some(row.stored) };
            // A victim that frees nothing would be followed by the next, until the cache is empty.
            let is_spared = |key| {
                self.locks().is_locked(key) || is_busy(key) || self.collections().is_pinned_once_deleted(key)
            };
            // A key that becomes a lock after this check gets a new version, and so is not evicted either.
            let is_lock = |value| named_lock::is_owner(value) && !mutated!(self.rows.limits, LocksEvicted);
            if let Some(record) = record.filter(|it| !is_spared(&row.key) && !is_lock(it.value)) {
                bytes += self.rows.memory_of(Weight::of(&self.rows.trees, &row.key, record.value));
                key_bytes += row.key.len();
                victims.push(Victim {
                    key: row.share_key(),
                    version: record.version,
                    is_volatile: stretch.is_volatile,
                });
            }
        }
        // Neighbors then share their way through the trees.
        victims.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        (victims, bytes)
    }

    /// Deletes the victims that are still as the leader saw them. This must not consult the rules, which reach each replica
    /// at another time.
    pub(crate) fn evict(&mut self, victims: &[Victim]) {
        for batch in victims.chunks(PREFETCHED_MAX) {
            self.prefetch_keys(batch.iter().map(|victim| &victim.key));
            for victim @ Victim { key, .. } in batch {
                let deadline = self.free_if_expired(key);
                if self.is_as_chosen(victim) {
                    self.pass_on_all([(key, &Change::Delete)].into_iter());
                    self.change_found(key, deadline, &Change::Delete);
                    self.recorder.add_to_feed(&mut self.rows, Feed::Expiries, key, &EVICTED);
                    self.rows.stats.keys_evicted += 1;
                }
            }
        }
    }

    fn is_as_chosen(&self, Victim { key, version, is_volatile }: &Victim) -> bool {
        let limits = &self.rows.limits;
        let Some(record) = self.rows.records().get(key) else { return false };
        let is_rewritten = record.version != *version && !mutated!(limits, EvictsRewritten);
        // A transaction was told that its locked key exists.
        let is_locked = self.locks().is_locked(key) && !mutated!(limits, EvictsLocked);
        // Removing a deadline changes no version.
        let is_persisted =
            *is_volatile && self.deadlines().get(key).is_none() && !mutated!(limits, EvictsPersisted);
        mutate!(limits, EvictionNeedsLocalRule if !self.rows.is_evictable(key) => return false);
        !(is_rewritten || is_locked || is_persisted)
    }

    /// Notes the keys whose values a logged transaction reads, and those that it renews.
    #[inline(never)]
    pub(super) fn note_uses(&mut self, transaction: &Transaction, has_held: bool) {
        for op in if has_held { &transaction.then } else { &transaction.otherwise } {
            let is_use = match op.action {
                Action::Get | Action::GetNonEmpty | Action::Expire(_) | Action::Touch(_) => true,
                // A write such as `SETNX` inspects the key that has prevented it, which Redis counts too.
                Action::Inspect => !has_held,
                _ => false,
            };
            if is_use && self.rows.records().get(&op.key).is_some() {
                self.rows.note_read(&op.key);
            }
        }
    }
}
