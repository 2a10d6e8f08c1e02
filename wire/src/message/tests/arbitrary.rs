//! Proptest strategies for every message type.

mod maintenance;
mod membership;
mod plan;
pub(super) mod storage;

use core::net::SocketAddr;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use crate::codec::VARINT_MAX;
use crate::ids::*;
use crate::message::admin::{
    AdminReply, AdminRequest, ClusterEvent, EventRecord, GroupStatus, NodeStatus, ReplicaReport,
    ReplicaStatus, SlotRange, Status,
};
use crate::message::broadcast::{BroadcastMessage, Entries, Entry, EntryKind};
use crate::message::client::*;
use crate::message::directory::*;
use crate::message::election::{
    GroupHeartbeat, Heartbeat, HeartbeatAck, HeartbeatBody, LEASE_MAX, LeaderCheck,
};
use crate::message::gateways::{GatewayReport, PrimaryChoice};
use crate::message::memory::{MemoryReport, PartitionSize};
use crate::message::report;
use crate::message::snapshot::Part;
use crate::message::{COUNTER_LIMIT, ClientMessage, ForwardToken, PeerMessage, ServerMessage, SnapshotId};
use crate::slot::{SLOTS, even_partitions};

/// Numbers of every varint length, including the boundary values.
fn up_to(most: u64) -> BoxedStrategy<u64> {
    let ends: Vec<u64> = [0, 0x3f, 0x40, 0x3fff, 0x4000, 0x3fff_ffff, 0x4000_0000, most]
        .into_iter()
        .filter(|end| *end <= most)
        .collect();
    prop_oneof![3 => 0..64_u64, 2 => 0..=most.min(1 << 20), 1 => 0..=most, 1 => select(ends)].boxed()
}

fn counter() -> BoxedStrategy<u64> {
    up_to(COUNTER_LIMIT)
}

fn amount() -> BoxedStrategy<u64> {
    up_to(VARINT_MAX)
}

fn amount32() -> impl Strategy<Value = u32> {
    up_to(u64::from(u32::MAX)).prop_map(|value| value as u32)
}

fn node() -> impl Strategy<Value = NodeId> {
    any::<[u8; 16]>().prop_map(NodeId)
}

fn cluster() -> impl Strategy<Value = ClusterId> {
    any::<[u8; 16]>().prop_map(ClusterId)
}

fn group() -> impl Strategy<Value = GroupId> {
    amount32().prop_map(GroupId)
}

fn view() -> impl Strategy<Value = ViewId> {
    amount32().prop_map(ViewId)
}

fn epoch() -> impl Strategy<Value = Epoch> {
    counter().prop_map(Epoch)
}

fn history() -> impl Strategy<Value = HistoryId> {
    counter().prop_map(HistoryId)
}

fn index() -> impl Strategy<Value = LogIndex> {
    counter().prop_map(LogIndex)
}

fn slot() -> impl Strategy<Value = Slot> {
    (0..SLOTS).prop_map(Slot)
}

fn ballot() -> BoxedStrategy<Ballot> {
    let any_ballot =
        (counter(), amount32(), node()).prop_map(|(n, priority, node)| Ballot { n, priority, node });
    prop_oneof![1 => Just(Ballot::default()), 9 => any_ballot].boxed()
}

fn session() -> impl Strategy<Value = SessionId> {
    (group(), index()).prop_map(|(group, index)| SessionId { group, index })
}

fn version() -> impl Strategy<Value = Version> {
    (group(), index()).prop_map(|(group, index)| Version { group, index })
}

fn snapshot() -> impl Strategy<Value = SnapshotId> {
    (index(), any::<u128>(), any::<u64>()).prop_map(|(index, digest, chain)| SnapshotId {
        index,
        digest,
        chain,
    })
}

fn bytes(most: usize) -> BoxedStrategy<Bytes> {
    prop_oneof![8 => vec(any::<u8>(), 0..=most.min(80)), 1 => vec(any::<u8>(), 0..=most.min(9000))]
        .prop_map(Bytes::from)
        .boxed()
}

fn key() -> BoxedStrategy<Bytes> {
    bytes(KEY_LIMIT)
}

fn value() -> BoxedStrategy<Bytes> {
    bytes(VALUE_LIMIT)
}

