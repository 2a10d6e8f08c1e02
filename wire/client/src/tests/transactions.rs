//! The rules of the transaction coordinator, and the routing of queries (docs/internals/partitions.md#transactions).

mod forwarding;
mod reasons;

use std::assert_matches;

use bytes::Bytes;
use haystack_fake::cluster::decode_call;
use haystack_kit::scaled;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex, SessionId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{
    Command, Decline, Effect, Outcome, Refusal, Request as Sent, RequestBody, VALUE_LIMIT,
};
use haystack_wire::message::data::{
    Action, Call, Failure, Kind, Op, OpResult, Pattern, Transaction, TransactionId, UNCOMMITTED, Verdict,
    Wanted,
};
use haystack_wire::message::envelope::Envelope;
use haystack_wire::message::fetch::{Fetch, Hold};
use haystack_wire::message::large::{LARGE_SEQ, LargeCall, LargeReply, Share};
use haystack_wire::message::query::Query;
use haystack_wire::message::query::Watch;
use haystack_wire::slot::slot_of;

use super::fake::{Act, ClientSim, key_of, lossy, ms, value};
use crate::data::{Answer, Commit, Form, LargeCommit, Request};
use crate::error::Error;
use crate::key::Key;
use crate::step::Step;
use crate::transactions::PARTICIPANTS_MAX;
use crate::{OpId, Operation};

/// A key whose slot is in the given eighth (0 to 7) of the slot range.
fn key(eighth: u16) -> Bytes {
    (0..).map(|n| Bytes::from(format!("k{n}"))).find(|key| slot_of(key).0 / 2048 == eighth).unwrap()
}

fn on_each(eighths: &[u16], action: &Action) -> Request {
    let then = eighths.iter().map(|eighth| Op { key: key(*eighth), action: action.clone() }).collect();
    Request::from(Transaction { then, ..Transaction::default() })
}

fn increment(eighths: &[u16]) -> Request {
    on_each(eighths, &Action::Increment(1))
}

fn call_of(request: &Sent) -> Option<Call> {
    match &request.body {
        RequestBody::Command(bytes) if Kind::of(bytes) == Kind::Call => Some(decode_call(bytes)),
        _ => None,
    }
}

fn kind(request: &Sent) -> Option<&'static str> {
    Some(match call_of(request)? {
        Call::Prepare { .. } => "prepare",
        Call::Execute { .. } => "execute",
        _ => "finish",
    })
}

fn has_envelope(request: &Sent) -> bool {
    matches!(&request.body, RequestBody::Command(bytes) if Envelope::open(bytes).is_some())
}

fn changed(request: Request, change: impl FnOnce(&mut Commit)) -> Request {
    let Request::Commit(mut commit) = request else { panic!("not a commit") };
    change(&mut commit);
    Request::Commit(commit)
}

fn merged(request: Request) -> Request {
    changed(request, |commit| commit.options.is_merged = true)
}

const LATCH: u64 = 7;

fn latched(request: Request) -> Request {
    changed(request, |commit| commit.options.latch = Some(LATCH))
}

fn verdict(outcome: Result<Answer, Error>) -> Verdict {
    match outcome {
        Ok(Answer::Executed { verdict, .. }) => verdict,
        other => panic!("not executed: {other:?}"),
    }
}

fn numbers(number: i64, count: usize) -> Verdict {
    Verdict::Then(vec![OpResult::Number(number); count])
}

impl ClientSim {
    /// One daemon that leads all partitions, and a client that has the map.
    fn ready(partitions: u32) -> Self {
        let mut sim = Self::new(1, 1, partitions);
        sim.run(200);
        sim
    }

    fn begin(&mut self, request: Request, timeout_ms: u64) -> OpId {
        self.client.submit(self.now, request, self.now + ms(timeout_ms)).unwrap()
    }

    fn end(&mut self, op: OpId) -> Result<Answer, Error> {
        let limit = self.now + ms(120_000);
        while !self.done.contains_key(&op) {
            assert!(self.step(limit) || self.done.contains_key(&op), "{op:?} never ends");
        }
        self.done.remove(&op).unwrap().outcome
    }

