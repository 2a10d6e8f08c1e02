//! Membership by gossip: SWIM with Lifeguard.
//!
//! Each node probes one member per second, in an order shuffled every round. A member that fails three direct and three
//! indirect pings is suspected, then declared dead unless it refutes. Updates are piggybacked and gossiped, and
//! anti-entropy repairs any that are missed. Dead members and seeds are retried indefinitely, so a split cluster
//! reconnects.
//!
//! Nothing here changes a group's voters: a suspicion is a hint.

mod config;
mod merge;
mod output;
mod presence;
mod probe;
mod queue;
mod succession;
mod sync;
mod table;
mod timers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use haystack_instrument::Counter;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{Boot, ClusterId, NodeId};
use haystack_wire::message::membership::{
    Accused, Beacon, GOSSIP_LIMIT, Gossip, GossipBody, Member, MemberState, UPDATES_LIMIT, Update,
};
use haystack_wire::rng::Rng;

pub use config::{
    Config, DEAD_MAX, DOUBLES_MAX, INCARNATION_MAX, LEAP_MAX, MEMBERS_MAX, PAGES_MAX, PAGES_PER_PERIOD,
    QUEUE_MAX, REFUTED_MAX, RELAYS_MAX, REPORTED_MAX, SEEDS_MAX, SUCCESSIONS_MAX, TOMBSTONES_MAX, Timing,
};
use core::net::SocketAddr;
use core::time::Duration;
use output::Counters;
pub use output::{Conflict, Output};
pub use presence::FENCE_NOTICE;
use presence::{ANNOUNCE_PERIOD, ANNOUNCEMENT, Presence};
use probe::Flight;
use queue::Queue;
use sync::Sync;
use table::{Record, Table};
use timers::{Timer, Timers};

/// A timeout that is handled this late indicates a local stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(250);

/// One node's SWIM membership state.
pub struct Swim {
    me: Member,
    cluster: ClusterId,
    founders_hash: u64,
    succeeds: Vec<NodeId>,
    timing: Timing,
    rng: Rng,
    table: Table,
    later_boot: Option<Boot>,
    queue: Queue,
    timers: Timers,
    flights: BTreeMap<u64, Flight>,
    next_flight: u64,
    /// Number of pending probes made on behalf of other members.
    relays: usize,
    successions: usize,
    /// Disproved succession claims: (live predecessor, claimant).
    refuted: VecDeque<(NodeId, NodeId)>,
    health: u32,
    beacon: Beacon,
    /// How many more gossip messages to send to spread the beacon, even if no updates are queued.
    beacon_sends: u32,
    gossiping: bool,
    sync: Sync,
    presence: Presence,
    /// Pairs of members with the same name, and when to recheck them.
    name_clashes: VecDeque<(Instant, NodeId, NodeId)>,
    reported: BTreeSet<Conflict>,
    /// Remaining rounds of the leave announcement.
    leaving: Option<u32>,
    silent: bool,
    outputs: VecDeque<Output>,
    counters: Counters,
}

impl core::fmt::Debug for Swim {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Swim").field("me", &self.me).field("live", &self.live()).finish_non_exhaustive()
    }
}

impl Swim {
    /// Creates a node of `config.cluster` with an empty member table. It joins through its seeds.
    pub fn new(config: Config, now: Instant, mut rng: Rng) -> Self {
        let Config { node, boot, addr, versions, mut name, mut meta, .. } = config;
        meta.cut();
        name.truncate(name.floor_char_boundary(haystack_wire::message::directory::NAME_LIMIT));
        let state = MemberState::Alive;
        let me = Member { node, boot, incarnation: 0, state, addr, versions, name, meta };
        let mut swim = Self {
            table: Table::new(Accused { node, boot, incarnation: 0 }),
            later_boot: None,
            me,
            cluster: config.cluster,
            founders_hash: config.founders_hash,
            succeeds: config.succeeds,
            // Start at random, so that Acks meant for a previous process do not match.
            next_flight: rng.u64() >> 32,
            rng,
            queue: Queue::default(),
            timers: Timers::default(),
            flights: BTreeMap::new(),
            relays: 0,
            successions: 0,
            refuted: VecDeque::new(),
            health: 0,
            beacon: Beacon::default(),
            beacon_sends: 0,
            gossiping: false,
            sync: Sync::starting(),
            presence: Presence::default(),
            name_clashes: VecDeque::new(),
            reported: BTreeSet::new(),
            leaving: None,
            silent: false,
            outputs: VecDeque::new(),
            counters: Counters::default(),
            timing: config.timing,
        };
        swim.set_seeds(now, config.seeds);
        let Timing { period, digest_period, ask_period, .. } = swim.timing;
        // Randomize each timer's phase, so that nodes that start together do not send in bursts.
        for (timer, period) in
            [(Timer::Probe, period), (Timer::Digest, digest_period), (Timer::Ask, ask_period)]
        {
            let due = now + swim.share(period);
            swim.timers.set(due, timer);
        }
        swim.timers.set(now, Timer::Join);
        swim.timers.set(now + ANNOUNCE_PERIOD, Timer::Announce);
        swim
    }

