//! Nodes of two releases in one cluster, as while daemons are updated one by one.

use haystack_wire::datagram::{VERSIONS, Versions};
use haystack_wire::frame::Class;
use haystack_wire::level::Level;
use haystack_wire::link::FEATURES;

use super::*;

#[test]
fn newer_release_joins_and_its_unknown_messages_are_dropped_and_counted() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let mut config = Config::new("later", addr(3), Vec::new());
    config.seeds = vec![addr(0), addr(1)];
    config.links.versions = Versions { min: VERSIONS.max, max: VERSIONS.max + 1 };
    let later = sim.add(config, &[]);
    sim.pass(Duration::from_secs(15));
    assert_eq!(sim.state_of(sim.node(later).id()), Some(NodeState::Up));
    assert!(sim.node(later).groups().count() >= 2, "it has replicas");

    // Send a message of an unknown kind, as a later release might, in every message class.
    let before: Vec<u64> = (0..3).map(|at| sim.node(at).stats().drop_malformed).collect();
    let now = sim.now;
    let ids = [0, 1, 2].map(|at| sim.node(at).id());
    let node = sim.nodes[later].as_mut().unwrap();
    for id in ids {
        let link = node.transport.endpoint_mut().link_to(id).unwrap();
        for class in Class::ALL {
            node.transport
                .endpoint_mut()
                .send(now, link, class, Bytes::from_static(b"\xfe of a later release"))
                .unwrap();
        }
    }
    sim.pass(Duration::from_secs(5));
    let after: Vec<u64> = (0..3).map(|at| sim.node(at).stats().drop_malformed).collect();
    assert_eq!(after, before.iter().map(|count| count + 4).collect::<Vec<_>>());
    assert!(
        sim.live()
            .all(|node| node.readiness().is_ok() && node.groups().all(|group| group.leader().is_some()))
    );
}

/// Makes a node stand in for a release that lacks a feature bit, or only the oldest level.
fn outdated(mut config: Config, lacks_bit: bool) -> Config {
    config.links.features = FEATURES >> u32::from(lacks_bit);
    config.links.levels = (!lacks_bit).then(|| Level::OLDEST.previous().window());
    Config { feature_level: Level::OLDEST.previous(), ..config }
}

#[test]
fn a_daemon_older_than_the_previous_release_is_not_admitted_at_any_level() {
    for (lacks_bit, level) in
        [(false, Level::FIRST), (false, Level::OLDEST), (true, Level::FIRST), (true, Level::OLDEST)]
    {
        let mut sim = NodeSim::new(0);
        for at in 0..3 {
            let config = Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect());
            sim.add(Config { partitions: 4, first_level: Some(level), ..config }, &[]);
        }
        sim.pass(Duration::from_secs(5));
        let config = Config { seeds: vec![addr(0), addr(1)], ..Config::new("old", addr(3), Vec::new()) };
        let old = sim.add(outdated(config, lacks_bit), &[]);
        sim.pass(Duration::from_secs(15));
        assert!(sim.node(0).map().is_some());
        assert_eq!((sim.state_of(sim.node(old).id()), sim.node(old).groups().count()), (None, 0));
        assert!(sim.node(0).endpoint().stats().release_mismatch > 0);
    }
}

#[test]
fn an_outdated_initial_member_prevents_a_bootstrap_and_is_named_with_the_remedy() {
    for lacks_bit in [false, true] {
        let mut sim = NodeSim::new(0);
        for at in 0..3 {
            let config = Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect());
            sim.add(if at == 2 { outdated(config, lacks_bit) } else { config }, &[]);
        }
        sim.pass(Duration::from_secs(15));
        assert!(sim.live().all(|node| node.cluster().is_none()));
        let said = sim.node(0).status(sim.now).waits_for;
        assert!(
            said.contains(&format!("{} runs an incompatible release: upgrade haystackd", addr(2))),
            "{said}"
        );
    }
}
