//! Joining, anti-entropy, and reconnecting to dead members.

use core::net::SocketAddr;
use std::collections::BTreeSet;

use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::SUCCEEDS_LIMIT;
use haystack_wire::message::membership::{
    Accused, BUCKETS, DigestEntry, ENTRIES_LIMIT, GOSSIP_LIMIT, Gossip, GossipBody, MemberState, PULL_LIMIT,
    UPDATES_LIMIT, Update,
};
use haystack_wire::unlisted_variant;

use super::Swim;
use super::config::{MEMBERS_MAX, PAGES_MAX, PAGES_PER_PERIOD};
use super::table::{Record, part_of};
use super::timers::Timer;

/// Number of seeds contacted per join attempt.
const SEEDS_AT_ONCE: usize = 3;
/// Join attempts before backing off, enough for nodes that start together.
const EAGER_TRIES: u32 = 20;
/// Number of early anti-entropy exchanges that may leave the table unchanged before the regular interval resumes. The
/// repeats make up for lost replies.
const RESYNCS: u32 = 4;
/// Maximum number of dead members scanned to find one whose address no live member has taken over.
const DEAD_LOOKS: usize = 32;
/// How long after joining a node assumes that received records need no further gossip.
const SETTLING: core::time::Duration = core::time::Duration::from_secs(5);

/// The period after joining during which anti-entropy runs at least once per second.
const FAST_SYNC_WINDOW: core::time::Duration = core::time::Duration::from_secs(30);

/// Join and anti-entropy state.
#[derive(Default)]
pub(super) struct Sync {
    pub(super) seeds: Vec<SocketAddr>,
    /// When any member was last heard.
    pub(super) heard: Option<Instant>,
    /// Whether no member was heard recently.
    pub(super) lonely: bool,
    /// When another member first showed that it knows this node.
    joined: Option<Instant>,
    joining: bool,
    tries: u32,
    next_seed: usize,
    /// The time of death and ID of the member that the last reconnection attempt targeted.
    asked: (Instant, NodeId),
    asks: u64,
    resyncing: bool,
    /// The number of anti-entropy exchanges that left the table's hash unchanged.
    fruitless: u32,
    hash: u64,
    /// Start of the rate-limit period, and record datagrams sent in it.
    pages: (Instant, u32),
}

impl Sync {
    /// The state of a node that has heard from no member, and starts to join.
    pub(super) fn starting() -> Self {
        Self { lonely: true, joining: true, ..Self::default() }
    }

    /// Marks this node as joined, after another member has shown that it knows this node.
    pub(super) fn note_known(&mut self, now: Instant) {
        self.joined.get_or_insert(now);
    }

    pub(super) fn settled(&self, now: Instant) -> bool {
        self.joined.is_some_and(|since| now >= since + SETTLING)
    }
}

impl Swim {
    pub(super) fn start_joining(&mut self, now: Instant) {
        self.sync.tries = 0;
        if !self.sync.joining {
            self.sync.joining = true;
            self.timers.set(now, Timer::Join);
        }
    }

    /// Rejoins through the seeds if no live member remains, since the cluster may have moved.
    pub(super) fn if_alone(&mut self, now: Instant) {
        if self.table.live() == 0 {
            self.sync.joined = None;
            self.start_joining(now);
        }
    }

    pub(super) fn join(&mut self, now: Instant) {
        // Stop the timer while there are no seeds, so that adding a seed triggers a join attempt at once.
        if self.sync.joined.is_some() || self.leaving.is_some() || self.sync.seeds.is_empty() {
            self.sync.joining = false;
            return;
        }
        for _ in 0..SEEDS_AT_ONCE.min(self.sync.seeds.len()) {
            if let Some(seed) = self.next_seed() {
                self.ask_to_join(seed);
            }
        }
        self.sync.tries += 1;
        let rarer = 1 << self.sync.tries.saturating_sub(EAGER_TRIES).min(8);
        let wait = (self.timing.join_period * rarer).min(self.timing.ask_period);
        self.timers.set(now + wait, Timer::Join);
    }

