//! The outcome that the client reports when attempts are lost or refused (docs/internals/consensus.md#client-sessions).

use std::assert_matches;

use bytes::Bytes;
use haystack_wire::ids::{Epoch, GroupId, HistoryId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Command, Effect, Expect, Refusal, RequestBody, SESSION_WINDOW};
use haystack_wire::slot::SLOTS;

use super::fake::{Act, ClientSim, ms, value};
use crate::error::{Error, Usage, Wait};
use crate::groups::SESSIONS_MAX;
use crate::{Answer, Operation};

fn effect(answer: Result<Answer, Error>) -> Effect {
    match answer.unwrap() {
        Answer::Applied { effect, .. } => effect,
        other => panic!("not applied: {other:?}"),
    }
}

fn put(key: &str, value: &str) -> Operation {
    Operation::put(key.to_owned(), value.to_owned())
}

#[test]
fn put_cas_and_delete_return_their_effects_and_share_one_session() {
    let mut sim = ClientSim::new(1, 3, 1);
    assert_eq!(effect(sim.call(put("a", "1"), 5000)), Effect::Written);
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), Some(Bytes::from("1")));
    let mismatch = effect(sim.call(Operation::cas("a", Expect::Absent, "2"), 5000));
    assert_matches!(mismatch, Effect::Mismatch { actual: Some(actual) } if actual.value == "1");
    let expect = Expect::Value(Bytes::from("1"));
    let Ok(Answer::Applied { at, effect: Effect::Written }) =
        sim.call(Operation::cas("a", expect, "2"), 5000)
    else {
        panic!("must be written")
    };
    let deleted = effect(sim.call(Operation::delete("a"), 5000));
    assert_eq!(deleted, Effect::Deleted { previous: Some(at) });
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), None);
    assert_eq!(sim.client.stats().sessions, 1);
    assert_eq!(sim.cluster().group(1).sessions.len(), 1);
}

#[test]
fn a_write_whose_reply_is_lost_is_retried_with_the_same_number_and_applied_once() {
    let mut sim = ClientSim::new(2, 3, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].script.push_back(Act::ServeSilently);
    let op = sim.submit(put("a", "1"), 5000);
    let completion = sim.complete(op);
    assert_eq!(completion.attempts, 2);
    assert_matches!(completion.outcome, Ok(Answer::Applied { effect: Effect::Written, .. }));
    let applied = sim.cluster().group(1).applied.len();
    assert_eq!(applied, 2);
    let numbers: Vec<u64> = sim
        .daemons
        .iter()
        .flat_map(super::fake::Daemon::commands)
        .filter_map(|command| match command {
            Command::Write { seq, .. } => Some(seq),
            _ => None,
        })
        .collect();
    assert_eq!(numbers, [1, 2, 2]);
}

#[test]
fn a_write_without_any_answer_is_unknown_and_a_resolve_finds_the_lost_reply() {
    let mut sim = ClientSim::new(3, 3, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::ServeSilently);
    let Err(Error::Unknown(ticket)) = sim.call(put("a", "1"), 3000) else { panic!("must be unknown") };
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Serve);
    let resolved = sim.call(Operation::Resolve(ticket), 5000);
    assert_eq!(effect(resolved), Effect::Written);
    assert_eq!(sim.cluster().group(1).applied.len(), 2);
}

#[test]
fn a_resolve_fences_a_write_that_is_still_in_flight() {
    let mut sim = ClientSim::new(4, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].default_act = Act::Keep;
    let Err(Error::Unknown(ticket)) = sim.call(put("a", "1"), 600) else { panic!("must be unknown") };
    sim.daemons[0].default_act = Act::Serve;
    assert_eq!(sim.call(Operation::Resolve(ticket.clone()), 5000), Ok(Answer::NeverApplies));
    sim.release(0);
    sim.run(100);
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), Some(Bytes::from("0")));
    assert_eq!(sim.call(Operation::Resolve(ticket), 5000), Ok(Answer::NeverApplies));
}

