//! The results and errors of each operation of the client library.

use std::assert_matches;
use std::ops::ControlFlow;
use std::thread;
use std::time::Duration;

use haystack_client::{
    CasOutcome, ClientError, Condition, Error, EventKind, Expect, Invalid, ListOptions, LockOptions, Op,
    OpResult, Ttl, Txn, Usage, WatchOptions,
};
use haystack_e2e::operations::spread_keys;
use haystack_e2e::text;

use super::{HOUR, Node, TIMEOUT, next, value};

#[test]
fn a_time_to_live_is_set_changed_and_removed() {
    let node = Node::start();
    let client = node.connect();
    let is_about = |ttl: Duration| matches!(client.ttl("k").unwrap(), Ttl::Remaining(left) if left <= ttl && left > ttl - HOUR / 2);
    assert_eq!(client.ttl("k").unwrap(), Ttl::Absent);
    assert!(!client.expire("k", HOUR).unwrap() && !client.persist("k").unwrap());

    let version = client.put_with_ttl("k", "1", HOUR).unwrap();
    assert!(is_about(HOUR));
    assert!(client.expire("k", 2 * HOUR).unwrap() && is_about(2 * HOUR));
    let CasOutcome::Mismatch { actual } = client.cas_with_ttl("k", Expect::Absent, "2", HOUR).unwrap() else {
        panic!("the key exists");
    };
    assert_eq!(actual.map(|found| (text(&found.value), found.version)), Some(("1".into(), version)));
    let written = client.cas_with_ttl("k", Expect::Version(version), "2", 3 * HOUR).unwrap();
    assert_eq!(written, CasOutcome::Written(client.get("k").unwrap().unwrap().version));
    assert!(client.incr("k", 1) == Ok(3) && is_about(3 * HOUR));
    assert!(client.persist("k").unwrap());
    assert_eq!(client.ttl("k").unwrap(), Ttl::Persistent);
    client.expire("k", HOUR).unwrap();
    client.put("k", "plain").unwrap();
    assert_eq!(client.ttl("k").unwrap(), Ttl::Persistent);

    for ttl in [Duration::ZERO, 100_000 * 366 * 24 * HOUR, Duration::MAX] {
        let error = client.put_with_ttl("k", "v", ttl).unwrap_err();
        assert_matches!(error, ClientError::Invalid(Invalid::Ttl { .. }), "{error}");
    }
    let mut watch = client.watch("k").unwrap();
    client.expire("k", Duration::from_nanos(1)).unwrap();
    assert_eq!(next(&mut watch).1, EventKind::Expired);
    assert_eq!(value(&client, "k"), None);
}

#[test]
fn expiry_frees_memory_without_a_read() {
    let node = Node::start();
    let client = node.connect();
    let keys: Vec<String> = (0..2000).map(|number| format!("{{tag}}{number}")).collect();
    for batch in keys.chunks(500) {
        client.txn(batch.iter().map(|key| Op::put(key, [b'x'; 2000])).collect()).unwrap();
    }
    node.until_metric("haystack_memory_records_bytes", |bytes| bytes > 4e6);
    for batch in keys.chunks(500) {
        client.txn(batch.iter().map(|key| Op::expire(key, Duration::from_millis(200))).collect()).unwrap();
    }
    drop(client);
    node.until_metric("haystack_group_keys", |keys| keys == 0.0);
    node.until_metric("haystack_memory_records_bytes", |bytes| bytes < 1e5);
}

#[test]
fn transaction_runs_the_matching_branch_and_writes_nothing_if_an_operation_fails() {
    let node = Node::start();
    let client = node.connect();
    let [a, b, c, d] = &spread_keys("key", 4)[..] else { unreachable!() };
    let txn = Txn::new()
        .when(Condition::absent(a))
        .when(Condition::at_most(d, 0))
        .then(Op::put(a, "word"))
        .then(Op::put_with_ttl(b, "5", HOUR))
        .then(Op::incr(b, 2))
        .then(Op::incr(c, i64::MAX))
        .otherwise(Op::get(b));
    let first = client.txn(txn.clone()).unwrap();
    assert!(first.succeeded && first.results[2] == OpResult::Number(7), "{first:?}");
    let second = client.txn(txn).unwrap();
    let found = second.results[0].record().unwrap();
    assert!(!second.succeeded && found.number() == Some(7) && found.ttl.is_some(), "{second:?}");

    let with_write = |op| client.txn(Txn::new().then(Op::put(d, "lost")).then(op)).unwrap_err();
    assert_matches!(with_write(Op::incr(a, 1)), ClientError::NotANumber { key, .. } if key == a);
    assert_matches!(with_write(Op::incr(c, 1)), ClientError::Overflow { key, .. } if key == c);
    assert_matches!(
        with_write(Op::get([0; 70_000])),
        ClientError::Request(Error::Usage(Usage::KeyTooLong { .. }))
    );
    let too_many = client.txn(std::iter::repeat_n(Op::put(d, "lost"), 1_000_001).collect()).unwrap_err();
    assert!(too_many.to_string().contains("the maximum is 1000000"), "{too_many}");
    assert_eq!(value(&client, d), None);
    assert!(client.txn(Txn::new()).unwrap().succeeded);
}