    /// The next seed address without a live member.
    fn next_seed(&mut self) -> Option<SocketAddr> {
        for _ in 0..self.sync.seeds.len() {
            self.sync.next_seed = (self.sync.next_seed + 1) % self.sync.seeds.len();
            let seed = self.sync.seeds[self.sync.next_seed];
            if seed != self.me.addr && (self.sync.joined.is_none() || !self.table.is_live_addr(seed)) {
                return Some(seed);
            }
        }
        None
    }

    fn ask_to_join(&mut self, seed: SocketAddr) {
        let join =
            |succeeds, padding| GossipBody::Join { succeeds, founders_hash: self.founders_hash, padding };
        let mut gossip = self.compose(join(Vec::new(), 0), vec![Update::Member(self.me.clone())]);
        let room = (GOSSIP_LIMIT - gossip.encoded_len()) / 16;
        // Reserve two bytes for the lengths of the predecessor list and the padding.
        let most = room.saturating_sub(1).min(SUCCEEDS_LIMIT);
        let succeeds: Vec<_> = self.succeeds.iter().take(most).copied().collect();
        gossip.body = join(succeeds.clone(), 0);
        let padding = GOSSIP_LIMIT.saturating_sub(gossip.encoded_len() + 1);
        gossip.body = join(succeeds, padding as u16);
        self.send(seed, None, gossip, false);
    }

    /// Sends this cluster's ID in reply to a join request from a process without a cluster. The process is not added as
    /// a member.
    pub(super) fn on_outsider(&mut self, from_addr: SocketAddr, gossip: &Gossip) {
        if matches!(gossip.body, GossipBody::Join { .. }) && gossip.from != self.me.node {
            self.answer_join(from_addr, gossip.from, gossip.encoded_len());
        } else {
            self.counters.drop_outsider += 1;
        }
    }

    fn answer_join(&mut self, to: SocketAddr, node: NodeId, question: usize) {
        let body = GossipBody::Digest { hash: self.table.hash() };
        let answer = self.compose(body, vec![Update::Member(self.me.clone())]);
        if answer.encoded_len() <= question {
            self.send(to, Some(node), answer, false);
        } else {
            self.counters.drop_amplified += 1;
        }
    }

    pub(super) fn on_join(
        &mut self,
        now: Instant,
        from: NodeId,
        from_addr: SocketAddr,
        succeeds: &[NodeId],
        founders_hash: u64,
        question: usize,
    ) {
        if founders_hash != 0 && self.founders_hash != 0 && founders_hash != self.founders_hash {
            self.counters.founders_differ += 1;
        }
        if self.table.get(from).is_none() {
            self.remind(from, from_addr);
            return;
        }
        self.succeeded(now, from, succeeds);
        self.answer_join(from_addr, from, question);
    }

    /// Notifies a process if it was removed. The reply is no larger than the message that triggered it, to prevent
    /// amplification.
    pub(super) fn remind(&mut self, node: NodeId, addr: SocketAddr) {
        let Some(tombstone) = self.table.tombstone(node) else { return };
        let whom = Accused { node, boot: tombstone.boot, incarnation: tombstone.incarnation };
        self.send_stranger(addr, node, GossipBody::Delta, vec![Update::Left { whom }]);
    }

    /// Whether the unknown sender of `gossip` may be asked to identify itself. To prevent amplification and endless
    /// exchanges, `gossip` must be larger than the identity request and must not be a reply.
    pub(super) fn may_be_invited(gossip: &Gossip) -> bool {
        let introduces = |update: &Update| matches!(update, Update::Member(own) if own.node == gossip.from);
        match &gossip.body {
            GossipBody::Digest { .. }
            | GossipBody::Buckets { .. }
            | GossipBody::Entries { .. }
            | GossipBody::PingReq { .. } => true,
            GossipBody::Pull { nodes } => !nodes.is_empty(),
            GossipBody::Delta => !gossip.updates.is_empty() && !gossip.updates.iter().any(introduces),
            GossipBody::Ping { .. }
            | GossipBody::Ack { .. }
            | GossipBody::Nack { .. }
            | GossipBody::Join { .. }
            | GossipBody::Leave => false,
        }
    }

