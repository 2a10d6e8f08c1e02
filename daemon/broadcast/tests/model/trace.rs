//! Prints an execution as numbered steps.

use std::fmt;

use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::{BroadcastMessage, Entries};
use haystack_wire::message::election::HeartbeatBody;

use crate::bounds::{Node, name};
use crate::entries;
use crate::graph::Graph;
use crate::packet::{Body, Packet, Packets, ReadMessage};
use crate::panics::catch;
use crate::replica::Replica;
use crate::step::Input;

/// An execution that violates a property. A step is one input to one replica.
pub(crate) struct Counterexample {
    /// Each step's input, followed by its effects.
    pub(crate) steps: Vec<String>,
    pub(crate) violation: String,
}

impl Counterexample {
    /// Replays the steps on new replicas, without the search's caches and reductions, and checks that each delivered
    /// packet was sent before.
    pub(crate) fn new(graph: &Graph<'_>, steps: &[(Node, Input)], violation: &str) -> Self {
        let replicas =
            (0..graph.bounds.nodes()).map(|node| Replica::new(graph.bounds, graph.mutations, node));
        let mut replicas: Vec<_> = replicas.collect();
        let mut network: Vec<Packet> = Vec::new();
        let mut lines = Vec::new();
        for &(node, input) in steps {
            if let Input::Deliver(id) = input {
                assert!(network.contains(&graph.packets[id]), "the search has delivered an unsent packet");
            }
            let mut line = format!("{} {}", name(node), describe_input(input, &graph.packets));
            match catch(|| replicas[usize::from(node)].step(input, &graph.packets)) {
                Ok(effects) => {
                    line += &describe_effects(&effects.sent);
                    network.extend(effects.sent);
                }
                Err(failure) => assert_eq!(&*failure, violation, "the replay differs from the search"),
            }
            lines.push(line);
        }
        Self { steps: lines, violation: violation.to_owned() }
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, step) in (1..).zip(&self.steps) {
            writeln!(f, "{number:2}. {step}")?;
        }
        write!(f, "violation: {}", self.violation)
    }
}

fn describe_input(input: Input, packets: &Packets) -> String {
    match input {
        Input::Deliver(id) => match &packets[id] {
            Packet { body: Body::Decision(log), .. } => {
                format!("receives a read that began after {} was decided", entries::show(log))
            }
            Packet { from, body, .. } => format!("receives {} from {}", describe(body), name(*from)),
        },
        Input::Lead(ballot) => format!("campaigns in ballot {ballot}"),
        Input::Propose(entry) => format!("proposes {}", char::from(entry)),
        Input::Nack => "steps down".into(),
        Input::Stall => "times out on the source of its adoption".into(),
        Input::Retransmit(peer) => format!("retransmits to {}", name(peer)),
        Input::Sync => "syncs its disk".into(),
        Input::BeginSync => "begins a disk sync".into(),
        Input::EndSync => "ends its disk sync".into(),
        Input::Restart => "restarts".into(),
        Input::Fetched => "has fetched the snapshot".into(),
        Input::FreeState => "tries to free its state".into(),
    }
}

/// One indented line for each message, with all its receivers, and for each decision.
fn describe_effects(sent: &[Packet]) -> String {
    let line = |same: &[Packet]| {
        let receivers = || same.iter().map(|packet| name(packet.to).to_string()).collect::<Vec<_>>();
        match &same[0].body {
            body @ Body::Decision(_) => format!("\n      decides {}", describe(body)),
            body => format!("\n      sends {} to {}", describe(body), receivers().join(", ")),
        }
    };
    sent.chunk_by(|one, other| one.body == other.body).map(line).collect()
}

fn describe(body: &Body) -> String {
    match body {
        Body::Broadcast(message) => describe_message(message),
        Body::Heartbeat(seen) => format!(
            "Heartbeat(b{}, round {}, len {}, decided {})",
            seen.promised.n, seen.accepted_round.n, seen.len, seen.decided
        ),
        Body::Begun { start, .. } => format!("Begun(start {start})"),
        Body::Read(message) => describe_read(message),
        Body::Decision(log) => entries::show(log),
    }
}

fn describe_read(message: &ReadMessage) -> String {
    match message {
        ReadMessage::Voted { ballot, needs } => format!("Read(vote for b{ballot}, must see {needs})"),
        ReadMessage::Check { ballot, nonce } => format!("CheckLeader(b{ballot}, nonce {nonce:x})"),
        ReadMessage::Confirmation { ballot, nonce } => format!("LeaderConfirmed(b{ballot}, nonce {nonce:x})"),
        ReadMessage::Election(HeartbeatBody::Ask(ask)) => format!("Ask(nonce {:x})", ask.nonce),
        ReadMessage::Election(HeartbeatBody::Answer(ack)) => {
            format!("Answer(b{}, nonce {:x})", ack.promised.n, ack.nonce)
        }
        ReadMessage::Election(other) => format!("{other:?}"),
    }
}

fn describe_message(message: &BroadcastMessage) -> String {
    match message {
        BroadcastMessage::Prepare { ballot, .. } => format!("Prepare(b{})", ballot.n),
        BroadcastMessage::Promise { ballot, accepted_round, len, decided } => {
            format!("Promise(b{}, round {}, len {len}, decided {decided})", ballot.n, accepted_round.n)
        }
        BroadcastMessage::Pull { ballot, from } => format!("Pull(b{}, from {from})", ballot.n),
        BroadcastMessage::PullReply { ballot, from, snapshot, entries, .. } => {
            format!("PullReply(b{}, {} at {from})", ballot.n, describe_chunk(*snapshot, entries))
        }
        BroadcastMessage::Sync { ballot, from, end, snapshot, first, entries, decided, .. } => {
            let chunk = describe_chunk(*snapshot, entries);
            format!("Sync(b{}, {from}..{end}, {chunk} at {first}, decided {decided})", ballot.n)
        }
        BroadcastMessage::Accept { ballot, first, entries, decided, .. } => {
            format!("Accept(b{}, {} at {first}, decided {decided})", ballot.n, describe_chunk(None, entries))
        }
        BroadcastMessage::Accepted { ballot, len, missing, .. } => {
            format!("Accepted(b{}, len {len}{})", ballot.n, if missing.is_some() { ", gap" } else { "" })
        }
        BroadcastMessage::Nack { promised } => format!("Nack(b{})", promised.n),
        BroadcastMessage::Decided { ballot, decided } => format!("Decided(b{}, {decided})", ballot.n),
    }
}

fn describe_chunk(snapshot: Option<SnapshotId>, chunk: &Entries) -> String {
    let values: Vec<u8> = chunk.iter().flat_map(|entry| entry.body).copied().collect();
    let snapshot = snapshot.map(|id| format!("snapshot {}, ", entries::show(&entries::restore(id))));
    snapshot.unwrap_or_default() + &entries::show(&values)
}
