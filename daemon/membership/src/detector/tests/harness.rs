//! Failure detectors that watch each other.

use std::collections::BTreeMap;

use haystack_kit::{Faults, Network, Process, Sim};
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::membership::Beat;
use haystack_wire::time::Duration;

use crate::detector::{Detector, DetectorTiming, Output};

pub(super) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) fn at(millis: u64) -> Instant {
    Instant::ZERO + ms(millis)
}

pub(super) fn id(node: usize) -> NodeId {
    NodeId([node as u8; 16])
}

/// An output of a detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) at: Instant,
    pub(super) by: usize,
    pub(super) about: usize,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Suspect,
    Restore,
    Deaf(bool),
}

#[derive(Default)]
pub(super) struct History {
    pub(super) reports: Vec<Report>,
    /// Heartbeats sent, by sender and receiver.
    pub(super) sent: BTreeMap<(usize, usize), u64>,
}

pub(super) struct Node(pub(super) Detector);

pub(super) type DetectorSim = Sim<Node>;

pub(super) fn detectors(seed: u64, count: usize) -> DetectorSim {
    let network = Network::new(seed, Faults { delay: ms(1), ..Faults::NONE });
    let mut sim = Sim::new(Instant::ZERO, network, History::default());
    for node in 0..count {
        let mut detector = Detector::new(DetectorTiming::default(), sim.now);
        detector.set_peers(sim.now, (0..count).filter(|peer| *peer != node).map(id));
        sim.add(Node(detector));
    }
    sim
}

pub(super) fn suspects(sim: &DetectorSim, by: usize, about: usize) -> bool {
    sim.nodes[by].0.suspects(id(about))
}

impl Process for Node {
    type Instant = Instant;
    type Message = Beat;
    type Shared = History;

    fn handle_message(&mut self, now: Instant, from: usize, beat: Beat) {
        self.0.handle(now, id(from), beat);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.0.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.0.poll_timeout()
    }

    fn drain(sim: &mut DetectorSim, by: usize) {
        while let Some(output) = sim.nodes[by].0.poll_output() {
            let (about, kind) = match output {
                Output::Send { to, beat } => {
                    let to = usize::from(to.0[0]);
                    *sim.shared.sent.entry((by, to)).or_default() += 1;
                    sim.send(by, to, beat);
                    continue;
                }
                Output::Suspect(node) => (node, Kind::Suspect),
                Output::Restore(node) => (node, Kind::Restore),
                Output::OneWay { node, deaf } => (node, Kind::Deaf(deaf)),
            };
            sim.shared.reports.push(Report { at: sim.now, by, about: usize::from(about.0[0]), kind });
        }
    }
}
