//! Runs `valkey-benchmark`, or `redis-benchmark` if only that is installed.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use haystack_launcher::text;

use crate::Fallible;
use crate::process::installed;
use crate::report::Measured;

/// Sends `requests` requests to a server on loopback. The `arguments` are flags and a command, separated by spaces. The
/// tool replaces each `__rand_int__` with a different random number of the same length.
pub(super) fn measure(server: SocketAddr, requests: u64, arguments: &str) -> Fallible<Measured> {
    let program = installed("valkey-benchmark").unwrap_or_else(|| "redis-benchmark".into());
    let arguments = format!("--csv -p {} -n {requests} {arguments}", server.port());
    let output = Command::new(program).args(arguments.split(' ')).output();
    let output = output.map_err(|error| format!("redis-benchmark: {error}; install redis-tools"))?;
    // The line after the header is `"SET","12345.6",...`. `redis-benchmark` exits early if it gets an error reply.
    let rate = text(&output.stdout)
        .lines()
        .nth(1)
        .and_then(|line| line.split('"').nth(3)?.parse().ok())
        .filter(|rate: &f64| output.status.success() && rate.is_normal())
        .ok_or_else(|| format!("redis-benchmark {arguments}: {}", text(&output.stderr)))?;
    Ok(Measured {
        done: requests,
        took: Duration::from_secs_f64(requests as f64 / rate),
        ..Measured::new("")
    })
}
