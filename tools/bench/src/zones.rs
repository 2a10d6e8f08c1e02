//! Measures the Redis port on one hot key or queue, with servers and clients in three zones.

mod layout;
mod libraries;

use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use structopt::StructOpt;

use crate::closed_loop::{Length, Load, Outcome};
use crate::fill::Fill;
use crate::hosts::{self, Delays, HOSTS, Hosts};
use crate::report::machine;
use crate::samples::{Ratios, Samples, Unit};
use crate::system::System;
use crate::variants::seconds;
use crate::workloads::{self, Clients, Driver, Workload};
use crate::{Fallible, process, runner};
use layout::Layout;
use libraries::Libraries;

const SYNC: Duration = Duration::from_millis(1);
const ROUND_TRIP: Duration = Duration::from_millis(1);
const FAR_ROUND_TRIP: Duration = Duration::from_millis(40);
const DEFAULT_WORKLOADS: &str = "get,near-get,far-get,set,incr,hset,zadd,zpopmin,xadd,group,own-group,rq-multi,watch,\
    rate-limit,dependent-reads,brpop,pipeline,shared-multi,bullmq";

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Systems to measure; ratios refer to the first. Each is `valkey`, or a number of partitions or `auto` on three
    /// daemons. Append `x1` or `x6` for one or six. Append `-near` to have all clients in one preferred zone, or `-far`
    /// to also have the third zone 40 ms away. Append `-leases` for read leases, `:CLASSES` for keyspace notifications,
    /// `:CLASSES+` to subscribe to them too, and `@DIR` for another haystackd
    #[structopt(long, default_value = "valkey,auto,6x6", use_delimiter = true)]
    systems: Vec<Layout>,
    /// Workloads to measure
    #[structopt(long, default_value = DEFAULT_WORKLOADS, use_delimiter = true, possible_values = &workloads::names())]
    workloads: Vec<String>,
    #[structopt(flatten)]
    fill: Fill,
    /// Clients in all zones together, unless a workload has only one; or callers of a library
    #[structopt(long, default_value = "48")]
    clients: NonZeroU16,
    /// Seconds per measurement; a library takes twice as long
    #[structopt(long, default_value = "1", parse(try_from_str = seconds))]
    duration: Duration,
    /// Repetitions of each measurement; the tables show medians
    #[structopt(long, default_value = "3")]
    runs: NonZeroU32,
}

/// Prints the tables. Fails afterwards if any operation failed.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    let Options { duration, runs, fill, clients, .. } = *options;
    let workloads = workloads::named(&options.workloads);
    // The zones cannot reach a package registry.
    if workloads.iter().any(|workload| workload.driver.is_library()) && !hosts::is_unshared() {
        process::with_libraries("true")?;
    }
    let layouts = || options.systems.iter().zip(0..);
    let far_ports = layouts().flat_map(|(layout, index)| layout.far_ports(index)).collect();
    let delays = Delays { near: ROUND_TRIP / 2, far: FAR_ROUND_TRIP / 2, far_ports };
    Hosts::create_zones(delays, SYNC)?;
    let limit_mib = fill.limit_mib(workloads.iter().map(|it| it.added_bytes(duration * runs.get())).sum());
    let mut columns = Vec::new();
    for (layout, index) in layouts() {
        columns.push((layout, layout.start(index, fill, limit_mib)?));
    }

    let mut libraries = Libraries::default();
    let mut errors = 0;
    let mut rates = Samples::comparing("Operations per second", Ratios::Beside);
    let mut costs = Samples::new("Servers' processor time per operation");
    let mut latencies = Samples::new("Latency of one client");
    let mut medians = Samples::new("Median latency");
    for workload in workloads {
        let workers = workload.worker.map(|_| format!(", {clients} workers"));
        let row = workload.name.clone() + &workers.unwrap_or_default();
        let mut backlogs = vec![0; columns.len()];
        runner::compare(runs, columns.iter().enumerate(), |run, (index, (layout, system))| {
            let name = &layout.name;
            let measured =
                measure(options, (layout, &**system), workload, run, &mut backlogs[index], &mut libraries);
            // A measurement that cannot be completed counts as one error.
            let outcome = measured.inspect_err(|error| eprintln!("{error}"));
            let outcome = outcome.unwrap_or(Outcome { errors: 1, ..Outcome::default() });
            eprintln!("{name}: {row}: {:.0}/s, {} errors", outcome.rate, outcome.errors);
            errors += outcome.errors;
            rates.compare(&row, name, Unit::Whole, outcome.rate);
            rates.add(&row, format!("{name}: errors"), Unit::Total, outcome.errors as f64);
            if workload.clients != Clients::All && !workload.driver.is_library() {
                latencies.add(&row, name, Unit::Micros, 1e6 / outcome.rate);
            }
            if layout.sites.is_some() {
                medians.add(&row, name, Unit::Micros, outcome.median.as_secs_f64() * 1e6);
            }
            if workload.worker.is_some() || workload.driver.is_library() {
                costs.add(&row, name, Unit::Micros, outcome.cost.as_secs_f64() * 1e6);
            }
            Ok(())
        })?;
    }
    println!(
        "{}; {clients} clients, round trip {ROUND_TRIP:?}, sync {SYNC:?}; filled with {} keys\n{rates}{latencies}{medians}{costs}",
        machine(),
        fill.records().keys
    );
    for (layout, system) in &columns {
        println!("{}: {}", layout.name, layout.describe(&**system)?);
    }
    Outcome { errors, ..Outcome::default() }.without_errors().map(drop)
}

/// Measures one cell once. The first client's zone changes with the run.
fn measure(
    options: &Options,
    (layout, system): (&Layout, &dyn System),
    workload: &Workload,
    run: u32,
    backlog: &mut u64,
    libraries: &mut Libraries,
) -> Fallible<Outcome> {
    let mut measure_from = |zone: usize| {
        let places =
            if layout.sites.is_some() { vec![0] } else { Vec::from_iter(zone..zone + usize::from(HOSTS)) };
        let clients = options.clients.get();
        let load = Load { system, workload, clients, places, awaits_replica: layout.is_valkey() };
        load.with_backlog(backlog, |backlog| match workload.driver {
            Driver::BullMq => libraries.bullmq(&load, backlog, options.duration),
            Driver::SharedConnection => libraries.shared_connection(&load, options.duration),
            _ => load.run(Length::Time(options.duration)),
        })
    };
    if matches!(workload.clients, Clients::All | Clients::One) {
        return measure_from(run as usize);
    }
    let mut outcomes = (0..HOSTS.into()).map(measure_from).collect::<Fallible<Vec<_>>>()?;
    let errors = outcomes.iter().map(|outcome| outcome.errors).sum();
    outcomes.sort_by(|a, b| b.rate.total_cmp(&a.rate));
    let chosen = if workload.clients == Clients::Nearest { 0 } else { outcomes.len() - 1 };
    Ok(Outcome { errors, ..outcomes.swap_remove(chosen) })
}
