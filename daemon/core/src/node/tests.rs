//! Tests of whole nodes on a lossless simulated network.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_kit::{Envelope, Faults, Network};
use haystack_wire::batch;
use haystack_wire::codec::{DecodeError, decode_whole};
use haystack_wire::frame::Class;
use haystack_wire::ids::{Boot, Epoch, GroupId, HistoryId, Slot, ViewId};
use haystack_wire::keys::Rights;
use haystack_wire::link::{self, EndpointConfig, LinkEvent, LinkId};
use haystack_wire::message::access::Caller;
use haystack_wire::message::admin::{AdminReply, AdminRequest, ClusterEvent};
use haystack_wire::message::client::{Refusal, Request, RequestBody};
use haystack_wire::message::directory::{DirectoryMessage, NodeInfo, NodeState, Partition};
use haystack_wire::message::download::DownloadRequest;
use haystack_wire::message::election::LeaderCheck;
use haystack_wire::message::membership::{Accused, Beacon, Gossip, GossipBody, MemberState, Update};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::accounts::Access;
use super::router::Requester;
use super::*;
use crate::directory::identity_file::IdentityRecord;
use crate::directory::machine::DirectoryCommand;
use crate::group::Handled;
use probe::Probe;

mod access;
mod admin;
mod batches;
mod checkups;
mod cuts;
mod endings;
mod fencing;
mod integrity;
mod leaving;
mod links;
mod long_writes;
mod memory;
mod probe;
mod recover;
mod restarts;
mod status;
mod succession;
mod undecided;
mod versions;
mod views;

const TURN: Duration = Duration::from_millis(10);
/// The host index of the admin client.
const ADMIN: usize = 1000;

struct NodeSim {
    now: Instant,
    nodes: Vec<Option<Node>>,
    events: Vec<Vec<Event>>,
    /// If set, connectionless gossip to and from this node is dropped, while its links keep working.
    links_only: Option<usize>,
    network: Network<Vec<u8>>,
    /// The link endpoint of the admin client.
    admin: Option<Endpoint>,
}

/// Whether a datagram is connectionless gossip (long header, kind 7).
fn is_gossip(datagram: &[u8]) -> bool {
    datagram[0] & 0x80 != 0 && datagram[6] == 7
}

fn addr(at: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7400 + at as u16))
}

impl NodeSim {
    /// Starts the first `count` of three initial members.
    fn new(count: usize) -> Self {
        Self::founders(count, 3, 2)
    }

    /// Starts the first `count` of `all` initial members.
    fn founders(count: usize, all: usize, partitions: u32) -> Self {
        let mut sim = Self {
            now: Instant::ZERO,
            nodes: Vec::new(),
            events: Vec::new(),
            links_only: None,
            network: Network::new(0, Faults::NONE),
            admin: None,
        };
        for at in 0..count {
            let mut config = Config::new(&format!("n{at}"), addr(at), (0..all).map(addr).collect());
            config.partitions = partitions;
            sim.add(config, &[]);
        }
        sim
    }

    /// Starts a process whose identity file lists predecessors.
    fn add(&mut self, config: Config, predecessors: &[NodeId]) -> usize {
        let persisted = IdentityRecord::fresh(&config.name);
        self.add_to(persisted, config, predecessors)
    }

    fn add_to(
        &mut self,
        mut persisted: IdentityRecord,
        mut config: Config,
        predecessors: &[NodeId],
    ) -> usize {
        config.bootstrap_delay = Duration::ZERO;
        let at = self.nodes.len();
        let node = NodeId([at as u8 + 1; 16]);
        predecessors.iter().for_each(|node| persisted.begin(*node));
        persisted.begin(node);
        let identity = Identity { node, boot: Boot::default(), persisted };
        let log = Logger::root(slog::Discard, o!());
        self.nodes.push(Some(Node::new(config, identity, self.now, Rng::from_u64(at as u64), log)));
        self.events.push(Vec::new());
        at
    }

    /// Adds a node that uses the first two nodes as its seeds.
    fn join(&mut self, name: &str, predecessors: &[NodeId]) -> usize {
        let mut config = Config::new(name, addr(self.nodes.len()), Vec::new());
        config.seeds = vec![addr(0), addr(1)];
        self.add(config, predecessors)
    }

