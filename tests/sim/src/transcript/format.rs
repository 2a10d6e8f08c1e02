//! Formats datagrams for transcripts.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::batch;
use haystack_wire::codec::{Decode, decode_whole};
use haystack_wire::datagram::{CRC_BYTES, LongKind, Peeked, SHORT_HEADER_BYTES, peek};
use haystack_wire::frame::{Frame, Part, decode_frames};
use haystack_wire::ids::{Ballot, GroupId, NodeId};
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::client::RequestBody;
use haystack_wire::message::directory::DirectoryMessage;
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody, LeaderCheck};
use haystack_wire::message::view::{ViewMessage, ViewStart};
use haystack_wire::message::{ClientMessage, PeerMessage, ServerMessage};

/// A category of messages that a transcript can show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// Datagrams with their frames.
    Links,
    Founding,
    Election,
    Broadcast,
    Views,
    Clients,
}

/// The topics, with their names in the `show` step.
pub(super) const TOPICS: [(&str, Topic); 6] = [
    ("links", Topic::Links),
    ("founding", Topic::Founding),
    ("election", Topic::Election),
    ("broadcast", Topic::Broadcast),
    ("views", Topic::Views),
    ("clients", Topic::Clients),
];

/// Selects the messages that a transcript shows.
#[derive(Clone, Debug, Default)]
pub(super) struct Filter {
    pub(super) topics: Vec<Topic>,
    /// If set, election, broadcast and view messages are shown only for this group.
    pub(super) group: Option<GroupId>,
}

impl Filter {
    fn has(&self, topic: Topic) -> bool {
        self.topics.contains(&topic)
    }

    fn wants(&self, line: &Line) -> bool {
        self.has(line.topic) && (line.group.is_none() || self.group.is_none() || line.group == self.group)
    }
}

/// A formatted message.
struct Line {
    topic: Topic,
    group: Option<GroupId>,
    words: String,
}

type Names = BTreeMap<NodeId, String>;

/// Formats the selected messages of an unencrypted datagram.
pub(super) fn format_datagram(
    bytes: &[u8],
    between_daemons: bool,
    shows: &Filter,
    names: &Names,
) -> Vec<String> {
    match peek(bytes) {
        Ok(Peeked::Short { packet_number, .. }) if bytes.len() > SHORT_HEADER_BYTES + CRC_BYTES => {
            let frames = &bytes[SHORT_HEADER_BYTES..bytes.len() - CRC_BYTES];
            let frames: Vec<Frame<'_>> = decode_frames(frames).map_while(Result::ok).collect();
            if shows.has(Topic::Links) {
                let frames: Vec<String> = frames.iter().map(frame).collect();
                return vec![format!("#{packet_number} {}", frames.join(", "))];
            }
            let messages = frames.iter().filter_map(|frame| match frame {
                Frame::Message { part: Part::Whole, payload, .. } | Frame::Datagram(payload) => {
                    Some(*payload)
                }
                _ => None,
            });
            let line = messages.flat_map(|payload| message(payload, between_daemons, names));
            line.filter(|line| shows.wants(line)).map(|line| line.words).collect()
        }
        Ok(Peeked::Long { kind, .. }) if shows.has(Topic::Links) => {
            let known = [LongKind::Hello, LongKind::Retry, LongKind::Welcome, LongKind::VerNeg];
            let found = known.iter().find(|known| **known as u8 == kind);
            found.map(|kind| format!("{kind:?}, {} bytes", bytes.len())).into_iter().collect()
        }
        Ok(Peeked::Reset(_)) if shows.has(Topic::Links) => vec!["Reset".to_owned()],
        _ => Vec::new(),
    }
}

