//! The SETTLE check for automatic splits: while the load stays the same, the coordinator's plans come to an end.

use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::scenario::SECONDS;

/// The cluster has settled once its map is unchanged for this long, which exceeds every simulated delay before a split.
const QUIET_FOR: u64 = 12 * SECONDS;
const SETTLED_WITHIN: u64 = 300 * SECONDS;

/// Repeats `step`, which must let time pass, until no partition has split or moved for a while.
pub(crate) fn await_last_plan(sim: &mut Cluster, mut step: impl FnMut(&mut Cluster) -> Check) -> Check {
    let partitions = |sim: &Cluster| sim.world.record.references.map().map(|map| map.partitions.clone());
    let start = sim.world.now();
    let mut changed_at = sim.world.now();
    while sim.world.now() < changed_at + QUIET_FOR {
        let before = partitions(sim);
        step(sim)?;
        if partitions(sim) != before {
            changed_at = sim.world.now();
        }
        ensure!(changed_at < start + SETTLED_WITHIN, Settle, "splits and moves do not end: {}", sim.world);
    }
    Ok(())
}