fn text() -> impl Strategy<Value = String> {
    vec(any::<char>(), 0..16).prop_map(String::from_iter)
}

/// Arbitrary addresses. The IPv6 flow label and scope are zero, because the encoding omits them.
fn addr() -> impl Strategy<Value = SocketAddr> {
    prop_oneof![
        any::<([u8; 4], u16)>().prop_map(SocketAddr::from),
        any::<([u8; 16], u16)>().prop_map(SocketAddr::from),
    ]
}

fn entry() -> impl Strategy<Value = Entry> {
    (select(vec![EntryKind::Command, EntryKind::StopSign]), bytes(9000))
        .prop_map(|(kind, body)| Entry { kind, body })
}

fn entries() -> BoxedStrategy<Entries> {
    vec(entry(), 0..6).prop_map(Entries::from_iter).boxed()
}

fn broadcast() -> BoxedStrategy<BroadcastMessage> {
    use BroadcastMessage::*;
    prop_oneof![
        (ballot(), index(), ballot(), index()).prop_map(|(ballot, decided, accepted_round, len)| Prepare {
            ballot,
            decided,
            accepted_round,
            len
        }),
        (ballot(), index(), ballot(), index()).prop_map(|(ballot, decided, accepted_round, len)| Promise {
            ballot,
            accepted_round,
            len,
            decided
        }),
        (ballot(), index()).prop_map(|(ballot, from)| Pull { ballot, from }),
        (ballot(), index(), option::of(snapshot()), any::<u64>(), entries()).prop_map(
            |(ballot, from, snapshot, chain, entries)| PullReply { ballot, from, snapshot, chain, entries }
        ),
        (ballot(), index(), index(), option::of(snapshot()), index(), any::<u64>(), entries(), index())
            .prop_map(|(ballot, from, end, snapshot, first, chain, entries, decided)| Sync {
                ballot,
                from,
                end,
                snapshot,
                first,
                chain,
                entries,
                decided
            }),
        (ballot(), index(), any::<u64>(), entries(), index()).prop_map(
            |(ballot, first, chain, entries, decided)| Accept { ballot, first, chain, entries, decided }
        ),
        (ballot(), index(), option::of(index()), amount())
            .prop_map(|(ballot, len, missing, credit)| Accepted { ballot, len, missing, credit }),
        ballot().prop_map(|promised| Nack { promised }),
        (ballot(), index()).prop_map(|(ballot, decided)| Decided { ballot, decided }),
    ]
    .boxed()
}

/// Heartbeat replies whose three ballots are often equal.
fn heartbeat_ack() -> impl Strategy<Value = HeartbeatAck> {
    (any::<u64>(), [ballot(), ballot(), ballot()], any::<[bool; 6]>(), index(), index()).prop_map(
        |(
            nonce,
            [promised, round, leader],
            [same_round, same_leader, quorum_connected, happy, grants_lease, is_disk_slow],
            len,
            decided,
        )| {
            HeartbeatAck {
                nonce,
                promised,
                accepted_round: if same_round { promised } else { round },
                len,
                decided,
                leader: if same_leader { promised } else { leader },
                quorum_connected,
                happy,
                grants_lease,
                is_disk_slow,
            }
        },
    )
}

pub(super) fn group_heartbeat() -> BoxedStrategy<GroupHeartbeat> {
    let body = prop_oneof![
        (any::<u64>(), ballot(), index(), index(), 0..=LEASE_MAX).prop_map(
            |(nonce, ballot, len, decided, lease)| {
                HeartbeatBody::Ask(Heartbeat { nonce, ballot, len, decided, lease })
            }
        ),
        heartbeat_ack().prop_map(HeartbeatBody::Answer),
        ballot().prop_map(|ballot| HeartbeatBody::HandOver { ballot }),
        ballot().prop_map(|ballot| HeartbeatBody::ReleaseLease { ballot }),
    ];
    (group(), view(), body).prop_map(|(group, view, body)| GroupHeartbeat { group, view, body }).boxed()
}

fn info() -> impl Strategy<Value = NodeInfo> {
    (node(), text(), addr(), text(), text()).prop_map(|(node, name, addr, zone, host)| NodeInfo {
        node,
        name,
        addr,
        zone,
        host,
    })
}

fn list_id() -> impl Strategy<Value = ListId> {
    any::<u64>().prop_map(ListId)
}

