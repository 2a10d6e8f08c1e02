//! Tracks the connected daemons, which of them are usable, and the partition map that they send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::batch;
use haystack_wire::codec::encode_whole;
use haystack_wire::frame::Class;
use haystack_wire::ids::{Epoch, HistoryId, NodeId};
use haystack_wire::keys::Role;
use haystack_wire::link::LinkId;
use haystack_wire::message::directory::{NodeRecord, NodeState, PartitionMap};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::Client;
use super::dispatch::ended;
use super::ops::{Key, State};
use super::selection::Foreign;
use crate::error::{Error, Wait};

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
    pub(super) detached: bool,
    /// Whether the daemon has been removed from the map.
    left: bool,
    /// The send time of an attempt that timed out. Cleared by the daemon's next message.
    suspect: Option<Instant>,
    asking: Asking,
    /// Operations that wait for space in the link's send window.
    pub(super) blocked: VecDeque<Key>,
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

impl Client {
    /// How suitable the daemon on `link` is for requests.
    pub(super) fn suitability(&self, link: LinkId) -> Suitability {
        let Some(server) = self.servers.get(&link) else { return Suitability::No };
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
    pub fn is_lost(&self) -> bool {
        !self.servers.iter().any(|(link, server)| !server.detached && !self.is_silent(*link, server))
    }

    /// Replaces the addresses `before` with `after`, as when a host name resolves differently.
    pub fn move_addresses(&mut self, now: Instant, before: &[SocketAddr], after: &[SocketAddr]) {
        for addr in before.iter().filter(|addr| !after.contains(addr)) {
            self.config.addresses.retain(|known| known != addr);
            if !self.dialled.contains(addr) {
                self.endpoint.disconnect(*addr);
            }
        }
        for addr in after.iter().filter(|addr| !before.contains(addr)) {
            self.config.addresses.push(*addr);
            self.endpoint.connect(now, *addr);
        }
        self.update_selection(now);
    }

    pub(super) fn on_up(&mut self, now: Instant, link: LinkId, node: NodeId, role: Role, addr: SocketAddr) {
        if role != Role::Peer {
            self.stats.malformed += 1;
            return self.endpoint.close(now, link);
        }
        let replaced: Vec<LinkId> = self
            .servers
            .iter()
            .filter(|(_, other)| other.addr == addr && !other.detached)
            .map(|(link, _)| *link)
            .collect();
        let server = Server {
            node,
            addr,
            member: false,
            foreign: None,
            answered: false,
            detached: false,
            left: false,
            suspect: None,
            asking: Asking::No,
            blocked: VecDeque::new(),
        };
        self.servers.insert(link, server);
        self.ask(now, link);
        for old in replaced {
            self.stats.replaced += 1;
            if let Some(server) = self.servers.get_mut(&old) {
                server.detached = true;
            }
            self.leave(now, old);
        }
        self.drop_detached();
        self.start_selection(now, link);
        self.update_selection(now);
        self.unpark(now);
    }

    pub(super) fn on_down(&mut self, now: Instant, link: LinkId) {
        if let Some(server) = self.servers.get_mut(&link) {
            server.detached = true;
        }
        self.leave(now, link);
        self.update_selection(now);
        let Some(server) = self.servers.remove(&link) else { return };
        if self.config.addresses.contains(&server.addr) || self.dialled.contains(&server.addr) {
            self.endpoint.connect(now, server.addr);
        }
    }

    pub(super) fn on_writable(&mut self, now: Instant, link: LinkId) {
        let waiting = self.servers.get_mut(&link).map(|server| core::mem::take(&mut server.blocked));
        self.route_taken(now, waiting.into_iter().flatten());
    }

    pub(super) fn on_message(&mut self, now: Instant, link: LinkId, message: &Bytes) {
        let Some(server) = self.servers.get_mut(&link) else { return };
        server.suspect = None;
        server.detached = false;
        let node = server.node;
        let read = batch::read(message, |message| {
            match message {
                ServerMessage::Reply(reply) => self.on_reply(now, link, node, reply),
                ServerMessage::Map { map, .. } => {
                    self.on_map(now, link, map.take());
                    self.may_ask = self.servers.values().any(|server| server.asking != Asking::No);
                    self.update_selection(now);
                }
                ServerMessage::Admin { id, reply } => self.on_admin(now, *id, reply.clone()),
                ServerMessage::Inspected { id, findings } => self.on_inspected(*id, (**findings).clone()),
            }
            Ok(())
        });
        self.stats.malformed += u64::from(read.is_err());
    }

    /// Notes that an attempt on a link, sent at `since`, has no answer.
    pub(super) fn suspect(&mut self, link: LinkId, since: Instant) {
        let silent = self.endpoint.remote(link).is_none_or(|remote| remote.last_heard <= since);
        if let Some(server) = self.servers.get_mut(&link).filter(|_| silent) {
            server.suspect = Some(since);
        }
    }

    /// Requests a daemon's map: any map while its cluster is unconfirmed, and afterwards only a newer one.
    pub(super) fn ask(&mut self, now: Instant, link: LinkId) {
        let is_member = self.servers.get(&link).is_some_and(|server| server.member);
        let held = self.map.as_ref().filter(|_| is_member).map_or(Epoch(0), |map| map.epoch);
        self.ask_above(now, link, held);
    }

    /// Requests a map with an epoch above `held`. Pass epoch 0 after a change of history, because the new history's
    /// epochs may be lower.
    pub(super) fn ask_above(&mut self, now: Instant, link: LinkId, held: Epoch) {
        let Some(server) = self.servers.get_mut(&link) else { return };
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

    /// When the next map request to any daemon is due.
    #[cold]
    pub(super) fn next_map_request(&self) -> Option<Instant> {
        self.servers.values().filter_map(Server::asks_at).min()
    }

    pub(super) fn ask_what_is_due(&mut self, now: Instant) {
        let is_due = |at: Instant| at <= now;
        while let Some(link) = self
            .servers
            .iter()
            .find(|(_, server)| server.asks_at().is_some_and(is_due))
            .map(|(link, _)| *link)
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

    fn on_map(&mut self, now: Instant, link: LinkId, map: Option<PartitionMap>) {
        let Some(server) = self.servers.get_mut(&link) else { return };
        (server.asking, server.answered) = (Asking::No, true);
        let Some(map) = map else {
            if server.member {
                self.note_member_alive();
            } else {
                server.asking = Asking::At(now + ASK_AGAIN);
            }
            return;
        };
        let ask_stranger_again = Asking::At(now + ASK_FOREIGN_AGAIN);
        if map.validate().is_err() {
            self.stats.malformed += 1;
            server.asking = ask_stranger_again;
            return;
        }
        let held = self.map.as_ref().map(|held| (held.cluster, held.history, held.epoch));
        match held {
            Some((cluster, ..)) if cluster != map.cluster => {
                if self.has_members() || self.is_rival(map.cluster) {
                    self.stats.foreign_maps += 1;
                    if let Some(server) = self.servers.get_mut(&link) {
                        (server.member, server.asking) = (false, ask_stranger_again);
                    }
                    return self.note_foreign(now, link, map.cluster);
                }
                self.restart_selection(now, link);
                self.servers.values_mut().for_each(|server| server.foreign = None);
                self.adopt(now, map);
                self.question_others(now, link);
            }
            Some((_, history, epoch)) if (map.history, map.epoch) <= (history, epoch) => {}
            Some(_) => self.adopt(now, map),
            None => {
                self.restart_selection(now, link);
                self.adopt(now, map);
            }
        }
        self.note_member_alive();
        let is_new = self.servers.get_mut(&link).is_some_and(|server| {
            server.foreign = None;
            !core::mem::replace(&mut server.member, true)
        });
        self.unpark(now);
        if is_new {
            self.try_with_news(now);
        }
    }

    /// Retries at once the operations that are backing off from a reconfiguration, as a new map or link may unblock
    /// them.
    fn try_with_news(&mut self, now: Instant) {
        let resting: Vec<Key> =
            self.ops.iter().filter(|(_, op)| op.awaits_news()).map(|(key, _)| key).collect();
        for key in resting {
            if let Some(op) = self.ops.get_mut(key) {
                op.turns = 0;
                self.route_again(now, key);
            }
        }
    }

    /// Whether any daemon of the selected cluster is still usable.
    fn has_members(&self) -> bool {
        self.servers
            .iter()
            .any(|(link, server)| server.member && !server.detached && !self.is_silent(*link, server))
    }

    /// After a switch of clusters, asks every other daemon again which cluster it belongs to.
    fn question_others(&mut self, now: Instant, link: LinkId) {
        for (other, server) in &mut self.servers {
            if *other != link {
                server.member = false;
                server.asking = Asking::At(now);
            }
        }
        self.ask_what_is_due(now);
    }

    /// Installs a newer map or another cluster's map. Drops the sessions of partitions that have started a new history.
    fn adopt(&mut self, now: Instant, map: PartitionMap) {
        self.dial_nodes(now, &map);
        let old = self.map.replace(map);
        let Some(map) = &self.map else { return };
        let is_other = old.as_ref().is_some_and(|old| old.cluster != map.cluster);
        for server in self.servers.values_mut() {
            let was_named = old.as_ref().is_some_and(|old| names(old, server.node));
            server.left = !names(map, server.node) && (was_named || server.left);
        }
        // Slots may have moved, so queued writes are routed again, but only after all ended sessions are dropped.
        // Otherwise a write could use an old session ID that now belongs to another client.
        let mut waiting = VecDeque::new();
        let mut opening = Vec::new();
        self.groups.retain(|id, group| {
            waiting.append(&mut group.queue);
            let before = old.as_ref().and_then(|old| old.partition(*id));
            let after = map
                .partition(*id)
                .filter(|after| !is_other && before.is_none_or(|before| before.history >= after.history));
            if let (Some(before), Some(after), Some(leader)) = (before, after, group.leader)
                && before.replicas.contains(&leader)
                && !after.replicas.contains(&leader)
            {
                group.leader = None;
            }
            if after.is_none()
                && let Some(open) = group.opening
            {
                opening.push(open);
            }
            after.is_some()
        });
        for open in opening {
            self.discard(open);
        }
        self.fail_bound(now);
        self.route_taken(now, waiting);
        self.try_with_news(now);
    }

    /// Fails all operations that are bound to a history that has ended.
    fn fail_bound(&mut self, now: Instant) {
        let Some(map) = &self.map else { return };
        let bound: Vec<(Key, HistoryId)> =
            self.ops.iter().filter_map(|(key, op)| Some((key, ended(map, op)?))).collect();
        for (key, history) in bound {
            self.fail_forked(now, key, history);
        }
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
            if !self.config.addresses.contains(&addr) {
                self.endpoint.disconnect(addr);
            }
        }
        self.dialled = kept;
        let directory = map.directory.replicas.iter().filter_map(|node| there.get(node));
        let wanted: Vec<SocketAddr> =
            if are_few { there.values().copied().collect() } else { directory.copied().collect() };
        for addr in wanted {
            if self.dialled.len() < DIAL_LIMIT && self.dialled.insert(addr) {
                self.endpoint.connect(now, addr);
            }
        }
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

    /// Reroutes the attempts on a closed or detached link at once, as they are unlikely to be answered.
    fn leave(&mut self, now: Instant, link: LinkId) {
        self.on_writable(now, link);
        let left: Vec<Key> = self
            .ops
            .iter()
            .filter(|(_, op)| op.link == Some(link) && matches!(op.state, State::Sent(_)))
            .map(|(key, _)| key)
            .collect();
        for key in left {
            if let Some(op) = self.ops.get_mut(key).filter(|op| op.work.may_repeat()) {
                op.turns += 1;
                self.stats.retries += 1;
                self.route_again(now, key);
            }
        }
    }

    fn drop_detached(&mut self) {
        while self.servers.values().filter(|server| server.detached).count() > DETACHED_LIMIT {
            let oldest = self.servers.iter().find(|(_, server)| server.detached).map(|(link, _)| *link);
            let Some(link) = oldest else { return };
            self.servers.remove(&link);
            self.endpoint.gone(link);
        }
    }

    /// Routes all parked operations again.
    pub(super) fn unpark(&mut self, now: Instant) {
        let waiting = core::mem::take(&mut self.parked);
        self.route_taken(now, waiting);
    }

    /// What an operation that cannot be routed is waiting for: a connection or the partition map.
    pub(super) fn missing(&self) -> Wait {
        if self.servers.values().any(|server| !server.detached) { Wait::Map } else { Wait::Connection }
    }

    /// Fails an operation whose history has been superseded.
    pub(super) fn fail_forked(&mut self, now: Instant, key: Key, history: HistoryId) {
        let Some(op) = self.ops.get(key) else { return };
        let maybe_applied = op.is_resolve() || op.may_be_appended();
        let ticket = op.ticket();
        self.complete(now, key, Err(Error::HistoryForked { history, ticket, maybe_applied }));
    }
}
