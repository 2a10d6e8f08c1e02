//! Nodes that leave on purpose.

use super::views::grown;
use super::*;

fn begin(sim: &mut NodeSim, at: usize) {
    let now = sim.now;
    sim.nodes[at].as_mut().unwrap().handle_command(now, Command::Leave).unwrap();
}

/// The outcome of `Leave` that node `at` has reported, if any.
fn told(sim: &NodeSim, at: usize) -> Option<Result<(), String>> {
    sim.events[at].iter().find_map(|event| match event {
        Event::Leaves(outcome) => Some(outcome.clone()),
        _ => None,
    })
}

/// Runs until node `at` reports the outcome of its `Leave` command.
fn outcome(sim: &mut NodeSim, at: usize) -> Result<(), String> {
    for _ in 0..600 {
        sim.pass(Duration::from_millis(100));
        if let Some(outcome) = told(sim, at) {
            return outcome;
        }
    }
    panic!("no outcome within a minute");
}

fn leave(sim: &mut NodeSim, at: usize) -> Result<(), String> {
    begin(sim, at);
    outcome(sim, at)
}

#[test]
fn leaving_node_or_coordinator_reports_when_it_is_drained() {
    let mut sim = grown(2, 4);
    let coordinator = sim.node(0).coordinator().unwrap().node;
    let at = sim.live().position(|node| node.id() == coordinator).unwrap();
    for at in [(at + 1) % 5, at] {
        assert_eq!(leave(&mut sim, at), Ok(()));
        assert_eq!(sim.node(at).groups().count(), 0);
        // The event is emitted only once.
        sim.pass(Duration::from_secs(3));
        assert_eq!(sim.events[at].iter().filter(|event| matches!(event, Event::Leaves(_))).count(), 1);
    }
}

#[test]
fn leave_is_retried_until_the_coordinator_is_reachable() {
    let mut sim = grown(2, 4);
    let coordinator = sim.node(0).coordinator().unwrap().node;
    let coordinator_at = sim.live().position(|node| node.id() == coordinator).unwrap();
    let at = (coordinator_at + 1) % 5;
    sim.network.cut_both(at, coordinator_at);
    sim.pass(Duration::from_secs(3));
    begin(&mut sim, at);
    // After a longer cut, the coordinator would find itself impaired, and move.
    sim.pass(Duration::from_secs(5));
    assert_eq!(told(&sim, at), None);
    sim.network.heal();
    assert_eq!(outcome(&mut sim, at), Ok(()));
}

#[test]
fn refused_leave_reports_the_reason() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    let why = leave(&mut sim, 1).unwrap_err();
    assert!(why.contains("add a node"), "{why}");
    sim.nodes[1] = None;
    sim.nodes[2] = None;
    let why = leave(&mut sim, 0).unwrap_err();
    assert!(why.contains("coordinator"), "{why}");
}
