//! Splits: a majority of the new group must have its state before the parent group changes again.

use std::assert_matches;

use haystack_wire::ids::ClusterId;
use haystack_wire::message::directory::{GroupView, Partition};
use haystack_wire::message::plan::{PlanId, Settings};
use haystack_wire::message::view::Change;
use haystack_wire::message::view::Division;
use haystack_wire::message::view::GroupReport;

use super::*;

pub(super) const OLD: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };

pub(super) fn id(at: usize) -> NodeId {
    NodeId([at as u8 + 1; 16])
}

fn config(at: usize) -> Config {
    let addr = std::net::SocketAddr::from(([127, 0, 0, 1], 7400 + at as u16));
    Config::new(&format!("n{at}"), addr, vec![addr])
}

/// Three replicas with instant message delivery. Snapshots are transferred only while `copies` is set.
pub(super) struct Three {
    pub(super) groups: Vec<Group>,
    pub(super) now: Instant,
    pub(super) copies: bool,
    reports: Vec<GroupReport>,
    /// The number of `SnapshotShare` messages delivered.
    shares: usize,
}

impl Three {
    /// Creates a group that was just split off from its parent. Only the first replica has the group's state.
    fn begun() -> Self {
        Self::with_leases(Duration::ZERO)
    }

    /// Like [`Self::begun`], with read leases.
    pub(super) fn with_leases(read_lease: Duration) -> Self {
        let config = |at| Config { read_lease, ..config(at) };
        let now = Instant::ZERO;
        let start = ViewStart {
            start: LogIndex(50),
            chain: 7,
            ..first_view(GroupId(1), (0..3).map(id).collect(), Some(OLD))
        };
        let replica = |at: usize| {
            let rng = Rng::from_u64(at as u64 + 1);
            let limits = Limits::default();
            if at > 0 {
                return Group::new(&config(at), id(at), start.clone(), limits, now, rng);
            }
            let state = Store::new(GroupId(1), OLD.first, OLD.last, limits);
            Group::with_state(&config(at), id(at), start.clone(), state, now, rng)
        };
        let groups = (0..3).map(replica).collect();
        let mut three = Three { groups, now, copies: false, reports: Vec::new(), shares: 0 };
        three.groups[0].succeed(now, Some(id(0)), &mut Sink::new());
        three
    }

    pub(super) fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += Duration::from_millis(10);
            let mut mail = VecDeque::new();
            for at in 0..self.groups.len() {
                let mut sink = Sink::new();
                self.groups[at].handle_timeout(self.now, &mut sink);
                self.rest(at, sink, &mut mail);
            }
            while let Some((from, to, out)) = mail.pop_front() {
                let group = &mut self.groups[to];
                let mut sink = Sink::new();
                match out {
                    Out::Broadcast { message: PeerMessage::Broadcast { view, message, .. }, .. } => {
                        let _ = group.on_broadcast(self.now, id(from), view, message, &mut sink);
                    }
                    Out::Bulk { message, .. } => {
                        let _ = group.on_bulk(self.now, id(from), message, &mut sink);
                    }
                    Out::Heartbeat { heartbeat, .. } => {
                        let _ = group.on_heartbeat(self.now, id(from), &heartbeat, &mut sink);
                    }
                    Out::Broadcast { message: PeerMessage::SnapshotShare { .. }, .. } => self.shares += 1,
                    _ => {}
                }
                self.rest(to, sink, &mut mail);
            }
        }
    }

    /// Flushes a replica and queues its messages.
    fn rest(&mut self, at: usize, mut sink: Sink, mail: &mut VecDeque<(usize, usize, Out)>) {
        let group = &mut self.groups[at];
        group.flush(self.now, &mut sink);
        while self.copies && (group.next_puller().is_some() || group.has_pieces()) {
            group.serve_piece(self.now, 128 << 10, &mut sink);
            group.take_piece(self.now, &mut sink);
            group.flush(self.now, &mut sink);
        }
        for out in sink {
            let to = match &out {
                Out::Broadcast { to, .. } => to.to_vec(),
                Out::Bulk { to, .. } | Out::Heartbeat { to, .. } => vec![*to],
                Out::Report(report) => {
                    self.reports.push(report.clone());
                    continue;
                }
                _ => continue,
            };
            let to = (0..self.groups.len()).filter(|other| to.contains(&id(*other)));
            mail.extend(to.map(|to| (at, to, out.clone())));
        }
    }
}

#[test]
fn new_group_of_a_split_reports_its_slots_only_once_a_majority_has_its_state() {
    let mut three = Three::begun();
    three.pass(Duration::from_secs(3));
    // The leader has the only copy of the state, so the split must not be reported as complete.
    assert!(three.groups[0].leads());
    assert!(three.reports.is_empty());
    three.copies = true;
    three.pass(Duration::from_secs(3));
    assert_eq!(three.reports.first().and_then(|report| report.slots), Some(OLD));
}

#[test]
fn leader_keeps_leadership_while_followers_wait_for_its_snapshot() {
    let mut three = Three::begun();
    three.pass(Duration::from_secs(1));
    let body = RequestBody::command(&Command::OpenSession);
    three.groups[0].replica.broadcast.propose(Entry { kind: EntryKind::Command, body }).unwrap();
    three.pass(Duration::from_secs(3));
    assert!(three.groups.iter().all(|group| group.leader().is_some_and(|ballot| ballot.node == id(0))));
}

