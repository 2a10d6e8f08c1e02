//! Readiness, guarded shutdown and leader balance across restarts.

use haystack_wire::message::plan::Order;

use super::*;

impl NodeSim {
    fn until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) {
        let end = self.now + limit;
        while !condition(self) {
            assert!(self.now < end, "not within {limit:?}");
            self.pass(TURN);
            for at in 0..self.nodes.len() {
                if self.events[at].iter().any(|event| matches!(event, Event::Stopped { .. })) {
                    self.nodes[at] = None;
                }
            }
        }
    }

    fn terminate(&mut self, at: usize) {
        let now = self.now;
        self.nodes[at].as_mut().unwrap().handle_command(now, Command::Stop).unwrap();
    }

    /// Kills the process, if it still runs, and starts its successor.
    fn replace(&mut self, at: usize) -> usize {
        self.nodes[at] = None;
        let mut config = Config::new(&format!("n{at}"), addr(self.nodes.len()), Vec::new());
        config.seeds = (0..self.nodes.len()).map(addr).collect();
        self.add(config, &[NodeId([at as u8 + 1; 16])])
    }

    /// Counts each group's live voters that have its state, and returns the lowest count.
    fn redundancy(&self) -> usize {
        let partitions = self.live().find_map(Node::map).unwrap().partitions.len() as u32;
        let voters = || self.live().flat_map(Node::groups).filter(|group| group.broadcast().can_lead());
        (0..=partitions).map(|id| voters().filter(|group| group.id().0 == id).count()).min().unwrap()
    }

    fn leader_counts(&self) -> Vec<usize> {
        let leads = |group: &&Group| group.leads() && group.id() != GroupId::DIRECTORY;
        self.live().map(|node| node.groups().filter(leads).count()).collect()
    }
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn ready_cluster(nodes: usize) -> NodeSim {
    let mut sim = NodeSim::founders(nodes, nodes, 12);
    sim.until(seconds(20), |sim| sim.live().all(|node| node.readiness().is_ok()));
    sim.pass(seconds(3));
    sim
}

