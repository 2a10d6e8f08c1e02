//! Runs `valkey-benchmark`, or `redis-benchmark` if only that is installed.

use std::net::SocketAddr;
use std::time::Duration;

use crate::Fallible;
use crate::process::{installed, run};
use crate::report::Measured;

/// Sends `requests` requests to a server on loopback. The `arguments` are flags and a command, separated by spaces. The
/// tool replaces each `__rand_int__` with a different random number of the same length.
pub(super) fn measure(server: SocketAddr, requests: u64, arguments: &str) -> Fallible<Measured> {
    let program = installed("valkey-benchmark").map_or("redis-benchmark", |_| "valkey-benchmark");
    let command = format!("{program} --csv -p {} -n {requests} {arguments}", server.port());
    // It fails if it gets an error reply. Otherwise the line after the header is `"SET","12345.6",...`.
    let output = run(&Vec::from_iter(command.split(' ')), "", "install redis-tools")?;
    let rate = output.lines().nth(1).and_then(|line| line.split('"').nth(3)?.parse::<f64>().ok());
    let rate = rate.filter(|rate| rate.is_normal()).ok_or_else(|| format!("{command} printed no rate"))?;
    Ok(Measured { done: requests, took: Duration::from_secs_f64(requests as f64 / rate), ..Measured::new() })
}
