//! Admission control at the leader.

use super::*;

fn admit(store: &Store, command: &Command) -> Result<Admitted, Refusal> {
    store.admit(&body(command), &mut Pending::default())
}

/// The command's admission if it would be appended, else `None`.
fn appended(store: &Store, command: &Command) -> Option<Admission> {
    match admit(store, command) {
        Ok(Admitted::Append(admission)) => Some(admission),
        _ => None,
    }
}

#[test]
fn write_admission_reports_slot_session_and_an_upper_bound_on_memory_growth() {
    let mut log = Log::new();
    let key = key(true, 0);
    for (seq, command) in [put(&key, "value"), cas(&key, Expect::Absent, "v"), put(&key, "longer value")]
        .into_iter()
        .enumerate()
    {
        let command = write(0, seq as u64 + 1, 1, command);
        let admission = appended(&log.store, &command).unwrap();
        assert_eq!((admission.slot, admission.session), (Some(slot_of(&key)), Some(id(0))));
        let before = log.store.bytes();
        log.apply(&command);
        assert!(log.store.bytes() <= before + admission.growth);
    }
}

#[test]
fn known_outcome_is_returned_without_a_log_entry() {
    let mut log = Log::new();
    let key = key(true, 0);
    let first = write(0, 1, 1, put(&key, "x"));
    let outcome = log.apply(&first);
    assert_eq!(admit(&log.store, &first), Ok(Admitted::Answer(outcome.clone())));
    let resolve = Command::Resolve { session: id(0), seq: 1, key: key.clone() };
    assert_eq!(admit(&log.store, &resolve), Ok(Admitted::Answer(outcome)));
    let resolve = Command::Resolve { session: id(0), seq: 2, key: key.clone() };
    assert!(appended(&log.store, &resolve).is_some());
    log.apply(&write(0, 2, 2, put(&key, "y")));
    let resolve = Command::Resolve { session: id(0), seq: 1, key: key.clone() };
    assert_eq!(admit(&log.store, &resolve), Ok(Admitted::Answer(Outcome::SessionExpired)));
    log.apply(&Command::ExpireSessions { sessions: vec![id(0)] });
    assert_eq!(admit(&log.store, &first), Ok(Admitted::Answer(Outcome::SessionExpired)));
    let unseen = write(log.next, 1, 1, put(&key, "x"));
    assert!(appended(&log.store, &unseen).is_some(), "its opening may be decided and not applied here");
}

#[test]
fn session_close_is_appended_only_while_open_and_with_all_replies_acknowledged() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.store.set_limits(Limits { memory: 0, ..Limits::default() });
    log.apply(&write(0, 1, 1, put(&key, "x")));
    let close = |ack_below| Command::CloseSession { session: id(0), ack_below };
    assert_eq!(admit(&log.store, &close(1)), Err(Refusal::OutOfWindow));
    let admission = appended(&log.store, &close(2)).unwrap();
    assert_eq!((admission.growth, admission.session), (0, None));
    log.apply(&close(2));
    assert_eq!(admit(&log.store, &close(2)), Ok(Admitted::Answer(Outcome::SessionExpired)));
    let unseen = Command::CloseSession { session: id(log.next), ack_below: 1 };
    assert!(appended(&log.store, &unseen).is_some(), "its opening may be decided and not applied here");
}

#[test]
fn sequence_numbers_outside_the_window_are_refused() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.apply(&write(0, 10, 10, put(&key, "x")));
    for (seq, ack_below) in [(0, 0), (9, 1), (11, 12), (74, 10), (74, 1)] {
        let command = write(0, seq, ack_below, put(&key, "x"));
        assert_eq!(admit(&log.store, &command), Err(Refusal::OutOfWindow), "{seq} {ack_below}");
    }
    assert!(appended(&log.store, &write(0, 74, 11, put(&key, "x"))).is_some());
    assert!(appended(&log.store, &write(0, 73, 1, put(&key, "x"))).is_some());
}

#[test]
fn malformed_internal_and_wrong_group_commands_are_refused() {
    let log = Log::new();
    let garbage = Bytes::from_static(b"\xff\x00");
    assert_eq!(log.store.admit(&garbage, &mut Pending::default()), Err(Refusal::Malformed));
    let expire = Command::ExpireSessions { sessions: vec![id(0)] };
    assert_eq!(admit(&log.store, &expire), Err(Refusal::Forbidden));
    let other = key(false, 0);
    let refused = Err(Refusal::WrongGroup { slot: slot_of(&other), epoch: Epoch(0) });
    assert_eq!(admit(&log.store, &write(0, 1, 1, put(&other, "x"))), refused);
    assert_eq!(admit(&log.store, &Command::Resolve { session: id(0), seq: 1, key: other.clone() }), refused);
    // A client with a stale map may ask about a session of the key's new group. It must not be told that the session
    // expired.
    let session = SessionId { group: GroupId(GROUP.0 + 1), index: LogIndex(0) };
    assert_eq!(admit(&log.store, &Command::Resolve { session, seq: 1, key: other }), refused);
}