#[test]
fn a_prefix_is_listed_in_order_and_deleted() {
    let node = Node::start();
    let client = node.connect();
    let keys: Vec<String> = (0..5000).map(|number| format!("p/{number:04}")).collect();
    for batch in keys.chunks(1000) {
        client.txn(batch.iter().map(|key| Op::put(key, key)).collect()).unwrap();
    }
    client.put("p", "before").unwrap();
    client.put_with_ttl("q", "after", HOUR).unwrap();

    let entries: Vec<_> = client.list("p/").map(Result::unwrap).collect();
    assert!(entries.iter().map(|entry| text(&entry.key)).eq(keys.iter().cloned()));
    assert!(entries.iter().all(|entry| entry.key == entry.value && entry.ttl.is_none()));
    let rest = client.list_with(ListOptions::prefix("").after("p/4998").keys_only()).map(Result::unwrap);
    let rest: Vec<_> = rest.map(|entry| (text(&entry.key), entry.value.len(), entry.ttl.is_some())).collect();
    assert_eq!(rest, [("p/4999".into(), 0, false), ("q".into(), 0, true)]);

    let mut too_long = client.list([0; 70_000]);
    assert_matches!(too_long.next(), Some(Err(ClientError::Request(Error::Usage(_)))));
    assert_eq!(too_long.next(), None);

    assert_eq!(client.delete_prefix_with("p/", |_| ControlFlow::Break(())), Ok(1000));
    assert_eq!((client.delete_prefix("p/"), client.delete_prefix("p/")), (Ok(4000), Ok(0)));
    assert_eq!(client.list("").count(), 2);
}

#[test]
fn a_watch_resumes_just_after_the_events_that_it_returned() {
    let node = Node::start();
    let client = node.connect();
    client.put("w/{a}1", "before").unwrap();
    let mut watch = client.watch_prefix("w/").unwrap();
    assert_eq!(watch.next_timeout(Duration::ZERO), Ok(None));
    client.put("other", "unwatched").unwrap();
    client.txn(Txn::new().then(Op::delete("w/{a}1")).then(Op::put("w/{a}2", "new"))).unwrap();
    assert_eq!(next(&mut watch), ("w/{a}1".into(), EventKind::Deleted));

    let token = watch.resume_token();
    drop(watch);
    let mut watch = node.connect().watch_with(WatchOptions::prefix("w/").resume(token.clone())).unwrap();
    assert_eq!(next(&mut watch), ("w/{a}2".into(), EventKind::Put("new".into())));
    let other = client.watch_with(WatchOptions::key("w/").resume(token));
    assert_eq!(other.unwrap_err(), ClientError::OtherPattern);
}

#[test]
fn a_watcher_that_falls_behind_gets_an_error_instead_of_a_gap() {
    let node = Node::start();
    let client = node.connect();
    let watch = client.watch("big").unwrap();
    let token = watch.resume_token();
    // Write 40 MiB to overflow the partition's change history, which holds 16 MiB.
    for number in 0..40 {
        client.put("big", vec![number; 1 << 20]).unwrap();
    }
    let mut events: Vec<_> =
        watch.map(|event| event.map(|event| event.value().unwrap()[0])).take(40).collect();
    assert_eq!(events.pop(), Some(Err(ClientError::HistoryLost)));
    assert!(events.iter().zip(0..).all(|(event, number)| *event == Ok(number)), "{events:?}");
    assert_eq!(
        client.watch_with(WatchOptions::key("big").resume(token)).unwrap_err(),
        ClientError::HistoryLost
    );
}

#[test]
fn a_lock_has_one_holder_and_passes_to_a_waiter() {
    let node = Node::start();
    let client = node.connect();
    let options = LockOptions::new().ttl(HOUR);
    let first = client.lock("l", options.clone().label("first")).unwrap();
    let held = client.lock("l", options.clone().no_wait()).unwrap_err();
    assert_matches!(&held, ClientError::LockHeld { owner, .. } if owner.starts_with(b"first "), "{held}");
    let late = client.lock("l", options.clone().wait(Duration::from_millis(50))).unwrap_err();
    assert_matches!(late, ClientError::LockTimeout { .. }, "{late}");

    let token = first.fencing_token();
    let fence = first.fence();
    let passes =
        |fence: Condition| client.txn(Txn::new().when(fence).then(Op::put("k", "v"))).unwrap().succeeded;
    assert!(passes(fence.clone()) && first.is_held() && !first.wait_lost(Duration::ZERO));
    assert!((HOUR / 2..HOUR).contains(&first.remaining()));
    let second = thread::scope(|scope| {
        let waiter = scope.spawn(|| client.lock("l", options.clone().wait(TIMEOUT)).unwrap());
        drop(first);
        waiter.join().unwrap()
    });
    assert!(second.fencing_token() > token && passes(second.fence()) && !passes(fence));
    second.release().unwrap();
    assert_eq!(value(&client, "l"), None);

    assert_eq!(client.lock("k", options.clone()).unwrap_err(), ClientError::NotALock);
    let short = client.lock("l", options.ttl(Duration::from_millis(1))).unwrap_err();
    assert!(short.to_string().contains("at least 100 ms"), "{short}");
}

#[test]
fn a_holder_learns_that_its_lock_is_lost() {
    let node = Node::start();
    let client = node.connect();
    let options = LockOptions::new().ttl(Duration::from_secs(2));
    let [taken, cut_off] = ["a", "b"].map(|name| client.lock(name, options.clone()).unwrap());
    client.put("a", "intruder").unwrap();
    assert!(taken.wait_lost(TIMEOUT) && !taken.is_held() && taken.remaining().is_zero());
    assert_eq!(taken.release(), Err(ClientError::LockLost));

    node.cluster.signal("n1", "STOP");
    assert!(cut_off.wait_lost(TIMEOUT));
    node.cluster.signal("n1", "CONT");
    assert_eq!(value(&client, "a").unwrap(), "intruder");
}
