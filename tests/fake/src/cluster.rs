//! What fake daemons have in common: the partition map, and a model of each group.

mod calls;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{
    ClusterId, Epoch, GroupId, HistoryId, LogIndex, NodeId, SessionId, Slot, Version, ViewId,
};
use haystack_wire::message::client::{
    Command, Effect, Expect, Outcome, Pair, Refusal, Request, RequestBody, SESSION_WINDOW, Versioned, Write,
};
use haystack_wire::message::data::{Call, Kind, TransactionId};
use haystack_wire::message::directory::{
    GroupView, NodeInfo, NodeRecord, NodeState, Partition, PartitionMap,
};
use haystack_wire::message::envelope::Envelope;
use haystack_wire::message::query::Query;
use haystack_wire::slot::{even_partitions, slot_of};
use haystack_wire::unlisted_variant;

/// Replicated state of one group.
pub struct GroupState {
    /// The position of the leader among the daemons.
    pub leader: Option<usize>,
    slots: RangeInclusive<Slot>,
    /// The length of the log.
    pub len: u64,
    /// The keys and their values.
    pub data: BTreeMap<Bytes, Versioned>,
    /// The open sessions.
    pub sessions: BTreeMap<SessionId, SessionState>,
    /// The holder of each locked key, and the entry that locked it.
    pub locks: BTreeMap<Bytes, (TransactionId, Version)>,
    /// Which writes took effect, in order.
    pub applied: Vec<(SessionId, u64, Write)>,
}

/// Replicated state of one session.
#[derive(Clone, Default)]
pub struct SessionState {
    /// The client needs no reply below this sequence number.
    pub ack_below: u64,
    /// Cached replies by sequence number, each with the slot of its key.
    pub replies: BTreeMap<u64, (Slot, Outcome)>,
}

/// The cluster state that all fake daemons share.
pub struct Cluster {
    /// The map that the daemons send.
    pub map: Option<PartitionMap>,
    /// The groups, which may be ahead of the map.
    pub groups: BTreeMap<GroupId, GroupState>,
    /// Whether a daemon that is not the leader forwards requests to the leader.
    pub forwards: bool,
}

/// Decodes a call and drops its options, which make no difference to a fake group because it never waits.
pub fn decode_call(bytes: &Bytes) -> Call {
    decode_whole(&Envelope::open(bytes).map_or_else(|| bytes.clone(), |envelope| envelope.call), "Call")
        .unwrap()
}

fn record(node: NodeId, addr: SocketAddr) -> NodeRecord {
    NodeRecord { info: NodeInfo::new(node, &node.short(), addr), state: NodeState::Up }
}

impl Cluster {
    /// A cluster whose partitions all have a replica on each of `nodes`.
    pub fn new(id: u8, partitions: u32, nodes: &[(NodeId, SocketAddr)]) -> Self {
        let partitions =
            even_partitions(partitions).into_iter().zip(1..).map(|((first, last), group)| Partition {
                group: GroupId(group),
                history: HistoryId(0),
                view: ViewId(0),
                first,
                last,
                replicas: nodes.iter().map(|(node, _)| *node).collect(),
            });
        let mut records: Vec<NodeRecord> = nodes.iter().map(|(node, addr)| record(*node, *addr)).collect();
        records.sort_unstable_by_key(|record| record.info.node);
        let map = PartitionMap {
            cluster: ClusterId([id; 16]),
            history: HistoryId(0),
            epoch: Epoch(1),
            degree: 3,
            settings: haystack_wire::message::plan::Settings::default(),
            directory: GroupView {
                view: ViewId(0),
                replicas: nodes.iter().take(3).map(|(node, _)| *node).collect(),
            },
            nodes: records,
            partitions: partitions.collect(),
        };
        let leading = |index: usize, part: &Partition| GroupState {
            leader: Some(index % nodes.len()),
            slots: part.first..=part.last,
            len: 1,
            data: BTreeMap::new(),
            sessions: BTreeMap::new(),
            locks: BTreeMap::new(),
            applied: Vec::new(),
        };
        let parts = map.partitions.iter().enumerate();
        let groups = parts.map(|(index, part)| (part.group, leading(index, part))).collect();
        Self { map: Some(map), groups, forwards: true }
    }

    /// The map, which must exist.
    pub fn map(&mut self) -> &mut PartitionMap {
        self.map.as_mut().unwrap()
    }

