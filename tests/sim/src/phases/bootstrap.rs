//! The final phase of a `--founding` run.

use std::collections::BTreeSet;

use haystack_wire::ids::GroupId;

use super::{HEALED_BOOTSTRAP_WITHIN, start_missing_daemons};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::quorum::{Expectation, expectation, has_leaders, live_groups, replica_sets};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// Heals all faults, and requires the initial members to form one serving cluster.
pub(crate) fn finish_bootstrap(sim: &mut Cluster) -> Check {
    let healed_at = sim.world.now();
    sim.heal(|_| true);
    start_missing_daemons(&mut sim.world);
    let before =
        if replica_sets(&sim.world).is_empty() { "founding_after_healing" } else { "founding_before" };
    sim.world.coverage.add("founding", before, 1);
    // `wiped` is checked again after the wait, because the simulated operator wipes a state directory that turns out to
    // be damaged on restart.
    let one = !sim.world.roster.wiped && sim.run_until(HEALED_BOOTSTRAP_WITHIN, is_one_cluster)?;
    if sim.world.roster.wiped {
        sim.world.coverage.add("founding", "state_directory_lost", 1);
        return sim.run(healed_at + HEALED_BOOTSTRAP_WITHIN);
    }
    ensure!(
        one,
        Founding,
        "{} s after full healing, the initial members do not form one cluster: {}",
        HEALED_BOOTSTRAP_WITHIN / SECONDS,
        sim.world
    );
    sim.world.coverage.add("founding", "one_after_ms", (sim.world.now() - healed_at) / MILLIS);
    if expectation(&sim.world) != Expectation::Service
        || !live_groups(&sim.world).contains_key(&GroupId::DIRECTORY)
    {
        sim.world.coverage.add("founding", "directory_lost", 1);
        return Ok(());
    }
    let left = (healed_at + HEALED_BOOTSTRAP_WITHIN).saturating_sub(sim.world.now());
    sim.require(left, "the bootstrapped cluster serves", has_leaders)?;
    sim.world.coverage.add("founding", "serves_after_ms", (sim.world.now() - healed_at) / MILLIS);
    Ok(())
}

/// Whether every initial member has joined a cluster. The monitor checks separately that they all joined the same
/// cluster.
fn is_one_cluster(world: &World) -> bool {
    let belong: BTreeSet<usize> =
        world.nodes().filter(|(_, node)| node.cluster().is_some()).map(|(at, _)| at).collect();
    world.founders().all(|at| belong.contains(&at))
}