fn bootstrap_proposal() -> BoxedStrategy<BootstrapProposal> {
    (node(), cluster(), 1..=GROUPS_LIMIT as u32, 1..=REPLICAS_LIMIT as u32, vec(info(), 0..5))
        .prop_map(|(proposer, cluster, partitions, degree, founders)| BootstrapProposal {
            proposer,
            cluster,
            partitions,
            degree,
            founders,
        })
        .boxed()
}

fn standing() -> impl Strategy<Value = Standing> {
    select(vec![Standing::Founding, Standing::Member, Standing::Standby])
}

fn node_state() -> impl Strategy<Value = NodeState> {
    use NodeState::*;
    select(vec![Joining, Up, Suspect, Down, Draining, Gone])
}

fn proposal_status() -> impl Strategy<Value = ProposalStatus> {
    use ProposalStatus::*;
    select(vec![Founded, Granted, Counting, Dead, Unknown])
}

/// Valid partition maps with evenly divided slots.
fn map() -> BoxedStrategy<PartitionMap> {
    let record = || (info(), node_state()).prop_map(|(info, state)| NodeRecord { info, state });
    let degree = 1..=REPLICAS_LIMIT as u32;
    (cluster(), history(), epoch(), degree, vec(record(), 1..6), 1..40_u32, view(), plan::settings())
        .prop_map(|(cluster, history, epoch, degree, mut nodes, count, view, settings)| {
            for (number, record) in nodes.iter_mut().enumerate() {
                record.info.node.0[0] = number as u8;
            }
            let replicas: Vec<_> = nodes.iter().map(|record| record.info.node).collect();
            let directory = GroupView { view, replicas: replicas.clone() };
            let partitions = (1..)
                .zip(even_partitions(count))
                .map(|(group, (first, last))| {
                    let mut replicas = replicas.clone();
                    replicas.rotate_left(group as usize % nodes.len());
                    Partition { group: GroupId(group), history, view, first, last, replicas }
                })
                .collect();
            PartitionMap { cluster, history, epoch, degree, settings, directory, nodes, partitions }
        })
        .boxed()
}

fn directory() -> BoxedStrategy<DirectoryMessage> {
    use DirectoryMessage::*;
    prop_oneof![
        (info(), standing(), option::of(cluster()), (any::<u64>(), 1..=1024u32, 1..=9u32), vec(node(), 0..5))
            .prop_map(|(info, standing, cluster, (founders_hash, partitions, degree), succeeds)| Introduce {
                info,
                standing,
                cluster,
                founders_hash,
                partitions,
                degree,
                succeeds
            }),
        bootstrap_proposal().prop_map(Propose),
        list_id().prop_map(|list| Grant { list }),
        list_id().prop_map(|list| Refuse { list }),
        bootstrap_proposal().prop_map(Founded),
        (list_id(), node(), node()).prop_map(|(list, subject, proposer)| Query { list, subject, proposer }),
        (list_id(), node(), proposal_status(), option::of(bootstrap_proposal()))
            .prop_map(|(list, subject, status, founded)| Status { list, subject, status, founded }),
        epoch().prop_map(|held| MapPull { held }),
        map().prop_map(Map),
        (map(), vec(node(), 0..3), any::<u64>()).prop_map(|(map, removed, checksum)| {
            let PartitionMap { epoch, degree, settings, directory, nodes, partitions, .. } = map;
            MapDelta(self::MapDelta {
                epoch,
                degree,
                settings,
                directory,
                nodes,
                removed,
                partitions,
                checksum,
            })
        }),
    ]
    .boxed()
}

fn expect() -> impl Strategy<Value = Expect> {
    prop_oneof![Just(Expect::Absent), value().prop_map(Expect::Value), version().prop_map(Expect::Version)]
}

fn write() -> BoxedStrategy<Write> {
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| Write::Put { key, value }),
        key().prop_map(|key| Write::Delete { key }),
        (key(), expect(), value()).prop_map(|(key, expect, value)| Write::Cas { key, expect, value }),
    ]
    .boxed()
}