    pub(super) fn request(&mut self, request: Request, timeout_ms: u64) -> Result<Answer, Error> {
        let op = self.begin(request, timeout_ms);
        self.end(op)
    }

    /// Makes the daemon apply `act` to all calls of kind `name`.
    fn on(&mut self, name: &'static str, act: Act) {
        self.daemons[0].rule =
            Some(Box::new(move |request| (kind(request) == Some(name)).then(|| act.clone())));
    }

    /// Makes the daemon apply `act` to one group's calls of kind `name`.
    fn on_group(&mut self, name: &'static str, group: u32, act: Act) {
        self.daemons[0].rule = Some(Box::new(move |request| {
            (kind(request) == Some(name) && request.group.0 == group).then(|| act.clone())
        }));
    }

    /// The sequence numbers of the transactions that hold locks, in the order of the groups.
    fn holders(&self) -> Vec<u64> {
        self.cluster().groups.values().flat_map(|group| group.locks.values()).map(|(id, _)| id.seq).collect()
    }

    fn heal(&mut self) {
        self.daemons[0].rule = None;
    }

    /// The calls that arrived, with their groups.
    fn calls(&self) -> Vec<(&'static str, u32)> {
        self.daemons[0].seen.iter().filter_map(|request| Some((kind(request)?, request.group.0))).collect()
    }

    /// The groups that received a `Release` of [`LATCH`].
    fn released(&self) -> Vec<u32> {
        let is_release = |bytes| matches!(Query::of(bytes), Ok(Query::Release { latch: LATCH, .. }));
        let seen = self.daemons[0].seen.iter();
        seen.filter_map(|request| match &request.body {
            RequestBody::Command(bytes) if is_release(bytes) => Some(request.group.0),
            _ => None,
        })
        .collect()
    }

    fn locks(&self) -> usize {
        self.cluster().groups.values().map(|group| group.locks.len()).sum()
    }

    fn split(&mut self, group: u32, new: u32) {
        self.cluster().split(group, new);
        self.cluster().record();
    }

    fn stored(&mut self, eighth: u16) -> Option<Bytes> {
        value(self.call(Operation::get(key(eighth)), 1000))
    }

    /// Whether the primary partition still caches the first transaction's decision after the client has made another
    /// write and closed its sessions. Either would normally free the decision.
    fn keeps_first_decision(&mut self, primary: u32, eighth: u16) -> bool {
        let session = *self.cluster().group(primary).sessions.keys().next().unwrap();
        self.call(Operation::delete(key(eighth)), 1000).unwrap();
        self.client.close_sessions(self.now, self.now + ms(1000));
        self.run(100);
        self.cluster()
            .group(primary)
            .sessions
            .get(&session)
            .is_some_and(|known| known.replies.contains_key(&1))
    }
}

#[test]
fn a_single_partition_transaction_sends_one_request_and_an_empty_one_sends_nothing() {
    let mut sim = ClientSim::ready(2);
    assert_eq!(verdict(sim.request(increment(&[]), 1000)), numbers(0, 0));
    let absent = Verdict::Then(vec![OpResult::Got(None); 3]);
    assert_eq!(verdict(sim.request(on_each(&[1, 0, 1], &Action::Get), 1000)), absent);
    assert_eq!((sim.daemons[0].seen.len(), sim.client.stats().sessions), (1, 0));
    assert_eq!(verdict(sim.request(increment(&[0, 3]), 1000)), numbers(1, 2));
    assert_eq!((sim.calls(), sim.client.outstanding()), (vec![("execute", 1)], 0));
}