#[test]
fn a_refusal_is_reported_only_if_every_attempt_was_refused() {
    let mut sim = ClientSim::new(5, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].default_act = Act::Refuse(Refusal::Full);
    assert_eq!(sim.call(put("a", "1"), 5000), Err(Error::Refused(Refusal::Full)));
    sim.daemons[0].script.push_back(Act::Keep);
    let op = sim.submit(put("a", "2"), 3000);
    let completion = sim.complete(op);
    assert!(completion.attempts > 2);
    assert_matches!(completion.outcome, Err(Error::Unknown(_)), "{completion:?}");
    sim.daemons[0].default_act = Act::Serve;
    sim.release(0);
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), Some(Bytes::from("2")));
}

#[test]
fn a_write_refused_as_full_fences_its_unanswered_attempt() {
    let mut sim = ClientSim::new(5, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].script.extend([Act::Keep, Act::Refuse(Refusal::Full)]);
    let start = sim.now;
    assert_eq!(sim.call(put("a", "1"), 60_000), Err(Error::Refused(Refusal::Full)));
    assert!(sim.now - start < ms(1000));
    sim.release(0);
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), Some(Bytes::from("0")));

    sim.daemons[0].script.extend([Act::ServeSilently, Act::Refuse(Refusal::Full)]);
    assert_eq!(effect(sim.call(put("a", "2"), 60_000)), Effect::Written, "the first attempt was applied");
}

#[test]
fn a_transient_refusal_is_retried_until_the_deadline() {
    let mut sim = ClientSim::new(6, 1, 1);
    sim.daemons[0].script.extend(vec![Act::Refuse(Refusal::Overloaded); 6]);
    let op = sim.submit(put("a", "1"), 5000);
    let completion = sim.complete(op);
    assert_eq!(completion.attempts, 1, "only opening the session was refused");
    sim.daemons[0].default_act = Act::Refuse(Refusal::Overloaded);
    let start = sim.now;
    assert_eq!(sim.call(put("a", "2"), 2000), Err(Error::Refused(Refusal::Overloaded)));
    assert!(sim.now - start >= ms(2000));
    assert!(sim.daemons[0].seen.len() < 30, "with growing pauses");
}

