//! Forced recovery after the loss of a majority.

use std::assert_matches;

use haystack_wire::ids::ViewId;
use haystack_wire::message::plan::{Order, PlanId, Settings};
use haystack_wire::message::view::{Change, ViewMessage};

use super::*;

/// Forces the recovery of every group that node `at` knows.
fn recover_all(sim: &mut NodeSim, at: usize) -> Vec<AdminReply> {
    let now = sim.now;
    let node = sim.nodes[at].as_mut().unwrap();
    let map = node.map().unwrap();
    let mut groups = vec![(GroupId::DIRECTORY, map.history)];
    groups.extend(map.partitions.iter().map(|partition| (partition.group, partition.history)));
    let ask = |(group, history)| node.admin(now, &AdminRequest::Recover { group, history }).unwrap();
    groups.into_iter().map(ask).collect()
}

#[test]
fn forced_recovery_survives_the_return_of_the_old_majority() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    let refused = recover_all(&mut sim, 0);
    assert!(refused.iter().all(|told| matches!(told, AdminReply::Refused(_))), "{refused:?}");
    let paused = (sim.nodes[1].take(), sim.nodes[2].take());
    sim.pass(Duration::from_secs(5));
    let told = recover_all(&mut sim, 0);
    assert!(told.iter().all(|told| matches!(told, AdminReply::Done(_))), "{told:?}");
    sim.pass(Duration::from_secs(3));
    assert!(sim.node(0).groups().all(Group::leads));
    let histories: Vec<_> = sim.node(0).groups().map(Group::history).collect();
    assert!(histories.iter().all(|history| history.0 > 0));
    // The other two nodes were only paused, and form a majority of the old views.
    (sim.nodes[1], sim.nodes[2]) = paused;
    sim.pass(Duration::from_secs(60));
    sim.until_whole(3);
    for node in sim.live() {
        let now: Vec<_> = node.groups().map(Group::history).collect();
        assert_eq!(now, histories, "all replicas share one history");
    }
}

impl NodeSim {
    fn at(&self, node: NodeId) -> usize {
        (0..self.nodes.len()).find(|at| self.nodes[*at].as_ref().is_some_and(|own| own.id() == node)).unwrap()
    }

    fn recover(&mut self, at: usize, group: u32) -> AdminReply {
        let now = self.now;
        let node = self.nodes[at].as_mut().unwrap();
        let group = GroupId(group);
        let history = node.worker.newest_view(group).map_or(HistoryId(0), |start| start.history);
        node.admin(now, &AdminRequest::Recover { group, history }).unwrap()
    }

    /// The history IDs of a group's replicas.
    fn histories(&self, group: GroupId) -> BTreeSet<HistoryId> {
        self.live().filter_map(|node| Some(node.worker.group(group)?.history())).collect()
    }
}

fn told(reply: &AdminReply) -> &str {
    match reply {
        AdminReply::Done(told) | AdminReply::Refused(told) => told,
        other => panic!("{other:?}"),
    }
}

#[test]
fn recovery_without_any_replica_starts_empty_and_warns() {
    let mut sim = NodeSim::founders(7, 7, 2);
    sim.pass(Duration::from_secs(3));
    let lost = sim.node(0).map().unwrap().partition(GroupId(1)).unwrap().replicas.clone();
    let places: Vec<usize> = lost.iter().map(|node| sim.at(*node)).collect();
    places.iter().for_each(|at| sim.nodes[*at] = None);
    sim.pass(Duration::from_secs(3));
    let at = (0..7).find(|at| sim.nodes[*at].is_some()).unwrap();
    // Recover the directory first, since the crashed nodes may have been a majority of its replicas too.
    sim.recover(at, 0);
    let reply = sim.recover(at, 1);
    assert_matches!(&reply, AdminReply::Done(told) if told.contains("EMPTY"));
    let again = sim.recover(at, 1);
    assert_matches!(&again, AdminReply::Refused(told) if told.contains("nothing is lost"));
    sim.pass(Duration::from_secs(3));
    let group = sim.node(at).worker.group(GroupId(1)).unwrap();
    assert!(group.leads() && group.history() > HistoryId(0));
    let part = sim.node(at).map().unwrap().partition(GroupId(1)).unwrap().clone();
    assert_eq!(part.history, group.history(), "the map says so too");
    sim.pass(Duration::from_secs(40));
    assert_eq!(sim.node(at).map().unwrap().partition(GroupId(1)).unwrap().replicas.len(), 3);
}

