//! A group of one replica, whose parts are put together here and nowhere else.

use bytes::Bytes;
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::keys::Rights;
use haystack_wire::message::client::{Command, Outcome, Refusal, Request, RequestBody, Write};
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::view::{Change, ViewMessage};
use haystack_wire::slot::slot_of;

use super::*;

mod backups;
mod division;
mod leases;

const ORIGIN: ReplyTo = ReplyTo { handle: [7, 0], forwarded: false, received: Instant::ZERO };

struct Alone {
    group: Group,
    now: Instant,
    sink: Sink,
    /// As its client knows it.
    history: HistoryId,
}

impl Alone {
    /// The leader of a group that serves the slots from `first` to `last`.
    fn new(first: u16, last: u16) -> Self {
        let me = NodeId([1; 16]);
        let addr = std::net::SocketAddr::from(([127, 0, 0, 1], 7400));
        let config = Config::new("n1", addr, vec![addr]);
        let slots = SlotRange { first: Slot(first), last: Slot(last) };
        let start = first_view(GroupId(1), vec![me], Some(slots));
        let now = Instant::ZERO;
        let mut group = Group::new(&config, me, start, Limits::default(), now, Rng::from_u64(1));
        group.epoch = Epoch(5);
        let mut alone = Self { group, now, sink: Sink::new(), history: HistoryId(0) };
        alone.pass(Duration::from_secs(2));
        assert!(alone.group.leads());
        alone
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += Duration::from_millis(50);
            self.group.handle_timeout(self.now, &mut self.sink);
            self.group.flush(self.now, &mut self.sink);
        }
    }

    fn ask(&mut self, body: RequestBody) -> Outcome {
        self.sink.clear();
        let request = Request { id: 9, group: GroupId(1), history: self.history, body };
        let handled = self.group.on_request(self.now, ORIGIN, Rights::ALL, &request, &mut self.sink);
        assert_eq!(handled, Handled::Taken);
        self.group.flush(self.now, &mut self.sink);
        let answer = self.sink.iter().find_map(|out| match out {
            Out::Reply { reply_to: ORIGIN, reply } => Some(reply.outcome.clone()),
            _ => None,
        });
        answer.expect("an answer")
    }

    fn open(&mut self) -> SessionId {
        match self.ask(RequestBody::Command(RequestBody::command(&Command::OpenSession))) {
            Outcome::Opened { session } => session,
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self, session: SessionId, seq: u64) -> Outcome {
        let write = Write::Put { key: Bytes::from_static(b"foo"), value: Bytes::from_static(b"bar") };
        let command = Command::Write { session, seq, ack_below: 1, write };
        self.ask(RequestBody::Command(RequestBody::command(&command)))
    }

    fn sessions(&self) -> u64 {
        match &self.group.machine {
            Machine::Data(store) => store.sessions(),
            Machine::Directory { .. } => 0,
        }
    }
}

#[test]
fn a_key_of_another_group_is_never_called_absent() {
    let key = Bytes::from_static(b"foo");
    let slot = slot_of(&key);
    assert!(slot.0 > 8191);
    let mut other = Alone::new(0, 8191);
    for stale in [false, true] {
        let outcome = other.ask(RequestBody::Get { key: key.clone(), stale });
        assert_eq!(outcome, Outcome::Refused(Refusal::WrongGroup { slot, epoch: Epoch(5) }));
    }
    let mut owner = Alone::new(8192, 16_383);
    assert!(matches!(owner.ask(RequestBody::Get { key, stale: false }), Outcome::Read { found: None, .. }));
}

#[test]
fn a_replica_that_has_not_got_everything_yet_answers_no_stale_read() {
    let (me, other) = (NodeId([1; 16]), NodeId([2; 16]));
    let addr = std::net::SocketAddr::from(([127, 0, 0, 1], 7400));
    let config = Config::new("n1", addr, vec![addr]);
    let slots = SlotRange { first: Slot(0), last: Slot(16_383) };
    let start = first_view(GroupId(1), vec![other], Some(slots));
    let now = Instant::ZERO;
    let mut learner = Group::new(&config, me, start, Limits::default(), now, Rng::from_u64(1));
    let body = RequestBody::Get { key: Bytes::from_static(b"foo"), stale: true };
    let request = Request { id: 9, group: GroupId(1), history: HistoryId(0), body };
    let mut sink = Sink::new();
    let handled = learner.on_request(now, ORIGIN, Rights::ALL, &request, &mut sink);
    assert!(matches!(handled, Handled::NotLeader(_)), "{handled:?}");
    assert!(sink.is_empty());
}

