//! Admin requests: any node accepts them, and replies once they are decided.

use std::assert_matches;

use haystack_wire::ids::NetworkId;
use haystack_wire::message::plan::{Order, Plans, Purpose, Settings};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::*;

impl NodeSim {
    /// Sends an admin request to node `at` and waits for the reply.
    pub(super) fn ask(&mut self, at: usize, request: AdminRequest) -> AdminReply {
        self.ask_all(at, vec![request]).remove(0)
    }

    /// Connects the admin client to node `at`.
    pub(super) fn call(&mut self, at: usize) {
        let local = LinkEnd { node: NodeId([0xad; 16]), boot: Boot::default() };
        let config = EndpointConfig {
            local,
            role: Role::Client(Rights::ALL),
            network: NetworkId::of_cluster(haystack_wire::ids::DEFAULT_CLUSTER_NAME),
            keys: KeyRing::empty(),
            accepts: false,
            limits: link::Limits { levels: Some(Level::LATEST.window()), ..link::Limits::default() },
        };
        let mut admin = Endpoint::new(config, self.now, Rng::from_u64(self.now.as_nanos()));
        admin.connect(self.now, addr(at));
        self.admin = Some(admin);
    }

    /// Sends several admin requests at once, and returns the replies in request order.
    fn ask_all(&mut self, at: usize, requests: Vec<AdminRequest>) -> Vec<AdminReply> {
        self.call(at);
        let mut answers = BTreeMap::new();
        let mut requests = Some(requests);
        let mut count = usize::MAX;
        for _ in 0..1000 {
            self.pass(TURN);
            let now = self.now;
            let admin = self.admin.as_mut().unwrap();
            while let Some(event) = admin.poll_event() {
                match event {
                    LinkEvent::Up { link, .. } => {
                        let requests = requests.take().unwrap();
                        count = requests.len();
                        for (id, request) in (0..).zip(requests) {
                            let message = ClientMessage::Admin { id, request };
                            let bytes = haystack_wire::codec::encode_whole(&message);
                            admin.send(now, link, Class::Client, bytes).unwrap();
                        }
                    }
                    LinkEvent::Deliver { link, message, .. } => {
                        for message in batch::messages(&message) {
                            match message.unwrap() {
                                ServerMessage::Admin { id, reply: AdminReply::Confirm } => {
                                    let message = ClientMessage::Admin { id, request: AdminRequest::Confirm };
                                    let bytes = haystack_wire::codec::encode_whole(&message);
                                    admin.send(now, link, Class::Client, bytes).unwrap();
                                }
                                ServerMessage::Admin { id, reply } => drop(answers.insert(id, reply)),
                                ServerMessage::Details(_) => {}
                                other => panic!("{other:?}"),
                            }
                        }
                    }
                    _ => {}
                }
            }
            if answers.len() == count {
                self.admin = None;
                return answers.into_values().collect();
            }
        }
        panic!("no answer");
    }

