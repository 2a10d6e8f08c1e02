//! Takes units through each state of an executor, whose cluster is the test.

use std::assert_matches;

use bytes::Bytes;
use haystack_client_core::data::Answer;
use haystack_client_core::{Client, Config};
use haystack_commands::blocking::{Attempt, Blocking, KeyState};
use haystack_commands::context::Context;
use haystack_commands::limits::{Limits, TIMEOUT};
use haystack_commands::op::Op;
use haystack_commands::table::{self, Command};
use haystack_wire::message::data::{Item, Observed, OpResult, Response, UNCOMMITTED, Verdict};
use haystack_wire::rng::Rng;

use super::*;
use crate::execution::backend::Outcome;
use crate::execution::report::{Decline, Report};
use crate::execution::unit::{Kind, Step};

const NOW: Instant = Instant::ZERO;
const OWNER: ConnectionId = ConnectionId(1);

fn op(line: &'static str) -> Op {
    let words: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
    let table::Kind::Data(definition) = Command::of(&words).unwrap().kind else {
        panic!("no command on data")
    };
    Op::parse(definition, &words, Context { value_limit: 99, ..Context::default() }).unwrap()
}

fn unit(lines: &'static str) -> Unit {
    let steps: Vec<_> = lines.split("; ").map(op).map(Step::Op).collect();
    let kind = if steps.len() > 1 { Kind::Pipeline(Box::default()) } else { Kind::Atomic(Vec::new()) };
    Unit { kind, ..Unit::new(OWNER, steps, NOW + TIMEOUT) }
}

fn absent(count: usize) -> Outcome {
    let keys = vec![Observed::Absent { unset_from: Default::default() }; count];
    Ok(Answer::Response(Response::Observed { at: Default::default(), keys }))
}

fn executed(results: Vec<OpResult>) -> Outcome {
    Ok(Answer::Executed { at: UNCOMMITTED, verdict: Verdict::Then(results) })
}

fn start(limits: Limits) -> (Executor, Backend) {
    let mut rng = Rng::from_u64(1);
    let client = Client::new(Config::new(vec![([127, 0, 0, 1], 7400).into()]), NOW, rng.fork()).unwrap();
    let mut backend = Backend::new(client, rng, Default::default(), Default::default(), Default::default());
    backend.limits = limits;
    (Executor::default(), backend)
}

/// Checks the name of the owner's state, wait or result.
#[track_caller]
fn expect(executor: &Executor, name: &str) {
    let done = executor.done.iter().rfind(|ended| ended.owner == OWNER);
    let found = match executor.states.all.get(&OWNER) {
        Some(State::Waiting(_, wait)) => format!("{wait:?}"),
        Some(state) => format!("{state:?}"),
        None => format!("{:?}", done.unwrap().result),
    };
    assert!(found.starts_with(name), "{found}");
}

#[test]
fn a_direct_read_of_an_empty_value_continues_in_a_txn() {
    let (executor, backend) = &mut start(Limits::SMALL);
    executor.submit(backend, unit("GET k"));
    expect(executor, "Direct");
    let empty = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
    executor.handle_direct(backend, OWNER, executed(vec![OpResult::Got(Some(empty.clone()))]));
    expect(executor, "InTxn");
    let keys = vec![Observed::Present(empty)];
    executor.handle_txn(
        backend,
        (1, 0),
        Ok(Answer::Response(Response::Observed { at: Default::default(), keys })),
    );
    expect(executor, "Ok(Replies([Bulk(b\"\")]))");
    executor.submit(backend, unit("GET a; GET b"));
    expect(executor, "Reading");
    executor.handle_reads(backend, (2, 0), absent(2));
    expect(executor, "Ok(Replies([Nil, Nil]))");
}

#[test]
fn a_write_probes_queues_runs_in_a_txn_and_escalates() {
    let (executor, backend) = &mut start(Limits::SMALL);
    executor.submit(backend, Unit { owner: ConnectionId(2), ..unit("HSETNX k a 1") });
    backend.health.is_out_of_touch = true;
    executor.submit(backend, unit("HSETNX k b 1"));
    expect(executor, "Probe");
    executor.handle_probe(backend, (OWNER, 2, 0), absent(1));
    expect(executor, "Keys");
    executor.cancel(backend, ConnectionId(2));
    expect(executor, "InTxn");
    executor.handle_txn(backend, (3, 0), Err(Failure::too_large(&backend.limits)));
    expect(executor, "Escalated");

    let (lane, lane_backend) = &mut start(Limits::large(TIMEOUT, 1 << 20));
    let Some(Transfer::Run(unit)) = executor.escalations.outbox.pop_front() else { panic!("no transfer") };
    let owner = lane.accept(lane_backend, *unit);
    assert_matches!(lane.states.all[&owner], State::Waiting(_, WaitFor::Memory(_)));
    lane.handle_timeout(lane_backend);
    lane.handle_txn(lane_backend, (2, 0), absent(1));
    lane.handle_txn(lane_backend, (2, 0), executed(Vec::new()));
    let Some(Transfer::Done(_, done)) = lane.escalations.outbox.pop_front() else { panic!("no result") };
    executor.handle_bulk_result(OWNER, done);
    expect(executor, "Ok(Replies([Integer(1)]))");
}