#[test]
#[ignore = "tests/run full-size"]
fn a_restarted_node_is_ready_only_when_every_group_can_lose_a_replica() {
    for (nodes, clean) in [(3, true), (3, false), (4, true), (6, false)] {
        let mut sim = ready_cluster(nodes);
        for at in 0..nodes {
            if clean {
                sim.terminate(at);
                sim.until(seconds(1), |sim| sim.nodes[at].is_none());
            }
            let new = sim.replace(at);
            sim.until(seconds(30), |sim| sim.node(new).readiness().is_ok());
            assert!(sim.redundancy() >= 3, "{nodes} nodes, restart {at}");
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn returning_node_is_not_ready_until_shrunken_groups_regain_full_replication() {
    let mut sim = ready_cluster(3);
    sim.terminate(0);
    sim.until(seconds(90), |sim| sim.node(1).groups().all(|group| group.replicas().len() == 2));
    let new = sim.replace(0);
    sim.until(seconds(30), |sim| sim.node(new).readiness().is_ok());
    assert_eq!(sim.redundancy(), 3);
}

#[test]
fn survivors_stay_ready_when_a_peer_dies() {
    let mut sim = ready_cluster(3);
    sim.events.iter_mut().for_each(Vec::clear);
    sim.nodes[0] = None;
    sim.pass(seconds(20));
    assert!(!sim.events.iter().flatten().any(|event| matches!(event, Event::NotReady(_))));
}

#[test]
fn an_isolated_node_without_replicas_is_not_ready() {
    let mut sim = ready_cluster(3);
    let spare = sim.join("spare", &[]);
    sim.until(seconds(5), |sim| sim.node(spare).readiness().is_ok());
    sim.cut_off(spare, true);
    sim.until(seconds(3), |sim| sim.node(spare).readiness() == Err(Unready::Isolated));
}

#[test]
fn a_shutdown_right_after_a_crash_and_restart_waits_for_the_repair() {
    let mut sim = ready_cluster(3);
    sim.replace(0);
    sim.terminate(1);
    sim.until(seconds(30), |sim| sim.nodes[1].is_none());
    assert_eq!(sim.redundancy(), 2);
}

#[test]
fn two_of_five_nodes_that_stop_together_leave_every_majority_intact() {
    let mut sim = ready_cluster(5);
    sim.terminate(1);
    sim.terminate(2);
    sim.until(seconds(10), |sim| sim.live().count() == 3);
    sim.until(seconds(10), |sim| sim.redundancy() == 3);
}

/// Three nodes and a spare. Node 0 is dead, and the shutdown of node 1 waits for a repair that will not begin.
fn cluster_awaiting_repair() -> NodeSim {
    let mut sim = ready_cluster(3);
    let mut settings = sim.node(0).map().unwrap().settings;
    settings.repair_after_ms = Some(600_000);
    sim.ask(0, AdminRequest::Order { order: Order::Set(settings), dry: false });
    sim.nodes[0] = None;
    let spare = sim.join("spare", &[]);
    sim.until(seconds(20), |sim| sim.node(spare).standing() == Standing::Member);
    sim.terminate(1);
    sim.pass(seconds(10));
    assert!(sim.events[1].contains(&Event::AwaitingRepair));
    assert!(!sim.events[1].contains(&Event::HandingOver));
    sim
}

#[test]
#[ignore = "tests/run full-size"]
fn a_pause_of_the_other_voter_or_of_the_spare_does_not_end_the_wait_for_a_repair() {
    for peer in [2, 3] {
        let mut sim = cluster_awaiting_repair();
        let paused = sim.nodes[peer].take();
        sim.pass(seconds(3));
        assert!(!sim.node(1).status(sim.now).nodes.iter().any(|row| row.addr == addr(peer) && row.up));
        sim.nodes[peer] = paused;
        sim.pass(seconds(5));
        assert!(!sim.events[1].contains(&Event::HandingOver), "node {peer}");

        // Without that peer, no repair is possible.
        sim.nodes[peer] = None;
        sim.until(seconds(10), |sim| sim.nodes[1].is_none());
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn shutdown_stops_waiting_for_a_repair_after_a_timeout_or_a_second_stop_request() {
    for insists in [false, true] {
        let mut sim = cluster_awaiting_repair();
        if insists {
            sim.terminate(1);
        }
        sim.until(if insists { seconds(3) } else { REPAIR_WAIT_MAX }, |sim| sim.nodes[1].is_none());
    }
}

#[test]
fn a_whole_cluster_stops_quickly() {
    for (nodes, stagger_ms) in [(3, 0), (5, 0), (5, 50), (3, 500)] {
        let mut sim = ready_cluster(nodes);
        for at in 0..nodes {
            sim.terminate(at);
            let next = sim.now + Duration::from_millis(stagger_ms);
            sim.until(seconds(1), |sim| sim.now >= next);
        }
        sim.until(seconds(3), |sim| sim.live().count() == 0);
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn leaders_rebalance_after_a_restart_and_after_a_network_cut() {
    let mut sim = ready_cluster(3);
    sim.replace(0);
    sim.until(seconds(20), |sim| sim.leader_counts() == [4, 4, 4]);
    sim.pass(seconds(120));
    sim.cut_off(1, true);
    sim.pass(seconds(2));
    sim.cut_off(1, false);
    sim.pass(seconds(1));
    assert_eq!(sim.leader_counts()[0], 0);
    sim.until(seconds(20), |sim| sim.leader_counts() == [4, 4, 4]);
}

#[test]
fn manual_leader_transfer_is_not_undone_by_leader_balancing() {
    let mut sim = ready_cluster(3);
    let node = sim.node(0).id();
    let follows = |group: &&Group| !group.leads() && group.id() != GroupId::DIRECTORY;
    let group = sim.node(0).groups().find(follows).unwrap().id();
    sim.ask(0, AdminRequest::Order { order: Order::Lead { group, node }, dry: false });
    sim.pass(seconds(30));
    assert_eq!(sim.leader_counts()[0], 5);
}
