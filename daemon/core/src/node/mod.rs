//! The whole node: links, founding and groups, composed.

mod allowance;
mod buggify;
mod client;
mod copying;
mod feed;
mod gather;
mod leaving;
mod map;
mod measures;
mod membership;
mod memory;
mod orders;
mod outbox;
mod peer;
mod quorum_guard;
mod readiness;
mod recover;
mod relay;
mod status;
mod stopping;
mod succession;
#[cfg(test)]
mod tests;
mod timers;
mod types;
mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::{Ballot, ClusterId, Epoch, GroupId, HistoryId, LinkEnd, NodeId, ViewId};
use haystack_wire::keys::Role;
use haystack_wire::link::{self, Endpoint, EndpointConfig, LinkEvent, LinkId, Transmit};
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::{PartitionMap, Standing};
use haystack_wire::message::membership::Beacon;
use haystack_wire::message::view::ViewStart;
use haystack_wire::queue::Queue as _;
use haystack_wire::rng::Rng;
use haystack_wire::time::nap;
use slog::{Logger, info, o};

use crate::config::Config;
use crate::directory::coordinator::Coordinator;
use crate::directory::founding::{self, Founding};
use crate::directory::placement::directory_replicas;
use crate::group::{Group, Out, Sink};
use crate::membership::detector::{Detector, DetectorTiming};
use crate::membership::swim::{Conflict, Swim};
use crate::stats::Stats;
use allowance::Allowance;
use buggify::Gremlin;
pub use buggify::{Buggify, Mischief};
use copying::Copying;
use feed::Feed;
use gather::Gather;
pub use measures::{Measures, PartCounter, PeerMeasures, ReplicaMeasures, Served};
use outbox::Outbox;
pub use quorum_guard::REPAIR_WAIT_MAX;
use readiness::Readiness;
pub use readiness::Unready;
use stopping::Shutdown;
pub use timers::Source as Wakeup;
use timers::{Source, Timers};
pub use types::{Command, Event, Identity, Lsn, Outlook, Record, Rejected};

/// How often a node without a map, or whose peer may have a newer one, asks for it.
const MAP_PULL_PERIOD: Duration = Duration::from_secs(1);
/// How soon a member without any map asks again.
const FIRST_MAP_PULL_PERIOD: Duration = Duration::from_millis(200);
/// Conflicts that are kept to be told; each needs an administrator.
const CONFLICTS_LIMIT: usize = 16;
/// How often a node lets those hear from it that share no group with it, so that both know who is there: thrice within
/// the time after which a silent process counts as gone.
const SIGN_OF_LIFE_PERIOD: Duration = Duration::from_millis(300);
/// Fair-loss messages that wait per link: questions and answers of a round in all of 1,024 groups, at their largest.
const DATAGRAMS_WAITING: usize = 320;
/// A process that its successor declares dead must have been silent for so long since the successor came.
const SUCCESSION_SILENCE: Duration = Duration::from_secs(2);

/// One datagram to send: the buffer handed to [`Node::poll_transmit`] holds it.
pub type Transmission = Transmit;

/// What is known of a link's other end.
#[derive(Clone, Copy, Debug)]
struct Remote {
    node: NodeId,
    role: Role,
    /// Where it was when the link came up.
    addr: SocketAddr,
    /// When it was last heard, as far as the detectors were told.
    heard: Instant,
    /// Set once the peer has announced its shutdown.
    stopping: Option<quorum_guard::PeerState>,
}

