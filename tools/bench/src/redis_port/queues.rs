//! Runs BullMQ with `tools/bench/queue`.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use haystack_launcher::text;

use super::CLIENTS;
use crate::Fallible;

const PROGRAM: &str = "tools/bench/queue";
/// An upper bound on the bytes that a finished job leaves in a store.
const JOB_BYTES: u64 = 1000;
const JOBS_PER_S: f64 = 8000.0;

/// The number of jobs that stand for a measurement of this length.
fn jobs(duration: Duration) -> u64 {
    (JOBS_PER_S * duration.as_secs_f64()).max(10.0).round() as u64
}

/// An upper bound on the bytes that one call of [`rates`] adds to a store.
pub(super) fn added_bytes(duration: Duration) -> u64 {
    jobs(duration) * JOB_BYTES
}

/// The numbers of jobs enqueued and processed per second.
pub(super) fn rates(server: SocketAddr, database: u8, duration: Duration) -> Fallible<[f64; 2]> {
    let arguments = format!("bullmq redis://{server}/{database} {} {CLIENTS}", jobs(duration));
    let output = Command::new(PROGRAM).args(arguments.split(' ')).output();
    let output = output.map_err(|error| format!("{PROGRAM}: {error}; run this in the repository's root"))?;
    let line = text(&output.stdout);
    eprintln!("{arguments}: {}", line.trim());
    let rates: Vec<f64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    Ok(rates.try_into().map_err(|_| format!("{PROGRAM} {arguments}: {}", text(&output.stderr)))?)
}
