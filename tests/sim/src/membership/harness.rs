//! Runs a membership protocol through crashes, pauses and link cuts, and scores its reports against the hosts' actual
//! state.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_kit::{Dice, Network, Process, Sim};
use haystack_wire::Instant;

use super::outcome::Outcome;
use super::{Condition, Plan};
use crate::scenario::{MILLIS, SECONDS};

/// The maximum number of datagrams queued for a paused process, equivalent to a socket buffer of 208 KiB.
const SOCKET_DATAGRAMS: usize = 256;
/// How long a host stays down after a crash.
const OUTAGE: u64 = 60 * SECONDS;
/// The range of time between a restart and the next crash.
const CALM: (u64, u64) = (25 * SECONDS, 40 * SECONDS);
/// How long a process is paused.
const PAUSE: u64 = 2 * SECONDS;
/// How long a one-way link cut lasts.
const CUT: u64 = 30 * SECONDS;
/// One one-way cut runs at a time for every this many hosts, with a minimum of one cut.
const CUTS_PER: usize = 8;
/// The mean interval between a host's pauses.
const PAUSE_EVERY: u64 = 120 * SECONDS;
/// Suspicions within this time after a cut or a restart do not count as false.
const GRACE: u64 = 2 * SECONDS;
/// The initial and maximum retransmission delay of a reliable message. It doubles with each attempt.
const RETRY: (u64, u64) = (20 * MILLIS, SECONDS);
/// A reliable message to a process that is gone is forgotten after this many attempts: about a minute.
const RETRIES: u32 = 64;
/// The maximum number of false deaths that are listed individually.
const DEATHS_SHOWN: usize = 5;

/// An output of the protocol under test.
pub(super) enum Act<M> {
    Send {
        to: usize,
        message: M,
        bytes: usize,
        reliable: bool,
    },
    /// A report about a peer, which is identified by its host and restart count.
    Report {
        about: (usize, u32),
        status: Status,
    },
    /// Two nodes claim the same name or ID.
    Conflict,
    /// An output that is not measured.
    Nothing,
}

/// The reported status of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// The peer may have crashed.
    Suspect,
    /// The peer is declared dead.
    Dead,
    /// The peer receives nothing from the reporting node.
    Deaf,
}

/// A state machine under test.
pub(super) trait Protocol: Sized + 'static {
    type Message: Clone;
    /// State shared by all nodes of a run.
    type Setup;
    /// Whether a restarted process keeps its node ID.
    const KEEPS_ID: bool;

    fn start(setup: &mut Self::Setup, host: usize, restarts: u32, now: Instant) -> Self;
    fn handle(&mut self, now: Instant, from: usize, message: Self::Message);
    fn handle_timeout(&mut self, now: Instant);
    fn poll_timeout(&self) -> Option<Instant>;
    /// The first message that peers receive from a process that restarted with the same ID.
    fn greeting() -> Option<Self::Message>;
    fn poll_act(&mut self, setup: &Self::Setup) -> Option<Act<Self::Message>>;
    /// Whether this node has detected the crash, or does not monitor that peer.
    fn knows(&self, setup: &Self::Setup, crashed: (usize, u32)) -> bool;
}

/// A protocol instance whose clock is ahead of the simulation's by `offset`.
pub(super) struct Node<P> {
    pub(super) protocol: P,
    offset: Duration,
}

/// A host's actual state, against which the protocol's reports are scored.
#[derive(Default)]
struct Host {
    restarts: u32,
    /// The time of the crash, if the host is down.
    crashed: Option<u64>,
    /// The time of the host's last restart.
    returned: u64,
    sent: u64,
    /// When and by which peer this live host was last declared dead unavoidably, because that peer was cut off from it
    /// and had no third node for indirect probes.
    doubted: Option<(u64, usize)>,
    /// Whether any peer has suspected this host since its latest crash.
    noticed: bool,
}

/// The injected faults and the score of a run.
pub(super) struct Shared<P: Protocol> {
    setup: P::Setup,
    hosts: Vec<Host>,
    /// The end of the latest cut of each link.
    cuts: BTreeMap<(usize, usize), u64>,
    dice: Dice,
    measuring: bool,
    /// When the last quarter of the measurement begins.
    late: u64,
    pub(super) outcome: Outcome,
}

impl<P: Protocol> Process for Node<P> {
    type Instant = Instant;
    type Message = P::Message;
    type Shared = Shared<P>;

    fn handle_message(&mut self, now: Instant, from: usize, message: P::Message) {
        self.protocol.handle(now + self.offset, from, message);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.protocol.handle_timeout(now + self.offset);
    }