    /// Asks an unknown sender to identify itself. The request is no larger than the sender's message, to prevent
    /// amplification.
    pub(super) fn invite(&mut self, node: NodeId, addr: SocketAddr) {
        let unknown = self.table.get(node).is_none() && self.table.tombstone(node).is_none();
        if unknown && self.leaving.is_none() && self.table.live() < MEMBERS_MAX {
            self.counters.invited += 1;
            self.send_stranger(addr, node, GossipBody::Pull { nodes: Vec::new() }, Vec::new());
        }
    }

    /// Starts anti-entropy with a random member.
    pub(super) fn compare(&mut self, now: Instant) {
        self.timers.set(now + self.timing.digest_period, Timer::Digest);
        self.table.expire(now);
        self.send_digest();
    }

    fn send_digest(&mut self) {
        if let Some(node) = self.table.some_live(&mut self.rng, 1, None).first() {
            let body = GossipBody::Digest { hash: self.table.hash() };
            self.tell(*node, body, Vec::new(), true);
        }
    }

    /// Schedules an early anti-entropy exchange, since a difference may span several pages.
    fn resync_soon(&mut self, now: Instant) {
        if !self.sync.resyncing {
            self.sync.resyncing = true;
            let most = if self.young(now) { self.timing.join_period } else { self.timing.digest_period };
            let wait = self.timing.gossip_period * (1 << self.sync.fruitless.min(8));
            self.timers.set(now + wait.min(most), Timer::Resync);
        }
    }

    /// Whether this node joined recently. Nodes that start together have incomplete tables, and need frequent
    /// anti-entropy.
    fn young(&self, now: Instant) -> bool {
        self.sync.joined.is_none_or(|since| now < since + FAST_SYNC_WINDOW)
    }

    pub(super) fn resync(&mut self, now: Instant) {
        self.sync.resyncing = false;
        let hash = self.table.hash();
        let changed = core::mem::replace(&mut self.sync.hash, hash) != hash;
        self.sync.fruitless = if changed { 0 } else { self.sync.fruitless + 1 };
        self.send_digest();
        if self.sync.fruitless < RESYNCS || self.young(now) {
            self.resync_soon(now);
        }
    }

    /// Tries to reach a dead member or vacant seed address. Attempts never stop, since a network partition may heal.
    pub(super) fn ask(&mut self, now: Instant) {
        self.timers.set(now + self.timing.ask_period, Timer::Ask);
        if self.leaving.is_some() {
            return;
        }
        self.sync.lonely =
            self.sync.heard.is_none_or(|heard| now.saturating_since(heard) >= self.timing.ask_period);
        self.sync.asks += 1;
        let dead_first = self.sync.asks.is_multiple_of(2);
        if dead_first && self.ask_dead() {
            return;
        }
        if !self.ask_seed() && !dead_first {
            self.ask_dead();
        }
    }

    fn ask_dead(&mut self) -> bool {
        let Some(next) = self.table.next_dead(self.sync.asked, DEAD_LOOKS) else { return false };
        self.sync.asked = next;
        let accusation = self.table.get(next.1).and_then(Self::accusation);
        let body = GossipBody::Digest { hash: self.table.hash() };
        self.tell(next.1, body, accusation.into_iter().collect(), false);
        true
    }

    fn ask_seed(&mut self) -> bool {
        let seed = if self.sync.joining { None } else { self.next_seed() };
        seed.inspect(|seed| self.ask_to_join(*seed)).is_some()
    }

    /// Whether `from` is a known member. If so, its request also shows that this node has joined.
    fn acquainted(&mut self, now: Instant, from: NodeId) -> bool {
        let known = self.table.get(from).is_some();
        if known {
            self.sync.note_known(now);
        } else {
            self.counters.drop_unknown += 1;
        }
        known
    }

    /// Replies to a member's recorded address, including any accusation against it.
    pub(super) fn answer(&mut self, node: NodeId, body: GossipBody) {
        let accusation = self.table.get(node).and_then(Self::accusation);
        self.tell(node, body, accusation.into_iter().collect(), true);
    }