pub(super) fn command() -> BoxedStrategy<Command> {
    prop_oneof![
        1 => Just(Command::OpenSession),
        6 => (session(), counter(), counter(), write())
            .prop_map(|(session, seq, ack_below, write)| Command::Write { session, seq, ack_below, write }),
        2 => (session(), counter(), key()).prop_map(|(session, seq, key)| Command::Resolve { session, seq, key }),
        1 => vec(session(), 0..9).prop_map(|sessions| Command::ExpireSessions { sessions }),
        1 => (session(), counter()).prop_map(|(session, ack_below)| Command::CloseSession { session, ack_below }),
    ]
    .boxed()
}

pub(super) fn request() -> BoxedStrategy<Request> {
    let body = prop_oneof![
        3 => command().prop_map(|command| RequestBody::Command(RequestBody::command(&command))),
        1 => bytes(500).prop_map(RequestBody::Command),
        1 => (key(), any::<bool>()).prop_map(|(key, stale)| RequestBody::Get { key, stale }),
        1 => (slots(), option::of(key()), amount32())
            .prop_map(|(slots, after, limit)| RequestBody::Scan { slots, after, limit }),
    ];
    (amount(), group(), history(), body)
        .prop_map(|(id, group, history, body)| Request { id, group, history, body })
        .boxed()
}

fn versioned() -> BoxedStrategy<Versioned> {
    (value(), version()).prop_map(|(value, version)| Versioned { value, version }).boxed()
}

fn effect() -> impl Strategy<Value = Effect> {
    prop_oneof![
        Just(Effect::Written),
        option::of(version()).prop_map(|previous| Effect::Deleted { previous }),
        option::of(versioned()).prop_map(|actual| Effect::Mismatch { actual }),
    ]
}

fn refusal() -> impl Strategy<Value = Refusal> {
    prop_oneof![
        6 => select(vec![
            Refusal::NotLeader,
            Refusal::Overloaded,
            Refusal::Full,
            Refusal::OutOfWindow,
            Refusal::NotReady,
            Refusal::Forbidden,
            Refusal::Malformed,
            Refusal::Collection,
            Refusal::RestoreEnded,
            Refusal::Declined(Decline::Unacked),
        ]),
        1 => (slot(), epoch()).prop_map(|(slot, epoch)| Refusal::WrongGroup { slot, epoch }),
        1 => amount().prop_map(|limit| Refusal::TooLarge { limit }),
        1 => history().prop_map(|history| Refusal::HistoryForked { history }),
        1 => (amount32(), amount32())
            .prop_map(|(answer, needed)| Refusal::TooFewReplicas { answer, needed }),
    ]
}

fn pair() -> impl Strategy<Value = Pair> {
    (key(), value(), version()).prop_map(|(key, value, version)| Pair { key, value, version })
}

fn outcome() -> BoxedStrategy<Outcome> {
    prop_oneof![
        session().prop_map(|session| Outcome::Opened { session }),
        (version(), effect()).prop_map(|(at, effect)| Outcome::Applied { at, effect }),
        (index(), option::of(versioned())).prop_map(|(at, found)| Outcome::Read { at, found }),
        (index(), vec(pair(), 0..5), any::<bool>()).prop_map(|(at, pairs, more)| Outcome::Page {
            at,
            pairs,
            more
        }),
        (view(), index(), amount(), option::of(versioned()))
            .prop_map(|(view, at, age_ms, found)| Outcome::Stale { view, at, age_ms, found }),
        Just(Outcome::NeverApplies),
        Just(Outcome::SessionExpired),
        refusal().prop_map(Outcome::Refused),
    ]
    .boxed()
}

pub(super) fn reply() -> BoxedStrategy<Reply> {
    let hint = (epoch(), group(), option::of(node())).prop_map(|(epoch, group, leader)| RouteHint {
        epoch,
        group,
        leader,
    });
    (amount(), option::of(hint), outcome())
        .prop_map(|(id, hint, outcome)| Reply { id, hint, outcome })
        .boxed()
}

fn part() -> BoxedStrategy<Part> {
    prop_oneof![
        Just(Part::Contents),
        (option::of(session()), counter()).prop_map(|(after, skip)| Part::Sessions { after, skip }),
        (bytes(40), option::of(bytes(40))).prop_map(|(from, until)| Part::Records { from, until }),
        (option::of(0..11_u32), bytes(40), any::<u32>(), option::of(bytes(40)))
            .prop_map(|(table, key, offset, until)| Part::Long { table, key, offset, until }),
    ]
    .boxed()
}