    fn live(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    fn states(&self, at: usize) -> Vec<NodeState> {
        self.node(at).map().unwrap().nodes.iter().map(|record| record.state).collect()
    }

    /// Requests the cluster status through node `at`.
    fn gathered(&mut self, at: usize) -> Status {
        let AdminReply::Status(status) = self.ask(at, AdminRequest::Status) else { panic!("no status") };
        *status
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TURN;
            let mut send = |from, to: SocketAddr, datagram: &[u8]| {
                let Some(to) = (0..=ADMIN).find(|at| addr(*at) == to) else { return };
                if !(self.links_only.is_some_and(|at| at == from || at == to) && is_gossip(datagram)) {
                    self.network.send_datagram(self.now.as_nanos(), from, to, datagram);
                }
            };
            for (at, node) in self.nodes.iter_mut().enumerate() {
                let Some(node) = node else { continue };
                node.handle_timeout(self.now);
                while let Some(Record::Identity { lsn, .. }) = node.poll_persist(self.now) {
                    node.handle_persisted(self.now, lsn);
                }
                self.events[at].extend(core::iter::from_fn(|| node.poll_event()));
                let mut buf = Vec::new();
                while let Some(transmit) = node.poll_transmit(self.now, &mut buf) {
                    send(at, transmit.to, &buf);
                }
            }
            if let Some(admin) = &mut self.admin {
                admin.handle_timeout(self.now);
                let mut buf = Vec::new();
                while let Some(transmit) = admin.poll_transmit(self.now, &mut buf) {
                    send(ADMIN, transmit.to, &buf);
                }
            }
            while let Some(Envelope { from, to, mut message }) = self.network.receive(self.now.as_nanos()) {
                if let Some(Some(node)) = self.nodes.get_mut(to) {
                    node.handle_datagram(self.now, addr(from), &mut message);
                } else if let Some(admin) = self.admin.as_mut().filter(|_| to == ADMIN) {
                    admin.handle_datagram(self.now, addr(from), &mut message);
                }
            }
        }
    }

    /// Heals all links, then isolates a node from the other nodes if `cut` is set.
    fn cut_off(&mut self, at: usize, cut: bool) {
        self.network.connect(self.nodes.len(), |from, to| !cut || from != at && to != at);
    }

    /// A node's state in the directory.
    fn state_of(&self, node: NodeId) -> Option<NodeState> {
        self.node(0).map().unwrap().record(node).map(|record| record.state)
    }

    fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().unwrap()
    }

    /// Which initial members the first node considers up.
    fn up(&self) -> Vec<bool> {
        self.node(0).status(self.now).nodes.iter().map(|node| node.up).collect()
    }
}

#[test]
fn waiting_initial_members_track_which_peers_are_up() {
    let mut sim = NodeSim::new(2);
    for _ in 0..20 {
        sim.pass(Duration::from_millis(370));
        if sim.now > Instant::ZERO + Duration::from_secs(2) {
            assert_eq!(sim.up(), [true, true, false], "at {:?}", sim.now);
        }
    }
    assert!(sim.node(0).status(sim.now).waits_for.contains("2 of 3"));
    sim.nodes[1] = None;
    sim.pass(Duration::from_secs(3));
    assert_eq!(sim.up(), [true, false, false]);
    assert!(sim.node(0).status(sim.now).waits_for.contains("1 of 3"));
}

#[test]
fn three_nodes_bootstrap_and_report_readiness_changes() {
    let mut sim = NodeSim::new(3);
    sim.pass(Duration::from_secs(5));
    for at in 0..3 {
        let events = &sim.events[at];
        assert!(events.contains(&Event::Ready), "{events:?}");
        let member = Event::Standing { standing: Standing::Member, waits_for: String::new() };
        assert_eq!(events.iter().filter(|event| **event == member).count(), 1, "{events:?}");
        let status = sim.node(at).status(sim.now);
        assert!(status.nodes.iter().all(|node| node.up && node.standing == Some(Standing::Member)));
        assert_eq!(status.groups.len(), 3);
    }
    sim.nodes[1] = None;
    sim.nodes[2] = None;
    sim.pass(Duration::from_secs(3));
    let ready = sim.events[0].iter().rfind(|event| matches!(event, Event::Ready | Event::NotReady(_)));
    assert_eq!(ready, Some(&Event::NotReady(Unready::NoLeader)), "{:?}", sim.events[0]);
    assert!(sim.node(0).status(sim.now).groups.iter().all(|group| group.leader.is_none()));
    assert_eq!(sim.up(), [true, false, false]);
}

