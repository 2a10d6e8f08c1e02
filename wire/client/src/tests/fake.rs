//! A client on a simulated network with fake daemons, which share one state instead of running consensus.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use haystack_fake::Server;
use haystack_fake::cluster::Cluster;
use haystack_kit::{Envelope, Faults, Network};
use haystack_wire::Instant;
use haystack_wire::codec::{decode_whole, encode_whole};
use haystack_wire::frame::Class;
use haystack_wire::ids::{Epoch, GroupId, NodeId};
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::{Command, Outcome, Refusal, Reply, Request, RequestBody, RouteHint};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::{ClientMessage, ServerMessage};
use haystack_wire::rng::Rng;
use haystack_wire::slot::slot_of;

use crate::error::Error;
use crate::{Answer, Client, Completion, Config, OpId, Operation};

/// How a daemon handles a request.
#[derive(Clone, Debug)]
pub(super) enum Act {
    Serve,
    /// Applies the request, but sends no reply.
    ServeSilently,
    /// Drops the request without applying it.
    Ignore,
    /// Keeps the request until [`ClientSim::release`].
    Keep,
    Refuse(Refusal),
    /// Replies with this outcome, without applying the request.
    Answer(Outcome),
    /// Replies `NotLeader`, with a hint to the daemon at this index.
    PointTo(usize),
}

/// Overrides a daemon's script for the requests for which it returns an action.
pub(super) type Rule = Box<dyn Fn(&Request) -> Option<Act>>;

/// A fake daemon.
pub(super) struct Daemon {
    pub(super) node: NodeId,
    pub(super) addr: SocketAddr,
    pub(super) cluster: Rc<RefCell<Cluster>>,
    pub(super) alive: bool,
    pub(super) rule: Option<Rule>,
    /// How the daemon handles its next requests, one entry each.
    pub(super) script: VecDeque<Act>,
    /// How the daemon handles requests once the script is used up.
    pub(super) default_act: Act,
    /// Requests that arrived.
    pub(super) seen: Vec<Request>,
    kept: Vec<(LinkId, Request)>,
    server: Server,
}

impl Daemon {
    /// The commands among the requests that arrived.
    pub(super) fn commands(&self) -> Vec<Command> {
        let commands = self.seen.iter().filter_map(|request| match &request.body {
            RequestBody::Command(bytes) => Some(decode_whole(bytes, "Command").unwrap()),
            _ => None,
        });
        commands.collect()
    }
}

/// Fake daemons, one client, and the network between them.
pub(super) struct ClientSim {
    pub(super) now: Instant,
    pub(super) client: Client,
    pub(super) daemons: Vec<Daemon>,
    pub(super) done: BTreeMap<OpId, Completion>,
    pub(super) network: Network<Vec<u8>, SocketAddr>,
    pub(super) rng: Rng,
}

/// A network that loses and duplicates datagrams at this rate, and reorders them unless the rate is zero.
pub(super) fn lossy(rate: f64) -> Faults {
    let jitter = ms(if rate > 0.0 { 5 } else { 0 });
    Faults { delay: ms(1), jitter, loss: rate, duplication: rate, ..Faults::NONE }
}

pub(super) fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn addr(index: usize) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, index as u8 + 1], 7400))
}

fn client_addr() -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 200], 50_000))
}

impl ClientSim {
    /// A cluster of `daemons` daemons and `partitions` partitions, and a client that knows all their addresses.
    pub(super) fn new(seed: u64, daemons: usize, partitions: u32) -> Self {
        Self::with(seed, daemons, partitions, |_| {})
    }

    pub(super) fn with(seed: u64, daemons: usize, partitions: u32, change: impl Fn(&mut Config)) -> Self {
        let mut rng = Rng::from_u64(seed);
        let now = Instant::ZERO + ms(1000);
        let nodes: Vec<(NodeId, SocketAddr)> =
            (0..daemons).map(|index| (NodeId([index as u8 + 1; 16]), addr(index))).collect();
        let cluster = Rc::new(RefCell::new(Cluster::new(1, partitions, &nodes)));
        let daemons =
            nodes.iter().map(|(node, addr)| daemon(*node, *addr, &cluster, now, &mut rng)).collect();
        let mut config = Config::new(nodes.iter().map(|(_, addr)| *addr).collect());
        change(&mut config);
        let client = Client::new(config, now, rng.fork()).unwrap();
        Self { now, client, daemons, done: BTreeMap::new(), network: Network::new(seed, lossy(0.0)), rng }
    }