#[test]
fn participants_are_locked_before_execute_and_unlocked_even_if_the_transaction_fails() {
    let mut sim = ClientSim::ready(4);
    assert_eq!(verdict(sim.request(increment(&[7, 4, 0, 1]), 1000)), numbers(1, 4));
    assert_eq!(sim.calls(), [("prepare", 1), ("prepare", 3), ("execute", 4), ("finish", 1), ("finish", 3)]);
    assert!(!sim.keeps_first_decision(4, 7));
    sim.call(Operation::put(key(4), "text"), 1000).unwrap();
    let failed = verdict(sim.request(increment(&[7, 4, 0]), 1000));
    assert_eq!(failed, Verdict::Failed(Failure::NotANumber(key(4))));
    assert_eq!((sim.locks(), sim.stored(0)), (0, Some("1".into())));
}

#[test]
fn a_decision_that_a_participant_has_not_confirmed_is_never_acknowledged() {
    let mut sim = ClientSim::ready(2);
    sim.on("finish", Act::Ignore);
    let op = sim.begin(increment(&[0, 7]), 500);
    sim.run(100);
    assert!(sim.keeps_first_decision(2, 6) && sim.done.is_empty());
    assert_eq!(verdict(sim.end(op)), numbers(1, 2), "the result is known at the deadline");
    assert!(sim.keeps_first_decision(2, 6));
    sim.run(2000);
    assert_eq!(sim.client.closing(), 0);
}

#[test]
fn an_unanswered_execute_is_finished_and_keeps_its_decision_even_after_a_resolve() {
    let mut sim = ClientSim::ready(2);
    sim.on("execute", Act::ServeSilently);
    let Err(Error::Unknown(ticket)) = sim.request(increment(&[0, 7]), 500) else { panic!("must be unknown") };
    assert_eq!(ticket.key, key(7));
    assert_eq!(verdict(sim.request(Request::Resolve(ticket.clone(), Form::Transaction), 500)), numbers(1, 2));
    let resolved = sim.call(Operation::Resolve(ticket), 500);
    assert_matches!(resolved, Ok(Answer::Applied { effect: Effect::Written, .. }));
    assert!(sim.keeps_first_decision(2, 6));
    assert_eq!((sim.locks(), sim.stored(0)), (0, Some("1".into())));
}

#[test]
fn locks_are_freed_in_the_background_after_an_unknown_outcome() {
    for (act, stored) in [(Act::ServeSilently, Some(Bytes::from("1"))), (Act::Keep, None)] {
        let mut sim = ClientSim::ready(2);
        sim.on("execute", act);
        assert_matches!(sim.request(increment(&[0, 7]), 50), Err(Error::Unknown(_)));
        sim.run(10);
        assert_eq!((sim.locks(), sim.client.closing(), sim.client.outstanding()), (0, 0, 0));
        sim.release(0);
        assert_eq!((sim.stored(0), sim.stored(7)), (stored.clone(), stored));
    }
}

#[test]
fn locks_stay_while_the_outcome_is_unknown_and_are_freed_by_the_callers_resolve() {
    for resolves in [true, false] {
        let mut sim = ClientSim::ready(2);
        sim.on("execute", Act::ServeSilently);
        let op = sim.begin(increment(&[0, 7]), 50);
        sim.run(30);
        sim.daemons[0].default_act = Act::Ignore;
        let Err(Error::Unknown(ticket)) = sim.end(op) else { panic!("must be unknown") };
        sim.run(10);
        if resolves {
            sim.daemons[0].default_act = Act::Serve;
            assert_eq!(verdict(sim.request(Request::Resolve(ticket, Form::Transaction), 10)), numbers(1, 2));
        }
        sim.run(if resolves { 10 } else { 3000 });
        assert_eq!((sim.calls().contains(&("finish", 1)), sim.client.closing()), (resolves, 0));
    }
}

