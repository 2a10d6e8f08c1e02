//! Measures processor time, which depends much less than a rate on a host's other load and on its number of cores.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::{Options, queues, tool};
use crate::daemons::{Daemons, VALUE};
use crate::hosts::{HOSTS, Hosts};
use crate::others::Other;
use crate::process::{family, thread_times};
use crate::samples::{Samples, Unit};
use crate::turns;
use crate::variants::Variant;

pub(super) const NAME: &str = "costs";
/// The commands of one measurement, for each second of `--duration`.
const COMMANDS_PER_S: f64 = 20_000.0;
const FLAGS: &str = "-c 64 -r 100000";
const THREADS: u16 = 4;

/// The processor time of some work, in seconds.
#[derive(Default)]
struct Cost {
    total: f64,
    busiest_thread: f64,
}

/// The servers of one system.
struct Servers {
    pids: Vec<u32>,
    ports: Vec<u16>,
}

impl Servers {
    fn of(daemons: &Daemons, first_port: u16) -> Self {
        Self { pids: daemons.pids(), ports: (first_port..first_port + HOSTS).collect() }
    }

    /// The time of each thread, including those of the interpreters.
    fn times(&self) -> BTreeMap<PathBuf, Duration> {
        self.pids.iter().flat_map(|pid| family(*pid)).flat_map(thread_times).flatten().collect()
    }

    /// The mean cost of the work over the ports that clients may use.
    fn cost(&self, work: impl Fn(u16) -> Result<(), String>) -> Result<Cost, String> {
        let mut cost = Cost::default();
        for port in &self.ports {
            let before = self.times();
            work(*port)?;
            let used = |(thread, time): (PathBuf, Duration)| {
                let earlier = before.get(&thread).copied().unwrap_or_default();
                time.saturating_sub(earlier).as_secs_f64() / self.ports.len() as f64
            };
            let times: Vec<f64> = self.times().into_iter().map(used).collect();
            cost.total += times.iter().sum::<f64>();
            cost.busiest_thread += times.into_iter().fold(0.0, f64::max);
        }
        Ok(cost)
    }
}

/// A variant with one thread for the Redis port, and with several.
struct Pair {
    variant: Variant,
    one: Servers,
    several: Servers,
}

/// Measures every selected variant, one storage mode at a time.
pub(super) fn run(options: &Options, over: &AtomicBool) -> Result<Samples, String> {
    let mut table = Samples::new("Processor time of all servers");
    for variants in options.variants.all().chunk_by(|a, b| a.durable == b.durable) {
        compare(options, variants, over, &mut table)?;
    }
    Ok(table)
}

fn compare(
    options: &Options,
    selected: &[Variant],
    over: &AtomicBool,
    table: &mut Samples,
) -> Result<(), String> {
    let Options { port, variants, duration, .. } = options;
    let redis = Other::Replicated.start_in(Hosts::Loopback, &variants.dir, *port, selected[0].durable)?;
    let redis = redis.ok_or("redis-server is not installed")?;
    let theirs = Servers { pids: redis.processes.iter().map(|it| it.0.id()).collect(), ports: vec![*port] };
    let mut clusters = Vec::new();
    let mut start = |variant: Variant, threads: u16| {
        let first_port = port + HOSTS * (1 + clusters.len() as u16);
        let settings = format!("resp_threads = {threads}\n");
        let daemons = Daemons::with_redis_ports(variant, &variants.dir, &settings, first_port, over)?;
        let servers = Servers::of(&daemons, first_port);
        clusters.push(daemons);
        Ok::<_, String>(servers)
    };
    let mut pairs = Vec::new();
    for &variant in selected {
        pairs.push(Pair { variant, one: start(variant, 1)?, several: start(variant, THREADS)? });
    }

    let commands = (COMMANDS_PER_S * duration.as_secs_f64()).max(1000.0) as u64;
    let value = "v".repeat(VALUE);
    let cost = |servers: &Servers, words: &[&str]| {
        turns::check(over)?;
        servers.cost(|port| tool::measure(NAME, port, commands, FLAGS, words).map(drop))
    };
    let jobs = |servers: &Servers| {
        let url = |port| format!("redis://127.0.0.1:{port}/{}", options.database);
        servers.cost(|port| queues::BULLMQ.rates(&url(port), duration.as_secs_f64() / 2.0).map(drop))
    };
    // The variants take turns within each row, so that they meet the same load on the host.
    let mut add = |row: String, ratio: &dyn Fn(&Pair) -> Result<f64, String>| {
        pairs.iter().try_for_each(|pair| ratio(pair).map(|it| table.add(&row, pair.variant, Unit::Ratio, it)))
    };
    for _ in 0..variants.runs.get() {
        let separate = ["HSET", "hash:__rand_int__", "field", &value];
        add(format!("HSET on separate keys, to {}", redis.version), &|pair| {
            Ok(cost(&pair.one, &separate)?.total / cost(&theirs, &separate)?.total)
        })?;
        add(format!("A BullMQ job, to {}", redis.version), &|pair| {
            Ok(jobs(&pair.one)?.total / jobs(&theirs)?.total)
        })?;
        let hot = ["HSET", "hot", "__rand_int__", &value];
        add(format!("HSET on one key with {THREADS} threads, to one thread"), &|pair| {
            Ok(cost(&pair.several, &hot)?.total / cost(&pair.one, &hot)?.total)
        })?;
        for words in [&["SET", "key:__rand_int__", &value][..], &["GET", "key:__rand_int__"]] {
            add(
                format!("{} with {THREADS} threads: the busiest thread, to one thread", words[0]),
                &|pair| {
                    Ok(cost(&pair.several, words)?.busiest_thread / cost(&pair.one, words)?.busiest_thread)
                },
            )?;
        }
    }
    Ok(())
}