    fn poll_timeout(&self) -> Option<Instant> {
        Some(self.protocol.poll_timeout()? - self.offset)
    }

    fn drain(sim: &mut Sim<Self>, host: usize) {
        while let Some(act) = sim.nodes[host].protocol.poll_act(&sim.shared.setup) {
            match act {
                Act::Send { to, message, bytes, reliable } => {
                    if sim.shared.measuring {
                        sim.shared.outcome.bytes += bytes as u64;
                        sim.shared.hosts[host].sent += 1;
                    }
                    if reliable {
                        send_reliably(sim, host, (to, sim.shared.hosts[to].restarts), message, 0);
                    } else {
                        sim.send(host, to, message);
                    }
                }
                Act::Report { about, status } => sim.shared.score(sim.now.as_nanos(), host, about, status),
                Act::Conflict => sim.shared.outcome.conflicts += 1,
                Act::Nothing => {}
            }
        }
    }
}

/// Creates a cluster whose hosts start one by one within `spread` nanoseconds.
pub(super) fn cluster<P: Protocol>(plan: &Plan, spread: u64, setup: P::Setup) -> Sim<Node<P>> {
    let mut dice = Dice::new(plan.seed, "membership");
    let network = Network::with_dice(dice.fork(), plan.network.faults());
    let hosts = (0..plan.nodes).map(|_| Host::default()).collect();
    let outcome = Outcome { nodes: plan.nodes, ..Outcome::default() };
    let shared = Shared { setup, hosts, cuts: BTreeMap::new(), dice, measuring: false, late: 0, outcome };
    let mut sim = Sim::<Node<P>>::new(Instant::ZERO, network, shared);
    sim.backlog_max = SOCKET_DATAGRAMS;
    for host in 0..plan.nodes {
        let offset = Duration::from_nanos(sim.shared.dice.range(SECONDS, 2 * SECONDS));
        sim.schedule(Duration::from_nanos(spread * host as u64 / plan.nodes as u64), move |sim| {
            let protocol = P::start(&mut sim.shared.setup, host, 0, sim.now + offset);
            sim.add(Node { protocol, offset });
            sim.flush(host);
        });
    }
    sim
}

/// Injects the plan's faults for its duration and returns the score.
pub(super) fn measure<P: Protocol>(mut sim: Sim<Node<P>>, plan: &Plan) -> Outcome {
    let span = Duration::from_secs_f64(plan.seconds);
    sim.shared.measuring = true;
    sim.shared.late = (sim.now + span * 3 / 4).as_nanos();
    if plan.crashes {
        let calm = sim.shared.dice.range(CALM.0, CALM.1);
        sim.schedule(Duration::from_nanos(calm), crash);
    }
    match plan.network {
        Condition::Pauses => (0..plan.nodes).for_each(|host| pause_after(&mut sim, host, 0)),
        Condition::OneWayCuts => (0..(plan.nodes / CUTS_PER).max(1)).for_each(|_| cut(&mut sim)),
        Condition::Loss(_) | Condition::Bursts => {}
    }
    sim.run(span);
    let sent = || sim.shared.hosts.iter().map(|host| host.sent);
    let messages = sent().sum();
    let busiest = sent().max().unwrap_or(0);
    Outcome { seconds: span.as_secs_f64(), messages, busiest, ..sim.shared.outcome }
}

fn pause_after<P: Protocol>(sim: &mut Sim<Node<P>>, host: usize, wait_min: u64) {
    let wait = wait_min + sim.shared.dice.exponential(PAUSE_EVERY);
    sim.schedule(Duration::from_nanos(wait), move |sim| {
        sim.pause(host, Duration::from_nanos(PAUSE));
        pause_after(sim, host, PAUSE);
    });
}

fn crash<P: Protocol>(sim: &mut Sim<Node<P>>) {
    let host = sim.shared.dice.index(sim.nodes.len());
    let calm = sim.shared.dice.range(CALM.0, CALM.1);
    sim.schedule(Duration::from_nanos(OUTAGE + calm), crash);
    if sim.is_running(host) {
        sim.crash(host);
        sim.shared.hosts[host].crashed = Some(sim.now.as_nanos());
        sim.shared.hosts[host].noticed = false;
        sim.schedule(Duration::from_nanos(OUTAGE), move |sim| restart(sim, host));
    }
}