#[test]
fn all_prepares_are_sent_at_once_unless_they_fetch_values() {
    for (action, at_once) in [(Action::Increment(1), 63), (Action::Get, 8)] {
        let mut sim = ClientSim::ready(64);
        let map = sim.client.map().unwrap();
        let then = (1..=64).map(|group| Op { key: key_of(map, group, 0), action: action.clone() }).collect();
        sim.on("prepare", Act::Keep);
        let op = sim.begin(Request::from(Transaction { then, ..Transaction::default() }), 5000);
        sim.run(50);
        assert_eq!(sim.calls().len(), at_once);
        sim.heal();
        sim.release(0);
        assert_matches!(verdict(sim.end(op)), Verdict::Then(_));
        assert_eq!((sim.calls().len(), sim.locks()), (63 + 1 + 63, 0));
    }
}

#[test]
fn a_transaction_waits_for_a_partition_only_while_it_holds_no_later_lock() {
    for act in [Act::Refuse(Refusal::Overloaded), Act::Keep] {
        // Locks that are already in slot order are kept. Otherwise a second try starts over.
        for (group, holders) in [(1, vec![]), (2, vec![2]), (3, vec![1, 1])] {
            let mut sim = ClientSim::ready(4);
            sim.on_group("prepare", group, act.clone());
            let op = sim.begin(increment(&[0, 2, 4, 6]), 5000);
            sim.run(400);
            assert_eq!(sim.holders(), holders);
            sim.heal();
            assert_eq!(verdict(sim.end(op)), numbers(1, 4));
            // The delayed `Prepare` calls of both tries now arrive after their `Finish`.
            sim.release(0);
            sim.run(10);
            assert_eq!(sim.locks(), 0, "{act:?} in group {group}: {:?}", sim.calls());
            assert_eq!(verdict(sim.request(increment(&[0, 2, 4, 6]), 100)), numbers(2, 4));
        }
    }
}

#[test]
fn a_waiting_transaction_starts_over_before_its_locks_time_out() {
    for (call, group) in [("prepare", 2), ("execute", 4)] {
        let mut sim = ClientSim::ready(4);
        sim.on_group(call, group, Act::Refuse(Refusal::Overloaded));
        let op = sim.begin(increment(&[0, 2, 6]), 5000);
        sim.run(950);
        assert_eq!(sim.holders()[0], 2);
        sim.heal();
        assert_eq!((verdict(sim.end(op)), sim.locks()), (numbers(1, 3), 0));
    }
}

#[test]
fn a_commit_that_is_refused_after_an_unanswered_attempt_is_fenced_promptly() {
    for refusal in [Refusal::Declined(Decline::Watched), Refusal::Malformed] {
        for (first, expected) in
            [(Act::Ignore, Err(Error::Refused(refusal.clone()))), (Act::ServeSilently, Ok(()))]
        {
            let mut sim = ClientSim::ready(2);
            sim.on("execute", first);
            let op = sim.begin(merged(increment(&[0, 7])), 150);
            sim.run(50);
            sim.on("execute", Act::Refuse(refusal.clone()));
            assert_eq!(sim.end(op).map(drop), expected);
            sim.run(10);
            assert_eq!((sim.locks(), sim.stored(0).is_some()), (0, expected.is_ok()));
        }
    }
}

#[test]
fn a_queued_take_is_resent_at_once_and_does_not_change_the_response_time() {
    let mut sim = ClientSim::ready(1);
    sim.daemons[0].default_act = Act::Keep;
    let keys = vec![Wanted { key: key(0), needs_value: true }];
    let op = sim.begin(
        Request::Query(Query::Fetch(Fetch { latch: Some((1, Hold::Millis(250))), ..Fetch::of(keys) })),
        5000,
    );
    for attempts in 2..10 {
        sim.run(50);
        sim.release_as(0, &Act::Refuse(Refusal::Overloaded));
        sim.run(3);
        assert_eq!(sim.daemons[0].seen.len(), attempts);
    }
    sim.release(0);
    sim.end(op).unwrap();
    assert_eq!(sim.client.answer_time().smoothed(), ms(0));
}

