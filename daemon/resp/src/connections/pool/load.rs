//! Measures the recent load on the Redis port, for the cluster's status.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::inspection::RedisLoad;

use super::Pool;
use crate::connections::statistics::{LATENCY_BUCKETS, latency_bound_us};

/// The time that the figures cover.
const WINDOW: Duration = Duration::from_secs(5);

type Histogram = [u64; LATENCY_BUCKETS];

/// The counters at one time.
#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    commands: u64,
    errors: u64,
    latencies: Histogram,
}

/// Derives rates from successive readings of a pool's counters.
#[derive(Debug, Default)]
pub struct LoadMeter {
    readings: VecDeque<Reading>,
}

impl LoadMeter {
    /// Takes a reading, and returns the load of the last few seconds. Call this a few times per second.
    pub fn measure(&mut self, now: Instant, pool: &Pool) -> RedisLoad {
        let stats = pool.stats();
        let gateways = || pool.commands.iter();
        let new = Reading {
            at: now,
            commands: stats.commands,
            errors: gateways().map(|it| it.error_count()).sum(),
            latencies: std::array::from_fn(|bucket| gateways().map(|it| it.latencies.count(bucket)).sum()),
        };
        self.readings.push_back(new);
        while self.readings.get(1).is_some_and(|second| second.at + WINDOW <= now) {
            self.readings.pop_front();
        }
        let old = self.readings[0];
        let per_minute =
            |growth: u64| growth * 60_000 / now.saturating_since(old.at).as_millis().max(1) as u64;
        let latencies = std::array::from_fn(|bucket| new.latencies[bucket] - old.latencies[bucket]);
        RedisLoad {
            connections: stats.connections,
            commands_per_minute: per_minute(new.commands - old.commands),
            errors_per_minute: per_minute(new.errors - old.errors),
            p50_us: percentile(&latencies, 50),
            p99_us: percentile(&latencies, 99),
        }
    }
}

/// Interpolates within a bucket. An empty histogram gives 0.
fn percentile(histogram: &Histogram, percent: u64) -> u64 {
    let mut rank = (histogram.iter().sum::<u64>() * percent).div_ceil(100);
    let mut lower = 0;
    for (bucket, &count) in histogram.iter().enumerate() {
        let upper = latency_bound_us(bucket);
        if (1..=count).contains(&rank) {
            return lower + ((upper - lower) * (2 * rank - 1)).div_ceil(2 * count);
        }
        rank = rank.saturating_sub(count);
        lower = upper;
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_lie_in_the_buckets_of_their_ranks() {
        let mut histogram = Histogram::default();
        assert_eq!(percentile(&histogram, 50), 0);
        histogram[1] = 98;
        histogram[10] = 2;
        assert_eq!([50, 99].map(|percent| percentile(&histogram, percent)), [97, 40_960]);
    }
}