    /// The group with this number.
    pub fn group(&mut self, group: u32) -> &mut GroupState {
        self.groups.get_mut(&GroupId(group)).unwrap()
    }

    /// Moves the upper half of a group's slots to a new group, like a split entry in the old group's log. The map stays
    /// unchanged until [`Self::record`] is called.
    pub fn split(&mut self, group: u32, new: u32) -> Slot {
        let old = self.group(group);
        let first = *old.slots.start();
        let last = *old.slots.end();
        let at = Slot(first.0.midpoint(last.0) + 1);
        old.slots = first..=Slot(at.0 - 1);
        old.len += 1;
        let data = old.data.extract_if(.., |key, _| slot_of(key) >= at).collect();
        let locks = old.locks.extract_if(.., |key, _| slot_of(key) >= at).collect();
        let mut sessions = old.sessions.clone();
        old.sessions.values_mut().for_each(|session| session.replies.retain(|_, (slot, _)| *slot < at));
        sessions.values_mut().for_each(|session| session.replies.retain(|_, (slot, _)| *slot >= at));
        let leader = old.leader;
        let len = old.len;
        let half = GroupState { leader, slots: at..=last, len, data, sessions, locks, applied: Vec::new() };
        assert!(self.groups.insert(GroupId(new), half).is_none(), "a new group");
        at
    }

    /// Updates the map with the groups' current slots.
    pub fn record(&mut self) {
        let Some(map) = &mut self.map else { return };
        map.epoch.0 += 1;
        let mut parts: Vec<Partition> = Vec::new();
        for (id, group) in &self.groups {
            let first = *group.slots.start();
            let last = *group.slots.end();
            let old = map.partitions.iter().find(|part| part.first <= first && last <= part.last);
            parts.push(Partition { group: *id, first, last, ..old.unwrap().clone() });
        }
        parts.sort_unstable_by_key(|part| part.first);
        map.partitions = parts;
    }

    /// How many sessions are open.
    pub fn sessions(&self) -> usize {
        self.groups.values().map(|group| group.sessions.len()).sum()
    }

    /// Applies a request to the model of its group.
    pub fn perform(&mut self, request: &Request) -> Outcome {
        let map = self.map.as_ref().unwrap();
        let history = map.partition(request.group).map(|partition| partition.history);
        if let Some(history) = history.filter(|history| request.history != *history) {
            return Outcome::Refused(Refusal::HistoryForked { history });
        }
        let epoch = map.epoch;
        let wrong = |key: &[u8]| Outcome::Refused(Refusal::WrongGroup { slot: slot_of(key), epoch });
        let Some(group) = self.groups.get_mut(&request.group) else {
            return Outcome::Refused(Refusal::WrongGroup { slot: Slot(0), epoch });
        };
        let slots = group.slots.clone();
        let owner = |key: &[u8]| slots.contains(&slot_of(key));
        match &request.body {
            RequestBody::Get { key, .. } if !owner(key) => wrong(key),
            RequestBody::Get { key, .. } => {
                Outcome::Read { at: LogIndex(group.len), found: group.data.get(key).cloned() }
            }
            RequestBody::Scan { slots: asked, .. } if slots != (asked.first..=asked.last) => {
                Outcome::Refused(Refusal::WrongGroup { slot: asked.last, epoch })
            }
            RequestBody::Scan { after, limit, .. } => group.scan(after.as_ref(), *limit as usize),
            RequestBody::Command(bytes) if Kind::of(bytes) == Kind::Call => {
                group.call(request.group, epoch, decode_call(bytes)).unwrap_or_else(Outcome::Refused)
            }
            RequestBody::Command(bytes) if Kind::of(bytes) == Kind::Query => {
                group.query(epoch, Query::of(bytes).unwrap()).unwrap_or_else(Outcome::Refused)
            }
            RequestBody::Command(bytes) => match decode_whole::<Command>(bytes, "Command").unwrap() {
                Command::OpenSession | Command::OpenSessionAs(_) => group.open(request.group),
                Command::Write { session, seq, ack_below, write } => {
                    let key = write.key();
                    let told = group.told(session, seq);
                    match told {
                        Some(reply) => reply,
                        None if owner(key) => group.write(request.group, session, seq, ack_below, &write),
                        None => wrong(key),
                    }
                }
                Command::Resolve { session, seq, key } => {
                    if owner(&key) {
                        group.resolve(session, seq, slot_of(&key))
                    } else {
                        wrong(&key)
                    }
                }
                Command::CloseSession { session, ack_below } => group.close(session, ack_below),
                Command::ExpireSessions { .. } => Outcome::Refused(Refusal::Malformed),
            },
        }
    }
}

