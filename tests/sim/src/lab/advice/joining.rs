//! Daemons that are not members yet.

use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_wire::message::directory::Standing;

use super::{Operator, in_memory, quiet, with_joiner};
use crate::cluster::Cluster;
use crate::scenario::shape::Provisioning;
use crate::scenario::{MICROS, MILLIS, SECONDS};

fn standing(operator: &Operator, at: usize) -> Standing {
    operator.sim.world.hosts[at].daemon().unwrap().node.standing()
}

fn unfounded() -> Operator {
    Operator { sim: Cluster::new(1, quiet(3), Mutations::none()), asked: vec![0] }
}

#[test]
fn a_bootstrap_waits_until_the_missing_founder_is_reachable() {
    let mut operator = unfounded();
    operator.isolate(2);
    operator.sim.pass(3 * SECONDS).unwrap();
    operator.reads(&[
        "the cluster is not bootstrapped yet",
        &format!("no daemon was seen at {}", operator.sim.world.hosts[2].home),
        "check that it reaches them",
    ]);
    assert!(operator.sim.world.nodes().all(|(_, node)| node.map().is_none()) && !operator.can_write());

    operator.repair_network();
    operator.sees_health();
}

#[test]
fn a_cluster_has_no_partitions_until_its_founders_reach_each_other_again() {
    let mut operator = unfounded();
    let first = loop {
        operator.sim.pass(20 * MICROS).unwrap();
        if let Some((at, _)) =
            operator.sim.world.nodes().find(|(_, node)| node.standing() == Standing::Member)
        {
            break at;
        }
    };
    (0..3).for_each(|at| operator.isolate(at));
    operator.asked = vec![first];
    operator.sim.pass(300 * MILLIS).unwrap();
    operator.reads(&["the cluster has no partitions yet"]);
    assert!(operator.sim.world.nodes().all(|(_, node)| node.map().is_none()) && !operator.can_write());

    operator.repair_network();
    operator.sees_health();
}

#[test]
fn a_joiner_waits_for_its_seeds_and_then_for_a_coordinator() {
    let mut operator = Operator::of(with_joiner(quiet(3), Provisioning::Own));
    operator.isolate(3);
    operator.start(3);
    operator.asked = vec![3];
    operator.reads(&["this daemon has not joined a cluster yet"]);
    assert_eq!(standing(&operator, 3), Standing::Founding);

    operator.sim.world.kill(1);
    operator.sim.world.kill(2);
    operator.repair_network();
    operator.asked = vec![0];
    operator.reads(&[&format!("{} is standby and serves no requests", operator.who(3)), "On n2, n3,"]);
    assert_eq!(standing(&operator, 3), Standing::Standby);

    operator.start(1);
    operator.start(2);
    operator.asked = vec![3];
    operator.sees_health();
    assert_eq!(standing(&operator, 3), Standing::Member);
}

#[test]
fn a_restarted_daemon_in_memory_mode_is_standby_until_it_reaches_a_member() {
    let mut operator = Operator::of(in_memory(3));
    operator.isolate(2);
    operator.sim.world.restart(2);
    operator.asked = vec![2];
    operator.reads(&["no member of the cluster answers", "Check that the remaining members are reachable"]);
    assert_eq!(standing(&operator, 2), Standing::Standby);

    operator.repair_network();
    operator.sees_health();
}

#[test]
fn a_joiner_that_only_gossip_knows_reports_its_state_once_it_is_linked() {
    let mut operator = Operator::of(with_joiner(quiet(4), Provisioning::Own));
    // An admission would tell all members its state.
    operator.sim.world.kill(2);
    operator.sim.world.kill(3);
    operator.sim.world.net.cut_both(1, 4);
    operator.sim.pass(3 * SECONDS).unwrap();
    operator.start(4);
    operator.asked = vec![1];
    operator.reads(&[&format!("{} has not reported its state", operator.who(4))]);
    assert_eq!(standing(&operator, 4), Standing::Standby);

    operator.repair_network();
    operator.start(2);
    operator.start(3);
    operator.sees_health();
}

#[test]
#[ignore = "tests/run long"]
fn a_wiped_founder_waits_for_bootstrap_until_it_reaches_a_member() {
    let mut operator = Operator::of(in_memory(5));
    for member in 0..3 {
        (3..5).for_each(|at| operator.sim.world.net.cut_both(member, at));
    }
    operator.sim.world.restart(3);
    operator.wipe(4);
    operator.start(4);
    operator.asked = vec![3];
    operator.sim.pass(3 * SECONDS).unwrap();
    operator.reads(&[
        &format!("{} is waiting for bootstrap", operator.who(4)),
        "Check that the remaining members are reachable",
    ]);
    assert_eq!(standing(&operator, 4), Standing::Founding);

    operator.repair_network();
    operator.sees_health();
}

#[test]
fn a_second_daemon_of_one_name_is_reported_until_it_stops() {
    let mut operator = Operator::of(with_joiner(quiet(3), Provisioning::UsedName(1)));
    operator.start(3);
    let twin = operator.sim.world.hosts[3].home;
    operator.asked = vec![0, 3];
    operator.reads(&[
        &format!(
            "{} has a duplicate name: the daemon at {twin} uses it too; rename or stop that one",
            operator.who(1)
        ),
        "two daemons are called `n2`",
    ]);
    assert_eq!([1, 3].map(|at| standing(&operator, at)), [Standing::Member, Standing::Standby]);

    operator.wipe(3);
    operator.asked = vec![0];
    operator.sees_health();
}

#[test]
#[ignore = "tests/run long"]
fn a_daemon_with_the_name_of_a_lost_node_joins_after_the_repair_delay() {
    let mut scenario = with_joiner(quiet(3), Provisioning::UsedName(1));
    scenario.shape.repair_after = Duration::from_secs(30);
    let mut operator = Operator::of(scenario);
    let lost = operator.sim.world.hosts[1].home;
    // A daemon that has run beside the node does not count as its replacement.
    operator.start(3);
    operator.reads(&["two daemons are called"]);
    operator.wipe(1);
    operator.sim.pass(15 * SECONDS).unwrap();
    operator.reads(&[
        &format!("is standby because the unreachable node at {lost} has its name"),
        "this daemon replaces it, at the latest after `repair_after`",
    ]);
    assert_eq!(standing(&operator, 3), Standing::Standby);

    operator.sees_health();
    assert_eq!(standing(&operator, 3), Standing::Member);
}

#[test]
fn a_copy_of_a_state_directory_is_reported_until_it_is_emptied() {
    let scenario = in_memory(3);
    let mut operator = Operator::of(with_joiner(scenario, Provisioning::CopiedState(1)));
    operator.start(3);
    operator.reads(&[
        "has a copy of the state directory of n2",
        "Restart the copy with an empty state directory",
    ]);
    assert!(operator.sim.world.roster.copied.contains(&operator.sim.world.id_at(1).unwrap()));

    operator.wipe(3);
    operator.start(3);
    operator.sim.pass(SECONDS).unwrap();
    operator.asked = vec![0, 1, 2, 3];
    operator.sees_health();
}