#[test]
fn a_declined_unit_runs_here_and_an_overdue_one_does_not_queue() {
    let (executor, backend) = &mut start(Limits::SMALL);
    executor.forward(backend, unit("HSET k a 1"), false);
    expect(executor, "Forwarded");
    executor.handle_report(
        backend,
        OWNER,
        Ok(Answer::Forwarded(Report::Declined(Decline::Other).encode(), None)),
    );
    expect(executor, "InTxn");
    executor.submit(backend, Unit { owner: ConnectionId(2), deadline: NOW, ..unit("HSET k b 1") });
    assert_matches!(
        executor.done.pop_front(),
        Some(Ended { owner: ConnectionId(2), result: Err(Failure::Unavailable(_)), .. })
    );
}

#[test]
fn a_push_waits_until_the_pop_that_it_wakes_is_parked() {
    let (executor, backend) = &mut start(Limits::SMALL);
    let Op::Family(request) = op("BLPOP q 0") else { panic!("no family") };
    let command = Blocking::of(&request).unwrap();
    let push = ConnectionId(2);
    let place = executor.waiters.arrive(OWNER, None);
    executor.waiters.sleep(place, &command, &[KeyState { len: 0, token: None }]);
    executor.submit(backend, Unit { owner: push, ..unit("RPUSH q 1") });
    assert_matches!(executor.states.all[&push], State::Waiting(_, WaitFor::Pops));
    let (reserved, unacked_keys, progress) = Default::default();
    let attempt = Attempt { command, has_waited: true, reserved, unacked_keys, first_delivery: 0, progress };
    let pop = Unit::new(OWNER, vec![Step::Op(attempt.into_op())], NOW + TIMEOUT);
    executor.submit(backend, Unit { kind: Kind::Lingering(NOW + TIMEOUT), ..pop });
    expect(executor, "Push");
    executor.admit_pushes(backend);
    assert_matches!(executor.states.all[&push], State::InTxn(1));
    executor.handle_parking(backend, 2);
    expect(executor, "Keys");
}

#[test]
fn running_batches_hold_back_their_queue_until_one_ends_or_fails() {
    let (executor, backend) = &mut start(Limits::SMALL);
    let queue = states::Queue { kind: states::BatchKind::Read, primary: None };
    for owner in [2, 3, 4].map(ConnectionId) {
        executor.add_to_batch(backend, Unit { owner, ..unit("GET a; GET b") }, queue);
        executor.flush(backend);
    }
    let is_reading =
        |executor: &Executor, owner| matches!(executor.states.all[&ConnectionId(owner)], State::Reading);
    assert_eq!([2, 3, 4].map(|owner| is_reading(executor, owner)), [true, true, false]);
    executor.handle_reads(backend, (1, 0), absent(2));
    executor.flush(backend);
    assert!(is_reading(executor, 4));

    executor.add_to_batch(backend, unit("GET a; GET b"), queue);
    executor.flush(backend);
    expect(executor, "Batch");
    executor.handle_reads(backend, (2, 0), Err(Failure::timeout("a key was locked")));
    executor.flush(backend);
    assert!(!executor.batches_reads(backend) && is_reading(executor, 3));
    expect(executor, "Reading");
}

#[test]
fn a_unit_runs_again_until_its_leader_knows_the_feature_level() {
    let (executor, backend) = &mut start(Limits::SMALL);
    executor.submit(backend, unit("INCR n"));
    executor.handle_direct(backend, OWNER, Err(Failure::LevelTooLow));
    expect(executor, "Direct");
    executor.handle_direct(backend, OWNER, executed(vec![OpResult::Number(1)]));
    expect(executor, "Ok(Replies([Integer(1)]))");

    executor.submit(backend, unit("HSETNX k a 1"));
    executor.handle_txn(backend, (1, 0), Err(Failure::LevelTooLow));
    executor.handle_txn(backend, (2, 0), absent(1));
    executor.handle_txn(backend, (2, 0), Err(Failure::LevelTooLow));
    executor.handle_txn(backend, (3, 0), absent(1));
    executor.handle_txn(backend, (3, 0), executed(Vec::new()));
    expect(executor, "Ok(Replies([Integer(1)]))");

    executor.forward(backend, unit("HSETNX k a 1"), false);
    executor.handle_report(backend, OWNER, Err(Failure::LevelTooLow));
    expect(executor, "InTxn");
    backend.now = NOW + TIMEOUT;
    executor.handle_txn(backend, (4, 0), Err(Failure::LevelTooLow));
    expect(executor, "Err(LevelTooLow)");
}