fn frame(frame: &Frame<'_>) -> String {
    match frame {
        Frame::Pad => "padding".to_owned(),
        Frame::Ping => "ping".to_owned(),
        Frame::Ack { ranges, .. } => {
            let ranges: Vec<_> =
                ranges.iter().map(|range| format!("{}-{}", range.start(), range.end())).collect();
            format!("ack {}", ranges.join(" "))
        }
        Frame::Close { code } => format!("close {code}"),
        Frame::Credit { class, .. } => format!("credit {class:?}"),
        Frame::Blocked { class } => format!("blocked {class:?}"),
        Frame::PathChallenge(_) => "path challenge".to_owned(),
        Frame::PathResponse(_) => "path response".to_owned(),
        Frame::Datagram(payload) => format!("datagram of {}", payload.len()),
        Frame::Message { class, sequence, payload, part } => {
            let part = if *part == Part::Whole { "" } else { " (a part)" };
            format!("{class:?} {}{part} of {}", sequence.0, payload.len())
        }
        Frame::Unknown { kind, .. } => format!("unknown {kind:02x}"),
    }
}

fn read<T: Decode>(payload: &[u8]) -> Option<T> {
    decode_whole(&Bytes::copy_from_slice(payload), "message").ok()
}

/// Formats a batch, or returns `None` if its messages do not decode as `T`.
fn each<T: Clone + Decode>(payload: &[u8], words: fn(T) -> String) -> Option<Vec<String>> {
    batch::messages(&Bytes::copy_from_slice(payload)).map(|message| message.ok().map(words)).collect()
}

fn message(payload: &[u8], between_daemons: bool, names: &Names) -> Vec<Line> {
    let one = |topic, group, words| vec![Line { topic, group, words }];
    if !between_daemons {
        let words = each(payload, client_message).or_else(|| each(payload, server_message));
        return words.into_iter().flatten().flat_map(|words| one(Topic::Clients, None, words)).collect();
    }
    let of_group = |topic, group, words: String| one(topic, Some(group), words);
    let of_checks = |name: &str, checks: Vec<LeaderCheck>| {
        let line = |LeaderCheck { group, view, n, .. }| {
            of_group(Topic::Election, group, format!("{group}.{view} {name} {n}"))
        };
        checks.into_iter().flat_map(line).collect()
    };
    match read(payload) {
        Some(PeerMessage::Broadcast { group, view, message }) => {
            of_group(Topic::Broadcast, group, format!("{group}.{view} {}", broadcast(&message, names)))
        }
        Some(PeerMessage::Heartbeats(heartbeats)) => {
            let line = heartbeats.iter().map(|line| {
                let group = Some(line.group);
                let words = heartbeat(line, names);
                Line { topic: Topic::Election, group, words }
            });
            line.collect()
        }
        Some(PeerMessage::CheckLeader(checks)) => of_checks("CheckLeader", checks),
        Some(PeerMessage::LeaderConfirmed(checks)) => of_checks("LeaderConfirmed", checks),
        Some(PeerMessage::SnapshotPull { group, snapshot, .. }) => {
            of_group(Topic::Broadcast, group, format!("{group} SnapshotPull at {}", snapshot.index))
        }
        Some(PeerMessage::SnapshotPiece { group, snapshot, .. }) => {
            of_group(Topic::Broadcast, group, format!("{group} SnapshotPiece at {}", snapshot.index))
        }
        Some(PeerMessage::SnapshotShare { group, snapshot }) => {
            of_group(Topic::Broadcast, group, format!("{group} SnapshotShare at {}", snapshot.index))
        }
        Some(PeerMessage::Directory(message)) => one(Topic::Founding, None, directory(&message, names)),
        Some(PeerMessage::View(message)) => {
            let (group, words) = view(&message, names);
            of_group(Topic::Views, group, words)
        }
        Some(PeerMessage::Forward { request, .. } | PeerMessage::VotedForward { request, .. }) => {
            one(Topic::Clients, None, format!("Forward {}", request.id))
        }
        Some(PeerMessage::ForwardFor { request, .. }) => {
            one(Topic::Clients, None, format!("Forward {}", request.id))
        }
        Some(PeerMessage::Forwarded { reply, .. }) => {
            one(Topic::Clients, None, format!("Forwarded {}", reply.id))
        }
        _ => Vec::new(),
    }
}

