//! Tracks the connected daemons, which of them are usable, and the partition map that they send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::frame::Class;
use haystack_wire::ids::{ClusterId, Epoch, NodeId};
use haystack_wire::level::Level;
use haystack_wire::link::{Age, Endpoint, LinkId};
use haystack_wire::message::ClientMessage;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::details::Details;
use haystack_wire::message::directory::{NodeRecord, NodeState, PartitionMap};
use haystack_wire::unlisted_variant;

use crate::conflict::ClusterConflict;
use crate::error::Wait;
use crate::key::Key;
use crate::stats::Stats;

/// The maximum number of connections to nodes learned from the map. Other nodes are reached by forwarding.
const DIAL_LIMIT: usize = 16;
/// The delay before repeating the map request to a daemon that had no map.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// The delay before repeating the map request to a daemon that sent an invalid map or another cluster's map.
const ASK_FOREIGN_AGAIN: Duration = Duration::from_secs(1);
/// The delay before repeating an unanswered map request.
const ASK_SILENT_AGAIN: Duration = Duration::from_secs(2);
/// The maximum number of detached links kept. A link is detached when a new process answers at its peer's address.
const DETACHED_LIMIT: usize = 16;

/// The process at the other end of a link.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) node: NodeId,
    /// The address at which the daemon first answered.
    pub(super) addr: SocketAddr,
    /// Whether the daemon has sent the selected cluster's map. No request goes to it before then, because session IDs
    /// are log positions, which recur in other clusters.
    pub(super) member: bool,
    /// Set if the daemon sent the map of another cluster.
    pub(super) foreign: Option<Foreign>,
    /// Whether the daemon has answered a map request, with or without a map.
    pub(super) answered: bool,
    /// Whether another process now answers at this daemon's address.
    detached: bool,
    /// Whether the daemon has been removed from the map.
    left: bool,
    /// The send time of an attempt that timed out. Cleared by the daemon's next message.
    suspect: Option<Instant>,
    asking: Asking,
    /// When [`Servers::refresh`] may ask again.
    refresh_at: Instant,
    /// When the next period of [`Servers::distance`] may begin.
    measure_at: Instant,
    /// The shortest round trip in each of the latest periods. One period may have only a slow sample.
    round_trips: [Option<Duration>; 3],
    /// Whether reads gain from this daemon's votes. `None` until it has said so.
    pub(super) takes_votes: Option<bool>,
    /// The feature level of the daemon's cluster, as far as it has told.
    level: Level,
    /// The details of the daemon's latest status.
    pub(super) details: Option<Box<Details>>,
    /// Operations that wait for space in the link's send window.
    pub(super) blocked: VecDeque<Key>,
}

/// A daemon's membership in another cluster than the selected one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Foreign {
    cluster: ClusterId,
    /// Whether this cluster and the selected cluster were seen running at the same time. If not, this cluster may have
    /// replaced the selected one.
    pub(super) concurrent: bool,
}

/// The state of the map request to a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asking {
    /// No request is pending or planned.
    No,
    /// A request is pending, and is repeated at this time. Links are reliable, so the repeat only serves to detect a
    /// new process at the daemon's address.
    Asked(Instant),
    /// A request is planned for this time.
    At(Instant),
}

impl Server {
    /// When the next map request is due.
    const fn asks_at(&self) -> Option<Instant> {
        match self.asking {
            Asking::At(at) | Asking::Asked(at) if !self.detached => Some(at),
            _ => None,
        }
    }
}

/// How suitable a daemon is for requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Suitability {
    /// The daemon cannot be used for requests.
    No,
    /// A last resort: the daemon is silent, or has left the cluster.
    Poor,
    Good,
}

/// Whether `map` lists `node` as a member.
fn names(map: &PartitionMap, node: NodeId) -> bool {
    map.record(node).is_some_and(|record| record.state != NodeState::Gone)
}

