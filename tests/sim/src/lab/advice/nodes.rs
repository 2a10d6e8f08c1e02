//! Members that are cut off, removed, or have the wrong key.

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Order;

use super::{Operator, in_memory, put_from, quiet};
use crate::lab::submit_order;
use crate::scenario::{SECONDS, Scenario};
use crate::world::World;
use crate::world::setup::keys;

#[test]
fn a_cut_link_is_not_taken_for_a_stopped_node() {
    let mut operator = Operator::of(quiet(3));
    operator.sim.world.net.cut_both(0, 2);
    operator
        .reads(&[&format!("{} runs, but is unreachable from n1", operator.who(2)), "Check the firewalls"]);
    operator.asked = vec![0, 2];
    let said = operator.reads(&["but reachable from this client", "Check the firewalls"]);
    assert!(said.contains("is unreachable from n1") || said.contains("is unreachable from n3"), "{said}");
    assert!(!said.contains("start it"), "{said}");

    operator.repair_network();
    operator.sees_health();
}

#[test]
fn a_node_that_the_coordinator_cannot_reach_is_reported_until_it_can() {
    let mut operator = Operator::of(quiet(3));
    let coordinator = operator.sim.world.leader_of(GroupId::DIRECTORY);
    let [victim, witness] = [1, 2].map(|step| (coordinator + step) % 3);
    let node = operator.sim.world.id_at(victim).unwrap();
    let state = |world: &World| world.record.references.map()?.record(node).map(|it| it.state);
    operator.isolate(victim);
    operator.sim.await_state("the node is suspected", |world| state(world) != Some(NodeState::Up)).unwrap();
    operator.repair_network();
    operator.sim.world.net.cut_both(victim, coordinator);
    operator.asked = vec![witness];
    let claim = format!("is reachable from n{}, but not from the coordinator", witness + 1);
    operator.reads(&[&format!("{} {claim}", operator.who(victim))]);
    assert_eq!(operator.sim.world.leader_of(GroupId::DIRECTORY), coordinator);

    operator.repair_network();
    operator.sees_health();
}

/// Removes the last of three nodes while `silence` keeps it from answering.
fn remove_third(scenario: Scenario, silence: impl FnOnce(&mut Operator)) -> (Operator, NodeId) {
    let mut operator = Operator::of(scenario);
    let node = operator.sim.world.id_at(2).unwrap();
    operator.sim.world.roster.expendable.insert(node);
    silence(&mut operator);
    operator.sim.pass(15 * SECONDS).unwrap();
    operator.reads(&["If a node is permanently lost, run `haystackctl remove NODE`"]);
    submit_order(&mut operator.sim, &Order::Remove { node, accept_data_loss: false }).unwrap();
    (operator, node)
}

#[test]
fn a_daemon_on_the_host_of_a_removed_node_joins_as_a_spare() {
    let (mut operator, old) = remove_third(quiet(3), |operator| operator.sim.world.kill(2));
    let problem = format!("{} is permanently gone: a daemon started there joins as a spare", operator.who(2));
    operator.reads(&[&problem]);
    assert!(operator.sim.world.record.references.directory().is_gone(old));

    operator.start(2);
    operator.sees_health();
    assert!(operator.sim.world.id_at(2).is_some_and(|new| new != old));
}

#[test]
fn a_removed_process_that_returns_rejoins_after_a_restart() {
    let (mut operator, old) = remove_third(in_memory(3), |operator| operator.isolate(2));
    operator.repair_network();
    operator.asked = vec![0, 2];
    let said = operator.reads(&["n3 reports: this process was removed", "Restart the daemon to rejoin"]);
    assert!(!said.contains("Check the firewalls"), "{said}");
    assert!(operator.sim.world.record.references.directory().is_gone(old));
    assert_eq!(operator.sim.world.id_at(2), Some(old));

    operator.sim.world.restart(2);
    operator.sees_health();
}

#[test]
#[ignore = "tests/run long"]
fn removed_processes_with_the_majority_of_a_partition_stop_serving_it_when_they_return() {
    let mut scenario = in_memory(5);
    scenario.admins.administrators = 2;
    scenario.shape.degree = 3;
    let mut operator = Operator::of(scenario);
    let admin = operator.sim.world.administrators().start;
    let client = admin + 1;
    put_from(&mut operator.sim, client, "probe").unwrap();
    let world = &mut operator.sim.world;
    world.stop_clients();
    let outside =
        Vec::from_iter(world.daemons().filter(|at| world.replica(*at, GroupId(1)).is_some()).take(2));
    let inside = Vec::from_iter(world.daemons().filter(|at| !outside.contains(at)));
    let nodes = Vec::from_iter(outside.iter().filter_map(|at| world.id_at(*at)));
    world.roster.expendable.extend(&nodes);
    // The client on the far side never gets a newer map.
    let separate = |world: &mut World, ones: &[usize], others: &[usize]| {
        ones.iter().for_each(|one| others.iter().for_each(|other| world.net.cut_both(*one, *other)));
    };
    separate(world, &outside, &[&inside[..], &[admin]].concat());
    separate(world, &inside, &[client]);
    operator.sim.pass(15 * SECONDS).unwrap();
    for node in nodes {
        submit_order(&mut operator.sim, &Order::Remove { node, accept_data_loss: true }).unwrap();
    }
    assert!(put_from(&mut operator.sim, client, "probe").is_ok(), "{}", operator.sim.world);

    operator.repair_network();
    separate(&mut operator.sim.world, &inside, &[client]);
    operator.sim.pass(30 * SECONDS).unwrap();
    assert!(put_from(&mut operator.sim, client, "probe").is_err(), "{}", operator.sim.world);
}

#[test]
fn nodes_with_another_key_are_no_majority_until_they_get_the_current_one() {
    let mut operator = Operator::of(Scenario { sealed: true, ..quiet(3) });
    let world = &mut operator.sim.world;
    let (other, _) = keys(&world.scenario, &mut world.dice);
    for at in [1, 2] {
        world.disks[at].installed = Some((other.clone(), world.scenario.mandate));
        world.restart(at);
    }
    operator.reads(&[
        &format!("{} runs, but has another cluster key than n1", operator.who(1)),
        "replace the `key_file` by the current one, and restart the daemon",
        "partition 1: no majority of replicas; unavailable until enough nodes run with the same key",
    ]);
    assert!(operator.sim.world.nodes().count() == 3 && !operator.can_write());

    for at in [1, 2] {
        operator.sim.world.disks[at].installed = None;
        operator.sim.world.restart(at);
    }
    operator.sees_health();
}
