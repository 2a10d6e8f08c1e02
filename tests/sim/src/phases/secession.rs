//! A forced recovery of a majority that is only cut off, and that goes on with its old history until the network heals.
//!
//! The network fails in two stages, as the [`Depose`](crate::scenario::faults::Fault::Depose) fault does. The majority may
//! thus complete a reconfiguration of which neither the other replicas nor the directory hear.

use std::collections::BTreeSet;

use haystack_core::group::Group;
use haystack_wire::ids::GroupId;

use super::recovery::recover_lost;
use super::{restore_power, start_missing_daemons};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::features::Feature;
use crate::quorum::live_groups;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// How long each stage waits for a step of a reconfiguration, before it begins without one.
const STAGE_WAIT: u64 = 10 * SECONDS;
/// The time in which all requests time out, and the other nodes find the majority unreachable.
const NOTICED_WITHIN: u64 = 15 * SECONDS;
/// The time after healing within which the replicas of the old history must retire.
const RETIRED_WITHIN: u64 = 30 * SECONDS;

/// Ends the fault phase by cutting off a majority of one partition. Returns false if the directory cannot spare these nodes.
pub(super) fn cut_off_majority(sim: &mut Cluster) -> Result<bool, Violation> {
    let Some(group) = await_plan(sim)? else { return Ok(false) };
    let Some((majority, minority)) = divide_replicas(&mut sim.world, group) else { return Ok(false) };
    sim.heal(|_| true);
    // The ends of earlier faults must not repair the new cuts.
    sim.injector.settle_all(&mut sim.world);
    start_missing_daemons(&mut sim.world);
    cut(&mut sim.world, &majority, &minority);

    let endings = |world: &World| world.record.references.views(group).map(|views| views.endings.len());
    let before = endings(&sim.world);
    sim.step_until(STAGE_WAIT, |world| endings(world) != before)?;
    let is_changing = endings(&sim.world) != before;
    sim.world.coverage.add("recovery", "cut_off_at_stop_sign", is_changing.into());
    if sim.world.dice.chance(250_000) {
        // The directory may then hear of the change, although the other replicas do not.
        let delay = sim.world.dice.magnitude(MILLIS, 200 * MILLIS);
        sim.pass(delay)?;
    }
    let others = Vec::from_iter((0..sim.world.unused_host()).filter(|at| !majority.contains(at)));
    cut(&mut sim.world, &majority, &others);

    sim.world.stop_clients();
    restore_power(sim)?;
    sim.pass(NOTICED_WITHIN).map(|()| true)
}

/// Continues the fault phase until the directory opens a plan for a partition. Returns that partition, or else a random one.
fn await_plan(sim: &mut Cluster) -> Result<Option<GroupId>, Violation> {
    let earlier = BTreeSet::from_iter(sim.world.record.references.directory().plans().keys().copied());
    // Repairs are so frequent that they would hide the splits.
    let needs_split = sim.world.scenario.features.contains(&Feature::Splits);
    let planned = |world: &World| {
        let plans = world.record.references.directory().plans().values();
        let mut groups = plans.filter(|plan| plan.split.is_some() || !needs_split).map(|plan| plan.group);
        groups.find(|group| *group != GroupId::DIRECTORY && !earlier.contains(group))
    };
    sim.step_until(STAGE_WAIT, |world| planned(world).is_some())?;
    let partitions = sim.world.record.references.map().into_iter().flat_map(|map| &map.partitions);
    let groups = Vec::from_iter(partitions.map(|part| part.group));
    Ok(planned(&sim.world).or_else(|| sim.world.dice.pick(&groups)))
}

/// The hosts of a majority of the group, with its leader, and those of its other replicas. The roster then counts the majority
/// as lost. `None` if either side would be empty, or the directory would lose its majority too.
fn divide_replicas(world: &mut World, group: GroupId) -> Option<(Vec<usize>, Vec<usize>)> {
    let count = world.record.references.views(group)?.newest()?.replicas.len() / 2 + 1;
    let mut majority = Vec::from_iter(live_groups(world).remove(&group).filter(|it| it.len() > count)?);
    world.dice.shuffle(&mut majority);
    majority.sort_by_key(|at| !world.replica(*at, group).is_some_and(Group::leads));
    let minority = majority.split_off(count);
    let nodes = BTreeSet::from_iter(majority.iter().filter_map(|at| world.id_at(*at)));
    world.roster.dead.extend(&nodes);
    if !live_groups(world).contains_key(&GroupId::DIRECTORY) {
        world.roster.dead.retain(|node| !nodes.contains(node));
        return None;
    }
    Some((majority, minority))
}

fn cut(world: &mut World, ones: &[usize], others: &[usize]) {
    for one in ones {
        others.iter().for_each(|other| world.net.cut_both(*one, *other));
    }
}

/// Recovers the lost groups, heals the network, and requires every slot to be left with one history.
pub(crate) fn recover_and_reunite(sim: &mut Cluster) -> Check {
    recover_lost(sim)?;
    let has_forked = fork(&sim.world).is_some();
    sim.heal(|_| true);
    sim.run_until(RETIRED_WITHIN, |world| fork(world).is_none())?;
    let fork = fork(&sim.world);
    ensure!(fork.is_none(), Linearizable, "the groups {fork:?} have a slot in two histories: {}", sim.world);
    sim.world.coverage.add("recovery", "reunited", has_forked.into());
    Ok(())
}

/// The groups of two voters that share a slot, but not their history. A removed node serves none of its groups.
fn fork(world: &World) -> Option<(GroupId, GroupId)> {
    let serving = || world.nodes().filter(|(_, node)| !node.is_removed());
    let voters = || serving().flat_map(|(_, node)| node.groups()).filter(|group| group.votes());
    voters().find_map(|one| {
        let slots = one.slots()?;
        let overlaps =
            |other: &&Group| other.slots().is_some_and(|it| it.first <= slots.last && slots.first <= it.last);
        let other = voters().filter(overlaps).find(|other| other.history() != one.history())?;
        Some((one.id(), other.id()))
    })
}
