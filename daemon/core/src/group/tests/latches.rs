//! Latches, commit options, and the order in which waiting writers are served.

use std::collections::BTreeMap;

use haystack_wire::codec::{Encode, encode_whole};
use haystack_wire::level::Level;
use haystack_wire::message::data::{
    self, Action, Call, Condition, Expiry, Observed, Op, Pattern, Response, Test, Transaction, TransactionId,
    Update, Wanted, stamp,
};
use haystack_wire::message::envelope::{CommitOptions, Envelope};
use haystack_wire::message::fetch::{Fetch, HOLD_MAX_MS, Hold};
use haystack_wire::message::query::Query;
use haystack_wire::message::reservation::Guard;

use super::splits::{OLD, Three};
use super::*;

mod collections;
mod counts;
mod fairness;
mod guards;
mod large;
mod lock_queues;
mod options;
mod scopes;
mod trackers;
mod waits;

const PLAIN: CommitOptions = CommitOptions {
    latch: None,
    is_merged: false,
    is_immediate: false,
    precedes_backups: false,
    is_draining: false,
    no_unacked: None,
    guard: Guard { since: LogIndex::ZERO, keys: Vec::new(), scopes: Vec::new() },
};
const HOLD_MS: u32 = 250;

fn latched(latch: u64) -> CommitOptions {
    CommitOptions { latch: Some(latch), ..PLAIN }
}

/// Each letter of `names` is a key.
fn keys(names: &str) -> impl Iterator<Item = Bytes> {
    names.bytes().map(|name| vec![name].into())
}

fn wanted(names: &str) -> Vec<Wanted> {
    keys(names).map(|key| Wanted { key, needs_value: true }).collect()
}

fn take(latch: u64, names: &str) -> Query {
    Query::Fetch(Fetch { latch: Some((latch, Hold::Millis(HOLD_MS))), ..Fetch::of(wanted(names)) })
}

fn release(latch: u64) -> Query {
    Query::Release { latch, key: "a".into() }
}

fn transaction_id(seq: u64) -> TransactionId {
    TransactionId { session: SessionId { group: GroupId(2), index: LogIndex(1) }, seq, primary: Slot(0) }
}

fn prepare(seq: u64, names: &str) -> Call {
    Call::Prepare { id: transaction_id(seq), timeout_ms: 30_000, growth: 0, keys: wanted(names) }
}

fn finish(seq: u64, names: &str) -> Call {
    Call::Finish { id: transaction_id(seq), updates: Vec::new(), unchanged: keys(names).collect() }
}

fn request(id: u64, command: Bytes) -> Request {
    Request { id, group: GroupId(1), history: HistoryId(0), body: RequestBody::Command(command) }
}

/// A leader with a session. Like a node, it resubmits commands, and runs timers only when the group asks for it.
struct Leader {
    alone: Alone,
    session: SessionId,
    last_id: u64,
    outcomes: BTreeMap<u64, Outcome>,
}

impl Leader {
    fn new() -> Self {
        let mut alone = Alone::new(0, 16_383);
        let session = alone.open();
        alone.sink.clear();
        Self { alone, session, last_id: 0, outcomes: BTreeMap::new() }
    }

    fn store(&self) -> &Store {
        self.alone.group.store().unwrap()
    }

    fn put(&self, seq: u64, key: &'static str) -> Command {
        let write = Write::Put { key: key.into(), value: seq.to_string().into() };
        Command::Write { session: self.session, seq, ack_below: 1, write }
    }

    fn transact(&self, seq: u64, transaction: Transaction) -> Call {
        Call::Execute { session: self.session, seq, ack_below: 1, transaction, remote: Vec::new() }
    }

    fn increment(&self, seq: u64, names: &str) -> Call {
        let then = keys(names).map(|key| Op { key, action: Action::Increment(1) }).collect();
        self.transact(seq, Transaction { then, ..Transaction::default() })
    }

    /// Submits a request without applying anything, and returns its ID.
    fn submit(&mut self, command: Bytes) -> u64 {
        self.last_id += 1;
        let Alone { group, now, sink, .. } = &mut self.alone;
        let reply_to = ReplyTo { received: *now, ..ORIGIN };
        assert_eq!(
            group.on_request(*now, reply_to, Rights::ALL, &request(self.last_id, command), sink),
            Handled::Taken
        );
        self.last_id
    }

    fn settle(&mut self) {
        let Alone { group, now, sink, .. } = &mut self.alone;
        group.flush(*now, sink);
        while !sink.is_empty() {
            while let Some(output) = sink.pop_front() {
                match output {
                    Out::Reply { reply, .. } => {
                        assert_eq!(self.outcomes.insert(reply.id, reply.outcome), None, "a second reply");
                    }
                    Out::Retry { reply_to, request } => {
                        _ = group.on_request(*now, reply_to, Rights::ALL, &request, sink)
                    }
                    _ => {}
                }
            }
            group.flush(*now, sink);
        }
    }

