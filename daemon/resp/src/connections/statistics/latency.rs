//! Histograms of the time that commands take, by kind of command.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use haystack_commands::family::Access;
use haystack_commands::table::{Command, Kind};

/// The last bucket also holds all longer times.
pub(crate) const LATENCY_BUCKETS: usize = 20;
/// The names of the [classes](Class). A histogram for each command would make thousands of series.
const KINDS: [&str; 4] = ["read", "write", "script", "other"];

#[derive(Clone, Copy)]
enum Class {
    Read,
    Write,
    Script,
    Other,
}

/// The exclusive upper bound of a bucket.
pub(crate) const fn latency_bound_us(bucket: usize) -> u64 {
    64 << bucket
}

/// The bucket that counts this time.
#[inline]
pub(super) fn latency_bucket(micros: u64) -> usize {
    let bucket = (micros / latency_bound_us(0)).checked_ilog2().map_or(0, |log| log as usize + 1);
    bucket.min(LATENCY_BUCKETS - 1)
}

/// Only the owning gateway adds to a counter, so this needs no locked instruction.
pub(super) fn add(counter: &AtomicU64, amount: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(amount), Relaxed);
}

#[derive(Debug, Default)]
struct Histogram {
    /// The sum of the times. In nanoseconds, deep pipelines could overflow it within days.
    micros: AtomicU64,
    counts: [AtomicU64; LATENCY_BUCKETS],
}

/// One gateway's histograms, which any thread may read.
#[derive(Debug, Default)]
pub(crate) struct Histograms([Histogram; KINDS.len()]);

impl Histograms {
    /// Records commands that ran together, so that each has waited for the whole time.
    #[inline]
    pub(super) fn record(&self, commands: impl Iterator<Item = &'static Command>, nanos: u64) {
        let micros = nanos / 1000;
        let bucket = latency_bucket(micros);
        for command in commands {
            let class = match command.kind {
                Kind::Data(definition) if definition.access == Access::Read => Class::Read,
                Kind::Data(_) => Class::Write,
                Kind::Eval { .. } => Class::Script,
                _ => Class::Other,
            };
            let histogram = &self.0[class as usize];
            add(&histogram.counts[bucket], 1);
            add(&histogram.micros, micros);
        }
    }

    /// The commands of all kinds in a bucket.
    pub(crate) fn count(&self, bucket: usize) -> u64 {
        self.0.iter().map(|histogram| histogram.counts[bucket].load(Relaxed)).sum()
    }
}

/// The latency of each kind of command.
pub type Latencies = [Latency; KINDS.len()];

/// The times of one kind of command, in all gateways.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// The name of the kind.
    pub kind: &'static str,
    /// The sum of the times.
    pub sum: Duration,
    /// The upper bound of each bucket in seconds, and the number of commands in that bucket.
    pub buckets: [(f64, u64); LATENCY_BUCKETS],
}

impl Latency {
    pub(crate) fn of<'a>(gateways: &(impl Iterator<Item = &'a Histograms> + Clone)) -> Latencies {
        std::array::from_fn(|class| {
            let histograms = || gateways.clone().map(|it| &it.0[class]);
            let bucket = |at| {
                let is_last = at == LATENCY_BUCKETS - 1;
                let bound = if is_last { f64::INFINITY } else { latency_bound_us(at) as f64 / 1e6 };
                (bound, histograms().map(|it| it.counts[at].load(Relaxed)).sum())
            };
            Self {
                kind: KINDS[class],
                sum: histograms().map(|it| Duration::from_micros(it.micros.load(Relaxed))).sum(),
                buckets: std::array::from_fn(bucket),
            }
        })
    }
}
