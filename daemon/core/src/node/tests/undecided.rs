//! Nodes that were asked to fork, and first look for their cluster.

use super::*;
use crate::storage::{Exit, ForkDecision, Original};

const ORIGIN: ClusterId = ClusterId([7; 16]);

impl NodeSim {
    /// Replaces the process at one of three founders' addresses with an undecided node.
    fn start_undecided(&mut self, at: usize, origin: ClusterId) {
        self.start_among(at, &[0, 1, 2], origin, 3);
    }

    fn start_among(&mut self, at: usize, founders: &[usize], cluster: ClusterId, holders: usize) {
        let origin = Original { cluster, holders: Some(holders), members: Vec::new() };
        let mut config =
            Config::new(&format!("n{at}"), addr(at), founders.iter().copied().map(addr).collect());
        config.partitions = 2;
        let log = Logger::root(slog::Discard, o!());
        self.nodes[at] = Some(Node::undecided(config, origin, self.now, Rng::from_u64(100 + at as u64), log));
    }

    fn decisions(&self, at: usize) -> Vec<ForkDecision> {
        let decision = |event: &Event| match event {
            Event::Exit(Exit::Decided(decision)) => Some(*decision),
            _ => None,
        };
        self.events[at].iter().filter_map(decision).collect()
    }
}

fn running_cluster() -> (NodeSim, ClusterId) {
    let mut sim = NodeSim::new(3);
    sim.pass(Duration::from_secs(3));
    let cluster = sim.node(0).cluster().unwrap();
    (sim, cluster)
}

#[test]
fn node_waits_while_it_is_cut_off_and_stays_once_any_member_answers() {
    let (mut sim, cluster) = running_cluster();
    sim.nodes[2] = None;
    sim.cut_off(0, true);
    sim.start_undecided(0, cluster);
    sim.pass(Duration::from_secs(60));
    assert_eq!(sim.decisions(0), []);
    sim.cut_off(0, false);
    sim.pass(Duration::from_secs(10));
    assert_eq!(sim.decisions(0), [ForkDecision::Stay]);
    assert_eq!((sim.node(0).cluster(), sim.states(1).len()), (None, 3));
}

#[test]
fn nodes_fork_only_once_all_founders_are_ready_and_bootstrap_nothing_themselves() {
    let mut sim = NodeSim::new(3);
    sim.nodes[2] = None;
    (0..2).for_each(|at| sim.start_undecided(at, ORIGIN));
    sim.pass(Duration::from_secs(60));
    assert!((0..2).all(|at| sim.decisions(at).is_empty()));
    assert!(sim.node(0).waits_for().contains(&format!("{} (missing)", addr(2))));
    sim.start_undecided(2, ORIGIN);
    sim.pass(Duration::from_secs(20));
    assert!((0..3).all(|at| sim.decisions(at) == [ForkDecision::Fork(ORIGIN)]));
    assert!(sim.live().all(|node| node.cluster().is_none()));
}

#[test]
fn node_that_missed_a_fork_leaves_its_cluster_for_the_running_one() {
    let (mut sim, _) = running_cluster();
    sim.start_undecided(0, ORIGIN);
    sim.pass(Duration::from_secs(5));
    assert_eq!(sim.decisions(0), [ForkDecision::Fork(ORIGIN)]);
}

#[test]
fn empty_founders_do_not_stand_in_for_nodes_with_data() {
    let mut sim = NodeSim::new(3);
    (0..2).for_each(|at| sim.start_undecided(at, ORIGIN));
    sim.pass(Duration::from_secs(60));
    assert!((0..2).all(|at| sim.decisions(at).is_empty()));
    assert!(sim.node(0).waits_for().contains("only 2 of the founders"));
}

#[test]
fn node_with_data_outside_the_founders_prevents_the_fork() {
    let mut sim = NodeSim::new(3);
    (0..3).for_each(|at| sim.start_among(at, &[0, 1], ORIGIN, 2));
    sim.pass(Duration::from_secs(60));
    assert!((0..3).all(|at| sim.decisions(at).is_empty()));
    assert!((0..3).all(|at| sim.node(at).waits_for().contains("is not in `founders`")));
}

#[test]
#[ignore = "tests/run full-size"]
fn other_cluster_is_followed_only_by_a_founder_that_is_configured_with_it() {
    for founders in [&[0, 7, 8][..], &[1, 2]] {
        let (mut sim, _) = running_cluster();
        sim.start_among(0, founders, ORIGIN, 2);
        sim.pass(Duration::from_secs(60));
        assert_eq!(sim.decisions(0), [], "{founders:?}");
    }
}