    fn send(&mut self, message: &impl Encode) -> u64 {
        self.send_with(PLAIN, message)
    }

    fn send_with(&mut self, options: CommitOptions, message: &impl Encode) -> u64 {
        let id = self.submit(Envelope::wrap(Level::LATEST, &options, &encode_whole(message)));
        self.settle();
        id
    }

    /// Sends a request, and returns whether it was served at once.
    fn serves(&mut self, message: &impl Encode) -> bool {
        let id = self.send(message);
        self.is_served(id)
    }

    /// Sends a call that must be answered at once, and returns its refusal, if any.
    fn commit(&mut self, options: CommitOptions, call: &Call) -> Option<Refusal> {
        let id = self.send_with(options, call);
        self.refusal(id)
    }

    fn pass(&mut self, ms: u32) {
        for _ in 0..ms {
            let Alone { group, now, sink, .. } = &mut self.alone;
            *now += Duration::from_millis(1);
            if group.poll_timeout().is_some_and(|at| at <= *now) {
                group.handle_timeout(*now, sink);
                self.settle();
            }
        }
    }

    fn waits(&self, id: u64) -> bool {
        !self.outcomes.contains_key(&id)
    }

    fn refusal(&self, id: u64) -> Option<Refusal> {
        if let Outcome::Refused(refusal) = &self.outcomes[&id] { Some(refusal.clone()) } else { None }
    }

    fn is_served(&self, id: u64) -> bool {
        !self.waits(id) && self.refusal(id).is_none()
    }

    /// The value of the first key in the answer to a `Fetch`.
    fn value(&self, id: u64) -> Option<Bytes> {
        let Outcome::Response(response) = &self.outcomes[&id] else { panic!("{:?}", self.outcomes[&id]) };
        let Response::Observed { keys, .. } = &**response else { panic!("{response:?}") };
        if let Observed::Present(item) = &keys[0] { Some(item.value.clone()) } else { None }
    }

    /// Appends a call without admission, like an entry inherited from an earlier leader.
    fn inherit(&mut self, call: &Call) {
        self.alone.group.append_unchecked(&stamp(1, &encode_whole(call)));
    }
}

#[test]
fn peek_needs_no_read_round_but_take_does() {
    let mut three = Three::with_leases(Duration::ZERO);
    three.copies = true;
    three.pass(Duration::from_secs(3));
    for (message, is_answered) in [(Query::Fetch(Fetch::peek(wanted("a"))), true), (take(1, "a"), false)] {
        let reply_to = ReplyTo { received: three.now, ..ORIGIN };
        let mut sink = Sink::new();
        three.groups[0].on_request(
            three.now,
            reply_to,
            Rights::ALL,
            &request(1, encode_whole(&message)),
            &mut sink,
        );
        three.groups[0].flush(three.now, &mut sink);
        assert_eq!(sink.iter().any(|output| matches!(output, Out::Reply { .. })), is_answered);
    }
    three.pass(Duration::from_secs(1));
    assert_eq!(three.groups[0].store().unwrap().stats().turns_granted, 1);
}

#[test]
fn peek_and_take_wait_for_locks_and_for_expiry() {
    for message in [Query::Fetch(Fetch::peek(wanted("ab"))), take(1, "ab")] {
        let mut leader = Leader::new();
        let then =
            vec![Op { key: "a".into(), action: Action::Put { value: "v".into(), expiry: Expiry::After(5) } }];
        leader.send(&leader.transact(1, Transaction { then, ..Transaction::default() }));
        leader.send(&prepare(1, "b"));
        leader.submit(encode_whole(&finish(1, "b")));
        leader.alone.now += Duration::from_millis(10);
        let read = leader.send(&message);
        assert_eq!(leader.value(read), None);

        let mut leader = Leader::new();
        leader.send(&prepare(1, "b"));
        let read = leader.send(&message);
        assert!(leader.waits(read));
        leader.send(&finish(1, "b"));
        assert!(leader.is_served(read));
    }
}

#[test]
fn take_sees_earlier_appended_writes_and_delays_later_ones() {
    let mut leader = Leader::new();
    leader.submit(encode_whole(&leader.put(1, "a")));
    let latch = leader.submit(encode_whole(&take(1, "a")));
    let later = [
        leader.send(&leader.put(7, "a")),
        leader.send(&leader.increment(3, "a")),
        leader.send(&prepare(1, "a")),
    ];
    assert_eq!(leader.value(latch).unwrap(), "1");
    assert!(later.iter().all(|id| leader.waits(*id)));
    assert_eq!(leader.commit(latched(1), &leader.increment(4, "a")), None);
    assert!(later.iter().all(|id| leader.is_served(*id)));
    assert_eq!(leader.store().keys().get(b"a").unwrap().value, "8");
}

#[test]
fn take_waits_for_the_lock_of_an_inherited_prepare() {
    let mut leader = Leader::new();
    leader.inherit(&prepare(1, "a"));
    let latch = leader.send(&take(1, "a"));
    assert_eq!(leader.store().stats().turns_granted, 0);
    leader.send(&finish(1, "a"));
    assert!(leader.is_served(latch));
}