#[test]
fn a_session_can_be_closed_only_after_all_its_writes_are_answered() {
    let mut sim = ClientSim::new(11, 3, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    let op = sim.submit(put("a", "1"), 5000);
    sim.client.close_sessions(sim.now, sim.now + ms(1000));
    assert_eq!(sim.client.closing(), 0, "an operation is under way");
    sim.finish(op).unwrap();
    sim.client.close_sessions(sim.now, sim.now + ms(1000));
    assert_eq!((sim.client.closing(), sim.client.outstanding()), (1, 0));
    sim.run(100);
    assert_eq!((sim.client.closing(), sim.cluster().group(1).sessions.len()), (0, 0));
    let commands = sim.daemons.iter().flat_map(super::fake::Daemon::commands);
    let closes: Vec<Command> =
        commands.filter(|command| matches!(command, Command::CloseSession { .. })).collect();
    assert_matches!(closes[..], [Command::CloseSession { ack_below: 3, .. }], "{closes:?}");
    assert_eq!(effect(sim.call(put("a", "2"), 5000)), Effect::Written);
    assert_eq!(sim.client.stats().sessions, 2);
}

#[test]
fn a_session_with_an_unknown_write_is_closed_only_after_a_resolve() {
    let mut sim = ClientSim::new(12, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].default_act = Act::ServeSilently;
    let Err(Error::Unknown(ticket)) = sim.call(put("a", "1"), 600) else { panic!("must be unknown") };
    sim.daemons[0].default_act = Act::Serve;
    sim.client.close_sessions(sim.now, sim.now + ms(1000));
    assert_eq!(sim.client.closing(), 0);
    assert_eq!(effect(sim.call(Operation::Resolve(ticket), 5000)), Effect::Written);
    sim.client.close_sessions(sim.now, sim.now + ms(1000));
    sim.run(100);
    assert!(sim.cluster().group(1).sessions.is_empty());
}

#[test]
fn an_unanswered_session_close_times_out_without_a_completion() {
    let mut sim = ClientSim::new(13, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].default_act = Act::Ignore;
    sim.client.close_sessions(sim.now, sim.now + ms(200));
    sim.run(250);
    assert_eq!((sim.client.closing(), sim.client.outstanding(), sim.done.len()), (0, 0, 0));
}

#[test]
fn a_long_idle_session_is_closed_and_replaced() {
    let mut sim = ClientSim::new(14, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.run(61_000);
    sim.call(put("a", "1"), 5000).unwrap();
    sim.run(100);
    assert_eq!((sim.client.stats().sessions, sim.cluster().group(1).sessions.len()), (2, 1));
}

#[test]
fn a_resent_write_acknowledges_the_replies_received_meanwhile() {
    let mut sim = ClientSim::new(15, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].script.extend([Act::Keep, Act::Refuse(Refusal::Overloaded)]);
    let first = sim.submit(put("a", "1"), 5000);
    let second = sim.submit(put("a", "2"), 5000);
    sim.run(5);
    sim.release(0);
    sim.finish(first).unwrap();
    sim.finish(second).unwrap();
    let sent: Vec<(u64, u64)> = sim.daemons[0]
        .commands()
        .into_iter()
        .filter_map(|command| match command {
            Command::Write { seq, ack_below, .. } => Some((seq, ack_below)),
            _ => None,
        })
        .collect();
    assert_eq!(sent, [(1, 1), (2, 2), (3, 2), (3, 3)]);
}

#[test]
fn session_expiry_is_reported_and_later_writes_use_a_new_session() {
    let mut sim = ClientSim::new(7, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.cluster().group(1).sessions.clear();
    let told = sim.call(put("a", "1"), 5000);
    assert_matches!(told, Err(Error::SessionExpired { maybe_applied: false, .. }));
    assert_eq!(effect(sim.call(put("a", "2"), 5000)), Effect::Written);
    assert_eq!(sim.client.stats().sessions, 2);
    sim.daemons[0].script.push_back(Act::ServeSilently);
    let op = sim.submit(put("a", "3"), 5000);
    sim.run(50);
    sim.cluster().group(1).sessions.clear();
    let told = sim.finish(op);
    assert_matches!(told, Err(Error::SessionExpired { maybe_applied: true, .. }));
}

#[test]
fn unsent_writes_move_to_a_new_session_when_theirs_expires() {
    let mut sim = ClientSim::new(8, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.cluster().group(1).sessions.clear();
    let ops: Vec<_> = (0..100).map(|n| sim.submit(put("a", &n.to_string()), 5000)).collect();
    let outcomes: Vec<_> = ops.into_iter().map(|op| sim.finish(op)).collect();
    let expired = outcomes.iter().filter(|told| matches!(told, Err(Error::SessionExpired { .. }))).count();
    assert_eq!(expired, SESSION_WINDOW as usize);
    assert_eq!(outcomes.iter().filter(|told| told.is_ok()).count(), 100 - expired);
}

#[test]
fn a_write_after_a_long_idle_time_uses_a_new_session() {
    let mut sim = ClientSim::with(9, 1, 1, |config| config.timeouts.session_idle = ms(500));
    sim.call(put("a", "0"), 5000).unwrap();
    sim.run(1000);
    sim.cluster().group(1).sessions.clear();
    assert_eq!(effect(sim.call(put("a", "1"), 5000)), Effect::Written);
}

#[test]
fn a_burst_of_writes_opens_a_bounded_number_of_sessions_that_close_when_idle() {
    let mut sim = ClientSim::with(10, 1, 1, |config| config.timeouts.retry = ms(2000));
    let open = RequestBody::Command(RequestBody::command(&Command::OpenSession));
    sim.daemons[0].rule = Some(Box::new(move |request| (request.body != open).then_some(Act::Keep)));
    let ops: Vec<_> = (0..3000).map(|n| sim.submit(put("a", &n.to_string()), 20_000)).collect();
    sim.run(1000);
    assert_eq!(sim.daemons[0].commands().len(), SESSIONS_MAX * (1 + SESSION_WINDOW as usize));
    sim.daemons[0].rule = None;
    sim.release(0);
    for op in ops {
        assert_eq!(effect(sim.finish(op)), Effect::Written);
    }
    assert_eq!(sim.cluster().group(1).applied.len(), 3000);
    assert_eq!(sim.cluster().sessions(), SESSIONS_MAX);
    sim.run(10_000);
    assert_eq!(sim.cluster().sessions(), 1);
}

#[test]
fn a_slow_write_does_not_delay_other_writes_and_its_session_stays_open() {
    let mut sim = ClientSim::with(10, 1, 1, |config| config.timeouts.retry = ms(20_000));
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].script.push_back(Act::Keep);
    let slow = sim.submit(put("slow", "1"), 20_000);
    for n in 0..300 {
        assert_eq!(effect(sim.call(put("a", &n.to_string()), 20)), Effect::Written);
    }
    sim.run(10_000);
    sim.release(0);
    assert_eq!((effect(sim.finish(slow)), sim.client.stats().sessions), (Effect::Written, 2));
    sim.client.close_sessions(sim.now, sim.now + ms(1000));
    sim.run(100);
    assert_eq!(sim.cluster().sessions(), 0);
}

#[test]
fn writes_wait_for_the_open_session_if_another_one_is_refused() {
    let mut sim = ClientSim::new(10, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    let open = RequestBody::Command(RequestBody::command(&Command::OpenSession));
    sim.daemons[0].rule =
        Some(Box::new(move |request| (request.body == open).then_some(Act::Refuse(Refusal::Full))));
    let ops: Vec<_> = (0..300).map(|n| sim.submit(put("a", &n.to_string()), 5000)).collect();
    for op in ops {
        assert_eq!(effect(sim.finish(op)), Effect::Written);
    }
}

#[test]
fn unknown_writes_do_not_block_a_session_for_ever_and_stay_resolvable() {
    let mut sim = ClientSim::new(11, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].default_act = Act::ServeSilently;
    let Err(Error::Unknown(ticket)) = sim.call(put("lost", "1"), 600) else { panic!("must be unknown") };
    sim.daemons[0].default_act = Act::Serve;
    for n in 0..200 {
        assert_eq!(effect(sim.call(put("a", &n.to_string()), 5000)), Effect::Written);
    }
    assert_eq!((sim.client.stats().sessions, sim.client.stats().sessions_stuck), (2, 1));
    assert_eq!(effect(sim.call(Operation::Resolve(ticket), 5000)), Effect::Written);
}

#[test]
fn a_reply_after_the_operation_has_ended_is_ignored() {
    let mut sim = ClientSim::new(12, 1, 1);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].default_act = Act::Keep;
    assert_matches!(sim.call(put("a", "1"), 90), Err(Error::Unknown(_)));
    assert_eq!(sim.call(Operation::get("a"), 90), Err(Error::Timeout(Wait::Answer(GroupId(1)))));
    sim.daemons[0].default_act = Act::Serve;
    sim.release(0);
    sim.run(100);
    assert_eq!(sim.client.stats().late, 2);
    assert_eq!(effect(sim.call(put("a", "2"), 5000)), Effect::Written);
}

#[test]
fn unsent_and_unanswered_operations_get_different_errors() {
    let mut sim = ClientSim::new(13, 1, 1);
    sim.daemons[0].alive = false;
    assert_eq!(sim.call(put("a", "1"), 1000), Err(Error::Unreachable(Wait::Connection)));
    assert_eq!(sim.call(Operation::get("a"), 1000), Err(Error::Unreachable(Wait::Connection)));
    sim.daemons[0].alive = true;
    let map = sim.cluster().map.take();
    assert_eq!(sim.call(put("a", "1"), 3000), Err(Error::Unreachable(Wait::Map)));
    sim.cluster().map = map;
    assert_eq!(effect(sim.call(put("a", "1"), 5000)), Effect::Written);
    sim.daemons[0].default_act = Act::Ignore;
    assert_matches!(sim.call(Operation::get("a"), 1000), Err(Error::Timeout(_)));
}

#[test]
fn an_operation_submitted_after_its_deadline_is_not_sent() {
    let mut sim = ClientSim::new(17, 1, 1);
    sim.call(put("a", "1"), 5000).unwrap();
    assert_eq!(sim.call(put("a", "2"), 0), Err(Error::Unreachable(Wait::Nothing)));
    sim.run(100);
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), Some(Bytes::from("1")));
}

#[test]
fn a_forked_history_is_reported_even_if_its_epochs_restart() {
    let mut sim = ClientSim::new(18, 1, 1);
    sim.cluster().map().epoch = Epoch(7);
    sim.call(put("a", "0"), 5000).unwrap();
    sim.daemons[0].script.push_back(Act::Ignore);
    let lost = sim.submit(put("a", "1"), 5000);
    sim.run(10);
    {
        let mut cluster = sim.cluster();
        let map = cluster.map();
        map.history = HistoryId(1);
        map.partitions[0].history = HistoryId(1);
        map.epoch = Epoch(2);
        let group = cluster.group(1);
        group.sessions.clear();
        group.len += 1 << 40;
    }
    let refused = sim.call(put("a", "2"), 5000);
    assert_matches!(refused, Err(Error::HistoryForked { maybe_applied: false, .. }));
    let told = sim.finish(lost);
    assert_matches!(told, Err(Error::HistoryForked { history: HistoryId(1), maybe_applied: true, .. }));
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), Some(Bytes::from("0")));
    assert_eq!(effect(sim.call(put("a", "3"), 5000)), Effect::Written);
}

