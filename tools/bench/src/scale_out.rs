//! Measures how write throughput grows with the number of nodes, on one host that gives every daemon the same CPU quota.
//!
//! The clients pipeline their writes. A throttled daemon answers only once per period, so saturating it takes hundreds
//! of writes in flight, and one datagram per write would make the load generator the bottleneck.

use std::num::{NonZeroU8, NonZeroU16, NonZeroU32};
use std::path::PathBuf;
use std::time::Duration;

use haystack_client::{GroupStatus, Status};
use haystack_launcher::cgroup::Cgroup;
use structopt::StructOpt;

use crate::chart::{self, Panel};
use crate::load::{self, Load, Mix};
use crate::report::{Measured, machine};
use crate::runner::{self, Turn};
use crate::samples::{Ratios, Samples, Unit};
use crate::system::{Daemons, Setup, System as _, counter, partitions, thread_usage};
use crate::variants::{Partitions, Variant, seconds, select};
use crate::{Fallible, interrupt, process};

/// With random keys, a client's pipeline is divided among all leaders, so its batches shrink as the cluster grows. With a
/// hash tag per client, they keep their size.
const WORKLOADS: [(&str, (&str, Mix)); 2] = [
    ("random", ("PUT, random keys", Mix::Plain(0, 1, 0))),
    ("tagged", ("PUT, one hash tag per client", Mix::Tagged)),
];
/// The data grows with the cluster, so that a node of a large cluster has no advantage in the CPU caches.
const KEYS_PER_NODE: u64 = 10_000;
/// The length of the warm-ups and of the measurement without a quota.
const SHORT_RUN: Duration = Duration::from_secs(1);
/// The time that a new cluster gets to hand every partition to its preferred leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(90);
/// The time that a cluster with `auto` gets to split under load, and then to move its partitions.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(300);
/// How often that load pauses to count the partitions.
const SPREAD_RUN: Duration = Duration::from_secs(10);
const THROUGHPUT: &str = "Throughput";

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Cluster sizes, from 3 to 64; ratios refer to the first
    #[structopt(long, default_value = "3,6,9,12,15", use_delimiter = true)]
    nodes: Vec<u16>,
    /// Use this many partitions per node instead of `auto`, which gives three nodes a single leader, and needs over a
    /// minute of load to spread over more
    #[structopt(long)]
    partitions_per_node: Option<NonZeroU8>,
    /// Workloads to measure [default: all]
    #[structopt(long, use_delimiter = true, possible_values = &WORKLOADS.map(|(name, _)| name))]
    workloads: Vec<String>,
    /// CPU quota of each daemon, in percent of a core
    #[structopt(long, default_value = "4")]
    quota: f64,
    /// Clients per node
    #[structopt(long, default_value = "1")]
    clients: NonZeroU8,
    /// Writes in flight per client
    #[structopt(long, default_value = "1024")]
    outstanding: NonZeroU16,
    /// Seconds per measurement
    #[structopt(long, default_value = "4", parse(try_from_str = seconds))]
    duration: Duration,
    /// Repetitions, each with new clusters; the tables show medians
    #[structopt(long, default_value = "1")]
    runs: NonZeroU32,
    /// Directory of the cgroup in which to create the daemons' cgroups [default: the root cgroup]
    #[structopt(long)]
    cgroup: Option<PathBuf>,
    /// Also write the throughput as an SVG bar chart to this file
    #[structopt(long)]
    chart: Option<PathBuf>,
}

/// The order of the fields ends the daemons before their cgroups are removed.
struct Cluster {
    daemons: Daemons,
    cgroups: Vec<Cgroup>,
}

/// The results of one period of load. CPU use is in cores.
struct Interval {
    measured: Measured,
    /// Writes per second of the busiest thread's CPU time: the throughput if every thread had its own core.
    projected: f64,
    busiest_cpu: f64,
    daemons_cpu: f64,
    generator_cpu: f64,
    /// The share of time in which the generator waited for a core. The generator is saturated if this share and its CPU
    /// use add up to nearly 1.
    generator_waiting: f64,
    /// Writes that the replicas applied per datagram that they received.
    batch: f64,
    elections: u64,
    partitions: usize,
}

