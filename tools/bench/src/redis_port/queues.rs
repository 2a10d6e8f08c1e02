//! Measures queue libraries with `tools/bench/queue`.

use std::process::Command;

use super::comparison::Comparison;
use crate::hosts::HOSTS;
use crate::samples::{Samples, Unit};
use crate::turns;

const PROGRAM: &str = "tools/bench/queue";
/// An upper bound on the bytes that a finished job leaves in a store.
const JOB_BYTES: f64 = 1000.0;

#[derive(Clone, Copy)]
pub(super) struct Workload {
    library: &'static str,
    /// The number of jobs that the worker runs at once. `bullmq` also enqueues that many at once, and `celery` one.
    concurrency: u32,
    /// The number of jobs for each second of `--duration`.
    jobs: f64,
}

pub(super) const BULLMQ: Workload = Workload { library: "bullmq", concurrency: 64, jobs: 8000.0 };

/// Every workload, with its name on the command line.
pub(super) const WORKLOADS: [(&str, Workload); 3] = [
    ("celery", Workload { library: "celery", concurrency: 8, jobs: 1000.0 }),
    ("bullmq", BULLMQ),
    ("bullmq-c1", Workload { library: "bullmq", concurrency: 1, jobs: 2000.0 }),
];

impl Workload {
    /// An upper bound on the bytes that one call of [`Self::rates`] adds to a store.
    pub(super) fn added_bytes(self, seconds: f64) -> u64 {
        (self.jobs * seconds * JOB_BYTES) as u64
    }

    /// The numbers of jobs enqueued and processed per second.
    pub(super) fn rates(self, url: &str, seconds: f64) -> Result<[f64; 2], String> {
        let jobs = (self.jobs * seconds).max(10.0);
        let arguments = format!("{} {url} {jobs:.0} {}", self.library, self.concurrency);
        let output = Command::new(PROGRAM).args(arguments.split(' ')).output();
        let output =
            output.map_err(|error| format!("{PROGRAM}: {error}; run this in the repository's root"))?;
        let line = String::from_utf8_lossy(&output.stdout);
        eprintln!("{arguments}: {}", line.trim());
        let rates: Vec<f64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        rates
            .try_into()
            .map_err(|_| format!("{PROGRAM} {arguments}: {}", String::from_utf8_lossy(&output.stderr)))
    }
}

/// Each run uses the next daemon of a cluster. The libraries start too slowly for the short turns of other workloads.
pub(super) fn run(comparison: &Comparison<'_>, workloads: &[Workload]) -> Result<Samples, String> {
    let options = comparison.options;
    let mut table = Samples::new(format!("Jobs per second, database {}", options.database));
    for workload in workloads {
        let rows = ["enqueued", "processed"]
            .map(|phase| format!("{}, concurrency {}, {phase}", workload.library, workload.concurrency));
        let rates_at = |port: u16| {
            let url = format!("redis://127.0.0.1:{port}/{}", options.database);
            let rates = workload.rates(&url, options.duration.as_secs_f64());
            turns::check(comparison.over).and(rates)
        };
        for daemon in (0..HOSTS).cycle().take(options.variants.runs.get() as usize) {
            let baselines = rates_at(options.port)?;
            for (row, baseline) in rows.iter().zip(baselines) {
                table.add(row, &comparison.redis.version, Unit::Number, baseline.round());
            }
            for cluster in &comparison.clusters {
                for ((row, baseline), rate) in
                    rows.iter().zip(baselines).zip(rates_at(cluster.port + daemon)?)
                {
                    table.add(row, cluster.variant, Unit::Ratio, rate / baseline);
                }
            }
        }
    }
    Ok(table)
}