#[test]
fn an_oversized_key_or_value_is_rejected_at_submission() {
    let mut sim = ClientSim::with(14, 1, 1, |config| {
        config.limits.key = 4;
        config.limits.value = 8;
    });
    let deadline = sim.now;
    let mut submit = |operation| sim.client.submit(deadline, operation, deadline).unwrap_err();
    assert_eq!(submit(put("12345", "")), Error::Usage(Usage::KeyTooLong { bytes: 5, limit: 4 }));
    assert_eq!(submit(put("1", "123456789")), Error::Usage(Usage::ValueTooLong { bytes: 9, limit: 8 }));
    let expect = Expect::Value(Bytes::from("123456789"));
    assert_eq!(
        submit(Operation::cas("1", expect, "")),
        Error::Usage(Usage::ValueTooLong { bytes: 9, limit: 8 })
    );
}

#[test]
fn submissions_over_the_limit_are_busy_until_completions_are_collected() {
    let mut sim = ClientSim::with(15, 1, 1, |config| config.limits.operations = 10);
    let deadline = sim.now + ms(5000);
    for n in 0..10 {
        sim.client.submit(sim.now, put("a", &n.to_string()), deadline).unwrap();
    }
    assert_eq!(sim.client.submit(sim.now, put("a", "x"), deadline), Err(Error::Busy));
    sim.run(200);
    assert_eq!(sim.client.outstanding(), 0);
    sim.client.submit(sim.now, put("a", "x"), deadline).unwrap();
}