#[test]
fn an_unanswered_prepare_fails_definitely_and_its_locks_are_released_despite_a_split() {
    let mut sim = ClientSim::ready(2);
    sim.on("prepare", Act::ServeSilently);
    let op = sim.begin(increment(&[0, 3, 7]), 500);
    sim.run(50);
    sim.split(1, 3);
    assert!(sim.end(op).unwrap_err().is_definite());
    assert_eq!((sim.locks(), sim.client.closing()), (2, 1));
    sim.run(100);
    assert_eq!((sim.locks(), sim.client.closing()), (0, 0));
    assert!(sim.calls().iter().all(|(kind, _)| *kind != "execute"));
}

#[test]
fn a_final_refusal_ends_a_transaction_promptly_and_releases_its_locks() {
    for (call, refusal) in [("prepare", Refusal::Malformed), ("execute", Refusal::Full)] {
        let mut sim = ClientSim::ready(2);
        sim.on(call, Act::Ignore);
        let op = sim.begin(increment(&[0, 7]), 60_000);
        let start = sim.now;
        sim.run(50);
        sim.on(call, Act::Refuse(refusal.clone()));
        assert_eq!(sim.end(op), Err(Error::Refused(refusal)));
        sim.run(50);
        assert!(sim.now - start < ms(1000) && sim.locks() == 0);
    }
}

#[test]
fn a_transaction_aborted_by_recovery_is_retried_with_a_longer_lock_timeout() {
    let mut sim = ClientSim::ready(2);
    sim.on("execute", Act::Keep);
    let op = sim.begin(increment(&[0, 7]), 5000);
    sim.run(50);
    let id = sim.cluster().group(1).locks[&key(0)].0;
    sim.cluster().group(2).resolve(id.session, id.seq, id.primary);
    sim.heal();
    sim.release(0);
    assert_eq!(verdict(sim.end(op)), numbers(1, 2));
    let prepares = sim.daemons[0].seen.iter().filter_map(|request| match call_of(request)? {
        Call::Prepare { id, timeout_ms, .. } => Some((id.seq, timeout_ms / 1000)),
        _ => None,
    });
    assert_eq!((prepares.collect::<Vec<_>>(), sim.locks()), (vec![(1, 1), (2, 2)], 0));
}

#[test]
fn an_unanswered_execute_applies_once_if_its_primary_partition_splits() {
    for (act, prepares) in [(Act::ServeSilently, 0), (Act::Keep, 1)] {
        let mut sim = ClientSim::ready(1);
        sim.on("execute", act);
        let op = sim.begin(increment(&[0, 7]), 5000);
        sim.run(50);
        sim.split(1, 2);
        sim.heal();
        // The client learns of the split before it repeats the call.
        sim.stored(7);
        assert_eq!(verdict(sim.end(op)), numbers(1, 2));
        sim.release(0);
        assert_eq!((sim.stored(0), sim.stored(7)), (Some("1".into()), Some("1".into())));
        assert_eq!(sim.calls().iter().filter(|(kind, _)| *kind == "prepare").count(), prepares);
    }
}

#[test]
fn an_unanswered_execute_is_fenced_and_repeated_if_its_session_began_after_a_split() {
    let mut sim = ClientSim::ready(1);
    sim.cluster().split(1, 2);
    sim.on("execute", Act::Keep);
    let op = sim.begin(increment(&[7]), 5000);
    sim.run(50);
    sim.cluster().record();
    // Unlike a real leader, the fake group cannot tell such a session from an expired one.
    sim.daemons[0].rule = Some(Box::new(|request| {
        let is_fence = matches!(&request.body, RequestBody::Command(bytes)
            if matches!(decode_whole(bytes, "Command"), Ok(Command::Resolve { .. })));
        (is_fence && request.group == GroupId(2)).then_some(Act::Answer(Outcome::NeverApplies))
    }));
    assert_eq!(verdict(sim.end(op)), numbers(1, 1));
    sim.release(0);
    assert_eq!(sim.stored(7), Some("1".into()));
}