#[test]
fn voter_confirms_only_the_view_and_ballot_that_it_has_promised() {
    let mut sim = NodeSim::new(3);
    sim.pass(Duration::from_secs(2));
    let group = GroupId(1);
    let follower = sim.live().find(|node| !node.worker.group(group).unwrap().leads()).unwrap();
    let Ballot { n, node: leader, .. } = follower.worker.group(group).unwrap().leader().unwrap();
    let check = LeaderCheck { group, view: ViewId(0), n, nonce: 1 };
    assert!(follower.worker.confirms(leader, &check));
    assert!(!follower.worker.confirms(NodeId([9; 16]), &check));
    for wrong in [
        LeaderCheck { n: n - 1, ..check },
        LeaderCheck { n: n + 1, ..check },
        LeaderCheck { view: ViewId(1), ..check },
        LeaderCheck { group: GroupId(9), ..check },
    ] {
        assert!(!follower.worker.confirms(leader, &wrong), "{wrong:?}");
    }
}

#[test]
fn nine_nodes_bootstrap_with_three_replicas_and_agree_on_the_coordinator() {
    let mut sim = NodeSim::founders(9, 9, 64);
    sim.pass(Duration::from_secs(3));
    let coordinator = sim.node(0).coordinator().expect("a coordinator").node;
    for node in sim.live() {
        let map = node.map().expect("a map");
        assert_eq!(map.directory.replicas.len(), 5);
        assert!(map.directory.replicas.contains(&coordinator));
        assert_eq!(node.coordinator().map(|ballot| ballot.node), Some(coordinator));
        assert_eq!(node.standing(), Standing::Member);
        let held = node.groups().filter(|group| group.id() != GroupId::DIRECTORY).count();
        assert!((21..=22).contains(&held), "64 times 3 replicas on 9: {held}");
        assert!(node.groups().all(|group| group.leader().is_some()));
    }
    let status = sim.gathered(8);
    assert!(status.groups.iter().all(|group| group.leader.is_some() && group.replicas.len() >= 3));
    assert!(status.groups.iter().flat_map(|group| &group.replicas).all(|replica| replica.report.is_some()));
}

#[test]
fn initial_member_that_misses_the_first_map_still_starts_its_replicas() {
    let mut sim = NodeSim::founders(9, 9, 64);
    while sim.live().all(|node| node.map().is_none()) {
        sim.pass(TURN);
    }
    let mut map = sim.live().find_map(Node::map).cloned().unwrap();
    map.epoch = Epoch(map.epoch.0 + 2);
    let now = sim.now;
    let late =
        sim.nodes.iter_mut().flatten().find(|node| node.map().is_none()).expect("one that waits for a map");
    late.adopt_map(now, map);
    let held = late.groups().filter(|group| group.id() != GroupId::DIRECTORY).count();
    assert!((21..=22).contains(&held), "64 times 3 replicas on 9: {held}");
}

#[test]
#[ignore = "tests/run full-size"]
fn members_without_a_map_fetch_it_from_the_only_member_that_has_it() {
    let mut sim = NodeSim::founders(9, 9, 1);
    sim.pass(Duration::from_secs(2));
    let map = sim.node(0).map().cloned().expect("the cluster is founded");
    let told: Vec<usize> = (0..9).filter(|at| !sim.node(*at).hosts(GroupId::DIRECTORY)).collect();
    assert_eq!(told.len(), 4);
    // Simulate the loss of the first map on the other nodes.
    for at in (0..9).filter(|at| *at != told[0]) {
        sim.nodes[at].as_mut().expect("it runs").with_cluster(sim.now, |cluster, cx| cluster.forget_map(cx));
    }
    sim.pass(Duration::from_secs(20));
    assert!(told.iter().all(|at| sim.node(*at).map() == Some(&map)));
}

