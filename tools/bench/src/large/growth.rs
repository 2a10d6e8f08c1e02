//! Adds two nodes to three under load, and waits until the cluster has spread its data by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client::{NodeId, Status};

use super::Options;
use super::probe::{during, ranked_ports};
use crate::Fallible;
use crate::fill::Records;
use crate::hosts::HOSTS;
use crate::process::{memory, now, pause, repeat};
use crate::samples::{Samples, Unit};
use crate::system::{Daemons, System as _, partitions};

const NODES: u16 = 5;
/// Long values fill a store quickly.
const VALUE: usize = 2000;
const LOOK_PERIOD: Duration = Duration::from_secs(1);
/// The cluster has settled if nothing has changed for this long.
const QUIET: Duration = Duration::from_secs(25);
/// The shortest observation. The coordinator splits for balance only once the membership has been stable for a minute.
const OBSERVATION_MIN: Duration = Duration::from_secs(90);

pub(super) fn measure(options: &Options, table: &mut Samples) -> Fallible<()> {
    let records = Records::of_size(u64::from(options.grow_size.get()) << 20, VALUE);
    let daemons = &mut options.start_cluster(records)?;
    let name = daemons.name();
    let mut add = |row: &str, unit, value| table.add_and_print(row, &name, unit, value);
    let (ports, _) = ranked_ports(daemons)?;
    add("Partitions before", Unit::Number, daemons.partition_sizes()?.len() as f64);
    add("Resident memory of the largest daemon before", Unit::Megabytes, daemons.resident()?);
    let (result, load) = during("Growth", &ports, records, || grow(daemons, &mut add));
    add("Failed requests", Unit::Total, load.failed as f64);
    for (row, quantile) in [("p99", 0.99), ("p99.9", 0.999), ("Longest wait", 1.0)] {
        add(row, Unit::Micros, load.percentile(quantile));
    }
    let peak = daemons.pids().into_iter().flat_map(|pid| memory(pid, "VmHWM:")).fold(0.0, f64::max);
    add("Peak resident memory of a daemon", Unit::Megabytes, peak);
    let status = daemons.status(0)?;
    let held = bytes_by_node(&status);
    let megabytes = |bytes: Option<&u64>| bytes.copied().unwrap_or_default() as f64 / 1e6;
    add("Partitions after", Unit::Number, partitions(&status).count() as f64);
    add("Nodes with data", Unit::Number, held.len() as f64);
    add("Data on the fullest of them", Unit::Megabytes, megabytes(held.values().max()));
    add("Data on the emptiest of them", Unit::Megabytes, megabytes(held.values().min()));
    result?;
    daemons.expect_records(records.keys)
}

fn grow(daemons: &mut Daemons, add: &mut impl FnMut(&str, Unit, f64)) -> Fallible<()> {
    let start = now();
    (HOSTS..NODES).for_each(|_| daemons.join());
    let mut layout = Vec::new();
    let mut changed = start;
    let mut has_spread = false;
    let result = repeat("the cluster to settle", Duration::ZERO, || {
        pause(LOOK_PERIOD);
        daemons.check()?;
        let Ok(status) = daemons.status(0) else { return Ok(false) };
        let held = bytes_by_node(&status);
        let views = Vec::from_iter(partitions(&status).map(|group| (group.group, group.view)));
        if views != layout {
            let megabytes = Vec::from_iter(held.values().map(|bytes| bytes / 1_000_000));
            eprintln!("{:.0?}: {} partitions; MB per node: {megabytes:?}", start.elapsed(), views.len());
        }
        if views != layout || !daemons.is_whole() {
            layout = views;
            changed = now();
        }
        if !has_spread && held.len() == usize::from(NODES) {
            has_spread = true;
            add("Until every node holds data", Unit::Seconds, start.elapsed().as_secs_f64());
        }
        Ok(has_spread && changed.elapsed() > QUIET && start.elapsed() > OBSERVATION_MIN)
    });
    match result {
        Ok(()) => {
            add("Until the last split or move has ended", Unit::Seconds, (changed - start).as_secs_f64())
        }
        Err(_) => add("Not settled after", Unit::Seconds, start.elapsed().as_secs_f64()),
    }
    result
}

/// The bytes of each node that holds any.
fn bytes_by_node(status: &Status) -> BTreeMap<NodeId, u64> {
    let mut held = BTreeMap::new();
    for replica in partitions(status).flat_map(|group| &group.replicas) {
        if let Some(report) = replica.report.filter(|report| report.keys > 0) {
            *held.entry(replica.node).or_default() += report.bytes;
        }
    }
    held
}
