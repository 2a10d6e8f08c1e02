//! Network partitions, address changes and foreign clusters.

use haystack_wire::ids::{Ballot, ClusterId, Epoch, HistoryId, ViewId};
use haystack_wire::message::membership::{Beacon, GOSSIP_LIMIT, MemberState};

use super::super::Output;
use super::harness::{Harness, SwimSim, addr, seconds};

#[test]
#[ignore = "tests/run full-size"]
fn membership_converges_after_hour_long_network_partition() {
    for seed in 0..3 {
        let mut sim = SwimSim::formed(seed, 7);
        sim.shared.check_codec = false;
        sim.network.faults.loss = 0.05;
        // The seeds are all on one side.
        sim.network.isolated.extend(3..7);
        sim.run(seconds(3600));
        for (one, other) in [(0, 3), (6, 2)] {
            assert_eq!(sim.sees(one, other), Some(MemberState::Dead));
        }
        assert_eq!(sim.sees(0, 1), Some(MemberState::Alive));
        assert_eq!(sim.sees(5, 6), Some(MemberState::Alive));
        sim.network.heal();
        let took = sim.until(seconds(60), SwimSim::complete);
        assert!(took.is_some(), "membership did not converge");
    }
}

#[test]
fn network_partition_heals_without_seeds() {
    let mut sim = SwimSim::formed(5, 4);
    for node in 0..4 {
        sim.act(node, |swim, now| swim.set_seeds(now, Vec::new()));
    }
    sim.network.isolated.extend([2, 3]);
    sim.run(seconds(600));
    assert_eq!(sim.sees(0, 2), Some(MemberState::Dead));
    sim.network.heal();
    assert!(sim.until(seconds(60), SwimSim::complete).is_some());
}

#[test]
fn isolated_node_rejoins_after_network_heals() {
    let mut sim = SwimSim::formed(6, 5);
    sim.network.isolated.insert(0);
    sim.run(seconds(300));
    assert!(sim.nodes[0].swim.wants_seeds());
    assert!(!sim.nodes[1].swim.wants_seeds());
    sim.network.heal();
    assert!(sim.until(seconds(40), SwimSim::complete).is_some());
    assert!(!sim.nodes[0].swim.wants_seeds());
}

#[test]
fn two_clusters_with_each_others_seeds_never_merge() {
    let mut sim = SwimSim::empty(7);
    for host in 0..6 {
        let mut config = sim.config(host);
        config.seeds = (0..6).map(addr).collect();
        config.cluster = ClusterId([host as u8 % 2; 16]);
        sim.start(config);
    }
    sim.run(seconds(120));
    for (one, other) in [(0, 1), (3, 4), (5, 2)] {
        assert_eq!(sim.sees(one, other), None);
    }
    for node in 0..6 {
        assert_eq!(sim.nodes[node].swim.live(), 3);
        assert!(sim.counter(node, "drop_cluster") > 0);
    }
}

#[test]
fn receiving_join_request_does_not_mark_node_as_joined() {
    let mut sim = SwimSim::empty(11);
    sim.network.cut(0, 1);
    for (host, seed) in [(0, 1), (1, 0)] {
        let mut config = sim.config(host);
        config.seeds = vec![addr(seed)];
        sim.start(config);
    }
    assert!(sim.until(seconds(2), |sim| sim.sees(0, 1).is_some()).is_some());
    // From here on, only the node that received the join request can establish contact.
    sim.act(1, |swim, now| swim.set_seeds(now, Vec::new()));
    sim.network.heal();
    assert!(sim.until(seconds(3), SwimSim::complete).is_some());
}

#[test]
fn joining_node_becomes_known_although_its_seed_fails() {
    for seed in 13..16 {
        let mut sim = SwimSim::formed(seed, 4);
        // Cut the joining node's only seed off from the other members, so that it cannot gossip the join before it
        // crashes.
        sim.network.connect(4, |from, _| from != 0);
        let mut config = sim.config(4);
        config.seeds = vec![addr(0)];
        sim.start(config);
        let knows = |sim: &SwimSim| (0..4).all(|other| sim.sees(4, other).is_some());
        assert!(sim.until(seconds(10), knows).is_some());
        sim.crash(0);
        let took = sim.until(seconds(60), |sim| (1..4).all(|other| sim.sees(other, 4).is_some()));
        assert!(took.is_some(), "the joining node stayed unknown");
    }
}

#[test]
fn seed_node_stops_its_frequent_join_requests_once_another_member_knows_it() {
    let mut sim = SwimSim::empty(12);
    for (host, seed) in [(0, 9), (1, 0)] {
        let mut config = sim.config(host);
        config.seeds = vec![addr(seed)];
        sim.start(config);
    }
    assert!(sim.until(seconds(2), SwimSim::complete).is_some());
    sim.run(seconds(3));
    sim.reset();
    sim.run(seconds(20));
    let asked = sim.nodes[0].bytes / GOSSIP_LIMIT as u64;
    assert!(asked < 10, "{} bytes, as if it asked each second", sim.nodes[0].bytes);
}

#[test]
fn a_node_that_moves_is_found_at_its_new_address() {
    let mut sim = SwimSim::formed(8, 5);
    sim.move_to(3, addr(300));
    assert!(sim.until(seconds(10), SwimSim::complete).is_some());
    assert_eq!(sim.deaths(), []);
    let changed =
        |(_, output): &(_, Output)| matches!(output, Output::Changed(member) if member.addr == addr(300));
    assert!((0..3).all(|node| sim.nodes[node].outputs.iter().any(changed)));
}

#[test]
fn cluster_reconnects_through_seeds_after_all_addresses_change() {
    let mut sim = SwimSim::formed(9, 6);
    // All nodes change their addresses during a total network outage.
    sim.network.faults.loss = 1.0;
    for node in 0..6 {
        sim.move_to(node, addr(600 + node));
    }
    sim.run(seconds(90));
    sim.network.faults.loss = 0.0;
    assert!((0..6).all(|node| sim.nodes[node].swim.wants_seeds()));
    for node in 0..6 {
        sim.act(node, |swim, now| swim.set_seeds(now, vec![addr(600), addr(601)]));
    }
    assert!(sim.until(seconds(40), SwimSim::complete).is_some());
}

#[test]
fn newest_directory_beacon_reaches_all_members() {
    let mut sim = SwimSim::formed(10, 32);
    let beacon = |epoch, view| Beacon {
        epoch: Epoch(epoch),
        history: HistoryId(0),
        view: ViewId(view),
        coordinator: Ballot { n: 3, priority: 0, node: Default::default() },
    };
    sim.act(9, |swim, now| swim.set_beacon(now, beacon(5, 1)));
    sim.act(20, |swim, now| swim.set_beacon(now, beacon(4, 2)));
    let all = |sim: &SwimSim| sim.nodes.iter().all(|node| node.swim.beacon() == beacon(5, 2));
    let took = sim.until(seconds(10), all).expect("the beacon does not get everywhere");
    assert!(took <= seconds(3), "{took:?}");
    let heard = |(_, output): &(_, Output)| matches!(output, Output::Beacon { beacon: heard, .. } if *heard == beacon(5, 2));
    assert!(sim.nodes.iter().all(|node| node.outputs.iter().any(heard)));
}