fn leader_check() -> BoxedStrategy<LeaderCheck> {
    (group(), view(), counter(), any::<u64>())
        .prop_map(|(group, view, n, nonce)| LeaderCheck { group, view, n, nonce })
        .boxed()
}

pub(super) fn peer_message() -> BoxedStrategy<PeerMessage> {
    use PeerMessage::*;
    let token = || any::<u64>().prop_map(ForwardToken);
    prop_oneof![
        4 => (group(), view(), broadcast()).prop_map(|(group, view, message)| Broadcast { group, view, message }),
        2 => vec(group_heartbeat(), 0..9).prop_map(Heartbeats),
        1 => vec(leader_check(), 0..9).prop_map(CheckLeader),
        1 => vec(leader_check(), 0..9).prop_map(LeaderConfirmed),
        1 => (group(), snapshot(), amount(), part(), amount()).prop_map(
            |(group, snapshot, mark, part, have)| SnapshotPull { group, snapshot, mark, part, have }
        ),
        1 => (group(), snapshot(), amount(), option::of(part()), bytes(9000)).prop_map(
            |(group, snapshot, mark, rest, bytes)| SnapshotPiece { group, snapshot, mark, rest, bytes }
        ),
        1 => (group(), snapshot()).prop_map(|(group, snapshot)| SnapshotShare { group, snapshot }),
        1 => (group(), snapshot()).prop_map(|(group, snapshot)| SnapshotGone { group, snapshot }),
        4 => directory().prop_map(Directory),
        1 => (token(), request()).prop_map(|(token, request)| Forward { token, request }),
        1 => (token(), reply()).prop_map(|(token, reply)| Forwarded { token, reply }),
        1 => any::<bool>().prop_map(|exiting| Stopping { exiting }),
        1 => (amount(), 1..9_u64, vec((group(), amount()).prop_map(|(group, bytes)| PartitionSize { group, bytes }), 0..4))
            .prop_map(|(limit, withheld, unshared)| Memory(MemoryReport { limit, withheld, unshared })),
        1 => (any::<bool>(), 0..1_u64 << 40, 0..1024_u32, option::of(node())).prop_map(|(is_serving, term, partitions, node)| {
            Gateway(GatewayReport { is_serving, grace_ms: 3 * partitions, hears_primary: term & 1 == 0, operations: term / 3, partitions, choice: node.map(|node| PrimaryChoice { term, node }) })
        }),
        1 => addr().prop_map(|addr| Misaddressed { addr }),
        1 => amount().prop_map(|mark| ReportPull { mark }),
        1 => (amount(), vec(report(), 0..5), amount()).prop_map(|(mark, replicas, evictable_bytes)| {
            let report = Box::new(report::NodeReport { replicas, evictable_bytes, ..Default::default() });
            NodeReport { mark, report }
        }),
        4 => membership::gossip().prop_map(|gossip| Gossip(Box::new(gossip))),
        1 => membership::beat().prop_map(Beat),
        3 => plan::view_message().prop_map(View),
        1 => (amount(), plan::request()).prop_map(|(mark, request)| Order { mark, request }),
        1 => (amount(), plan::reply()).prop_map(|(mark, reply)| Ordered { mark, reply }),
        4 => maintenance::peer_message(),
    ]
    .boxed()
}

pub(super) fn client_message() -> BoxedStrategy<ClientMessage> {
    let admin = prop_oneof![
        Just(AdminRequest::Status),
        Just(AdminRequest::AbandonOldData),
        Just(AdminRequest::Resume),
        Just(AdminRequest::Confirm),
        counter().prop_map(|from| AdminRequest::Events { from }),
        plan::request(),
    ];
    prop_oneof![
        5 => request().prop_map(ClientMessage::Request),
        1 => (amount(), epoch()).prop_map(|(id, held)| ClientMessage::MapRequest { id, held }),
        1 => (amount(), admin).prop_map(|(id, request)| ClientMessage::Admin { id, request }),
        1 => (amount(), maintenance::request()).prop_map(|(id, request)| ClientMessage::Maintain { id, request }),
    ]
    .boxed()
}