#[test]
fn leader_announces_a_frozen_snapshot_to_all_voters() {
    let mut three = Three::begun();
    three.copies = true;
    three.pass(Duration::from_secs(3));
    assert!(three.shares >= 2);
}

#[test]
fn second_split_waits_until_the_partition_map_records_the_first_split() {
    let mut alone = Alone::new(0, 8191);
    let now = alone.now;
    let change = |view| Change {
        plan: PlanId(1),
        group: GroupId(1),
        view,
        replicas: vec![id(0)],
        division: Some(Division { at: Slot(100), new: GroupId(2) }),
    };
    let view = |alone: &Alone| alone.group.view();
    // A group ignores a split request until it appears in the partition map.
    alone.group.on_change(now, change(ViewId(0)), &mut alone.sink);
    alone.pass(Duration::from_secs(1));
    assert_eq!(view(&alone), ViewId(0));
    let mut map = map(SlotRange { first: Slot(0), last: Slot(8191) });
    alone.group.on_map(&map, &mut alone.sink);
    alone.group.on_change(alone.now, change(ViewId(0)), &mut alone.sink);
    alone.pass(Duration::from_secs(1));
    assert_eq!(view(&alone), ViewId(1));
    let next = Change { division: Some(Division { at: Slot(50), new: GroupId(3) }), ..change(ViewId(1)) };
    alone.group.on_change(alone.now, next.clone(), &mut alone.sink);
    alone.pass(Duration::from_secs(1));
    assert_eq!(view(&alone), ViewId(1));
    map.partitions[0].last = Slot(99);
    alone.group.on_map(&map, &mut alone.sink);
    alone.group.on_change(alone.now, next, &mut alone.sink);
    alone.pass(Duration::from_secs(1));
    assert_eq!(view(&alone), ViewId(2));
}

/// A map with one partition, of one replica.
pub(super) fn map(slots: SlotRange) -> PartitionMap {
    let partition = Partition {
        group: GroupId(1),
        history: HistoryId(0),
        view: ViewId(0),
        first: slots.first,
        last: slots.last,
        replicas: vec![id(0)],
    };
    PartitionMap {
        cluster: ClusterId([1; 16]),
        history: HistoryId(0),
        epoch: Epoch(6),
        degree: 1,
        settings: Settings::default(),
        directory: GroupView { view: ViewId(0), replicas: vec![id(0)] },
        nodes: Vec::new(),
        partitions: vec![partition],
    }
}

#[test]
fn group_reports_again_when_it_is_missing_from_a_recovered_directorys_map() {
    let mut alone = Alone::new(8192, 16_383);
    let slots = SlotRange { first: Slot(8192), last: Slot(16_383) };
    let reports = |alone: &Alone| alone.sink.iter().filter(|out| matches!(out, Out::Report(_))).count();
    assert!(reports(&alone) > 0, "the map does not know it");
    alone.group.on_map(&map(slots), &mut alone.sink);
    alone.pass(Duration::from_secs(1));
    alone.sink.clear();
    // The directory was recovered with a map from before the split.
    let mut older = map(OLD);
    older.epoch = Epoch(1 << 48);
    older.partitions[0].group = GroupId(9);
    alone.group.on_map(&older, &mut alone.sink);
    alone.pass(Duration::from_secs(10));
    assert!(reports(&alone) > 0, "the group must report its slots again");
}

#[test]
fn leader_accepts_writes_after_forced_recovery_during_a_snapshot_transfer() {
    let mut three = Three::begun();
    three.pass(Duration::from_secs(3));
    // Continue with the leader alone, as if both followers had crashed.
    let mut one = three.groups.remove(0);
    let next = recover::alone_after(one.began(), id(0), &mut Rng::from_u64(3));
    assert!(one.next_puller().is_some(), "a snapshot transfer is in progress");
    let history = next.history;
    one.recover(three.now, next, &[], &mut Sink::new());
    let mut alone = Alone { group: one, now: three.now, sink: Sink::new(), history };
    alone.pass(Duration::from_secs(3));
    let session = alone.open();
    assert_matches!(alone.put(session, 1), Outcome::Applied { .. });
}

#[test]
fn preparation_is_undone_when_a_split_is_no_longer_requested() {
    // The group is in no map, so it prepares the split but never performs it.
    let mut alone = Alone::new(0, 16_383);
    let session = alone.open();
    alone.put(session, 1);
    let at = Slot(100);
    let new = GroupId(2);
    let division = Some(Division { at, new });
    let change =
        Change { plan: PlanId(1), group: GroupId(1), view: ViewId(0), replicas: vec![id(0)], division };
    alone.group.on_change(alone.now, change, &mut alone.sink);
    alone.pass(Duration::from_secs(1));
    assert!(alone.group.store().unwrap().rows().is_split_prepared(at, new));
    alone.pass(Duration::from_secs(6));
    let store = alone.group.store().unwrap();
    assert!(!store.rows().is_split_prepared(at, new) && store.keys().view(b"foo").is_some());
    assert_eq!(alone.group.splitter.poll_timeout(), None);
}

#[test]
fn leader_that_has_missed_a_split_does_not_rule_out_a_write_of_the_new_group() {
    let mut deposed = Alone::new(0, 16_383);
    let session = SessionId { group: GroupId(2), index: LogIndex(100) };
    let fence = Command::Resolve { session, seq: 1, key: Bytes::from_static(b"foo") };
    assert_eq!(deposed.ask(RequestBody::Command(RequestBody::command(&fence))), Outcome::SessionExpired);
}
