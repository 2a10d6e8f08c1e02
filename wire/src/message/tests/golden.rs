//! The expected encoding of at least one value of every message kind. Changing these bytes changes the wire protocol.
//!
//! Notation: hexadecimal, `aa*16` for repeated bytes, `'hay'` for ASCII.

mod admin;
mod backup;
mod caches;
mod copies;
mod data;
mod details;
mod directory;
mod forward;
mod inspection;
mod large;
mod maintenance;
mod membership;
mod plan;
mod previous;
mod reports;
mod requests;
mod rows;
mod shared;
mod sites;
mod splitting;
mod storage;

use core::assert_matches;
use core::net::SocketAddr;

use bytes::Bytes;

use super::read;
use crate::codec::{Encode, encode_whole};
use crate::ids::*;
use crate::message::admin::{AdminReply, AdminRequest, ClusterEvent, EventRecord, ReplicaReport, SlotRange};
use crate::message::backup::BackupReply;
use crate::message::broadcast::{BroadcastMessage, Entries, Entry, EntryKind};
use crate::message::client::*;
use crate::message::directory::*;
use crate::message::election::{
    GroupHeartbeat, Heartbeat, HeartbeatAck, HeartbeatBody, LeaderCheck, ReadVote,
};
use crate::message::gateways::{GatewayReport, PrimaryChoice};
use crate::message::health::{Checkup, Concern, Echo, Finding, Fitness, Probe, Signs, Term, Vitals};
use crate::message::large::LargeReply;
use crate::message::memory::{MemoryReport, PartitionSize};
use crate::message::snapshot::Part;
use crate::message::{ClientMessage, ForwardToken, PeerMessage, ServerMessage, SnapshotId};
use crate::slot::even_partitions;
use admin::{REPORT, STATUS, events, report, status};
pub(super) use directory::full_map;
use directory::{MAP, directories, info, map};

pub(super) const GROUP: GroupId = GroupId(5);
const LEADER_CHECK: LeaderCheck =
    LeaderCheck { group: GROUP, view: VIEW, n: 300, nonce: 0x0102_0304_0506_0708 };
const VIEW: ViewId = ViewId(2);
const SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(0x1fff) };
const A: NodeId = NodeId([0xaa; 16]);
const B: NodeId = NodeId([0xbb; 16]);
const CLUSTER: ClusterId = ClusterId([0xcc; 16]);
/// Encodes as `412c 07 aa*16`.
const BALLOT: Ballot = Ballot { n: 300, priority: 7, node: A };
/// Encodes as `01 00 bb*16`.
const OLD: Ballot = Ballot { n: 1, priority: 0, node: B };
/// Encodes as `43e8 d1*16 c1*8`.
pub(super) const SNAPSHOT: SnapshotId = SnapshotId {
    index: LogIndex(1000),
    digest: u128::from_be_bytes([0xd1; 16]),
    chain: u64::from_be_bytes([0xc1; 8]),
};
const CHAIN: u64 = u64::from_be_bytes([0xc4; 8]);
const NONCE: u64 = 0x0102_0304_0506_0708;
/// Encodes as `05 40c8`.
const SESSION: SessionId = SessionId { group: GROUP, index: LogIndex(200) };
/// Encodes as `05 09`.
const VERSION: Version = Version { group: GROUP, index: LogIndex(9) };

