//! Fetching from sources that crash, drop the snapshot or never had it.

use bytes::Bytes;
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Command, RequestBody, Write};
use haystack_wire::message::snapshot::Part;
use haystack_wire::time::Duration;

use super::fetch::{Fetch, Progress};
use super::serve::{Pull, Serving};
use super::*;
use crate::store::Limits;

const GROUP: GroupId = GroupId(1);
/// The size of a snapshot chunk in bytes.
const LIMIT: usize = 20_000;

fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

fn shape() -> Shape {
    let slots = SlotRange { first: Slot(0), last: Slot(16_383) };
    Shape { group: GROUP, slots: Some(slots), limits: Limits::default() }
}

fn apply(machine: &mut Machine, at: u64, command: &Command) {
    let Machine::Data(store) = machine else { panic!("not a partition") };
    store.apply(LogIndex(at), &RequestBody::command(command));
}

/// Applies `count` writes of 100-byte values, starting at log index `first`.
fn write(machine: &mut Machine, first: u64, count: u64) {
    let session = SessionId { group: GROUP, index: LogIndex(0) };
    for at in first..first + count {
        let key = Bytes::from(format!("key-{:08}", at * 7_919 % 20_011));
        let write = Write::Put { key, value: Bytes::from(vec![at as u8; 100]) };
        let command = Command::Write { session, seq: at, ack_below: at, write };
        apply(machine, at, &command);
    }
}

fn machine(count: u64) -> Machine {
    let mut machine = shape().machine();
    apply(&mut machine, 0, &Command::OpenSession);
    write(&mut machine, 1, count);
    machine
}

fn snapshot(machine: &Machine, index: u64) -> SnapshotId {
    SnapshotId { index: LogIndex(index), digest: machine.digest(), chain: 7 }
}

/// A snapshot source, with its rate in pieces per millisecond and its crash time.
struct Replica {
    node: NodeId,
    serving: Serving,
    speed: usize,
    dies: u64,
    given: usize,
}

struct TransferSim {
    now: Instant,
    machine: Machine,
    snapshot: SnapshotId,
    replicas: Vec<Replica>,
    fetch: Fetch,
    sink: Sink,
}

impl TransferSim {
    /// Takes (pieces per millisecond, crash time in ms) for each source. The first one offers the snapshot.
    fn new(replicas: &[(usize, u64)]) -> Self {
        let mut machine = machine(20_000);
        let snapshot = snapshot(&machine, 20_001);
        machine.freeze(snapshot.index);
        let now = Instant::from_nanos(1_000_000_000);
        let replicas: Vec<Replica> = (1..)
            .zip(replicas)
            .map(|(n, (speed, dies))| {
                let mut serving = Serving::default();
                serving.frozen(snapshot);
                Replica { node: node(n), serving, speed: *speed, dies: *dies, given: 0 }
            })
            .collect();
        let nodes: Vec<NodeId> = replicas.iter().map(|replica| replica.node).collect();
        let mut sink = Sink::new();
        let mut fetch = Fetch::new(now, &shape(), nodes[0], &nodes, snapshot);
        fetch.ask(now, &mut sink);
        Self { now, machine, snapshot, replicas, fetch, sink }
    }

    /// Simulates one millisecond. Returns false once the offering source has lost the snapshot.
    fn step(&mut self, at: u64) -> bool {
        for out in std::mem::take(&mut self.sink) {
            let Out::Bulk { to, message: PeerMessage::SnapshotPull { snapshot, mark, part, have, .. } } = out
            else {
                panic!("expected a pull request: {out:?}");
            };
            let replica = self.replicas.iter_mut().find(|replica| replica.node == to).unwrap();
            let pull = Pull { from: node(99), snapshot, mark, part };
            let lacks = at < replica.dies && !replica.serving.on_pull(self.now, pull, have);
            if lacks && !self.fetch.on_gone(self.now, to) {
                return false;
            }
        }
        for replica in self.replicas.iter_mut().filter(|replica| at < replica.dies) {
            for _ in 0..replica.speed {
                match replica.serving.make(GROUP, LIMIT, &self.machine) {
                    Some((_, PeerMessage::SnapshotPiece { mark, rest, bytes, .. })) => {
                        replica.given += 1;
                        self.fetch.on_piece(self.now, replica.node, mark, rest, bytes);
                    }
                    Some(_) => drop(self.fetch.on_gone(self.now, replica.node)),
                    None => break,
                }
            }
        }
        self.now += Duration::from_millis(1);
        self.fetch.ask(self.now, &mut self.sink);
        assert!(self.fetch.in_flight() <= fetch::IN_FLIGHT_MAX);
        true
    }

