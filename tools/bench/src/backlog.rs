//! Measures large requests, and what they cost the clients of other keys.

mod costs;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use haystack_launcher::cgroup::Cgroup;
use haystack_launcher::requests::{Client, Request, Tally};
use structopt::StructOpt;

use crate::daemons::Daemons;
use crate::hosts::HOSTS;
use crate::others::{Other, Running};
use crate::process::{family_resident, now, pause};
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::turns;
use crate::variants::{Partitions, Variant, seconds, select};

const VARIANT: Variant = Variant { partitions: Partitions::Auto, durable: true, binaries: None };
const VALUE_BYTES: usize = 16 << 20;
/// The memory of each daemon in the `limits` workload.
const DAEMON_BYTES: u64 = 1 << 30;
/// The pause between the requests of a client on other keys, and between samples of memory.
const PROBE_PERIOD: Duration = Duration::from_millis(5);
/// How long a new cluster may take to report all its leaders.
const LEADERS_PATIENCE: Duration = Duration::from_secs(5);

type Workload = fn(&Options, &AtomicBool, &mut Samples) -> Result<(), String>;
const WORKLOADS: [(&str, Workload); 5] = [
    ("drain", drain),
    ("values", values),
    ("limits", limits),
    ("strings", costs::strings),
    ("streams", costs::streams),
];

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Workloads to measure [default: all]; `limits` needs the right to create cgroups
    #[structopt(long, use_delimiter = true, possible_values = &WORKLOADS.map(|(name, _)| name))]
    workloads: Vec<String>,
    /// Numbers of BullMQ jobs to drain
    #[structopt(long, default_value = "10000,100000", use_delimiter = true)]
    jobs: Vec<NonZeroU32>,
    /// Number of pending entries in the stream of `streams`
    #[structopt(long, default_value = "1000000")]
    entries: NonZeroU32,
    /// Seconds for which the clients of `values` and `limits` send requests
    #[structopt(long, default_value = "10", parse(try_from_str = seconds))]
    duration: Duration,
    /// Repetitions of each measurement; the table shows medians
    #[structopt(long, default_value = "1")]
    runs: NonZeroU32,
    /// Directory on the disk to measure; needs up to 10 GB
    #[structopt(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// First of three TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Parent of the daemons' cgroups [default: the current one under cgroup v1, and the root under v2]
    #[structopt(long)]
    cgroup: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<(), String> {
    let over = turns::catch_signals()?;
    let mut table = Samples::new("Large requests");
    let mut workloads = (0..options.runs.get()).flat_map(|_| select(&WORKLOADS, &options.workloads));
    let result = workloads.try_for_each(|workload| workload(options, &over, &mut table));
    print!("{}\n{table}", machine());
    result
}

/// A server that has just started, so that no earlier measurement has left it free memory.
enum System {
    Redis(Running),
    Cluster(Box<Daemons>),
}

impl System {
    fn start(options: &Options, is_cluster: bool, over: &AtomicBool) -> Result<Self, String> {
        if is_cluster {
            let daemons = Daemons::with_redis_ports(VARIANT, &options.dir, "", options.port, over)?;
            return Ok(Self::Cluster(Box::new(daemons)));
        }
        Ok(Self::Redis(Other::Redis.start(options.port)?.ok_or("redis-server is not installed")?))
    }

    fn name(&self) -> String {
        if let Self::Redis(redis) = self { redis.version.clone() } else { VARIANT.to_string() }
    }

    fn pids(&self) -> Vec<u32> {
        match self {
            Self::Redis(redis) => redis.processes.iter().map(|process| process.0.id()).collect(),
            Self::Cluster(daemons) => daemons.pids(),
        }
    }

    /// The round in which each group's leader was elected.
    fn rounds(&mut self) -> Result<BTreeMap<String, Option<u64>>, String> {
        let Self::Cluster(daemons) = self else { return Ok(BTreeMap::new()) };
        daemons.check()?;
        let groups = daemons.observer()?()?.swap_remove(0).groups;
        Ok(groups
            .iter()
            .map(|group| (group.group.to_string(), group.leader.map(|ballot| ballot.n)))
            .collect())
    }

