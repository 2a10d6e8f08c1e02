//! What a node measures of itself, for those who watch it from outside.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, GroupId, LogIndex, NodeId, ViewId};
use haystack_wire::keys::Role;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::directory::Standing;
use haystack_wire::message::memory::MemoryUsage;

use super::Node;
use crate::group::{Group, Machine};
use crate::stats::{Counter, Durations};

/// How a node stands, in numbers.
#[derive(Clone, Debug)]
pub struct Measures {
    /// Where it stands.
    pub standing: Standing,
    /// What it waits for; empty if for nothing.
    pub waits_for: String,
    /// Everything counted, the groups' summed up. A group that leaves takes its counts with it. Those of the part
    /// `memory` are bytes that are taken now.
    pub counters: Vec<PartCounter>,
    /// The daemons that it has links with.
    pub peers: Vec<PeerMeasures>,
    /// Its replicas.
    pub replicas: Vec<ReplicaMeasures>,
    /// Its stored bytes and their limit.
    pub memory: MemoryUsage,
    /// How long its answers took.
    pub served: Served,
}

/// A counter of a part of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartCounter {
    /// The part.
    pub part: &'static str,
    /// The counter.
    pub counter: Counter,
}

/// A link with another daemon.
#[derive(Clone, Debug)]
pub struct PeerMeasures {
    /// The process at the other end.
    pub node: NodeId,
    /// Its name; empty until it is known.
    pub name: String,
    /// Whether it answers.
    pub up: bool,
    /// Smoothed round trip.
    pub rtt: Duration,
    /// Inbound loss in parts per million.
    pub loss_ppm: u32,
    /// Bytes of datagrams received.
    pub bytes_in: u64,
    /// Bytes of datagrams sent.
    pub bytes_out: u64,
}

/// A replica.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaMeasures {
    /// Its group.
    pub group: GroupId,
    /// Whether it leads, follows with a vote, or learns without one.
    pub role: &'static str,
    /// Its view.
    pub view: ViewId,
    /// The highest ballot that it has promised.
    pub ballot: Ballot,
    /// Everything below this position is decided, as far as it knows.
    pub decided: LogIndex,
    /// Entries that others know to be decided, and it does not. None for a learner, which others do not tell.
    pub lag: Option<u64>,
    /// How many replicas answer, this one included.
    pub live: usize,
    /// Keys stored.
    pub keys: u64,
    /// Bytes of keys, values and remembered replies.
    pub bytes: u64,
    /// Sessions open.
    pub sessions: u64,
}

/// How long answers of groups took in this node, from the request's arrival. What it forwarded is measured where it was
/// answered.
#[derive(Clone, Copy, Debug, Default)]
pub struct Served {
    /// Reads.
    pub reads: Durations,
    /// Writes, and sessions opened and closed.
    pub writes: Durations,
    /// Refused requests.
    pub refused: Durations,
}

impl Served {
    pub(super) fn note(&mut self, took: Duration, outcome: &Outcome) {
        let kind = match outcome {
            Outcome::Read { .. } | Outcome::Page { .. } | Outcome::Stale { .. } => &mut self.reads,
            Outcome::Opened { .. }
            | Outcome::Applied { .. }
            | Outcome::NeverApplies
            | Outcome::SessionExpired => &mut self.writes,
            Outcome::Refused(_) => &mut self.refused,
        };
        kind.note(took);
    }
}

impl Node {
    /// How this node stands, in numbers.
    pub fn measures(&self, now: Instant) -> Measures {
        Measures {
            standing: self.founding.standing(),
            waits_for: match (self.waits_for(), self.readiness()) {
                (text, Err(reason)) if text.is_empty() => reason.to_string(),
                (text, _) => text,
            },
            counters: self.counted(),
            peers: self.peer_measures(now),
            replicas: self.groups.values().map(replica).collect(),
            memory: self.limiter.usage(&self.groups),
            served: self.served,
        }
    }

    /// Everything counted, the groups' summed up, in the order of their names.
    pub(super) fn counted(&self) -> Vec<PartCounter> {
        let mut sums: BTreeMap<(&'static str, &'static str), Counter> = BTreeMap::new();
        let mut add = |part, counter: Counter| {
            let sum = sums.entry((part, counter.name)).or_insert(Counter { count: 0, ..counter });
            sum.count += counter.count;
        };
        self.stats.iter().for_each(|counter| add("node", counter));
        self.endpoint.stats().iter().for_each(|counter| add("link", counter));
        for group in self.groups.values() {
            group.broadcast().counters().iter().for_each(|counter| add("broadcast", counter));
            if let Some(election) = group.election() {
                election.stats().iter().for_each(|counter| add("election", counter));
            }
            if let Machine::Data(store) = group.machine() {
                store.stats().iter().for_each(|counter| add("store", counter));
            }
        }
        self.swim.iter().flat_map(|swim| swim.counters()).for_each(|counter| add("swim", counter));
        self.detector.counters().for_each(|counter| add("detector", counter));
        self.memory().into_iter().for_each(|counter| add("memory", counter));
        sums.into_iter().map(|((part, _), counter)| PartCounter { part, counter }).collect()
    }

    fn peer_measures(&self, now: Instant) -> Vec<PeerMeasures> {
        let names: BTreeMap<NodeId, &str> =
            self.members().map(|member| (member.node, member.name.as_str())).collect();
        let peers = self.links.iter().filter(|(_, remote)| remote.role == Role::Peer);
        let measured = peers.filter_map(|(link, remote)| {
            let path = self.endpoint.remote(*link)?;
            Some(PeerMeasures {
                node: remote.node,
                name: names.get(&remote.node).copied().unwrap_or_default().to_owned(),
                up: self.answers(now, remote.node),
                rtt: path.srtt,
                loss_ppm: path.loss_ppm,
                bytes_in: path.bytes_in,
                bytes_out: path.bytes_out,
            })
        });
        measured.collect()
    }
}

fn replica(group: &Group) -> ReplicaMeasures {
    let (keys, bytes, sessions) = match group.machine() {
        Machine::Directory { .. } => (0, 0, 0),
        Machine::Data(store) => (store.len(), store.bytes(), store.sessions()),
    };
    let decided = group.broadcast().decided();
    ReplicaMeasures {
        group: group.id(),
        role: match group.votes() {
            _ if group.leads() => "leader",
            true => "follower",
            false => "learner",
        },
        view: group.view(),
        ballot: group.broadcast().promised(),
        decided,
        lag: group.election().map(|election| election.decided_anywhere().0.saturating_sub(decided.0)),
        live: group.live(),
        keys,
        bytes,
        sessions,
    }
}