#[test]
fn recovery_on_an_empty_node_is_refused_while_another_has_data() {
    let mut sim = NodeSim::founders(7, 7, 1);
    sim.pass(Duration::from_secs(3));
    let replicas = sim.node(0).map().unwrap().partitions[0].replicas.clone();
    let stranger = (0..7).find(|at| !replicas.contains(&sim.node(*at).id())).unwrap();
    assert!(told(&sim.recover(stranger, 1)).contains("nothing is lost"));
    assert!(told(&sim.recover(stranger, 9)).contains("there is no partition 9"));
    let first = sim.at(replicas[0]);
    let second = sim.at(replicas[1]);
    sim.nodes[first] = None;
    sim.nodes[second] = None;
    sim.pass(Duration::from_secs(3));
    assert!(told(&sim.recover(stranger, 1)).contains("recover it there"));
    let left = sim.at(replicas[2]);
    assert!(told(&sim.recover(left, 1)).contains("from its local replica"));
    let now = sim.now;
    let old = HistoryId(0);
    let late = AdminRequest::Recover { group: GroupId(1), history: old };
    let reply = sim.nodes[left].as_mut().unwrap().admin(now, &late).unwrap();
    assert!(told(&reply).contains("already been recovered"), "{reply:?}");
}

#[test]
fn concurrent_recoveries_converge_on_one_history() {
    let mut sim = NodeSim::founders(0, 0, 2);
    for at in 0..5 {
        let mut config = Config::new(&format!("n{at}"), addr(at), (0..5).map(addr).collect());
        config.partitions = 2;
        config.replicas = 5;
        sim.add(config, &[]);
    }
    sim.pass(Duration::from_secs(3));
    (0..3).for_each(|at| sim.nodes[at] = None);
    sim.pass(Duration::from_secs(3));
    for group in 0..=2 {
        let both = [3, 4].map(|at| sim.recover(at, group));
        assert!(both.iter().any(|reply| matches!(reply, AdminReply::Done(_))), "{both:?}");
    }
    sim.pass(Duration::from_secs(30));
    for group in (0..=2).map(GroupId) {
        assert_eq!(sim.histories(group).len(), 1, "{group}");
        let map = sim.node(3).map().unwrap();
        assert_eq!(sim.node(4).map(), Some(map));
        assert!(sim.live().any(|node| node.worker.group(group).is_some_and(Group::leads)), "{group}");
    }
}

/// Splits the only partition while one replica is cut off. Returns that replica's node, and those of the others.
fn split_without_one_replica() -> (NodeSim, usize, Vec<usize>) {
    let mut sim = NodeSim::founders(5, 5, 1);
    sim.pass(Duration::from_secs(3));
    let replicas = sim.node(0).map().unwrap().partitions[0].replicas.clone();
    let coordinator = sim.node(0).coordinator().unwrap().node;
    let late = *replicas.iter().rev().find(|node| **node != coordinator).unwrap();
    let at = sim.at(late);
    sim.cut_off(at, true);
    sim.pass(Duration::from_secs(2));
    let now = sim.now;
    let place = sim.at(coordinator);
    let order = AdminRequest::Order { order: Order::Split { group: GroupId(1) }, dry: false };
    sim.nodes[place].as_mut().unwrap().admin(now, &order);
    sim.pass(Duration::from_secs(3));
    assert_eq!(sim.node(place).map().unwrap().partitions.len(), 2);
    let others = replicas.iter().filter(|node| **node != late).map(|node| sim.at(*node)).collect();
    (sim, at, others)
}

fn lose_all_replicas_that_have_split() -> (NodeSim, usize) {
    let (mut sim, at, others) = split_without_one_replica();
    others.into_iter().for_each(|other| sim.nodes[other] = None);
    (sim, at)
}

fn assert_leads_both_halves(node: &Node) {
    let map = node.map().unwrap();
    assert_eq!(map.partitions.len(), 2);
    for part in &map.partitions {
        let group = node.worker.group(part.group).unwrap();
        assert!(group.leads() && part.history > HistoryId(0) && group.history() == part.history);
        assert_eq!(group.began().slots, Some(part.slots()));
        assert!(group.store().unwrap().applied() <= group.broadcast().applied());
    }
}

#[test]
fn replica_that_missed_a_split_recovers_both_partitions() {
    let (mut sim, at) = lose_all_replicas_that_have_split();
    sim.cut_off(at, false);
    sim.pass(Duration::from_secs(4));
    assert_eq!(sim.node(at).map().unwrap().partitions.len(), 2, "the node's map has the split");
    assert_matches!(sim.recover(at, 1), AdminReply::Done(_));
    sim.pass(Duration::from_secs(3));
    assert_leads_both_halves(sim.node(at));
}

#[test]
fn replica_that_learns_of_a_split_after_its_recovery_recovers_both_partitions() {
    let (mut sim, at) = lose_all_replicas_that_have_split();
    assert_eq!(sim.node(at).map().unwrap().partitions.len(), 1, "the node's map lacks the split");
    assert_matches!(sim.recover(at, 1), AdminReply::Done(_));
    sim.cut_off(at, false);
    sim.pass(Duration::from_secs(20));
    assert_leads_both_halves(sim.node(at));
}

#[test]
fn repeated_recovery_spares_a_healthy_half_that_is_not_reachable_yet() {
    let (mut sim, at, others) = split_without_one_replica();
    assert_matches!(sim.recover(at, 1), AdminReply::Done(_));
    let is_cut = |from, to| from == at && others.contains(&to);
    sim.network.connect(sim.nodes.len(), |from, to| !is_cut(from, to) && !is_cut(to, from));
    let map = PartitionMap::clone(sim.node(others[0]).map().unwrap());
    let half = map.partitions[1].group;
    sim.nodes[at].as_mut().unwrap().adopt_map(sim.now, map);
    sim.pass(Duration::from_secs(3));
    sim.cut_off(at, false);
    sim.pass(Duration::from_secs(10));
    assert_eq!(sim.histories(half), [HistoryId(0)].into());
    let recovered = sim.node(at).worker.group(GroupId(1)).unwrap().history();
    assert_eq!(sim.node(at).map().unwrap().partitions[0].history, recovered);
}

