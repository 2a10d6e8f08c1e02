//! A cluster whose data and nodes grow under load, with no command other than starting daemons.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use haystack_wire::message::plan::Purpose;
use structopt::StructOpt;

use crate::daemons::{Daemons, partitions};
use crate::hosts::HOSTS;
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::scenario::Scenario;
use crate::traffic::{Pace, Traffic};
use crate::variants::{Variant, seconds};
use crate::{process, turns};

const GROWING: Pace = Pace { outstanding: 16, inserts: 0.8, reads: 0.5, rate: None };

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variant: Variant,
    /// Final size of keys and values in MiB; the host needs about five times as much memory
    #[structopt(long, default_value = "3072")]
    mib: u32,
    /// Value size in bytes
    #[structopt(long, default_value = "1000")]
    value: usize,
    /// Daemons that join the first three, one by one as the data grows
    #[structopt(long, default_value = "6")]
    joins: u8,
    /// Operations per second once the data is complete: half reads, half overwrites
    #[structopt(long, default_value = "2000")]
    rate: NonZeroU32,
    /// The cluster has settled when every node holds data, and then no plan runs for this many seconds
    #[structopt(long, default_value = "75", parse(try_from_str = seconds))]
    settle: Duration,
    /// Seconds during which further plans are counted, including those of --settle
    #[structopt(long, default_value = "600", parse(try_from_str = seconds))]
    quiet: Duration,
    /// Seconds to wait for each step
    #[structopt(long, default_value = "1800", parse(try_from_str = seconds))]
    timeout: Duration,
    /// Directory for the daemons' files
    #[structopt(long, default_value = "/var/tmp")]
    dir: PathBuf,
}

/// Runs the scenario and prints the tables. Fails if data is wrong or the cluster does not settle.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let daemons = Daemons::of(options.variant, HOSTS, &options.dir, over)?;
    let traffic = Traffic::start(&daemons, options.mib, options.value, b"", GROWING)?;
    let (records, steps) = (traffic.records, u64::from(options.joins) + 1);
    let mut scenario = Scenario::new(daemons, traffic, over)?;
    for step in 1..steps {
        scenario.fill(records * step / steps, options.timeout)?;
        scenario.traffic.log(&format!("started {}", scenario.daemons.join()));
    }
    scenario.fill(records, options.timeout)?;
    scenario.traffic.set_pace(Pace { rate: Some(options.rate.get()), ..GROWING });
    scenario.traffic.end_phase("Growing");

    let (grown_at, nodes) = (scenario.traffic.elapsed(), usize::from(HOSTS) + usize::from(options.joins));
    let has_settled = scenario.until(options.timeout, |scenario| {
        scenario.stored().values().filter(|megabytes| **megabytes > 0.0).count() == nodes
            && scenario.traffic.elapsed() - scenario.busy_at.max(grown_at) >= options.settle
    })?;
    let mut results = Samples::new("Result");
    let mut add = |row: &str, unit, value| results.add(row, options.variant, unit, value);
    if has_settled {
        scenario.traffic.end_phase("Settling");
        let (settled_at, plans) = (scenario.busy_at.max(grown_at), scenario.plans.len());
        scenario.wait(options.quiet.saturating_sub(scenario.traffic.elapsed() - settled_at))?;
        let quiet = (scenario.traffic.elapsed() - settled_at).as_secs();
        add("Time to settle after the last insert", Unit::Seconds, (settled_at - grown_at).as_secs_f64());
        add("Plans until then", Unit::Total, plans as f64);
        add(&format!("Plans in the following {quiet} s"), Unit::Total, (scenario.plans.len() - plans) as f64);
    }
    scenario.traffic.stop()?;
    scenario.traffic.end_phase(if has_settled { "Settled" } else { "Settling" });
    let stored = scenario.stored();
    let least = stored.values().copied().fold(f64::INFINITY, f64::min);
    let most = stored.values().copied().fold(0.0, f64::max);
    add("Bytes of the fullest node above the emptiest", Unit::Share, most / least - 1.0);
    add("Partitions", Unit::Number, partitions(&scenario.status).count() as f64);

    println!("{}; {} MiB in values of {} B", machine(), options.mib, options.value);
    print!("{}{results}{}", scenario.traffic.phases, node_table(&scenario)?);
    print_splits(&scenario)?;
    scenario.traffic.verify()?;
    if has_settled { Ok(()) } else { Err(format!("the cluster did not settle within {:?}", options.timeout)) }
}

fn node_table(scenario: &Scenario<'_>) -> Result<Samples, String> {
    let mut table = Samples::new("Node");
    for (name, megabytes) in scenario.stored() {
        table.add("Stored", name, Unit::Megabytes, megabytes);
        for (row, field) in [("Resident", "VmRSS:"), ("Resident, peak", "VmHWM:")] {
            table.add(row, name, Unit::Megabytes, process::memory(scenario.daemons.pid(name), field)?);
        }
    }
    Ok(table)
}

/// Prints when the splits were planned, and the coordinator's events that explain them.
fn print_splits(scenario: &Scenario<'_>) -> Result<(), String> {
    let splits = scenario.plans.values().filter(|(_, purpose)| *purpose == Purpose::Split);
    let times: Vec<u64> = splits.map(|(at, _)| at.as_secs()).collect();
    println!("\nsplits planned: {}, at seconds {times:?}", times.len());
    if let Some((_, addr)) = scenario.coordinator() {
        let events = scenario.daemons.ctl(&["events", "--connect", &addr.to_string()])?;
        events.lines().filter(|line| line.contains("split")).for_each(|line| println!("- {line}"));
    }
    Ok(())
}