    /// Completes the fetch and returns its duration in milliseconds.
    fn run(&mut self) -> u64 {
        for at in 0..20_000 {
            assert!(self.step(at), "the source lost the snapshot");
            assert!(!self.fetch.has_timed_out(self.now));
            for _ in 0..4 {
                match self.fetch.restore_piece() {
                    Progress::Under => {}
                    Progress::Whole => return at,
                    Progress::Unusable => panic!("the snapshot is unusable"),
                }
            }
        }
        panic!("the fetch did not finish");
    }

    fn check(self) {
        let machine = self.fetch.finish().expect("the snapshot matches the offer");
        assert_eq!(machine.digest(), self.snapshot.digest);
    }
}

#[test]
fn sources_share_the_transfer_according_to_their_speed() {
    let mut sim = TransferSim::new(&[(1, u64::MAX), (1, u64::MAX), (2, u64::MAX)]);
    let took = sim.run();
    let given: Vec<usize> = sim.replicas.iter().map(|replica| replica.given).collect();
    let all: usize = given.iter().sum();
    assert!(given.iter().all(|given| given * 20 > all), "{given:?}");
    assert!(given[0] < given[1], "the leader serves fewer chunks: {given:?}");
    assert!(all >= 100 && took < 80, "{given:?} in {took} ms");
    sim.check();
}

#[test]
#[ignore = "tests/run full-size"]
fn requests_to_crashed_sources_move_to_the_survivor() {
    for dies in [0, 1, 5, 20] {
        let mut sim = TransferSim::new(&[(1, u64::MAX), (1, dies), (3, dies)]);
        let took = sim.run();
        assert!(took < 500, "{took} ms");
        sim.check();
    }
}

#[test]
fn source_without_the_snapshot_is_skipped() {
    let mut sim = TransferSim::new(&[(1, u64::MAX), (1, u64::MAX), (1, u64::MAX)]);
    sim.replicas[1].serving.forget();
    for at in 0..10 {
        assert!(sim.step(at));
        sim.fetch.restore_piece();
    }
    sim.replicas[2].serving.forget();
    sim.run();
    assert_eq!(sim.replicas[1].given, 0);
    sim.check();
}

#[test]
fn lost_request_to_the_offering_source_is_retried() {
    let mut sim = TransferSim::new(&[(1, u64::MAX), (1, u64::MAX)]);
    sim.replicas[1].serving.forget();
    // Lose the first request.
    sim.sink.clear();
    let took = sim.run();
    assert!((3_000..4_000).contains(&took), "{took} ms");
    sim.check();
}

#[test]
#[ignore = "tests/run full-size"]
fn fetch_fails_without_the_offering_source() {
    let mut sim = TransferSim::new(&[(1, u64::MAX), (1, u64::MAX)]);
    sim.replicas[0].serving.forget();
    assert!(!sim.step(0));
    let mut sim = TransferSim::new(&[(1, 0)]);
    for at in 0..10_000 {
        assert!(!sim.fetch.has_timed_out(sim.now), "{at}");
        sim.step(at);
    }
    assert!(sim.fetch.has_timed_out(sim.now));
}

#[test]
fn follower_freezes_a_shared_snapshot_unless_it_has_already_applied_later_writes() {
    let leader = machine(100);
    let wanted = snapshot(&leader, 101);
    let now = Instant::from_nanos(1);
    // A follower before, at and past the snapshot's index.
    for (count, freezes) in [(50, true), (100, true), (101, false)] {
        let mut replica = machine(count);
        let mut serving = Serving::default();
        serving.share(now, wanted, LogIndex(count + 1), &mut replica);
        for at in count + 1..110 {
            if serving.awaits(LogIndex(at)) {
                serving.freeze_if_due(now, LogIndex(at), &mut replica);
            }
            write(&mut replica, at, 1);
        }
        let pull = Pull { from: node(9), snapshot: wanted, mark: 1, part: Part::Contents };
        assert_eq!(serving.on_pull(now, pull.clone(), 0), freezes, "{count}");
        assert_eq!(serving.helps(), freezes.then_some(wanted));
        if freezes {
            let used = now + Duration::from_secs(9);
            assert!(serving.on_pull(used, pull.clone(), 0));
            serving.handle_timeout(used + Duration::from_secs(9), &mut replica);
            assert!(serving.on_pull(used, pull.clone(), 0), "it is in use");
            serving.handle_timeout(used + Duration::from_secs(11), &mut replica);
        }
        assert!(!serving.on_pull(now, pull, 0), "an idle snapshot is dropped");
        assert_eq!(replica.piece(frozen_id(wanted), &Part::Contents, 9), crate::store::Chunk::Gone);
    }
}