#[test]
fn map_does_not_start_an_empty_replica_of_a_split_off_partition() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(1));
    let now = sim.now;
    let node = sim.nodes[0].as_mut().expect("it runs");
    let mut map = node.map().cloned().expect("the cluster is founded");
    let mut half = map.partitions[1].clone();
    half.group = GroupId(3);
    half.first = Slot(half.last.0 - 9);
    map.partitions[1].last = Slot(half.first.0 - 1);
    map.partitions.push(half);
    map.epoch.0 += 1;
    node.adopt_map(now, map);
    assert_eq!(node.groups().map(|group| group.id().0).collect::<Vec<_>>(), [0, 1, 2]);
}

#[test]
#[ignore = "tests/run full-size"]
fn dead_coordinator_is_replaced_and_marked_down_in_the_node_table() {
    let mut sim = NodeSim::founders(5, 5, 8);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(0).coordinator().unwrap().node;
    let at = sim.live().position(|node| node.id() == old).unwrap();
    sim.nodes[at] = None;
    sim.pass(Duration::from_secs(2));
    for node in sim.live() {
        assert_ne!(node.coordinator().unwrap().node, old, "{} knows the new one", node.id());
        assert!(node.groups().all(|group| group.leader().is_some()));
    }
    sim.pass(Duration::from_secs(40));
    let survivor = (0..5).find(|other| *other != at).unwrap();
    let down = sim.states(survivor).iter().filter(|state| **state == NodeState::Down).count();
    assert_eq!(down, 1, "{:?}", sim.states(survivor));
}

#[test]
fn node_with_seeds_joins_as_a_spare_and_forwards_requests() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let at = sim.join("n9", &[]);
    sim.pass(Duration::from_secs(5));
    assert_eq!(sim.node(at).standing(), Standing::Member);
    assert_eq!(sim.node(at).groups().count(), 0);
    assert!(sim.events[at].contains(&Event::Ready));
    for other in 0..3 {
        assert_eq!(sim.states(other), [NodeState::Up; 4]);
    }
}

#[test]
fn a_restarted_daemon_takes_its_predecessors_place_in_the_table_at_once() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    sim.nodes[2] = None;
    let at = sim.join("n2", &[old]);
    sim.pass(Duration::from_secs(5));
    assert_eq!(sim.node(at).standing(), Standing::Member);
    let map = sim.node(0).map().unwrap();
    assert_eq!(map.record(old), None, "no group names it any more");
    assert!(map.partitions.iter().all(|partition| partition.replicas.contains(&sim.node(at).id())));
    assert_eq!(map.record(sim.node(at).id()).map(|record| record.state), Some(NodeState::Up));
}

#[test]
fn node_with_a_cluster_in_its_identity_file_gossips_from_startup() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    let cluster = sim.node(2).cluster().unwrap();
    sim.nodes[2] = None;
    let mut config = Config::new("n2", addr(sim.nodes.len()), Vec::new());
    config.seeds = vec![addr(0), addr(1)];
    let grant = crate::directory::identity_file::Grant::Joined { cluster };
    let at = sim.add_to(IdentityRecord { grant, ..IdentityRecord::fresh("n2") }, config, &[old]);
    sim.pass(Duration::from_secs(5));
    assert_eq!(sim.node(at).standing(), Standing::Member);
    assert_eq!(sim.node(at).members().filter(|member| member.state == MemberState::Alive).count(), 3);
}

#[test]
fn a_daemon_whose_name_is_taken_is_not_admitted_and_says_why() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let at = sim.join("n1", &[]);
    sim.pass(Duration::from_secs(20));
    assert_eq!(sim.node(at).standing(), Standing::Standby);
    let status = sim.node(at).status(sim.now);
    assert!(status.waits_for.contains("two daemons are called `n1`"), "{}", status.waits_for);
    assert_eq!(sim.states(0), [NodeState::Up; 3]);
}

