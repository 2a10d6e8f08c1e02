//! The order and the limits of the queue.

use super::*;

#[test]
fn refused_waiters_keep_their_order_when_they_retry_in_reverse() {
    let mut leader = Leader::new();
    leader.send(&take(1, "a"));
    let mut requests = [
        encode_whole(&leader.put(5, "a")),
        encode_whole(&leader.increment(6, "a")),
        encode_whole(&take(2, "a")),
        encode_whole(&prepare(1, "a")),
    ];
    let first = requests.clone().map(|request| leader.submit(request));
    leader.settle();
    leader.pass(150);
    assert!(first.iter().all(|id| leader.refusal(*id) == Some(Refusal::Overloaded)));
    let newcomer = leader.send(&leader.put(7, "a"));
    requests.reverse();
    let [lock, latch, ..] = requests.map(|request| leader.submit(request));
    leader.send(&release(1));
    assert_eq!(leader.value(latch).unwrap(), "6");
    assert!(leader.waits(lock));
    leader.send(&release(2));
    assert!(leader.is_served(lock) && leader.waits(newcomer));
    leader.send(&finish(1, "a"));
    assert!(leader.is_served(newcomer));
}

#[test]
fn key_stays_free_briefly_for_the_retry_of_a_refused_waiter() {
    for retries in [true, false] {
        let mut leader = Leader::new();
        leader.send(&take(1, "a"));
        leader.send(&take(2, "a"));
        leader.pass(50);
        leader.send(&release(1));
        let newcomer = leader.send(&take(3, "a"));
        leader.pass(10);
        assert!(leader.waits(newcomer));
        if retries {
            assert!(leader.serves(&take(2, "a")));
        }
        leader.pass(10);
        assert_eq!(leader.is_served(newcomer), !retries);
    }
}

#[test]
fn earlier_waiter_that_returns_does_not_delay_the_holders_commit() {
    let mut leader = Leader::new();
    leader.send(&take(1, "a"));
    leader.send(&leader.put(5, "a"));
    leader.pass(HOLD_MS);
    assert!(leader.serves(&take(2, "a")));
    assert!(!leader.serves(&leader.put(5, "a")));
    assert_eq!(leader.commit(latched(2), &leader.increment(1, "a")), None);
    assert_eq!(leader.store().keys().get(b"a").unwrap().value, "5");
}

#[test]
fn waiter_for_two_keys_is_not_overtaken_on_the_free_one() {
    let mut leader = Leader::new();
    leader.send(&prepare(1, "a"));
    let both = leader.send(&take(1, "ab"));
    let later = leader.send(&prepare(2, "b"));
    leader.send(&finish(1, "a"));
    assert!(leader.is_served(both) && leader.waits(later));
}

#[test]
fn waiters_behind_an_old_lock_leave_their_other_keys_usable_and_keep_their_rank() {
    let mut leader = Leader::new();
    leader.send(&prepare(1, "a"));
    for _ in 0..5 {
        leader.send(&take(1, "ab"));
        leader.pass(50);
    }
    let second = leader.send(&take(2, "ab"));
    let first = leader.send(&take(1, "ab"));
    assert!(leader.serves(&leader.put(1, "b")));
    leader.send(&finish(1, "a"));
    assert!(leader.is_served(first) && leader.waits(second));
}

#[test]
fn slow_transactions_that_alternate_on_two_keys_do_not_starve_a_waiter_for_both() {
    let mut leader = Leader::new();
    leader.send(&prepare(0, "a"));
    for (seq, held, next) in [(0, "a", "b"), (1, "b", "a")] {
        for _ in 0..8 {
            leader.pass(50);
            leader.send(&take(1, "ab"));
        }
        leader.send(&prepare(seq + 1, next));
        leader.send(&finish(seq, held));
    }
    assert_eq!(leader.store().stats().turns_granted, 1);
}

#[test]
fn finish_cancels_the_waiting_prepare_of_its_transaction() {
    let mut leader = Leader::new();
    leader.send(&prepare(1, "a"));
    let cancelled = leader.send(&prepare(2, "a"));
    leader.send(&finish(2, "a"));
    leader.send(&finish(1, "a"));
    assert_eq!((leader.refusal(cancelled), leader.store().locks().count()), (Some(Refusal::Overloaded), 0));
    assert!(leader.serves(&prepare(2, "a")), "an undecided transaction may prepare again");
}

#[test]
fn late_prepare_of_a_committed_transaction_does_not_lock_a_contended_key() {
    let mut leader = Leader::new();
    leader.send(&prepare(1, "a"));
    leader.send(&leader.put(1, "a"));
    let id = transaction_id(1);
    let change = data::Change::Delete;
    let updates =
        vec![Update { key: "a".into(), lock: leader.store().locks().lock_of(id, b"a").unwrap(), change }];
    leader.send(&Call::Finish { id, updates, unchanged: Vec::new() });
    assert_eq!(leader.commit(PLAIN, &prepare(1, "a")), Some(Refusal::Overloaded));
}

#[test]
fn full_queue_refuses_further_waiters_but_grants_latches_on_free_keys() {
    let many_keys = "a".repeat(data::KEYS_MAX);
    for (names, fitting) in [("a", 2048), (many_keys.as_str(), 4)] {
        let mut leader = Leader::new();
        leader.send(&prepare(1, "a"));
        let waiters: Vec<u64> =
            (0..=fitting).map(|latch| leader.submit(encode_whole(&take(latch, names)))).collect();
        assert!(leader.serves(&take(u64::MAX, "b")));
        let (last, others) = waiters.split_last().unwrap();
        assert!(others.iter().all(|id| leader.waits(*id)));
        assert_eq!(leader.refusal(*last), Some(Refusal::Overloaded));
    }
}
