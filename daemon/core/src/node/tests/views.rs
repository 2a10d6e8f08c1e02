//! View changes planned by the coordinator.

use std::collections::BTreeSet;

use haystack_wire::ids::{HistoryId, LogIndex, SessionId, ViewId};
use haystack_wire::keys::Rights;
use haystack_wire::message::client::{Command, Request, RequestBody, Write};
use haystack_wire::message::plan::{Order, PlanId, Settings};
use haystack_wire::message::view::{Change, ViewMessage};

use super::*;
use crate::group::ReplyTo;

impl NodeSim {
    /// Submits an admin request to the coordinator.
    pub(super) fn order(&mut self, order: Order) {
        let coordinator = self.live().find_map(Node::coordinator).unwrap().node;
        let now = self.now;
        let node = self.nodes.iter_mut().flatten().find(|node| node.id() == coordinator).unwrap();
        node.admin(now, &AdminRequest::Order { order, dry: false });
    }

    /// Whether every group has a leader, matches the map, and has `degree` running replicas.
    fn is_whole(&self, degree: usize) -> bool {
        let map = self.live().filter_map(Node::map).max_by_key(|map| map.epoch).unwrap();
        let holds = |node: &NodeId, group| {
            self.live()
                .any(|other| other.id() == *node && other.worker.group(group).is_some_and(Group::votes))
        };
        map.partitions.iter().all(|partition| {
            partition.replicas.len() == degree
                && partition.replicas.iter().all(|node| holds(node, partition.group))
                && self.live().any(|node| node.worker.group(partition.group).is_some_and(Group::leads))
        })
    }

    /// Runs until [`Self::is_whole`] holds.
    pub(super) fn until_whole(&mut self, degree: usize) {
        let start = self.now;
        while !self.is_whole(degree) {
            self.pass(Duration::from_millis(100));
            assert!(self.now - start < Duration::from_secs(60), "not repaired in a minute");
        }
    }

    /// How many groups a node has replicas of.
    fn held(&self, at: usize) -> usize {
        self.node(at).groups().count()
    }
}

/// A balanced cluster of three initial members and `more` joined nodes.
pub(super) fn grown(more: usize, partitions: u32) -> NodeSim {
    let mut sim = NodeSim::founders(3, 3, partitions);
    sim.pass(Duration::from_secs(3));
    for number in 0..more {
        sim.join(&format!("m{number}"), &[]);
    }
    sim.pass(Duration::from_secs(20));
    sim.until_whole(3);
    sim
}

#[test]
fn joined_nodes_get_their_share_of_replicas() {
    let sim = grown(3, 8);
    for at in 0..6 {
        let data = sim.node(at).groups().filter(|group| group.id() != GroupId::DIRECTORY).count();
        assert_eq!(data, 4, "of 8 partitions times 3 replicas on 6 nodes: node {at}");
    }
}

#[test]
fn drain_empties_the_node_and_keeps_full_replication() {
    let mut sim = grown(2, 4);
    let node = sim.node(1).id();
    sim.order(Order::Drain { node });
    sim.pass(Duration::from_secs(15));
    sim.until_whole(3);
    assert_eq!(sim.held(1), 0);
    assert_eq!(sim.state_of(node), Some(NodeState::Draining));
}

#[test]
#[ignore = "tests/run full-size"]
fn replicas_of_a_dead_coordinator_are_replaced() {
    let mut sim = grown(2, 4);
    for _ in 0..2 {
        // Kill the current coordinator.
        let coordinator = sim.live().next().unwrap().coordinator().unwrap().node;
        let at =
            (0..5).find(|at| sim.nodes[*at].as_ref().is_some_and(|node| node.id() == coordinator)).unwrap();
        sim.nodes[at] = None;
        // Wait more than a minute, so that the dead nodes are no longer expected back and the directory drops them.
        sim.pass(Duration::from_secs(100));
        sim.until_whole(3);
        let replicas = &sim.live().next().unwrap().map().unwrap().directory.replicas;
        let live = replicas.iter().filter(|node| sim.live().any(|other| other.id() == **node)).count();
        assert!(
            (live - 1) * 2 > replicas.len(),
            "the directory can lose one more: {live} of {}",
            replicas.len()
        );
    }
}

#[test]
fn split_keeps_both_partitions_on_the_same_nodes() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    sim.order(Order::Split { group: GroupId(1) });
    sim.pass(Duration::from_secs(3));
    sim.until_whole(3);
    let map = sim.node(0).map().unwrap();
    let numbers: Vec<u32> = map.partitions.iter().map(|partition| partition.group.0).collect();
    assert_eq!(numbers, [1, 3, 2]);
    assert!((0..3).all(|at| sim.held(at) == 4));
}

