//! Measures the partitions that this node leads, for its reports to the coordinator. The same samples show the
//! hottest keys and the busiest clients.

mod sample;
#[cfg(test)]
pub(super) mod tests;

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Request, RequestBody};
use haystack_wire::message::data::WATCHERS_MAX;
use haystack_wire::message::inspection::KeyName;
use haystack_wire::message::query::{Query, Watch};
use haystack_wire::message::splitting::{Distribution, PartitionReport};
use haystack_wire::rng::Rng;
use haystack_wire::sorted::SortedMap;
use haystack_wire::tally::Tally;

use super::Worker;
use crate::group::{Group, ReplyTo};
use crate::store::Store;
use sample::{condense, keys_of, span_of};

/// The mean distance between two sampled requests at the start of a period.
const STRIDE_MIN: u64 = 16;
/// The distance doubles after this many samples, so the cost of a period grows only with the logarithm of the traffic.
const SAMPLES_PER_STRIDE: u64 = 1024;
/// The most keys of one request that are tallied.
const TALLIED_KEYS_MAX: usize = 32;
/// The records of a partition that is written to are sampled again after this long, even if their size is unchanged.
const RESAMPLE_AFTER: Duration = Duration::from_secs(60);
/// How long new watches wait for the split of a partition that is nearly at its limit.
const WATCH_DELAY_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(in crate::node) struct LoadMeter {
    /// The number of requests until the next sample.
    countdown: u64,
    /// The mean number of requests that the next sample stands for.
    stride: u64,
    /// The number of samples in this period.
    samples: u64,
    rng: Rng,
    led: SortedMap<GroupId, Measured>,
    keys: Tally<KeyName>,
    links: Tally<LinkId>,
}

/// The measurements of one partition. They start again when its slots change. They outlast this node's leadership by a
/// period without requests, because the leader of an overloaded partition may change faster than a period ends.
#[derive(Debug)]
struct Measured {
    slots: SlotRange,
    /// Whether this node leads, and the map has these slots. Until it does, the coordinator would discard a report.
    is_reported: bool,
    /// The requests sampled since `period_start`, each with the number of operations that it stands for.
    spans: Vec<(SlotRange, u64)>,
    period_start: Instant,
    /// The operations per second in the last period.
    operations: u64,
    distribution: Distribution,
    /// When the records were last sampled.
    sampled_at: Option<Instant>,
    /// The partition's watch usage when its watches were last sampled.
    watch_usage: usize,
    /// When new watches began to wait for a split.
    watches_delayed_at: Option<Instant>,
}

impl LoadMeter {
    pub(super) fn new() -> Self {
        Self {
            countdown: STRIDE_MIN,
            stride: STRIDE_MIN,
            samples: 0,
            rng: Rng::from_u64(0),
            led: SortedMap::new(),
            keys: Tally::default(),
            links: Tally::default(),
        }
    }

    #[inline]
    pub(super) fn count(&mut self, now: Instant, from: &ReplyTo, request: &Request) {
        self.countdown -= 1;
        if self.countdown == 0 {
            self.sample(now, from, request);
        }
    }

    #[cold]
    fn sample(&mut self, now: Instant, from: &ReplyTo, request: &Request) {
        if let (false, [link, _]) = (from.forwarded, from.handle) {
            self.links.add(now, &link.to_le_bytes(), self.stride, || LinkId(link));
        }
        if let Some(measured) = self.led.get_mut(&request.group)
            && let Some(mut keys) = keys_of(&request.body)
            && let Some(span) = span_of(&mut keys, measured.slots)
        {
            measured.spans.push((span, keys.len() as u64 * self.stride));
            // A former leader passes the request on, and the new one counts it.
            if measured.is_reported {
                self.tally(now, keys);
            }
        }
        self.samples += 1;
        self.stride = STRIDE_MIN << (self.samples / SAMPLES_PER_STRIDE);
        // The distance is random, because a fixed one could fall in step with a client's pattern of requests.
        self.countdown = 1 + self.rng.below(2 * self.stride - 1);
    }

    fn tally(&mut self, now: Instant, mut keys: Vec<Bytes>) {
        // A commit names a key both in a condition and in a change.
        keys.sort_unstable();
        keys.dedup();
        let step = keys.len().div_ceil(TALLIED_KEYS_MAX);
        let picked = keys.iter().skip(self.samples as usize % step).step_by(step);
        for key in picked.filter(|key| Database::showing(key).is_some()) {
            self.keys.add(now, key, self.stride * step as u64, || KeyName::of(key));
        }
    }

    /// Turns the sampled requests into rates, and starts a new period.
    pub(in crate::node) fn end_period(&mut self, now: Instant) {
        self.samples = 0;
        self.led.retain(|_, measured| measured.is_reported || !measured.spans.is_empty());
        for measured in self.led.values_mut() {
            let spans = std::mem::take(&mut measured.spans);
            let millis = now.saturating_since(measured.period_start).as_millis() as u64;
            measured.operations = spans.iter().map(|(_, weight)| weight).sum::<u64>() * 1000 / millis.max(1);
            measured.distribution.requests = condense(spans, |span| span.first);
            measured.period_start = now;
        }
    }

    /// The most used keys of the partitions that this node leads, with their requests per minute.
    pub(in crate::node) fn hot_keys(&mut self, now: Instant) -> Vec<(KeyName, u64)> {
        self.keys.rates(now)
    }

    /// The links of the busiest clients, with their requests per minute.
    pub(in crate::node) fn busy_links(&mut self, now: Instant) -> Vec<(LinkId, u64)> {
        self.links.rates(now)
    }

    /// The operations per second in the partitions that this node leads.
    pub(in crate::node) fn led_operations(&self) -> u64 {
        self.led.values().filter(|measured| measured.is_reported).map(|measured| measured.operations).sum()
    }
}