fn text(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Encodes as `01 'v' 05 09`.
fn versioned() -> Versioned {
    Versioned { value: text("v"), version: VERSION }
}

fn unhex(notation: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for token in notation.split_whitespace() {
        if let Some(ascii) = token.strip_prefix('\'') {
            out.extend(ascii.strip_suffix('\'').unwrap().bytes());
            continue;
        }
        let (digits, times) = token.split_once('*').unwrap_or((token, "1"));
        for _ in 0..times.parse::<usize>().unwrap() {
            out.extend(
                (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()),
            );
        }
    }
    out
}

fn check<T>(samples: &[(T, &str)])
where
    T: Encode + crate::codec::Decode + PartialEq + core::fmt::Debug,
{
    for (value, notation) in samples {
        let bytes = unhex(notation);
        assert_eq!(encode_whole(value)[..], bytes, "{value:?}");
        assert_eq!(read::<T>(&Bytes::from(bytes)).as_ref(), Ok(value));
        super::assert_round_trip(value);
    }
}

/// Asserts that the samples cover the tags 1 to `last` at byte `at`, and that the next tag is invalid.
fn has_all_kinds<T>(samples: &[(T, &str)], at: usize, last: u8)
where
    T: crate::codec::Decode + PartialEq + core::fmt::Debug,
{
    has_all_kinds_but(samples, at, last, &[]);
}

/// Like [`has_all_kinds`], for an enum whose `retired` tags must not be used again.
fn has_all_kinds_but<T>(samples: &[(T, &str)], at: usize, last: u8, retired: &[u8])
where
    T: crate::codec::Decode + PartialEq + core::fmt::Debug,
{
    let bytes: Vec<_> = samples.iter().map(|(_, notation)| unhex(notation)).collect();
    for tag in 1..=last {
        assert_eq!(
            bytes.iter().any(|bytes| bytes[at] == tag),
            !retired.contains(&tag),
            "a sample of kind {tag}"
        );
    }
    let mut next = bytes[0].clone();
    next[at] = last + 1;
    assert_matches!(read::<T>(&Bytes::from(next)), Err(crate::codec::DecodeError::Invalid(_)));
}

pub(super) fn accept(entries: Vec<Entry>) -> PeerMessage {
    let message = BroadcastMessage::Accept {
        ballot: BALLOT,
        first: LogIndex(100),
        chain: CHAIN,
        entries: Entries::from_iter(entries),
        decided: LogIndex(99),
    };
    PeerMessage::Broadcast { group: GROUP, view: VIEW, message }
}

fn entries() -> Entries {
    Entries::from_iter([
        Entry { kind: EntryKind::Command, body: text("hay") },
        Entry { kind: EntryKind::StopSign, body: text("0123456789") },
    ])
}

fn broadcasts() -> Vec<(BroadcastMessage, &'static str)> {
    use BroadcastMessage::*;
    let (ballot, accepted_round, chain) = (BALLOT, OLD, CHAIN);
    let (decided, len) = (LogIndex(9), LogIndex(100));
    vec![
        (Prepare { ballot, decided, accepted_round, len }, "01 412c 07 aa*16 09 01 00 bb*16 4064"),
        (Promise { ballot, accepted_round, len, decided }, "02 412c 07 aa*16 01 00 bb*16 4064 09"),
        (Pull { ballot, from: len }, "03 412c 07 aa*16 4064"),
        (
            PullReply { ballot, from: len, snapshot: None, chain, entries: entries() },
            "04 412c 07 aa*16 4064 00 c4*8 02 19 'hay' 4052 '0123456789'",
        ),
        (
            PullReply { ballot, from: len, snapshot: Some(SNAPSHOT), chain, entries: Entries::default() },
            "04 412c 07 aa*16 4064 01 43e8 d1*16 c1*8 c4*8 00",
        ),
        (
            Sync {
                ballot,
                from: LogIndex(1000),
                end: LogIndex(1002),
                snapshot: Some(SNAPSHOT),
                first: LogIndex(1000),
                chain,
                entries: entries(),
                decided,
            },
            "05 412c 07 aa*16 43e8 43ea 01 43e8 d1*16 c1*8 43e8 c4*8 09 02 19 'hay' 4052 '0123456789'",
        ),
        (
            Accept { ballot, first: len, chain, entries: entries(), decided },
            "06 412c 07 aa*16 4064 c4*8 09 02 19 'hay' 4052 '0123456789'",
        ),
        (Accepted { ballot, len, missing: None, credit: 1 << 20 }, "07 412c 07 aa*16 4064 00 80100000"),
        (Accepted { ballot, len, missing: Some(len), credit: 0 }, "07 412c 07 aa*16 4064 01 4064 00"),
        (Nack { promised: BALLOT }, "08 412c 07 aa*16"),
        (Decided { ballot, decided }, "09 412c 07 aa*16 09"),
    ]
}

fn heartbeats() -> Vec<(GroupHeartbeat, &'static str)> {
    let ack = HeartbeatAck {
        nonce: NONCE,
        promised: BALLOT,
        accepted_round: BALLOT,
        len: LogIndex(100),
        decided: LogIndex(99),
        leader: BALLOT,
        quorum_connected: true,
        happy: true,
        grants_lease: false,
        is_disk_slow: false,
    };
    let of = |body| GroupHeartbeat { group: GROUP, view: VIEW, body };
    let ask = Heartbeat { nonce: NONCE, ballot: BALLOT, len: LogIndex(100), decided: LogIndex(99), lease: 0 };
    vec![
        (of(HeartbeatBody::Ask(ask)), "05 02 01 0102030405060708 412c 07 aa*16 4064 4063"),
        (
            of(HeartbeatBody::Ask(Heartbeat { lease: 300, ..ask })),
            "05 02 05 0102030405060708 412c 07 aa*16 4064 4063 012c",
        ),
        (
            of(HeartbeatBody::Answer(HeartbeatAck { grants_lease: true, ..ack })),
            "05 02 7e 0102030405060708 412c 07 aa*16 4064 4063",
        ),
        (of(HeartbeatBody::ReleaseLease { ballot: BALLOT }), "05 02 07 412c 07 aa*16"),
        (
            of(HeartbeatBody::Answer(HeartbeatAck { is_disk_slow: true, ..ack })),
            "05 02 be 0102030405060708 412c 07 aa*16 4064 4063",
        ),
        (of(HeartbeatBody::Answer(ack)), "05 02 3e 0102030405060708 412c 07 aa*16 4064 4063"),
        (
            of(HeartbeatBody::Answer(HeartbeatAck { accepted_round: OLD, happy: false, ..ack })),
            "05 02 26 0102030405060708 412c 07 aa*16 01 00 bb*16 4064 4063",
        ),
        (
            of(HeartbeatBody::Answer(HeartbeatAck { leader: OLD, quorum_connected: false, ..ack })),
            "05 02 1a 0102030405060708 412c 07 aa*16 01 00 bb*16 4064 4063",
        ),
        (of(HeartbeatBody::HandOver { ballot: BALLOT }), "05 02 03 412c 07 aa*16"),
    ]
}

fn commands() -> Vec<(Command, &'static str)> {
    let write = |write| Command::Write { session: SESSION, seq: 70, ack_below: 6, write };
    let (key, value) = (text("key"), text("v"));
    let cas = |expect| write(Write::Cas { key: text("key"), expect, value: text("v") });
    vec![
        (Command::OpenSession, "01"),
        (write(Write::Put { key: key.clone(), value }), "02 05 40c8 4046 06 01 03 'key' 01 'v'"),
        (write(Write::Delete { key: key.clone() }), "02 05 40c8 4046 06 02 03 'key'"),
        (cas(Expect::Absent), "02 05 40c8 4046 06 03 03 'key' 01 01 'v'"),
        (cas(Expect::Value(text("old"))), "02 05 40c8 4046 06 03 03 'key' 02 03 'old' 01 'v'"),
        (cas(Expect::Version(VERSION)), "02 05 40c8 4046 06 03 03 'key' 03 05 09 01 'v'"),
        (Command::Resolve { session: SESSION, seq: 70, key }, "03 05 40c8 4046 03 'key'"),
        (Command::ExpireSessions { sessions: vec![SESSION, SESSION] }, "04 02 05 40c8 05 40c8"),
        (Command::CloseSession { session: SESSION, ack_below: 71 }, "05 05 40c8 4047"),
    ]
}

fn requests() -> Vec<(ClientMessage, &'static str)> {
    let request =
        |body| ClientMessage::Request(Request { id: 77, group: GROUP, history: HistoryId(0), body });
    let order = |(request, bytes)| (ClientMessage::Admin { id: 77, request }, format!("03 404d {bytes}"));
    vec![
        (
            request(RequestBody::Command(RequestBody::command(&Command::OpenSession))),
            "01 404d 05 00 01 01 01",
        ),
        (request(RequestBody::Get { key: text("key"), stale: true }), "01 404d 05 00 02 03 'key' 01"),
        (
            request(RequestBody::Scan { slots: SLOTS, after: None, limit: 65_536 }),
            "01 404d 05 00 03 0000 1fff 00 80010000",
        ),
        (
            request(RequestBody::Scan { slots: SLOTS, after: Some(text("key")), limit: 1 }),
            "01 404d 05 00 03 0000 1fff 01 03 'key' 01",
        ),
        (ClientMessage::MapRequest { id: 77, held: Epoch(0) }, "02 404d 00"),
        (ClientMessage::Admin { id: 77, request: AdminRequest::Status }, "03 404d 01"),
        (ClientMessage::Admin { id: 77, request: AdminRequest::AbandonOldData }, "03 404d 02"),
        (ClientMessage::Admin { id: 77, request: AdminRequest::Events { from: 200 } }, "03 404d 03 40c8"),
    ]
    .into_iter()
    .chain(borrowed(plan::requests().into_iter().map(order).chain(inspection::clients()).collect()))
    .collect()
}

fn outcomes() -> Vec<(Outcome, &'static str)> {
    let at = LogIndex(200);
    let pair = Pair { key: text("key"), value: text("v"), version: VERSION };
    let applied = |effect| Outcome::Applied { at: VERSION, effect };
    vec![
        (Outcome::Opened { session: SESSION }, "01 05 40c8"),
        (applied(Effect::Written), "02 05 09 01"),
        (applied(Effect::Deleted { previous: None }), "02 05 09 02 00"),
        (applied(Effect::Deleted { previous: Some(VERSION) }), "02 05 09 02 01 05 09"),
        (applied(Effect::Mismatch { actual: Some(versioned()) }), "02 05 09 03 01 01 'v' 05 09"),
        (Outcome::Read { at, found: Some(versioned()) }, "03 40c8 01 01 'v' 05 09"),
        (Outcome::Page { at, pairs: vec![pair], more: true }, "04 40c8 01 03 'key' 01 'v' 05 09 01"),
        (Outcome::Stale { view: VIEW, at, age_ms: 15, found: None }, "05 02 40c8 0f 00"),
        (Outcome::NeverApplies, "06"),
        (Outcome::SessionExpired, "07"),
        (Outcome::Refused(Refusal::NotLeader), "08 01"),
        (Outcome::Refused(Refusal::WrongGroup { slot: Slot(12_182), epoch: Epoch(2) }), "08 02 2f96 02"),
        (Outcome::Refused(Refusal::Overloaded), "08 03"),
        (Outcome::Refused(Refusal::Full), "08 04"),
        (Outcome::Refused(Refusal::TooLarge { limit: 1 << 20 }), "08 05 80100000"),
        (Outcome::Refused(Refusal::OutOfWindow), "08 06"),
        (Outcome::Refused(Refusal::NotReady), "08 07"),
        (Outcome::Refused(Refusal::Forbidden), "08 08"),
        (Outcome::Refused(Refusal::HistoryForked { history: HistoryId(1) }), "08 09 01"),
        (Outcome::Refused(Refusal::Malformed), "08 0a"),
        (Outcome::Refused(Refusal::TooFewReplicas { answer: 2, needed: 3 }), "08 0b 02 03"),
        (Outcome::Refused(Refusal::UnknownOption(9)), "08 10 09"),
    ]
}

fn servers() -> Vec<(ServerMessage, String)> {
    let hint = |leader| Some(RouteHint { epoch: Epoch(2), group: GROUP, leader });
    let outcome = || Outcome::Refused(Refusal::NotLeader);
    let reply = |hint| ServerMessage::Reply(Reply { id: 77, hint, outcome: outcome() });
    let admin = |reply| ServerMessage::Admin { id: 77, reply };
    let (events, bytes) = events();
    let record = |event| EventRecord { number: 77, age_ms: 1000, event };
    let happened = AdminReply::Events(events.into_iter().map(record).collect());
    vec![
        (reply(None), "01 404d 00 08 01".to_owned()),
        (reply(hint(None)), "01 404d 01 02 05 00 08 01".to_owned()),
        (reply(hint(Some(B))), "01 404d 01 02 05 01 bb*16 08 01".to_owned()),
        (ServerMessage::TakesVotes(true), "05 01".to_owned()),
        (ServerMessage::Level(crate::level::Level::OLDEST), "09 09".to_owned()),
        (ServerMessage::Map { id: 77, map: None }, "02 404d 00".to_owned()),
        (ServerMessage::Map { id: 77, map: Some(map()) }, format!("02 404d 01 {MAP}")),
        (admin(AdminReply::Status(Box::new(status()))), format!("03 404d 01 {STATUS}")),
        (admin(AdminReply::Done("ok".to_owned())), "03 404d 02 02 'ok'".to_owned()),
        (admin(AdminReply::Refused("no".to_owned())), "03 404d 03 02 'no'".to_owned()),
        (admin(happened), format!("03 404d 04 14 {bytes}")),
    ]
    .into_iter()
    .chain(plan::replies().into_iter().map(|(reply, bytes)| (admin(reply), format!("03 404d {bytes}"))))
    .chain(inspection::servers())
    .collect()
}

fn peers() -> Vec<(PeerMessage, String)> {
    let token = ForwardToken(0x3132_3334_3536_3738);
    let request = Request {
        id: 77,
        group: GROUP,
        history: HistoryId(0),
        body: RequestBody::Get { key: text("key"), stale: false },
    };
    let reply = Reply { id: 77, hint: None, outcome: Outcome::NeverApplies };
    let (group, snapshot) = (GROUP, SNAPSHOT);
    let piece = |rest, bytes| PeerMessage::SnapshotPiece { group, snapshot, mark: 77, rest, bytes };
    let pull = |part| PeerMessage::SnapshotPull { group, snapshot, mark: 77, part, have: 9 };
    let after = Some(SessionId { group, index: LogIndex(9) });
    let records = |until| Part::Records { from: text("hay"), until };
    const VITALS: &str = "04 01 01 1e 01 02 03 04 05";
    let signs = Signs { loss_percent: 1, delay_ms: 2, broken_links: 3, paused_ms: 4, denied_permille: 5 };
    let vitals = Vitals {
        fitness: Fitness::Impaired,
        finding: Some(Finding { concern: Concern::Loss, amount: 30 }),
        signs,
    };
    let mut peers = vec![
        (PeerMessage::Heartbeats(vec![]), "02 00".to_owned()),
        (PeerMessage::CheckLeader(vec![LEADER_CHECK]), "1d 01 05 02 412c 0102030405060708".to_owned()),
        (PeerMessage::LeaderConfirmed(vec![LEADER_CHECK]), "1e 01 05 02 412c 0102030405060708".to_owned()),
        (pull(Part::Contents), "03 05 43e8 d1*16 c1*8 404d 01 09".to_owned()),
        (pull(Part::Sessions { after, skip: 3 }), "03 05 43e8 d1*16 c1*8 404d 02 01 05 09 03 09".to_owned()),
        (pull(records(Some(text("z")))), "03 05 43e8 d1*16 c1*8 404d 03 03 'hay' 01 01 'z' 09".to_owned()),
        (piece(None, text("hay")), "04 05 43e8 d1*16 c1*8 404d 00 03 'hay'".to_owned()),
        (
            piece(Some(records(None)), text("hay")),
            "04 05 43e8 d1*16 c1*8 404d 01 03 03 'hay' 00 03 'hay'".to_owned(),
        ),
        (PeerMessage::SnapshotShare { group, snapshot }, "0f 05 43e8 d1*16 c1*8".to_owned()),
        (PeerMessage::SnapshotGone { group, snapshot }, "10 05 43e8 d1*16 c1*8".to_owned()),
        (
            PeerMessage::VotedForward {
                token,
                vote: ReadVote { view: ViewId(2), n: 3 },
                request: request.clone(),
            },
            "24 3132333435363738 02 03 404d 05 00 02 03 'key' 00".to_owned(),
        ),
        (PeerMessage::Forward { token, request }, "06 3132333435363738 404d 05 00 02 03 'key' 00".to_owned()),
        (PeerMessage::Forwarded { token, reply }, "07 3132333435363738 404d 00 06".to_owned()),
        (
            PeerMessage::Gateway(GatewayReport {
                is_serving: true,
                grace_ms: 5,
                hears_primary: false,
                operations: 9,
                partitions: 2,
                choice: Some(PrimaryChoice { term: 3, node: NodeId([7; 16]) }),
            }),
            format!("1f 01 05 09 02 01 03 {} 00", "07".repeat(16)),
        ),
        (PeerMessage::Misaddressed { addr: ([10, 0, 0, 1], 7400).into() }, "19 04 0a000001 1ce8".to_owned()),
        (PeerMessage::Stopping { exiting: true }, "12 01".to_owned()),
        (
            PeerMessage::Memory(MemoryReport {
                limit: 77,
                withheld: 0,
                unshared: vec![PartitionSize { group: GroupId(2), bytes: 9 }],
            }),
            "11 404d 01 02 09".to_owned(),
        ),
        (
            PeerMessage::Memory(MemoryReport::new(77, 9, [].into_iter())),
            "11 404d 01 c0000000ffffffff 09".to_owned(),
        ),
        (
            PeerMessage::Probe(Box::new(Probe {
                sequence: 9,
                sent_us: 77,
                unix_ms: Some(8),
                echo: Some(Echo {
                    sent_us: 1,
                    held_us: 2,
                    loss_percent: 3,
                    lacks_checkups: true,
                    usual_us: 4,
                }),
                vitals,
            })),
            format!("25 09 404d 01 08 01 01 02 03 01 04 {VITALS}"),
        ),
        (
            PeerMessage::Checkup(Box::new(Checkup {
                sequence: Some(9),
                vitals,
                findings: vec![Finding { concern: Concern::Lag, amount: 6 }],
                terms: vec![Term { concern: Concern::Users, value: 7 }],
            })),
            format!("26 01 09 {VITALS} 01 0b 06 01 12 0000000000000007"),
        ),
        (PeerMessage::ReportPull { mark: 77 }, "0a 404d".to_owned()),
    ];
    let wrap = |message| PeerMessage::Broadcast { group: GROUP, view: VIEW, message };
    peers.extend(
        broadcasts().into_iter().map(|(message, bytes)| (wrap(message), format!("01 05 02 {bytes}"))),
    );
    peers.extend(
        directories()
            .into_iter()
            .map(|(message, bytes)| (PeerMessage::Directory(message), format!("05 {bytes}"))),
    );
    let (beats, bytes): (Vec<_>, Vec<_>) = heartbeats().into_iter().unzip();
    let count = beats.len();
    peers.push((PeerMessage::Heartbeats(beats), format!("02 {count:02x} {}", bytes.join(" "))));
    peers.extend(membership::peers());
    peers.extend(maintenance::peers());
    peers.extend(inspection::peers());
    let view = |(message, bytes)| (PeerMessage::View(message), format!("0c {bytes}"));
    peers.extend(plan::views().into_iter().map(view));
    let order = |(request, bytes)| (PeerMessage::Order { mark: 77, request }, format!("0d 404d {bytes}"));
    peers.extend(plan::requests().into_iter().map(order));
    let ordered = |(reply, bytes)| (PeerMessage::Ordered { mark: 77, reply }, format!("0e 404d {bytes}"));
    peers.extend(plan::replies().into_iter().map(ordered));
    peers
}

fn borrowed<T>(samples: Vec<(T, String)>) -> Vec<(T, &'static str)> {
    samples.into_iter().map(|(value, bytes)| (value, &*bytes.leak())).collect()
}

fn all_peers() -> Vec<(PeerMessage, String)> {
    [
        peers(),
        copies::peers(),
        shared::peers(),
        details::peers(),
        caches::peers(),
        sites::peers(),
        reports::peers(),
        vec![(PeerMessage::StampAge { group: GroupId(2), stamp: 1000, age: 9 }, "31 02 43e8 09".to_owned())],
    ]
    .concat()
}

/// The bytes of all samples that are whole messages, commands or stored values.
pub(super) fn all_bytes() -> Vec<Bytes> {
    let outcomes = outcomes().into_iter().map(|(_, bytes)| unhex(&format!("01 404d 00 {bytes}")));
    let commands = commands().into_iter().map(|(_, bytes)| unhex(bytes));
    let requests = requests().into_iter().map(|(_, bytes)| unhex(bytes));
    let servers = servers().into_iter().map(|(_, bytes)| unhex(&bytes));
    let peers = all_peers().into_iter().map(|(_, bytes)| unhex(&bytes));
    let rest = maintenance::clients().into_iter().map(|(_, bytes)| unhex(&bytes)).chain(storage::all_bytes());
    outcomes
        .chain(commands)
        .chain(requests)
        .chain(servers)
        .chain(peers)
        .chain(rest)
        .chain(data::all_bytes())
        .map(Bytes::from)
        .collect()
}

#[test]
fn consensus_messages_match_golden_bytes() {
    check(&broadcasts());
    has_all_kinds(&broadcasts(), 0, 9);
}

#[test]
fn heartbeats_match_golden_bytes() {
    check(&heartbeats());
}

#[test]
fn steady_state_heartbeats_take_at_most_40_bytes() {
    for (heartbeat, _) in &heartbeats()[..2] {
        assert!(heartbeat.encoded_len() <= 40, "{}", heartbeat.encoded_len());
    }
}

#[test]
fn heartbeat_with_unknown_flags_is_rejected() {
    let (_, notation) = heartbeats()[1];
    for flag in [0x40, 0x80] {
        let mut bytes = unhex(notation);
        bytes[2] |= flag;
        assert_eq!(
            read::<GroupHeartbeat>(&Bytes::from(bytes)),
            Err(crate::codec::DecodeError::Invalid("HeartbeatBody"))
        );
    }
}

#[test]
fn directory_messages_match_golden_bytes() {
    let samples = borrowed(directories());
    check(&samples);
    has_all_kinds(&samples, 0, 10);
}

#[test]
fn commands_match_golden_bytes() {
    check(&commands());
    has_all_kinds(&commands(), 0, 5);
    has_all_kinds(&commands()[1..4], 7, 3);
    has_all_kinds(&commands()[3..6], 12, 3);
}

#[test]
fn requests_match_golden_bytes() {
    check(&requests());
    check(&borrowed(shared::clients()));
    check(&details::clients());
    has_all_kinds(
        &[requests(), borrowed(maintenance::clients()), borrowed(shared::clients()), details::clients()]
            .concat(),
        0,
        11,
    );
    has_all_kinds(&requests()[..4], 5, 3);
}

#[test]
fn outcomes_match_golden_bytes() {
    check(&outcomes());
    let later = vec![
        (BackupReply::Done.into(), "0b 01"),
        (Outcome::Held, "0c"),
        (Outcome::Abandoned, "0d"),
        (LargeReply::Done.into(), "0e 07"),
    ];
    check(&later);
    has_all_kinds(&[outcomes(), data::outcomes(), later].concat(), 0, 14);
}

#[test]
fn outcomes_with_reasons_match_golden_bytes() {
    use crate::message::client::Decline;
    use crate::message::data::Response;
    let samples = [
        (Outcome::Refused(Refusal::Collection), "08 0c"),
        (Outcome::Refused(Refusal::RestoreEnded), "08 0d"),
        (Outcome::Refused(Refusal::Declined(Decline::Guard)), "08 0e 03"),
        (Outcome::Refused(crate::grant::Denial::Session.into()), "08 0f 05"),
        (Response::Tracker(3).into(), "0a 12 03"),
        (Response::Progress(true).into(), "0a 13 01"),
        (Response::Ended.into(), "0a 15"),
    ];
    let refusals = samples[..4].iter().cloned();
    has_all_kinds(&Vec::from_iter(outcomes().into_iter().skip(10).chain(refusals)), 1, 16);
    check(&samples);
    check(&[(Outcome::from(Response::Held(LogIndex(9))), "0a 14 09")]);
}

#[test]
fn server_messages_match_golden_bytes() {
    let samples = borrowed(servers());
    check(&samples);
    has_all_kinds(&samples, 0, 4);
}

#[test]
fn peer_messages_match_golden_bytes() {
    let samples = borrowed(all_peers());
    check(&samples);
    has_all_kinds_but(&samples, 0, 49, &[11, 28, 34, 35, 44]);
}
