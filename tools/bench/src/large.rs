//! Failover and repair of a partition that cannot split, because all its keys share a hash tag, under saturating writes.

use std::num::NonZeroU8;
use std::path::PathBuf;
use std::time::Duration;

use haystack_client::{GroupStatus, NodeId, Status};
use haystack_wire::slot::slot_of;
use structopt::StructOpt;

use crate::daemons::{Daemons, counter, partitions};
use crate::hosts::HOSTS;
use crate::report::machine;
use crate::samples::{Samples, Unit};
use crate::scenario::Scenario;
use crate::traffic::{Pace, Traffic};
use crate::variants::{Variant, seconds};
use crate::{process, turns};

const TAG: &[u8] = b"{bench}";
const SATURATING: Pace = Pace { outstanding: 64, inserts: 1.0, reads: 0.0, rate: None };

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variant: Variant,
    /// Size of keys and values in MiB; the host needs about five times as much memory
    #[structopt(long, default_value = "2048")]
    mib: u32,
    /// Value size in bytes
    #[structopt(long, default_value = "1000")]
    value: usize,
    /// How often the leader is killed and rebuilt
    #[structopt(long, default_value = "1")]
    runs: NonZeroU8,
    /// Seconds of load before each kill, after it, and at the end
    #[structopt(long, default_value = "3", parse(try_from_str = seconds))]
    duration: Duration,
    /// Seconds to wait for each step
    #[structopt(long, default_value = "600", parse(try_from_str = seconds))]
    timeout: Duration,
    /// Directory for the daemons' files
    #[structopt(long, default_value = "/var/tmp")]
    dir: PathBuf,
}

/// Runs the scenario and prints the tables. Fails if data is wrong or a replica is not rebuilt.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let daemons = Daemons::of(options.variant, HOSTS, &options.dir, over)?;
    let traffic = Traffic::start(&daemons, options.mib, options.value, TAG, SATURATING)?;
    let mut scenario = Scenario::new(daemons, traffic, over)?;
    scenario.fill(scenario.traffic.records, options.timeout)?;
    scenario.traffic.end_phase("Filling");
    let rebuilt = (1..=options.runs.get())
        .try_fold(String::new(), |_, run| replace_leader(&mut scenario, run, options));
    let rebuilt = rebuilt.and_then(|name| scenario.wait(options.duration).map(|()| name));
    scenario.traffic.stop()?;
    scenario.traffic.end_phase(if rebuilt.is_ok() { "Rebuilt" } else { "Unfinished" });
    println!("{}; {}; {} MiB in values of {} B", machine(), options.variant, options.mib, options.value);
    print!("{}", scenario.traffic.phases);

    let rebuilt = rebuilt?;
    // The leader serves the reads, so the rebuilt replica has to lead for its copy to be verified.
    let group = partition(&scenario.status).ok_or("the status lacks the partition")?.group;
    scenario.daemons.ctl(&["transfer-leader", &group.to_string(), &rebuilt])?;
    if !scenario.until(options.timeout, |scenario| {
        leader(&scenario.status).is_some_and(|(_, name)| name == rebuilt)
    })? {
        return Err(format!("{rebuilt} did not become the leader within {:?}", options.timeout));
    }
    scenario.traffic.verify()?;
    let mut table = Samples::new("Node");
    for status in scenario.daemons.observer()?()? {
        let peak = process::memory(scenario.daemons.pid(&status.name), "VmHWM:")?;
        table.add("Resident, peak", &status.name, Unit::Megabytes, peak);
        let diverged = counter(std::slice::from_ref(&status), "node.replicas_diverged");
        table.add("Diverged replicas", &status.name, Unit::Total, diverged as f64);
    }
    print!("{table}");
    Ok(())
}

/// Kills the partition's leader, starts that daemon again without its state, and waits for the repair. Returns the
/// daemon's name.
fn replace_leader(scenario: &mut Scenario<'_>, run: u8, options: &Options) -> Result<String, String> {
    scenario.wait(options.duration)?;
    scenario.until(options.timeout, |scenario| leader(&scenario.status).is_some())?;
    let (killed, name) = leader(&scenario.status).ok_or("the partition has no leader")?;
    scenario.traffic.end_phase(&format!("{run}: three replicas"));
    let plans = scenario.plans.len();
    scenario.daemons.kill_one(&name);
    scenario.wait(options.duration)?;
    scenario.traffic.end_phase(&format!("{run}: leader killed"));
    scenario.daemons.start_wiped(&name)?;
    if !scenario.until(options.timeout, |scenario| scenario.plans.len() > plans)? {
        return Err(format!("no repair was planned within {:?}", options.timeout));
    }
    scenario.traffic.end_phase(&format!("{run}: restarted wiped, until the repair begins"));
    // The replicas report at different moments, so each is compared with the highest index of the previous status.
    let mut previous = None;
    let is_rebuilt = scenario.until(options.timeout, |scenario| {
        let applied = applied_range(&scenario.status, killed);
        let earlier = std::mem::replace(&mut previous, applied);
        applied.zip(earlier).is_some_and(|((lowest, _), (_, highest))| lowest >= highest)
    })?;
    if !is_rebuilt {
        return Err(format!("{name} was not rebuilt within {:?}", options.timeout));
    }
    scenario.traffic.end_phase(&format!("{run}: rebuilding"));
    Ok(name)
}

fn partition(status: &Status) -> Option<&GroupStatus> {
    partitions(status)
        .find(|group| group.slots.is_some_and(|slots| (slots.first..=slots.last).contains(&slot_of(TAG))))
}

/// The ID and the name of the partition's leader.
fn leader(status: &Status) -> Option<(NodeId, String)> {
    let id = partition(status)?.leader?.node;
    status.nodes.iter().find(|node| node.node == Some(id)).map(|node| (id, node.name.clone()))
}

/// The lowest and highest applied index of the partition, once every group has replaced the node `killed`.
fn applied_range(status: &Status, killed: NodeId) -> Option<(u64, u64)> {
    let is_repaired = |group: &GroupStatus| {
        let live = group.replicas.iter().filter(|replica| replica.node != killed && replica.report.is_some());
        live.count() == usize::from(HOSTS)
    };
    let applied = partition(status)?.replicas.iter().filter_map(|replica| Some(replica.report?.applied.0));
    applied.clone().min().zip(applied.max()).filter(|_| status.groups.iter().all(is_repaired))
}