/// Measures every cluster size, and prints one table per workload.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    if !options.nodes.iter().all(|nodes| (3..=64).contains(nodes)) || !(1.0..=100.0).contains(&options.quota)
    {
        return Err("--nodes must be from 3 to 64, and --quota from 1 to 100".into());
    }
    let workloads = select(&WORKLOADS, &options.workloads);
    let share = options.quota / 100.0;
    let mut tables =
        Vec::from_iter(workloads.iter().map(|(title, _)| Samples::comparing(title, Ratios::Below)));
    runner::compare(options.runs, &options.nodes, |_, &nodes| {
        let cluster = Cluster::start(nodes, options)?;
        let clients =
            (usize::from(nodes) * usize::from(options.clients.get()), options.outstanding.get().into());
        let start_load = |(title, mix)| {
            let name = format!("{nodes} nodes: {title}");
            let puts = Load::puts(&name, cluster.daemons.client(), clients, KEYS_PER_NODE * u64::from(nodes));
            load::in_turns(Load { mix, ..puts })
        };
        if options.partitions_per_node.is_none() && nodes > 3 {
            cluster.spread(&mut start_load(WORKLOADS[0].1)?, share)?;
        }
        cluster.await_leaders();
        for (&workload, table) in workloads.iter().zip(&mut tables) {
            let run = &mut start_load(workload)?;
            let free = cluster.measure(run, None, SHORT_RUN)?;
            let limited = cluster.measure(run, Some(share), options.duration)?;
            interrupt::check()?;
            eprintln!("{}", limited.measured.line());
            record(table, nodes, share, [&free, &limited]);
        }
        Ok(())
    })?;
    let Options { quota, clients, outstanding, .. } = options;
    println!("{}; per node {quota} % of a core and {clients} clients x {outstanding} pipelined", machine());
    tables.iter().for_each(|table| print!("{table}"));
    let panels = workloads
        .iter()
        .zip(&tables)
        .map(|((title, _), table)| Panel { title, bars: table.medians(THROUGHPUT) });
    Ok(options.chart.as_ref().map_or(Ok(()), |file| chart::write(file, &panels.collect::<Vec<_>>()))?)
}

/// Adds one cluster's results to its column.
fn record(table: &mut Samples, nodes: u16, share: f64, [free, limited]: [&Interval; 2]) {
    let column = format!("{nodes} nodes");
    table.compare(THROUGHPUT, &column, Unit::Rate, limited.measured.rate());
    table.compare("Projection to a core per node", &column, Unit::Rate, limited.projected);
    table.compare("Projection from a run without quota", &column, Unit::Rate, free.projected);
    let mut add = |row: &str, unit, value| table.add(row, &column, unit, value);
    add("Partitions", Unit::Number, limited.partitions as f64);
    add("p99", Unit::Micros, limited.measured.percentile(0.99));
    add("Quota used, busiest thread", Unit::Share, limited.busiest_cpu / share);
    add("Quota used, mean", Unit::Share, limited.daemons_cpu / share / f64::from(nodes));
    add("Load generator, share of a core", Unit::Share, limited.generator_cpu);
    add("Load generator, waiting for a core", Unit::Share, limited.generator_waiting);
    add("Writes per received datagram", Unit::Number, limited.batch);
    add("Writes per received datagram, without quota", Unit::Number, free.batch);
    add("Elections", Unit::Total, limited.elections as f64);
    add("Failed operations", Unit::Total, (free.measured.failed + limited.measured.failed) as f64);
}