#[test]
fn replicas_of_a_split_partition_get_the_new_map_at_once() {
    let mut sim = NodeSim::founders(7, 7, 4);
    sim.pass(Duration::from_secs(3));
    sim.order(Order::Split { group: GroupId(1) });
    let holds = |sim: &NodeSim| sim.live().any(|node| node.hosts(GroupId(5)));
    let knows = |node: &Node| node.map().unwrap().partition(GroupId(5)).is_some();
    while !holds(&sim) {
        sim.pass(TURN);
    }
    // The new group's election, its report, the directory's decision and the delivery of the map take nine one-way
    // trips in total.
    sim.pass(10 * TURN);
    assert!(sim.live().filter(|node| node.hosts(GroupId(1))).all(knows));
}

/// Drains and stops the three initial members, then restarts a node whose seeds were among them. If `drained` is set,
/// that node is drained before its restart.
fn restarted(drained: bool) -> NodeSim {
    let mut sim = grown(3, 2);
    for at in 0..3 {
        let node = sim.node(at).id();
        sim.order(Order::Drain { node });
        sim.pass(Duration::from_secs(10));
    }
    sim.pass(Duration::from_secs(20));
    let old = sim.node(5).id();
    if drained {
        sim.order(Order::Drain { node: old });
        sim.pass(Duration::from_secs(20));
    }
    let members = sim.nodes[5].as_ref().unwrap().control.cluster().bootstrap().members().to_vec();
    (0..3).chain([5]).for_each(|at| sim.nodes[at] = None);
    let mut config = Config::new("m2", addr(5), Vec::new());
    config.seeds = vec![addr(0), addr(1)];
    let grant = crate::directory::identity_file::Grant::Joined { cluster: sim.node(3).cluster().unwrap() };
    let mut persisted = IdentityRecord { grant, members, ..IdentityRecord::fresh(&config.name) };
    persisted.begin(old);
    let node = NodeId([66; 16]);
    persisted.begin(node);
    let identity = Identity { node, boot: Boot::default(), persisted };
    let log = Logger::root(slog::Discard, o!());
    sim.nodes[5] = Some(Node::new(config, identity, sim.now, Rng::from_u64(66), log));
    sim
}

#[test]
#[ignore = "tests/run full-size"]
fn restarted_node_is_admitted_although_all_its_seeds_are_gone() {
    for drained in [true, false] {
        let mut sim = restarted(drained);
        // Admission takes a while, since most nodes that could confirm the predecessor's exit are gone too.
        sim.pass(Duration::from_secs(30));
        assert_eq!(sim.node(5).standing(), Standing::Member, "{drained}: {}", sim.node(5).waits_for());
    }
}

impl NodeSim {
    /// Submits a command to a group's leader, and waits for it to be applied.
    fn propose(&mut self, group: GroupId, command: &Command) {
        let now = self.now;
        let leads = |node: &&mut Node| node.worker.group(group).is_some_and(Group::leads);
        let node = self.nodes.iter_mut().flatten().find(leads).unwrap();
        let body = RequestBody::Command(RequestBody::command(command));
        let request = Request { id: 1, group, history: HistoryId(0), body };
        assert_eq!(
            node.worker.handle_request(now, ReplyTo::default(), Rights::ALL, &request),
            Handled::Taken
        );
        self.pass(Duration::from_millis(500));
    }
}

#[test]
fn learner_that_replays_a_split_reaches_the_same_state() {
    let mut sim = grown(1, 1);
    let group = GroupId(1);
    sim.propose(group, &Command::OpenSession);
    let session = SessionId { group, index: LogIndex(0) };
    for (seq, key) in (1..).zip(["a", "b", "c", "d"]) {
        let write = Write::Put { key: key.into(), value: "v".into() };
        sim.propose(group, &Command::Write { session, seq, ack_below: seq, write });
    }
    sim.order(Order::Split { group });
    sim.pass(Duration::from_secs(3));
    let map = sim.node(0).map().unwrap();
    let leaves = map.partition(group).unwrap().replicas[2];
    sim.order(Order::Drain { node: leaves });
    sim.pass(Duration::from_secs(10));
    sim.until_whole(3);
    let states: BTreeSet<u128> = sim
        .live()
        .filter_map(|node| node.worker.group(group))
        .map(|group| group.machine().digest())
        .collect();
    assert_eq!(states.len(), 1, "one state");
}

