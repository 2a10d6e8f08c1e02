//! Directed schedules for the rule that the last order holds. An even seed runs in durable mode, an odd one in memory mode.

use std::time::Duration;

use haystack_client::core::data::{Control, Request};
use haystack_client::core::{AdminTarget, Answer};
use haystack_core::mutation::Mutations;
use haystack_core::node::Command;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Order;
use haystack_wire::message::shared::Change;
use haystack_wire::message::splitting::ModeSetting;

use super::{administer, finish, scenario, set_paused, submit_order_to};
use crate::check::references::names;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::faults::hosts::stop_daemon;
use crate::lab;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

fn start(seed: u64, nodes: usize, partitions: u32, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(nodes, partitions);
    scenario.shape.degree = 3;
    scenario.load.think = SECONDS;
    scenario.storage.take_if(|_| seed % 2 == 1);
    lab::start(seed, scenario, mutations)
}

fn node_at(world: &World, at: usize) -> NodeId {
    world.id_at(at).expect("the node runs")
}

fn coordinator(world: &World) -> AdminTarget {
    AdminTarget::Node(node_at(world, world.leader_of(GroupId::DIRECTORY)))
}

/// Pauses the leader of a partition, so that the requests for its plan wait there. Returns both.
fn pause_a_leader(sim: &mut Cluster) -> (usize, GroupId) {
    let world = &sim.world;
    let partitions = world.record.references.map().into_iter().flat_map(|map| &map.partitions);
    let mut leaders = partitions.map(|partition| (world.leader_of(partition.group), partition.group));
    let found = leaders.find(|(at, _)| *at != world.leader_of(GroupId::DIRECTORY));
    let (at, group) = found.expect("the coordinator does not lead every partition");
    set_paused(sim, at, true);
    (at, group)
}

fn await_plan(sim: &mut Cluster, group: GroupId) -> Check {
    let has_plan = |world: &World| world.record.references.directory().plans().contains_key(&group);
    sim.step_until(SECONDS, has_plan)?;
    ensure!(has_plan(&sim.world), Live, "partition {group} gets no plan");
    Ok(())
}

/// The operator corrects a replication factor of 1 while a partition's leader hangs.
pub(crate) fn a_replication_factor_that_is_corrected(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 4, 4, mutations)?;
    let target = coordinator(&sim.world);
    let (paused, group) = pause_a_leader(&mut sim);
    submit_order_to(&mut sim, target, &Order::Degree { degree: 1 })?;
    await_plan(&mut sim, group)?;
    submit_order_to(&mut sim, target, &Order::Degree { degree: 3 })?;
    set_paused(&mut sim, paused, false);
    finish(&mut sim)
}

/// The operator aborts a move while the request for it waits at a leader that hangs.
pub(crate) fn a_move_that_is_aborted(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 4, 4, mutations)?;
    let target = coordinator(&sim.world);
    let (paused, group) = pause_a_leader(&mut sim);
    let voters = sim.world.record.references.map().and_then(|map| map.replicas_of(group)).unwrap_or_default();
    let is_other =
        |node: &&NodeId| **node != node_at(&sim.world, paused) && AdminTarget::Node(**node) != target;
    let node = *voters.iter().find(is_other).expect("the partition has three replicas");
    submit_order_to(&mut sim, target, &Order::Drain { node })?;
    await_plan(&mut sim, group)?;
    let plan = sim.world.record.references.directory().plans()[&group].id;
    submit_order_to(&mut sim, target, &Order::Abort { plan })?;
    set_paused(&mut sim, paused, false);
    finish(&mut sim)
}

fn state_at(world: &World, at: usize) -> Option<NodeState> {
    Some(world.record.references.map()?.record(world.id_at(at)?)?.state)
}

fn await_drain(sim: &mut Cluster, at: usize) -> Check {
    let node = node_at(&sim.world, at);
    sim.await_state("the node is drained", |world| {
        world.record.references.map().is_some_and(|map| !names(map, node))
            && world.hosts[at].daemon().is_some_and(|daemon| daemon.node.groups().next().is_none())
    })
}

/// Starts a host whose daemon has ended, and requires that its node comes back in this state.
fn require_return(sim: &mut Cluster, at: usize, expected: NodeState, when: &str) -> Check {
    sim.world.restart(at);
    sim.await_state("the node is back", |world| {
        matches!(state_at(world, at), Some(NodeState::Up | NodeState::Draining))
    })?;
    let state = state_at(&sim.world, at);
    ensure!(state == Some(expected), Configuration, "the node is {state:?} {when}");
    Ok(())
}

