//! Measures the Redis port on one hot key or queue, with servers and clients in three zones.

mod bullmq;
mod clients;
mod systems;
mod workloads;

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use structopt::StructOpt;

use crate::fill::Fill;
use crate::hosts::{self, Delays, HOSTS, Hosts};
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::turns;
use crate::variants::{seconds, select};
use bullmq::BullMq;
use clients::{Load, Outcome};
use systems::{Layout, System};
use workloads::{WORKLOADS, Workload};

/// Any error, since all of them are only printed.
type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

const FAR_ROUND_TRIP: Duration = Duration::from_millis(40);
/// The first backlog per client, for workloads that consume one.
const BACKLOG_MIN: u64 = 20;
/// The bytes per second of `--duration` for which a workload that adds data gets room.
const ADDED_BYTES_PER_S: f64 = 4e6;

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Systems to measure; ratios refer to the first. Each is `valkey`, or a number of partitions or `auto` on three
    /// daemons. Append `x1` or `x6` for one or six, or `x3+3` for three that become six under the load. Append
    /// `-near` to have all clients in one preferred zone, or `-far` to also have the third zone 40 ms away. Append
    /// `-leases` for read leases, `:CLASSES` for keyspace notifications, `:CLASSES+` to subscribe to them too, and `@DIR` for other binaries
    #[structopt(long, default_value = "valkey,auto,6x6", use_delimiter = true)]
    systems: Vec<Layout>,
    /// Workloads to measure [default: all]
    #[structopt(long, use_delimiter = true, possible_values = &WORKLOADS.map(|(name, _)| name))]
    workloads: Vec<String>,
    #[structopt(flatten)]
    fill: Fill,
    /// Clients in all zones together; `pipeline`, `near-get` and `far-get` always have one
    #[structopt(long, default_value = "48")]
    clients: NonZeroU16,
    /// Numbers of blocked workers with which to measure `brpop` [default: as many as clients]
    #[structopt(long, use_delimiter = true)]
    workers: Vec<NonZeroU16>,
    /// Round trip between zones, in milliseconds
    #[structopt(long, default_value = "1", parse(try_from_str = milliseconds))]
    round_trip: Duration,
    /// Duration of a sync, in milliseconds
    #[structopt(long, default_value = "1", parse(try_from_str = milliseconds))]
    sync: Duration,
    /// Run the daemons in memory mode
    #[structopt(long)]
    in_memory: bool,
    /// Seconds per measurement; `bullmq` takes twice as long
    #[structopt(long, default_value = "1", parse(try_from_str = seconds))]
    duration: Duration,
    /// Seconds for which a growing cluster runs the workloads before it is measured
    #[structopt(long, default_value = "60", parse(try_from_str = seconds))]
    growth: Duration,
    /// Repetitions of each measurement; the tables show medians
    #[structopt(long, default_value = "3")]
    runs: NonZeroU16,
    /// Directory with haystackd and haystackctl [default: that of this program]
    #[structopt(long)]
    binaries: Option<PathBuf>,
}

fn milliseconds(text: &str) -> Result<Duration, &'static str> {
    let millis = text.parse::<f64>().ok().filter(|millis| (0.0..=1000.0).contains(millis));
    millis.map(|millis| Duration::from_secs_f64(millis / 1e3)).ok_or("expected 0 to 1000 milliseconds")
}

/// Prints the tables. Fails afterwards if any operation failed.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
pub(crate) fn run(options: &Options) -> Fallible<()> {
    let Options { clients, round_trip, sync, .. } = *options;
    let rows = rows(options);
    let has_bullmq = rows.iter().any(|row| row.workload == Workload::BullMq);
    // The zones cannot reach a package registry.
    if has_bullmq && !hosts::is_unshared() {
        bullmq::install()?;
    }
    let far_ports =
        options.systems.iter().zip(0..).flat_map(|(layout, index)| layout.far_ports(index)).collect();
    Hosts::create_zones(Delays { near: round_trip / 2, far: FAR_ROUND_TRIP / 2, far_ports }, sync)?;
    haystack_launcher::process::raise_open_file_limit();
    let over = &*turns::catch_signals()?;
    let mut bench = Bench { options, bullmq: BullMq::default(), backlogs: BTreeMap::new(), errors: 0 };
    let mut rates = Samples::new("Operations per second");
    let mut costs = Samples::new("Servers' processor time per job");
    let mut latencies = Samples::new("Latency of one client");
    let mut medians = Samples::new("Median latency");
    let limit_mib = options.fill.limit_mib(added_bytes(options, &rows));
    let mut systems = Vec::new();
    for (layout, index) in options.systems.iter().zip(0..) {
        let mut system = System::start(layout, index, options, limit_mib)?;
        system.fill(has_bullmq, over)?;
        if layout.grows {
            system.grow()?;
            let end = Instant::now() + options.growth;
            let mut errors = 0;
            for row in rows.iter().cycle().take_while(|_| Instant::now() < end) {
                turns::check(over)?;
                errors += bench.measure(&system, row, 0).errors;
            }
            println!("{}: {errors} errors while growing", layout.name);
        }
        systems.push(system);
    }
    for row in &rows {
        for run in 0..options.runs.get() {
            let mut baseline = None;
            for system in &systems {
                turns::check(over)?;
                let name = &system.layout.name;
                let outcome = bench.measure(system, row, run);
                rates.add(&row.title, name, Unit::Number, outcome.rate.round());
                match baseline {
                    Some(baseline) => {
                        rates.add(&row.title, format!("{name}: ratio"), Unit::Ratio, outcome.rate / baseline)
                    }
                    None => baseline = Some(outcome.rate),
                }
                rates.add(&row.title, format!("{name}: errors"), Unit::Total, outcome.errors as f64);
                if row.has_one_client() {
                    latencies.add(&row.title, name, Unit::Micros, 1e6 / outcome.rate);
                }
                if system.layout.sites.is_some() {
                    medians.add(&row.title, name, Unit::Micros, outcome.median.as_secs_f64() * 1e6);
                }
                if row.workers > 0 {
                    costs.add(&row.title, name, Unit::Micros, outcome.cost.as_secs_f64() * 1e6);
                }
            }
        }
    }
    println!(
        "{}; {clients} clients, round trip {round_trip:?}, sync {sync:?}; filled with {} keys\n{rates}{latencies}{medians}{costs}",
        machine(),
        options.fill.records().keys
    );
    for system in &systems {
        println!("{}: {}", system.layout.name, system.describe()?);
    }
    if bench.errors > 0 { Err(format!("{} errors; see above", bench.errors).into()) } else { Ok(()) }
}