/// The route of an attempt. It is cached, so that consecutive writes to a group need only one lookup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) link: LinkId,
    /// How long a first attempt waits for its answer.
    pub(super) retry: Duration,
    /// Whether other operations are waiting for space on the link.
    pub(super) is_blocked: bool,
    /// The router's generation when the route was chosen.
    pub(super) generation: u64,
}

/// How a daemon's map relates to the one that the client holds.
pub(super) enum News {
    /// It is of the selected cluster, and has neither a higher epoch nor further splits.
    Known,
    Newer(PartitionMap),
    First(PartitionMap),
    /// It is of another cluster, which has replaced the selected one.
    Replaced(PartitionMap),
}

/// The links, the daemons at their ends, and the latest map that those have sent.
pub(super) struct Servers {
    pub(super) endpoint: Endpoint,
    pub(super) map: Option<PartitionMap>,
    /// The configured addresses, and those that admin requests have named.
    pub(super) addresses: Vec<SocketAddr>,
    /// Addresses dialled because the map names them.
    pub(super) dialled: BTreeSet<SocketAddr>,
    /// See [`Client::assume_level`](crate::Client::assume_level).
    pub(super) assumed_level: Option<Level>,
    all: BTreeMap<LinkId, Server>,
    /// False if no map request is pending or planned. Polling for the next timeout then skips `all`.
    may_ask: bool,
}

impl Servers {
    /// Starts connecting to `addresses`.
    pub(super) fn new(now: Instant, endpoint: Endpoint, addresses: Vec<SocketAddr>) -> Self {
        let mut servers = Self {
            endpoint,
            map: None,
            addresses,
            dialled: BTreeSet::new(),
            assumed_level: None,
            all: BTreeMap::new(),
            may_ask: false,
        };
        servers.connect(now);
        servers
    }

    fn connect(&mut self, now: Instant) {
        for addr in &self.addresses {
            self.endpoint.connect(now, *addr);
        }
    }

    pub(super) fn close(&mut self, now: Instant) {
        for link in self.all.keys() {
            self.endpoint.close(now, *link);
        }
        for addr in self.addresses.iter().chain(&self.dialled) {
            self.endpoint.disconnect(*addr);
        }
    }

    pub(super) fn get(&self, link: LinkId) -> Option<&Server> {
        self.all.get(&link)
    }

    pub(super) fn links(&self) -> impl Iterator<Item = LinkId> {
        self.all.keys().copied()
    }

    /// The daemons that still answer at their addresses.
    pub(super) fn attached(&self) -> impl DoubleEndedIterator<Item = (LinkId, &Server)> + Clone {
        self.all.iter().filter(|(_, server)| !server.detached).map(|(link, server)| (*link, server))
    }

    /// The operations that wait for space on a link.
    pub(super) fn blocked(&mut self, link: LinkId) -> Option<&mut VecDeque<Key>> {
        self.all.get_mut(&link).map(|server| &mut server.blocked)
    }

    pub(super) fn round_trip(&self, link: LinkId) -> Duration {
        self.endpoint.remote(link).map_or(Duration::ZERO, |remote| remote.srtt)
    }

    /// The shortest round trip of the last few periods, if any was measured.
    pub(super) fn distance(&mut self, now: Instant, link: LinkId, period: Duration) -> Option<Duration> {
        let server = self.all.get_mut(&link)?;
        if server.measure_at <= now
            && let Some(recent) = self.endpoint.take_recent_rtt(link)
        {
            server.measure_at = now + period;
            server.round_trips.rotate_right(1);
            server.round_trips[0] = Some(recent);
        }
        server.round_trips.into_iter().flatten().min()
    }

    /// Renews a daemon's map, its [distance](Self::distance) and whether it takes votes, at most once per `period`.
    pub(super) fn refresh(&mut self, now: Instant, link: LinkId, period: Duration) {
        if let Some(server) =
            self.all.get_mut(&link).filter(|it| it.takes_votes.is_some() && it.refresh_at <= now)
        {
            server.refresh_at = now + period;
            self.ask(now, link);
        }
    }