impl Cluster {
    fn start(nodes: u16, options: &Options) -> Fallible<Self> {
        let parent = options.cgroup.as_deref();
        let cgroups = (0..nodes).map(|node| Cgroup::for_cpu(parent, node)).collect::<Result<Vec<_>, _>>()?;
        let count = options.partitions_per_node.map(|each| u32::from(each.get()) * u32::from(nodes));
        let partitions = count.map_or(Partitions::Auto, Partitions::Count);
        let setup = Setup { servers: nodes, ..Setup::new(std::env::temp_dir(), None) };
        let daemons = Daemons::start(Variant { partitions, durable: false, binaries: None }, setup)?;
        cgroups.iter().zip(daemons.pids()).try_for_each(|(cgroup, process)| cgroup.add(process))?;
        Ok(Self { daemons, cgroups })
    }

    fn limit(&self, share: Option<f64>) -> Fallible<()> {
        Ok(self.cgroups.iter().try_for_each(|cgroup| cgroup.limit_cpu(share))?)
    }

    /// Keeps the only leader busy until the cluster has split by itself, and waits for the partitions to move.
    fn spread(&self, run: &mut Turn<'_>, share: f64) -> Fallible<()> {
        let mut observe = self.daemons.observer()?;
        let nodes = self.cgroups.len();
        let mut count = 1;
        let mut elapsed = Duration::ZERO;
        self.limit(Some(share))?;
        while count < nodes && elapsed < SPREAD_TIMEOUT {
            run(SPREAD_RUN)?;
            interrupt::check()?;
            count = partitions(&observe()?[0]).count();
            elapsed += SPREAD_RUN;
        }
        self.limit(None)?;
        eprintln!("{nodes} nodes: {count} partitions after {elapsed:?} of load");
        self.daemons
            .ctl(&["rebalance", "--wait", "--timeout", &SPREAD_TIMEOUT.as_secs().to_string()])
            .map(drop)
    }

    fn await_leaders(&self) {
        let is_preferred = |group: &GroupStatus| {
            group.leader.map(|ballot| ballot.node) == group.replicas.first().map(|first| first.node)
        };
        let is_ready = || {
            interrupt::is_requested()
                || self.daemons.status(0).is_ok_and(|status| partitions(&status).all(is_preferred))
        };
        if !process::until(LEADER_TIMEOUT, is_ready) {
            eprintln!("measuring although some partitions do not have their preferred leader");
        }
    }

    /// Warms up and measures, with each daemon limited to `share` of a core.
    fn measure(&self, run: &mut Turn<'_>, share: Option<f64>, duration: Duration) -> Fallible<Interval> {
        let generator_time = || process::processor_time(std::process::id());
        let mut observe = self.daemons.observer()?;
        let initial = observe()?;
        self.limit(share)?;
        let warm_up = run(SHORT_RUN)?;
        let before = observe()?;
        let ((mut measured, waited, elapsed, generator), used) = thread_usage(&self.daemons, || {
            let generator = generator_time()?;
            let begin = process::now();
            let waited = process::run_queue_time();
            let measured = run(duration)?;
            let waited = process::run_queue_time().saturating_sub(waited);
            Ok((measured, waited, begin.elapsed(), generator_time()?.saturating_sub(generator)))
        })?;
        self.limit(None)?;
        let after = observe()?;
        let increase = |since: &[Status], name| counter(&after, name).saturating_sub(counter(since, name));
        // The CPU times include the ramp-up and the draining of the load, which `measured` leaves out. The daemons'
        // counters cover the same period as the CPU times.
        let applied = increase(&before, "store.writes") as f64;
        let busiest = used.iter().copied().max().unwrap_or_default();
        measured.failed += warm_up.failed;
        Ok(Interval {
            measured,
            projected: applied / f64::from(after[0].degree) / busiest.as_secs_f64(),
            busiest_cpu: busiest.div_duration_f64(elapsed),
            daemons_cpu: used.iter().sum::<Duration>().div_duration_f64(elapsed),
            generator_cpu: generator.div_duration_f64(elapsed),
            generator_waiting: waited.div_duration_f64(elapsed),
            batch: applied / increase(&before, "link.datagrams_in") as f64,
            elections: increase(&initial, "broadcast.elected"),
            partitions: partitions(&after[0]).count(),
        })
    }
}