fn node_status() -> impl Strategy<Value = NodeStatus> {
    let who = (option::of(node()), text(), addr(), text(), text());
    let how = (
        any::<bool>(),
        option::of(standing()),
        option::of(node_state()),
        option::of(membership::state()),
        any::<bool>(),
    );
    (who, how, amount(), amount32()).prop_map(|(who, how, rtt_us, loss_ppm)| {
        let (node, name, addr, zone, host) = who;
        let (up, standing, state, member, reported) = how;
        NodeStatus { node, name, addr, up, standing, state, member, reported, zone, host, rtt_us, loss_ppm }
    })
}

fn report() -> impl Strategy<Value = ReplicaReport> {
    let who = (group(), view(), option::of(ballot()), amount32());
    let positions = (index(), index(), index(), amount(), amount(), amount(), any::<bool>());
    (who, history(), ballot(), positions).prop_map(|(who, history, accepted, positions)| {
        let (group, view, leader, live) = who;
        let (len, decided, applied, keys, bytes, sessions, stuck) = positions;
        ReplicaReport {
            group,
            history,
            view,
            accepted,
            leader,
            live,
            len,
            decided,
            applied,
            keys,
            bytes,
            sessions,
            stuck,
        }
    })
}

fn slots() -> impl Strategy<Value = SlotRange> {
    (0..SLOTS, 0..SLOTS).prop_map(|(a, b)| SlotRange { first: Slot(a), last: Slot(b) })
}

fn group_status() -> impl Strategy<Value = GroupStatus> {
    let slots = slots();
    let replica = (node(), option::of(report())).prop_map(|(node, report)| ReplicaStatus { node, report });
    (group(), option::of(slots), history(), view(), option::of(ballot()), vec(replica, 0..5)).prop_map(
        |(group, slots, history, view, leader, replicas)| GroupStatus {
            group,
            slots,
            history,
            view,
            leader,
            replicas,
        },
    )
}

fn cluster_event() -> impl Strategy<Value = ClusterEvent> {
    use ClusterEvent::*;
    prop_oneof![
        info().prop_map(|info| Alive { info }),
        node().prop_map(|node| Suspect { node }),
        node().prop_map(|node| Restore { node }),
        node().prop_map(|node| Dead { node }),
        node().prop_map(|node| Left { node }),
        (node(), node_state()).prop_map(|(node, state)| Decided { node, state }),
        (group(), option::of(ballot())).prop_map(|(group, leader)| Leader { group, leader }),
        (group(), view()).prop_map(|(group, view)| View { group, view }),
        ballot().prop_map(|leader| Coordinator { leader }),
        epoch().prop_map(|epoch| Map { epoch }),
        text().prop_map(Conflict),
        plan::event(),
    ]
}

fn event_record() -> impl Strategy<Value = EventRecord> {
    (counter(), amount(), cluster_event()).prop_map(|(number, age_ms, event)| EventRecord {
        number,
        age_ms,
        event,
    })
}

fn status() -> BoxedStrategy<Status> {
    let who = (node(), text(), text(), standing(), text());
    let what =
        (option::of(cluster()), history(), epoch(), amount32(), option::of(ballot()), vec(text(), 0..4));
    let lists = (vec(node_status(), 0..4), vec(group_status(), 0..4), vec((text(), amount()), 0..4));
    (who, what, lists)
        .prop_map(|(who, what, lists)| {
            let (node, name, version, standing, waits_for) = who;
            let (cluster, history, epoch, degree, coordinator, founders) = what;
            let (nodes, groups, counters) = lists;
            Status {
                node,
                name,
                version,
                standing,
                waits_for,
                cluster,
                history,
                epoch,
                degree,
                coordinator,
                founders,
                nodes,
                groups,
                counters,
            }
        })
        .boxed()
}

pub(super) fn server_message() -> BoxedStrategy<ServerMessage> {
    let admin = prop_oneof![
        3 => status().prop_map(|status| AdminReply::Status(Box::new(status))),
        1 => text().prop_map(AdminReply::Done),
        1 => text().prop_map(AdminReply::Refused),
        2 => vec(event_record(), 0..5).prop_map(AdminReply::Events),
        2 => plan::reply(),
    ];
    prop_oneof![
        4 => reply().prop_map(ServerMessage::Reply),
        1 => (amount(), option::of(map())).prop_map(|(id, map)| ServerMessage::Map { id, map }),
        2 => (amount(), admin).prop_map(|(id, reply)| ServerMessage::Admin { id, reply }),
    ]
    .boxed()
}
