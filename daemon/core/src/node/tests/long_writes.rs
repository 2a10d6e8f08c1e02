//! The leader's queue of long writes.

use haystack_wire::ids::{LogIndex, SessionId};
use haystack_wire::message::client::{Command, Request, RequestBody, Write};

use super::*;

const GROUP: GroupId = GroupId(1);
const LONG: usize = 100_000;
/// The long writes that fill the smallest window.
const WINDOW: u64 = 6;

struct Fixture {
    sim: NodeSim,
    leader: usize,
    session: SessionId,
}

impl Fixture {
    fn new() -> Self {
        let mut sim = NodeSim::founders(3, 3, 1);
        sim.pass(Duration::from_secs(5));
        sim.until_whole(3);
        let leader = (0..3).find(|at| sim.node(*at).worker.group(GROUP).is_some_and(Group::leads)).unwrap();
        let mut cluster = Self { sim, leader, session: SessionId { group: GROUP, index: LogIndex::ZERO } };
        cluster.session.index = cluster.group().broadcast().len();
        cluster.submit(&Command::OpenSession);
        cluster.sim.pass(Duration::from_secs(1));
        cluster
    }

    fn group(&self) -> &Group {
        self.sim.node(self.leader).worker.group(GROUP).unwrap()
    }

    /// Returns whether the command was appended at once.
    fn submit(&mut self, command: &Command) -> bool {
        let before = self.group().broadcast().len();
        let body = RequestBody::command(command);
        let request =
            Request { id: 1, group: GROUP, history: HistoryId(0), body: RequestBody::Command(body) };
        let leader = self.sim.nodes[self.leader].as_mut().unwrap();
        leader.on_request(
            self.sim.now,
            Requester::Client(LinkId(u64::MAX)).reply_to(self.sim.now, Caller::TRUSTED),
            Rights::ALL,
            &request,
        );
        self.group().broadcast().len() > before
    }

    fn put(&mut self, seq: u64, len: usize) -> bool {
        let write = Write::Put { key: seq.to_string().into(), value: vec![0; len].into() };
        self.submit(&Command::Write { session: self.session, seq, ack_below: 1, write })
    }
}

#[test]
fn short_write_overtakes_the_long_writes_beyond_the_window_which_keep_their_order() {
    let mut cluster = Fixture::new();
    for seq in 1..=20 {
        assert_eq!(cluster.put(seq, LONG), seq <= WINDOW, "{seq}");
    }
    assert!(cluster.put(21, 10));
    cluster.sim.pass(Duration::from_secs(2));
    let keys = cluster.group().store().unwrap().keys();
    let version = |seq: u64| keys.get(seq.to_string().as_bytes()).unwrap().version;
    assert!((1..=WINDOW).chain([21]).chain(WINDOW + 1..=20).map(version).is_sorted());
}

#[test]
fn long_write_that_is_resent_while_it_waits_is_appended_once() {
    let mut cluster = Fixture::new();
    let before = cluster.group().broadcast().appended_bytes();
    for seq in (1..=WINDOW).chain([WINDOW + 1; 4]) {
        cluster.put(seq, LONG);
    }
    cluster.sim.pass(Duration::from_secs(2));
    assert_eq!((cluster.group().broadcast().appended_bytes() - before) / LONG as u64, WINDOW + 1);
}
