//! Processes that say that they succeed others, and state directories that were copied.

use super::*;

const COPY: &str = "copy of the state directory of";

/// Three founders and a process that began in a copy of the last one's state directory.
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
fn the_original_of_a_copied_state_directory_may_pause_and_comes_back() {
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
fn the_original_of_a_copied_state_directory_may_be_cut_off_and_comes_back() {
    let (mut sim, old, _) = copied();
    sim.cut_off(2, true);
    sim.pass(Duration::from_secs(60));
    assert_eq!(sim.state_of(old), Some(NodeState::Down));
    sim.cut_off(2, false);
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.state_of(old), Some(NodeState::Up));
}

#[test]
fn a_copied_state_directory_is_told_while_both_run() {
    let (mut sim, _, copy) = copied();
    sim.nodes[copy] = None;
    sim.pass(Duration::from_secs(40));
    assert!(!told(&sim));
    let (mut sim, old, _) = copied();
    sim.nodes[2] = None;
    sim.pass(Duration::from_secs(40));
    assert!(!told(&sim));
    assert_eq!(sim.state_of(old), Some(NodeState::Down), "nobody testified who could know");
    // Whoever begins in the original directory does know.
    let mut config = Config::new("n2", addr(sim.nodes.len()), Vec::new());
    config.seeds = vec![addr(0), addr(1)];
    sim.add(config, &[old]);
    sim.pass(Duration::from_secs(10));
    assert_eq!(sim.state_of(old), None);
}

#[test]
fn who_began_in_a_copy_writes_down_that_its_predecessor_is_none() {
    let (sim, old, copy) = copied();
    assert_eq!(sim.node(copy).control.cluster().bootstrap().predecessors(), []);
    assert!(
        !sim.node(copy).control.cluster().bootstrap().is_member(old)
            || sim.node(0).control.cluster().bootstrap().successor_of(old).is_none()
    );
}

#[test]
fn a_copy_that_joins_where_the_original_is_not_heard_ends_nobody() {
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
fn a_copy_that_joins_one_who_is_cut_off_from_all_ends_nobody() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    sim.network.isolated = [0, 3].into();
    // Until it takes all others for dead, and there is nobody left to ask.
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
