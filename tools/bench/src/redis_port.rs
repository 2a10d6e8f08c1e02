//! Compares the daemon's Redis port with a Redis primary that has two asynchronous replicas, using `redis-benchmark`.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::daemons::{Daemons, VALUE};
use crate::hosts::Hosts;
use crate::others::{Other, installed};
use crate::report::{Measured, machine};
use crate::turns::{self, Run};

const KEYS: u64 = 1_000_000;
/// The factor by which `redis-benchmark` runs are lengthened, because that tool has no warm-up and measures time in
/// whole milliseconds.
const TURN_FACTOR: f64 = 3.0;
/// The assumed requests per second, from which the first run's request count is computed. Later runs use the measured
/// rate.
const FIRST_RATE: f64 = 20_000.0;
/// The name and configuration of each cluster.
const CLUSTERS: [(&str, &str); 4] = [
    ("1 partition", "partitions = 1"),
    ("64 partitions", ""),
    ("durable, 1", "durable = true\npartitions = 1"),
    ("durable, 64", "durable = true"),
];
const SET: &[&str] = &["-t", "SET"];
const GET: &[&str] = &["-t", "GET"];
const SCRIPT: &[&str] = &["EVAL", "return redis.call('incr', KEYS[1])", "1", "counter:__rand_int__"];
/// Each workload's name, its command, and its numbers of connections and of pipelined requests.
const WORKLOADS: [(&str, &[&str], (usize, usize)); 7] = [
    ("SET", SET, (64, 1)),
    ("GET", GET, (64, 1)),
    ("SET", SET, (64, 16)),
    ("GET", GET, (64, 16)),
    ("SET", SET, (1, 100)),
    ("Script", SCRIPT, (64, 1)),
    ("Script", SCRIPT, (1, 100)),
];

fn benchmark<'a>(
    name: String,
    port: u16,
    command: &'a [&str],
    (clients, pipeline): (usize, usize),
) -> Run<'a> {
    let program = installed("valkey-benchmark").unwrap_or_else(|| "redis-benchmark".into());
    let rate = Cell::new(FIRST_RATE);
    Box::new(move |duration| {
        let requests = ((rate.get() * duration.as_secs_f64() * TURN_FACTOR) as usize)
            .max(1)
            .next_multiple_of(clients * pipeline);
        let arguments =
            format!("--csv -p {port} -n {requests} -c {clients} -P {pipeline} -r {KEYS} -d {VALUE}");
        let output = Command::new(&program).args(arguments.split(' ')).args(command).output();
        let output = output.map_err(|error| format!("redis-benchmark: {error}; install redis-tools"))?;
        // The line after the header is `"SET","12345.6",...`. `redis-benchmark` exits early if it gets an error reply.
        let measured = String::from_utf8_lossy(&output.stdout)
            .lines()
            .nth(1)
            .and_then(|line| line.split('"').nth(3)?.parse().ok());
        let failed = || format!("redis-benchmark {arguments}: {}", String::from_utf8_lossy(&output.stderr));
        rate.set(
            measured.filter(|rate: &f64| output.status.success() && rate.is_normal()).ok_or_else(failed)?,
        );
        let took = Duration::from_secs_f64(requests as f64 / rate.get());
        Ok(Measured { done: requests as u64, took, ..Measured::new(&name) })
    })
}

/// Measures everything and prints the table. The servers use the 15 TCP ports from `port` on.
pub(crate) fn run(dir: &Path, port: u16, duration: Duration) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    // The replicas are asynchronous, because `redis-benchmark` sends no WAIT.
    let redis = Other::RedisWait.start(Hosts::Loopback, port)?.ok_or("redis-server is not installed")?;
    let (mut servers, mut clusters) = (vec![(&*redis.version, port)], Vec::new());
    for ((name, settings), first) in CLUSTERS.into_iter().zip((port + 3..).step_by(3)) {
        clusters.push(Daemons::with_redis_ports(dir, settings, first, over)?);
        servers.push((name, first));
    }
    let names: Vec<&str> = servers.iter().map(|(name, _)| *name).collect();
    let mut table = format!("| workload | {} |\n|---|{}", names.join(" | "), "---|".repeat(names.len()));
    for (name, command, shape @ (clients, pipeline)) in WORKLOADS {
        let what = format!("{name}, `-c {clients} -P {pipeline}`");
        let runs = servers
            .iter()
            .map(|(server, port)| benchmark(format!("{server}: {what}"), *port, command, shape));
        let measured = turns::alternate(&runs.collect::<Vec<_>>(), duration, over)?;
        table += &format!("\n| {what} | {:.0}k/s |", measured[0].rate() / 1e3);
        table.extend(measured[1..].iter().map(|ours| format!(" {:.2} |", ours.rate() / measured[0].rate())));
    }
    println!("{}\n\n{table}", machine());
    Ok(())
}
