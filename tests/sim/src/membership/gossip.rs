//! Adapts SWIM to the measurement harness.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use haystack_core::membership::swim::{Config, Output, Swim, Timing};
use haystack_kit::Dice;
use haystack_wire::Instant;
use haystack_wire::codec::Encode;
use haystack_wire::datagram::{CRC_BYTES, LONG_HEADER_BYTES};
use haystack_wire::ids::{Boot, ClusterId, NodeId};
use haystack_wire::message::membership::{Gossip, MemberState, Meta};
use haystack_wire::rng::Rng;

use super::harness::{Act, Protocol, Status};

/// The number of hosts that every node has as seeds.
const SEEDS: usize = 3;
/// Bytes of overhead per gossip message: IPv4 and UDP headers, a long header and the checksum.
const OVERHEAD_BYTES: usize = 28 + LONG_HEADER_BYTES + CRC_BYTES;

fn addr(host: usize) -> SocketAddr {
    let [high, low] = (host as u16).to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(10, 0, high, low), 4800))
}

fn host(addr: SocketAddr) -> usize {
    match addr {
        SocketAddr::V4(v4) => usize::from(u16::from_be_bytes([v4.ip().octets()[2], v4.ip().octets()[3]])),
        SocketAddr::V6(_) => usize::MAX,
    }
}

/// Maps node IDs to hosts and restart counts, and back.
pub(super) struct Registry {
    dice: Dice,
    hosts: usize,
    nodes: BTreeMap<NodeId, (usize, u32)>,
    ids: BTreeMap<(usize, u32), NodeId>,
}

impl Registry {
    pub(super) fn new(seed: u64, hosts: usize) -> Self {
        Self { dice: Dice::new(seed, "gossip"), hosts, nodes: BTreeMap::new(), ids: BTreeMap::new() }
    }
}

/// One node's SWIM instance.
pub(super) struct Gossiper(pub(super) Swim);

impl Gossiper {
    /// The number of members that this node considers alive.
    pub(super) fn living(&self) -> usize {
        self.0.members().filter(|member| member.state == MemberState::Alive).count()
    }
}

impl Protocol for Gossiper {
    type Message = Box<Gossip>;
    type Setup = Registry;
    const KEEPS_ID: bool = false;

    fn start(registry: &mut Registry, host: usize, restarts: u32, now: Instant) -> Self {
        let mut rng = Rng::from_u64(registry.dice.u64());
        let node = NodeId(rng.bytes());
        registry.nodes.insert(node, (host, restarts));
        registry.ids.insert((host, restarts), node);
        let config = Config {
            node,
            boot: Boot(0),
            addr: addr(host),
            versions: (1, 1),
            name: format!("node-{host}"),
            meta: Meta { zone: format!("rack-{}", host % 8), host: format!("host-{host}"), tags: Vec::new() },
            cluster: ClusterId([7; 16]),
            seeds: (0..registry.hosts.min(SEEDS)).filter(|seed| *seed != host).map(addr).collect(),
            succeeds: Vec::new(),
            founders_hash: 0,
            timing: Timing::default(),
        };
        Self(Swim::new(config, now, rng))
    }

    fn handle(&mut self, now: Instant, from: usize, gossip: Box<Gossip>) {
        self.0.handle(now, addr(from), *gossip);
    }

    fn greeting() -> Option<Box<Gossip>> {
        None
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.0.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.0.poll_timeout()
    }

    fn poll_act(&mut self, registry: &Registry) -> Option<Act<Box<Gossip>>> {
        let report = |node: NodeId, status| match registry.nodes.get(&node) {
            Some(about) => Act::Report { about: *about, status },
            None => Act::Nothing,
        };
        Some(match self.0.poll_output()? {
            Output::Send { to, gossip, reliable, .. } => {
                let bytes = OVERHEAD_BYTES + gossip.encoded_len();
                Act::Send { to: host(to), message: Box::new(gossip), bytes, reliable }
            }
            Output::Suspect(node) => report(node, Status::Suspect),
            Output::Dead(node) => report(node, Status::Dead),
            Output::Conflict(_) => Act::Conflict,
            _ => Act::Nothing,
        })
    }

    fn knows(&self, registry: &Registry, crashed: (usize, u32)) -> bool {
        let member = registry.ids.get(&crashed).and_then(|node| self.0.get(*node));
        member.is_none_or(|member| member.state >= MemberState::Dead)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_number_round_trips_through_its_address() {
        assert!((0..1_024).all(|number| host(addr(number)) == number));
    }
}
