//! Judges whether this node is *impaired*: running, but clearly worse than its peers
//! (docs/internals/membership.md#health).
//!
//! Each node judges only itself, and tells its peers. Every role thus follows the same verdict, and a node with a bad
//! network cannot accuse the others. A wrong verdict costs a transfer of leadership, and never affects safety.
//!
//! # Measurements
//!
//! Each heartbeat of the failure detector carries a *probe*, ten times per second. Once per second, a *checkup* follows in
//! a datagram of 1,200 bytes, the size that every path must carry.
//!
//! A node is impaired if it has one of these symptoms for 1.5 s (0.3 s for `pauses`), and at least half of the peers that
//! it hears are clearly better:
//!
//! | Symptom | Threshold | What does not count |
//! |---|---|---|
//! | `packet_loss` | 10 % of the last 100 probes, on most links | The longest run of losses, since one outage is no reason to move |
//! | `delay` | The shortest round trip of 3 s is 50 ms above the usual one, on most links; 150 ms between zones | Distance, which is the shortest round trip of the last 12 to 24 hours. A queue of the node's own traffic, which would follow its roles |
//! | `cut` | Probes pass in at most one direction, to a peer that runs | A node that is cut off from all peers, which elections deal with |
//! | `mtu` | Probes arrive, but five checkups in a row do not | Links with loss |
//! | `pauses` | The process stood still for 0.8 s of the last 15 s | The longest pause, and time spent working |
//! | `processor` | For 4 s, the process uses 85 % of its cgroup's quota, or waits for a core for three quarters of the time | Exhaustion while most peers cannot get twice as much |
//!
//! A peer is clearly better if its worst figure of the last 8 to 16 s is at most a quarter of this node's, or half for
//! broken links. No node is therefore impaired when all hosts are equally bad, or when the load is more than any host could
//! bear. Both ends of a cut are impaired if a third node reaches them. A sudden rise of all round trips by an election
//! timeout can still cause an election.
//!
//! `health/verdict.rs` turns the symptoms into a verdict.
//!
//! If an impaired node is the Sentinel primary, it resigns one second after becoming impaired.

mod host;
mod path;
#[cfg(test)]
mod tests;
mod verdict;

use std::time::Duration;

use haystack_instrument::mutation::{Mutations, mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::health::{Concern, Finding, Fitness, Probe, Signs, Vitals, mark};
use haystack_wire::sorted::SortedMap;

use crate::detector::next_tick;
use host::Host;
pub use host::Processor;
use path::{Path, State, Usual};
use verdict::Verdict;

/// The time between two probes, and between two judgements. It equals the detector's, so both share their datagrams.
pub const TICK: Duration = Duration::from_millis(100);
/// Peers compare themselves with the worst signs of one or two such periods. Where all links are equally bad, one that
/// is lucky for a moment therefore does not make the others look impaired.
const MEMORY: Duration = Duration::from_secs(8);
/// The signs from which a node may be impaired. Each costs its clients about a fifth of their throughput, or more.
const LOSS_PERCENT: u32 = 10;
const DELAY_MS: u32 = 50;
const PAUSED_MS: u32 = 800;
/// Routes between zones change by themselves, so such a link may gain this much more delay.
const ZONE_DELAY: Duration = Duration::from_millis(100);
/// A peer is clearly better if its sign is at most this fraction of this node's.
const CLEARLY: u32 = 4;
/// A larger difference of wall clocks is reported. Synchronized ones differ by far less.
const SKEW_MS: i64 = 1000;

/// What the caller knows about a peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Neighbor {
    /// Whether the peer should be heard: this node watches it, and gossip has no doubt that it runs.
    pub is_alive: bool,
    /// Whether it is in another zone.
    pub is_remote: bool,
}

#[derive(Debug, Default)]
struct Peer {
    /// `None` until a probe arrives.
    path: Option<Path>,
    usual: Usual,
    vitals: Vitals,
}

/// The worst signs since `began`, and those of the period before.
#[derive(Debug, Default)]
struct Worst {
    began: Instant,
    periods: [Signs; 2],
}

/// One node's health, and the verdicts of its peers.
#[derive(Debug, Default)]
pub struct Health {
    peers: SortedMap<NodeId, Peer>,
    host: Host,
    worst: Worst,
    verdict: Verdict,
    may_be_impaired: bool,
    /// The loss at the latest tick, unless the node had a symptom.
    shared_loss_percent: u32,
    sequence: u64,
    /// `None` without peers.
    next_tick: Option<Instant>,
    mutations: Mutations,
}

/// The state of this node's links at one instant.
#[derive(Debug, Default)]
struct Links {
    losses: Vec<u32>,
    delays: Vec<u32>,
    cut: Vec<NodeId>,
    narrow: usize,
}

impl Health {
    /// A fit node without peers. Unless it `may_be_impaired`, it stays fit, and only measures.
    pub fn new(may_be_impaired: bool, mutations: Mutations) -> Self {
        Self { verdict: Verdict::new(mutations), may_be_impaired, mutations, ..Self::default() }
    }