impl Measured {
    fn new(now: Instant, slots: SlotRange) -> Self {
        Self {
            slots,
            is_reported: false,
            spans: Vec::new(),
            period_start: now,
            operations: 0,
            distribution: Distribution::default(),
            sampled_at: None,
            watch_usage: 0,
            watches_delayed_at: None,
        }
    }

    fn needs_record_sample(&self, now: Instant, store: &Store, period: Duration) -> bool {
        let Some(age) = self.sampled_at.map(|at| now.saturating_since(at)) else { return true };
        let change = store.keys().protected_record_bytes().abs_diff(self.distribution.record_bytes);
        age >= period && change > 0 || age >= RESAMPLE_AFTER && self.operations > 0
    }

    /// Samples the watches if they reach `threshold` and have changed. Returns whether the sample has changed.
    fn sample_watches(&mut self, group: &Group, store: &Store, threshold: usize) -> bool {
        let usage = store.watches().subscription_usage().max(group.watchers());
        let mut sample = Vec::new();
        if usage < threshold {
            self.watch_usage = 0;
            self.watches_delayed_at = None;
        } else if usage.abs_diff(self.watch_usage) <= threshold / 16 {
            return false;
        } else {
            self.watch_usage = usage;
            // Subscriptions and waiting requests have separate limits, so either may call for a split.
            let is_crowded = |slots: &Vec<(Slot, u64)>| {
                slots.iter().map(|(_, weight)| weight).sum::<u64>() >= threshold as u64
            };
            let crowded =
                [store.watches().subscribed_slots(), group.watched_slots()].into_iter().find(is_crowded);
            sample = condense(crowded.unwrap_or_default(), |slot| slot);
        }
        std::mem::replace(&mut self.distribution.watches, sample) != self.distribution.watches
    }
}

impl Worker {
    /// Follows changes of leadership, and renews outdated samples. Returns whether a report should be sent at once.
    pub(in crate::node) fn survey_partitions(&mut self, now: Instant) -> bool {
        let Self { groups, load: LoadMeter { led, rng, .. }, config, map, mode, .. } = self;
        led.retain(|id, known| {
            let own = groups.get(id).filter(|own| own.slots() == Some(known.slots));
            known.is_reported &= own.is_some_and(|own| own.leads());
            own.is_some()
        });
        let mut is_urgent = false;
        let mut outdated = Vec::new();
        for group in groups.values().filter(|group| group.leads()) {
            let Some(store) = group.store() else { continue };
            let measured = led.entry(group.id()).or_insert_with(|| Measured::new(now, store.slots()));
            if !measured.is_reported {
                let mapped = map.as_ref().and_then(|map| map.partition(group.id()));
                measured.is_reported = mapped.is_some_and(|partition| partition.slots() == measured.slots);
                is_urgent |= measured.is_reported;
            }
            if mode.splitting.auto_split {
                is_urgent |= measured.sample_watches(group, store, config.splits.watchers);
                // Until its keys are counted, a cache would pass for data that needs a split.
                if !store.rows().is_counting()
                    && measured.needs_record_sample(now, store, config.splits.report_period)
                {
                    outdated.push((measured.sampled_at, group.id(), store));
                }
            } else {
                // If `auto_split` is turned on again, an outdated sample must not cause a split.
                measured.sampled_at = None;
            }
        }
        // A sample of records reads a thousand leaves, so renew only the oldest one in this loop iteration.
        if let Some((_, id, store)) = outdated.into_iter().min_by_key(|(at, ..)| *at)
            && let Some(measured) = led.get_mut(&id)
        {
            is_urgent |= measured.sampled_at.replace(now).is_none()
                || store.keys().protected_record_bytes() / 2 > measured.distribution.record_bytes;
            measured.distribution.record_bytes = store.keys().protected_record_bytes();
            measured.distribution.records = condense(store.rows().sample_slots(rng), |slot| slot);
        }
        is_urgent
    }

    /// The latest measurements of the partitions that this node leads.
    pub(in crate::node) fn partition_reports(&self) -> Vec<PartitionReport> {
        let report = |(id, measured): (&GroupId, &Measured)| {
            let is_sampled = self.mode.splitting.auto_split && measured.sampled_at.is_some();
            let group =
                self.group(*id).filter(|it| it.store().is_none_or(|store| !store.rows().is_counting()))?;
            Some(PartitionReport {
                group: *id,
                slots: measured.slots,
                bytes: group.protected_bytes(),
                operations: measured.operations,
                distribution: is_sampled.then(|| measured.distribution.clone()),
            })
        };
        self.load.led.iter().filter(|(_, measured)| measured.is_reported).filter_map(report).collect()
    }

    /// Whether `request` starts a watch that should wait for a split. A burst of watches reaches the partition's limit
    /// faster than the coordinator reacts. Clients retry `Overloaded`, whereas `TooManyWatchers` would end the watch.
    pub(super) fn watch_awaits_split(&mut self, now: Instant, request: &Request) -> bool {
        let Some(group) = self.groups.get(&request.group) else { return false };
        let (Some(store), RequestBody::Command(query)) = (group.store(), &request.body) else { return false };
        if store.watches().subscription_usage().max(group.watchers()) + group.pending_subscriptions()
            < WATCHERS_MAX / 10 * 9
            || !group.leads()
            || !matches!(Query::of(query), Ok(Query::Watch(Watch { from: None, is_typed: false, .. })))
        {
            return false;
        }
        let measured = self.load.led.get_mut(&request.group);
        measured
            .is_none_or(|measured| now < *measured.watches_delayed_at.get_or_insert(now) + WATCH_DELAY_MAX)
    }
}