/// A drain outlasts a long and a short absence, until `keep`. A node's own drain ends with its process.
pub(crate) fn a_drained_host_that_reboots(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 4, 2, mutations)?;
    let at = 3;
    let order = |sim: &mut Cluster, order: &Order| submit_order_to(sim, coordinator(&sim.world), order);
    let node = node_at(&sim.world, at);
    order(&mut sim, &Order::Drain { node })?;
    await_drain(&mut sim, at)?;
    sim.world.roster.retired.insert(at);
    ensure!(stop_daemon(&mut sim.world, at), Live, "the drained node cannot be stopped");
    sim.await_state("the drained node is gone", |world| world.record.references.directory().is_gone(node))?;
    sim.pass(SECONDS)?;
    sim.world.roster.retired.remove(&at);
    require_return(&mut sim, at, NodeState::Draining, "after a reboot")?;
    require_return(&mut sim, at, NodeState::Draining, "after a crash")?;

    let node = node_at(&sim.world, at);
    order(&mut sim, &Order::Keep { node })?;
    sim.pass(2 * SECONDS)?;
    require_return(&mut sim, at, NodeState::Up, "although it was kept")?;

    sim.pass(2 * SECONDS)?;
    let now = sim.world.hosts[at].clock.at(sim.world.now());
    let daemon = sim.world.hosts[at].daemon_mut().expect("the node runs");
    daemon.node.handle_command(now, Command::Leave).expect("the node is not stopping");
    sim.world.schedule_turn(at);
    sim.await_state("the node leaves", |world| state_at(world, at) == Some(NodeState::Draining))?;
    await_drain(&mut sim, at)?;
    sim.pass(2 * SECONDS)?;
    sim.world.roster.retired.insert(at);
    ensure!(stop_daemon(&mut sim.world, at), Live, "the leaving node cannot be stopped");
    sim.pass(3 * SECONDS)?;
    sim.world.roster.retired.remove(&at);
    require_return(&mut sim, at, NodeState::Up, "after it had drained itself")?;
    finish(&mut sim)
}

/// Sends a request once, and returns whether it is acknowledged before its timeout of 100 ms.
fn is_done_in_time(sim: &mut Cluster, target: AdminTarget, request: Control) -> Result<bool, Violation> {
    let admin = sim.world.administrators().start;
    let now = sim.world.hosts[admin].clock.at(sim.world.now());
    let client = sim.world.hosts[admin].client_mut().expect("the administrator runs");
    let deadline = now + Duration::from_millis(100);
    client
        .submit(now, Request::Admin(target, request), deadline)
        .expect("the administrator has few requests");
    sim.world.schedule_turn(admin);
    sim.pass(110 * MILLIS)?;
    let outcome = sim.world.hosts[admin].poll_completion().expect("the request has ended").outcome;
    Ok(matches!(outcome, Ok(Answer::Admin(reply)) if matches!(*reply, AdminReply::Done(_))))
}

/// A change waits in a link to the coordinator, or at a daemon that hangs, while the operator makes a later one.
pub(crate) fn a_change_that_timed_out(seed: u64, mutations: Mutations) -> Check {
    const NAME: &str = "number";
    let set = |value| Change::Setting { name: NAME.to_owned(), value: Some(value) };
    let mut sim = start(seed, 3, 1, mutations)?;
    for is_paused in [false, true] {
        let leader = sim.world.leader_of(GroupId::DIRECTORY);
        let relay = (leader + 1) % 3;
        let [direct, relayed] = [leader, relay].map(|at| AdminTarget::Node(node_at(&sim.world, at)));
        ensure!(administer(&mut sim, relayed, set(1))?, Live, "the first change is refused");
        if is_paused {
            set_paused(&mut sim, relay, true);
        } else {
            sim.world.net.cut(relay, leader);
        }
        ensure!(
            !is_done_in_time(&mut sim, relayed, set(2).into())?,
            Live,
            "the second change is not delayed"
        );
        ensure!(administer(&mut sim, direct, set(3))?, Live, "the third change is refused");
        set_paused(&mut sim, relay, false);
        sim.heal(|_| true);
        sim.pass(6 * SECONDS)?;
        let value = sim.world.record.references.directory().shared().setting(NAME);
        ensure!(value == Some(3), Definite, "a change that timed out has overwritten a later one: {value:?}");
    }
    finish(&mut sim)
}

/// A change waits in the directory's log, so taking it back looks needless.
pub(crate) fn a_change_that_is_taken_back(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 3, 1, mutations)?;
    let target = coordinator(&sim.world);
    let leader = sim.world.leader_of(GroupId::DIRECTORY);
    let lease = |setting| Control::SetMode(ModeSetting::ReadLease(setting));
    ensure!(administer(&mut sim, target, lease(None))?, Live, "a needless change is refused");
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers.into_iter().for_each(|at| set_paused(&mut sim, at, true));
    ensure!(!is_done_in_time(&mut sim, target, lease(Some(0)))?, Live, "the change is not delayed");
    let is_taken_back = is_done_in_time(&mut sim, target, lease(None))?;
    followers.into_iter().for_each(|at| set_paused(&mut sim, at, false));
    ensure!(
        is_taken_back || administer(&mut sim, target, lease(None))?,
        Live,
        "the change cannot be taken back"
    );
    sim.pass(SECONDS)?;
    let setting = sim.world.record.references.directory().mode().read_lease_ms;
    ensure!(setting.is_none(), Definite, "a change that was taken back is in effect: {setting:?}");
    finish(&mut sim)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_both_modes(play: fn(u64, Mutations) -> Check) {
        (0..2).for_each(|seed| play(seed, Mutations::none()).unwrap());
    }

    #[test]
    #[ignore = "tests/run long"]
    fn an_order_is_acknowledged_only_once_the_plans_against_it_have_ended() {
        in_both_modes(a_replication_factor_that_is_corrected);
        in_both_modes(a_move_that_is_aborted);
    }

    #[test]
    #[ignore = "tests/run long"]
    fn a_drain_lasts_until_the_node_is_kept() {
        in_both_modes(a_drained_host_that_reboots);
    }

    #[test]
    #[ignore = "tests/run long"]
    fn a_change_that_timed_out_does_not_follow_a_later_one() {
        in_both_modes(a_change_that_timed_out);
        in_both_modes(a_change_that_is_taken_back);
    }
}
