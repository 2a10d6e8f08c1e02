//! SWIM nodes on a simulated network. Network faults identify nodes by index, so they persist when a node changes its
//! address.

use core::net::SocketAddr;
use core::time::Duration;
use std::collections::BTreeMap;

use haystack_kit::{Faults, Network, Process, Sim};
use haystack_wire::Instant;
use haystack_wire::codec::{Encode, decode_whole, encode_whole};
use haystack_wire::ids::{Boot, ClusterId, NodeId};
use haystack_wire::message::membership::{GOSSIP_LIMIT, Gossip, MemberState, Meta};
use haystack_wire::rng::Rng;

use super::super::{Config, Conflict, Output, Swim, Timing};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const CLUSTER: ClusterId = ClusterId([0xc1; 16]);

pub(super) fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(super) fn addr(host: usize) -> SocketAddr {
    SocketAddr::from(([10, (host >> 16) as u8, (host >> 8) as u8, host as u8], 7400))
}

pub(super) struct Node {
    pub(super) swim: Swim,
    pub(super) addr: SocketAddr,
    pub(super) outputs: Vec<(Instant, Output)>,
    pub(super) sent: u64,
    pub(super) bytes: u64,
}

pub(super) struct Shared {
    pub(super) rng: Rng,
    /// Whether every message is encoded and decoded, which is slow in large clusters.
    pub(super) check_codec: bool,
    /// The node that last bound each address.
    bound: BTreeMap<SocketAddr, usize>,
}

impl Shared {
    /// The index of the node at `addr`. An unbound address maps to the node that `join` would start there.
    fn node_at(&self, addr: SocketAddr) -> usize {
        let SocketAddr::V4(v4) = addr else { return usize::MAX };
        self.bound.get(&addr).copied().unwrap_or(v4.ip().to_bits() as usize & 0xff_ffff)
    }
}

pub(super) type SwimSim = Sim<Node>;

impl Process for Node {
    type Instant = Instant;
    /// Source address, destination address and payload.
    type Message = (SocketAddr, SocketAddr, Gossip);
    type Shared = Shared;

    fn handle_message(&mut self, now: Instant, _: usize, (from, to, gossip): Self::Message) {
        if to == self.addr {
            self.swim.handle(now, from, gossip);
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.swim.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.swim.poll_timeout()
    }

    fn drain(sim: &mut SwimSim, index: usize) {
        while let Some(output) = sim.nodes[index].swim.poll_output() {
            let node = &mut sim.nodes[index];
            let Output::Send { to, gossip, .. } = output else {
                node.outputs.push((sim.now, output));
                continue;
            };
            let from = node.addr;
            let len = gossip.encoded_len();
            assert!(len <= GOSSIP_LIMIT, "{len} bytes in {gossip:?}");
            if sim.shared.check_codec {
                assert_eq!(decode_whole::<Gossip>(&encode_whole(&gossip), "gossip").as_ref(), Ok(&gossip));
            }
            node.sent += 1;
            node.bytes += len as u64;
            sim.send(index, sim.shared.node_at(to), (from, to, gossip));
        }
    }
}

/// The steps and queries of the SWIM tests.
pub(super) trait Harness {
    fn empty(seed: u64) -> Self;
    /// A converged cluster of `count` nodes at `addr(0..)`. The first three are the seeds.
    fn formed(seed: u64, count: usize) -> Self;
    fn config(&mut self, host: usize) -> Config;
    fn join(&mut self) -> usize;
    fn start(&mut self, config: Config) -> usize;
    fn id(&self, index: usize) -> NodeId;
    /// Moves a node to another address, which it announces.
    fn move_to(&mut self, index: usize, addr: SocketAddr);
    fn act(&mut self, index: usize, what: impl FnOnce(&mut Swim, Instant));
    fn reset(&mut self);
    /// Delivers a message with an arbitrary, possibly forged, source address.
    fn inject(&mut self, from: SocketAddr, to: SocketAddr, gossip: Gossip);
    /// Like `run_until`, but checks the condition only every 20 ms, as it may visit all pairs of nodes.
    fn until(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Option<Duration>;
    fn sees(&self, one: usize, other: usize) -> Option<MemberState>;
    /// Whether all running nodes list each other as alive, at the correct addresses.
    fn complete(&self) -> bool;
    /// Whether every running node lists `gone` as dead or does not list it.
    fn declared_dead(&self, gone: usize) -> bool;
    /// Every declared death: the reporting node and the dead member.
    fn deaths(&self) -> Vec<(usize, NodeId)>;
    fn conflicts(&self, index: usize) -> Vec<Conflict>;
    fn counter(&self, index: usize, name: &str) -> u64;
}

impl Harness for SwimSim {
    fn empty(seed: u64) -> Self {
        let mut network = Network::new(seed, Faults::NONE);
        network.faults.set_delay(Duration::from_micros(200), Duration::from_millis(2));
        let shared = Shared { rng: Rng::from_u64(seed), check_codec: true, bound: BTreeMap::new() };
        Self::new(Instant::ZERO + SECOND, network, shared)
    }

