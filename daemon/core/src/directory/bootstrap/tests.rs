//! Under crashes, loss and reordering, a bootstrap never forms two clusters, and forms one once the faults end.

use std::assert_matches;
use std::collections::BTreeSet;
use std::mem::discriminant;

use haystack_kit::{Envelope, Faults, Network, scaled};
use haystack_wire::message::directory::ListId;
use haystack_wire::sorted::SortedMap;

use super::*;
use crate::directory::placement::bootstrap_map;

const STEP: Duration = Duration::from_millis(10);

/// A simulated host. Its disk survives crashes of its process.
struct Host {
    addr: SocketAddr,
    disk: Option<Vec<u8>>,
    process: Option<Bootstrap>,
    /// A record that the process wrote and the disk has not confirmed yet.
    writing: Option<(u64, Vec<u8>)>,
}

/// The sending process, the receiving process and the payload.
type Message = (NodeId, NodeId, DirectoryMessage);

struct BootstrapSim {
    now: Instant,
    rng: Rng,
    hosts: Vec<Host>,
    network: Network<Message>,
    founded: BTreeSet<ClusterId>,
    members: SortedMap<NodeId, ClusterId>,
    /// The host index of every current and past process.
    lived: SortedMap<NodeId, usize>,
}

impl BootstrapSim {
    fn new(seed: u64, count: usize) -> Self {
        let hosts = (0..count)
            .map(|at| Host {
                addr: SocketAddr::from(([10, 0, 0, at as u8 + 1], 7400)),
                disk: None,
                process: None,
                writing: None,
            })
            .collect();
        let faults = Faults { jitter: STEP, reordering: 0.1, reorder_window: 3 * STEP, ..Faults::NONE };
        Self {
            now: Instant::ZERO,
            rng: Rng::from_u64(seed),
            hosts,
            network: Network::new(seed, faults),
            founded: BTreeSet::new(),
            members: SortedMap::new(),
            lived: SortedMap::new(),
        }
    }

    fn start(&mut self, at: usize) {
        let founders = self.hosts.iter().map(|host| host.addr).collect();
        let mut config = Config::new(&format!("n{at}"), self.hosts[at].addr, founders);
        config.partitions = AUTO_PARTITIONS;
        config.bootstrap_delay = Duration::ZERO;
        let mut identity = match &self.hosts[at].disk {
            Some(bytes) => IdentityRecord::decode(bytes).unwrap(),
            None => IdentityRecord::fresh(&config.name),
        };
        let node = NodeId(self.rng.bytes());
        identity.begin(node);
        self.lived.insert(node, at);
        self.hosts[at].disk = Some(identity.encode());
        let process = Bootstrap::new(&config, node, identity, Intent::Any, self.now, self.rng.fork());
        self.hosts[at].process = Some(process);
        self.hosts[at].writing = None;
        for other in 0..self.hosts.len() {
            self.introduce(at, other);
            self.introduce(other, at);
        }
    }

    /// Sends the introduction of host `from` to host `to`, if both are running.
    fn introduce(&mut self, from: usize, to: usize) {
        if from == to {
            return;
        }
        let (Some(sender), Some(receiver)) = (&self.hosts[from].process, &self.hosts[to].process) else {
            return;
        };
        let message = (sender.me.node, receiver.me.node, sender.introduction());
        self.network.send(self.now.as_nanos(), from, to, message);
    }

    fn crash(&mut self, at: usize) {
        let Some(process) = self.hosts[at].process.take() else { return };
        // An unconfirmed write may or may not survive the crash.
        if let Some((_, bytes)) = self.hosts[at].writing.take()
            && self.rng.chance(0.5)
        {
            self.hosts[at].disk = Some(bytes);
        }
        for host in &mut self.hosts {
            if let Some(other) = &mut host.process {
                other.on_down(process.me.node);
            }
        }
    }

    fn turn(&mut self) {
        self.now += STEP;
        for at in 0..self.hosts.len() {
            if let Some(process) = &mut self.hosts[at].process
                && process.poll_timeout().is_some_and(|due| due <= self.now)
            {
                process.handle_timeout(self.now);
            }
            self.pump(at);
        }
        while let Some(envelope) = self.network.receive(self.now.as_nanos()) {
            self.deliver(envelope);
        }
    }

    /// Delivers a message even if its sender has crashed, but drops it if its receiver has crashed or restarted.
    fn deliver(
        &mut self,
        Envelope { from: sender, to: at, message: (from, to, message) }: Envelope<Message>,
    ) {
        let now = self.now;
        let addr = self.hosts[sender].addr;
        let Some(process) = self.hosts[at].process.as_mut().filter(|one| one.me.node == to) else { return };
        if matches!(message, DirectoryMessage::Introduce { .. }) {
            process.on_introduce(now, from, addr, &message);
        } else {
            process.on_message(now, from, message);
        }
        self.pump(at);
    }

