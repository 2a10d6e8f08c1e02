//! Tests of a group with a single replica.

use std::assert_matches;

use bytes::Bytes;
use haystack_wire::ids::{Epoch, SessionId};
use haystack_wire::keys::Rights;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::access::Caller;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::{Command, Outcome, Refusal, Request, RequestBody, Write};
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::view::{Change, ViewMessage};
use haystack_wire::slot::slot_of;

use super::*;

mod backups;
mod latches;
mod leases;
mod read_rounds;
mod splits;

const ORIGIN: ReplyTo = ReplyTo {
    handle: [7, 0],
    forwarded: false,
    downloads: false,
    received: Instant::ZERO,
    caller: Caller::TRUSTED,
};

struct Alone {
    group: Group,
    now: Instant,
    sink: Sink,
    /// The history ID that the test client puts in its requests.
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
        group.replica.set_map(Epoch(5), 1);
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
        match &self.group.replica.machine {
            Machine::Data(store) => store.sessions(),
            Machine::Directory { .. } => 0,
        }
    }
}

#[test]
fn get_of_another_groups_key_is_refused_with_wrong_group() {
    let key = Bytes::from_static(b"foo");
    let slot = slot_of(&key);
    assert!(slot.0 > 8191);
    let mut other = Alone::new(0, 8191);
    for stale in [false, true] {
        let outcome = other.ask(RequestBody::Get { key: key.clone(), stale });
        assert_eq!(outcome, Outcome::Refused(Refusal::WrongGroup { slot, epoch: Epoch(5) }));
    }
    let mut owner = Alone::new(8192, 16_383);
    assert_matches!(owner.ask(RequestBody::Get { key, stale: false }), Outcome::Read { found: None, .. });
}

#[test]
fn learner_without_state_serves_no_stale_read() {
    let me = NodeId([1; 16]);
    let other = NodeId([2; 16]);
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
    assert_matches!(handled, Handled::NotLeader(_));
    assert!(sink.is_empty());
}

#[test]
fn follower_serves_no_stale_read_until_it_has_applied_its_backlog() {
    let mut alone = Alone::new(0, 16_383);
    let session = alone.open();
    let key = Bytes::from_static(b"foo");
    let write = Write::Put { key: key.clone(), value: Bytes::new() };
    let put = RequestBody::command(&Command::Write { session, seq: 1, ack_below: 1, write });
    let log = &mut alone.group.replica.broadcast;
    let filler = RequestBody::command(&Command::OpenSession);
    for body in std::iter::repeat_n(filler, outputs::APPLIED_MAX as usize).chain([put]) {
        log.propose(Entry { kind: EntryKind::Command, body }).unwrap();
    }
    log.step_down(alone.now);
    log.decide_all(alone.now);
    alone.group.pump(alone.now, &mut alone.sink);
    assert!(
        alone.group.store().unwrap().keys().view(&key).is_none(),
        "the follower pauses before the last entry"
    );

    let body = RequestBody::Get { key, stale: true };
    let request = Request { id: 9, group: GroupId(1), history: HistoryId(0), body: body.clone() };
    let handled = alone.group.on_request(alone.now, ORIGIN, Rights::ALL, &request, &mut alone.sink);
    assert_matches!(handled, Handled::NotLeader(_));
    alone.pass(Duration::from_millis(50));
    assert_matches!(alone.ask(body), Outcome::Stale { found: Some(_), .. });
}

#[test]
fn scan_is_refused_unless_its_slots_match_the_groups_exactly() {
    let mut owner = Alone::new(0, 8191);
    let scan = |first, last| {
        let slots = SlotRange { first: Slot(first), last: Slot(last) };
        RequestBody::Scan { slots, after: None, limit: 100 }
    };
    assert_matches!(owner.ask(scan(0, 8191)), Outcome::Page { more: false, .. });
    for (first, last) in [(0, 16_383), (0, 4000), (8192, 16_383)] {
        let told = owner.ask(scan(first, last));
        assert_matches!(told, Outcome::Refused(Refusal::WrongGroup { epoch: Epoch(5), .. }));
    }
}

#[test]
fn forced_recovery_keeps_data_and_refuses_clients_of_the_old_history() {
    let mut alone = Alone::new(0, 16_383);
    let session = alone.open();
    let Outcome::Applied { at: old, .. } = alone.put(session, 1) else { panic!("not written") };
    let next = recover::alone_after(alone.group.began(), alone.group.replica.me, &mut Rng::from_u64(3));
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
fn reelected_leader_restarts_session_idle_timers() {
    let mut alone = Alone::new(0, 16_383);
    alone.open();
    alone.pass(Duration::from_secs(10 * 60));
    assert_eq!(alone.sessions(), 1);
    // Step down for ten minutes, during which another leader could serve the session without this replica noticing.
    alone.group.replica.broadcast.step_down(alone.now);
    let now = alone.now;
    let ballot = alone.group.replica.broadcast.promised();
    alone.group.pump(now, &mut alone.sink);
    alone.now += Duration::from_secs(10 * 60);
    let ballot = Ballot { n: ballot.n + 1, ..ballot };
    alone.group.replica.broadcast.lead(alone.now, ballot);
    alone.group.pump(alone.now, &mut alone.sink);
    assert!(alone.group.leads());
    alone.pass(Duration::from_secs(5));
    assert_eq!(alone.sessions(), 1, "the session's idle timer restarts at the election");
    alone.pass(Duration::from_secs(16 * 60));
    assert_eq!(alone.sessions(), 0);
}

#[test]
fn view_change_needs_the_current_view_and_a_valid_new_voter_set() {
    let mut alone = Alone::new(0, 16_383);
    let me = alone.group.replica.me;
    let other = NodeId([2; 16]);
    let view = alone.group.view();
    let mut begins = |view, replicas: &[NodeId]| {
        let plan = PlanId(1);
        let group = GroupId(1);
        let change = Change { plan, group, view, replicas: replicas.to_vec(), division: None };
        alone.group.on_change(alone.now, change, &mut alone.sink);
        alone.group.reconfiguration.is_reconfiguring(&alone.group.replica)
    };
    assert!(!begins(ViewId(view.0 + 1), &[me, other]));
    assert!(!begins(view, &[]) && !begins(view, &[other, other]));
    assert!(begins(view, &[me, other]));
}

#[test]
fn independent_forced_recoveries_get_different_log_hashes() {
    let alone = Alone::new(0, 16_383);
    let next =
        |seed| recover::alone_after(alone.group.began(), alone.group.replica.me, &mut Rng::from_u64(seed));
    assert_ne!(next(1).chain, next(2).chain);
}

#[test]
fn leader_dismisses_only_nodes_outside_the_view() {
    let alone = Alone::new(0, 16_383);
    let told = |node| matches!(alone.group.needless(node), Some(ViewMessage::Needless { .. }));
    assert!(told(NodeId([2; 16])) && !told(alone.group.replica.me));
}
