//! All initial members of a grown cluster lose their state, and bootstrap again before the survivors reach them.

use std::ops::Range;

use super::*;

const HOUR_MS: u64 = 3_600_000;
const TODAY_MS: u64 = 500_000 * HOUR_MS;

impl NodeSim {
    /// Starts a process at `at` with the default bootstrap delay. Its wall clock showed `clock` at time zero.
    fn boot(&mut self, at: usize, founders: &Range<usize>, mut persisted: IdentityRecord, clock: u64) {
        let addrs: Vec<_> = founders.clone().map(addr).collect();
        let (founders, seeds) =
            if founders.contains(&at) { (addrs, Vec::new()) } else { (Vec::new(), addrs) };
        let config = Config { seeds, partitions: 2, ..Config::new(&format!("n{at}"), addr(at), founders) };
        let mut rng = Rng::from_u64(self.now.as_nanos() + at as u64);
        let id = NodeId::new(rng.bytes(), false);
        persisted.begin(id);
        let identity = Identity { node: id, boot: Boot::default(), persisted };
        let mut node = Node::new(config, identity, self.now, rng, Logger::root(slog::Discard, o!()));
        node.note_wall_clock(Instant::ZERO, clock);
        self.nodes.resize_with(self.nodes.len().max(at + 1), || None);
        self.events.resize_with(self.nodes.len(), Vec::new);
        self.nodes[at] = Some(node);
    }

    fn boot_all(&mut self, hosts: Range<usize>, founders: &Range<usize>, clock: u64) {
        hosts.clone().for_each(|at| self.boot(at, founders, IdentityRecord::default(), clock));
        self.wait(20);
        assert!(hosts.into_iter().all(|at| self.node(at).readiness().is_ok()));
    }

    fn grown(founders: usize, size: usize) -> Self {
        let mut sim = Self::new(0);
        sim.boot_all(0..size, &(0..founders), TODAY_MS);
        sim
    }

    fn wait(&mut self, seconds: u64) {
        self.pass(Duration::from_secs(seconds));
    }

    /// Cuts the hosts below `boundary` off from the rest. Zero heals the network.
    fn cut_below(&mut self, boundary: usize) {
        self.network.connect(self.nodes.len(), |from, to| (from < boundary) == (to < boundary));
    }

    fn fenced(&self) -> Vec<usize> {
        let is_fenced = |node: &Node| node.readiness() == Err(Unready::Fenced);
        (0..self.nodes.len()).filter(|at| self.nodes[*at].as_ref().is_some_and(is_fenced)).collect()
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn only_the_second_cluster_is_fenced_when_a_cut_heals_whatever_its_size_and_clock() {
    for (founders, wiped, size) in [(1, 1, 2), (1, 1, 3), (1, 2, 3), (3, 3, 5)] {
        for clock in
            [TODAY_MS, TODAY_MS + HOUR_MS, 0].into_iter().filter(|clock| *clock > 0 || founders == wiped)
        {
            let mut sim = NodeSim::grown(founders, size);
            sim.cut_below(wiped);
            sim.boot_all(0..wiped, &(0..founders), clock);
            for boundary in [0, wiped] {
                sim.cut_below(boundary);
                sim.wait(if boundary == 0 { 2 } else { 30 });
                assert_eq!(sim.fenced(), Vec::from_iter(0..wiped), "{founders} of {size}, clock {clock}");
            }
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn late_dns_fences_the_second_cluster_and_its_joiner_and_no_other_node_joins_it() {
    // Either the survivors learn the initial member's new address, or that member learns the address of its seed.
    for (at, seed) in [(1, 3), (3, 1)] {
        let mut sim = NodeSim::grown(1, 3);
        assert!(!sim.node(1).wants_seeds(sim.now));
        sim.nodes[0] = None;
        sim.boot_all(3..5, &(3..4), TODAY_MS);
        assert!(sim.node(1).wants_seeds(sim.now));
        sim.nodes[at].as_mut().unwrap().set_seeds(sim.now, Vec::new(), vec![addr(seed)]);
        sim.wait(2);
        assert_eq!(sim.fenced(), [3, 4]);
        assert!((1..3).all(|at| sim.node(at).readiness().is_ok()));
        sim.boot(5, &(3..4), IdentityRecord::default(), TODAY_MS);
        sim.wait(5);
        assert_eq!(sim.node(5).cluster(), None);
    }
}

#[test]
fn a_fence_can_be_lifted_only_while_the_older_cluster_is_silent() {
    let mut sim = NodeSim::grown(1, 3);
    sim.cut_below(1);
    sim.boot_all(0..1, &(0..1), TODAY_MS);
    for (boundary, is_lifted) in [(0, false), (1, true), (0, false)] {
        sim.cut_below(boundary);
        sim.wait(6);
        let reply = sim.nodes[0].as_mut().unwrap().admin(sim.now, &AdminRequest::AbandonOldData);
        assert_eq!(matches!(reply, Some(AdminReply::Done(_))), is_lifted, "{reply:?}");
        sim.wait(1);
        assert_eq!(sim.node(0).readiness().is_ok(), is_lifted);
    }
}

#[test]
fn the_successor_of_a_fenced_node_waits_for_the_older_cluster() {
    let mut sim = NodeSim::grown(1, 3);
    let grant = crate::directory::identity_file::Grant::Joined { cluster: ClusterId([9; 16]) };
    let mut persisted = IdentityRecord { grant, ..IdentityRecord::default() };
    persisted.set_fenced(true);
    sim.cut_below(1);
    sim.boot(0, &(0..1), IdentityRecord::decode(&persisted.encode()).unwrap(), TODAY_MS);
    sim.wait(30);
    assert_eq!(sim.node(0).cluster(), None);
    sim.cut_below(0);
    sim.wait(10);
    assert_eq!((sim.node(0).cluster(), sim.fenced()), (sim.node(1).cluster(), Vec::new()));
}

#[test]
fn a_returning_node_of_an_abandoned_cluster_does_not_fence_its_replacement() {
    let mut sim = NodeSim::grown(1, 2);
    sim.cut_below(1);
    sim.boot(0, &(0..1), IdentityRecord { members: vec![addr(1)], ..IdentityRecord::default() }, TODAY_MS);
    sim.wait(20);
    sim.cut_below(0);
    sim.wait(5);
    assert!(sim.node(0).waits_for().contains("two clusters") && sim.node(0).readiness().is_ok());
}