#[test]
fn latch_does_not_delay_reads_fences_recovery_or_other_keys() {
    let mut leader = Leader::new();
    assert!(leader.serves(&take(1, "a")));
    assert!(leader.serves(&Query::Fetch(Fetch::plain(wanted("a")))));
    assert!(leader.serves(&Command::Resolve { session: leader.session, seq: 1, key: "a".into() }));
    assert!(leader.serves(&finish(1, "a")));
    assert!(leader.serves(&Call::Recover { id: transaction_id(1) }));
    assert!(leader.serves(&leader.put(2, "b")));
}

#[test]
fn no_write_is_appended_between_a_latch_and_its_lock() {
    let mut leader = Leader::new();
    leader.send(&take(1, "a"));
    leader.submit(Envelope::encode_call(Level::LATEST, &latched(1), &prepare(1, "a")));
    let len = leader.alone.group.broadcast().len();
    let put = leader.send(&leader.put(1, "a"));
    assert_eq!(leader.alone.group.broadcast().len(), len);
    assert_eq!(leader.commit(latched(1), &prepare(1, "a")), None, "a repeated Prepare passes the waiters");
    leader.send(&finish(1, "a"));
    assert!(leader.is_served(put));
}

#[test]
fn a_renewal_extends_a_latch_and_adds_keys_to_it() {
    let mut leader = Leader::new();
    let renew = |names| Query::Fetch(Fetch { latch: Some((1, Hold::Renewable)), ..Fetch::of(wanted(names)) });
    leader.send(&renew("a"));
    leader.pass(4000);
    assert!(leader.serves(&renew("b")));
    leader.pass(4999);
    let puts = [leader.send(&leader.put(1, "a")), leader.send(&leader.put(2, "b"))];
    assert!(puts.iter().all(|put| leader.waits(*put)));
    leader.pass(1);
    assert!(puts.iter().all(|put| leader.is_served(*put)));
}

#[test]
fn silent_holder_times_out_while_the_partition_clock_is_zero() {
    for (hold_ms, lasts) in [(237, 237), (u32::MAX, HOLD_MAX_MS)] {
        let mut leader = Leader::new();
        let message =
            Query::Fetch(Fetch { latch: Some((1, Hold::Millis(hold_ms))), ..Fetch::of(wanted("a")) });
        leader.send(&message);
        leader.send(&take(2, "a"));
        leader.pass(lasts - 1);
        assert!(leader.serves(&message), "a duplicate is answered, but does not extend the latch");
        let put = leader.send(&leader.put(1, "a"));
        assert!(leader.waits(put));
        leader.pass(1);
        assert!(leader.is_served(put), "the second Take was not retried, so it gets no latch");
        let stats = leader.store().stats();
        assert_eq!((leader.store().clock(), stats.turns_granted, stats.turns_timed_out), (0, 1, 1));
        leader.pass(10_000);
        assert_eq!(leader.alone.group.requests.poll_timeout(), None);
    }
}

#[test]
fn duplicate_and_late_takes_reserve_nothing() {
    let mut leader = Leader::new();
    leader.send(&take(1, "a"));
    let cancelled = [leader.send(&take(2, "a")), leader.send(&take(2, "a"))];
    assert!(leader.serves(&release(2)) && leader.serves(&release(3)));
    assert!(cancelled.iter().all(|id| leader.refusal(*id) == Some(Refusal::Overloaded)));
    assert_eq!(leader.commit(latched(1), &leader.increment(9, "a")), None);
    for latch in 1..=3 {
        assert!(leader.serves(&take(latch, "a")));
        assert!(leader.serves(&leader.put(latch, "a")));
    }
}

#[test]
fn role_change_drops_latches_and_refuses_each_waiter_once() {
    let mut leader = Leader::new();
    leader.send(&take(1, "a"));
    let waiters = [leader.send(&leader.put(1, "a")), leader.submit(encode_whole(&take(2, "a")))];
    let Alone { group, now, sink, .. } = &mut leader.alone;
    group.replica.broadcast.step_down(*now);
    group.pump(*now, sink);
    let ballot = group.replica.broadcast.promised();
    group.replica.broadcast.lead(*now, Ballot { n: ballot.n + 1, ..ballot });
    leader.settle();
    assert!(waiters.iter().all(|id| leader.refusal(*id) == Some(Refusal::NotLeader)));
    assert!(leader.serves(&leader.put(1, "a")));
}

#[test]
fn latch_requests_for_another_groups_key_are_refused() {
    let refused = Outcome::Refused(Refusal::WrongGroup { slot: slot_of(b"a"), epoch: Epoch(5) });
    for message in [Query::Fetch(Fetch::peek(wanted("a"))), take(1, "a"), release(1)] {
        assert_eq!(Alone::new(0, 1).ask(RequestBody::Command(encode_whole(&message))), refused);
    }
}