#[test]
fn oversized_key_or_value_is_refused_with_an_error_that_states_the_limit() {
    let mut log = Log::new();
    log.store.set_limits(Limits { key: 5, value: 3, ..Limits::default() });
    let long = key(true, 5000);
    let short = bytes("k");
    assert_eq!(admit(&log.store, &write(0, 1, 1, put(&long, "x"))), Err(Refusal::TooLarge { limit: 5 }));
    let too_large = Err(Refusal::TooLarge { limit: 3 });
    assert_eq!(admit(&log.store, &write(0, 1, 1, put(&short, "four"))), too_large);
    assert_eq!(admit(&log.store, &write(0, 1, 1, cas(&short, Expect::Absent, "four"))), too_large);
    let expect = Expect::Value(bytes("four"));
    assert_eq!(admit(&log.store, &write(0, 1, 1, cas(&short, expect, "x"))), too_large);
}

#[test]
fn full_store_refuses_only_growth_until_space_is_freed() {
    let mut log = Log::new();
    let a = key(true, 0);
    let b = key(true, 1);
    log.apply(&write(0, 1, 1, put(&a, "12345")));
    let memory = log.store.bytes();
    log.store.set_limits(Limits { memory, ..Limits::default() });
    let ok = |log: &Log, write_: Write| appended(&log.store, &write(0, 2, 2, write_)).is_some();
    assert_eq!(admit(&log.store, &write(0, 2, 2, put(&b, ""))), Err(Refusal::Full));
    assert_eq!(admit(&log.store, &write(0, 2, 2, put(&a, "123456"))), Err(Refusal::Full));
    assert_eq!(admit(&log.store, &write(0, 2, 2, cas(&b, Expect::Absent, ""))), Err(Refusal::Full));
    assert!(ok(&log, put(&a, "54321")));
    assert!(ok(&log, put(&a, "1")));
    assert!(ok(&log, Write::Delete { key: a.clone() }));
    log.apply(&write(0, 2, 2, Write::Delete { key: a.clone() }));
    assert!(appended(&log.store, &write(0, 3, 3, put(&a, "12345"))).is_some());
}

#[test]
fn cached_delete_reply_does_not_retain_the_deleted_value() {
    let mut log = Log::new();
    let key = key(true, 0);
    let large = "x".repeat(100_000);
    for round in 0..8 {
        log.apply(&Command::OpenSession);
        let session = log.next - 1;
        log.apply(&write(session, 1, 1, put(&key, &large)));
        let delete = log.apply(&write(session, 2, 1, Write::Delete { key: key.clone() }));
        let previous = Some(version(session + 1));
        assert_eq!(delete, applied(session + 2, Effect::Deleted { previous }));
        assert!(log.store.bytes() < 10_000, "{} bytes after round {round}", log.store.bytes());
    }
}

#[test]
fn pending_entries_count_against_the_limits() {
    let mut log = Log::new();
    let key = key(true, 0);
    let command = body(&write(0, 1, 1, put(&key, "x")));
    let memory = log.store.bytes() + 100;
    log.store.set_limits(Limits { memory, sessions: 3, ..Limits::default() });
    let mut pending = Pending::default();
    let Ok(Admitted::Append(admission)) = log.store.admit(&command, &mut pending) else {
        panic!("there is room")
    };
    pending.push(admission);
    assert_eq!(log.store.admit(&command, &mut pending), Err(Refusal::Full));
    pending.pop();
    assert!(log.store.admit(&command, &mut pending).is_ok());

    let open = body(&Command::OpenSession);
    for _ in 0..2 {
        let Ok(Admitted::Append(admission)) = log.store.admit(&open, &mut pending) else {
            panic!("there is room")
        };
        pending.push(admission);
    }
    assert_eq!(log.store.admit(&open, &mut pending), Err(Refusal::Overloaded));
}

#[test]
fn a_users_large_commit_counts_towards_the_session_limit() {
    use haystack_wire::keys::UserKey;
    use haystack_wire::message::access::Principal;
    use haystack_wire::message::large::LargeCall;

    let mut log = Log::new();
    log.store.set_limits(Limits { sessions: 2, ..Limits::default() });
    let owner = Principal::User(UserKey::new([1; 8]));
    let open = LargeCall::OpenAs { owner, primary: FIRST, slots: Vec::new() }.to_command();
    let mut pending = Pending::default();
    let Ok(Admitted::Append(admission)) = log.store.admit(&open, &mut pending) else {
        panic!("there is room")
    };
    pending.push(admission);
    for command in [open, body(&Command::OpenSession)] {
        assert_eq!(log.store.admit(&command, &mut pending), Err(Refusal::Overloaded));
    }
}

#[test]
fn session_over_its_reply_cache_limit_is_refused_until_it_acknowledges() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.store.set_limits(Limits { pinned: 1300, ..Limits::default() });
    let large = "x".repeat(600);
    log.apply(&write(0, 1, 1, put(&key, &large)));
    for seq in 2..4 {
        log.apply(&write(0, seq, 1, cas(&key, Expect::Absent, "y")));
    }
    let fail = || cas(&key, Expect::Absent, "y");
    assert_eq!(admit(&log.store, &write(0, 4, 1, fail())), Err(Refusal::Overloaded));
    assert!(appended(&log.store, &write(0, 4, 1, Write::Delete { key: key.clone() })).is_some());
    assert!(appended(&log.store, &write(0, 4, 1, put(&key, "y"))).is_some());
    assert!(appended(&log.store, &write(0, 4, 3, fail())).is_some());
    log.apply(&Command::OpenSession);
    assert!(appended(&log.store, &write(3 + 1, 1, 1, fail())).is_some(), "others do not wait");
}