#[test]
#[ignore = "tests/run full-size"]
fn two_clusters_with_each_others_seeds_do_not_merge() {
    let mut sim = NodeSim::founders(3, 3, 4);
    for at in 3..6 {
        let mut config = Config::new(&format!("m{at}"), addr(at), (3..6).map(addr).collect());
        config.partitions = 4;
        config.seeds = vec![addr(0)];
        // The second cluster's nodes must not find the first cluster before they have bootstrapped their own.
        if at == 3 {
            sim.nodes.iter_mut().for_each(|node| assert!(node.is_some()));
        }
        config.seeds.clear();
        sim.add(config, &[]);
    }
    sim.pass(Duration::from_secs(3));
    let clusters = |sim: &NodeSim| (sim.node(0).cluster().unwrap(), sim.node(3).cluster().unwrap());
    let before = clusters(&sim);
    assert_ne!(before.0, before.1);
    let now = sim.now;
    for (at, seed) in [(0, 3), (3, 0)] {
        sim.nodes[at].as_mut().unwrap().set_seeds(now, Vec::new(), vec![addr(seed)]);
    }
    sim.pass(Duration::from_secs(60));
    assert_eq!(clusters(&sim), before);
    assert_eq!((sim.states(0).len(), sim.states(3).len()), (3, 3));
    assert!(sim.live().all(|node| node.members().count() == 3));
    assert!(sim.node(0).waits_for().contains(&before.1.short()));
    assert!(sim.node(3).waits_for().contains(&before.0.short()));
    sim.nodes.truncate(3);
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.node(0).waits_for(), "", "the conflict ends with the other cluster");
}

#[test]
fn survivor_of_a_lost_majority_refuses_to_abandon_its_data_and_suggests_recovery() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    let ask = |sim: &mut NodeSim| {
        let now = sim.now;
        let node = sim.nodes[0].as_mut().unwrap();
        match node.admin(now, &AdminRequest::AbandonOldData).unwrap() {
            AdminReply::Refused(why) => why,
            other => panic!("{other:?}"),
        }
    };
    assert!(ask(&mut sim).contains("a running cluster"));
    sim.nodes[1] = None;
    sim.nodes[2] = None;
    sim.pass(Duration::from_secs(5));
    let why = ask(&mut sim);
    assert!(
        why.contains("no reachable majority")
            && why.contains("DO NOT STOP THIS DAEMON: `haystackctl recover`"),
        "{why}"
    );
    assert!(!why.contains("a running cluster"), "{why}");
}

/// Stops a node and returns the remaining fault tolerance that it reports for each group.
fn stop(sim: &mut NodeSim, at: usize) -> Vec<Outlook> {
    let now = sim.now;
    sim.nodes[at].as_mut().unwrap().handle_command(now, Command::Stop).unwrap();
    sim.pass(Duration::from_secs(2));
    sim.nodes[at] = None;
    let told = sim.events[at].iter().find_map(|event| match event {
        Event::Stopped { groups } => Some(groups.iter().map(|(_, outlook)| *outlook).collect()),
        _ => None,
    });
    sim.pass(Duration::from_secs(2));
    told.unwrap()
}

#[test]
fn stop_reports_each_groups_remaining_fault_tolerance() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    assert_eq!(stop(&mut sim, 2), [Outlook::LastMajority; 3]);
    assert_eq!(stop(&mut sim, 1), [Outlook::Lost; 3]);
    assert_eq!(stop(&mut sim, 0), [Outlook::Lost; 3]);
    let all = (1..=5).map(|live| Outlook::of(5, live)).collect::<Vec<_>>();
    let lost = Outlook::Lost;
    let last = Outlook::LastMajority;
    let fine = Outlook::Fine;
    assert_eq!(all, [lost, lost, lost, last, fine]);
}

#[test]
fn stopped_node_is_removed_immediately() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let now = sim.now;
    sim.nodes[2].as_mut().unwrap().handle_command(now, Command::Stop).unwrap();
    sim.pass(Duration::from_secs(2));
    assert!(sim.events[2].iter().any(|event| matches!(event, Event::Stopped { .. })));
    sim.nodes[2] = None;
    sim.pass(Duration::from_millis(500));
    let left = sim.states(0);
    assert_eq!(left.iter().filter(|state| **state == NodeState::Gone).count(), 1, "{left:?}");
}