fn client_message(message: ClientMessage) -> String {
    match message {
        ClientMessage::Request(request) => {
            let what = match request.body {
                RequestBody::Command(_) => "Command",
                RequestBody::Get { .. } => "Get",
                RequestBody::Scan { .. } => "Scan",
            };
            format!("{} Request {} {what}", request.group, request.id)
        }
        ClientMessage::MapRequest { .. } => "MapRequest".to_owned(),
        ClientMessage::Admin { .. } => "Admin".to_owned(),
        ClientMessage::ReadQuarantine { .. } => "ReadQuarantine".to_owned(),
        ClientMessage::Maintain { .. } => "Maintain".to_owned(),
        ClientMessage::Configure { .. } => "Configure".to_owned(),
        ClientMessage::ReadActions { .. } => "ReadActions".to_owned(),
        ClientMessage::DeletesPrefix { .. } => "DeletesPrefix".to_owned(),
        ClientMessage::ReadConfig { .. } => "ReadConfig".to_owned(),
        ClientMessage::SetMode { .. } => "SetMode".to_owned(),
        ClientMessage::Inspect { .. } => "Inspect".to_owned(),
    }
}

fn server_message(message: ServerMessage) -> String {
    match message {
        ServerMessage::Reply(reply) => format!("Reply {}", reply.id),
        ServerMessage::TakesVotes(takes_votes) => format!("TakesVotes {takes_votes}"),
        ServerMessage::Level(level) => format!("Level {level}"),
        ServerMessage::Map { .. } => "Map".to_owned(),
        ServerMessage::Admin { .. } => "Admin".to_owned(),
        ServerMessage::Details(_) => "Details".to_owned(),
        ServerMessage::Actions { .. } => "Actions".to_owned(),
        ServerMessage::Config { .. } => "Config".to_owned(),
        ServerMessage::Inspected { .. } => "Inspected".to_owned(),
    }
}

fn name(node: NodeId, names: &Names) -> String {
    names.get(&node).cloned().unwrap_or_else(|| node.short())
}

fn all(nodes: &[NodeId], names: &Names) -> String {
    nodes.iter().map(|node| name(*node, names)).collect::<Vec<_>>().join(" ")
}

fn ballot(ballot: &Ballot, names: &Names) -> String {
    if *ballot == Ballot::default() {
        "none".to_owned()
    } else {
        format!("{}/{}", ballot.n, name(ballot.node, names))
    }
}

fn broadcast(message: &BroadcastMessage, names: &Names) -> String {
    let of = |of: &Ballot| ballot(of, names);
    match message {
        BroadcastMessage::Prepare { ballot, decided, accepted_round, len } => {
            format!(
                "Prepare {}: has {len}, decided {decided}, accepted in {}",
                of(ballot),
                of(accepted_round)
            )
        }
        BroadcastMessage::Promise { ballot, decided, accepted_round, len } => {
            format!(
                "Promise {}: has {len}, decided {decided}, accepted in {}",
                of(ballot),
                of(accepted_round)
            )
        }
        BroadcastMessage::Pull { ballot, from } => format!("Pull {}: from {from}", of(ballot)),
        BroadcastMessage::PullReply { ballot, from, entries, .. } => {
            format!("PullReply {}: {} entries from {from}", of(ballot), entries.len())
        }
        BroadcastMessage::Sync { ballot, from, end, entries, decided, snapshot, .. } => {
            let state = snapshot.map(|snapshot| format!(", state at {}", snapshot.index)).unwrap_or_default();
            let entries = entries.len();
            format!("Sync {}: {entries} entries from {from} to {end}{state}, decided {decided}", of(ballot))
        }
        BroadcastMessage::Accept { ballot, first, entries, decided, .. } => {
            format!("Accept {}: {} entries at {first}, decided {decided}", of(ballot), entries.len())
        }
        BroadcastMessage::Accepted { ballot, len, missing, .. } => {
            let missing = missing.map(|missing| format!(", {missing} is missing")).unwrap_or_default();
            format!("Accepted {}: below {len}{missing}", of(ballot))
        }
        BroadcastMessage::Nack { promised } => format!("Nack: promised {}", of(promised)),
        BroadcastMessage::Decided { ballot, decided } => format!("Decided {}: below {decided}", of(ballot)),
    }
}