#[test]
#[ignore = "tests/run full-size"]
fn next_plan_starts_without_waiting_for_a_timer() {
    let mut sim = grown(2, 64);
    let node = sim.node(4).id();
    assert!(sim.held(4) > 4 * Settings::default().max_concurrent_repairs as usize);
    sim.order(Order::Drain { node });
    let start = sim.now;
    while sim.held(4) > 0 {
        sim.pass(TURN);
    }
    // The drain needs five rounds of plans with a few messages each. Waiting for a periodic timer between rounds would
    // exceed this limit.
    assert!(sim.now - start < Duration::from_millis(1_500), "{:?}", sim.now - start);
}

#[test]
fn former_replicas_do_not_forward_requests_in_a_loop() {
    let mut sim = NodeSim::founders(5, 5, 1);
    sim.pass(Duration::from_secs(3));
    let group = GroupId(1);
    let without: Vec<usize> = (0..5).filter(|at| !sim.node(*at).hosts(group)).collect();
    let [one, other] = without[..] else { panic!("three of five have a replica") };
    for (at, named) in [(one, other), (other, one)] {
        let named = sim.node(named).id();
        sim.nodes[at].as_mut().unwrap().router.set_route(group, named);
        let Node { router, transport, worker, control, .. } = sim.nodes[at].as_mut().unwrap();
        let asked = router
            .guess_leader(&Context { now: sim.now, transport, worker }, control.cluster(), group)
            .unwrap();
        assert!(sim.node(at).worker.voters_of(group).contains(&asked));
    }
}

#[test]
fn replica_retired_by_the_map_never_votes_in_its_view_again() {
    let mut sim = NodeSim::founders(3, 3, 1);
    sim.pass(Duration::from_secs(3));
    let now = sim.now;
    let node = sim.nodes[2].as_mut().unwrap();
    let start = node.worker.group(GroupId(1)).unwrap().began();
    let old = node.map().unwrap().clone();
    let mut map = old.clone();
    map.epoch.0 += 1;
    map.partitions[0].view = ViewId(1);
    map.partitions[0].replicas.retain(|other| *other != node.id());
    node.adopt_map(now, map);
    assert!(!node.hosts(GroupId(1)));
    // The directory is recovered with an older map.
    let mut recovered = old;
    recovered.epoch.0 = 1 << 48;
    for _ in 0..2 {
        recovered.epoch.0 += 1;
        node.adopt_map(now, recovered.clone());
    }
    node.on_view_message(now, NodeId([1; 16]), ViewMessage::Begun { start, leader: None });
    assert!(!node.hosts(GroupId(1)), "a voter that lost its promises must not rejoin");
}

#[test]
fn forced_recovery_includes_a_split_off_partition_that_the_map_lacks() {
    let mut sim = NodeSim::founders(3, 3, 1);
    sim.pass(Duration::from_secs(3));
    sim.order(Order::Split { group: GroupId(1) });
    let new = GroupId(2);
    while !sim.live().any(|node| node.hosts(new)) {
        sim.pass(TURN);
    }
    let keeps = (0..3).find(|at| sim.node(*at).hosts(new)).unwrap();
    assert!(sim.node(keeps).map().unwrap().partition(new).is_none());
    (0..3).filter(|other| *other != keeps).for_each(|other| sim.nodes[other] = None);
    sim.pass(Duration::from_secs(15));
    // Recover the directory and then every partition in the map, as `haystackctl recover` does.
    let groups: Vec<GroupId> =
        sim.node(keeps).map().unwrap().partitions.iter().map(|part| part.group).collect();
    let now = sim.now;
    let node = sim.nodes[keeps].as_mut().unwrap();
    for group in core::iter::once(GroupId::DIRECTORY).chain(groups) {
        let history = HistoryId(0);
        node.admin(now, &AdminRequest::Recover { group, history }).unwrap();
    }
    sim.pass(Duration::from_secs(60));
    let node = sim.node(keeps);
    let map = node.map().unwrap();
    assert!(map.partitions.iter().all(|part| part.history > HistoryId(0)), "map lacks the recovery");
}

#[test]
#[ignore = "tests/run full-size"]
fn group_is_recoverable_after_its_next_view_loses_its_majority() {
    let mut sim = NodeSim::founders(7, 7, 1);
    sim.pass(Duration::from_secs(3));
    let group = GroupId(1);
    let leads = |sim: &NodeSim| (0..7).find(|at| sim.node(*at).worker.group(group).is_some_and(Group::leads));
    let at = leads(&sim).unwrap();
    let leader = sim.node(at).id();
    let view = sim.node(at).worker.group(group).unwrap().view();
    let stays =
        *sim.node(at).worker.group(group).unwrap().replicas().iter().find(|node| **node != leader).unwrap();
    let replicas = vec![leader, stays];
    // Shrink the group from three replicas to two, as when the degree is lowered.
    let change = Change { plan: PlanId(77), group, view, replicas, division: None };
    while !sim.node(at).worker.group(group).unwrap().broadcast().stopped() {
        let now = sim.now;
        sim.nodes[at].as_mut().unwrap().on_view_message(
            now,
            leader,
            ViewMessage::Change { change: change.clone(), relayed: false },
        );
        sim.pass(TURN);
    }
    // One of the next view's two voters crashes, which leaves that view without a majority.
    let dies = (0..7).find(|at| sim.node(*at).id() == stays).unwrap();
    sim.nodes[dies] = None;
    sim.pass(Duration::from_secs(120));
    let now = sim.now;
    let node = sim.nodes[at].as_mut().unwrap();
    let own = node.worker.group(group).unwrap();
    let serves = own.leads() && !own.broadcast().stopped();
    let reply = node.admin(now, &AdminRequest::Recover { group, history: HistoryId(0) }).unwrap();
    assert!(serves || matches!(reply, AdminReply::Done(_)), "{reply:?}");
}