struct Row {
    title: String,
    workload: Workload,
    /// The number of connections that wait for jobs.
    workers: u16,
}

impl Row {
    const fn has_one_client(&self) -> bool {
        matches!(self.workload, Workload::Pipeline | Workload::NearGet | Workload::FarGet)
    }
}

fn rows(options: &Options) -> Vec<Row> {
    let counts = if options.workers.is_empty() { &[options.clients][..] } else { &options.workers };
    let mut rows = Vec::new();
    for (name, workload) in select(&WORKLOADS.map(|named| (named.0, named)), &options.workloads) {
        if workload == Workload::Brpop {
            rows.extend(counts.iter().map(|count| Row {
                title: format!("{name}, {count} workers"),
                workload,
                workers: count.get(),
            }));
        } else {
            rows.push(Row { title: name.to_owned(), workload, workers: 0 });
        }
    }
    rows
}

/// An estimate of the bytes that the rows add to a store.
fn added_bytes(options: &Options, rows: &[Row]) -> u64 {
    let adding = rows.iter().filter(|row| row.workload.adds_data()).count() as u32;
    let mut time = options.duration * adding * options.runs.get().into();
    if options.systems.iter().any(|layout| layout.grows) {
        time += options.growth;
    }
    (time.as_secs_f64() * ADDED_BYTES_PER_S) as u64
}

struct Bench<'a> {
    options: &'a Options,
    bullmq: BullMq,
    /// The backlog that should last for one measurement, by system and workload.
    backlogs: BTreeMap<(String, Workload), u64>,
    errors: u64,
}

impl Bench<'_> {
    /// A measurement that cannot be completed counts as one error.
    fn measure(&mut self, system: &System<'_>, row: &Row, run: u16) -> Outcome {
        let mut outcome = Outcome::default();
        if let Err(error) = self.try_measure(system, row, run, &mut outcome) {
            outcome.rate = 0.0;
            outcome.fail(error);
        }
        eprintln!("{}: {}: {:.0}/s, {} errors", system.layout.name, row.title, outcome.rate, outcome.errors);
        self.errors += outcome.errors;
        outcome
    }

    /// Repeats the measurement with a larger backlog until some of it is left, since empty pops are cheap.
    fn try_measure(
        &mut self,
        system: &System<'_>,
        row: &Row,
        run: u16,
        outcome: &mut Outcome,
    ) -> Fallible<()> {
        let &Row { workload, workers, .. } = row;
        let duration = self.options.duration;
        let clients = if row.has_one_client() { 1 } else { self.options.clients.get() };
        let load = Load { system, workload, clients, workers, first_zone: run, duration };
        if matches!(workload, Workload::NearGet | Workload::FarGet) {
            workload.prepare(|zone| system.connect(zone, workload), clients, 0)?;
            let rate = |first_zone| Load { first_zone, ..load }.run(outcome).map(|()| outcome.rate);
            let rates = (0..HOSTS).map(rate).collect::<Fallible<Vec<f64>>>()?;
            let choose = if workload == Workload::NearGet { f64::max } else { f64::min };
            outcome.rate = rates.into_iter().reduce(choose).unwrap_or_default();
            return Ok(());
        }
        let least = BACKLOG_MIN * u64::from(clients);
        let backlog = self.backlogs.entry((system.layout.name.clone(), workload)).or_insert(least);
        loop {
            workload.prepare(|zone| system.connect(zone, workload), clients, *backlog)?;
            if workload == Workload::BullMq {
                self.bullmq.run(&load, *backlog, outcome)?;
            } else {
                load.run(outcome)?;
            }
            match workload.backlog(&mut system.connect(0, workload)?)? {
                Some(0) => *backlog *= 3,
                _ => return Ok(()),
            }
        }
    }
}
