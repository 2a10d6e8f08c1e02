//! Nodes of two releases in one cluster, as while daemons are updated one by one.

use haystack_wire::datagram::{VERSIONS, Versions};
use haystack_wire::frame::Class;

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