    pub(super) fn note_details(&mut self, link: LinkId, details: Box<Details>) {
        if let Some(server) = self.all.get_mut(&link) {
            server.details = Some(details);
        }
    }

    pub(super) fn note_level(&mut self, link: LinkId, level: Level) {
        if let Some(server) = self.all.get_mut(&link) {
            server.level = level;
        }
    }

    /// The feature level for the requests on a link.
    #[inline]
    pub(super) fn level(&self, link: LinkId) -> Level {
        self.assumed_level.unwrap_or_else(|| self.all.get(&link).map_or(Level::OLDEST, |server| server.level))
    }

    pub(super) fn note_takes_votes(&mut self, link: LinkId, takes_votes: bool) {
        if let Some(server) = self.all.get_mut(&link) {
            server.takes_votes = Some(takes_votes);
        }
    }

    /// How suitable the daemon on `link` is for requests.
    pub(super) fn suitability(&self, link: LinkId) -> Suitability {
        let Some(server) = self.all.get(&link) else { return Suitability::No };
        match server {
            server if !server.member || server.detached => Suitability::No,
            server if server.left || self.is_silent(link, server) => Suitability::Poor,
            _ => Suitability::Good,
        }
    }

    /// Whether an attempt had no answer, and nothing was heard since it was sent.
    fn is_silent(&self, link: LinkId, server: &Server) -> bool {
        let heard_since = |since| self.endpoint.remote(link).is_some_and(|remote| remote.last_heard > since);
        server.suspect.is_some_and(|since| !heard_since(since))
    }

    /// Whether no daemon answers, as far as is known.
    pub(super) fn is_lost(&self) -> bool {
        !self.all.iter().any(|(link, server)| !server.detached && !self.is_silent(*link, server))
    }

    /// Replaces the addresses `before` with `after`, as when a host name resolves differently.
    pub(super) fn move_addresses(&mut self, now: Instant, before: &[SocketAddr], after: &[SocketAddr]) {
        for addr in before.iter().filter(|addr| !after.contains(addr)) {
            self.addresses.retain(|known| known != addr);
            if !self.dialled.contains(addr) {
                self.endpoint.disconnect(*addr);
            }
        }
        for addr in after.iter().filter(|addr| !before.contains(addr)) {
            self.addresses.push(*addr);
            self.endpoint.connect(now, *addr);
        }
    }

    /// Adds a daemon, and asks for its map. Returns the links of earlier processes at its address.
    pub(super) fn add(&mut self, now: Instant, link: LinkId, node: NodeId, addr: SocketAddr) -> Vec<LinkId> {
        let replaced =
            self.attached().filter(|(_, other)| other.addr == addr).map(|(link, _)| link).collect();
        let server = Server {
            node,
            addr,
            member: false,
            details: None,
            foreign: None,
            answered: false,
            detached: false,
            left: false,
            suspect: None,
            asking: Asking::No,
            refresh_at: now,
            measure_at: now,
            round_trips: [None; 3],
            takes_votes: None,
            level: Level::OLDEST,
            blocked: VecDeque::new(),
        };
        self.all.insert(link, server);
        self.ask(now, link);
        replaced
    }

    pub(super) fn detach(&mut self, link: LinkId) {
        if let Some(server) = self.all.get_mut(&link) {
            server.detached = true;
        }
    }

    /// Forgets the daemon of a closed link, and dials its address again if that is still wanted.
    pub(super) fn remove(&mut self, now: Instant, link: LinkId) {
        let Some(server) = self.all.remove(&link) else { return };
        if self.addresses.contains(&server.addr) || self.dialled.contains(&server.addr) {
            self.endpoint.connect(now, server.addr);
        }
    }

    /// Notes that a daemon has sent a message, and returns its ID.
    pub(super) fn note_heard(&mut self, link: LinkId) -> Option<NodeId> {
        let server = self.all.get_mut(&link)?;
        server.suspect = None;
        server.detached = false;
        Some(server.node)
    }

