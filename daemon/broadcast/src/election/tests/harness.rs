//! Simulated replicas that exchange Sequence Paxos promises but keep no log. Their links can be cut in either
//! direction.

use std::collections::BTreeSet;

use haystack_instrument::mutation::Mutations;
use haystack_kit::{Faults, Network, Process, Sim};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::election::HeartbeatBody;
use haystack_wire::rng::Rng;
use haystack_wire::time::Duration;

use crate::election::{Config, Election, Output, State};

pub(super) const ROUND: Duration = Duration::from_millis(100);

pub(super) fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(super) fn node(index: usize) -> NodeId {
    NodeId([u8::try_from(index + 1).unwrap(); 16])
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Message {
    Heartbeat { body: HeartbeatBody, urgent: bool },
    Prepare(Ballot),
    Promise(Ballot),
    Sync(Ballot),
}

pub(super) struct Replica {
    pub(super) election: Election,
    pub(super) state: State,
    ready: bool,
    /// How long a new leader takes to adopt the log.
    pub(super) adoption: Duration,
    promises: BTreeSet<usize>,
    /// The last received message. It is handled in `drain`, which has access to all replicas.
    received: Option<(usize, Message)>,
    pub(super) confirmed: Vec<u64>,
}

pub(super) struct Shared {
    pub(super) rng: Rng,
    /// Every takeover: time, replica and ballot.
    pub(super) leads: Vec<(Instant, usize, Ballot)>,
    pub(super) step_downs: Vec<(Instant, usize)>,
    /// The highest ballot that a majority has promised. A write may have been decided in it.
    pub(super) established: Ballot,
    pub(super) messages: u64,
    /// Reliable messages that wait for a cut to heal.
    held: Vec<(usize, usize, Message)>,
}

pub(super) type ElectionSim = Sim<Replica>;

impl Process for Replica {
    type Instant = Instant;
    type Message = Message;
    type Shared = Shared;

    fn handle_message(&mut self, _: Instant, from: usize, message: Message) {
        self.received = Some((from, message));
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.election.handle_timeout(now, &self.state);
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.election.poll_timeout()
    }

    fn drain(sim: &mut ElectionSim, index: usize) {
        if let Some((from, message)) = sim.nodes[index].received.take() {
            receive(sim, from, index, message);
        }
        let now = sim.now;
        let replica = &mut sim.nodes[index];
        if replica.election.is_quiescent() {
            replica.election.look(now, &replica.state);
        }
        while let Some(output) = sim.nodes[index].election.poll_output() {
            match output {
                Output::Send { to, body, urgent } => {
                    let to = usize::from(to.0[0]) - 1;
                    send(sim, index, to, Message::Heartbeat { body, urgent });
                }
                Output::Lead { ballot } => take_lead(sim, index, ballot),
                Output::StepDown => {
                    sim.nodes[index].state.leading = None;
                    sim.nodes[index].ready = false;
                    sim.shared.step_downs.push((sim.now, index));
                }
                Output::Confirmed { nonce } => sim.nodes[index].confirmed.push(nonce),
                Output::Observed { from, seen } => {
                    let from = usize::from(from.0[0]) - 1;
                    let replica = &sim.nodes[index];
                    let Some(ballot) = replica.state.leading else { continue };
                    if seen.promised < ballot {
                        send(sim, index, from, Message::Prepare(ballot));
                    } else if seen.promised == ballot && seen.accepted_round < ballot && replica.ready {
                        send(sim, index, from, Message::Sync(ballot));
                    }
                }
                Output::Trust { .. } | Output::GrantLease { .. } | Output::LeaseReleased { .. } => {}
            }
        }
    }
}

/// The steps and queries of the election tests.
pub(super) trait Harness {
    /// `count` replicas on a good local network; the last has the highest priority. All start within 5 ms.
    fn start(seed: u64, count: usize) -> Self;
    /// Creates one replica for each start delay in `starts`.
    fn with_starts(seed: u64, starts: &[Duration]) -> Self;
    fn majority(&self) -> usize;
    /// Sets which directed links work. Held reliable messages are then delivered with a delay.
    fn connect(&mut self, works: impl Fn(usize, usize) -> bool);
    fn connected(&self, a: usize, b: usize) -> bool;
    /// Whether a majority is connected to this replica, both ways.
    fn quorum_connected(&self, index: usize) -> bool;
    /// Crashes a replica, which the failure detectors then notice.
    fn kill(&mut self, index: usize);
    /// Pauses a replica, which the failure detectors then notice.
    fn stall(&mut self, index: usize, duration: Duration);
    /// The replica that could get a write decided now.
    fn active_leader(&self) -> Option<usize>;
    /// Runs until there is a stable leader, and returns it.
    fn settle(&mut self) -> usize;
    /// The longest election timeout of all replicas.
    fn timeout(&self) -> Duration;
}

impl Harness for ElectionSim {
    fn start(seed: u64, count: usize) -> Self {
        Self::with_starts(seed, &vec![Duration::ZERO; count])
    }

    fn with_starts(seed: u64, starts: &[Duration]) -> Self {
        let mut rng = Rng::from_u64(seed);
        let nodes: Vec<NodeId> = (0..starts.len()).map(node).collect();
        let origin = Instant::ZERO + ms(1_000_000 + rng.below(100));
        let mut network = Network::new(seed, Faults { reorder_window: ms(300), ..Faults::NONE });
        network.faults.set_delay(Duration::from_micros(50), Duration::from_micros(500));
        let (leads, step_downs, established, messages, held) = Default::default();
        let mut sim =
            Self::new(origin, network, Shared { rng, leads, step_downs, established, messages, held });
        for (index, after) in starts.iter().enumerate() {
            let priority = 10 * (1 + u32::try_from(index).unwrap());
            let config = Config {
                me: node(index),
                replicas: nodes.clone(),
                priority,
                round: ROUND,
                lease: Duration::ZERO,
                mutations: Mutations::none(),
            };
            let after = *after + Duration::from_micros(sim.shared.rng.below(5000));
            let election = Election::new(config, origin + after, sim.shared.rng.fork());
            let state = State {
                promised: Ballot::default(),
                accepted_round: Ballot::default(),
                len: LogIndex::ZERO,
                decided: LogIndex::ZERO,
                leading: None,
                progressing: false,
                is_disk_slow: false,
                may_lead: true,
                leased_until: None,
                is_lease_foreign: false,
            };
            let (ready, adoption, promises, received, confirmed) = Default::default();
            sim.add(Replica { election, state, ready, adoption, promises, received, confirmed });
            sim.pause(index, after);
        }
        sim
    }

    fn majority(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    fn connect(&mut self, works: impl Fn(usize, usize) -> bool) {
        self.network.connect(self.nodes.len(), &works);
        detect_soon(self);
        for (from, to, message) in self.shared.held.extract_if(.., |(from, to, _)| works(*from, *to)) {
            let at = self.now + ms(1 + self.shared.rng.below(100));
            self.network.deliver_at(at.as_nanos(), from, to, message);
        }
    }

    fn connected(&self, a: usize, b: usize) -> bool {
        let reaches = |from, to| self.is_alive(from) && !self.network.is_cut(from, to);
        a == b || reaches(a, b) && reaches(b, a)
    }

    fn quorum_connected(&self, index: usize) -> bool {
        let near = self.alive().filter(|other| self.connected(index, *other)).count();
        self.is_alive(index) && near >= self.majority()
    }

    fn kill(&mut self, index: usize) {
        self.crash(index);
        self.shared.held.retain(|(from, to, _)| *from != index && *to != index);
        detect_soon(self);
    }

    fn stall(&mut self, index: usize, duration: Duration) {
        self.pause(index, duration);
        detect_soon(self);
    }

    fn active_leader(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|index| {
            let replica = &self.nodes[*index];
            let Some(ballot) = replica.state.leading else { return false };
            let follows = |other: &usize| {
                let state = &self.nodes[*other].state;
                self.connected(*index, *other) && state.promised == ballot && state.accepted_round == ballot
            };
            let running = replica.ready && self.is_running(*index);
            running && (0..self.nodes.len()).filter(follows).count() >= self.majority()
        })
    }

    fn settle(&mut self) -> usize {
        self.run_until(ms(2000), |sim| sim.active_leader().is_some()).expect("no initial leader");
        let more = ms(1000 + self.shared.rng.below(200));
        self.run(more);
        self.active_leader().expect("the first leader was lost")
    }

    fn timeout(&self) -> Duration {
        self.nodes.iter().map(|replica| replica.election.election_timeout()).max().unwrap()
    }
}

/// Schedules each replica's failure detector. The random delay models a detector that checks every 100 ms and suspects
/// a peer after 125 ms of silence.
fn detect_soon(sim: &mut ElectionSim) {
    for index in 0..sim.nodes.len() {
        let after = ms(25 + sim.shared.rng.below(200));
        sim.schedule(after, move |sim| detect(sim, index));
    }
}

fn detect(sim: &mut ElectionSim, index: usize) {
    if !sim.is_running(index) {
        return;
    }
    let heard = |other| other == index || sim.is_running(other) && !sim.network.is_cut(other, index);
    let silent: Vec<usize> = (0..sim.nodes.len()).filter(|other| !heard(*other)).collect();
    let replica = &mut sim.nodes[index];
    for other in &silent {
        replica.election.doubt(sim.now, node(*other), &replica.state);
    }
    if !silent.is_empty() {
        sim.schedule(ms(100), move |sim| detect(sim, index));
    }
    sim.flush(index);
}

/// Only routine heartbeats can be lost. Other messages are retransmitted every 50 ms.
fn send(sim: &mut ElectionSim, from: usize, to: usize, message: Message) {
    sim.shared.messages += 1;
    if matches!(message, Message::Heartbeat { urgent: false, .. }) {
        sim.send(from, to, message);
    } else if sim.network.is_cut(from, to) {
        sim.shared.held.push((from, to, message));
    } else {
        let mut at = sim.now;
        while !sim.network.transmit(at.as_nanos(), from, to, 0) {
            at += ms(50);
        }
        sim.network.deliver(at.as_nanos(), from, to, message);
    }
}

fn receive(sim: &mut ElectionSim, from: usize, to: usize, message: Message) {
    let now = sim.now;
    let majority = sim.majority();
    let replica = &mut sim.nodes[to];
    match message {
        Message::Heartbeat { body, .. } => replica.election.handle(now, node(from), body, &replica.state),
        Message::Prepare(ballot) => {
            if ballot > replica.state.promised {
                replica.state.promised = ballot;
                replica.state.leading = None;
                replica.ready = false;
            }
            if replica.state.promised == ballot {
                send(sim, to, from, Message::Promise(ballot));
            }
            establish(sim);
        }
        Message::Promise(ballot) => {
            if replica.state.leading == Some(ballot) {
                replica.promises.insert(from);
                if replica.ready {
                    send(sim, to, from, Message::Sync(ballot));
                } else if replica.promises.len() == majority {
                    let adoption = replica.adoption;
                    sim.schedule(adoption, move |sim| adopted(sim, to, ballot));
                }
            }
        }
        Message::Sync(ballot) => {
            if replica.state.promised == ballot {
                replica.state.accepted_round = ballot;
            }
        }
    }
}

fn adopted(sim: &mut ElectionSim, index: usize, ballot: Ballot) {
    let alive = sim.is_alive(index);
    let replica = &mut sim.nodes[index];
    if !alive || replica.state.leading != Some(ballot) {
        return;
    }
    replica.ready = true;
    replica.state.accepted_round = ballot;
    for to in sim.nodes[index].promises.clone() {
        if to != index {
            send(sim, index, to, Message::Sync(ballot));
        }
    }
}

fn take_lead(sim: &mut ElectionSim, index: usize, ballot: Ballot) {
    assert_eq!(ballot.node, node(index));
    assert!(sim.shared.leads.iter().all(|(_, _, before)| *before != ballot), "a ballot was used again");
    let majority = sim.majority();
    let replica = &mut sim.nodes[index];
    assert!(ballot > replica.state.promised, "a takeover below the own promise");
    assert!(replica.state.may_lead, "took over while standing down");
    replica.state.promised = ballot;
    replica.state.leading = Some(ballot);
    replica.state.progressing = true;
    replica.ready = false;
    replica.promises = BTreeSet::from([index]);
    sim.shared.leads.push((sim.now, index, ballot));
    if majority == 1 {
        adopted(sim, index, ballot);
    }
    establish(sim);
    for to in (0..sim.nodes.len()).filter(|to| *to != index) {
        send(sim, index, to, Message::Prepare(ballot));
    }
}

fn establish(sim: &mut ElectionSim) {
    let promised = || sim.nodes.iter().map(|replica| replica.state.promised);
    let has_majority = |ballot: &Ballot| promised().filter(|other| other == ballot).count() >= sim.majority();
    sim.shared.established = promised().filter(has_majority).fold(sim.shared.established, Ballot::max);
}
