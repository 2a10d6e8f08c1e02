//! Measures how write throughput grows with the number of nodes, on one host that gives every daemon the same CPU quota.
//!
//! The clients pipeline their writes. A throttled daemon answers only once per period, so saturating it takes hundreds
//! of writes in flight, and one datagram per write would make the load generator the bottleneck.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use haystack_launcher::cgroup::Cgroup;
use haystack_launcher::{has_preferred_leaders, json};
use structopt::StructOpt;

use crate::keys::{Choice, VALUE};
use crate::load::{Load, Mix};
use crate::report::{Measured, machine};
use crate::runner::{self, Turn};
use crate::samples::{Ratios, Samples, Unit};
use crate::system::{Daemons, Setup, System as _, counter, partitions, thread_usage};
use crate::variants::{Variant, seconds};
use crate::{Fallible, chart, interrupt, process};

/// With random keys, a client's pipeline is divided among all leaders, so its batches shrink as the cluster grows. With a
/// hash tag per client, they keep their size.
const WORKLOADS: [(&str, Mix); 2] =
    [("PUT, random keys", Mix::Plain(0, 1, 0)), ("PUT, one hash tag per client", Mix::Tagged)];
/// The writes in flight of each client. There are as many clients as nodes.
const OUTSTANDING: usize = 1024;
/// The CPU quota of each daemon, as a share of a core.
const QUOTA: f64 = 0.04;
/// The data grows with the cluster, so that a node of a large cluster has no advantage in the CPU caches.
const KEYS_PER_NODE: u64 = 10_000;
const WARM_UP: Duration = Duration::from_secs(1);
/// The time that a new cluster gets to hand every partition to its preferred leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(90);
/// The time that a cluster with `auto` gets to split under load.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(300);
/// How often that load pauses to count the partitions.
const SPREAD_RUN: Duration = Duration::from_secs(10);
const THROUGHPUT: &str = "Throughput";

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Cluster sizes, from 3 to 64; ratios refer to the first
    #[structopt(long, default_value = "3,6,9,12,15", use_delimiter = true)]
    nodes: Vec<u16>,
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

/// The results of one period of load.
struct Interval {
    measured: Measured,
    /// The title and the share of each kind of CPU use.
    usage: [(&'static str, f64); 4],
    elections: u64,
    partitions: usize,
}

/// Measures every cluster size, and prints one table per workload.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    if !options.nodes.iter().all(|nodes| (3..=64).contains(nodes)) {
        return Err("--nodes must be from 3 to 64".into());
    }
    let mut tables = WORKLOADS.map(|(title, _)| Samples::comparing(title, Ratios::Below));
    runner::compare(options.runs, &options.nodes, |_, &nodes| {
        let cluster = Cluster::start(nodes, options)?;
        // Three nodes have a single leader. More need over a minute of load until each leads a partition.
        if nodes > 3 {
            cluster.spread()?;
        }
        cluster.await_leaders();
        for ((title, mix), table) in WORKLOADS.into_iter().zip(&mut tables) {
            let limited = cluster.measure(&mut cluster.load(mix)?, options.duration)?;
            interrupt::check()?;
            eprintln!("{nodes} nodes: {title} {}", limited.measured);
            record(table, nodes, &limited);
        }
        Ok(())
    })?;
    println!("{}; per node {} % of a core and 1 client x {OUTSTANDING} pipelined", machine(), QUOTA * 100.0);
    tables.iter().for_each(|table| print!("{table}"));
    Ok(options.chart.as_ref().map_or(Ok(()), |file| chart::write(file, &tables, THROUGHPUT))?)
}