/// Admits commands without applying them, until one is refused.
fn fill(store: &Store, mut commands: impl Iterator<Item = Command>) -> (Vec<Command>, Refusal) {
    let mut pending = Pending::default();
    let mut taken = Vec::new();
    loop {
        let command = commands.next().expect("a command must be refused");
        match store.admit(&body(&command), &mut pending) {
            Ok(Admitted::Append(admission)) => {
                pending.push(admission);
                taken.push(command);
            }
            Ok(other) => panic!("{other:?}"),
            Err(refusal) => return (taken, refusal),
        }
    }
}

#[test]
fn cached_replies_of_failed_cas_count_against_the_memory_limit() {
    let mut log = Log::new();
    let large_key = key(true, 0);
    let other = key(true, 1);
    let large = "x".repeat(10_000);
    log.apply(&write(0, 1, 1, put(&large_key, &large)));
    let memory = log.store.bytes() + 35_000;
    log.store.set_limits(Limits { memory, ..Limits::default() });
    let fail = |seq, ack_below| write(0, seq, ack_below, cas(&large_key, Expect::Absent, "y"));
    let (taken, refusal) = fill(&log.store, (2..).map(|seq| fail(seq, 1)));
    assert_eq!((taken.len(), refusal), (3, Refusal::Full));
    taken.iter().for_each(|command| drop(log.apply(command)));
    assert!(log.store.bytes() <= memory);
    assert_eq!(admit(&log.store, &fail(5, 1)), Err(Refusal::Full));
    assert_eq!(admit(&log.store, &write(0, 5, 1, put(&other, &large))), Err(Refusal::Full));
    // Commands without net growth are still admitted.
    assert!(appended(&log.store, &write(0, 5, 1, Write::Delete { key: large_key.clone() })).is_some());
    assert!(appended(&log.store, &write(0, 5, 1, put(&large_key, &large))).is_some());
    let expect = Expect::Value(bytes(&large));
    assert!(appended(&log.store, &write(0, 5, 1, cas(&large_key, expect, "z"))).is_some());
    assert!(appended(&log.store, &Command::OpenSession).is_some());
    assert!(appended(&log.store, &fail(5, 3)).is_some());
    log.apply(&write(0, 5, 5, Write::Delete { key: other.clone() }));
    assert!(appended(&log.store, &write(0, 6, 6, put(&other, &large))).is_some(), "space was freed");
}

#[test]
fn memory_freed_by_an_acknowledgement_is_credited_only_once() {
    let mut log = Log::new();
    let large_key = key(true, 0);
    let large = "x".repeat(10_000);
    log.apply(&write(0, 1, 1, put(&large_key, &large)));
    log.apply(&write(0, 2, 1, cas(&large_key, Expect::Absent, "y")));
    log.apply(&write(0, 3, 1, cas(&large_key, Expect::Absent, "y")));
    let memory = log.store.bytes();
    log.store.set_limits(Limits { memory, ..Limits::default() });
    let puts = (4..).map(|seq| write(0, seq, 4, put(&key(true, seq as usize), &"x".repeat(15_000))));
    let (taken, refusal) = fill(&log.store, puts);
    assert_eq!((taken.len(), refusal), (1, Refusal::Full));
    log.apply(&taken[0]);
    assert!(log.store.bytes() <= memory);
}

#[test]
fn cas_reserves_memory_for_the_longest_pending_value() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.apply(&write(0, 1, 1, put(&key, "small")));
    let memory = log.store.bytes() + 35_000;
    log.store.set_limits(Limits { memory, ..Limits::default() });
    let grow = [write(0, 2, 1, put(&key, &"x".repeat(10_000)))];
    let fails = (3..).map(|seq| write(0, seq, 1, cas(&key, Expect::Value(bytes("small")), "y")));
    let (taken, refusal) = fill(&log.store, grow.into_iter().chain(fails));
    assert_eq!((taken.len(), refusal), (3, Refusal::Full));
    taken.iter().for_each(|command| drop(log.apply(command)));
    assert!(log.store.bytes() <= memory);
}

#[test]
fn pending_cas_replies_count_against_the_sessions_reply_cache_limit() {
    let mut log = Log::new();
    let key = key(true, 0);
    log.store.set_limits(Limits { pinned: 1300, ..Limits::default() });
    log.apply(&write(0, 1, 1, put(&key, &"x".repeat(600))));
    let (taken, refusal) =
        fill(&log.store, (2..).map(|seq| write(0, seq, 1, cas(&key, Expect::Absent, "y"))));
    assert_eq!((taken.len(), refusal), (2, Refusal::Overloaded));
}