/// A whole node.
///
/// # The driver's contract
/// Call, in this order, in every turn: [`handle_datagram`](Self::handle_datagram) for everything that is ready
/// (up to a bound), [`handle_timeout`](Self::handle_timeout) if its time has come,
/// [`poll_persist`](Self::poll_persist) until `None` (answering each awaited record
/// with [`handle_persisted`](Self::handle_persisted) once it is on disk), [`poll_event`](Self::poll_event) until `None`,
/// [`poll_transmit`](Self::poll_transmit) until `None`; then sleep until [`poll_wakeup`](Self::poll_wakeup) or
/// input. Time never goes back. Batching follows from this: everything read in one turn leaves in one flush.
#[derive(Debug)]
pub struct Node {
    config: Config,
    identity: LinkEnd,
    log: Logger,
    rng: Rng,
    endpoint: Endpoint,
    links: BTreeMap<LinkId, Remote>,
    founding: Founding,
    groups: BTreeMap<GroupId, Group>,
    map: Option<PartitionMap>,
    /// The cluster for which `swim` gossips.
    gossips: Option<ClusterId>,
    swim: Option<Swim>,
    detector: Detector,
    office: Coordinator,
    beacon: Beacon,
    /// Addresses that the links keep dialling.
    dialled: BTreeSet<SocketAddr>,
    /// What two processes claim that only one can have, in words.
    conflicts: BTreeMap<Conflict, String>,
    gather: Gather,
    copying: Copying,
    feed: Feed,
    /// The newest views known of groups that have no replica here (any more).
    views: BTreeMap<GroupId, ViewStart>,
    /// The last view of each group in which this node had a vote that it has no more.
    voted: BTreeMap<GroupId, (HistoryId, ViewId)>,
    /// Leaders that answers to forwarded requests named, for groups of which this node has no replica.
    routes: BTreeMap<GroupId, NodeId>,
    relays: relay::Relays,
    orders: orders::Orders,
    allowance: Allowance,
    limiter: memory::MemoryLimiter,
    sink: Sink,
    outbox: Outbox,
    /// Groups that may have something to flush.
    dirty: BTreeSet<GroupId>,
    timers: Timers,
    /// Predecessors declared dead by their successors, until they were silent long enough.
    succeeded: Vec<(NodeId, Instant)>,
    /// Links that had no room for the newest introduction.
    unintroduced: BTreeSet<LinkId>,
    readiness: Readiness,
    /// Whether founding, membership or detector was told something since they were last asked what they want.
    unsettled: bool,
    leaving: Option<leaving::Leaving>,
    shutdown: Shutdown,
    /// Where this node stands and what it waits for, as last told.
    word: (Standing, String),
    events: VecDeque<Event>,
    stats: Stats,
    served: Served,
    /// Bytes that the driver keeps in buffers.
    driver_bytes: u64,
}

impl Node {
    /// A node that begins its life now.
    ///
    /// # Panics
    /// If `identity.life` has not begun with `identity.node`.
    pub fn new(config: Config, identity: Identity, now: Instant, mut rng: Rng, log: Logger) -> Self {
        let local = LinkEnd { node: identity.node, boot: identity.boot };
        let endpoint = Endpoint::new(
            EndpointConfig {
                local,
                role: Role::Peer,
                network: config.network,
                keys: config.keys.clone(),
                accepts: true,
                limits: link::Limits { datagrams: DATAGRAMS_WAITING, ..config.links },
            },
            now,
            rng.fork(),
        );
        let founding = Founding::new(&config, identity.node, identity.life, now, rng.fork());
        let mut outbox = Outbox::default();
        outbox.gremlin = Gremlin::new(config.buggify, &mut rng);
        let log = log.new(o!("node" => identity.node.short()));
        let mut node = Self {
            identity: local,
            limiter: memory::MemoryLimiter::new(identity.node, config.memory_limit, log.clone()),
            log,
            rng,
            endpoint,
            links: BTreeMap::new(),
            founding,
            groups: BTreeMap::new(),
            map: None,
            gossips: None,
            swim: None,
            detector: Detector::new(DetectorTiming::default(), now),
            office: Coordinator::new(config.repair_after),
            beacon: Beacon::default(),
            dialled: BTreeSet::new(),
            conflicts: BTreeMap::new(),
            gather: Gather::default(),
            copying: Copying::default(),
            feed: Feed::default(),
            views: BTreeMap::new(),
            voted: BTreeMap::new(),
            routes: BTreeMap::new(),
            relays: relay::Relays::default(),
            orders: orders::Orders::default(),
            allowance: Allowance::default(),
            sink: Sink::new(),
            outbox,
            dirty: BTreeSet::new(),
            timers: Timers::default(),
            succeeded: Vec::new(),
            unintroduced: BTreeSet::new(),
            readiness: Readiness::new(identity.node),
            unsettled: false,
            leaving: None,
            shutdown: Shutdown::Running,
            word: (Standing::Founding, String::new()),
            events: VecDeque::new(),
            stats: Stats::default(),
            served: Served::default(),
            driver_bytes: 0,
            config,
        };
        // Who begins with a cluster in its life file belongs to it from now on; nothing else announces that.
        node.note_cluster(now);
        node.wire_up(now);
        node.timers.set(Source::Map, Some(now + MAP_PULL_PERIOD));
        node.timers.set(Source::SignOfLife, Some(now + SIGN_OF_LIFE_PERIOD));
        node.settle(now);
        node
    }