    fn share(&mut self, of: Duration) -> Duration {
        of.mul_f64(self.rng.below(1 << 20) as f64 / f64::from(1 << 20))
    }

    /// Handles a gossip message from a datagram or a link.
    pub fn handle(&mut self, now: Instant, from_addr: SocketAddr, gossip: Gossip) {
        if self.silent {
            self.counters.drop_silent += 1;
            return;
        }
        let from = gossip.from;
        match gossip.cluster {
            Some(cluster) if cluster != self.cluster => {
                self.counters.drop_cluster += 1;
                self.on_foreign(now, from_addr, cluster, &gossip);
                return;
            }
            None => {
                self.on_outsider(from_addr, &gossip);
                return;
            }
            Some(_) => self.on_own_cluster_at(from_addr),
        }
        if from == self.me.node {
            self.counters.drop_self += 1;
            // A node can reach itself through a seed alias or a predecessor's address.
            let is_for_seed = matches!(gossip.body, GossipBody::Join { .. }) || gossip.body == ANNOUNCEMENT;
            if from_addr != self.me.addr && !is_for_seed {
                self.report(Conflict::Identity { node: from, addr: from_addr });
            }
            return;
        }
        self.counters.received += 1;
        self.sync.heard = Some(now);
        self.sync.lonely = false;
        // A removed node may have been recovered by force while it was cut off. It is about to give up its ID, and its
        // later history would then outrank every real coordinator for good.
        if !self.is_proven_gone(from) {
            self.hear_beacon(now, from, &gossip.beacon);
        }
        let question = match gossip.body {
            GossipBody::Join { .. } => gossip.encoded_len(),
            _ => 0,
        };
        let stranger = self.table.get(from).is_none() && Self::may_be_invited(&gossip);
        for update in gossip.updates {
            self.learn(now, from, update);
        }
        if stranger {
            self.invite(from, from_addr);
        }
        self.on_body(now, from, from_addr, gossip.body, question);
    }

    /// Tells a pinging member that a later boot of its node, `linked`, has connected here, if gossip knows only an
    /// earlier boot. This happens when a clone of the node exits before gossip learns of it. The original process
    /// cannot link again until it switches to a higher boot number.
    pub fn notify_displaced(&mut self, from_addr: SocketAddr, gossip: &Gossip, linked: Boot) {
        let is_displaced =
            self.get(gossip.from).is_some_and(|known| known.addr == from_addr && known.boot < linked);
        if is_displaced && matches!(gossip.body, GossipBody::Ping { .. }) && !self.silent {
            let whom = Accused { node: gossip.from, boot: linked, incarnation: 0 };
            self.tell(gossip.from, GossipBody::Delta, vec![Update::Dead { whom }], false);
        }
    }

    fn on_body(
        &mut self,
        now: Instant,
        from: NodeId,
        from_addr: SocketAddr,
        body: GossipBody,
        question: usize,
    ) {
        match body {
            GossipBody::Ping { sequence, target } => self.on_ping(now, from, from_addr, sequence, target),
            GossipBody::Ack { sequence, of } => self.on_ack(now, from, sequence, of),
            GossipBody::PingReq { sequence, target, addr } => {
                self.on_ping_req(now, from, sequence, target, addr);
            }
            GossipBody::Nack { sequence } => self.on_nack(from, sequence),
            GossipBody::Join { succeeds, founders_hash, .. } => {
                self.on_join(now, from, from_addr, &succeeds, founders_hash, question);
            }
            GossipBody::Digest { hash } => self.on_digest(now, from, hash),
            GossipBody::Buckets { hashes } => self.on_buckets(now, from, &hashes),
            GossipBody::Entries { parts, entries } => self.on_entries(now, from, parts, &entries),
            GossipBody::Pull { nodes } => self.on_pull(now, from, &nodes),
            GossipBody::Delta | GossipBody::Leave => {}
        }
    }

