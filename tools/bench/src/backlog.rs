//! Measures large requests, and what they cost the clients of other keys.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use haystack_client::GroupId;
use haystack_launcher::requests::{Client, Request, Tally};
use haystack_launcher::text;
use structopt::StructOpt;

use crate::process::{family_resident, now, pause, until};
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::system::{MEMORY, Product, Setup, System};
use crate::variants::{Variant, seconds, select};
use crate::{Fallible, interrupt, runner};

/// The pause between the requests of a client on other keys, and between samples of memory.
const PROBE_PERIOD: Duration = Duration::from_millis(5);
/// How long a new cluster may take to report all its leaders.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(5);

type Workload = fn(&Options, &mut Samples) -> Fallible<()>;
const WORKLOADS: [(&str, Workload); 2] = [("drain", drain), ("values", values)];

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Workloads to measure [default: both]
    #[structopt(long, use_delimiter = true, possible_values = &WORKLOADS.map(|(name, _)| name))]
    workloads: Vec<String>,
    /// Numbers of BullMQ jobs to drain
    #[structopt(long, default_value = "10000,100000", use_delimiter = true)]
    jobs: Vec<NonZeroU32>,
    /// Seconds for which the clients of `values` send requests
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
}

impl Options {
    /// Starts Valkey and then a cluster, each only when it is needed, so that no earlier measurement has left it free memory.
    fn systems(&self) -> impl Iterator<Item = Fallible<Box<dyn System>>> {
        let valkey = (Product::Valkey { durable: false }, Setup::single(MEMORY, self.port));
        let cluster = (Product::Haystack(Variant::DEFAULT), Setup::new(&self.dir, self.port));
        [valkey, cluster].into_iter().map(|(product, setup)| product.start(setup))
    }
}

pub(crate) fn run(options: &Options) -> Fallible<()> {
    let mut table = Samples::new("Large requests");
    let workloads = select(&WORKLOADS, &options.workloads);
    let result = runner::compare(options.runs, workloads, |_, workload| workload(options, &mut table));
    print!("{}\n{table}", machine());
    result
}

/// The round in which each group's leader was elected.
fn rounds(system: &dyn System) -> Fallible<BTreeMap<GroupId, Option<u64>>> {
    let groups = system.statuses()?.into_iter().take(1).flat_map(|status| status.groups);
    Ok(groups.map(|group| (group.group, group.leader.map(|ballot| ballot.n))).collect())
}

/// Runs `work` beside one client of other keys on each server, and records what it has cost. It fails if a server ends.
fn observe<T>(
    system: &mut dyn System,
    table: &mut Samples,
    row: &str,
    work: impl FnOnce() -> T,
) -> Fallible<T> {
    // The status of a cluster that has just started may lack leaders, whose appearance is no election.
    until(LEADERS_TIMEOUT, || rounds(system).is_ok_and(|rounds| rounds.values().all(Option::is_some)));
    let elected = rounds(system)?;
    let pids = system.pids();
    let is_done = &AtomicBool::new(false);
    let resident = || pids.iter().map(|pid| family_resident(*pid)).fold(0.0, f64::max);
    let before = resident();
    let (result, others, peak) = thread::scope(|scope| {
        let spawn = |server: SocketAddr| scope.spawn(move || probe(server.port(), is_done));
        let probes = system.addresses().into_iter().map(spawn).collect();
        let sampler = scope.spawn(|| {
            let samples = std::iter::repeat_with(|| (pause(PROBE_PERIOD), resident()).1);
            samples.take_while(|_| !is_done.load(Ordering::Relaxed)).fold(before, f64::max)
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        (result, sum(probes), sampler.join().unwrap_or(f64::NAN))
    });
    interrupt::check().and_then(|()| system.check())?;
    let after = rounds(system)?;
    let elections = elected.iter().filter(|(group, round)| after.get(*group) != Some(round)).count();
    others.report(&format!("{row}: other keys"));
    for (name, unit, value) in [
        ("growth of the largest server and its interpreters", Unit::Megabytes, peak - before),
        ("longest wait on other keys", Unit::Micros, others.longest.as_micros() as f64),
        ("errors on other keys", Unit::Total, others.failed() as f64),
        ("groups with an election", Unit::Total, elections as f64),
    ] {
        table.add(format!("{row}: {name}"), system.name(), unit, value);
    }
    Ok(result)
}

/// Waits for the clients, and adds up their outcomes.
fn sum(clients: Vec<thread::ScopedJoinHandle<'_, Tally>>) -> Tally {
    let mut sum = Tally::default();
    clients.into_iter().flat_map(thread::ScopedJoinHandle::join).for_each(|tally| sum.add(tally));
    sum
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

/// Lets a client repeat each request, on all servers in turn. It outlasts errors and lost connections, and counts them.
fn repeat(servers: &[SocketAddr], requests: &[Request], duration: Duration) -> Tally {
    let end = now() + duration;
    thread::scope(|scope| {
        let start = |(request, server): (_, &SocketAddr)| {
            let mut client = Client::new(server.port());
            scope.spawn(move || {
                while now() < end && !interrupt::is_requested() {
                    client.call(request);
                }
                client.tally
            })
        };
        sum(requests.iter().zip(servers.iter().cycle()).map(start).collect())
    })
}

/// Runs a step of the BullMQ program, and returns its output.
fn bullmq(step: &str, port: u16, jobs: NonZeroU32) -> Fallible<String> {
    let program = "node tests/clients/apps/bullmq_backlog.js";
    let line = format!(". tests/clients/setup.sh >&2; exec {program} {step} redis://127.0.0.1:{port} {jobs}");
    let output =
        Command::new("bash").args(["-ec", &line]).output().map_err(|error| format!("bash: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} {step}, in the repository's root: {}", text(&output.stderr)).into());
    }
    Ok(text(&output.stdout).trim().to_owned())
}

fn drain(options: &Options, table: &mut Samples) -> Fallible<()> {
    for &jobs in &options.jobs {
        let row = format!("BullMQ drains {jobs} jobs");
        for system in options.systems() {
            let system = &mut *system?;
            bullmq("fill", options.port, jobs)?;
            let millis = observe(system, table, &row, || bullmq("drain", options.port, jobs))??;
            let millis: f64 =
                millis.parse().map_err(|_| format!("BullMQ printed `{millis}` instead of a time"))?;
            table.add(format!("{row}: time"), system.name(), Unit::Micros, millis * 1e3);
        }
    }
    Ok(())
}

/// Reports no rates, because this Valkey has neither replicas nor a disk, and the cluster's log is not warmed up.
fn values(options: &Options, table: &mut Samples) -> Fallible<()> {
    for (clients, bytes, size) in [(8, 16 << 20, "16 MiB"), (50, 100_000, "100 kB")] {
        let row = format!("{clients} clients write {size}");
        let requests =
            Vec::from_iter((0..clients).map(|n| Request::new(&format!("SET value{n}")).with(1, bytes)));
        for system in options.systems() {
            let system = &mut *system?;
            let servers = system.addresses();
            let writers = observe(system, table, &row, || repeat(&servers, &requests, options.duration))?;
            writers.report(&row);
            table.add(format!("{row}: errors"), system.name(), Unit::Total, writers.failed() as f64);
        }
    }
    Ok(())
}