    /// This process.
    pub const fn id(&self) -> NodeId {
        self.identity.node
    }

    /// Counters of the node itself; those of its links are [`Endpoint::stats`].
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Mistreats groups' messages at these rates from now on: for simulations, which end their troubles.
    pub fn set_buggify(&mut self, rates: Buggify) {
        match &mut self.outbox.gremlin {
            Some(gremlin) => gremlin.set_rates(rates),
            none => *none = Gremlin::new(rates, &mut self.rng),
        }
    }

    /// How often groups' messages were mistreated; nothing in a daemon.
    pub fn mischief(&self) -> Option<&Mischief> {
        self.outbox.gremlin.as_ref().map(|gremlin| &gremlin.done)
    }

    /// The links, to look at.
    pub const fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// The replicas, to look at.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values()
    }

    /// The partition map, once it is known.
    pub const fn map(&self) -> Option<&PartitionMap> {
        self.map.as_ref()
    }

    /// The cluster that this node belongs to, as far as that is persisted.
    pub const fn cluster(&self) -> Option<ClusterId> {
        self.founding.cluster()
    }

    /// Where this node stands.
    pub const fn standing(&self) -> Standing {
        self.founding.standing()
    }

    /// Takes one datagram in. It is opened in place.
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        self.allowance.on_arrived(datagram.len());
        self.endpoint.handle_datagram(now, from, datagram);
        self.drain_links(now);
    }

    /// The role of whoever was last known at this address.
    pub fn role_at(&self, addr: SocketAddr) -> Option<Role> {
        // In a large cluster not all members are linked, and yet they gossip.
        let gossips = || self.swim.as_ref().is_some_and(|swim| swim.is_member_at(addr)).then_some(Role::Peer);
        self.endpoint.role_at(addr).or_else(gossips)
    }

    /// Does what is due. Spurious calls do nothing.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.endpoint.handle_timeout(now);
        while let Some(source) = self.timers.due(now) {
            match source {
                Source::Founding => self.founding.handle_timeout(now),
                Source::Group(id) => {
                    if let Some(group) = self.groups.get_mut(&id) {
                        let me = self.identity.node;
                        let [rtt, backlog] = majority_ways(&self.endpoint, me, group.replicas());
                        group.set_ways(rtt, backlog);
                        group.handle_timeout(now, &mut self.sink);
                        self.dirty.insert(id);
                    }
                    // As with messages: groups want nothing of the parts that are settled here, and there may be hundreds.
                    self.drain_sink(now);
                    continue;
                }
                Source::Map => self.pull_map(now),
                Source::SignOfLife => {
                    self.give_signs_of_life(now);
                    self.note_readiness(now);
                }
                Source::Members | Source::Detector => self.tick_members(now),
                Source::Office => self.hold_office(now),
                Source::Copying => self.copy(now),
                Source::Gather => self.end_gather(now, true),
                Source::Orders => self.end_orders(now),
                Source::Leave => self.go_on_leaving(now),
                Source::Stop => self.advance_shutdown(now),
                Source::Links => {}
            }
            self.settle(now);
        }
        self.drain_links(now);
        self.check_stopped(now);
    }

    /// Starts what the operator wants.
    ///
    /// # Errors
    /// If it cannot be done now.
    pub fn handle_command(&mut self, now: Instant, command: Command) -> Result<(), Rejected> {
        match (command, self.shutdown) {
            (Command::Leave, Shutdown::Running) => self.begin_leaving(now),
            (Command::Stop, Shutdown::Running) => self.begin_shutdown(now),
            (Command::Stop, Shutdown::Guarded { .. }) => self.begin_hand_over(now),
            _ => return Err(Rejected::Stopping),
        }
        self.settle(now);
        self.check_stopped(now);
        Ok(())
    }

    /// The record with this number, and all before it, are on disk.
    pub fn handle_persisted(&mut self, now: Instant, upto: Lsn) {
        self.founding.handle_persisted(upto.0);
        self.settle(now);
    }

    /// What must go to disk next.
    pub fn poll_persist(&mut self) -> Option<Record> {
        let (lsn, bytes) = self.founding.poll_persist()?;
        Some(Record::Life { lsn: Lsn(lsn), awaited: self.founding.awaits(lsn), bytes })
    }

    /// What the node has to tell.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// The next datagram to send, written to `buf` (cleared first). `now` was read after everything that was handed in had
    /// come: leases are judged by it.
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmission> {
        buf.clear();
        self.append_transmit(now, buf)
    }

    /// The same behind whatever is in `buf`.
    pub fn append_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmission> {
        self.flush(now);
        self.endpoint.append_transmit(now, buf)
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due, and why.
    pub fn poll_timeout(&self) -> Option<(Instant, Wakeup)> {
        match (self.endpoint.poll_timeout(), self.timers.next()) {
            (Some(links), Some((at, _))) if links > at => self.timers.next(),
            (Some(links), _) => Some((links, Source::Links)),
            (None, others) => others,
        }
    }

    /// Until when a driver may sleep from `now` on, if nothing arrives, and what comes then. Most deadlines can wait for a
    /// few milliseconds, and sleep is dear where it is short: see [`nap`].
    pub fn poll_wakeup(&self, now: Instant) -> Option<(Instant, Wakeup)> {
        let (due, why) = self.poll_timeout()?;
        let is_punctual = self.endpoint.is_pacing(now) || self.timers.is_set(Source::Copying);
        Some((if is_punctual { due } else { nap(now, due) }, why))
    }

    /// Everything that this turn produced goes into the links, as few messages as possible.
    fn flush(&mut self, now: Instant) {
        self.allowance.end_turn();
        loop {
            while let Some(id) = self.dirty.pop_first() {
                if let Some(group) = self.groups.get_mut(&id) {
                    group.flush(now, &mut self.sink);
                    self.limiter.handle_flushed(group.take_size_change());
                    self.timers.set(Source::Group(id), group.poll_timeout());
                }
                self.note_copying(now, id);
                self.drain_sink(now);
            }
            if !core::mem::take(&mut self.unsettled) {
                break;
            }
            self.settle(now);
        }
        self.review_memory(now);
        self.outbox.flush(now, &mut self.endpoint, &mut self.stats);
    }

    fn drain_links(&mut self, now: Instant) {
        while let Some(event) = self.endpoint.poll_event() {
            match event {
                LinkEvent::Up { link, remote, role, addr } => self.on_up(now, link, remote.node, role, addr),
                LinkEvent::Down { link, remote, .. } => self.on_down(link, remote.node),
                LinkEvent::Deliver { link, message, .. } | LinkEvent::Datagram { link, message } => {
                    self.on_message(now, link, &message);
                }
                LinkEvent::Writable { link, .. } => self.on_writable(now, link),
                LinkEvent::Gossip { from, sender, message } => self.on_gossip(now, from, sender, &message),
            }
        }
        // Most of what comes is of groups, and wants nothing of the parts that are settled here.
        if core::mem::take(&mut self.unsettled) {
            self.settle(now);
        }
    }

    fn on_message(&mut self, now: Instant, link: LinkId, message: &Bytes) {
        match self.links.get(&link).copied() {
            Some(Remote { role: Role::Peer, node, .. }) => {
                self.on_peer_message(now, link, node, message);
            }
            Some(Remote { role: Role::Client(rights), .. }) => {
                self.on_client_bytes(now, link, rights, message);
            }
            None => self.stats.drop_no_link += 1,
        }
    }

    fn on_up(&mut self, now: Instant, link: LinkId, node: NodeId, role: Role, addr: SocketAddr) {
        if role == Role::Peer && self.is_given_up(node) {
            // It learns why by gossip, which needs no link.
            return self.endpoint.gone(link);
        }
        self.links.insert(link, Remote { node, role, addr, heard: Instant::ZERO, stopping: None });
        if role == Role::Peer {
            self.unsettled = true;
            self.detector.restarted(now, node);
            self.limiter.invalidate();
            self.introduce(now, link);
            self.events.push_back(Event::Peer { node, addr, up: true });
            info!(self.log, "peer is up"; "peer" => node.short(), "addr" => %addr);
        }
    }

    /// Groups whose messages a full link refused find out what is missing, and send it again. A client may call
    /// itself by the id of a peer, and says nothing of the room on that one's link.
    fn on_writable(&mut self, now: Instant, link: LinkId) {
        let remote = self.links.get(&link).copied().filter(|remote| remote.role == Role::Peer);
        let Some(remote) = remote else { return };
        if self.unintroduced.contains(&link) {
            self.introduce(now, link);
        }
        for id in self.outbox.unblocked(remote.node) {
            if let Some(group) = self.groups.get_mut(&id) {
                group.writable(now, remote.node, &mut self.sink);
                self.dirty.insert(id);
            }
        }
        self.drain_sink(now);
    }

    fn on_down(&mut self, link: LinkId, node: NodeId) {
        let Some(remote) = self.links.remove(&link) else { return };
        self.unintroduced.remove(&link);
        if remote.role == Role::Peer {
            self.unsettled = true;
            // If the process is still there, its groups find out after a timeout what it lacks.
            self.outbox.unblocked(node);
            self.founding.on_down(node);
            self.events.push_back(Event::Peer { node, addr: remote.addr, up: false });
            info!(self.log, "peer is gone"; "peer" => node.short());
        }
    }

    /// Carries out what founding and groups want, until they are quiet.
    fn settle(&mut self, now: Instant) {
        loop {
            if let Some(output) = self.founding.poll_output() {
                self.on_founding(now, output);
            } else if !self.drain_members(now) && self.sink.is_empty() {
                break;
            }
            self.drain_sink(now);
        }
        self.timers.set(Source::Founding, self.founding.poll_timeout());
        let word = (self.founding.standing(), self.waits_for());
        // A member that is not on disk as one yet waits for nobody, but is none either.
        let settled = word.0 == Standing::Member || !word.1.is_empty();
        if settled && word != self.word {
            self.word.clone_from(&word);
            let (standing, waits_for) = word;
            self.events.push_back(Event::Standing { standing, waits_for });
            self.note_readiness(now);
        }
    }

    fn on_founding(&mut self, now: Instant, output: founding::Output) {
        match output {
            founding::Output::Send { to, message } => self.send_directory(now, to, message),
            founding::Output::Announce(..) => {
                self.note_cluster(now);
                let peers: Vec<LinkId> = self.peer_links().collect();
                peers.into_iter().for_each(|link| self.introduce(now, link));
            }
            founding::Output::ContactsChanged => self.wire_up(now),
            founding::Output::Founded(list) => {
                info!(self.log, "cluster founded"; "cluster" => list.cluster.short());
                if directory_replicas(&list).contains(&self.id()) {
                    let rng = self.rng.fork();
                    self.add_group(now, Group::directory(&self.config, self.id(), &list, now, rng));
                }
                self.timers.set(Source::Map, Some(now + FIRST_MAP_PULL_PERIOD));
            }
        }
    }

    fn add_group(&mut self, now: Instant, group: Group) {
        let id = group.id();
        self.timers.set(Source::Group(id), group.poll_timeout());
        if group.votes() {
            self.readiness.set_leaderless(now, id, true);
        }
        if id == GroupId::DIRECTORY {
            // It may come to lead.
            self.timers.set(Source::Office, Some(now));
        }
        self.dirty.insert(id);
        self.groups.insert(id, group);
    }

    fn drain_sink(&mut self, now: Instant) {
        loop {
            self.drain_replies(now);
            let Some(out) = self.sink.pop_oldest() else { return };
            match out {
                Out::Broadcast { to, message } => {
                    self.outbox.broadcast(now, &to, &message, &mut self.endpoint, &mut self.stats);
                }
                Out::Bulk { to, message } => {
                    self.outbox.bulk(now, to, &message, &mut self.endpoint, &mut self.stats);
                }
                Out::Heartbeat { to, heartbeat, urgent } => self.outbox.heartbeat(to, heartbeat, urgent),
                Out::Reply { origin, reply } => {
                    self.served.note(now.saturating_since(origin.since), &reply.outcome);
                    self.send_reply(now, origin, reply);
                }
                Out::Leader(group, leader) => self.on_leader(now, group, leader),
                Out::Map => self.on_map_decided(now),
                Out::View { to, message } => self.send_view(now, &to, message),
                Out::Report(report) => self.send_report(now, report),
                Out::Divided { group } => self.on_divided(now, group),
                Out::Entered(start) => self.on_entered(now, start),
                Out::Retired { group, by } => self.on_retired(now, group, by),
                Out::Directory { index, body, effect } => {
                    self.on_directory_applied(now, index, &body, effect)
                }
                Out::Applied { group, index, kind, chain, digest, body } => {
                    self.events.push_back(Event::Applied { group, index, kind, chain, digest, body });
                }
            }
        }
    }

    fn on_leader(&mut self, now: Instant, group: GroupId, leader: Option<Ballot>) {
        self.events.push_back(Event::Leader { group, leader });
        self.feed.note(now, ClusterEvent::Leader { group, leader });
        self.readiness.set_leaderless(now, group, leader.is_none());
        self.note_readiness(now);
    }

    fn epoch(&self) -> Epoch {
        self.map.as_ref().map_or(Epoch(0), |map| map.epoch)
    }
}

/// To the slowest replica of the fastest majority, this one included: the round trip, and how long what waits on the link
/// takes before anything that is sent now.
fn majority_ways(endpoint: &Endpoint, me: NodeId, replicas: &[NodeId]) -> [Duration; 2] {
    let others = replicas.iter().filter(|replica| **replica != me);
    let links = others.filter_map(|replica| endpoint.link_to(*replica));
    let ways = links
        .filter_map(|link| Some((endpoint.remote(link)?.srtt, endpoint.backlog(link, Class::Broadcast))));
    let (mut rtts, mut backlogs): (Vec<Duration>, Vec<Duration>) = ways.unzip();
    // A majority of n is n / 2 others and this one.
    let place = (replicas.len() / 2).saturating_sub(1);
    [&mut rtts, &mut backlogs].map(|times| {
        times.sort_unstable();
        times.get(place).or(times.last()).copied().unwrap_or_default()
    })
}