    /// Replaces the peers. Messages from other nodes are ignored.
    pub fn set_peers(&mut self, now: Instant, peers: impl Iterator<Item = NodeId>) {
        let mut before = std::mem::take(&mut self.peers);
        self.peers = peers.map(|node| (node, before.remove(&node).unwrap_or_default())).collect();
        if self.peers.is_empty() {
            self.next_tick = None;
            self.verdict = Verdict::new(self.mutations);
        } else {
            self.next_tick.get_or_insert_with(|| next_tick(now, TICK));
        }
    }

    /// Forgets the measurements of a peer that has a new link. The usual round trip stays, so that a restart does not
    /// turn a delay into distance.
    pub fn handle_link_up(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.path = None;
            peer.vitals = Vitals::default();
        }
    }

    /// Records the driver's latest figures.
    pub const fn note_processor(&mut self, processor: Processor) {
        self.host.processor = processor;
    }

    /// Handles a peer's probe. `unix_ms` is this node's wall clock.
    pub fn handle_probe(&mut self, now: Instant, unix_ms: Option<u64>, from: NodeId, probe: &Probe) {
        let Some(Peer { path, usual, vitals }) = self.peers.get_mut(&from) else { return };
        let path = path.get_or_insert_with(|| Path::new(now, probe.sequence));
        if path.handle_probe(now, unix_ms, probe, usual) {
            *vitals = probe.vitals;
        }
    }

    /// Handles the first two fields of a peer's checkup.
    pub fn handle_checkup(&mut self, from: NodeId, sequence: Option<u64>, vitals: Vitals) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        match (sequence, &mut peer.path) {
            (Some(sequence), Some(path)) => path.handle_checkup(sequence),
            // The peer sends no probes, so their absence means nothing.
            _ => {
                peer.path = None;
                peer.vitals = vitals;
            }
        }
    }

    /// When [`Self::handle_tick`] is due.
    pub const fn poll_timeout(&self) -> Option<Instant> {
        self.next_tick
    }

    /// Judges this node, and returns the sequence number of the probes that are now to be sent. `traffic` counts the
    /// bytes on all links to peers.
    pub fn handle_tick(&mut self, now: Instant, traffic: u64, neighbor: impl Fn(NodeId) -> Neighbor) -> u64 {
        let lateness = now.saturating_since(self.next_tick.replace(next_tick(now, TICK)).unwrap_or(now));
        self.host.handle_tick(now, lateness, traffic);
        let links = self.links(now, neighbor);
        let signs = Signs {
            loss_percent: typical(&links.losses),
            delay_ms: typical(&links.delays),
            // A node that is cut off from all peers has an outage, which elections and withdrawal deal with.
            broken_links: (links.narrow + if links.losses.is_empty() { 0 } else { links.cut.len() }) as u32,
            paused_ms: self.host.paused_ms(),
            denied_permille: 1000 - self.host.share_permille(),
        };
        self.host.note_delay(signs.delay_ms >= DELAY_MS / 2);
        self.worst.add(now, signs);
        let symptom = self.symptom(now, signs, &links);
        if self.may_be_impaired {
            self.verdict.observe(now, symptom, self.has_weaker_processor(now));
        }
        self.shared_loss_percent = if symptom.is_some() { 0 } else { signs.loss_percent };
        self.sequence += 1;
        self.sequence
    }

    /// The probe of the latest tick for a peer.
    pub fn probe(&self, now: Instant, unix_ms: Option<u64>, to: NodeId) -> Probe {
        let echo = self.peers.get(&to).and_then(|peer| Some(peer.path.as_ref()?.echo(now, peer.usual)));
        Probe {
            sequence: self.sequence,
            sent_us: now.as_nanos() / 1000,
            unix_ms,
            echo,
            vitals: self.vitals(now),
        }
    }

    /// This node's verdict.
    pub const fn fitness(&self) -> Fitness {
        self.verdict.fitness()
    }

    /// This node's verdict, its reason and its signs.
    pub fn vitals(&self, now: Instant) -> Vitals {
        let [current, previous] = self.worst.periods;
        Vitals {
            fitness: self.fitness(),
            finding: self.verdict.finding(now),
            signs: worse(current, previous),
        }
    }

    /// A peer's latest vitals. One that has sent none yet counts as fit.
    pub fn vitals_of(&self, node: NodeId) -> Vitals {
        self.peers.get(&node).map(|peer| peer.vitals).unwrap_or_default()
    }

    /// The peers that are not fit.
    pub fn unfit_peers(&self) -> impl Iterator<Item = (NodeId, Fitness)> {
        let all = self.peers.iter().map(|(node, peer)| (*node, peer.vitals.fitness));
        all.filter(|(_, fitness)| *fitness != Fitness::Fit)
    }

    /// The finding that the network is bad, although no node stands out.
    pub fn loss_finding(&self) -> Option<Finding> {
        let amount = self.shared_loss_percent;
        (amount >= LOSS_PERCENT).then_some(Finding { concern: Concern::SharedLoss, amount: amount.into() })
    }

    /// The finding that this node's wall clock differs from those of most peers.
    pub fn clock_finding(&self, now: Instant) -> Option<Finding> {
        let mut offsets: Vec<i64> = self.heard(now).filter_map(|(path, _)| path.offset_ms()).collect();
        offsets.sort_unstable_by_key(|offset| offset.unsigned_abs());
        let offset = *offsets.get(offsets.len().checked_sub(1)? / 2)?;
        let concern = if offset < 0 { Concern::ClockAhead } else { Concern::ClockBehind };
        (!(-SKEW_MS..=SKEW_MS).contains(&offset))
            .then_some(Finding { concern, amount: offset.unsigned_abs() })
    }

    /// The peers whose probes arrive, with their signs.
    fn heard(&self, now: Instant) -> impl Iterator<Item = (&Path, Signs)> {
        let paths = self.peers.values().filter_map(|peer| Some((peer.path.as_ref()?, peer.vitals.signs)));
        paths.filter(move |(path, _)| path.is_heard(now))
    }

    fn links(&self, now: Instant, neighbor: impl Fn(NodeId) -> Neighbor) -> Links {
        let mut links = Links::default();
        for (node, Peer { path, usual, .. }) in &self.peers {
            let Some(path) = path else { continue };
            let Neighbor { is_alive, is_remote } = neighbor(*node);
            match path.state(now, *usual) {
                State::Working { loss_percent, delay } => {
                    let delay = if is_remote { delay.saturating_sub(ZONE_DELAY) } else { delay };
                    links.losses.push(loss_percent);
                    links.delays.push(delay.as_millis() as u32);
                }
                State::Narrow => links.narrow += 1,
                State::OneWay => links.cut.push(*node),
                State::Silent if is_alive => links.cut.push(*node),
                State::Silent | State::Unknown => {}
            }
        }
        links
    }

    /// The first way in which this node is clearly worse than at least half of the peers that it hears.
    fn symptom(&self, now: Instant, own: Signs, links: &Links) -> Option<Finding> {
        // An impaired node must improve well beyond the threshold, so that it does not recover by chance.
        let slack = if self.fitness() == Fitness::Impaired { 2 } else { 1 };
        let stands_out = |value: u32, threshold: u32, factor: u32, sign: fn(Signs) -> u32| {
            let better = || self.heard(now).filter(|(_, theirs)| sign(*theirs) <= value / factor).count();
            value.saturating_mul(slack) >= threshold
                && (2 * better() >= self.heard(now).count().max(1) || mutated!(self, PeersNotCompared))
        };
        let (concern, amount) = if self.host.is_exhausted() && self.has_weaker_processor(now) {
            (Concern::Processor, self.host.share_permille().into())
        } else if stands_out(self.host.repeated_pauses_ms(), PAUSED_MS, CLEARLY, |it| it.paused_ms) {
            (Concern::Pauses, own.paused_ms.into())
        } else if stands_out(own.loss_percent, LOSS_PERCENT, CLEARLY, |it| it.loss_percent) {
            (Concern::Loss, own.loss_percent.into())
        } else if !self.host.has_filled_queue()
            && stands_out(own.delay_ms, DELAY_MS, CLEARLY, |it| it.delay_ms)
        {
            (Concern::Delay, own.delay_ms.into())
        } else if stands_out(own.broken_links, 1, 2, |it| it.broken_links) {
            // Each broken link counts for both of its ends, so a peer at the other end of one may still be better.
            links.cut.first().map_or((Concern::Mtu, links.narrow as u64), |peer| (Concern::Cut, mark(*peer)))
        } else {
            return None;
        };
        mutate!(self, SymptomIgnored => return None);
        Some(Finding { concern, amount })
    }

    /// Whether most peers can get twice as much processor time. Otherwise the load would exhaust a successor too.
    fn has_weaker_processor(&self, now: Instant) -> bool {
        let is_stronger =
            |signs: Signs| 1000_u32.saturating_sub(signs.denied_permille) >= 2 * self.host.share_permille();
        2 * self.heard(now).filter(|(_, signs)| is_stronger(*signs)).count() > self.heard(now).count()
    }
}

impl Worst {
    fn add(&mut self, now: Instant, signs: Signs) {
        if now >= self.began + MEMORY {
            self.began = now;
            self.periods = [Signs::default(), self.periods[0]];
        }
        self.periods[0] = worse(self.periods[0], signs);
    }
}

fn worse(a: Signs, b: Signs) -> Signs {
    Signs {
        loss_percent: a.loss_percent.max(b.loss_percent),
        delay_ms: a.delay_ms.max(b.delay_ms),
        broken_links: a.broken_links.max(b.broken_links),
        paused_ms: a.paused_ms.max(b.paused_ms),
        denied_permille: a.denied_permille.max(b.denied_permille),
    }
}

/// The highest value that more than half of the links reach. One sick peer does not raise it, even in a cluster of three.
fn typical(values: &[u32]) -> u32 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}
