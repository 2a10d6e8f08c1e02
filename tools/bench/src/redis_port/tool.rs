//! Runs `valkey-benchmark`, or `redis-benchmark` if only that is installed.

use std::process::Command;
use std::time::Duration;

use crate::others::installed;
use crate::report::Measured;

/// Sends `requests` requests to a port on loopback. `flags` are separated by spaces, and precede `command`.
pub(super) fn measure(
    name: &str,
    port: u16,
    requests: u64,
    flags: &str,
    command: &[&str],
) -> Result<Measured, String> {
    let program = installed("valkey-benchmark").unwrap_or_else(|| "redis-benchmark".into());
    let arguments = format!("--csv -p {port} -n {requests} {flags}");
    let output = Command::new(program).args(arguments.split(' ')).args(command).output();
    let output = output.map_err(|error| format!("redis-benchmark: {error}; install redis-tools"))?;
    // The line after the header is `"SET","12345.6",...`. `redis-benchmark` exits early if it gets an error reply.
    let rate = String::from_utf8_lossy(&output.stdout)
        .lines()
        .nth(1)
        .and_then(|line| line.split('"').nth(3)?.parse().ok())
        .filter(|rate: &f64| output.status.success() && rate.is_normal())
        .ok_or_else(|| format!("redis-benchmark {arguments}: {}", String::from_utf8_lossy(&output.stderr)))?;
    let took = Duration::from_secs_f64(requests as f64 / rate);
    Ok(Measured { done: requests, took, ..Measured::new(name) })
}