#[test]
fn bytes_in_flight_are_limited_but_a_single_large_operation_is_admitted() {
    let mut sim = ClientSim::with(16, 1, 1, |config| config.limits.bytes = 100);
    let deadline = sim.now + ms(5000);
    let large = put("a", &"x".repeat(1000));
    sim.client.submit(sim.now, large.clone(), deadline).unwrap();
    assert_eq!(sim.client.submit(sim.now, large.clone(), deadline), Err(Error::Busy));
    sim.run(200);
    sim.client.submit(sim.now, large, deadline).unwrap();
}

#[test]
fn a_short_value_does_not_pin_the_receive_buffer() {
    let mut sim = ClientSim::new(1, 3, 1);
    sim.call(Operation::put("a", "1"), 5000).unwrap();
    assert!(value(sim.call(Operation::get("a"), 5000)).unwrap().is_unique());
    let answer = sim.call(Operation::cas("a", Expect::Absent, "2"), 5000);
    let Ok(Answer::Applied { effect: Effect::Mismatch { actual: Some(actual) }, .. }) = answer else {
        panic!("{answer:?}")
    };
    assert!(actual.value.is_unique());
}

#[test]
fn a_final_refusal_ends_an_operation_promptly_if_its_lost_attempt_wrote_no_key() {
    let slots = SlotRange { first: Slot(0), last: Slot(SLOTS - 1) };
    let scan = Operation::Scan { slots, after: None, limit: 100 };
    // The write's lost attempt is the opening of its session.
    for operation in [put("a", "1"), Operation::get("a"), scan] {
        let mut sim = ClientSim::new(5, 1, 1);
        sim.daemons[0].script.push_back(Act::Ignore);
        sim.daemons[0].default_act = Act::Refuse(Refusal::Forbidden);
        let start = sim.now;
        assert_eq!(sim.call(operation, 60_000), Err(Error::Refused(Refusal::Forbidden)));
        assert!(sim.now - start < ms(1000));
    }
}