fn restart<P: Protocol>(sim: &mut Sim<Node<P>>, host: usize) {
    let now = sim.now.as_nanos();
    let restarts = sim.shared.hosts[host].restarts;
    let offset = sim.nodes[host].offset;
    for other in (0..sim.nodes.len()).filter(|other| *other != host) {
        let knows = sim.nodes[other].protocol.knows(&sim.shared.setup, (host, restarts));
        sim.shared.outcome.missed += u64::from(!knows);
        if let Some(greeting) = P::greeting() {
            sim.network.deliver_at(now, host, other, greeting);
        }
    }
    let truth = &mut sim.shared.hosts[host];
    truth.crashed = None;
    truth.returned = now;
    truth.restarts = restarts + u32::from(!P::KEEPS_ID);
    let protocol = P::start(&mut sim.shared.setup, host, truth.restarts, sim.now + offset);
    sim.restart(host, Node { protocol, offset });
    sim.flush(host);
}

fn cut<P: Protocol>(sim: &mut Sim<Node<P>>) {
    let count = sim.nodes.len();
    let from = sim.shared.dice.index(count);
    let to = (from + 1 + sim.shared.dice.index(count - 1)) % count;
    if !sim.network.is_cut(from, to) {
        sim.network.cut(from, to);
        sim.shared.cuts.insert((from, to), sim.now.as_nanos() + CUT);
        sim.schedule(Duration::from_nanos(CUT), move |sim| sim.network.set_cut(from, to, false));
    }
    let wait = sim.shared.dice.exponential(CUT / 4);
    sim.schedule(Duration::from_nanos(CUT + wait), cut);
}

fn send_reliably<P: Protocol>(
    sim: &mut Sim<Node<P>>,
    from: usize,
    (to, restarts): (usize, u32),
    message: P::Message,
    tries: u32,
) {
    if sim.shared.hosts[to].restarts != restarts || tries >= RETRIES {
        return;
    }
    if sim.network.transmit(sim.now.as_nanos(), from, to, 0) && sim.is_running(to) {
        sim.network.deliver(sim.now.as_nanos(), from, to, message);
    } else {
        let wait = Duration::from_nanos((RETRY.0 << tries.min(10)).min(RETRY.1));
        sim.schedule(wait, move |sim| send_reliably(sim, from, (to, restarts), message, tries + 1));
    }
}

impl<P: Protocol> Shared<P> {
    fn cut_until(&self, from: usize, to: usize) -> u64 {
        self.cuts.get(&(from, to)).copied().unwrap_or(0)
    }

    /// Whether `by` could not avoid declaring the live host `about` dead: either their link was recently cut with no
    /// third node available for indirect probes, or `by` repeats the report of another node in that situation.
    fn alone(&self, now: u64, by: usize, about: usize) -> bool {
        let there =
            |host: &&Host| host.crashed.is_none() && (host.returned == 0 || host.returned + CUT < now);
        let cut = |by| now < self.cut_until(by, about).max(self.cut_until(about, by)) + GRACE;
        let heard = self.hosts[about].doubted.is_some_and(|(at, by)| now < at + CUT || cut(by));
        heard || self.hosts.iter().filter(there).count() <= 2 && cut(by)
    }

    fn score(&mut self, now: u64, by: usize, (about, restarts): (usize, u32), status: Status) {
        let host = &self.hosts[about];
        let crashed = host.crashed.filter(|_| host.restarts == restarts);
        if restarts < host.restarts || !self.measuring {
            return;
        }
        let alone = crashed.is_none() && self.alone(now, by, about);
        let host = &mut self.hosts[about];
        match (status, crashed) {
            (Status::Suspect, Some(at)) => {
                self.outcome.suspected.add(now - at);
                if !std::mem::replace(&mut host.noticed, true) {
                    self.outcome.first.add(now - at);
                }
            }
            (Status::Suspect, None) => {
                let returned = P::KEEPS_ID && now < host.returned + GRACE && host.returned > 0;
                let cut = P::KEEPS_ID && now < self.cut_until(about, by) + GRACE;
                let wrong = u64::from(!returned && !cut);
                self.outcome.false_suspicions += wrong;
                self.outcome.late_suspicions += if now >= self.late { wrong } else { 0 };
            }
            (Status::Dead, Some(at)) => self.outcome.dead.add(now - at),
            (Status::Dead, None) if alone => self.hosts[about].doubted = Some((now, by)),
            (Status::Dead, None) => {
                self.outcome.false_deaths += 1;
                if self.outcome.deaths.len() < DEATHS_SHOWN {
                    self.outcome.deaths.push((now as f64 / 1e9, by, about));
                }
            }
            (Status::Deaf, _) => {
                let until = self.cut_until(by, about);
                if now < until + GRACE {
                    let began = until - CUT;
                    if crashed.is_none()
                        && self.hosts[about].returned < began
                        && self.hosts[by].returned < began
                    {
                        self.outcome.one_way.add(now - began);
                    }
                } else {
                    self.outcome.false_one_way += 1;
                }
            }
        }
    }
}
