//! Envelopes, their options, and access rights.

use haystack_wire::message::client::Decline;
use haystack_wire::message::query::Watch;

use super::*;

const MERGED: CommitOptions = {
    let mut options = PLAIN;
    options.is_merged = true;
    options
};
const IMMEDIATE: CommitOptions = {
    let mut options = PLAIN;
    options.is_immediate = true;
    options
};

fn watch(pattern: Pattern) -> Query {
    Query::Watch(Watch::of(OLD, HistoryId(0), pattern, None))
}

#[test]
fn merged_write_of_a_watched_key_is_refused_even_before_the_subscription_is_applied() {
    for pattern in [Pattern::Key("a".into()), Pattern::Prefix("a".into())] {
        let mut leader = Leader::new();
        leader.submit(encode_whole(&watch(pattern)));
        for call in [leader.increment(1, "ab"), leader.increment(1, "ab"), prepare(1, "ab")] {
            assert_eq!(leader.commit(MERGED, &call), Some(Refusal::Declined(Decline::Watched)));
        }
        let reads_watched_key = Transaction {
            conditions: vec![Condition { key: "a".into(), test: Test::Absent }],
            then: vec![
                Op { key: "a".into(), action: Action::Get },
                Op { key: "b".into(), action: Action::Delete },
            ],
            otherwise: Vec::new(),
        };
        assert_eq!(leader.commit(MERGED, &leader.transact(1, reads_watched_key)), None);
    }
}

#[test]
fn retry_of_an_applied_merged_call_is_answered_although_its_key_is_now_watched() {
    let mut leader = Leader::new();
    let calls = [leader.increment(1, "a"), prepare(1, "a")];
    let first = calls.each_ref().map(|call| leader.send_with(MERGED, call));
    leader.send(&watch(Pattern::Key("a".into())));
    for (call, first) in calls.iter().zip(first) {
        let retry = leader.send_with(MERGED, call);
        assert!(leader.is_served(retry));
        assert_eq!(leader.outcomes[&retry], leader.outcomes[&first]);
    }
}

#[test]
fn options_hold_whether_a_call_meets_a_lock_at_admission_or_when_applied() {
    for is_lock_applied in [true, false] {
        let mut leader = Leader::new();
        leader.inherit(&prepare(1, "a"));
        if is_lock_applied {
            leader.settle();
        }
        let merged = leader.submit(Envelope::encode_call(Level::LATEST, &MERGED, &leader.increment(1, "a")));
        assert_eq!(leader.commit(IMMEDIATE, &prepare(2, "a")), Some(Refusal::Overloaded));
        leader.send(&watch(Pattern::Key("a".into())));
        assert!(leader.waits(merged));
        leader.send(&finish(1, "a"));
        assert_eq!(
            (leader.refusal(merged), leader.store().locks().count()),
            (Some(Refusal::Declined(Decline::Watched)), 0)
        );
    }
}

#[test]
fn immediate_execute_is_refused_for_good_if_it_would_wait() {
    for (key, expected) in [("a", Some(Refusal::Declined(Decline::Contended))), ("b", None)] {
        for other in [encode_whole(&prepare(1, key)), encode_whole(&take(1, key))] {
            let mut leader = Leader::new();
            leader.submit(other.clone());
            leader.settle();
            assert_eq!(leader.commit(IMMEDIATE, &leader.increment(2, "a")), expected, "{other:?}");
        }
    }
}

#[test]
fn immediate_call_is_refused_under_another_latch_but_not_under_its_own() {
    let mut leader = Leader::new();
    leader.send(&take(1, "a"));
    leader.send(&take(2, "a"));
    assert_eq!(leader.commit(IMMEDIATE, &prepare(1, "a")), Some(Refusal::Overloaded));
    assert_eq!(leader.commit(CommitOptions { latch: Some(1), ..IMMEDIATE }, &prepare(2, "a")), None);
}

#[test]
fn commit_that_a_full_store_refuses_ends_its_latch() {
    let mut leader = Leader::new();
    leader.alone.group.set_headroom(Some(Headroom::EXHAUSTED));
    assert!(leader.serves(&take(1, "a")));
    assert_eq!(leader.commit(latched(1), &leader.increment(1, "a")), Some(Refusal::Full));
    assert!(leader.serves(&take(2, "a")));
}

