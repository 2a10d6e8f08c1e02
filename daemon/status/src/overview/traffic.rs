//! Throughput and latency, computed from the difference between successive latency histograms of each node.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_wire::message::admin::{LATENCY_COUNTERS, Status};
use serde_json::{Value, json};

/// The bound of the last bucket.
const INFINITE: u64 = u64::MAX;

/// A histogram, keyed by each bucket's upper bound in microseconds.
type Histogram<T> = BTreeMap<u64, T>;

/// The request histograms of one node. In each array, index 0 is for reads and index 1 for writes.
#[derive(Debug)]
pub(super) struct Traffic {
    at: Duration,
    counts: [Histogram<u64>; 2],
    /// Requests per second in each bucket. `None` until the second status.
    rates: Option<[Histogram<f64>; 2]>,
}

pub(super) fn rate(growth: u64, interval: Duration) -> Option<f64> {
    (!interval.is_zero()).then(|| growth as f64 / interval.as_secs_f64())
}

impl Traffic {
    pub(super) fn of(now: Duration, status: &Status, previous: Option<&Self>) -> Self {
        let counts: [Histogram<u64>; 2] = LATENCY_COUNTERS.map(|prefix| {
            let bucket = |(name, count): &(String, u64)| {
                Some((name.strip_prefix(prefix)?.parse().unwrap_or(INFINITE), *count))
            };
            status.counters.iter().filter_map(bucket).collect()
        });
        // Report no rates if a counter has decreased: a restarted durable node keeps its ID, but its counters restart
        // at zero.
        let rates = previous.filter(|_| !counts[0].is_empty()).and_then(|previous| {
            let rates = |kind: usize| {
                let bucket = |(bound, count): (&u64, &u64)| {
                    let growth = count.checked_sub(*previous.counts[kind].get(bound)?)?;
                    Some((*bound, rate(growth, now.checked_sub(previous.at)?)?))
                };
                counts[kind].iter().map(bucket).collect::<Option<Histogram<f64>>>()
            };
            Some([rates(0)?, rates(1)?])
        });
        Self { at: now, counts, rates }
    }

    /// Reads and writes per second.
    pub(super) fn requests(&self) -> Option<f64> {
        Some(self.rates.as_ref()?.iter().flat_map(Histogram::values).sum::<f64>().round())
    }
}

/// The total traffic of all nodes as JSON. Null until a node has reported twice.
pub(super) fn json<'a>(nodes: impl Iterator<Item = &'a Traffic>) -> Value {
    let all: Vec<&[Histogram<f64>; 2]> = nodes.filter_map(|node| node.rates.as_ref()).collect();
    let kind = |kind: usize| {
        let mut sum = Histogram::new();
        for (bound, rate) in all.iter().flat_map(|rates| &rates[kind]) {
            *sum.entry(*bound).or_default() += rate;
        }
        json!({"per_s": sum.values().sum::<f64>().round(), "p50_us": quantile(&sum, 0.5), "p99_us": quantile(&sum, 0.99)})
    };
    if all.is_empty() {
        Value::Null
    } else {
        json!({"nodes": all.len(), "reads": kind(0), "writes": kind(1)})
    }
}

/// Estimates a quantile by interpolating within a bucket, as Prometheus does.
fn quantile(histogram: &Histogram<f64>, share: f64) -> Option<f64> {
    let mut rank = histogram.values().sum::<f64>() * share;
    let mut lower = 0.0;
    for (&bound, &rate) in histogram {
        let upper = if bound == INFINITE { lower } else { bound as f64 };
        if rate > 0.0 && rank <= rate {
            return Some((lower + (upper - lower) * rank / rate).round());
        }
        rank -= rate;
        lower = upper;
    }
    None
}