    pub(super) fn cluster(&self) -> std::cell::RefMut<'_, Cluster> {
        self.daemons[0].cluster.borrow_mut()
    }

    /// Replaces a daemon with a new process at the same address, as a member of `cluster`.
    pub(super) fn restart(&mut self, index: usize, cluster: &Rc<RefCell<Cluster>>) {
        let node = NodeId(self.rng.bytes());
        let addr = self.daemons[index].addr;
        self.daemons[index] = daemon(node, addr, cluster, self.now, &mut self.rng);
    }

    /// Replaces all daemons with a new cluster at the same addresses.
    pub(super) fn replace_cluster(&mut self, partitions: u32) {
        let nodes: Vec<(NodeId, SocketAddr)> =
            self.daemons.iter().map(|daemon| (NodeId(self.rng.bytes()), daemon.addr)).collect();
        let cluster = Rc::new(RefCell::new(Cluster::new(2, partitions, &nodes)));
        self.daemons = nodes
            .iter()
            .map(|(node, addr)| daemon(*node, *addr, &cluster, self.now, &mut self.rng))
            .collect();
    }

    pub(super) fn submit(&mut self, operation: Operation, timeout_ms: u64) -> OpId {
        self.client.submit(self.now, operation, self.now + ms(timeout_ms)).unwrap()
    }

    /// Submits an operation and runs until it completes.
    pub(super) fn call(&mut self, operation: Operation, timeout_ms: u64) -> Result<Answer, Error> {
        let op = self.submit(operation, timeout_ms);
        self.finish(op)
    }

    /// Runs until an operation is done.
    pub(super) fn finish(&mut self, op: OpId) -> Result<Answer, Error> {
        self.complete(op).outcome
    }

    pub(super) fn complete(&mut self, op: OpId) -> Completion {
        let limit = self.now + Duration::from_secs(120);
        while !self.done.contains_key(&op) {
            assert!(self.step(limit), "{op:?} never ends");
        }
        self.done.remove(&op).unwrap()
    }

    pub(super) fn run(&mut self, millis: u64) {
        let limit = self.now + ms(millis);
        while self.step(limit) {}
        self.now = limit;
    }

    /// Runs the next event. Returns false if there is none by `limit`.
    pub(super) fn step(&mut self, limit: Instant) -> bool {
        self.drain();
        let arrival = self.network.next_arrival().map(Instant::from_nanos);
        let timers = self
            .daemons
            .iter()
            .filter(|daemon| daemon.alive)
            .filter_map(|daemon| daemon.server.endpoint.poll_timeout());
        let Some(next) = timers.chain(self.client.poll_timeout()).chain(arrival).min() else { return false };
        if next > limit {
            return false;
        }
        self.now = self.now.max(next);
        while let Some(Envelope { from, to, mut message }) = self.network.receive(self.now.as_nanos()) {
            if to == client_addr() {
                self.client.handle_datagram(self.now, from, &mut message);
            } else if let Some(daemon) = self.daemons.iter_mut().find(|one| one.addr == to && one.alive) {
                daemon.server.endpoint.handle_datagram(self.now, from, &mut message);
            }
        }
        self.client.handle_timeout(self.now);
        for daemon in self.daemons.iter_mut().filter(|daemon| daemon.alive) {
            daemon.server.endpoint.handle_timeout(self.now);
        }
        self.drain();
        true
    }

    fn drain(&mut self) {
        let now = self.now.as_nanos();
        let mut buf = Vec::new();
        for index in 0..self.daemons.len() {
            if self.daemons[index].alive {
                self.serve(index);
                while let Some(transmit) =
                    self.daemons[index].server.endpoint.poll_transmit(self.now, &mut buf)
                {
                    self.network.send_datagram(now, self.daemons[index].addr, transmit.to, &buf);
                }
            }
        }
        while let Some(transmit) = self.client.poll_transmit(self.now, &mut buf) {
            self.network.send_datagram(now, client_addr(), transmit.to, &buf);
        }
        while let Some(completion) = self.client.poll_completion() {
            assert!(self.done.insert(completion.op, completion).is_none(), "an operation ends once");
        }
    }

    fn serve(&mut self, index: usize) {
        for (link, message) in self.daemons[index].server.receive() {
            match message {
                ClientMessage::Request(request) => {
                    self.daemons[index].seen.push(request.clone());
                    let daemon = &mut self.daemons[index];
                    let ruled = daemon.rule.as_ref().and_then(|rule| rule(&request));
                    let act = ruled
                        .or_else(|| daemon.script.pop_front())
                        .unwrap_or_else(|| daemon.default_act.clone());
                    self.act(index, link, request, act);
                }
                ClientMessage::MapRequest { id, held } => {
                    let cluster = self.daemons[index].cluster.borrow();
                    let map = cluster.map.clone().filter(|map| map.epoch > held);
                    drop(cluster);
                    self.answer(index, link, &ServerMessage::Map { id, map });
                }
                ClientMessage::ReadQuarantine { .. }
                | ClientMessage::SetMode { .. }
                | ClientMessage::Configure { .. }
                | ClientMessage::ReadConfig { .. }
                | ClientMessage::ReadActions { .. }
                | ClientMessage::DeletesPrefix { .. }
                | ClientMessage::Inspect { .. } => {}
                ClientMessage::Maintain { id, request } => self.echo(index, link, id, &request),
                ClientMessage::Admin { id, request } => self.echo(index, link, id, &request),
            }
        }
    }

    /// Answers an admin request with its name, unless the script says to ignore it.
    fn echo(&mut self, index: usize, link: LinkId, id: u64, request: &impl std::fmt::Debug) {
        if !matches!(self.daemons[index].script.pop_front(), Some(Act::Ignore)) {
            let reply = AdminReply::Done(format!("{request:?} at {index}"));
            self.answer(index, link, &ServerMessage::Admin { id, reply });
        }
    }

    fn act(&mut self, index: usize, link: LinkId, request: Request, act: Act) {
        let refuse = |refusal| (None, Outcome::Refused(refusal));
        let (hint, outcome) = match act {
            Act::Serve => match self.lead(index, &request) {
                Some(answer) => answer,
                None => return,
            },
            Act::ServeSilently => return drop(self.lead(index, &request)),
            Act::Ignore => return,
            Act::Keep => return self.daemons[index].kept.push((link, request)),
            Act::Refuse(refusal) => refuse(refusal),
            Act::Answer(outcome) => (None, outcome),
            Act::PointTo(other) => {
                let leader = Some(self.daemons[other].node);
                let epoch = self.cluster().map.as_ref().map_or(Epoch(0), |map| map.epoch);
                let hint = RouteHint { epoch, group: request.group, leader };
                (Some(hint), Outcome::Refused(Refusal::NotLeader))
            }
        };
        self.answer(index, link, &ServerMessage::Reply(Reply { id: request.id, hint, outcome }));
    }

    /// Serves a request as the leader, or passes it on to the leader.
    fn lead(&mut self, index: usize, request: &Request) -> Option<(Option<RouteHint>, Outcome)> {
        let mut cluster = self.daemons[index].cluster.borrow_mut();
        let Some(epoch) = cluster.map.as_ref().map(|map| map.epoch) else {
            return Some((None, Outcome::Refused(Refusal::NotReady)));
        };
        let leader = cluster.groups.get(&request.group).and_then(|group| group.leader);
        let named = leader.map(|leader| self.daemons[leader].node);
        let hint = RouteHint { epoch, group: request.group, leader: named };
        match leader {
            Some(leader) if leader == index => Some((None, cluster.perform(request))),
            Some(leader) if cluster.forwards => {
                self.daemons[leader].alive.then(|| (Some(hint), cluster.perform(request)))
            }
            _ => Some((Some(hint), Outcome::Refused(Refusal::NotLeader))),
        }
    }

    fn answer(&mut self, index: usize, link: LinkId, message: &ServerMessage) {
        let sent =
            self.daemons[index].server.endpoint.send(self.now, link, Class::Client, encode_whole(message));
        assert!(sent.is_ok(), "{sent:?}");
    }

    /// Serves the requests that [`Act::Keep`] held back.
    pub(super) fn release(&mut self, index: usize) {
        self.release_as(index, &Act::Serve);
    }

    /// Applies `act` to the requests that [`Act::Keep`] held back.
    pub(super) fn release_as(&mut self, index: usize, act: &Act) {
        for (link, request) in core::mem::take(&mut self.daemons[index].kept) {
            self.act(index, link, request, act.clone());
        }
    }
}