    pub(super) fn on_digest(&mut self, now: Instant, from: NodeId, hash: u64) {
        if self.acquainted(now, from) && hash != self.table.hash() {
            let hashes = self.table.hashes().to_vec();
            self.answer(from, GossipBody::Buckets { hashes });
            self.resync_soon(now);
        }
    }

    pub(super) fn on_buckets(&mut self, now: Instant, from: NodeId, hashes: &[u64]) {
        if !self.acquainted(now, from) {
            return;
        }
        if hashes.len() != BUCKETS {
            self.counters.drop_page += 1;
            return;
        }
        let own = self.table.hashes();
        // Send the smallest buckets first: they are probably missing the most members, and many of them fit in one
        // page.
        let mut differing: Vec<_> = (0..BUCKETS)
            .filter(|part| own[*part] != hashes[*part])
            .map(|part| (self.entries_of(part), part))
            .collect();
        if differing.is_empty() {
            return;
        }
        differing.sort_by_key(|(entries, _)| entries.len());
        let mut parts = 0;
        let mut page = Vec::new();
        let mut left = GOSSIP_LIMIT - self.compose(GossipBody::Delta, Vec::new()).encoded_len() - 64;
        for (entries, part) in differing {
            let len: usize = entries.iter().map(DigestEntry::encoded_len).sum();
            let fits = len <= left && page.len() + entries.len() <= ENTRIES_LIMIT;
            if !fits && !page.is_empty() {
                break;
            }
            parts |= 1 << part;
            for entry in entries {
                let len = entry.encoded_len();
                if page.len() < ENTRIES_LIMIT && len <= left {
                    left -= len;
                    page.push(entry);
                }
            }
        }
        self.answer(from, GossipBody::Entries { parts, entries: page });
        self.resync_soon(now);
    }

    /// The members of a digest bucket, live ones first.
    pub(super) fn entries_of(&self, part: usize) -> Vec<DigestEntry> {
        let entry = |whom: Accused, state| DigestEntry {
            node: whom.node,
            boot: whom.boot,
            incarnation: whom.incarnation,
            state,
        };
        let mut entries: Vec<_> =
            self.table.part(part).map(|record| entry(record.accused(), record.member.state)).collect();
        if part_of(self.me.node) == part {
            entries.push(entry(self.own(), self.me.state));
        }
        entries.sort_by_key(|entry| entry.state);
        entries.extend(self.table.tombstones_in(part));
        entries
    }

    pub(super) fn on_entries(&mut self, now: Instant, from: NodeId, parts: u64, entries: &[DigestEntry]) {
        if !self.acquainted(now, from) {
            return;
        }
        let mut give = Vec::new();
        let mut pull = Vec::new();
        let mut named = BTreeSet::new();
        for entry in entries.iter().filter(|entry| parts >> part_of(entry.node) & 1 == 1) {
            if named.insert(entry.node) {
                self.reconcile(now, from, entry, &mut give, &mut pull);
            }
        }
        // Start at a random bucket, so that truncated replies cover different records.
        let start = self.rng.below(BUCKETS as u64) as usize;
        for part in (0..BUCKETS).map(|part| (part + start) % BUCKETS).filter(|part| parts >> part & 1 == 1) {
            let unnamed = self.table.part(part).filter(|record| record.live());
            let unnamed = unnamed.filter(|record| !named.contains(&record.member.node));
            give.extend(unnamed.map(|record| Update::Member(record.member.clone())));
            if part_of(self.me.node) == part && !named.contains(&self.me.node) {
                give.push(Update::Member(self.me.clone()));
            }
        }
        self.send_records(now, from, give);
        pull.truncate(PULL_LIMIT);
        if !pull.is_empty() {
            self.answer(from, GossipBody::Pull { nodes: pull });
        }
    }

