//! Divides a node's excess among its partitions, so that the node loses its least recently used keys.
//!
//! A node *surveys* the ages in all its replicas by a sample, and tells each peer those in the partitions that the peer
//! lacks. Every leader thus knows the ages on each node that stores its partitions. The oldest sixteenth of a node's
//! evictable bytes is *cold*, and each partition evicts in proportion to its cold bytes. The leaders arrive at about the same
//! shares without coordinating. An error corrects itself, since a partition that evicts too little grows colder.
//!
//! Bytes of unknown age are left to their own leaders, which free the same fraction of them.
//!
//! The coldest partition may be unable to evict, for example without a majority. A partition that evicts nothing while
//! writes wait is therefore *stalled*, and the cold sixteenth is found among the others.
//!
//! A partition counts as stalled after 1.5 s.

use std::cmp::Reverse;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::caches::{CacheReport, REPORTED_AGES};
use haystack_wire::rng::Rng;
use haystack_wire::sorted::SortedMap;

use super::Groups;
use crate::group::Group;

const COLD_DIVISOR: u64 = 16;
/// The keys that a survey samples in all, and in each partition at least.
const SAMPLES: u64 = 256;
const PARTITION_SAMPLES_MIN: u64 = 4;
/// A survey is repeated after this time while keys are evicted, or once half of the cold keys are gone.
const BUSY_PERIOD: Duration = Duration::from_millis(100);
/// Otherwise it only serves the peers' next evictions.
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// Longer than an election, and shorter than the timeout of a waiting command.
const STALL_TIME: Duration = Duration::from_millis(1500);
/// One round counts for no more than this, so that a pause of this node does not stall its partitions.
const ROUND_TIME_MAX: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// In ticks.
    age: u64,
    bytes: u64,
    /// `None` in a peer's report.
    group: Option<GroupId>,
    is_stalled: bool,
}

/// The evictions that a local replica has applied.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    evicted: u64,
    /// For how long writes have waited since the last one.
    waited: Duration,
}

/// The least recently used bytes on one node.
#[derive(Debug, Default)]
pub(super) struct Cold {
    /// The age from which a key is cold.
    pub(super) horizon: u64,
    /// The cold bytes of the local replicas.
    pub(super) groups: SortedMap<GroupId, u64>,
    /// The fraction of the cold bytes that must go.
    pub(super) fraction: f64,
}

#[derive(Debug, Default)]
pub(super) struct Survey {
    /// Oldest first.
    samples: Vec<Sample>,
    taken_at: Instant,
    /// The partitions that were sampled.
    surveyed: Vec<GroupId>,
    /// The share of the evictable bytes that has been evicted since.
    turnover: f64,
    progress: SortedMap<GroupId, Progress>,
    /// The time of the last round, if writes waited then.
    blocked_at: Option<Instant>,
}

impl Survey {
    /// Follows the replicas' evictions. `is_blocked` says whether writes wait for them.
    pub(super) fn note_progress(&mut self, now: Instant, groups: &Groups, is_blocked: bool) {
        let previous = std::mem::replace(&mut self.blocked_at, is_blocked.then_some(now));
        let elapsed = previous.map_or(Duration::ZERO, |at| now.saturating_since(at).min(ROUND_TIME_MAX));
        self.progress.retain(|id, _| groups.contains_key(id));
        let total: u64 = self.samples.iter().map(|sample| sample.bytes).sum();
        for (id, store) in groups.iter().filter_map(|(id, group)| Some((id, group.store()?))) {
            let progress = self.progress.entry(*id).or_default();
            let evicted = store.stats().keys_evicted;
            if evicted != progress.evicted {
                let rows = store.rows();
                let bytes = evicted.abs_diff(progress.evicted) as f64 * rows.evictable_bytes() as f64
                    / rows.evictable_keys().max(1) as f64;
                self.turnover += bytes / total.max(1) as f64;
                *progress = Progress { evicted, waited: Duration::ZERO };
            } else if is_blocked {
                progress.waited += elapsed;
            } else if progress.waited < STALL_TIME {
                progress.waited = Duration::ZERO;
            }
        }
    }

