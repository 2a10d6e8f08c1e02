//! Nodes that claim a live predecessor because they run in a copy of its state directory.

use super::*;

const COPY: &str = "copy of the state directory of";

/// Starts three initial members, then a process on a copy of the third one's state directory. Returns the simulation,
/// the original's ID and the copy's index.
fn copied() -> (NodeSim, NodeId, usize) {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    let copy = sim.join("copy", &[old]);
    sim.pass(Duration::from_secs(5));
    (sim, old, copy)
}

fn told(sim: &NodeSim) -> bool {
    (0..2).any(|at| sim.node(at).status(sim.now).waits_for.contains(COPY))
}

#[test]
#[ignore = "tests/run full-size"]
fn paused_node_rejoins_although_its_state_directory_was_copied() {
    let (mut sim, old, copy) = copied();
    assert!(told(&sim) && sim.node(copy).waits_for().contains(COPY));
    let paused = sim.nodes[2].take();
    sim.pass(Duration::from_secs(60));
    assert_eq!(sim.state_of(old), Some(NodeState::Down), "it may come back");
    sim.nodes[2] = paused;
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.state_of(old), Some(NodeState::Up));
    assert!(told(&sim), "both run again");
    assert_eq!(sim.node(copy).standing(), Standing::Member);
}

#[test]
#[ignore = "tests/run full-size"]
fn isolated_node_rejoins_although_its_state_directory_was_copied() {
    let (mut sim, old, _) = copied();
    sim.cut_off(2, true);
    sim.pass(Duration::from_secs(60));
    assert_eq!(sim.state_of(old), Some(NodeState::Down));
    sim.cut_off(2, false);
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.state_of(old), Some(NodeState::Up));
}

#[test]
#[ignore = "tests/run full-size"]
fn copied_state_directory_is_reported_while_both_nodes_run() {
    let (mut sim, _, copy) = copied();
    sim.nodes[copy] = None;
    sim.pass(Duration::from_secs(40));
    assert!(!told(&sim));
    let (mut sim, old, _) = copied();
    sim.nodes[2] = None;
    sim.pass(Duration::from_secs(40));
    assert!(!told(&sim));
    assert_eq!(sim.state_of(old), Some(NodeState::Down), "a copy is no proof of death");
    // A successor in the original directory does prove that the old process ended.
    let mut config = Config::new("n2", addr(sim.nodes.len()), Vec::new());
    config.seeds = vec![addr(0), addr(1)];
    sim.add(config, &[old]);
    sim.pass(Duration::from_secs(10));
    assert_eq!(sim.state_of(old), None);
}

#[test]
fn node_in_a_copied_directory_drops_its_live_predecessor_from_the_identity_file() {
    let (sim, old, copy) = copied();
    assert_eq!(sim.node(copy).control.cluster().bootstrap().predecessors(), []);
    assert!(
        !sim.node(copy).control.cluster().bootstrap().is_member(old)
            || sim.node(0).control.cluster().bootstrap().successor_of(old).is_none()
    );
}

#[test]
#[ignore = "tests/run full-size"]
fn copy_joining_a_peer_that_cannot_reach_the_original_removes_no_node() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    let copy = sim.nodes.len();
    sim.network.cut_both(0, 2);
    sim.network.cut_both(2, copy);
    let mut config = Config::new("copy", addr(copy), Vec::new());
    config.seeds = vec![addr(0)];
    sim.add(config, &[old]);
    sim.pass(Duration::from_secs(60));
    assert_eq!(sim.node(1).map().unwrap().record(old).map(|record| record.state), Some(NodeState::Up));
    sim.network.heal();
    sim.pass(Duration::from_secs(10));
    assert!(told(&sim));
}

#[test]
#[ignore = "tests/run full-size"]
fn copy_joining_an_isolated_peer_removes_no_node() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    sim.network.isolated = [0, 3].into();
    // Wait until the isolated node considers all its peers dead.
    sim.pass(Duration::from_secs(60));
    let mut config = Config::new("copy", addr(3), Vec::new());
    config.seeds = vec![addr(0)];
    sim.add(config, &[old]);
    sim.pass(Duration::from_secs(30));
    sim.network.heal();
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.state_of(old), Some(NodeState::Up));
    assert!(told(&sim));
}