#[test]
fn a_transaction_aborts_if_a_participant_starts_a_new_history_before_execute() {
    let mut sim = ClientSim::ready(4);
    sim.daemons[0].rule = Some(Box::new(|request| {
        (kind(request).is_some() && request.group == GroupId(2)).then_some(Act::Keep)
    }));
    let op = sim.begin(increment(&[0, 2, 7]), 5000);
    sim.run(30);
    sim.cluster().map().partitions[0].history = HistoryId(1);
    sim.cluster().record();
    sim.stored(0);
    sim.heal();
    assert_matches!(sim.end(op), Err(Error::HistoryForked { maybe_applied: false, .. }));
    sim.run(50);
    assert_eq!((sim.locks(), sim.stored(7)), (0, None));
}

#[test]
fn a_large_commit_aborts_if_a_partition_starts_a_new_history_before_the_decision() {
    let call = |request: &Sent| match &request.body {
        RequestBody::Command(command) => LargeCall::of(command),
        _ => None,
    };
    let share = Share { slots: SlotRange { first: Slot(0), last: Slot(16383) }, below: LogIndex(9) };
    let staged = Act::Answer(LargeReply::Staged(share).into());
    for forked in [0, 3] {
        let mut sim = ClientSim::ready(4);
        let at_once = staged.clone();
        sim.daemons[0].rule = Some(Box::new(move |request| {
            Some(match call(request)? {
                LargeCall::Open { primary, .. } => {
                    let session = SessionId { group: request.group, index: LogIndex(1) };
                    Act::Answer(LargeReply::Opened(TransactionId { session, seq: LARGE_SEQ, primary }).into())
                }
                LargeCall::Stage { .. } if request.group == GroupId(4) => Act::Keep,
                LargeCall::Stage { .. } => at_once.clone(),
                _ => Act::Answer(LargeReply::Done.into()),
            })
        }));
        let then = [0, 7].map(|eighth| Op { key: key(eighth), action: Action::Delete }).into();
        let transaction = Transaction { then, ..Transaction::default() };
        let op =
            sim.begin(Request::Large(Box::new(LargeCommit { transaction, ..LargeCommit::default() })), 5000);
        sim.run(30);
        sim.cluster().map().partitions[forked].history = HistoryId(1);
        sim.cluster().record();
        sim.stored(2 * forked as u16);
        sim.release_as(0, &staged);
        assert_matches!(sim.end(op), Err(Error::HistoryForked { maybe_applied: false, .. }));
        sim.run(50);
        assert_matches!(sim.daemons[0].seen.iter().rev().find_map(call), Some(LargeCall::Abort { .. }));
    }
}

#[test]
fn a_large_commit_that_begins_with_an_outdated_map_starts_again_in_the_new_history() {
    let mut sim = ClientSim::ready(1);
    sim.daemons[0].rule = Some(Box::new(|request| {
        let RequestBody::Command(command) = &request.body else { return None };
        let session = SessionId { group: request.group, index: LogIndex(1) };
        let share = Share { slots: SlotRange { first: Slot(0), last: Slot(16383) }, below: LogIndex(9) };
        // The model refuses requests of the old history.
        Some(Act::Answer(match LargeCall::of(command).filter(|_| request.history == HistoryId(1))? {
            LargeCall::Open { primary, .. } => {
                LargeReply::Opened(TransactionId { session, seq: LARGE_SEQ, primary }).into()
            }
            LargeCall::Stage { .. } => LargeReply::Staged(share).into(),
            LargeCall::Decide { .. } => Outcome::Executed { at: UNCOMMITTED, decision: Bytes::new() },
            _ => LargeReply::Done.into(),
        }))
    }));
    sim.cluster().map().partitions[0].history = HistoryId(1);
    sim.cluster().record();
    let transaction = Transaction::single(key(0), Action::Delete);
    let op = sim.begin(Request::Large(Box::new(LargeCommit { transaction, ..LargeCommit::default() })), 5000);
    assert_matches!(sim.end(op), Ok(Answer::Executed { verdict: Verdict::Then(_), .. }));
}