    /// Runs the expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        let late = self.timers.first().map_or(Duration::ZERO, |due| now.saturating_since(due));
        if late >= STALL_THRESHOLD {
            for (node, next) in self.timers.postpone(late) {
                let suspicion = self.table.get_mut(node).and_then(|record| record.suspicion.as_mut());
                if let Some(suspicion) = suspicion {
                    suspicion.next = next;
                    suspicion.deadline += late;
                }
            }
        }
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Probe => self.probe_next(now),
                Timer::Gossip => self.gossip(now),
                Timer::Digest => self.compare(now),
                Timer::Resync => self.resync(now),
                Timer::Ask => self.ask(now),
                Timer::Announce => self.announce(now),
                Timer::Join => self.join(now),
                Timer::Names => self.look_at_names(now),
                Timer::Leave => self.say_farewell(now),
                Timer::Flight(id) => self.on_flight_due(now, id),
                Timer::Suspicion(node) => self.on_suspicion_due(now, node),
            }
        }
    }

    /// When `handle_timeout` is to be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first()
    }

    /// The next action or event.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// This node's own member record.
    pub fn me(&self) -> &Member {
        &self.me
    }

    /// All other members that have not left, including dead ones, sorted by ID.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.table.iter().map(|record| &record.member)
    }

    /// Whether this node, or a live or dead member, has this address.
    pub fn is_member_at(&self, addr: SocketAddr) -> bool {
        self.me.addr == addr || self.table.is_addr(addr)
    }

    /// A member other than this node, if it is not known to have left.
    pub fn get(&self, node: NodeId) -> Option<&Member> {
        self.table.get(node).map(|record| &record.member)
    }

    /// Whether `node` has a tombstone: it recently left or was proven to have exited.
    pub fn has_ended(&self, node: NodeId) -> bool {
        self.table.tombstone(node).is_some()
    }

    /// The number of live members, including this node and suspects.
    pub fn live(&self) -> usize {
        self.table.live() + 1
    }

    /// The latest known state of the directory group.
    pub fn beacon(&self) -> Beacon {
        self.beacon
    }

    /// Merges local information about the directory group, and gossips it immediately if it is newer.
    pub fn set_beacon(&mut self, now: Instant, beacon: Beacon) {
        if self.beacon.merge(&beacon) {
            self.spread_beacon(now);
        }
    }

    fn hear_beacon(&mut self, now: Instant, from: NodeId, beacon: &Beacon) {
        if self.beacon.merge(beacon) {
            self.outputs.push_back(Output::Beacon { beacon: self.beacon, from });
            self.spread_beacon(now);
        }
    }

    fn spread_beacon(&mut self, now: Instant) {
        self.beacon_sends = self.timing.sends_among(self.live());
        self.start_gossip(now);
    }

    /// Replaces the seeds, keeping at most [`SEEDS_MAX`].
    pub fn set_seeds(&mut self, now: Instant, mut seeds: Vec<SocketAddr>) {
        seeds.truncate(SEEDS_MAX);
        let new = seeds.iter().any(|seed| !self.sync.seeds.contains(seed));
        self.sync.seeds = seeds;
        if new && self.wants_seeds() {
            self.start_joining(now);
        }
    }

    /// Changes this node's advertised address.
    pub fn set_addr(&mut self, now: Instant, addr: SocketAddr) {
        if self.me.addr != addr {
            self.me.addr = addr;
            self.raise_incarnation(now, self.me.incarnation);
        }
    }

    /// Announces this node's departure for several rounds, then stops sending.
    pub fn leave(&mut self, now: Instant) {
        if self.leaving.is_none() && !self.silent {
            self.me.state = MemberState::Left;
            self.leaving = Some(self.timing.leave_rounds);
            self.say_farewell(now);
        }
    }

    fn say_farewell(&mut self, now: Instant) {
        let left = self.leaving.unwrap_or(0);
        if left == 0 {
            self.silent = true;
            self.timers.clear();
            self.flights.clear();
            return;
        }
        self.leaving = Some(left - 1);
        for node in self.table.next_live(self.timing.gossip_fanout) {
            // Only the first round is reliable. Later rounds reach members with a slow link or none.
            let reliable = left == self.timing.leave_rounds;
            let updates = vec![Update::Left { whom: self.own() }];
            self.tell(node, GossipBody::Leave, updates, reliable);
        }
        self.timers.set(now + self.timing.gossip_period, Timer::Leave);
    }

    /// Permanently removes `node`, whose exit was proved by a successor or recorded by the directory.
    pub fn gone(&mut self, now: Instant, node: NodeId) {
        if node == self.me.node {
            return;
        }
        let whom = self.table.get(node).map(Record::accused);
        let whom = whom.unwrap_or(Accused { node, boot: Boot(0), incarnation: 0 });
        self.end(now, whom, true);
    }

    /// Whether `node` is proven to have ended.
    pub fn is_proven_gone(&self, node: NodeId) -> bool {
        self.table.tombstone(node).is_some_and(|tombstone| tombstone.proven)
    }

    /// Records the link's round-trip estimate.
    pub fn link_state(&mut self, node: NodeId, srtt: Duration, rttvar: Duration) {
        if let Some(record) = self.table.get_mut(node) {
            record.path = Some((srtt, rttvar));
            record.linked = true;
        }
    }

    /// Whether this node has lost contact with all members, so that seed host names should be resolved again.
    pub fn wants_seeds(&self) -> bool {
        !self.silent && (self.sync.lonely || self.table.live() == 0)
    }

    /// Counters by name.
    pub fn counters(&self) -> impl Iterator<Item = Counter> + use<> {
        self.counters.iter()
    }

    fn own(&self) -> Accused {
        Accused { node: self.me.node, boot: self.me.boot, incarnation: self.me.incarnation }
    }

    fn report(&mut self, conflict: Conflict) {
        if self.reported.contains(&conflict) {
            return;
        }
        if self.reported.len() == REPORTED_MAX {
            self.reported.pop_first();
        }
        self.reported.insert(conflict.clone());
        self.outputs.push_back(Output::Conflict(conflict));
    }

    fn start_gossip(&mut self, now: Instant) {
        if !self.gossiping && self.leaving.is_none() {
            self.gossiping = true;
            self.timers.set(now + self.timing.gossip_period, Timer::Gossip);
        }
    }

    fn spread(&mut self, now: Instant, update: Update) {
        self.queue.push(update);
        self.start_gossip(now);
    }

    fn gossip(&mut self, now: Instant) {
        self.gossiping = false;
        let some = self.table.next_live(self.timing.gossip_fanout);
        // Without a receiver, updates stay queued.
        if some.is_empty() || self.leaving.is_some() {
            return;
        }
        for node in some {
            if self.queue.is_empty() && self.beacon_sends == 0 {
                return;
            }
            self.beacon_sends = self.beacon_sends.saturating_sub(1);
            self.tell(node, GossipBody::Delta, Vec::new(), false);
        }
        if !self.queue.is_empty() || self.beacon_sends > 0 {
            self.start_gossip(now);
        }
    }

    /// Sends to a member's recorded address, with piggybacked updates.
    fn tell(&mut self, node: NodeId, body: GossipBody, updates: Vec<Update>, reliable: bool) {
        let Some(record) = self.table.get(node) else { return };
        let to = record.member.addr;
        let state = record.member.state;
        let mut gossip = self.compose(body, updates);
        self.load(&mut gossip, state);
        self.send(to, Some(node), gossip, reliable);
    }

    fn compose(&self, body: GossipBody, updates: Vec<Update>) -> Gossip {
        Gossip { cluster: Some(self.cluster), from: self.me.node, beacon: self.beacon, body, updates }
    }

    /// Sends to an unknown node or address. Omits the variable-length beacon to prevent amplification.
    fn send_stranger(&mut self, to: SocketAddr, node: NodeId, body: GossipBody, updates: Vec<Update>) {
        let gossip = Gossip { beacon: Beacon::default(), ..self.compose(body, updates) };
        self.send(to, Some(node), gossip, false);
    }

    /// Piggybacks as many updates as fit, for a receiver in `state`.
    fn load(&mut self, gossip: &mut Gossip, state: MemberState) {
        if self.queue.is_empty() || state >= MemberState::Dead {
            return;
        }
        let room = GOSSIP_LIMIT.saturating_sub(gossip.encoded_len());
        // Stay below 64 updates, so that their count encodes in one byte.
        let count = (UPDATES_LIMIT - 1).saturating_sub(gossip.updates.len());
        // Only sends to alive members count. Otherwise, in a three-node cluster, the suspect could use up all sends of
        // its suspicion.
        let sends = (state == MemberState::Alive).then(|| self.timing.sends_among(self.live()));
        self.queue.take(room, count, sends, &mut gossip.updates);
    }

    fn send(&mut self, to: SocketAddr, node: Option<NodeId>, gossip: Gossip, reliable: bool) {
        debug_assert!(gossip.encoded_len() <= GOSSIP_LIMIT);
        self.counters.sent += 1;
        self.outputs.push_back(Output::Send { to, node, gossip, reliable });
    }
}

#[cfg(test)]
mod tests;