    /// Runs `work` beside one client of other keys on each server, and records what it has cost. It fails if a daemon ends.
    fn observe<T>(
        &mut self,
        (options, table, row): (&Options, &mut Samples, &str),
        work: impl FnOnce() -> Result<T, String>,
    ) -> Result<T, String> {
        // The status of a cluster that has just started may lack leaders, whose appearance is no election.
        let mut rounds = self.rounds()?;
        let end = now() + LEADERS_PATIENCE;
        while rounds.values().any(Option::is_none) && now() < end {
            pause(PROBE_PERIOD);
            rounds = self.rounds()?;
        }
        let pids = self.pids();
        let is_done = &AtomicBool::new(false);
        let resident = || pids.iter().map(|pid| family_resident(*pid)).fold(0.0, f64::max);
        let before = resident();
        let mut others = Tally::default();
        let (result, peak) = thread::scope(|scope| {
            let ports = (options.port..).take(pids.len());
            let probes: Vec<_> = ports.map(|port| scope.spawn(move || probe(port, is_done))).collect();
            let sampler = scope.spawn(|| {
                let samples = std::iter::repeat_with(|| (pause(PROBE_PERIOD), resident()).1);
                samples.take_while(|_| !is_done.load(Ordering::Relaxed)).fold(before, f64::max)
            });
            let result = work();
            is_done.store(true, Ordering::Relaxed);
            probes.into_iter().flat_map(thread::ScopedJoinHandle::join).for_each(|tally| others.add(tally));
            (result, sampler.join().unwrap_or(f64::NAN))
        });
        let after = self.rounds()?;
        let elections = rounds.iter().filter(|(group, round)| after.get(*group) != Some(round)).count();
        others.report(&format!("{row}: other keys"));
        for (name, unit, value) in [
            ("growth of the largest server and its interpreters", Unit::Megabytes, peak - before),
            ("longest wait on other keys", Unit::Micros, others.longest.as_micros() as f64),
            ("errors on other keys", Unit::Total, others.failed() as f64),
            ("groups with an election", Unit::Total, elections as f64),
        ] {
            table.add(format!("{row}: {name}"), self.name(), unit, value);
        }
        result
    }
}

/// Writes, reads and runs a script on a key of its own, until `is_done`.
fn probe(port: u16, is_done: &AtomicBool) -> Tally {
    let commands = [
        format!("SET {port} 1"),
        format!("GET {port}"),
        format!("EVAL return(redis.call('incr',KEYS[1])) 1 {port}"),
    ];
    let mut client = Client::new(port);
    for request in
        commands.map(|it| Request::new(&it)).iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed))
    {
        client.call(request);
        pause(PROBE_PERIOD);
    }
    client.tally
}

/// Lets `count` clients repeat each request, on all servers in turn. Returns a tally for each request.
fn repeat(
    options: &Options,
    over: &AtomicBool,
    servers: usize,
    count: usize,
    requests: &[Request],
) -> Vec<Tally> {
    let end = now() + options.duration;
    let mut ports = (options.port..).take(servers).cycle();
    thread::scope(|scope| {
        let mut start = |request| {
            let mut client = Client::new(ports.next().unwrap_or(options.port));
            scope.spawn(move || {
                while now() < end && turns::check(over).is_ok() {
                    client.call(request);
                }
                client.tally
            })
        };
        let clients: Vec<Vec<_>> =
            requests.iter().map(|it| (0..count).map(|_| start(it)).collect()).collect();
        let sum = |clients: Vec<thread::ScopedJoinHandle<'_, Tally>>| {
            let mut sum = Tally::default();
            clients.into_iter().flat_map(thread::ScopedJoinHandle::join).for_each(|tally| sum.add(tally));
            sum
        };
        clients.into_iter().map(sum).collect()
    })
}

