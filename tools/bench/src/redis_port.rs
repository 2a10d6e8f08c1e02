//! Compares the daemon's Redis port with Redis itself, using `redis-benchmark`.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::daemons::{Daemons, VALUE};
use crate::hosts::Hosts;
use crate::keys::Choice;
use crate::others::{Operation, Other, Shape, load_redis_port};
use crate::report::{Measured, machine};
use crate::turns::{self, Run, WARM_UP};

const KEYS: u64 = 1_000_000;
const CLIENTS: usize = 64;
const PIPELINE: usize = 16;
/// The factor by which `redis-benchmark` runs are lengthened, because that tool has no warm-up and measures time in
/// whole milliseconds.
const TURN_FACTOR: f64 = 3.0;
/// The assumed requests per second, from which the first run's request count is computed. Later runs use the measured
/// rate.
const FIRST_RATE: f64 = 20_000.0;
/// The SET throughput ratios to print, each as the column of our memory-mode result, the column of the Redis result,
/// and a label.
const RATIOS: [(usize, usize, &str); 3] = [
    (0, 2, "unreplicated Redis"),
    (3, 4, "Redis with `WAIT 1`, both by our generator"),
    (0, 4, "Redis with `WAIT 1`, ours by `redis-benchmark`"),
];

fn benchmark<'a>(name: String, port: u16, command: &'a str, pipeline: usize) -> Run<'a> {
    let rate = Cell::new(FIRST_RATE);
    Box::new(move |duration| {
        let requests = ((rate.get() * duration.as_secs_f64() * TURN_FACTOR) as usize)
            .max(1)
            .next_multiple_of(CLIENTS * pipeline);
        let arguments = format!(
            "--csv -p {port} -t {command} -n {requests} -c {CLIENTS} -P {pipeline} -r {KEYS} -d {VALUE}"
        );
        let output = Command::new("redis-benchmark").args(arguments.split(' ')).output();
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

/// Returns a run that sends SETs with our own load generator, since `redis-benchmark` cannot send WAIT.
fn sets<'a>(outstanding: usize, load: impl Fn(&Shape) -> Result<Measured, String> + 'a) -> Run<'a> {
    Box::new(move |duration| {
        load(&Shape {
            connections: CLIENTS,
            outstanding,
            operation: Operation::Put,
            reads: 0,
            value: VALUE,
            keys: KEYS,
            choice: Choice::Uniform,
            operations: u64::MAX,
            duration,
            warm_up: WARM_UP,
        })
    })
}

/// Measures everything and prints the table. The servers use the ten TCP ports from `port` on.
pub(crate) fn run(dir: &Path, port: u16, duration: Duration) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let ports = [("memory", port + 4), ("durable", port + 7), ("Redis", port)];
    let _memory = Daemons::with_redis_ports(dir, false, ports[0].1, over)?;
    let _durable = Daemons::with_redis_ports(dir, true, ports[1].1, over)?;
    let start = |other: Other, port| {
        other.start(Hosts::Loopback, port)?.ok_or_else(|| "redis-server is not installed".to_owned())
    };
    let (redis, waiting) = (start(Other::Redis, port)?, start(Other::RedisWait, port + 1)?);
    let mut rows = Vec::new();
    for (command, pipeline) in [("SET", 1), ("GET", 1), ("SET", PIPELINE), ("GET", PIPELINE)] {
        let what = if pipeline == 1 { command.to_owned() } else { format!("{command}, -P {pipeline}") };
        let mut runs = Vec::from(
            ports.map(|(name, port)| benchmark(format!("{name}: {what}"), port, command, pipeline)),
        );
        if command == "SET" {
            runs.push(sets(pipeline, |shape| {
                load_redis_port("memory: own generator", ports[0].1, shape, over)
            }));
            runs.push(sets(pipeline, |shape| waiting.load(&what, shape, over)));
        }
        rows.push((what.clone(), turns::alternate(&runs, duration, over)?));
    }
    println!("{}; {}\n", machine(), redis.version);
    println!(
        "| workload | memory | durable | Redis, unreplicated | memory, our generator | Redis, `WAIT 1`, our generator |\n\
         |---|---|---|---|---|---|"
    );
    for (what, row) in &rows {
        let cell = |at| {
            row.get(at)
                .map_or(String::new(), |measured: &Measured| format!("{:.1}k/s", measured.rate() / 1e3))
        };
        println!("| {what} | {} |", [0, 1, 2, 3, 4].map(cell).join(" | "));
    }
    println!("\n| SET in memory mode, to | measured |\n|---|---|");
    for (ours, theirs, other) in RATIOS {
        println!("| {other} | {:.2} |", rows[0].1[ours].rate() / rows[0].1[theirs].rate());
    }
    Ok(())
}