/// Adds one cluster's results to its column.
fn record(table: &mut Samples, nodes: u16, limited: &Interval) {
    let column = format!("{nodes} nodes");
    table.compare(THROUGHPUT, &column, Unit::Rate, limited.measured.rate());
    let mut add = |row: &str, unit, value| table.add(row, &column, unit, value);
    add("Partitions", Unit::Number, limited.partitions as f64);
    add("p99", Unit::Micros, limited.measured.percentile(0.99));
    limited.usage.into_iter().for_each(|(row, share)| add(row, Unit::Share, share));
    add("Elections", Unit::Total, limited.elections as f64);
    add("Failed operations", Unit::Total, limited.measured.failed as f64);
}

impl Cluster {
    fn start(nodes: u16, options: &Options) -> Fallible<Self> {
        let parent = options.cgroup.as_deref();
        let cgroups = (0..nodes).map(|node| Cgroup::for_cpu(parent, node)).collect::<Result<Vec<_>, _>>()?;
        let setup = Setup { servers: nodes, ..Setup::new(std::env::temp_dir(), None) };
        let daemons = Daemons::start(Variant { durable: false, ..Variant::DEFAULT }, setup)?;
        cgroups.iter().zip(daemons.pids()).try_for_each(|(cgroup, process)| cgroup.add(process))?;
        Ok(Self { daemons, cgroups })
    }

    fn load(&self, mix: Mix) -> Fallible<Turn<'static>> {
        let connections = self.cgroups.len();
        let keys = KEYS_PER_NODE * connections as u64;
        Load { connections, outstanding: OUTSTANDING, value: VALUE, keys, choice: Choice::Uniform, mix }
            .in_turns(&self.daemons.client())
    }

    fn limit(&self, share: Option<f64>) -> Fallible<()> {
        Ok(self.cgroups.iter().try_for_each(|cgroup| cgroup.limit_cpu(share))?)
    }

    /// Keeps the only leader busy until the cluster has split by itself, and waits for the partitions to move.
    fn spread(&self) -> Fallible<()> {
        let mut run = self.load(WORKLOADS[0].1)?;
        let mut observe = self.daemons.observer()?;
        let nodes = self.cgroups.len();
        let mut count = 1;
        let mut elapsed = Duration::ZERO;
        self.limit(Some(QUOTA))?;
        while count < nodes && elapsed < SPREAD_TIMEOUT {
            run(SPREAD_RUN)?;
            interrupt::check()?;
            count = partitions(&observe()?[0]).count();
            elapsed += SPREAD_RUN;
        }
        self.limit(None)?;
        eprintln!("{nodes} nodes: {count} partitions after {elapsed:?} of load");
        self.daemons.ctl(&["rebalance", "--wait"]).map(drop)
    }

    fn await_leaders(&self) {
        let is_ready =
            || self.daemons.ctl(&["--json", "partitions"]).is_ok_and(|it| has_preferred_leaders(&json(&it)));
        if !process::until(LEADER_TIMEOUT, is_ready) {
            eprintln!("measuring although some partitions do not have their preferred leader");
        }
    }

    /// Warms up and measures, with each daemon limited to its quota.
    fn measure(&self, run: &mut Turn<'_>, duration: Duration) -> Fallible<Interval> {
        let generator_time = || process::processor_time(std::process::id());
        let mut observe = self.daemons.observer()?;
        let initial = observe()?;
        self.limit(Some(QUOTA))?;
        let warm_up = run(WARM_UP)?;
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
        let busiest = used.iter().copied().max().unwrap_or_default();
        let usage = [
            ("Quota used, busiest thread", busiest.div_f64(QUOTA)),
            ("Quota used, mean", used.iter().sum::<Duration>().div_f64(QUOTA * self.cgroups.len() as f64)),
            // The generator is saturated if these two shares add up to nearly 1.
            ("Load generator, share of a core", generator),
            ("Load generator, waiting for a core", waited),
        ];
        measured.failed += warm_up.failed;
        Ok(Interval {
            measured,
            usage: usage.map(|(row, time)| (row, time.div_duration_f64(elapsed))),
            elections: counter(&after, "broadcast.elected")
                .saturating_sub(counter(&initial, "broadcast.elected")),
            partitions: partitions(&after[0]).count(),
        })
    }
}