    fn pump(&mut self, at: usize) {
        let slow = self.rng.chance(0.3);
        let host = &mut self.hosts[at];
        let Some(process) = &mut host.process else { return };
        if let Some(record) = process.poll_persist() {
            host.writing = Some(record);
        }
        if !slow && let Some((lsn, bytes)) = host.writing.take() {
            if let Grant::Founded { list } = IdentityRecord::decode(&bytes).unwrap().grant {
                self.founded.insert(list.cluster);
            }
            host.disk = Some(bytes);
            process.handle_persisted(lsn);
        }
        let mut announce = false;
        while let Some(output) = process.poll_output() {
            match output {
                Output::ContactsChanged => {}
                Output::Send { to, message } => {
                    let message = (process.me.node, to, message);
                    self.network.send(self.now.as_nanos(), at, self.lived[&to], message);
                }
                Output::Announce(..) => announce = true,
                Output::Founded(list) => {
                    let before = self.members.insert(process.me.node, list.cluster);
                    assert_eq!(before, None, "a process becomes a member once");
                }
            }
        }
        if announce {
            (0..self.hosts.len()).for_each(|other| self.introduce(at, other));
        }
        assert!(self.founded.len() <= 1, "two clusters from one list: {:?}", self.founded);
    }

    /// Starts all processes and ends all network faults.
    fn heal(&mut self) {
        self.network.heal();
        self.network.faults.loss = 0.0;
        for at in 0..self.hosts.len() {
            if self.hosts[at].process.is_none() {
                self.start(at);
            }
        }
        for from in 0..self.hosts.len() {
            (0..self.hosts.len()).for_each(|to| self.introduce(from, to));
        }
        (0..1_000).for_each(|_| self.turn());
    }

    fn standings(&self) -> Vec<String> {
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        processes.map(|process| format!("{:?} {}", process.standing(), process.waits_for())).collect()
    }
}

#[test]
fn node_outside_the_founders_bootstraps_only_once_its_address_is_among_them() {
    let [founder, other] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 7400)));
    let mut config = Config::new("n", other, vec![founder]);
    config.bootstrap_delay = Duration::ZERO;
    let start = |config: &Config, id| {
        let mut identity = IdentityRecord::fresh(&config.name);
        identity.begin(NodeId([id; 16]));
        Bootstrap::new(config, NodeId([id; 16]), identity, Intent::Any, Instant::ZERO, Rng::from_u64(1))
    };
    let mut outsider = start(&config, 1);
    let mut peer = Config { name: "peer".to_owned(), advertise: founder, ..config.clone() };
    peer.bootstrap_delay = Duration::MAX;
    outsider.on_introduce(Instant::ZERO, NodeId([2; 16]), founder, &start(&peer, 2).introduction());
    outsider.handle_timeout(Instant::ZERO + TIMEOUT);
    assert_eq!(outsider.phase, Phase::Seeking);
    assert!(outsider.waits_for().contains("10.0.0.2:7400, is not among the founders"));
    assert!(outsider.set_founders(Instant::ZERO + TIMEOUT, &[other]));
    assert_matches!(outsider.phase, Phase::Member { .. });
}

#[test]
fn three_initial_members_bootstrap_one_cluster() {
    let mut sim = BootstrapSim::new(1, 3);
    (0..3).for_each(|at| sim.start(at));
    (0..300).for_each(|_| sim.turn());
    assert_eq!(sim.members.len(), 3, "{:?}", sim.standings());
    assert_eq!(sim.founded.len(), 1);
}

#[test]
fn single_initial_member_bootstraps_alone() {
    let mut sim = BootstrapSim::new(1, 1);
    sim.start(0);
    (0..10).for_each(|_| sim.turn());
    assert_eq!(sim.members.len(), 1);
}

#[test]
fn delayed_introduction_does_not_replace_the_senders_successor() {
    let mut sim = BootstrapSim::new(5, 2);
    sim.start(0);
    let addr = sim.hosts[0].addr;
    let introduction = |sim: &BootstrapSim| {
        let process = sim.hosts[0].process.as_ref().unwrap();
        (process.me.node, process.introduction())
    };
    let (before, late) = introduction(&sim);
    sim.crash(0);
    sim.start(0);
    let (after, word) = introduction(&sim);
    sim.start(1);
    let now = sim.now;
    let process = sim.hosts[1].process.as_mut().unwrap();
    process.on_introduce(now, after, addr, &word);
    process.on_introduce(now, before, addr, &late);
    assert_eq!(process.process_at(addr).map(|(info, _)| info.node), Some(after));
}