    /// Samples the replicas again if the survey is outdated, and returns whether it has.
    pub(super) fn refresh(&mut self, now: Instant, groups: &Groups, has_excess: bool, rng: &mut Rng) -> bool {
        let sizes = groups.values().map(|group| (group, group.evictable_bytes()));
        let caches = Vec::from_iter(sizes.filter(|(_, bytes)| *bytes > 0));
        let ids = || caches.iter().map(|(group, _)| group.id());
        let is_outdated = now >= self.taken_at + if has_excess { BUSY_PERIOD } else { IDLE_PERIOD }
            || self.turnover * (2 * COLD_DIVISOR) as f64 >= 1.0
            || has_excess && !ids().eq(self.surveyed.iter().copied());
        if !is_outdated {
            return false;
        }
        self.taken_at = now;
        self.turnover = 0.0;
        self.surveyed = ids().collect();
        self.samples.clear();
        let total: u64 = caches.iter().map(|(_, bytes)| bytes).sum();
        for (group, bytes) in caches {
            let count = (bytes / total.div_ceil(SAMPLES)).max(PARTITION_SAMPLES_MIN);
            let ages = group.store().map(|store| store.keys().sample_ages(count, rng)).unwrap_or_default();
            let sample = |(age, bytes)| Sample { age, bytes, group: Some(group.id()), is_stalled: false };
            self.samples.extend(ages.into_iter().map(sample));
        }
        self.samples.sort_by_key(|sample| Reverse(sample.age));
        true
    }

    /// The samples of some replicas, oldest first.
    fn of(&self, groups: &Groups, includes: &dyn Fn(&Group) -> bool) -> Vec<Sample> {
        let review = |sample: &Sample| {
            let group = groups.get(&sample.group?).filter(|group| includes(group))?;
            let is_stalled = self.progress.get(&group.id()).is_some_and(|it| it.waited >= STALL_TIME);
            Some(Sample { is_stalled, ..*sample })
        };
        self.samples.iter().filter_map(review).collect()
    }

    /// The [ages](CacheReport::ages) for a peer. A stalled partition appears as just used, so that the peer's give way.
    pub(super) fn ages_for(&self, groups: &Groups, peer: NodeId) -> Vec<u32> {
        let is_unshared = |group: &Group| !group.replicas().contains(&peer);
        let is_unknown =
            |group: &Group| self.surveyed.binary_search(&group.id()).is_err() && group.evictable_bytes() > 0;
        let mut unshared = groups.values().filter(|group| is_unshared(group)).peekable();
        if unshared.peek().is_none() || unshared.any(is_unknown) {
            return Vec::new();
        }
        let samples = self.of(groups, &is_unshared);
        let total: u64 = samples.iter().map(|sample| sample.bytes).sum();
        let parts = if total == 0 { 0 } else { REPORTED_AGES as u64 };
        let middles = (0..parts).map(|part| total * (2 * part + 1) / (2 * parts));
        middles.map(|bytes| u32::try_from(age_at(&samples, bytes)).unwrap_or(u32::MAX)).collect()
    }

    /// Finds the cold bytes of a node that must free `fraction` of its caches. `holds` selects the local replicas that stand
    /// for its own, and its `report` describes the others.
    pub(super) fn cold(
        &self,
        groups: &Groups,
        holds: &dyn Fn(&Group) -> bool,
        report: Option<&CacheReport>,
        fraction: f64,
    ) -> Cold {
        let mut samples = self.of(groups, holds);
        if let Some(CacheReport { evictable, ages, .. }) = report.filter(|report| !report.ages.is_empty()) {
            let bytes = evictable / ages.len() as u64;
            samples.extend(ages.iter().map(|age| Sample {
                age: (*age).into(),
                bytes,
                group: None,
                is_stalled: false,
            }));
            samples.sort_by_key(|sample| Reverse(sample.age));
        }
        let goal = fraction * samples.iter().map(|sample| sample.bytes).sum::<u64>() as f64;
        let horizon = age_at(&samples, (bytes_of(&samples, false) / COLD_DIVISOR).max(goal as u64));
        samples.retain(|sample| sample.age >= horizon);
        // Stalled partitions keep trying, but the others must take at least half of the goal.
        let [working, stalled] = [false, true].map(|it| bytes_of(&samples, it));
        let divisor = if working == 0 { 1 } else { stalled.div_ceil(working).max(1) };
        let mut groups = SortedMap::new();
        let mut total = 0;
        for sample in samples {
            let bytes = if sample.is_stalled { sample.bytes.div_ceil(divisor) } else { sample.bytes };
            total += bytes;
            if let Some(group) = sample.group {
                *groups.entry(group).or_default() += bytes;
            }
        }
        Cold { horizon, groups, fraction: goal / total.max(1) as f64 }
    }
}

fn bytes_of(samples: &[Sample], is_stalled: bool) -> u64 {
    samples.iter().filter(|sample| sample.is_stalled == is_stalled).map(|sample| sample.bytes).sum()
}

/// The age that the oldest `bytes` outside stalled partitions reach, or 0 if there are fewer.
fn age_at(samples: &[Sample], bytes: u64) -> u64 {
    let mut sum = 0;
    let reaches = |sample: &&Sample| {
        sum += sample.bytes;
        sum >= bytes
    };
    samples.iter().filter(|sample| !sample.is_stalled).find(reaches).map_or(0, |sample| sample.age)
}
