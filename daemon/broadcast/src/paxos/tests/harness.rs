//! Replicas with their state machines on a simulated network, and the invariants that are checked after every input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_instrument::mutation::Mutations;
use haystack_kit::{Envelope, Faults, Network};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::{BroadcastMessage, Entry, EntryKind};
use haystack_wire::rng::Rng;
use haystack_wire::time::earliest;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::super::{Broadcast, Config, Counters, ENTRY_OVERHEAD, Limits, Observed, Output, Role};

pub(super) const HEALTHY: Faults =
    Faults { delay: Duration::from_micros(1), jitter: Duration::from_millis(1), fifo: true, ..Faults::NONE };

/// Limits so small that a few entries trigger chunking, full windows, full gap buffers, compaction and snapshots.
pub(super) fn tiny() -> Limits {
    let entries = |count: u64| count * (ENTRY_OVERHEAD + 8);
    Limits {
        chunk: entries(2),
        window: entries(8),
        gap: entries(6),
        inflight: entries(24),
        tail_min: entries(2),
        tail_lagging: entries(10),
        tail_transfer: entries(20),
        stage: entries(100),
        timeout: Duration::from_secs(2),
        ..Limits::default()
    }
}

/// A replica with its state machine: the list of all values applied.
pub(super) struct Replica {
    pub(super) core: Broadcast,
    pub(super) state: Vec<u64>,
    frozen: Option<(SnapshotId, Vec<u64>)>,
    fetching: Option<(NodeId, SnapshotId)>,
    fetched: Option<(SnapshotId, Vec<u64>)>,
    seen: (Ballot, Ballot, LogIndex),
}

/// An input of a replica.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Message(BroadcastMessage),
    Heartbeat(Observed),
    Flush,
    Frozen(SnapshotId),
    Fetched(NodeId, SnapshotId),
}

/// A simulated group: its replicas, the messages in flight, and the reference log that every replica must match.
pub(super) struct BroadcastSim {
    pub(super) rng: Rng,
    pub(super) now: Instant,
    pub(super) ids: Vec<NodeId>,
    pub(super) nodes: Vec<Option<Replica>>,
    pub(super) network: Network<Event>,
    /// Probability that a flush is deferred.
    pub(super) lazy_flush: f64,
    /// Probability that a snapshot transfer fails.
    pub(super) fetch_loss: f64,
    /// Whether replicas have no room for a snapshot beside their state.
    pub(super) empties: bool,
    pub(super) canonical: Vec<u64>,
    pub(super) proposed: BTreeSet<u64>,
    /// Outgoing messages that match are kept here instead of sent.
    pub(super) hold: Option<fn(&BroadcastMessage) -> bool>,
    pub(super) held: Vec<(usize, usize, BroadcastMessage)>,
    pub(super) trace: u64,
    config: Config,
    chains: Vec<u64>,
    top: u64,
    dead: Counted,
}

/// Sums of counters.
pub(super) type Counted = BTreeMap<&'static str, u64>;

pub(super) fn add(into: &mut Counted, counters: &Counters) {
    for counter in counters.iter() {
        *into.entry(counter.name).or_default() += counter.count;
    }
}

pub(super) fn id(index: usize) -> NodeId {
    NodeId([index as u8 + 1; 16])
}

pub(super) fn ballot(n: u64, node: usize) -> Ballot {
    Ballot { n, priority: 0, node: id(node) }
}

/// Values at or above this become stop-signs.
pub(super) const STOP: u64 = 1 << 60;

/// An entry of 8 to 39 bytes that carries `value`.
pub(super) fn entry(value: u64) -> Entry {
    let mut body = value.to_be_bytes().to_vec();
    body.resize(8 + (value % 32) as usize, 0);
    let kind = if value < STOP { EntryKind::Command } else { EntryKind::StopSign };
    Entry { kind, body: Bytes::from(body) }
}

pub(super) fn value(entry: Entry<&[u8]>) -> u64 {
    u64::from_be_bytes(entry.body[..8].try_into().expect("entries of this test begin with their value"))
}