#[test]
fn process_in_a_copied_state_directory_does_not_replace_the_original() {
    let mut sim = BootstrapSim::new(7, 2);
    (0..2).for_each(|at| sim.start(at));
    let addr = sim.hosts[0].addr;
    let founder = sim.hosts[0].process.as_ref().unwrap();
    let node = founder.me.node;
    let word = founder.introduction();
    let mut identity = founder.identity.clone();
    let elsewhere = SocketAddr::from(([10, 0, 9, 9], 7400));
    let config = Config { seeds: vec![addr], ..Config::new("copy", elsewhere, Vec::new()) };
    let copy = NodeId([9; 16]);
    identity.begin(copy);
    let copied =
        Bootstrap::new(&config, copy, identity, Intent::Any, sim.now, Rng::from_u64(9)).introduction();
    let now = sim.now;
    let process = sim.hosts[1].process.as_mut().unwrap();
    process.on_introduce(now, copy, elsewhere, &copied);
    process.on_introduce(now, node, addr, &word);
    assert_eq!(process.process_at(addr).map(|(info, _)| info.node), Some(node));
}

#[test]
fn silent_initial_member_is_reported_missing_until_it_responds() {
    let mut sim = BootstrapSim::new(6, 3);
    (0..2).for_each(|at| sim.start(at));
    (0..100).for_each(|_| sim.turn());
    let now = sim.now;
    let silent = sim.hosts[1].process.as_ref().unwrap().me.node;
    let process = sim.hosts[0].process.as_mut().unwrap();
    process.on_heard(now, silent, false);
    assert!(process.waits_for().contains("10.0.0.2:7400 (missing)"), "{}", process.waits_for());
    process.on_heard(now, silent, true);
    assert!(!process.waits_for().contains("10.0.0.2"), "{}", process.waits_for());
}

#[test]
fn bootstrap_waits_for_a_missing_member_and_names_it() {
    let mut sim = BootstrapSim::new(2, 3);
    (0..2).for_each(|at| sim.start(at));
    (0..500).for_each(|_| sim.turn());
    assert!(sim.founded.is_empty());
    let waits = sim.standings();
    assert!(waits.iter().all(|waits| waits.contains("10.0.0.3:7400 (missing)")), "{waits:?}");
}

#[test]
fn full_restart_does_not_bootstrap_an_empty_cluster() {
    let mut sim = BootstrapSim::new(3, 3);
    (0..3).for_each(|at| sim.start(at));
    (0..300).for_each(|_| sim.turn());
    (0..3).for_each(|at| sim.crash(at));
    (0..3).for_each(|at| sim.start(at));
    (0..300).for_each(|_| sim.turn());
    let looking = |text: &String| text.contains("looking") && !text.contains("--abandon-old-data");
    assert!(sim.standings().iter().all(looking), "abandoning was suggested too early");
    (0..300).for_each(|_| sim.turn());
    assert_eq!(sim.members.len(), 3, "no new members");
    let standings = sim.standings();
    assert!(standings.iter().all(|text| text.contains("--abandon-old-data")), "{standings:?}");
    // A new cluster forms only after every initial member has abandoned the old one.
    sim.founded.clear();
    for at in 0..3 {
        assert_eq!(sim.members.len(), 3);
        let now = sim.now;
        sim.hosts[at].process.as_mut().unwrap().abandon(now).unwrap();
        (0..100).for_each(|_| sim.turn());
    }
    assert_eq!(sim.members.len(), 6, "{:?}", sim.standings());
}

/// The order to one founder can start a bootstrap before the same order reaches the others.
#[test]
fn late_order_does_not_disturb_a_bootstrap_and_is_refused_only_once_the_cluster_is_reported() {
    let mut phases = BTreeSet::new();
    for seed in 0..10 {
        for (delay, late) in (0..20).flat_map(|delay| (0..3).map(move |late| (delay, late))) {
            let mut sim = BootstrapSim::new(seed, 3);
            (0..3).for_each(|at| sim.start(at));
            (0..delay).for_each(|_| sim.turn());
            let process = sim.hosts[late].process.as_mut().unwrap();
            phases.insert((format!("{:?}", discriminant(&process.phase)), process.cluster().is_some()));
            let is_refused = process.abandon(sim.now).is_err();
            assert_eq!(is_refused, process.cluster().is_some(), "seed {seed}, delay {delay}");
            (0..300).for_each(|_| sim.turn());
            assert_eq!(sim.members.len(), 3, "seed {seed}, delay {delay}: {:?}", sim.standings());
        }
    }
    assert_eq!(phases.len(), 5, "seeking, counting, granted, and a member before and after the disk write");
}

