//! How the partition map is kept fresh, and what the client does with it.

use std::assert_matches;

use haystack_wire::ids::{Epoch, NodeId};
use haystack_wire::message::client::Effect;
use haystack_wire::message::directory::NodeState;

use super::fake::{ClientSim, ms};
use crate::error::Error;
use crate::{Answer, Operation};

/// More nodes than the client's limit on connections learned from the map.
const MANY: usize = 20;

fn written(answer: Result<Answer, Error>) {
    assert_matches!(answer, Ok(Answer::Applied { effect: Effect::Written, .. }));
}

fn put(sim: &mut ClientSim) {
    written(sim.call(Operation::put("a", "1"), 5000));
}

/// A cluster with one partition on `replicas`, and a client that is configured with a single daemon.
fn sim(seed: u64, daemons: usize, replicas: &[usize], given: usize) -> ClientSim {
    let sim = ClientSim::with(seed, daemons, 1, |config| {
        let addr = config.addresses[given];
        config.addresses = vec![addr];
    });
    let nodes: Vec<NodeId> = replicas.iter().map(|index| sim.daemons[*index].node).collect();
    let mut cluster = sim.cluster();
    cluster.map().partitions[0].replicas = nodes;
    cluster.group(1).leader = Some(replicas[0]);
    drop(cluster);
    sim
}

/// Writes a key, and runs until every daemon in the map has answered a map request.
fn settle(sim: &mut ClientSim) {
    put(sim);
    sim.run(100);
}

fn seen(sim: &ClientSim, daemon: usize) -> usize {
    sim.daemons[daemon].seen.len()
}

fn epoch(sim: &ClientSim) -> Option<Epoch> {
    sim.client.map().map(|map| map.epoch)
}

#[test]
fn a_hint_of_a_newer_epoch_fetches_the_map() {
    let mut sim = sim(1, 3, &[0, 1, 2], 0);
    settle(&mut sim);
    assert_eq!(epoch(&sim), Some(Epoch(1)));
    sim.cluster().map().epoch = Epoch(5);
    settle(&mut sim);
    assert_eq!(epoch(&sim), Some(Epoch(1)), "the leader serves without a hint: nothing is wrong");
    sim.cluster().group(1).leader = Some(1);
    settle(&mut sim);
    assert_eq!(epoch(&sim), Some(Epoch(5)));
}

#[test]
fn after_a_stale_map_reply_the_next_hint_makes_the_client_request_the_map_again() {
    let mut sim = sim(2, 3, &[0, 1, 2], 0);
    settle(&mut sim);
    let map = sim.cluster().map().clone();
    sim.cluster().map().epoch = Epoch(2);
    sim.cluster().group(1).leader = Some(1);
    put(&mut sim);
    // The daemon answers the map request with an old map.
    sim.cluster().map = Some(map);
    sim.run(100);
    assert_eq!(epoch(&sim), Some(Epoch(1)));
    sim.cluster().map().epoch = Epoch(2);
    sim.cluster().group(1).leader = Some(2);
    settle(&mut sim);
    assert_eq!(epoch(&sim), Some(Epoch(2)));
}

#[test]
fn a_hint_from_a_node_without_a_replica_routes_directly_to_the_leader() {
    for daemons in [4, MANY] {
        let mut sim = sim(3, daemons, &[daemons - 1, daemons - 2], 0);
        put(&mut sim);
        sim.run(10);
        let forwarder = seen(&sim, 0);
        let leader = seen(&sim, daemons - 1);
        put(&mut sim);
        put(&mut sim);
        assert_eq!(seen(&sim, 0), forwarder, "of {daemons}");
        assert_eq!(seen(&sim, daemons - 1), leader + 2, "of {daemons}");
    }
}

#[test]
fn the_client_uses_nodes_from_the_map_when_its_configured_ones_are_gone() {
    for daemons in [4, MANY] {
        let mut sim = sim(4, daemons, &[daemons - 2, 0], 3);
        // Fetch only the map, so that no reply has hinted at another node.
        sim.run(100);
        assert!(sim.client.map().is_some());
        sim.daemons[3].alive = false;
        let start = sim.now;
        put(&mut sim);
        assert!(sim.now - start < ms(3000), "of {daemons}: {:?}", sim.now - start);
    }
}

#[test]
fn connections_to_a_large_cluster_are_limited_and_prefer_live_nodes() {
    let mut sim = sim(5, MANY, &[10, 11, 12], 3);
    sim.run(100);
    let called = |sim: &ClientSim| sim.client.connected().map(|(node, _)| node.0[0] - 1).collect::<Vec<_>>();
    assert_eq!(called(&sim), [3, 0, 1, 2], "configured node, then directory replicas");
    {
        let mut cluster = sim.cluster();
        let directory = [5, 6, 7].map(|index: u8| NodeId([index; 16]));
        let map = cluster.map();
        map.epoch = Epoch(2);
        map.directory.replicas = directory.to_vec();
        map.nodes[4].state = NodeState::Down;
        map.nodes[5].state = NodeState::Gone;
    }
    settle(&mut sim);
    let now = called(&sim);
    assert!(now.contains(&6), "{now:?}");
    assert!(!now.contains(&4) && !now.contains(&5), "{now:?}");
    // A removed node is not dialled even if a hint names it, as its address may be invalid.
    let gone = sim.client.map().unwrap().nodes[5].info.clone();
    sim.client.servers.dial(sim.now, gone.node);
    assert!(!sim.client.servers.dialled.contains(&gone.addr));
}