impl BroadcastSim {
    pub(super) fn new(seed: u64, count: usize, limits: Limits, mutations: Mutations) -> Self {
        let ids: Vec<NodeId> = (0..count).map(id).collect();
        let config = Config { limits, mutations, ..Config::new(ids[0], ids.clone()) };
        let mut sim = Self {
            rng: Rng::from_u64(seed),
            now: Instant::from_nanos(1_000_000_000),
            nodes: Vec::new(),
            network: Network::new(seed, HEALTHY),
            lazy_flush: 0.0,
            fetch_loss: 0.0,
            empties: false,
            canonical: Vec::new(),
            proposed: BTreeSet::new(),
            hold: None,
            held: Vec::new(),
            trace: seed,
            config,
            chains: vec![crate::digest::EMPTY],
            top: 0,
            dead: Counted::new(),
            ids,
        };
        sim.nodes = (0..count).map(|node| Some(sim.replica(node))).collect();
        sim
    }

    fn replica(&self, node: usize) -> Replica {
        Replica {
            core: Broadcast::new(Config { me: self.ids[node], ..self.config.clone() }, self.now),
            state: Vec::new(),
            frozen: None,
            fetching: None,
            fetched: None,
            seen: Default::default(),
        }
    }

    pub(super) fn core(&self, node: usize) -> &Broadcast {
        &self.nodes[node].as_ref().expect("a live node").core
    }