    fn plans(&mut self, at: usize) -> Plans {
        loop {
            match self.ask(at, AdminRequest::Plans) {
                AdminReply::Plans(plans) => return plans,
                // The coordinator may be changing.
                AdminReply::Again(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    fn coordinator_at(&self) -> usize {
        let coordinator = self.live().find_map(Node::coordinator).unwrap().node;
        self.nodes.iter().position(|node| node.as_ref().is_some_and(|node| node.id() == coordinator)).unwrap()
    }
}

fn order(order: Order) -> AdminRequest {
    AdminRequest::Order { order, dry: false }
}

#[test]
fn any_node_accepts_admin_requests_and_replies_once_decided() {
    let mut sim = NodeSim::founders(4, 4, 4);
    sim.pass(Duration::from_secs(3));
    let coordinator = sim.coordinator_at();
    for at in [coordinator, (coordinator + 1) % 4] {
        let settings = Settings { max_concurrent_repairs: 2 + at as u32, ..Settings::default() };
        let told = sim.ask(at, order(Order::Set(settings)));
        assert_matches!(told, AdminReply::Done(_));
        assert_eq!(sim.node(coordinator).map().unwrap().settings, settings, "applied before the reply");
        let told = sim.ask(at, order(Order::Set(settings)));
        assert_matches!(told, AdminReply::Done(what) if what.contains("already in effect"));
        sim.pass(Duration::from_secs(2));
        assert_eq!(sim.ask(3, AdminRequest::Settings), AdminReply::Settings(settings));
    }
}

#[test]
fn settings_are_read_from_the_coordinator_and_not_a_stale_map() {
    let mut sim = NodeSim::founders(4, 4, 4);
    sim.pass(Duration::from_secs(3));
    let coordinator = sim.coordinator_at();
    let settings = sim.node(coordinator).map().unwrap().settings;
    let other = (coordinator + 1) % 4;
    let old = Settings { pause_repairs: !settings.pause_repairs, ..settings };
    let map = sim.node(other).map().unwrap().clone();
    let stale = PartitionMap { settings: old, epoch: Epoch(map.epoch.0 + 1), ..map };
    sim.nodes[other].as_mut().unwrap().adopt_map(sim.now, stale);
    for at in [coordinator, other] {
        assert_eq!(sim.ask(at, AdminRequest::Settings), AdminReply::Settings(settings));
    }
}

#[test]
fn concurrent_drain_requests_are_refused_if_too_few_nodes_would_remain() {
    let mut sim = NodeSim::founders(4, 4, 4);
    sim.pass(Duration::from_secs(3));
    let drain = |number| order(Order::Drain { node: NodeId([number; 16]) });
    let told = sim.ask_all(sim.coordinator_at(), vec![drain(1), drain(2), drain(1)]);
    assert_matches!(&told[0], AdminReply::Done(_), "{told:?}");
    assert_matches!(&told[1], AdminReply::Refused(why) if why.contains("add a node"), "{told:?}");
    assert_matches!(&told[2], AdminReply::Done(what) if what.contains("already"), "{told:?}");
}

#[test]
fn refusal_without_a_coordinator_names_the_missing_nodes() {
    let mut sim = NodeSim::new(3);
    let told = sim.ask(0, AdminRequest::Plans);
    assert_matches!(&told, AdminReply::Refused(why) if why.contains("no partition map"));
    sim.pass(Duration::from_secs(3));
    sim.nodes[1] = None;
    sim.nodes[2] = None;
    sim.pass(Duration::from_secs(4));
    let told = sim.ask(0, order(Order::Rebalance));
    let AdminReply::Refused(why) = told else { panic!("{told:?}") };
    assert!(why.contains("2 of the directory's 3") && why.contains("n1, n2"), "{why}");
}

#[test]
fn coordinator_without_a_majority_refuses_forwarded_requests() {
    let mut sim = NodeSim::founders(5, 5, 2);
    sim.pass(Duration::from_secs(3));
    let coordinator = sim.coordinator_at();
    let other = (coordinator + 1) % 5;
    for lost in (0..5).filter(|at| ![coordinator, other].contains(at)) {
        sim.nodes[lost] = None;
    }
    sim.pass(Duration::from_secs(4));
    for at in [coordinator, other] {
        let told = sim.ask(at, order(Order::Rebalance));
        let AdminReply::Refused(why) = told else { panic!("{told:?}") };
        assert!(why.contains("3 of the directory's 5"), "{why}");
    }
}

#[test]
fn dry_run_lists_plans_and_changes_nothing() {
    let mut sim = NodeSim::founders(4, 4, 4);
    sim.pass(Duration::from_secs(8));
    let drain = Order::Drain { node: NodeId([1; 16]) };
    let epoch = sim.node(0).map().unwrap().epoch;
    let AdminReply::Plans(plans) = sim.ask(2, AdminRequest::Order { order: drain, dry: true }) else {
        panic!()
    };
    let moved = |status: &&haystack_wire::message::plan::PlanStatus| {
        status.before.contains(&NodeId([1; 16])) && status.plan.purpose == Purpose::Drain
    };
    assert!(plans.plans.iter().filter(moved).count() >= 3, "{plans:?}");
    assert_eq!(sim.plans(1), Plans::default());
    assert_eq!(sim.node(0).map().unwrap().epoch, epoch);
}

#[test]
fn drain_moves_replicas_off_the_node_and_reports_its_plans_and_events() {
    let mut sim = NodeSim::founders(4, 4, 4);
    sim.pass(Duration::from_secs(3));
    let node = NodeId([1; 16]);
    let told = sim.ask(1, order(Order::Drain { node }));
    assert_matches!(&told, AdminReply::Done(what) if what.contains("n0"));
    let mut seen = 0;
    let start = sim.now;
    let names = |sim: &NodeSim| {
        sim.node(2).map().unwrap().partitions.iter().any(|part| part.replicas.contains(&node))
    };
    while names(&sim) {
        sim.pass(TURN);
        seen = seen.max(sim.plans(2).plans.len());
        assert!(sim.now - start < Duration::from_secs(30));
    }
    assert!(seen > 0, "plans are shown while they are carried out");
    let map = sim.node(2).map().unwrap();
    assert!(map.partitions.iter().all(|partition| !partition.replicas.contains(&node)), "{map:?}");
    let at = sim.coordinator_at();
    let told: Vec<_> = sim.events[at]
        .iter()
        .filter_map(|event| match event {
            Event::Cluster(event) => Some(event.name()),
            _ => None,
        })
        .collect();
    assert!(told.contains(&"planned") && told.contains(&"done"), "{told:?}");
}

#[test]
fn stopping_node_closes_its_client_links() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    sim.call(2);
    sim.pass(Duration::from_millis(100));
    let now = sim.now;
    sim.nodes[2].as_mut().unwrap().handle_command(now, Command::Stop).unwrap();
    while !sim.events[2].iter().any(|event| matches!(event, Event::Stopped { .. })) {
        sim.pass(TURN);
    }
    // Deliver the node's final datagrams.
    sim.pass(TURN);
    let events: Vec<LinkEvent> = core::iter::from_fn(|| sim.admin.as_mut().unwrap().poll_event()).collect();
    let closed =
        |event: &LinkEvent| matches!(event, LinkEvent::Down { reason: link::DownReason::Closed, .. });
    assert!(events.iter().any(closed), "{events:?}");
}