#[test]
fn prepares_share_one_overdraft_for_as_long_as_disk_space_is_short() {
    let mut leader = Leader::new();
    for (seq, key) in (1..).zip(["a", "b", "c"]) {
        assert_eq!(leader.commit(PLAIN, &leader.increment(seq, key)), None);
    }
    let growing = |seq, key, bytes| {
        let mut call = prepare(seq, key);
        if let Call::Prepare { growth, .. } = &mut call {
            *growth = bytes;
        }
        call
    };
    let short = Some(Headroom { overdraft: 20, ..Headroom::EXHAUSTED });
    leader.alone.group.set_headroom(short);
    assert_eq!(leader.commit(PLAIN, &growing(1, "a", 20)), None);
    assert_eq!(leader.commit(PLAIN, &growing(2, "b", 20)), Some(Refusal::Full));
    assert_eq!(leader.commit(PLAIN, &growing(3, "c", 0)), None, "releasing and renewing add no data");

    leader.alone.group.set_headroom(None);
    assert_eq!(leader.commit(PLAIN, &leader.increment(4, "b")), None);
    leader.alone.group.set_headroom(short);
    assert_eq!(leader.commit(PLAIN, &growing(4, "b", 20)), None, "a new shortage has a new overdraft");
}

#[test]
fn envelope_around_anything_but_prepare_or_execute_is_malformed() {
    let mut leader = Leader::new();
    let contents = [
        encode_whole(&finish(1, "a")),
        encode_whole(&leader.put(1, "a")),
        encode_whole(&take(1, "a")),
        Envelope::encode_call(Level::LATEST, &MERGED, &prepare(1, "a")),
        encode_whole(&prepare(1, "a")).slice(..3),
        Bytes::new(),
    ];
    for content in contents {
        let id = leader.submit(Envelope::wrap(Level::LATEST, &latched(1), &content));
        leader.settle();
        assert_eq!(leader.refusal(id), Some(Refusal::Malformed));
    }
}

#[test]
fn latch_requests_and_wrapped_calls_need_the_rights_of_what_they_do() {
    let delete = Leader::new().transact(1, Transaction::single("a".into(), Action::Delete));
    let cases = [
        (encode_whole(&Query::Fetch(Fetch::peek(wanted("a")))), [true, false, true]),
        (encode_whole(&take(1, "a")), [false, false, true]),
        (encode_whole(&release(1)), [false, true, true]),
        (Envelope::encode_call(Level::LATEST, &MERGED, &prepare(1, "a")), [false, false, true]),
        (
            Envelope::encode_call(Level::LATEST, &MERGED, &Leader::new().increment(1, "a")),
            [false, false, true],
        ),
        (Envelope::encode_call(Level::LATEST, &MERGED, &delete), [false, true, true]),
    ];
    let rights = [(true, false), (false, true), (true, true)].map(|(read, write)| Rights {
        read,
        write,
        admin: false,
    });
    for (command, expected) in cases {
        assert_eq!(rights.map(|rights| is_permitted(rights, &request(1, command.clone()))), expected);
    }
}

#[test]
fn the_finish_of_a_commit_from_before_level_10_leaves_deliveries_alone() {
    for no_unacked in [Some(0), None] {
        let mut leader = Leader::new();
        leader.alone.group.replica.level = Level::LATEST;
        assert_eq!(leader.commit(CommitOptions { no_unacked, ..PLAIN }, &prepare(1, "a")), None);
        let id = transaction_id(1);
        let lock = leader.store().locks().lock_of(id, b"a").unwrap();
        let updates = vec![Update { key: "a".into(), lock, change: data::Change::Delete }];
        leader.submit(encode_whole(&Call::Finish { id, updates, unchanged: Vec::new() }));
        let log = &leader.alone.group.replica.broadcast;
        let last = log.entry(LogIndex(log.len().0 - 1)).unwrap();
        assert_eq!(data::passes_on(last.body), no_unacked.is_none());
    }
}