    /// Notes that an attempt on a link, sent at `since`, has no answer.
    pub(super) fn suspect(&mut self, link: LinkId, since: Instant) {
        let silent = self.endpoint.remote(link).is_none_or(|remote| remote.last_heard <= since);
        if let Some(server) = self.all.get_mut(&link).filter(|_| silent) {
            server.suspect = Some(since);
        }
    }

    /// Requests a daemon's map: any map while its cluster is unconfirmed, and afterwards only a newer one.
    pub(super) fn ask(&mut self, now: Instant, link: LinkId) {
        let is_member = self.all.get(&link).is_some_and(|server| server.member);
        let held = self.map.as_ref().filter(|_| is_member).map_or(Epoch(0), |map| map.epoch);
        self.ask_above(now, link, held);
    }

    /// Requests a map with an epoch above `held`. Pass epoch 0 after a change of history, because the new history's
    /// epochs may be lower.
    pub(super) fn ask_above(&mut self, now: Instant, link: LinkId, held: Epoch) {
        let Some(server) = self.all.get_mut(&link) else { return };
        if matches!(server.asking, Asking::Asked(again) if again > now) {
            return;
        }
        let message = encode_whole(&ClientMessage::MapRequest { id: 0, held });
        self.may_ask = true;
        server.asking = match self.endpoint.send(now, link, Class::Client, message) {
            Ok(()) => Asking::Asked(now + ASK_SILENT_AGAIN),
            Err(_) => Asking::At(now + ASK_AGAIN),
        };
    }

    /// Tells the daemon on `link` that the admin request `id` is still awaited.
    pub(super) fn confirm_change(&mut self, now: Instant, link: LinkId, id: u64) {
        let message = encode_whole(&ClientMessage::Admin { id, request: AdminRequest::Confirm });
        // The coordinator refuses a change whose confirmation does not arrive.
        let _ = self.endpoint.send(now, link, Class::Client, message);
    }

    /// Asks the connected daemons for a newer partition map.
    pub(super) fn refresh_map(&mut self, now: Instant) {
        let links: Vec<_> =
            self.all.iter().filter(|(_, server)| server.member).map(|(link, _)| *link).collect();
        links.into_iter().for_each(|link| self.ask(now, link));
    }

    /// When the next map request to any daemon is due.
    pub(super) fn next_map_request(&self) -> Option<Instant> {
        if self.may_ask { self.all.values().filter_map(Server::asks_at).min() } else { None }
    }

    /// Notes whether any map request is left, after one has been answered.
    pub(super) fn review_requests(&mut self) {
        self.may_ask = self.all.values().any(|server| server.asking != Asking::No);
    }

    pub(super) fn ask_what_is_due(&mut self, now: Instant) {
        let is_due = |at: Instant| at <= now;
        while let Some(link) =
            self.all.iter().find(|(_, server)| server.asks_at().is_some_and(is_due)).map(|(link, _)| *link)
        {
            self.ask(now, link);
        }
    }

    /// Asks for a newer map if a daemon knows of one.
    pub(super) fn note_epoch(&mut self, now: Instant, link: LinkId, epoch: Epoch) {
        if self.map.as_ref().is_some_and(|map| map.epoch < epoch) {
            self.ask(now, link);
        }
    }

