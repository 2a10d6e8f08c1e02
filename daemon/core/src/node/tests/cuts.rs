//! Partially connected networks, and maps that reach only some nodes.

use haystack_wire::message::client::{Command, Request, RequestBody};
use haystack_wire::message::plan::Order;

use super::*;
use crate::group::Machine;

const GROUP: GroupId = GroupId(1);

impl NodeSim {
    fn place_of(&self, node: NodeId) -> usize {
        (0..self.nodes.len()).find(|at| self.node(*at).id() == node).unwrap()
    }

    fn leader(&self) -> usize {
        let leads = |at: &usize| self.node(*at).worker.group(GROUP).is_some_and(Group::leads);
        (0..self.nodes.len()).find(leads).unwrap()
    }

    /// The group's followers.
    fn followers(&self) -> Vec<usize> {
        let replicas = &self.node(0).map().unwrap().partition(GROUP).unwrap().replicas;
        replicas.iter().map(|node| self.place_of(*node)).filter(|at| *at != self.leader()).collect()
    }

    /// Sends a request repeatedly through node `at`, which has no replica, and returns whether the group applied it.
    fn serves(&mut self, at: usize) -> bool {
        for _ in 0..20 {
            let now = self.now;
            let body = RequestBody::Command(RequestBody::command(&Command::OpenSession));
            let request = Request { id: 1, group: GROUP, history: HistoryId(0), body };
            let origin = Requester::Client(LinkId(0)).reply_to(now, Caller::TRUSTED);
            self.nodes[at].as_mut().unwrap().on_request(now, origin, Rights::ALL, &request);
            self.pass(Duration::from_millis(300));
        }
        let machines = self.live().filter_map(|node| node.worker.group(GROUP)).map(Group::machine);
        machines.into_iter().any(|machine| matches!(machine, Machine::Data(store) if store.sessions() > 0))
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn node_pulls_the_map_from_a_peer_after_the_directory_dies() {
    for holder in 0..4 {
        let mut sim = NodeSim::founders(9, 9, 1);
        sim.pass(Duration::from_secs(2));
        let (directory, told): (Vec<usize>, Vec<usize>) =
            (0..9).partition(|at| sim.node(*at).hosts(GroupId::DIRECTORY));
        // Reconnect two of the nodes without a directory replica, so that their link comes last in each node's list of
        // peers.
        let now = sim.now;
        let other = sim.node(told[2]).id();
        let node = sim.nodes[told[1]].as_mut().unwrap();
        let link = node.transport.endpoint_mut().link_to(other).unwrap();
        node.transport.endpoint_mut().close(now, link);
        sim.pass(Duration::from_secs(2));
        let mut map = sim.node(0).map().cloned().unwrap();
        map.epoch.0 += 1;
        directory.into_iter().for_each(|at| sim.nodes[at] = None);
        let now = sim.now;
        for at in &told {
            let node = sim.nodes[*at].as_mut().unwrap();
            if *at == told[holder] {
                node.adopt_map(now, map.clone());
            } else {
                // The node's first request for the map goes to a peer that has exited.
                node.with_cluster(now, |cluster, cx| {
                    let beacon = Beacon { epoch: map.epoch, ..Beacon::default() };
                    cluster.on_beacon(cx, beacon, Some(map.directory.replicas[0]));
                });
            }
        }
        sim.pass(Duration::from_secs(20));
        assert!(told.iter().all(|at| sim.node(*at).map().unwrap().epoch == map.epoch), "{holder}");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn split_is_recorded_although_the_first_relay_cannot_reach_the_coordinator() {
    let mut sim = NodeSim::founders(7, 7, 1);
    sim.pass(Duration::from_secs(3));
    let coordinator_at = sim.place_of(sim.node(0).coordinator().unwrap().node);
    if sim.leader() == coordinator_at {
        let node = sim.node(sim.followers()[0]).id();
        sim.order(Order::Lead { group: GROUP, node });
        sim.pass(Duration::from_secs(2));
    }
    let leader = sim.leader();
    let new = GroupId(2);
    sim.order(Order::Split { group: GROUP });
    while !sim.live().any(|node| node.hosts(new)) {
        sim.pass(TURN);
    }
    let directory = sim.node(0).map().unwrap().directory.replicas.clone();
    let first = directory
        .into_iter()
        .map(|node| sim.place_of(node))
        .find(|at| ![leader, coordinator_at].contains(at));
    sim.network.cut_both(leader, coordinator_at);
    sim.network.cut_both(first.unwrap(), coordinator_at);
    sim.pass(Duration::from_secs(60));
    assert!(sim.live().any(|node| node.map().unwrap().partition(new).is_some()));
}

#[test]
fn request_is_forwarded_although_the_first_replica_cannot_reach_the_leader() {
    let mut sim = NodeSim::founders(5, 5, 1);
    sim.pass(Duration::from_secs(3));
    let asked = (0..5).find(|at| !sim.node(*at).hosts(GROUP)).unwrap();
    let leader = sim.leader();
    let first = sim.followers()[0];
    sim.network.cut_both(asked, leader);
    sim.network.cut_both(first, leader);
    sim.pass(Duration::from_secs(5));
    assert!(sim.serves(asked));
}

#[test]
fn request_is_forwarded_although_the_old_leader_cannot_reach_the_new_one() {
    let mut sim = NodeSim::founders(5, 5, 1);
    sim.pass(Duration::from_secs(3));
    let asked = (0..5).find(|at| !sim.node(*at).hosts(GROUP)).unwrap();
    let old = sim.leader();
    let id = sim.node(old).id();
    sim.nodes[asked].as_mut().unwrap().router.set_route(GROUP, id);
    sim.followers().into_iter().for_each(|other| sim.network.cut_both(old, other));
    sim.pass(Duration::from_secs(5));
    assert!(sim.serves(asked));
}
