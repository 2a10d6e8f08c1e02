//! Values and transactions that exceed one message.

use std::assert_matches;
use std::thread;

use haystack_client::{
    CasOutcome, ClientError, Condition, Connection, Error, Expect, Op, OpResult, Refusal, Ttl, Txn,
};
use haystack_e2e::operations::spread_keys;
use haystack_wire::keys::{KeyRing, Rights};

use super::*;

/// A value that differs from every shifted copy of itself.
fn long(len: usize, seed: u8) -> Vec<u8> {
    let mut value = Vec::from_iter((0..=250).map(|byte: u8| byte ^ seed)).repeat(len.div_ceil(251));
    value.truncate(len);
    value
}

#[test]
fn every_kind_of_read_returns_a_long_value_whole() {
    let node = Node::start();
    let client = node.connect();
    let mut watch = client.watch("k").unwrap();
    // The first value would fit a message, and the second is the longest by default.
    for value in [long(2 << 20, 1), long(16 << 20, 2)] {
        let version = client.put("k", &value).unwrap();
        let found = client.get("k").unwrap().unwrap();
        assert!(found.value == value && found.version == version);
        assert!(next(&mut watch).1 == EventKind::Put(found.value));
    }
    let refusal = client.put("k", vec![0; (16 << 20) + 1]).unwrap_err();
    assert!(refusal.is_definite() && refusal.to_string().contains("16777216 bytes"), "{refusal}");

    let value = long(2 << 20, 3);
    let mut connection = Connection::connect(node.cluster.client().timeout(TIMEOUT)).unwrap();
    connection.put("k", &value).unwrap();
    assert!(connection.get_stale("k").unwrap().found.unwrap().value == value);
    assert!(client.list("k").next().unwrap().unwrap().value == value);
    let others = spread_keys("other", 4);
    for beside in [&[][..], &others] {
        let txn = [Op::get("k")].into_iter().chain(beside.iter().map(|key| Op::incr(key, 1))).collect();
        assert!(client.txn(txn).unwrap().results[0].record().unwrap().value == value);
    }
    assert_eq!(client.incr(&others[0], 0), Ok(1));
    let outcome = client.txn(Txn::new().then(Op::get("k")).then(Op::put("k", "short"))).unwrap();
    assert!(outcome.results[0].record().unwrap().value == value);
}

#[test]
fn a_long_value_needs_the_same_rights_as_a_short_one() {
    let node = Node::start();
    let [reader, writer] = [(true, false), (false, true)].map(|(read, write)| {
        let key = node.cluster.client_key(Rights { read, write, admin: false });
        BlockingClient::connect(
            node.cluster.client().keys(KeyRing::from_file_text(&key).unwrap()).timeout(TIMEOUT),
        )
        .unwrap()
    });
    let value = long(2 << 20, 1);
    let forbidden = ClientError::Request(Error::Refused(Refusal::Forbidden));
    writer.put("k", &value).unwrap();
    assert!(reader.get("k").unwrap().unwrap().value == value);
    assert_eq!(reader.put("k", &value).err().as_ref(), Some(&forbidden));
    assert_eq!(writer.get("k").err(), Some(forbidden));
}

#[test]
fn one_read_of_a_partition_may_exceed_a_message() {
    let node = Node::start();
    let client = node.connect();
    let keys = [1, 2, 3, 4, 5].map(|seed| (format!("{{tag}}{seed}"), seed));
    keys.iter().for_each(|(key, seed)| assert!(client.put(key, long(1_000_000, *seed)).is_ok()));
    let read = client.txn(keys.iter().map(|(key, _)| Op::get(key)).collect()).unwrap();
    let values = read.results.iter().map(|result| &result.record().unwrap().value[..]);
    assert!(values.eq(keys.map(|(_, seed)| long(1_000_000, seed))));
}

#[test]
fn compare_and_swap_takes_and_returns_long_values() {
    let node = Node::start();
    let client = node.connect();
    let [first, second] = [1, 2].map(|seed| long(2 << 20, seed));
    let Ok(CasOutcome::Written(version)) = client.cas("k", Expect::Absent, &first) else {
        panic!("not written")
    };
    for outcome in [
        client.cas("k", Expect::Absent, "short"),
        client.cas("k", Expect::Absent, &second),
        client.cas("k", Expect::Value(second.clone().into()), "short"),
        client.cas_with_ttl("k", Expect::Absent, "short", HOUR),
    ] {
        let Ok(CasOutcome::Mismatch { actual: Some(actual) }) = outcome else { panic!("no mismatch") };
        assert!(actual.value == first && actual.version == version);
    }
    let outcome = client.cas_with_ttl("k", Expect::Value(first.into()), &second, HOUR);
    let Ok(CasOutcome::Written(version)) = outcome else { panic!("not written") };
    let found = client.get("k").unwrap().unwrap();
    assert!(found.value == second && found.version == version);
    assert_matches!(client.ttl("k"), Ok(Ttl::Remaining(_)));
}

#[test]
fn concurrent_large_transactions_are_serializable() {
    let node = Node::start();
    let client = node.connect();
    let keys = spread_keys("k", 4);
    let write = |seed| {
        let txn = Txn::new().then(Op::incr("count", 1));
        let txn = keys.iter().fold(txn, |txn, key| txn.then(Op::put(key, long(1 << 20, seed))));
        let OpResult::Number(count) = client.txn(txn).unwrap().results[0] else { panic!("no number") };
        (count, seed)
    };
    let mut order = thread::scope(|scope| {
        [1, 2, 3].map(|seed| scope.spawn(move || write(seed))).map(|writer| writer.join().unwrap())
    });
    order.sort_unstable();
    assert_eq!(order.map(|(count, _)| count), [1, 2, 3]);
    let read = client.txn(keys.iter().map(Op::get).collect()).unwrap();
    let last = long(1 << 20, order[2].1);
    assert!(read.results.iter().all(|result| result.record().unwrap().value == last));
}

#[test]
#[ignore = "tests/run e2e"]
fn a_transaction_takes_more_keys_than_a_log_entry() {
    let node = Node::start();
    let client = node.connect();
    let all: Txn = (0..33_000).map(|number| Op::put(format!("k{number}"), "v")).collect();
    let txn = all.when(Condition::present("gate")).otherwise(Op::put("gate", "open"));
    assert!(!client.txn(txn.clone()).unwrap().succeeded);
    assert_eq!(client.list("").count(), 1);
    assert_eq!(client.txn(txn).unwrap().results.len(), 33_000);
    assert_eq!(client.list("k").count(), 33_000);
}