fn heartbeat(heartbeat: &GroupHeartbeat, names: &Names) -> String {
    let place = format!("{}.{}", heartbeat.group, heartbeat.view);
    match &heartbeat.body {
        HeartbeatBody::Ask(asks) => {
            format!(
                "{place} Ask: leads {}, has {}, decided {}",
                ballot(&asks.ballot, names),
                asks.len,
                asks.decided
            )
        }
        HeartbeatBody::Answer(ack) => {
            let connected = ack.quorum_connected;
            let happy = ack.happy;
            let health = match (connected, happy) {
                (true, true) => "well",
                (true, false) => "reaches a majority and lacks a leader",
                (false, _) => "reaches no majority",
            };
            let promised = ballot(&ack.promised, names);
            let leads = ballot(&ack.leader, names);
            format!("{place} Answer: leads {leads}, promised {promised}, has {}, {health}", ack.len)
        }
        HeartbeatBody::ReleaseLease { ballot: held } => {
            format!("{place} ReleaseLease {}", ballot(held, names))
        }
        HeartbeatBody::HandOver { ballot: held } => format!("{place} HandOver {}", ballot(held, names)),
    }
}

fn directory(message: &DirectoryMessage, names: &Names) -> String {
    match message {
        DirectoryMessage::Introduce { standing, .. } => format!("Introduce: {standing:?}"),
        DirectoryMessage::Propose(list) => {
            let founders: Vec<NodeId> = list.founders.iter().map(|founder| founder.node).collect();
            format!("Propose {}", all(&founders, names))
        }
        DirectoryMessage::Grant { .. } => "Grant".to_owned(),
        DirectoryMessage::Refuse { .. } => "Refuse".to_owned(),
        DirectoryMessage::Founded(_) => "Founded".to_owned(),
        DirectoryMessage::Query { subject, .. } => format!("Query about {}", name(*subject, names)),
        DirectoryMessage::Status { subject, status, .. } => {
            format!("Status about {}: {status:?}", name(*subject, names))
        }
        DirectoryMessage::MapPull { held } => format!("MapPull above {held}"),
        DirectoryMessage::Map(map) => format!("Map {}", map.epoch),
        DirectoryMessage::MapDelta(delta) => format!("MapDelta {}", delta.epoch),
    }
}

fn view(message: &ViewMessage, names: &Names) -> (GroupId, String) {
    let begins = |start: &ViewStart| {
        format!("{}.{} at {}: {}", start.group, start.view, start.start, all(&start.replicas, names))
    };
    match message {
        ViewMessage::Begun { start, .. } => (start.group, format!("Begun {}", begins(start))),
        ViewMessage::Learn(start) => (start.group, format!("Learn {}", begins(start))),
        ViewMessage::Ask { group } => (*group, format!("Ask {group}")),
        ViewMessage::Change { change, .. } => {
            let replicas = all(&change.replicas, names);
            (change.group, format!("Change {}.{} to {replicas}", change.group, change.view))
        }
        ViewMessage::Report { report, .. } => {
            let replicas = all(&report.replicas, names);
            (report.group, format!("Report {}.{}: {replicas}", report.group, report.view))
        }
        ViewMessage::Prepared { group, division } => (*group, format!("Prepared {group} at {}", division.at)),
        ViewMessage::Retain { group, from } => (*group, format!("Retain {group} from {from:?}")),
        ViewMessage::Saving { group, bytes } => (*group, format!("Saving {group}, {bytes} bytes")),
        ViewMessage::Needless { group, view, ballot: leads } => {
            (*group, format!("Needless {group}.{view} by {}", ballot(leads, names)))
        }
        ViewMessage::Lead { group, node } => (*group, format!("Lead {group}: {}", name(*node, names))),
    }
}