/// Makes the coordinator `at` admit a node that no member has seen.
fn admit_ghost(sim: &mut NodeSim, at: usize, host: u8) {
    let info = NodeInfo::new(NodeId([host; 16]), &format!("ghost-{host}"), addr(host.into()));
    let node = sim.nodes[at].as_mut().unwrap();
    node.worker.propose_directory(&DirectoryCommand::Admit(info));
}

/// Delivers gossip from node `from` to node `to`, saying that `node` has left.
fn gossip_departure(sim: &mut NodeSim, from: usize, to: usize, node: NodeId) {
    let gossip = Gossip {
        cluster: sim.node(to).cluster(),
        from: NodeId([from as u8 + 1; 16]),
        beacon: Beacon::default(),
        body: GossipBody::Delta,
        updates: vec![Update::Left { whom: Accused { node, boot: Boot::default(), incarnation: 0 } }],
    };
    let now = sim.now;
    sim.nodes[to]
        .as_mut()
        .unwrap()
        .with_cluster(now, |cluster, _| cluster.handle_gossip(now, addr(from), gossip));
}

#[test]
fn node_that_leaves_before_the_coordinator_sees_it_is_removed() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let coordinator = sim.node(0).coordinator().unwrap().node;
    let at = sim.live().position(|node| node.id() == coordinator).unwrap();
    let other = (at + 1) % 3;
    let slow = NodeId([9; 16]);
    gossip_departure(&mut sim, other, at, slow);
    // Node 9 has already left. Admit node 8 first, to check that the departure is remembered across a map change.
    for host in [8, 9] {
        admit_ghost(&mut sim, at, host);
        sim.pass(Duration::from_millis(500));
    }
    assert!(sim.events[at].contains(&Event::Cluster(ClusterEvent::Left { node: slow })));
    let decided = sim.events[at].iter().filter_map(|event| match event {
        Event::Cluster(ClusterEvent::Decided { node, state }) if *node == slow => Some(*state),
        _ => None,
    });
    assert_eq!(decided.collect::<Vec<_>>(), [NodeState::Joining, NodeState::Gone]);
}

#[test]
fn departed_node_is_not_dialed_even_without_a_directory_quorum() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    assert_eq!(*sim.node(0).transport.dialed(), [addr(1), addr(2)].into());
    let gone = sim.node(2).id();
    sim.nodes[1] = None;
    sim.nodes[2] = None;
    gossip_departure(&mut sim, 1, 0, gone);
    sim.pass(Duration::from_secs(1));
    assert_eq!(sim.states(0), [NodeState::Up; 3]);
    assert_eq!(*sim.node(0).transport.dialed(), [addr(1)].into());
}

/// Starts two initial members, with the second one's configuration changed by `set`. Returns the first one's
/// `waits_for` status text.
fn said_beside(set: impl FnOnce(&mut Config)) -> String {
    let mut sim = NodeSim::founders(1, 2, 2);
    let mut config = Config::new("n1", addr(1), (0..2).map(addr).collect());
    set(&mut config);
    sim.add(config, &[]);
    sim.pass(Duration::from_secs(2));
    sim.node(0).status(sim.now).waits_for
}

#[test]
fn mismatched_peer_configuration_is_named_in_the_status() {
    use haystack_wire::ids::NetworkId;
    use haystack_wire::keys::{KeyRing, new_cluster_key};
    let key = new_cluster_key([1; 32]);
    let name = said_beside(|config| config.network = NetworkId::of_cluster("other"));
    assert!(name.contains("(missing)") && name.contains("`cluster`"), "{name}");
    let key = said_beside(|config| config.keys = KeyRing::from_file_text(&key).unwrap());
    assert!(key.contains("(missing)") && key.contains("set `key_file`"), "{key}");
}

#[test]
#[ignore = "tests/run full-size"]
fn node_restarted_after_long_downtime_replaces_its_predecessor() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    sim.nodes[2] = None;
    sim.pass(Duration::from_secs(60));
    let state = |sim: &NodeSim| sim.node(0).map().unwrap().record(old).map(|record| record.state);
    assert_eq!(state(&sim), Some(NodeState::Down));
    let at = sim.join("n2", &[old]);
    sim.pass(Duration::from_secs(10));
    assert_eq!(sim.node(at).standing(), Standing::Member);
    assert_eq!(state(&sim), None, "the successor has replaced the node");
}

