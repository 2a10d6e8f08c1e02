//! Forwarded commands, and commits on their behalf. The simulator tests them against real nodes.

use std::assert_matches;

use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::message::forward::{
    ForwardRequest, Number, PAYLOAD_BYTES_MAX, RECEIPT_BYTES_MAX, RECEIPTS_MAX, Receipt,
};

use super::*;

fn forward(len: usize) -> Request {
    Request::Forward { key: key(0), payload: vec![0; len].into() }
}

fn commit_for(request: Request, count: usize, len: usize) -> Request {
    let session = SessionId { group: GroupId(1), index: LogIndex(1) };
    let number = Number { session, seq: 1, ack_below: 1, slot: Slot(0) };
    changed(request, |commit| {
        commit.receipts = vec![Receipt { number, reply: vec![0; len].into() }; count];
        commit.is_optimistic = true;
    })
}

#[test]
fn payload_is_resent_only_while_every_attempt_was_refused() {
    let mut sim = ClientSim::ready(1);
    sim.daemons[0].script = [Act::Serve, Act::Refuse(Refusal::Overloaded), Act::Ignore].into();
    sim.daemons[0].default_act = Act::Refuse(Refusal::Malformed);
    assert_matches!(sim.request(forward(1), 60_000), Err(Error::Unknown(_)));
    let has_payload = |request: &Sent| match &request.body {
        RequestBody::Command(bytes) => Some(ForwardRequest::of(bytes)?.payload.is_some()),
        _ => None,
    };
    let attempts: Vec<bool> = sim.daemons[0].seen.iter().filter_map(has_payload).collect();
    assert!(
        attempts.len() > 64 && attempts[..2] == [true, true] && !attempts[2..].contains(&true),
        "{attempts:?}"
    );
}

#[test]
fn refused_forward_fails_definitely_and_frees_its_number() {
    let mut sim = ClientSim::ready(1);
    sim.daemons[0].script = [Act::Serve].into();
    sim.daemons[0].default_act = Act::Refuse(Refusal::Malformed);
    for _ in 0..100 {
        assert_eq!(sim.request(forward(1), 1000), Err(Error::Refused(Refusal::Malformed)));
    }
    assert_eq!(sim.daemons[0].seen.len(), 101);
}

#[test]
fn only_a_successful_commit_for_is_reported_before_its_keys_are_unlocked() {
    let overflow = on_each(&[0, 7, 7], &Action::Increment(i64::MAX));
    for (request, is_reported) in [
        (commit_for(increment(&[0, 7]), 0, 0), true),
        (commit_for(overflow, 0, 0), false),
        (increment(&[0, 7]), false),
    ] {
        let mut sim = ClientSim::ready(2);
        sim.on("finish", Act::Ignore);
        let op = sim.begin(request, 5000);
        sim.run(300);
        assert!(sim.done.is_empty());
        assert_eq!([sim.client.poll_decided(), sim.client.poll_decided()], [is_reported.then_some(op), None]);
        sim.heal();
        verdict(sim.end(op));
    }
}

#[test]
fn receipts_are_never_dropped_from_a_transaction_that_writes_nothing() {
    let mut sim = ClientSim::ready(1);
    let empty = sim.request(commit_for(increment(&[]), 1, 1), 1000);
    assert_eq!(empty, Ok(Answer::Unusable(vec![0])));
    sim.daemons[0].script = [Act::Serve, Act::Refuse(Refusal::Malformed)].into();
    sim.request(commit_for(on_each(&[0], &Action::Get), 1, 1), 1000).unwrap_err();
    assert_matches!(call_of(&sim.daemons[0].seen[1]), Some(Call::ExecuteFor { .. }));
}

#[test]
fn oversized_payloads_and_receipts_are_not_sent() {
    let mut sim = ClientSim::ready(1);
    let commit = |count, len| commit_for(increment(&[0]), count, len);
    for request in
        [forward(PAYLOAD_BYTES_MAX + 1), commit(RECEIPTS_MAX + 1, 0), commit(2, RECEIPT_BYTES_MAX / 2 + 1)]
    {
        assert_matches!(sim.client.submit(sim.now, request, sim.now + ms(1000)), Err(Error::Invalid(_)));
    }
}