    /// Handles the answer to a map request. Returns `None` unless it makes the daemon a member of the selected cluster.
    pub(super) fn on_map(
        &mut self,
        now: Instant,
        link: LinkId,
        map: Option<PartitionMap>,
        is_selecting: bool,
        stats: &mut Stats,
    ) -> Option<News> {
        let server = self.all.get_mut(&link)?;
        server.asking = Asking::No;
        server.answered = true;
        let Some(mut map) = map else {
            if server.member {
                self.note_member_alive();
            } else {
                server.asking = Asking::At(now + ASK_AGAIN);
            }
            return None;
        };
        let ask_stranger_again = Asking::At(now + ASK_FOREIGN_AGAIN);
        if map.validate().is_err() {
            stats.malformed += 1;
            server.asking = ask_stranger_again;
            return None;
        }
        match &self.map {
            Some(held) if held.cluster != map.cluster => {
                if self.has_members() || self.is_rival(map.cluster) {
                    stats.foreign_maps += 1;
                    if let Some(server) = self.all.get_mut(&link) {
                        server.member = false;
                        server.asking = ask_stranger_again;
                    }
                    self.note_foreign(now, link, map.cluster, is_selecting);
                    return None;
                }
                self.all.values_mut().for_each(|server| server.foreign = None);
                Some(News::Replaced(map))
            }
            // Daemons add the unpublished splits that they know of, so either map may have some that the other lacks.
            Some(held) if (map.history, map.epoch) <= (held.history, held.epoch) => {
                let mut held = held.clone();
                Some(if held.add_splits_of(&map) { News::Newer(held) } else { News::Known })
            }
            Some(held) => {
                map.add_splits_of(held);
                Some(News::Newer(map))
            }
            None => Some(News::First(map)),
        }
    }

    /// Records that a daemon has sent the selected cluster's map. Returns whether it is new as a member.
    pub(super) fn confirm(&mut self, link: LinkId) -> bool {
        self.note_member_alive();
        self.all.get_mut(&link).is_some_and(|server| {
            server.foreign = None;
            !core::mem::replace(&mut server.member, true)
        })
    }

    /// Whether any daemon of the selected cluster is still usable.
    fn has_members(&self) -> bool {
        self.attached().any(|(link, server)| server.member && !self.is_silent(link, server))
    }

    /// After a switch of clusters, asks every other daemon again which cluster it belongs to.
    pub(super) fn question_others(&mut self, now: Instant, link: LinkId) {
        for (other, server) in &mut self.all {
            if *other != link {
                server.member = false;
                server.asking = Asking::At(now);
            }
        }
        self.ask_what_is_due(now);
    }

    /// Installs a newer map or another cluster's map, and returns the old one.
    pub(super) fn install(&mut self, now: Instant, map: PartitionMap) -> Option<PartitionMap> {
        self.dial_nodes(now, &map);
        for server in self.all.values_mut() {
            let was_named = self.map.as_ref().is_some_and(|old| names(old, server.node));
            server.left = !names(&map, server.node) && (was_named || server.left);
        }
        self.map.replace(map)
    }

    /// Connects to nodes of the map, so that the cluster stays reachable when the configured addresses are gone: to all
    /// nodes of a small cluster, and otherwise to the directory's replicas.
    fn dial_nodes(&mut self, now: Instant, map: &PartitionMap) {
        let are_few = map.nodes.len() <= DIAL_LIMIT;
        let is_there = |record: &NodeRecord| match record.state {
            NodeState::Gone => false,
            // In a large cluster, a down node would waste one of the limited connections.
            NodeState::Down => are_few,
            NodeState::Joining | NodeState::Up | NodeState::Suspect | NodeState::Draining => true,
            _ => unlisted_variant(),
        };
        let there: BTreeMap<NodeId, SocketAddr> = map
            .nodes
            .iter()
            .filter(|record| is_there(record) && record.info.is_located())
            .map(|record| (record.info.node, record.info.addr))
            .collect();
        let is_named = |addr: &SocketAddr| there.values().any(|other| other == addr);
        let (kept, gone): (BTreeSet<_>, BTreeSet<_>) = self.dialled.iter().copied().partition(is_named);
        for addr in gone {
            if !self.addresses.contains(&addr) {
                self.endpoint.disconnect(addr);
            }
        }
        self.dialled = kept;
        let directory = map.directory.replicas.iter().filter_map(|node| there.get(node));
        let wanted: Vec<_> = if are_few { there.values().collect() } else { directory.collect() };
        for &addr in wanted {
            if self.dialled.len() < DIAL_LIMIT && self.dialled.insert(addr) {
                self.endpoint.connect(now, addr);
            }
        }
    }