impl GroupState {
    /// Appends an entry, and returns its index.
    pub fn append(&mut self) -> LogIndex {
        self.len += 1;
        LogIndex(self.len - 1)
    }

    fn open(&mut self, id: GroupId) -> Outcome {
        let session = SessionId { group: id, index: self.append() };
        self.sessions.insert(session, SessionState { ack_below: 1, ..SessionState::default() });
        Outcome::Opened { session }
    }

    /// The cached reply of a write.
    pub fn told(&self, session: SessionId, seq: u64) -> Option<Outcome> {
        self.sessions.get(&session)?.replies.get(&seq).map(|(_, reply)| reply.clone())
    }

    fn scan(&self, after: Option<&Bytes>, limit: usize) -> Outcome {
        let mut pairs: Vec<Pair> = Vec::new();
        let mut bytes = 0;
        let mut rest = self.data.iter().filter(|(key, _)| after.is_none_or(|after| *key > after)).peekable();
        while let Some((key, found)) = rest.next_if(|_| bytes < limit || pairs.is_empty()) {
            bytes += key.len() + found.value.len();
            pairs.push(Pair { key: key.clone(), value: found.value.clone(), version: found.version });
        }
        Outcome::Page { at: LogIndex(self.len), pairs, more: rest.next().is_some() }
    }

    fn write(&mut self, id: GroupId, session: SessionId, seq: u64, ack_below: u64, write: &Write) -> Outcome {
        let at = self.append();
        let Some(known) = self.sessions.get_mut(&session) else { return Outcome::SessionExpired };
        known.ack_below = known.ack_below.max(ack_below);
        let floor = known.ack_below;
        if seq < floor || seq >= floor + SESSION_WINDOW {
            return Outcome::Refused(Refusal::OutOfWindow);
        }
        known.replies.retain(|seq, _| *seq >= floor);
        let version = Version { group: id, index: at };
        let effect = match write {
            Write::Put { key, value } => {
                self.data.insert(key.clone(), Versioned { value: value.clone(), version });
                Effect::Written
            }
            Write::Delete { key } => {
                Effect::Deleted { previous: self.data.remove(key).map(|removed| removed.version) }
            }
            Write::Cas { key, expect, value } => {
                let actual = self.data.get(key).cloned();
                let fits = match expect {
                    Expect::Absent => actual.is_none(),
                    Expect::Value(value) => actual.as_ref().is_some_and(|actual| actual.value == *value),
                    Expect::Version(version) => {
                        actual.as_ref().is_some_and(|actual| actual.version == *version)
                    }
                    _ => unlisted_variant(),
                };
                if fits {
                    self.data.insert(key.clone(), Versioned { value: value.clone(), version });
                    Effect::Written
                } else {
                    Effect::Mismatch { actual }
                }
            }
            _ => unlisted_variant(),
        };
        self.applied.push((session, seq, write.clone()));
        let reply = Outcome::Applied { at: version, effect };
        let key = write.key();
        known.replies.insert(seq, (slot_of(key), reply.clone()));
        reply
    }

    fn close(&mut self, session: SessionId, ack_below: u64) -> Outcome {
        self.append();
        let known = self.sessions.get(&session);
        if known.is_some_and(|known| known.replies.keys().any(|seq| *seq >= ack_below)) {
            return Outcome::Refused(Refusal::OutOfWindow);
        }
        self.sessions.remove(&session);
        Outcome::SessionExpired
    }

    /// Returns the cached reply of a write, or fences the write.
    pub fn resolve(&mut self, session: SessionId, seq: u64, slot: Slot) -> Outcome {
        self.append();
        let Some(known) = self.sessions.get_mut(&session) else { return Outcome::SessionExpired };
        if seq < known.ack_below {
            return Outcome::SessionExpired;
        }
        known.replies.entry(seq).or_insert((slot, Outcome::NeverApplies)).1.clone()
    }
}
