//! Tests of replicas whose state differs from the others', or whose log contains a command from a newer release.

use haystack_wire::codec::encode_whole;
use haystack_wire::message::client::Command;

use super::*;
use crate::group::Machine;

const GROUP: GroupId = GroupId(1);

fn cluster() -> (NodeSim, usize) {
    let mut sim = NodeSim::founders(3, 3, 1);
    sim.pass(Duration::from_secs(5));
    let leader = (0..3).find(|at| sim.node(*at).worker.group(GROUP).unwrap().leads()).unwrap();
    replica(&mut sim, leader).append_unchecked(&encode_whole(&Command::OpenSession));
    sim.pass(Duration::from_secs(1));
    (sim, leader)
}

fn replica(sim: &mut NodeSim, at: usize) -> &mut Group {
    sim.nodes[at].as_mut().unwrap().worker.group_mut(GROUP)
}

fn diverge(sim: &mut NodeSim, at: usize) {
    let Machine::Data(store) = replica(sim, at).machine_mut() else { panic!("no store") };
    store.diverge();
}

fn reports(sim: &NodeSim, at: usize, text: &str) -> bool {
    sim.events[at]
        .iter()
        .any(|event| matches!(event, Event::Cluster(ClusterEvent::Conflict(what)) if what.contains(text)))
}

#[test]
#[ignore = "tests/run full-size"]
fn a_replica_that_differs_from_the_majority_is_reported_and_rebuilt() {
    for offset in [0, 1] {
        let (mut sim, leader) = cluster();
        let at = (leader + offset) % 3;
        let digest = replica(&mut sim, leader).machine().digest();
        diverge(&mut sim, at);
        sim.pass(Duration::from_secs(70));
        for node in 0..3 {
            assert_eq!(reports(&sim, node, "differs from the majority"), node == at);
            assert_eq!(sim.node(node).stats().replicas_diverged, u64::from(node == at));
            let replica = replica(&mut sim, node);
            assert!(replica.is_current() && replica.machine().digest() == digest);
        }
    }
}

#[test]
fn differing_replicas_are_reported_but_kept_if_no_state_has_a_majority() {
    let (mut sim, leader) = cluster();
    replica(&mut sim, leader).append_unchecked(&encode_whole(&Command::OpenSession));
    [0, 1, 1].into_iter().for_each(|at| diverge(&mut sim, at));
    sim.pass(Duration::from_secs(70));
    assert!((0..3).all(
        |at| reports(&sim, at, "no state has a majority") && sim.node(at).stats().replicas_diverged == 0
    ));
}

#[test]
fn replica_halts_at_an_unknown_command_and_applies_no_later_entries() {
    let (mut sim, leader) = cluster();
    let index = replica(&mut sim, leader).broadcast().len();
    replica(&mut sim, leader).append_unchecked(&[0xee]);
    replica(&mut sim, leader).append_unchecked(&encode_whole(&Command::OpenSession));
    sim.pass(Duration::from_secs(10));
    for at in 0..3 {
        assert!(
            reports(&sim, at, "Upgrade this daemon")
                || sim.node(at).worker.group(GROUP).unwrap().broadcast().decided() == index
        );
        assert!(sim.node(at).readiness().is_err());
        assert_eq!(replica(&mut sim, at).broadcast().applied(), index);
    }
    assert!(replica(&mut sim, leader).is_halted() && !replica(&mut sim, leader).leads());
}
