//! The checks and limits of a worker that leads one partition and has an executor.

use haystack_wire::ids::LogIndex;
use haystack_wire::level::Level;
use haystack_wire::message::data::{Action, Call, Transaction};
use haystack_wire::message::envelope::{CommitOptions, Envelope};

use super::*;
use crate::node::worker::load::tests::{GROUP, leader, operations};

/// A session whose opening entry may still be applied.
const SESSION: SessionId = SessionId { group: GROUP, index: LogIndex(1000) };

fn start() -> (Worker, Instant) {
    let (mut worker, now) = leader();
    worker.forwards.set_executor(true);
    (worker, now)
}

fn forward(seq: u64, len: usize) -> Bytes {
    let payload = Some(vec![0; len].into());
    ForwardRequest { session: SESSION, seq, ack_below: seq, key: "k".into(), payload }.to_command()
}

fn last_reply(worker: &mut Worker) -> Option<Reply> {
    worker
        .outputs
        .drain(..)
        .rev()
        .find_map(|out| if let Out::Reply { reply, .. } = out { Some(reply) } else { None })
}

fn send(worker: &mut Worker, now: Instant, rights: Rights, command: &Bytes) -> Option<Outcome> {
    let request =
        Request { id: 1, group: GROUP, history: HistoryId(0), body: RequestBody::Command(command.clone()) };
    assert_eq!(worker.handle_request(now, ReplyTo::default(), rights, &request), Handled::Taken);
    last_reply(worker).map(|reply| reply.outcome)
}

#[test]
fn forwards_and_receipts_need_all_rights() {
    let transaction = Transaction::single("k".into(), Action::Delete);
    let call = Call::ExecuteFor {
        after: Vec::new(),
        receipts: Vec::new(),
        session: SESSION,
        seq: 1,
        ack_below: 1,
        transaction,
        remote: Vec::new(),
    };
    let commit = |is_merged| {
        Envelope::encode_call(Level::LATEST, &CommitOptions { is_merged, ..Default::default() }, &call)
    };
    for command in [forward(1, 1), commit(false), commit(true)] {
        let (mut worker, now) = start();
        for rights in (0..7).map(Rights::from_bits) {
            assert_eq!(send(&mut worker, now, rights, &command), Some(Outcome::Refused(Refusal::Forbidden)));
        }
        assert_eq!(send(&mut worker, now, Rights::ALL, &command), None);
    }
}

#[test]
fn held_commands_are_bounded_in_count_bytes_and_time() {
    for (count, len) in [(HELD_MAX as u64, 1), (31, HELD_BYTES_MAX / 32)] {
        let (mut worker, now) = start();
        for seq in 1..=count {
            assert_eq!(send(&mut worker, now, Rights::ALL, &forward(seq, len)), None);
        }
        let extra = forward(count + 1, len);
        assert_eq!(send(&mut worker, now, Rights::ALL, &extra), Some(Outcome::Refused(Refusal::Overloaded)));
        let later = now + Duration::from_millis(FORWARD_HOLD_MAX_MS.into());
        worker.expire_forwards(later);
        assert_eq!(last_reply(&mut worker).unwrap().outcome, Outcome::Abandoned);
        assert_eq!(send(&mut worker, later, Rights::ALL, &extra), None);
        assert_eq!(worker.forwards.take().unwrap().number.seq, count + 1);
    }
}

#[test]
fn forwards_count_in_the_load_only_through_their_commits() {
    let (mut worker, now) = start();
    (1..=1000).for_each(|seq| drop(send(&mut worker, now, Rights::ALL, &forward(seq, 1))));
    worker.load.end_period(now + Duration::from_secs(1));
    assert_eq!(operations(&worker), 0);
}

#[test]
fn former_leader_sends_answers_and_never_refuses_a_held_command() {
    let answered = Outcome::Executed { at: UNCOMMITTED, decision: wrap_reply(&[0]) };
    for (len, outcome) in
        [(Some(1), answered), (None, Outcome::Abandoned), (Some(PAYLOAD_BYTES_MAX + 1), Outcome::Abandoned)]
    {
        let (mut worker, now) = start();
        send(&mut worker, now, Rights::ALL, &forward(1, 1));
        let handle = worker.forwards.take().unwrap().handle;
        worker.groups.remove(&GROUP);
        worker.answer_forwarded(handle, len.map(|len| vec![0; len].into()));
        let hint = Some(RouteHint { epoch: Epoch(0), group: GROUP, leader: None });
        assert_eq!(last_reply(&mut worker), Some(Reply { id: 1, hint, outcome }));
    }
}
