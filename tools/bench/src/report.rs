//! Latencies and throughput of one run, and how they are printed.

use std::fmt::{self, Display};
use std::fs;
use std::time::Duration;

use hdrhistogram::Histogram;

/// The histogram's upper bound in nanoseconds: a minute.
const LONGEST: u64 = 60_000_000_000;

/// What one run measured.
#[derive(Debug)]
pub(crate) struct Measured {
    /// Operations answered.
    pub(crate) done: u64,
    /// Operations that failed or whose outcome is unknown.
    pub(crate) failed: u64,
    /// The measured duration of the run.
    pub(crate) took: Duration,
    /// Latencies in nanoseconds.
    pub(crate) latency: Histogram<u64>,
}

impl Measured {
    /// An empty run.
    pub(crate) fn new() -> Self {
        let latency = Histogram::new_with_bounds(1, LONGEST, 3).unwrap_or_else(|error| {
            unreachable!("three digits between 1 ns and a minute are a valid histogram: {error}")
        });
        Self { done: 0, failed: 0, took: Duration::ZERO, latency }
    }

    /// Records one reply.
    pub(crate) fn record(&mut self, latency: Duration) {
        self.done += 1;
        self.latency.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(LONGEST));
    }

    /// Adds the results of another measurement interval of the same run.
    pub(crate) fn add(&mut self, part: &Self) {
        self.done += part.done;
        self.failed += part.failed;
        self.took += part.took;
        // Both histograms have the same bounds, so this cannot fail.
        let _ = self.latency.add(&part.latency);
    }

    /// Operations per second.
    pub(crate) fn rate(&self) -> f64 {
        self.done as f64 / self.took.as_secs_f64().max(1e-9)
    }

    /// A percentile of the latencies, in microseconds.
    pub(crate) fn percentile(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1e3
    }
}

impl Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>10.0} op/s   p50 {:>8.1} us   p99 {:>8.1} us   p99.9 {:>8.1} us   max {:>9.1} us   failed {}",
            self.rate(),
            self.percentile(0.5),
            self.percentile(0.99),
            self.percentile(0.999),
            self.latency.max() as f64 / 1e3,
            self.failed
        )
    }
}

/// Describes this host's processor model and kernel version.
pub(crate) fn machine() -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or_default();
    let kernel = read("/proc/sys/kernel/osrelease");
    format!("{}, Linux {}", model.trim_start_matches([' ', '\t', ':']), kernel.trim())
}
