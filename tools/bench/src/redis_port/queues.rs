//! Runs BullMQ with `tools/bench/queue`.

use std::net::SocketAddr;
use std::time::Duration;

use super::CLIENTS;
use crate::{Fallible, process};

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
pub(super) fn rates(server: SocketAddr, duration: Duration) -> Fallible<[f64; 2]> {
    let command = format!("{PROGRAM} bullmq redis://{server}/0 {} {CLIENTS}", jobs(duration));
    let line = process::run(&Vec::from_iter(command.split(' ')), "", "run this in the repository's root")?;
    eprintln!("{command}: {}", line.trim());
    let rates: Vec<f64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    Ok(rates.try_into().map_err(|_| format!("{command} did not print two rates"))?)
}
