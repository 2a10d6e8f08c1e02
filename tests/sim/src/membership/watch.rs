//! Adapts the failure detector to the measurement harness.

use std::time::Duration;

use haystack_core::membership::detector::{Detector, DetectorTiming, Output};
use haystack_wire::Instant;
use haystack_wire::codec::Encode;
use haystack_wire::datagram::{CRC_BYTES, SHORT_HEADER_BYTES};
use haystack_wire::ids::NodeId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::membership::Beat;

use super::harness::{Act, Protocol, Status};

/// The largest cluster in which every node monitors every other.
const ALL_PAIRS: usize = 16;
/// The number of ring neighbours that a node monitors in larger clusters. Monitoring is mutual, because a node accepts
/// heartbeats only from peers that it monitors.
const PEERS: usize = 16;
/// The round-trip time and its variation, as the link would report them.
const PATH: (Duration, Duration) = (Duration::from_micros(1_200), Duration::from_micros(400));
/// Bytes of overhead per heartbeat: IPv4 and UDP headers, a short header, a frame header and the checksum.
const OVERHEAD_BYTES: usize = 28 + SHORT_HEADER_BYTES + 3 + CRC_BYTES;

/// The peers that `host` monitors in a cluster of `hosts` nodes.
pub(super) fn peers(host: usize, hosts: usize) -> impl Iterator<Item = usize> {
    (0..hosts).filter(move |peer| {
        let apart = host.abs_diff(*peer);
        apart > 0 && (hosts <= ALL_PAIRS || apart.min(hosts - apart) <= PEERS / 2)
    })
}

fn id(host: usize) -> NodeId {
    let mut id = [0x77; 16];
    id[..8].copy_from_slice(&(host as u64).to_be_bytes());
    NodeId(id)
}

fn host(node: NodeId) -> usize {
    node.0[..8].iter().fold(0, |host, byte| host << 8 | usize::from(*byte))
}

/// A detector's input from a peer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Input {
    /// A heartbeat.
    Beat(Beat),
    /// The link reports that the peer restarted with the same node ID.
    Restarted,
}

/// One node's failure detector. Its `Setup` is the cluster size.
pub(super) struct Watcher(pub(super) Detector);

impl Protocol for Watcher {
    type Message = Input;
    type Setup = usize;
    const KEEPS_ID: bool = true;

    fn start(hosts: &mut usize, host: usize, _: u32, now: Instant) -> Self {
        let mut detector = Detector::new(DetectorTiming::default(), now);
        detector.set_peers(now, peers(host, *hosts).map(id));
        peers(host, *hosts).for_each(|peer| detector.path(id(peer), PATH.0, PATH.1));
        Self(detector)
    }

    fn handle(&mut self, now: Instant, from: usize, heard: Input) {
        match heard {
            Input::Beat(beat) => self.0.handle(now, id(from), beat),
            Input::Restarted => self.0.restarted(now, id(from)),
        }
    }

    fn greeting() -> Option<Input> {
        Some(Input::Restarted)
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.0.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.0.poll_timeout()
    }

    fn poll_act(&mut self, _: &usize) -> Option<Act<Input>> {
        Some(match self.0.poll_output()? {
            Output::Send { to, beat } => {
                let bytes = OVERHEAD_BYTES + PeerMessage::Beat(beat).encoded_len();
                Act::Send { to: host(to), message: Input::Beat(beat), bytes, reliable: false }
            }
            Output::Suspect(node) => Act::Report { about: (host(node), 0), status: Status::Suspect },
            Output::OneWay { node, deaf: true } => {
                Act::Report { about: (host(node), 0), status: Status::Deaf }
            }
            Output::Restore(_) | Output::OneWay { .. } => Act::Nothing,
        })
    }

    fn knows(&self, _: &usize, (crashed, _): (usize, u32)) -> bool {
        self.0.suspects(id(crashed)) || !self.0.peers().any(|peer| peer == id(crashed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monitoring_is_mutual_and_limited_to_sixteen_peers() {
        for hosts in [2, 3, 5, 16, 17, 18, 32, 128] {
            for host in 0..hosts {
                assert!(peers(host, hosts).all(|peer| peers(peer, hosts).any(|back| back == host)));
                assert_eq!(peers(host, hosts).count(), (hosts - 1).min(16), "of {hosts}");
            }
        }
        assert_eq!(host(id(511)), 511);
    }
}