    pub(super) fn live(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_some()).collect()
    }

    /// Crashes a replica permanently.
    pub(super) fn crash(&mut self, node: usize) {
        if let Some(replica) = self.nodes[node].take() {
            add(&mut self.dead, replica.core.counters());
        }
    }

    /// Restarts a replica with its old ID but no state, which the protocol forbids.
    pub(super) fn restart_without_memory(&mut self, node: usize) {
        self.nodes[node] = Some(self.replica(node));
    }

    pub(super) fn counted(&self) -> Counted {
        let mut sum = self.dead.clone();
        self.nodes.iter().flatten().for_each(|replica| add(&mut sum, replica.core.counters()));
        sum
    }

    /// Delivers an event after `hops` network delays, bypassing the link's FIFO order.
    fn schedule(&mut self, hops: u32, from: usize, to: usize, event: Event) {
        let Faults { delay, jitter, .. } = self.network.faults;
        let hop = delay + Duration::from_nanos(self.rng.below(jitter.as_nanos() as u64));
        self.network.deliver_at((self.now + hop * hops).as_nanos(), from, to, event);
    }

    /// Calls a method of a replica, flushes now or after a delay, and handles the outputs.
    pub(super) fn with<T>(
        &mut self,
        node: usize,
        call: impl FnOnce(&mut Broadcast, Instant) -> T,
    ) -> Option<T> {
        let now = self.now;
        let result = call(&mut self.nodes[node].as_mut()?.core, now);
        if self.rng.chance(self.lazy_flush) {
            self.schedule(1, node, node, Event::Flush);
        } else {
            self.nodes[node].as_mut()?.core.flush(now);
        }
        self.drain(node);
        self.check(node);
        Some(result)
    }

    fn drain(&mut self, node: usize) {
        while let Some(replica) = &mut self.nodes[node] {
            let Some(output) = replica.core.poll_output() else { break };
            match output {
                Output::Send { to, message } => {
                    for to in to {
                        let to = self.ids.iter().position(|id| *id == to).expect("a replica");
                        self.send(node, to, message.clone());
                    }
                }
                Output::Decided { upto } => self.apply(node, upto),
                Output::Contradicted => panic!("no disk is rolled back"),
                Output::Freeze => self.freeze(node),
                Output::Thaw { snapshot } => {
                    if replica.frozen.as_ref().is_some_and(|(id, _)| *id == snapshot) {
                        replica.frozen = None;
                    }
                }
                Output::Fetch { from, snapshot } => {
                    replica.fetching = Some((from, snapshot));
                    replica.fetched = None;
                    self.schedule(10, node, node, Event::Fetched(from, snapshot));
                }
                Output::Install { snapshot } => {
                    let (id, state) = replica.fetched.take().expect("only what was fetched is installed");
                    assert_eq!(id, snapshot);
                    assert_eq!(replica.core.applied(), snapshot.index);
                    assert!(state.len() > replica.state.len(), "a snapshot never takes the state back");
                    replica.state = state;
                    self.agree(node, 0);
                }
                Output::Role(role) => assert_eq!(role, replica.core.role()),
            }
        }
    }

    /// Checks the safety properties of uniform total order broadcast: every applied value was proposed, is applied
    /// once, and has the same index on all replicas.
    fn agree(&mut self, node: usize, from: usize) {
        let state = &self.nodes[node].as_ref().expect("a live node").state;
        for (index, value) in state.iter().enumerate().skip(from) {
            match self.canonical.get(index) {
                Some(known) => assert_eq!(known, value, "agreement at index {index}, node {node}"),
                None => {
                    assert_eq!(self.canonical.len(), index);
                    assert!(
                        self.canonical.last().is_none_or(|last| *last < STOP),
                        "nothing follows a stop-sign"
                    );
                    assert!(self.proposed.contains(value), "no creation: {value}");
                    assert!(!self.canonical.contains(value), "no duplication: {value}");
                    self.canonical.push(*value);
                    self.chains.push(crate::digest::chain(self.chains[index], &entry(*value)));
                }
            }
        }
    }

    fn apply(&mut self, node: usize, upto: LogIndex) {
        let Some(replica) = &mut self.nodes[node] else { return };
        let from = replica.state.len();
        for index in from as u64..upto.0 {
            let entry =
                replica.core.entry(LogIndex(index)).expect("what is decided and not applied is there");
            replica.state.push(value(entry));
        }
        replica.core.applied_to(upto);
        self.agree(node, from);
    }

    fn freeze(&mut self, node: usize) {
        let Some(replica) = &mut self.nodes[node] else { return };
        let index = LogIndex(replica.state.len() as u64);
        assert_eq!(index, replica.core.applied());
        let bytes: Vec<u8> = replica.state.iter().flat_map(|value| value.to_be_bytes()).collect();
        let chain = replica.core.chain(index).expect("the log reaches back to what is applied");
        let snapshot = SnapshotId { index, digest: xxh3_128(&bytes), chain };
        replica.frozen = Some((snapshot, replica.state.clone()));
        if self.rng.chance(0.5) {
            replica.core.snapshot_frozen(self.now, snapshot);
            replica.core.flush(self.now);
        } else {
            self.schedule(1, node, node, Event::Frozen(snapshot));
        }
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: BroadcastMessage) {
        assert_ne!(from, to, "a replica sent a message to itself");
        self.check_size(&message);
        if self.hold.is_some_and(|hold| hold(&message)) {
            self.held.push((from, to, message));
            return;
        }
        self.network.send(self.now.as_nanos(), from, to, Event::Message(message));
    }

    /// Checks the message size limit (rule 10).
    fn check_size(&self, message: &BroadcastMessage) {
        let (BroadcastMessage::Accept { entries, .. }
        | BroadcastMessage::Sync { entries, .. }
        | BroadcastMessage::PullReply { entries, .. }) = message
        else {
            return;
        };
        let weight: u64 = entries.iter().map(|entry| entry.body.len() as u64 + ENTRY_OVERHEAD).sum();
        assert!(entries.len() <= 1 || weight <= self.config.limits.chunk, "rule 10");
    }

    /// Checks a replica's ballot, log and memory invariants.
    fn check(&mut self, node: usize) {
        let Some(replica) = &mut self.nodes[node] else { return };
        let core = &replica.core;
        let seen = (core.promised(), core.accepted_round(), core.decided());
        assert!(seen.0 >= replica.seen.0, "a promise never goes back");
        assert!(seen.1 >= replica.seen.1, "an accepted round never goes back");
        assert!(seen.2 >= replica.seen.2, "what is decided stays decided");
        replica.seen = seen;
        assert_eq!(replica.state.len() as u64, if core.is_emptied() { 0 } else { core.applied().0 });
        if let (Some(chain), Some(known)) =
            (core.chain(core.decided()), self.chains.get(core.decided().0 as usize))
        {
            assert_eq!(chain, *known, "decided logs have one chain");
        }
        let limits = &self.config.limits;
        let kept: u64 = (core.compacted().0..core.applied().0)
            .filter_map(|index| core.entry(LogIndex(index)))
            .map(|entry| entry.body.len() as u64 + ENTRY_OVERHEAD)
            .sum();
        assert!(kept <= limits.tail_transfer.max(limits.tail_lagging), "the applied tail is bounded");
        self.trace = xxh3_64_with_seed(format!("{:?}", (node, seen, core.len())).as_bytes(), self.trace);
    }

    /// Proposes `value` at `node`, if it leads.
    pub(super) fn propose(&mut self, node: usize, value: u64) -> bool {
        self.proposed.insert(value);
        self.with(node, |core, _| core.propose(entry(value))).is_some_and(|result| result.is_ok())
    }

    /// A ballot higher than all earlier ones.
    pub(super) fn next_ballot(&mut self, node: usize) -> Ballot {
        self.top += 1;
        ballot(self.top, node)
    }

    pub(super) fn lead(&mut self, node: usize) {
        let ballot = self.next_ballot(node);
        self.with(node, |core, now| core.lead(now, ballot));
    }

    /// Reports the state of `from` to `to`, as a heartbeat would.
    pub(super) fn heartbeat(&mut self, from: usize, to: usize) {
        let Some(replica) = &self.nodes[from] else { return };
        let core = &replica.core;
        let seen = Observed {
            promised: core.promised(),
            accepted_round: core.accepted_round(),
            len: core.len(),
            decided: core.decided(),
        };
        if self.network.transmit(self.now.as_nanos(), from, to, 0) {
            self.schedule(1, from, to, Event::Heartbeat(seen));
        }
    }

    fn handle(&mut self, Envelope { from, to, message }: Envelope<Event>) {
        let from = self.ids[from];
        match message {
            Event::Message(message) => _ = self.with(to, |core, now| core.handle_message(now, from, message)),
            Event::Heartbeat(seen) => _ = self.with(to, |core, now| core.observe(now, from, seen)),
            Event::Flush => _ = self.with(to, |core, now| core.flush(now)),
            Event::Frozen(snapshot) => _ = self.with(to, |core, now| core.snapshot_frozen(now, snapshot)),
            Event::Fetched(source, snapshot) => self.fetched(to, source, snapshot),
        }
    }

    fn fetched(&mut self, node: usize, from: NodeId, snapshot: SnapshotId) {
        let source = self.ids.iter().position(|id| *id == from).expect("a replica");
        let reachable = !self.network.is_cut(source, node) && !self.network.is_cut(node, source);
        let lost = !reachable || self.rng.chance(self.fetch_loss);
        let frozen = self.nodes[source].as_ref().and_then(|replica| replica.frozen.clone());
        let Some(replica) = &mut self.nodes[node] else { return };
        if replica.fetching != Some((from, snapshot)) {
            return;
        }
        replica.fetching = None;
        // The first piece empties the replica, and the rest may still be lost.
        if self.empties && reachable && !replica.state.is_empty() {
            if replica.core.free_state(self.now, snapshot) {
                replica.state.clear();
            }
            self.with(node, |_, _| ());
        }
        let Some(replica) = &mut self.nodes[node] else { return };
        match frozen.filter(|(id, _)| *id == snapshot && !lost) {
            Some(frozen) => {
                replica.fetched = Some(frozen);
                self.with(node, |core, now| core.snapshot_fetched(now, snapshot));
            }
            None => {
                self.with(node, |core, now| core.snapshot_lost(now, snapshot));
            }
        }
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            let timer =
                self.live().into_iter().filter_map(|node| Some((self.core(node).poll_timeout()?, node)));
            let timer = timer.min();
            let arrival = self.network.next_arrival().map(Instant::from_nanos);
            let next = earliest([timer.map(|(at, _)| at), arrival]);
            let Some(at) = next.filter(|at| *at <= until) else { break };
            self.now = self.now.max(at);
            if let Some((_, node)) = timer.filter(|(due, _)| *due <= at) {
                self.with(node, |core, now| core.handle_timeout(now));
            } else if let Some(envelope) = self.network.receive(at.as_nanos()) {
                self.handle(envelope);
            }
        }
        self.now = until;
    }

    /// The ready leader, provided that no live replica has promised a higher ballot.
    pub(super) fn leader(&self) -> Option<usize> {
        let live = self.live();
        let top = live.iter().map(|node| self.core(*node).promised()).max()?;
        live.into_iter().find(|node| self.core(*node).role() == Role::Leader { ballot: top, ready: true })
    }

    /// Delivers a message immediately.
    pub(super) fn deliver(&mut self, from: usize, to: usize, message: BroadcastMessage) {
        self.handle(Envelope { from, to, message: Event::Message(message) });
    }
}