    /// Reconciles one digest entry of `from` with the local table.
    fn reconcile(
        &mut self,
        now: Instant,
        from: NodeId,
        entry: &DigestEntry,
        give: &mut Vec<Update>,
        pull: &mut Vec<NodeId>,
    ) {
        let whom = Accused { node: entry.node, boot: entry.boot, incarnation: entry.incarnation };
        if whom.node == self.me.node {
            // An entry about this node is refuted like any other accusation.
            match entry.state {
                MemberState::Alive => {}
                MemberState::Suspect | MemberState::Dead => {
                    self.learn(now, from, Update::Suspect { whom, by: from });
                }
                MemberState::Left => self.learn(now, from, Update::Left { whom }),
                _ => unlisted_variant(),
            }
            if (whom.boot, whom.incarnation) < (self.me.boot, self.me.incarnation) {
                give.push(Update::Member(self.me.clone()));
            }
            return;
        }
        if entry.state == MemberState::Left {
            if self.table.get(whom.node).is_some() {
                self.learn(now, from, Update::Left { whom });
            }
            return;
        }
        if let Some(tombstone) = self.table.tombstone(whom.node).filter(|tomb| tomb.boot >= whom.boot) {
            let whom = Accused { boot: tombstone.boot, incarnation: tombstone.incarnation, ..whom };
            give.push(Update::Left { whom });
            return;
        }
        let there = entry.state <= MemberState::Suspect;
        let Some(record) = self.table.get(whom.node) else {
            if there {
                pull.push(whom.node);
            }
            return;
        };
        let here = record.live();
        let known = record.accused();
        let order = (whom.boot, whom.incarnation).cmp(&(known.boot, known.incarnation));
        if order.is_lt() {
            give.push(Self::correction(record, self.me.node));
        } else if order.is_gt() && there {
            pull.push(whom.node);
        } else if here && !there {
            // After a network partition each side lists the other as dead. Only suspect the member, so that it can
            // refute.
            self.learn(now, from, Update::Suspect { whom, by: from });
        } else if order.is_eq() && there && !here {
            give.push(Self::correction(record, self.me.node));
        }
    }

    /// The update that corrects a peer's outdated entry for this member.
    fn correction(record: &Record, me: NodeId) -> Update {
        if record.live() {
            Update::Member(record.member.clone())
        } else {
            Update::Suspect { whom: record.accused(), by: me }
        }
    }

    pub(super) fn on_pull(&mut self, now: Instant, from: NodeId, nodes: &[NodeId]) {
        if nodes.is_empty() {
            // An empty pull asks this node to identify itself, because the requester does not know it.
            self.tell(from, GossipBody::Delta, vec![Update::Member(self.me.clone())], true);
            return;
        }
        if !self.acquainted(now, from) {
            return;
        }
        let mut give = Vec::new();
        for node in nodes {
            if *node == self.me.node {
                give.push(Update::Member(self.me.clone()));
            } else if let Some(record) = self.table.get(*node).filter(|record| record.live()) {
                give.push(Update::Member(record.member.clone()));
            }
        }
        self.send_records(now, from, give);
    }

    /// Sends records, within the datagram limits.
    fn send_records(&mut self, now: Instant, to: NodeId, updates: Vec<Update>) {
        let room = GOSSIP_LIMIT - self.compose(GossipBody::Delta, Vec::new()).encoded_len() - 1;
        let mut page = Vec::new();
        let mut left = room;
        let mut pages = 0;
        let mut updates = updates.into_iter().peekable();
        while let Some(update) = updates.next() {
            left -= update.encoded_len();
            page.push(update);
            let full =
                page.len() == UPDATES_LIMIT || updates.peek().is_none_or(|next| next.encoded_len() > left);
            if !full {
                continue;
            }
            if pages == PAGES_MAX || !self.may_send_page(now) {
                self.counters.drop_pages += 1;
                return;
            }
            pages += 1;
            left = room;
            self.tell(to, GossipBody::Delta, core::mem::take(&mut page), true);
        }
    }

    fn may_send_page(&mut self, now: Instant) -> bool {
        if now.saturating_since(self.sync.pages.0) >= self.timing.gossip_period {
            self.sync.pages = (now, 0);
        }
        self.sync.pages.1 += 1;
        self.sync.pages.1 <= PAGES_PER_PERIOD
    }
}