#[test]
#[ignore = "tests/run full-size"]
fn node_unknown_to_the_recovered_directory_keeps_its_data() {
    let mut sim = views::grown(1, 4);
    let settings = Settings { pause_repairs: true, ..Settings::default() };
    sim.order(Order::Set(settings));
    sim.pass(Duration::from_secs(1));
    let old = sim.node(3).id();
    sim.nodes[3] = None;
    let at = sim.join("m0", &[old]);
    sim.cut_off(2, true);
    sim.pass(Duration::from_secs(30));
    let node = sim.node(at).id();
    let held: Vec<GroupId> = sim.node(at).groups().map(Group::id).collect();
    assert!(!held.is_empty());
    sim.nodes[0] = None;
    sim.nodes[1] = None;
    // Once reconnected, the node pulls a newer map, but its replica of the directory stays as it is.
    assert_eq!(sim.node(2).map().unwrap().record(node), None, "its directory is older");
    sim.cut_off(2, false);
    sim.pass(Duration::from_secs(4));
    assert!(told(&sim.recover(2, 0)).contains("from its local replica"));
    for group in &held {
        assert!(told(&sim.recover(at, group.0)).contains("from its local replica"), "{group}");
    }
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.node(at).waits_for(), "");
    let map = sim.node(2).map().unwrap();
    let record = map.record(node).unwrap();
    assert_eq!((record.state, &*record.info.name, record.info.addr), (NodeState::Up, "m0", addr(at)));
    for group in held {
        assert!(map.partition(group).unwrap().replicas.contains(&node));
        assert!(sim.live().any(|node| node.worker.group(group).is_some_and(Group::leads)));
    }
}

#[test]
fn recovered_map_does_not_remove_nodes_that_it_omits() {
    let mut sim = NodeSim::founders(3, 3, 1);
    sim.pass(Duration::from_secs(3));
    let before = sim.node(0).map().unwrap().clone();
    let at = sim.join("n9", &[]);
    let node = sim.node(at).id();
    sim.pass(Duration::from_secs(3));
    let now = sim.now;
    let third = sim.nodes[0].as_mut().unwrap();
    assert!(third.map().unwrap().record(node).is_some());
    let mut recovered = before;
    recovered.history = HistoryId(1 << 21);
    recovered.epoch = Epoch(1 << 49);
    third.adopt_map(now, recovered.clone());
    assert!(!third.has_ended(node) && third.endpoint().link_to(node).is_some());
    // Within one history, a node that drops out of the table has been removed.
    let ended = recovered.nodes.remove(1).info.node;
    recovered.epoch.0 += 1;
    third.adopt_map(now, recovered);
    assert!(third.has_ended(ended));
}

#[test]
fn recovery_finds_a_replica_in_a_view_that_the_map_lacks() {
    let mut sim = NodeSim::founders(5, 5, 1);
    sim.pass(Duration::from_secs(3));
    let group = GroupId(1);
    let before = sim.node(0).map().unwrap().clone();
    let replicas = &before.partition(group).unwrap().replicas;
    let has = |at: &usize| replicas.contains(&sim.node(*at).id());
    let (old, others): (Vec<usize>, Vec<usize>) = (0..5).partition(has);
    let leader = *old.iter().find(|at| sim.node(**at).worker.group(group).unwrap().leads()).unwrap();
    let stays = *old.iter().find(|at| **at != leader).unwrap();
    let comes = others[0];
    let stranger = others[1];
    let next = [leader, stays, comes].map(|at| sim.node(at).id()).to_vec();
    let change = Change { plan: PlanId(77), group, view: ViewId(0), replicas: next, division: None };
    while !sim.node(comes).worker.group(group).is_some_and(Group::votes) {
        let message = ViewMessage::Change { change: change.clone(), relayed: false };
        let now = sim.now;
        let from = sim.node(stranger).id();
        sim.nodes[leader].as_mut().unwrap().on_view_message(now, from, message);
        sim.pass(TURN);
    }
    sim.nodes[leader] = None;
    sim.nodes[stays] = None;
    sim.pass(Duration::from_secs(5));
    assert_eq!(sim.node(stranger).map().unwrap().partition(group), before.partition(group));
    let status = sim.gathered(stranger);
    let told = status.groups.iter().find(|told| told.group == group).unwrap();
    let left: Vec<NodeId> =
        told.replicas.iter().filter(|replica| replica.report.is_some()).map(|replica| replica.node).collect();
    assert_eq!(left, [sim.node(comes).id()]);
    assert_matches!(sim.recover(comes, 1), AdminReply::Done(told) if told.contains("from its local replica"));
}
