//! Measures large requests, and what they cost the clients of other keys.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use haystack_client::GroupId;
use haystack_launcher::requests::{Client, Request, Tally};
use structopt::StructOpt;

use crate::background::{End, beside, peak};
use crate::process::{family_resident, pause, until, with_libraries};
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::system::{MEMORY, Product, Setup, System};
use crate::variants::{Common, Variant, seconds, select};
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
    #[structopt(flatten)]
    common: Common,
}

impl Options {
    /// Starts Valkey and then a cluster, each only when it is needed, so that no earlier measurement has left it free memory.
    fn systems(&self) -> impl Iterator<Item = Fallible<Box<dyn System>>> {
        let valkey = (Product::Valkey { durable: false }, Setup::single(MEMORY, self.common.port));
        let cluster = (Product::Haystack(Variant::DEFAULT), Setup::new(&self.common.dir, self.common.port));
        [valkey, cluster].into_iter().map(|(product, setup)| product.start(setup))
    }
}

pub(crate) fn run(options: &Options) -> Fallible<()> {
    let mut table = Samples::new("Large requests");
    let workloads = select(&WORKLOADS, &options.workloads);
    let result = runner::compare(options.common.runs, workloads, |_, workload| workload(options, &mut table));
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
    let before = pids.iter().map(|pid| family_resident(*pid)).fold(0.0, f64::max);
    let probes = system.addresses().into_iter().map(|server| probe(server.port()));
    let ((result, others), peak) =
        peak(&pids, |pid| Ok(family_resident(*pid)), PROBE_PERIOD, || repeat(probes, PROBE_PERIOD, work))?;
    interrupt::check().and_then(|()| system.check())?;
    let after = rounds(system)?;
    let elections = elected.iter().filter(|(group, round)| after.get(*group) != Some(round)).count();
    others.report(&format!("{row}: other keys"));
    for (name, unit, value) in [
        ("growth of the largest server and its interpreters", Unit::Megabytes, peak.max(before) - before),
        ("longest wait on other keys", Unit::Micros, others.longest.as_micros() as f64),
        ("errors on other keys", Unit::Total, others.failed() as f64),
        ("groups with an election", Unit::Total, elections as f64),
    ] {
        table.add(format!("{row}: {name}"), system.name(), unit, value);
    }
    Ok(result)
}

/// A port, and the requests that a client sends to it in rotation.
type Plan = (u16, Vec<Request>);

/// Writes, reads and runs a script on a key of its own.
fn probe(port: u16) -> Plan {
    let commands = [
        format!("SET {port} 1"),
        format!("GET {port}"),
        format!("EVAL return(redis.call('incr',KEYS[1])) 1 {port}"),
    ];
    (port, commands.map(|it| Request::new(&it)).into())
}

/// Runs `work` beside clients that pause for `period` after each reply. They outlast errors and lost connections, and count them.
fn repeat<T>(
    clients: impl IntoIterator<Item = Plan>,
    period: Duration,
    work: impl FnOnce() -> T,
) -> (T, Tally) {
    let send = |(port, requests): Plan, end: &End| {
        let mut client = Client::new(port);
        for request in requests.iter().cycle().take_while(|_| end.get().is_none()) {
            client.call(request);
            pause(period);
        }
        client.tally
    };
    let (result, tallies) = beside(clients, send, work);
    let mut sum = Tally::default();
    tallies.into_iter().for_each(|tally| sum.add(tally));
    (result, sum)
}

/// Runs a step of the BullMQ program, and returns its output.
fn bullmq(step: &str, port: u16, jobs: NonZeroU32) -> Fallible<String> {
    with_libraries(&format!(
        "exec node tests/clients/apps/bullmq_backlog.js {step} redis://127.0.0.1:{port} {jobs}"
    ))
}

fn drain(options: &Options, table: &mut Samples) -> Fallible<()> {
    for &jobs in &options.jobs {
        let row = format!("BullMQ drains {jobs} jobs");
        for system in options.systems() {
            let system = &mut *system?;
            bullmq("fill", options.common.port, jobs)?;
            let millis = observe(system, table, &row, || bullmq("drain", options.common.port, jobs))??;
            let millis: f64 =
                millis.trim().parse().map_err(|_| format!("BullMQ printed `{millis}` instead of a time"))?;
            table.add(format!("{row}: time"), system.name(), Unit::Micros, millis * 1e3);
        }
    }
    Ok(())
}

/// Reports no rates, because this Valkey has neither replicas nor a disk, and the cluster's log is not warmed up.
fn values(options: &Options, table: &mut Samples) -> Fallible<()> {
    for (clients, bytes, size) in [(8, 16 << 20, "16 MiB"), (50, 100_000, "100 kB")] {
        let row = format!("{clients} clients write {size}");
        for system in options.systems() {
            let system = &mut *system?;
            let write = |n| vec![Request::new(&format!("SET value{n}")).with(1, bytes)];
            let ports = system.addresses().into_iter().map(|server| server.port()).cycle();
            let plans = Vec::from_iter(ports.zip((0..clients).map(write)));
            let wait = || until(options.duration, || false);
            let (_, writers) = observe(system, table, &row, || repeat(plans, Duration::ZERO, wait))?;
            writers.report(&row);
            table.add(format!("{row}: errors"), system.name(), Unit::Total, writers.failed() as f64);
        }
    }
    Ok(())
}
