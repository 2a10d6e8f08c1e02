//! Which popped jobs return, with the redelivery that `init` turns on.

use super::blocking::with_redelivery;
use super::*;

/// A worker of the first daemon that has been sent a job, and has not read it.
fn hold(store: &Store, database: u8, pop: &str) -> Raw {
    let mut worker = store.raw(0);
    assert_eq!(ask(&mut worker, &format!("SELECT {database}")), "+OK");
    send(&mut worker, pop);
    assert_eq!(worker.0.get_ref().peek(), b'*');
    worker
}

/// Whether each key with unacknowledged deliveries expires.
fn unacked(store: &Store) -> Vec<bool> {
    let unacked = store.stored_keys().into_iter().filter(|(key, _)| key.starts_with("{haystack.claims."));
    unacked.map(|(_, expires)| expires).collect()
}

/// Disconnects a worker, and waits until nothing can return any more.
fn settle(store: &Store, worker: Raw) {
    drop(worker);
    store.until("the end of all deliveries", || unacked(store).is_empty());
}

#[test]
#[ignore = "tests/run simulations"]
fn the_jobs_of_a_removed_queue_do_not_return() {
    let store = with_redelivery(Redelivery::Unread).start();
    let mut admin = store.raw(1);
    let always = [
        "DEL q",
        "UNLINK a b c d q",
        "MULTI;DEL q;EXEC",
        "WATCH q absent;MULTI;DEL q;INCR n;EXEC",
        "MULTI;DEL q;SADD a x;SADD b x;EXEC",
        "EVAL \"redis.call('del', KEYS[1])\" 1 q",
        "EVAL \"redis.call('unlink', 'q') redis.call('incr', 'n')\" 0",
        "SET q text;GETDEL q",
        "SET q text PX 1",
        "RPUSH other x;RENAME other q;LPOP q",
        "SORT nothing STORE q",
        "FLUSHDB",
        "FLUSHALL",
        "MULTI;FLUSHDB;INCR n;EXEC",
        "EVAL \"redis.call('flushall')\" 0",
    ];
    let if_present = ["RENAME q other", "RENAME q {q}2", "MOVE q 5", "PEXPIRE q 1", "EXPIRE q 0"];
    let cases =
        always.iter().chain(&if_present).map(|it| ("1 2", it)).chain(always.iter().map(|it| ("1", it)));
    for (database, (jobs, removal)) in cases.flat_map(|case| [(0, case), (3, case)]) {
        ask(&mut admin, &format!("FLUSHALL;SELECT {database};RPUSH q {jobs}"));
        let worker = hold(&store, database, "BLPOP q 0");
        assert!(!ask(&mut admin, removal).starts_with('-'), "{removal}");
        store.poll(removal, || (ask(&mut admin, "EXISTS q") == ":0").then_some(()));
        assert_eq!(ask(&mut admin, "RPUSH q new"), ":1");
        settle(&store, worker);
        assert_eq!(
            ask(&mut admin, "LRANGE q 0 -1"),
            "*1 $3 new",
            "{removal} of {jobs} in database {database}"
        );
    }
}

#[test]
fn other_writes_leave_a_job_protected() {
    let store = with_redelivery(Redelivery::Unread).start();
    let mut admin = store.raw(1);
    for writes in [
        "LPOP q",
        "EVAL \"redis.call('lpop', 'q') redis.call('del', '{q}2')\" 0",
        "SET q text NX PX 1",
        "WATCH q;RPUSH q 3;MULTI;DEL q;EXEC",
        "COPY q copy;DEL copy",
        "SELECT 1;DEL q;FLUSHDB;SELECT 0",
    ] {
        assert_eq!(ask(&mut admin, "DEL q;RPUSH q 1 2"), ":2");
        let worker = hold(&store, 0, "BLPOP q 0");
        ask(&mut admin, writes);
        settle(&store, worker);
        assert_eq!(ask(&mut admin, "LINDEX q 0"), "$1 1", "{writes}");
    }
    assert_eq!(ask(&mut admin, "DEL q;RPUSH q 1"), ":1");
    let worker = hold(&store, 0, "BLPOP q 0");
    let refused = "redis.call('del', 'q') redis.call('setrange', 'k', 100000000, 'x')";
    assert!(admin.ask(&["EVAL", refused, "0"]).starts_with('-'));
    settle(&store, worker);
    assert_eq!(ask(&mut admin, "LLEN q"), ":1");

    assert_eq!(ask(&mut admin, "SELECT 1;RPUSH q 1 2;EXPIRE q 1000"), ":1");
    let worker = hold(&store, 1, "BLPOP q 0");
    store.until("an expiring delivery", || unacked(&store) == [true]);
    assert_eq!(ask(&mut admin, "PERSIST q;LPOP q;SELECT 0;FLUSHDB;SELECT 1"), "+OK");
    settle(&store, worker);
    assert_eq!(ask(&mut admin, "TTL q"), ":-1");
}