    /// Connects to a leader that the daemon on `link` has named.
    pub(super) fn reach(&mut self, now: Instant, link: LinkId, leader: NodeId) {
        if self.map.as_ref().is_some_and(|map| map.record(leader).is_none()) {
            // Request a newer map, which has the leader's address.
            self.ask(now, link);
        }
        self.dial(now, leader);
    }

    /// Connects to a node of the map, unless [`DIAL_LIMIT`] is reached.
    pub(super) fn dial(&mut self, now: Instant, node: NodeId) {
        let Some(map) = &self.map else { return };
        // A removed node may have no valid address.
        let there = map.record(node).filter(|record| record.state != NodeState::Gone);
        let Some(NodeRecord { info, .. }) = there else { return };
        if info.is_located() && self.dialled.len() < DIAL_LIMIT && self.dialled.insert(info.addr) {
            self.endpoint.connect(now, info.addr);
        }
    }

    pub(super) fn drop_detached(&mut self) {
        while self.all.values().filter(|server| server.detached).count() > DETACHED_LIMIT {
            let oldest = self.all.iter().find(|(_, server)| server.detached).map(|(link, _)| *link);
            let Some(link) = oldest else { return };
            self.all.remove(&link);
            self.endpoint.gone(link);
        }
    }

    /// What an operation that cannot be routed waits for. If that is a connection, dials the addresses again.
    pub(super) fn seek(&mut self, now: Instant) -> Wait {
        if self.attached().next().is_some() {
            return Wait::Map;
        }
        self.connect(now);
        Wait::Connection
    }

    /// See [`Client::connection_wait`](crate::Client::connection_wait).
    pub(super) fn connection_wait(&self, now: Instant) -> Wait {
        match self.endpoint.incompatible(now).last().filter(|_| self.attached().next().is_none()) {
            Some(daemon) if daemon.age == Age::TooOld => Wait::DaemonUpgrade,
            Some(_) => Wait::ClientUpgrade,
            None => Wait::Connection,
        }
    }

    /// See [`Client::is_incompatible`](crate::Client::is_incompatible).
    pub(super) fn is_incompatible(&self, now: Instant) -> bool {
        let is_refused = |addr: &SocketAddr| self.endpoint.incompatible(now).any(|it| it.addr == *addr);
        !self.addresses.is_empty() && self.addresses.iter().all(is_refused)
    }

    /// The clusters that this client sees running under one name, if there are several.
    pub(super) fn cluster_conflict(&self) -> Option<ClusterConflict> {
        let selected = self.map.as_ref()?.cluster;
        ClusterConflict::among(self.attached().filter_map(|(_, server)| match server.foreign {
            Some(foreign) => foreign.concurrent.then_some((foreign.cluster, server.addr)),
            None => server.member.then_some((selected, server.addr)),
        }))
    }

    /// Records that `link` leads to another cluster, and checks whether the selected one still runs.
    fn note_foreign(&mut self, now: Instant, link: LinkId, cluster: ClusterId, is_selecting: bool) {
        let concurrent = is_selecting || self.is_rival(cluster);
        if let Some(server) = self.all.get_mut(&link) {
            server.foreign = Some(Foreign { cluster, concurrent });
        }
        let members = self.all.iter().filter(|(_, server)| server.member && !server.detached);
        for member in members.map(|(link, _)| *link).collect::<Vec<_>>() {
            self.ask(now, member);
        }
    }

    /// Called when a daemon of the selected cluster answers. Marks all other known clusters as running concurrently
    /// with it.
    fn note_member_alive(&mut self) {
        for foreign in self.all.values_mut().filter_map(|server| server.foreign.as_mut()) {
            foreign.concurrent = true;
        }
    }

    /// Whether `cluster` was seen running alongside the selected cluster, to which a link still exists. If so, the
    /// client must not switch to `cluster` just because the selected cluster is silent.
    fn is_rival(&self, cluster: ClusterId) -> bool {
        let mut foreign = self.all.values().filter_map(|server| server.foreign);
        foreign.any(|foreign| foreign.cluster == cluster && foreign.concurrent)
            && self.attached().any(|(_, server)| server.member)
    }
}