#[test]
fn a_page_is_given_only_of_the_very_slots_that_are_served() {
    let mut owner = Alone::new(0, 8191);
    let scan = |first, last| {
        let slots = SlotRange { first: Slot(first), last: Slot(last) };
        RequestBody::Scan { slots, after: None, limit: 100 }
    };
    assert!(matches!(owner.ask(scan(0, 8191)), Outcome::Page { more: false, .. }));
    for (first, last) in [(0, 16_383), (0, 4000), (8192, 16_383)] {
        let told = owner.ask(scan(first, last));
        assert!(matches!(told, Outcome::Refused(Refusal::WrongGroup { epoch: Epoch(5), .. })), "{told:?}");
    }
}

#[test]
fn the_next_history_has_what_was_stored_and_nothing_of_what_was_counted() {
    let mut alone = Alone::new(0, 16_383);
    let session = alone.open();
    let Outcome::Applied { at: old, .. } = alone.put(session, 1) else { panic!("not written") };
    let next = recover::alone_after(alone.group.began(), alone.group.me, &mut Rng::from_u64(3));
    alone.group.recover(alone.now, next.clone(), &[], &mut alone.sink);
    alone.pass(Duration::from_millis(900));
    assert!(!alone.group.leads(), "an old leader may still have a lease");
    alone.pass(Duration::from_secs(1));
    assert!(alone.group.leads());
    let forked = Outcome::Refused(Refusal::HistoryForked { history: next.history });
    assert_eq!(alone.put(session, 2), forked, "a client of the lost history");
    alone.history = next.history;
    let read = alone.ask(RequestBody::Get { key: Bytes::from_static(b"foo"), stale: false });
    let Outcome::Read { found: Some(found), .. } = read else { panic!("{read:?}") };
    assert_eq!(found.version, old);
    let session = alone.open();
    assert!(session.index >= next.start);
    let Outcome::Applied { at, .. } = alone.put(session, 1) else { panic!("not written") };
    assert!(at.index > next.start);
}

#[test]
fn a_leader_that_comes_back_gives_sessions_a_whole_idle_time() {
    let mut alone = Alone::new(0, 16_383);
    alone.open();
    alone.pass(Duration::from_secs(10 * 60));
    assert_eq!(alone.sessions(), 1);
    // Others lead for a while, and may well serve the session: this replica does not see it.
    alone.group.broadcast.step_down(alone.now);
    let (now, ballot) = (alone.now, alone.group.broadcast.promised());
    alone.group.pump(now, &mut alone.sink);
    alone.now += Duration::from_secs(10 * 60);
    let ballot = Ballot { n: ballot.n + 1, ..ballot };
    alone.group.broadcast.lead(alone.now, ballot);
    alone.group.pump(alone.now, &mut alone.sink);
    assert!(alone.group.leads());
    alone.pass(Duration::from_secs(5));
    assert_eq!(alone.sessions(), 1, "it was idle for a part of its time only, as far as anybody knows");
    alone.pass(Duration::from_secs(16 * 60));
    assert_eq!(alone.sessions(), 0);
}

#[test]
fn only_a_change_of_this_view_that_says_something_new_is_begun() {
    let mut alone = Alone::new(0, 16_383);
    let (me, other, view) = (alone.group.me, NodeId([2; 16]), alone.group.view());
    let mut begins = |view, replicas: &[NodeId]| {
        let (plan, group) = (PlanId(1), GroupId(1));
        let change = Change { plan, group, view, replicas: replicas.to_vec(), division: None };
        alone.group.on_change(alone.now, change, &mut alone.sink);
        alone.group.is_reconfiguring()
    };
    assert!(!begins(ViewId(view.0 + 1), &[me, other]));
    assert!(!begins(view, &[]) && !begins(view, &[other, other]) && !begins(view, &[me]));
    assert!(begins(view, &[me, other]));
}

#[test]
fn two_that_go_on_alone_after_the_same_view_have_no_log_in_common() {
    let alone = Alone::new(0, 16_383);
    let next = |seed| recover::alone_after(alone.group.began(), alone.group.me, &mut Rng::from_u64(seed));
    assert_ne!(next(1).chain, next(2).chain);
}

#[test]
fn only_whoever_has_no_part_in_the_view_is_told_that_it_is_needless() {
    let alone = Alone::new(0, 16_383);
    let told = |node| matches!(alone.group.needless(node), Some(ViewMessage::Needless { .. }));
    assert!(told(NodeId([2; 16])) && !told(alone.group.me));
}