#[test]
fn a_large_commit_whose_session_has_expired_is_decided_in_a_new_one() {
    let mut sim = ClientSim::ready(1);
    let has_expired = std::cell::Cell::new(false);
    sim.daemons[0].rule = Some(Box::new(move |request| {
        let RequestBody::Command(command) = &request.body else { return None };
        let session = SessionId { group: request.group, index: LogIndex(1) };
        let share = Share { slots: SlotRange { first: Slot(0), last: Slot(16383) }, below: LogIndex(9) };
        Some(Act::Answer(match LargeCall::of(command)? {
            LargeCall::Open { primary, .. } => {
                LargeReply::Opened(TransactionId { session, seq: LARGE_SEQ, primary }).into()
            }
            LargeCall::Stage { .. } => LargeReply::Staged(share).into(),
            LargeCall::Decide { .. } if !has_expired.replace(true) => Outcome::SessionExpired,
            LargeCall::Decide { .. } => Outcome::Executed { at: UNCOMMITTED, decision: Bytes::new() },
            _ => LargeReply::Done.into(),
        }))
    }));
    let transaction = Transaction::single(key(0), Action::Delete);
    let op = sim.begin(Request::Large(Box::new(LargeCommit { transaction, ..LargeCommit::default() })), 5000);
    assert_matches!(sim.end(op), Ok(Answer::Executed { verdict: Verdict::Then(_), .. }));
}

#[test]
fn remote_values_that_do_not_fit_into_execute_fail_the_transaction() {
    let mut sim = ClientSim::ready(4);
    for eighth in [0, 2, 4] {
        sim.call(Operation::put(key(eighth), vec![0; VALUE_LIMIT]), 5000).unwrap();
    }
    let outcome = sim.request(on_each(&[0, 2, 4, 6], &Action::Get), 20_000);
    assert_eq!(verdict(outcome), Verdict::Failed(Failure::TooLarge));
    sim.run(500);
    assert_eq!(sim.locks(), 0);
}

#[test]
fn contending_transactions_apply_once_each_through_loss_and_splits() {
    for seed in 0..scaled(10) {
        let mut sim = ClientSim::new(seed, 3, 2);
        sim.network.faults = lossy(0.05);
        let mut expected = [0; 8];
        let mut ops = Vec::new();
        for round in 0..100 {
            let eighths: Vec<u16> = (0..3).map(|_| sim.rng.below(8) as u16).collect();
            eighths.iter().for_each(|eighth| expected[usize::from(*eighth)] += 1);
            ops.push(sim.begin(increment(&eighths), 100_000));
            sim.run(5);
            if round % 20 == 19 {
                sim.split(1 + round / 20, 3 + round / 20);
            }
        }
        ops.into_iter().for_each(|op| assert_matches!(verdict(sim.end(op)), Verdict::Then(_)));
        for (eighth, count) in (0..).zip(expected) {
            let stored = value(sim.call(Operation::get(key(eighth)), 10_000));
            assert_eq!(stored, Some(count.to_string().into()), "seed {seed}");
        }
        sim.run(2000);
        assert_eq!(sim.locks(), 0, "seed {seed}");
    }
}

#[test]
fn a_plain_write_can_be_resolved_as_a_transaction() {
    let mut sim = ClientSim::ready(1);
    sim.call(Operation::put("a", "0"), 1000).unwrap();
    sim.daemons[0].default_act = Act::ServeSilently;
    let Err(Error::Unknown(ticket)) = sim.call(Operation::delete("a"), 300) else {
        panic!("must be unknown")
    };
    sim.daemons[0].default_act = Act::Serve;
    let resolved = verdict(sim.request(Request::Resolve(ticket, Form::Transaction), 1000));
    assert_matches!(&resolved, Verdict::Then(results) if matches!(results[..], [OpResult::Done { previous: Some(_) }]));
}