fn daemon(
    node: NodeId,
    addr: SocketAddr,
    cluster: &Rc<RefCell<Cluster>>,
    now: Instant,
    rng: &mut Rng,
) -> Daemon {
    Daemon {
        node,
        addr,
        cluster: Rc::clone(cluster),
        alive: true,
        rule: None,
        script: VecDeque::new(),
        default_act: Act::Serve,
        seen: Vec::new(),
        kept: Vec::new(),
        server: Server::new(haystack_fake::config(node), now, rng.fork()),
    }
}

/// Searches for a key that belongs to `group`.
pub(super) fn key_of(map: &PartitionMap, group: u32, number: u32) -> Bytes {
    let keys = (0..).map(|trial| format!("key-{number}-{trial}"));
    let mut fitting = keys.filter(|key| map.group_of(slot_of(key.as_bytes())) == Some(GroupId(group)));
    fitting.next().unwrap().into()
}

/// The value that a read found.
pub(super) fn value(answer: Result<Answer, Error>) -> Option<Bytes> {
    match answer.unwrap() {
        Answer::Read { found, .. } => found.map(|found| found.value),
        other => panic!("no read: {other:?}"),
    }
}

/// The admin request of the tests.
pub(super) const STATUS: AdminRequest = AdminRequest::Status;
