//! Withdrawn bootstrap grants, badly timed exits, and address changes.

use std::assert_matches;

use super::*;

#[test]
fn node_that_withdrew_its_bootstrap_grant_does_not_vote_and_reports_why() {
    let mut sim = NodeSim::new(3);
    while !sim.node(2).waits_for().contains("accepted the proposal") {
        sim.pass(TURN);
        assert!(sim.now < Instant::ZERO + Duration::from_secs(3));
    }
    // The node sends its bootstrap grant, but is isolated before it learns that the bootstrap was committed.
    sim.pass(TURN);
    sim.cut_off(2, true);
    sim.pass(Duration::from_secs(3));
    assert_eq!(sim.node(0).standing(), Standing::Member);
    let now = sim.now;
    let told = sim.nodes[2].as_mut().unwrap().admin(now, &AdminRequest::AbandonOldData).unwrap();
    assert_matches!(told, AdminReply::Done(_));
    sim.network.heal();
    sim.pass(Duration::from_secs(20));
    assert_eq!(sim.node(2).standing(), Standing::Standby);
    assert_eq!(sim.node(2).groups().count(), 0);
    let word = sim.node(2).waits_for();
    assert!(word.contains("Restart this daemon"), "{word}");
    // Restarting the node lets it vote again.
    let old = sim.node(2).id();
    sim.nodes[2] = None;
    let at = sim.join("n2", &[old]);
    sim.pass(Duration::from_secs(10));
    assert_eq!(sim.node(at).standing(), Standing::Member);
    assert_eq!(sim.state_of(old), None);
}

#[test]
fn removed_node_cannot_link_to_newer_members() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    let late = sim.node(1).id();
    let paused = sim.nodes[2].take();
    let now = sim.now;
    sim.nodes[0].as_mut().unwrap().with_cluster(now, |cluster, cx| cluster.declare_gone(cx, old));
    sim.pass(Duration::from_secs(5));
    assert_eq!(sim.state_of(old), Some(NodeState::Gone));
    // Start a process at the second node's address that has never linked to the removed node.
    let mut config = Config::new("n1", addr(1), Vec::new());
    config.seeds = vec![addr(0)];
    let grant = crate::directory::identity_file::Grant::Joined { cluster: sim.node(0).cluster().unwrap() };
    let mut persisted = IdentityRecord { grant, ..IdentityRecord::fresh("n1") };
    persisted.begin(late);
    let node = NodeId([77; 16]);
    persisted.begin(node);
    let identity = Identity { node, boot: Boot::default(), persisted };
    let log = Logger::root(slog::Discard, o!());
    sim.nodes[1] = Some(Node::new(config, identity, sim.now, Rng::from_u64(77), log));
    sim.pass(Duration::from_secs(3));
    assert!(sim.node(1).map().is_some());
    sim.nodes[2] = paused;
    for _ in 0..100 {
        sim.pass(Duration::from_millis(100));
        assert!(sim.node(1).endpoint().link_to(old).is_none(), "at {:?}", sim.now);
    }
    assert!(sim.node(2).waits_for().contains("was removed from the cluster"));
}

#[test]
fn departure_is_remembered_until_the_nodes_admission_is_applied() {
    let mut sim = NodeSim::founders(3, 3, 1);
    sim.pass(Duration::from_secs(3));
    let before = sim.node(0).map().unwrap().clone();
    let at = sim.join("n9", &[]);
    let node = sim.node(at).id();
    sim.pass(Duration::from_secs(3));
    let after = sim.node(0).map().unwrap().clone();
    let now = sim.now;
    sim.nodes[at].as_mut().unwrap().handle_command(now, Command::Stop).unwrap();
    sim.pass(Duration::from_secs(5));
    // Simulate the node's leave message arriving first, then an unrelated map, and only then the map that admits the
    // node.
    let founder = sim.nodes[0].as_mut().unwrap();
    founder.with_cluster(now, |cluster, cx| cluster.apply_node_states(cx, Some(&before), &before));
    founder.with_cluster(now, |cluster, cx| cluster.apply_node_states(cx, Some(&before), &after));
    assert!(founder.has_ended(node));
}

#[test]
fn bootstrap_follows_address_changes_of_initial_members() {
    let wrong: Vec<SocketAddr> = vec![addr(0), addr(1), addr(9)];
    let mut sim = NodeSim::founders(0, 3, 2);
    for at in 0..2 {
        let mut config = Config::new(&format!("n{at}"), addr(at), wrong.clone());
        config.partitions = 2;
        sim.add(config, &[]);
    }
    let right: Vec<SocketAddr> = (0..3).map(addr).collect();
    let mut config = Config::new("n2", addr(2), right.clone());
    config.partitions = 2;
    sim.add(config, &[]);
    sim.pass(Duration::from_secs(3));
    assert!(sim.live().all(|node| node.standing() == Standing::Founding && node.wants_seeds(sim.now)));
    let now = sim.now;
    for node in sim.nodes.iter_mut().flatten() {
        node.set_seeds(now, right.clone(), Vec::new());
    }
    sim.pass(Duration::from_secs(5));
    assert!(sim.live().all(|node| node.standing() == Standing::Member));
}

#[test]
fn a_daemon_that_moved_introduces_itself_with_its_new_address() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    let now = sim.now;
    sim.nodes[2].as_mut().unwrap().set_addr(now, addr(50));
    let told = sim.node(2).control.cluster().bootstrap().introduction();
    let DirectoryMessage::Introduce { info, .. } = told else { panic!("{told:?}") };
    assert_eq!(info.addr, addr(50));
}

#[test]
fn two_nodes_stopping_together_promptly_transfer_leadership_to_the_remaining_nodes() {
    let mut sim = NodeSim::founders(5, 5, 16);
    sim.pass(Duration::from_secs(3));
    let now = sim.now;
    // Send `Stop` twice to each node, because the second request skips the wait for a repair.
    for at in [1, 1, 2, 2] {
        sim.nodes[at].as_mut().unwrap().handle_command(now, Command::Stop).unwrap();
    }
    sim.pass(Duration::from_millis(200));
    for at in [1, 2] {
        assert!(sim.events[at].iter().any(|event| matches!(event, Event::Stopped { .. })), "node {at}");
    }
    let gone = [1, 2].map(|at| sim.node(at).id());
    let led = |at| sim.node(at).groups().filter_map(|group: &Group| group.leader()).collect::<Vec<_>>();
    let leaders: Vec<Ballot> = [0, 3, 4].into_iter().flat_map(led).collect();
    assert!(!leaders.is_empty() && leaders.iter().all(|leader| !gone.contains(&leader.node)), "{leaders:?}");
}

#[test]
fn non_member_is_not_ready() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    let one = sim.node(1).id();
    let two = sim.node(2).id();
    sim.nodes[1] = None;
    sim.nodes[2] = None;
    let at = [sim.join("n1", &[one]), sim.join("n2", &[two])];
    sim.pass(Duration::from_secs(10));
    for at in at {
        assert_ne!(sim.node(at).standing(), Standing::Member);
        assert!(!sim.events[at].iter().any(|event| matches!(event, Event::Ready)), "node {at}");
    }
}