#[test]
fn a_long_poll_waits_without_retries_and_follows_a_new_leader_at_once() {
    let mut sim = ClientSim::new(1, 3, 1);
    sim.stored(0);
    let estimate = sim.client.answer_time().smoothed();
    let watch = Request::Query(Query::Watch(Watch {
        wait_ms: 5000,
        ..Watch::of(
            sim.client.map().unwrap().partitions[0].slots(),
            HistoryId(0),
            Pattern::Key(key(0)),
            Some(LogIndex(1)),
        )
    }));
    sim.daemons[0].script.push_back(Act::Keep);
    let op = sim.begin(watch.clone(), 10_000);
    sim.run(4000);
    sim.release(0);
    sim.end(op).unwrap();
    assert_eq!((sim.client.stats().retries, sim.client.answer_time().smoothed()), (0, estimate));

    sim.daemons[0].script.push_back(Act::Ignore);
    let op = sim.begin(watch, 10_000);
    sim.run(100);
    sim.cluster().group(1).leader = Some(1);
    sim.stored(0);
    sim.run(20);
    assert!(sim.done[&op].outcome.is_ok());
}

#[test]
fn a_transaction_that_starts_over_releases_its_latches() {
    let mut sim = ClientSim::ready(4);
    sim.on_group("prepare", 1, Act::Refuse(Refusal::Overloaded));
    let op = sim.begin(latched(increment(&[0, 2, 6, 7])), 5000);
    sim.run(100);
    assert_eq!(sim.released(), [1, 2, 4]);
    assert!(!has_envelope(sim.daemons[0].seen.last().unwrap()));
    sim.heal();
    assert_eq!(verdict(sim.end(op)), numbers(1, 4));
    assert_eq!((sim.client.closing(), sim.client.transactions.participating, sim.done.len()), (0, 0, 0));
}

#[test]
fn a_commit_releases_its_latch_in_the_primary_before_it_waits_for_a_participant() {
    let mut sim = ClientSim::ready(2);
    sim.on_group("prepare", 1, Act::Refuse(Refusal::Overloaded));
    let op = sim.begin(latched(increment(&[0, 7])), 5000);
    sim.run(20);
    assert_eq!(sim.released(), [1, 2]);
    sim.heal();
    assert_eq!(verdict(sim.end(op)), numbers(1, 2));
}

#[test]
fn a_read_only_commit_in_one_partition_releases_its_latch() {
    let mut sim = ClientSim::ready(2);
    sim.request(latched(on_each(&[0, 1], &Action::Get)), 1000).unwrap();
    sim.run(10);
    assert_eq!((sim.released(), sim.client.closing()), (vec![1], 0));
}

#[test]
fn transactions_across_partitions_wait_while_too_many_participants_are_in_flight() {
    let mut sim = ClientSim::ready(2);
    sim.client.transactions.participating = PARTICIPANTS_MAX - 1;
    sim.on("prepare", Act::Keep);
    let ops = [[0, 4], [1, 5], [2, 6]].map(|eighths| sim.begin(increment(&eighths), 5000));
    assert!(sim.request(increment(&[3, 7]), 30).unwrap_err().is_definite());
    assert_eq!(verdict(sim.request(increment(&[7]), 30)), numbers(1, 1));
    assert_eq!(sim.calls(), [("prepare", 1), ("execute", 2)]);
    sim.heal();
    sim.release(0);
    for op in ops {
        assert_eq!(verdict(sim.end(op)), numbers(1, 2));
    }
    assert_eq!((sim.locks(), sim.client.transactions.participating), (0, PARTICIPANTS_MAX - 1));
}

#[test]
fn give_up_ends_a_transaction_whether_or_not_it_has_restarted() {
    for restarts in [false, true] {
        let mut sim = ClientSim::ready(1);
        sim.on("execute", Act::Refuse(Refusal::Overloaded));
        let op = sim.begin(increment(&[0]), 5000);
        sim.run(50);
        if restarts {
            sim.client.follow(sim.now, Key::of_id(op), Step::TryAgain);
        }
        sim.client.give_up(sim.now, op);
        sim.run(10);
        assert!(sim.done[&op].outcome.is_err() && sim.client.transactions.restarted.is_empty());
    }
}