#[test]
fn group_is_recoverable_after_a_learner_dies_at_the_stop_sign() {
    let mut sim = NodeSim::founders(1, 1, 1);
    sim.pass(Duration::from_secs(3));
    sim.join("m0", &[]);
    let ends = |sim: &NodeSim| {
        sim.node(0)
            .groups()
            .find(|group| group.id() != GroupId::DIRECTORY && group.broadcast().stopped())
            .map(Group::id)
    };
    let mut turns = 0;
    while ends(&sim).is_none() {
        sim.pass(TURN);
        turns += 1;
        assert!(turns < 6000, "never grows");
    }
    let group = ends(&sim).unwrap();
    sim.nodes[1] = None;
    sim.pass(Duration::from_secs(300));
    let now = sim.now;
    let node = sim.nodes[0].as_mut().unwrap();
    let own = node.worker.group(group).unwrap();
    let serves = own.leads() && !own.broadcast().stopped();
    let reply = node.admin(now, &AdminRequest::Recover { group, history: HistoryId(0) }).unwrap();
    assert!(serves || matches!(reply, AdminReply::Done(_)), "{reply:?}");
}

#[test]
#[ignore = "tests/run full-size"]
fn split_is_recorded_although_its_leader_cannot_reach_the_coordinator() {
    let mut sim = NodeSim::founders(7, 7, 1);
    sim.pass(Duration::from_secs(3));
    let group = GroupId(1);
    let new = GroupId(2);
    let coordinator = sim.node(0).coordinator().unwrap().node;
    let place = |sim: &NodeSim, id: NodeId| (0..7).find(|at| sim.node(*at).id() == id).unwrap();
    let replicas = sim.node(0).map().unwrap().partition(group).unwrap().replicas.clone();
    if sim.node(place(&sim, coordinator)).worker.group(group).is_some_and(Group::leads) {
        let node = *replicas.iter().find(|id| **id != coordinator).unwrap();
        sim.order(Order::Lead { group, node });
        sim.pass(Duration::from_secs(2));
    }
    let leader = (0..7).find(|at| sim.node(*at).worker.group(group).is_some_and(Group::leads)).unwrap();
    let coordinator_at = place(&sim, coordinator);
    assert_ne!(leader, coordinator_at);
    sim.order(Order::Split { group });
    while !sim.live().any(|node| node.hosts(new)) {
        sim.pass(TURN);
    }
    sim.network.cut_both(leader, coordinator_at);
    sim.pass(Duration::from_secs(120));
    assert!(
        sim.live().any(|node| node.map().unwrap().partition(new).is_some()),
        "the map does not show the split"
    );
}

#[test]
#[ignore = "tests/run full-size"]
fn paused_node_rejoins_after_all_its_directory_peers_were_replaced() {
    let mut sim = grown(1, 4);
    let asleep = sim.nodes[2].take();
    // The spare node takes over the paused node's replicas.
    sim.pass(Duration::from_secs(30));
    for at in [0, 1] {
        let old = sim.nodes[at].take().unwrap().id();
        let mut config = Config::new(&format!("n{at}"), addr(sim.nodes.len()), Vec::new());
        config.seeds = vec![addr(3)];
        sim.add(config, &[old]);
        sim.pass(Duration::from_secs(30));
    }
    let directory = sim.node(3).map().unwrap().directory.replicas.clone();
    assert!([3, 4, 5].iter().all(|at| directory.contains(&sim.node(*at).id())), "{directory:?}");
    sim.nodes[2] = asleep;
    sim.events[2].clear();
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.node(2).map(), sim.node(3).map());
    assert!(sim.node(2).readiness().is_ok());
    sim.until_whole(3);
    for group in sim.node(2).groups() {
        assert!(group.leader().is_some(), "group {} is stuck in an obsolete view", group.id());
    }
}