#[test]
fn abandoning_a_cluster_clears_the_map_and_coordinator() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(0).id();
    let cluster = sim.node(0).cluster().unwrap();
    let ids: Vec<NodeId> = (0..3).map(|at| sim.node(at).id()).collect();
    // A majority restarts, gets the old map from the survivor, and is never admitted.
    let restart = |sim: &mut NodeSim, at: usize, node: NodeId| {
        let config =
            Config { partitions: 4, ..Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect()) };
        let grant = crate::directory::identity_file::Grant::Joined { cluster };
        let mut persisted = IdentityRecord { grant, ..IdentityRecord::fresh(&config.name) };
        persisted.begin(ids[at]);
        persisted.begin(node);
        let identity = Identity { node, boot: Boot::default(), persisted };
        let log = Logger::root(slog::Discard, o!());
        sim.nodes[at] = Some(Node::new(config, identity, sim.now, Rng::from_u64(99), log));
    };
    sim.nodes[1] = None;
    sim.nodes[2] = None;
    sim.pass(Duration::from_secs(1));
    restart(&mut sim, 1, NodeId([21; 16]));
    restart(&mut sim, 2, NodeId([22; 16]));
    sim.pass(Duration::from_secs(10));
    assert_eq!(sim.node(1).standing(), Standing::Standby);
    assert!(sim.node(1).map().is_some(), "the survivor supplies its map");
    // Do what the status message advises: restart the survivor too, then abandon the old data on every node.
    sim.nodes[0] = None;
    sim.pass(Duration::from_secs(2));
    restart(&mut sim, 0, NodeId([20; 16]));
    sim.pass(Duration::from_secs(5));
    for at in 0..3 {
        let now = sim.now;
        let node = sim.nodes[at].as_mut().unwrap();
        let told = node.admin(now, &AdminRequest::AbandonOldData).unwrap();
        assert_matches!(told, AdminReply::Done(_));
    }
    sim.pass(Duration::from_secs(10));
    for node in sim.live() {
        assert_eq!(node.standing(), Standing::Member, "{}", node.waits_for());
        assert_ne!(node.cluster(), Some(cluster));
        assert_eq!(node.map().map(|map| map.cluster), node.cluster());
        assert_eq!(node.groups().count(), 5);
        let coordinator = node.coordinator().unwrap().node;
        assert!(!ids.contains(&coordinator) && coordinator != old, "the old one's: {coordinator}");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn peer_with_a_live_link_is_neither_suspected_nor_replaced() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    sim.links_only = Some(2);
    sim.join("copy", &[old]);
    sim.pass(Duration::from_secs(60));
    assert_eq!(sim.node(0).map().unwrap().record(old).map(|record| record.state), Some(NodeState::Up));
    let counted = |name: &str| {
        let all = sim.node(0).status(sim.now).counters;
        all.iter().find(|(counter, _)| counter == name).map(|(_, count)| *count)
    };
    assert_eq!((counted("swim.suspected"), counted("swim.died")), (Some(0), Some(0)));
}

#[test]
fn seeds_are_kept_when_their_names_cannot_be_looked_up() {
    let mut sim = NodeSim::founders(3, 3, 4);
    let at = sim.join("n9", &[]);
    let now = sim.now;
    sim.nodes[at].as_mut().unwrap().set_seeds(now, Vec::new(), Vec::new());
    sim.pass(Duration::from_secs(8));
    assert_eq!(sim.node(at).standing(), Standing::Member);
}

#[test]
fn removed_node_reports_its_removal() {
    let mut sim = NodeSim::founders(3, 3, 4);
    sim.pass(Duration::from_secs(3));
    let old = sim.node(2).id();
    let now = sim.now;
    sim.nodes[0].as_mut().unwrap().with_cluster(now, |cluster, cx| cluster.declare_gone(cx, old));
    sim.pass(Duration::from_secs(30));
    assert_eq!(sim.node(1).map().unwrap().record(old).map(|record| record.state), Some(NodeState::Gone));
    let word = sim.node(2).waits_for();
    assert!(word.contains("was removed from the cluster"), "{word:?}");
}