    fn formed(seed: u64, count: usize) -> Self {
        let mut sim = Self::empty(seed);
        for _ in 0..count {
            sim.join();
        }
        let took = sim.until(seconds(120), Self::complete);
        assert!(took.is_some(), "{count} nodes do not find each other");
        sim.run(seconds(20));
        sim.reset();
        sim
    }

    fn config(&mut self, host: usize) -> Config {
        Config {
            node: NodeId(self.shared.rng.bytes()),
            boot: Boot(0),
            addr: addr(host),
            versions: (1, 1),
            name: format!("n{host}"),
            meta: Meta { zone: "z1".to_owned(), host: format!("h{host}"), tags: Vec::new() },
            cluster: CLUSTER,
            seeds: (0..3).map(addr).collect(),
            succeeds: Vec::new(),
            founders_hash: 0,
            timing: Timing::default(),
        }
    }

    fn join(&mut self) -> usize {
        let config = self.config(self.nodes.len());
        self.start(config)
    }

    fn start(&mut self, config: Config) -> usize {
        let addr = config.addr;
        let index = self.nodes.len();
        let swim = Swim::new(config, self.now, self.shared.rng.fork());
        self.shared.bound.insert(addr, index);
        self.add(Node { swim, addr, outputs: Vec::new(), sent: 0, bytes: 0 });
        self.flush(index);
        index
    }

    fn id(&self, index: usize) -> NodeId {
        self.nodes[index].swim.me().node
    }

    fn move_to(&mut self, index: usize, addr: SocketAddr) {
        self.nodes[index].addr = addr;
        self.shared.bound.insert(addr, index);
        self.act(index, |swim, now| swim.set_addr(now, addr));
    }

    fn act(&mut self, index: usize, what: impl FnOnce(&mut Swim, Instant)) {
        what(&mut self.nodes[index].swim, self.now);
        self.flush(index);
    }

    fn reset(&mut self) {
        for node in &mut self.nodes {
            node.outputs.clear();
            node.sent = 0;
            node.bytes = 0;
        }
    }

    fn inject(&mut self, from: SocketAddr, to: SocketAddr, gossip: Gossip) {
        let [sender, receiver] = [from, to].map(|addr| self.shared.node_at(addr));
        self.network.deliver(self.now.as_nanos(), sender, receiver, (from, to, gossip));
    }

    fn until(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Option<Duration> {
        let start = self.now;
        while self.now - start < limit {
            if holds(self) {
                return Some(self.now - start);
            }
            self.run(Duration::from_millis(20));
        }
        None
    }

    fn sees(&self, one: usize, other: usize) -> Option<MemberState> {
        self.nodes[one].swim.get(self.id(other)).map(|member| member.state)
    }

    fn complete(&self) -> bool {
        let count = self.alive().count();
        self.alive().all(|one| {
            let swim = &self.nodes[one].swim;
            swim.live() == count
                && self.alive().filter(|other| *other != one).all(|other| {
                    let member = swim.get(self.id(other));
                    member.is_some_and(|member| {
                        member.state == MemberState::Alive && member.addr == self.nodes[other].addr
                    })
                })
        })
    }

    fn declared_dead(&self, gone: usize) -> bool {
        self.alive().all(|one| self.sees(one, gone).is_none_or(|state| state >= MemberState::Dead))
    }

    fn deaths(&self) -> Vec<(usize, NodeId)> {
        let mut deaths = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            for (_, output) in &node.outputs {
                if let Output::Dead(dead) = output {
                    deaths.push((index, *dead));
                }
            }
        }
        deaths
    }

    fn conflicts(&self, index: usize) -> Vec<Conflict> {
        let said = self.nodes[index].outputs.iter();
        said.filter_map(|(_, output)| match output {
            Output::Conflict(conflict) => Some(conflict.clone()),
            _ => None,
        })
        .collect()
    }

    fn counter(&self, index: usize, name: &str) -> u64 {
        self.nodes[index].swim.counters().find(|counter| counter.name == name).unwrap().count
    }
}