#[test]
fn order_withdraws_a_grant_only_if_its_outcome_cannot_be_learned() {
    for (has_moved, third_is_member) in [(false, false), (true, false), (false, true)] {
        let mut sim = BootstrapSim::new(4, 3);
        (0..3).for_each(|at| sim.start(at));
        let grant = (0..300).find_map(|_| {
            sim.turn();
            sim.hosts.iter().enumerate().find_map(|(at, host)| match &host.process.as_ref()?.phase {
                Phase::Granted { list } => Some((at, list.clone())),
                _ => None,
            })
        });
        let (granter, list) = grant.unwrap();
        let process = sim.hosts[granter].process.as_mut().unwrap();
        for (node, seen) in &mut process.seen {
            if *node != list.proposer {
                seen.cluster = third_is_member.then_some(list.cluster);
            } else if has_moved {
                seen.at.set_port(1);
                seen.info.addr = seen.at;
            } else {
                seen.up = false;
            }
        }
        process.abandon(sim.now).unwrap();
        assert_eq!(process.phase, if third_is_member { Phase::Granted { list } } else { Phase::Seeking });
    }
}

#[test]
fn abandon_is_refused_while_a_member_is_reachable() {
    let mut sim = BootstrapSim::new(4, 3);
    (0..3).for_each(|at| sim.start(at));
    (0..300).for_each(|_| sim.turn());
    sim.crash(0);
    sim.start(0);
    (0..300).for_each(|_| sim.turn());
    let now = sim.now;
    for host in &mut sim.hosts {
        assert!(host.process.as_mut().unwrap().abandon(now).is_err());
    }
    assert!(sim.standings()[0].contains("joining"), "{:?}", sim.standings());
    // The status suggests abandoning only after a grace period for the members to return.
    let members: Vec<NodeId> = (1..3).map(|at| sim.hosts[at].process.as_ref().unwrap().me.node).collect();
    (1..3).for_each(|at| sim.crash(at));
    members.iter().for_each(|node| sim.hosts[0].process.as_mut().unwrap().on_down(*node));
    assert!(sim.standings()[0].contains("looking"), "{:?}", sim.standings());
    (0..600).for_each(|_| sim.turn());
    assert!(sim.standings()[0].contains("--abandon-old-data"), "{:?}", sim.standings());
}

#[test]
fn node_does_not_wait_for_the_disk_when_saving_member_addresses() {
    let mut sim = BootstrapSim::new(5, 3);
    (0..3).for_each(|at| sim.start(at));
    (0..300).for_each(|_| sim.turn());
    let process = sim.hosts[0].process.as_mut().unwrap();
    let Grant::Founded { list } = &process.identity.grant else { panic!("{:?}", process.identity.grant) };
    process.on_map(&bootstrap_map(list));
    let (lsn, bytes) = process.poll_persist().unwrap();
    assert!(!process.awaits(lsn), "a failed disk must not stop the node");
    assert_eq!(IdentityRecord::decode(&bytes).unwrap().members.len(), 2);
}

#[test]
fn bootstrap_under_random_faults_forms_exactly_one_cluster() {
    for seed in 0..scaled(2_000) {
        let mut sim = BootstrapSim::new(seed, if seed % 2 == 0 { 3 } else { 5 });
        let count = sim.hosts.len();
        sim.network.faults.loss = [0.0, 0.1, 0.4][(seed % 3) as usize];
        for _ in 0..sim.rng.below(400) {
            let at = sim.rng.below(count as u64) as usize;
            let other = sim.rng.below(count as u64) as usize;
            match sim.rng.below(40) {
                0..4 if sim.hosts[at].process.is_none() => sim.start(at),
                4 => sim.crash(at),
                5 => sim.network.cut(at, other),
                6 => {
                    sim.network.heal();
                    (0..count).for_each(|to| sim.introduce(at, to));
                }
                _ => {}
            }
            sim.turn();
        }
        sim.heal();
        assert_eq!(sim.founded.len(), 1, "seed {seed}: {:#?}", sim.standings());
    }
}

#[test]
fn identity_file_round_trips_and_rejects_damage() {
    let mut identity = IdentityRecord::fresh("n1");
    identity.begin(NodeId([1; 16]));
    identity.refuse(ListId(7));
    let bytes = identity.encode();
    assert_eq!(IdentityRecord::decode(&bytes), Ok(identity));
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(IdentityRecord::decode(&damaged).is_err(), "a flipped bit at {at} passed");
        assert!(IdentityRecord::decode(&bytes[..at]).is_err());
    }
}

#[test]
fn auto_starts_with_one_partition() {
    let mut sim = BootstrapSim::new(1, 6);
    (0..6).for_each(|at| sim.start(at));
    (0..1000).for_each(|_| sim.turn());
    for host in &sim.hosts {
        assert_eq!(host.process.as_ref().unwrap().bootstrap_proposal().unwrap().partitions, 1);
    }
}