/// Runs a step of the BullMQ program, and returns its output.
fn bullmq(step: &str, port: u16, jobs: NonZeroU32) -> Result<String, String> {
    let program = "node tests/clients/apps/bullmq_backlog.js";
    let line = format!(". tests/clients/setup.sh >&2; exec {program} {step} redis://127.0.0.1:{port} {jobs}");
    let output =
        Command::new("bash").args(["-ec", &line]).output().map_err(|error| format!("bash: {error}"))?;
    if !output.status.success() {
        return Err(format!(
            "{program} {step}, in the repository's root: {}",
            String::from_utf8_lossy(&output.stderr)
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn drain(options: &Options, over: &AtomicBool, table: &mut Samples) -> Result<(), String> {
    for (&jobs, is_cluster) in options.jobs.iter().flat_map(|jobs| [(jobs, false), (jobs, true)]) {
        let mut system = System::start(options, is_cluster, over)?;
        let row = format!("BullMQ drains {jobs} jobs");
        bullmq("fill", options.port, jobs)?;
        let millis = system.observe((options, table, &row), || bullmq("drain", options.port, jobs))?;
        let millis: f64 =
            millis.parse().map_err(|_| format!("BullMQ printed `{millis}` instead of a time"))?;
        table.add(format!("{row}: time"), system.name(), Unit::Micros, millis * 1e3);
        turns::check(over)?;
    }
    Ok(())
}

/// Reports no rates, because this Redis has neither replicas nor a disk, and the cluster's log is not warmed up.
fn values(options: &Options, over: &AtomicBool, table: &mut Samples) -> Result<(), String> {
    for (clients, bytes, size) in [(8, VALUE_BYTES, "16 MiB"), (50, 100_000, "100 kB")] {
        let row = format!("{clients} clients write {size}");
        let requests: Vec<_> =
            (0..clients).map(|n| Request::new(&format!("SET value{n}")).with(1, bytes)).collect();
        for is_cluster in [false, true] {
            let mut system = System::start(options, is_cluster, over)?;
            let servers = system.pids().len();
            let mut sum = Tally::default();
            let tallies = system
                .observe((options, table, &row), || Ok(repeat(options, over, servers, 1, &requests)))?;
            tallies.into_iter().for_each(|tally| sum.add(tally));
            sum.report(&row);
            table.add(format!("{row}: errors"), system.name(), Unit::Total, sum.failed() as f64);
            turns::check(over)?;
        }
    }
    Ok(())
}

/// Ten clients send each of five requests at the limits, and of five beyond them.
fn limits(options: &Options, over: &AtomicBool, table: &mut Samples) -> Result<(), String> {
    let caps = (0..HOSTS).map(|number| Cgroup::with_memory(options.cgroup.as_deref(), number, DAEMON_BYTES));
    let caps = caps.collect::<Result<Vec<_>, _>>()?;
    let mut daemons = Daemons::with_redis_ports(VARIANT, &options.dir, "", options.port, over)?;
    daemons.restart_wrapped(caps.iter().map(Cgroup::wrapper), over)?;
    let mut client = Client::new(options.port);
    let list = Request::new("RPUSH list").with(1_000_000, 8);
    for request in
        [&list, &list, &Request::new("RPUSH list last"), &Request::new("SET value").with(1, VALUE_BYTES)]
    {
        client.call(request);
    }
    if client.tally.failed() > 0 {
        client.tally.report("loading the data");
        return Err("cannot load the data".to_owned());
    }
    // These commands write nothing, or replace earlier data, so that the store never fills up.
    let values = |count| Request::new(&format!("MGET{}", " value".repeat(count)));
    let (names, requests): (Vec<_>, Vec<_>) = [
        ("at: SET of 16 MiB", Request::new("SET replaced").with(1, VALUE_BYTES)),
        ("at: SADD of 1,000,000", Request::new("SADD set").with(1_000_000, 8)),
        ("at: SADD of 128 MiB", Request::new("SADD long").with(8, VALUE_BYTES)),
        ("at: LRANGE of 2,000,000", Request::new("LRANGE list 0 -2")),
        ("at: MGET of 256 MiB", values(16)),
        ("beyond: SET of 17 MiB", Request::new("SET replaced").with(1, VALUE_BYTES + (1 << 20))),
        ("beyond: DEL of 3,000,000", Request::new("DEL").with(3_000_000, 8)),
        ("beyond: SADD of 160 MiB", Request::new("SADD long").with(10, VALUE_BYTES)),
        ("beyond: LRANGE of 2,000,001", Request::new("LRANGE list 0 -1")),
        ("beyond: MGET of 512 MiB", values(32)),
    ]
    .into_iter()
    .unzip();
    let mut system = System::Cluster(Box::new(daemons));
    let row = "100 clients, 1 GiB per daemon";
    let tallies =
        system.observe((options, table, row), || Ok(repeat(options, over, HOSTS.into(), 10, &requests)))?;
    for (name, tally) in names.into_iter().zip(tallies) {
        tally.report(name);
        table.add(format!("Limits, {name}: succeeded"), system.name(), Unit::Total, tally.succeeded as f64);
        table.add(format!("Limits, {name}: failed"), system.name(), Unit::Total, tally.failed() as f64);
    }
    turns::check(over)
}
