//! A deadline is an instant, which neither uses of its key nor changes of leaders move.

use super::*;
use crate::scenario::{MILLIS, SECONDS};

fn number(redis: &mut Raw, line: &str) -> u64 {
    let reply = ask(redis, line);
    reply.rsplit(':').next().unwrap().parse().unwrap_or_else(|_| panic!("{line}: {reply}"))
}

fn date_now(store: &Store) -> u64 {
    crate::scenario::wall_clocks::START_MS.unsigned_abs() + store.now() / MILLIS
}

/// Runs a script on many connections for as long as it returns 1, and returns for how long that was.
fn use_until_gone(store: &Store, script: &str) -> u64 {
    let start = store.now();
    let ends = store.concurrently(9, async |client| {
        let mut redis = store.raw(client % 3);
        let mut found = start;
        loop {
            let sent = store.now();
            if sent > start + SECONDS || call(&mut redis, &["EVAL", script, "1", "k"]).await.line != ":1" {
                return found;
            }
            found = sent;
        }
    });
    ends.into_iter().max().unwrap() - start
}

#[test]
fn a_time_to_live_that_is_written_back_keeps_its_deadline() {
    let store = Settings { is_durable: false, ..Settings::default() }.start();
    let key = "local left = redis.call('PTTL', KEYS[1]) if left <= 0 then return 0 end";
    let field =
        "local left = redis.call('HPTTL', KEYS[1], 'FIELDS', 1, 'f')[1] if left <= 0 then return 0 end";
    let date = "local time = redis.call('TIME') local now = time[1] * 1000 + time[2] / 1000";
    for (create, script) in [
        ("SET k 1 PX 100", format!("{key} redis.call('SET', KEYS[1], 1, 'PX', left) return 1")),
        ("SET k 1 PX 100", format!("{key} {date} return redis.call('PEXPIREAT', KEYS[1], now + left)")),
        (
            "HSETEX k PX 100 FIELDS 1 f 1",
            format!("{field} return redis.call('HPEXPIRE', KEYS[1], left, 'FIELDS', 1, 'f')[1]"),
        ),
    ] {
        ask(&mut store.raw(0), create);
        let life = use_until_gone(&store, &script);
        assert!((80 * MILLIS..=101 * MILLIS).contains(&life), "{life} ns with {script}");
        store.pass(2 * MILLIS);
    }
}

#[test]
fn moving_a_key_between_partitions_keeps_its_date() {
    let store = Settings { is_durable: false, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    let before = date_now(&store);
    check(redis, "SET {a} 1 PX 60000; HSETEX {a}h PX 60000 FIELDS 1 f 1", ":1");
    let dates = |redis: &mut Raw, key: &str| {
        [format!("PEXPIRETIME {key}"), format!("HPEXPIRETIME {key}h FIELDS 1 f")]
            .map(|line| number(redis, &line))
    };
    let first = dates(redis, "{a}");
    assert!(first.iter().all(|date| (before..=date_now(&store)).contains(&(date - 60_000))), "{first:?}");
    let keys = Vec::from_iter(TAGS.iter().cycle().skip_while(|key| **key != "{a}").take(20));
    for (at, [from, to]) in keys.array_windows().enumerate() {
        check(redis, &format!("RENAME {from} {to}; RENAME {from}h {to}h"), "+OK");
        assert_eq!(dates(&mut store.raw(at % 3), to), first);
    }
}

#[test]
#[ignore = "tests/run long"]
fn a_date_stays_exact_through_splits_and_a_failover() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let redis = &mut store.raw(1);
    TAGS.iter().for_each(|key| check(redis, &format!("SET {key} 1 EX 600"), "+OK"));
    let dates = |redis: &mut Raw| TAGS.map(|key| number(redis, &format!("PEXPIRETIME {key}")));
    let first = dates(redis);
    for partition in [1, 2, 1] {
        store.pass(3 * SECONDS);
        store.split(partition);
    }
    store.lead("{a}", 0);
    store.kill(0);
    // This write waits for the election, and its date must not.
    let date = date_now(&store) + 5_000;
    check(redis, &format!("SET {{a}}late 1 PXAT {date}"), "+OK");
    assert!((date..=date + 5).contains(&(date_now(&store) + number(redis, "PTTL {a}late"))));
    for (old, new) in first.into_iter().zip(dates(redis)) {
        assert!((old..=old + 5).contains(&new), "{old} has become {new}");
    }
}

#[test]
fn a_command_with_a_date_sees_the_time_that_is_left() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let date = date_now(&store) + 1_000;
    check(redis, &format!("MULTI; SET k 1 PXAT {date}"), "+QUEUED");
    store.pass(600 * MILLIS);
    let left = number(redis, "PTTL k; EXEC");
    assert!((380..=400).contains(&left), "{left}");
    store.pass((date - 2 - date_now(&store)) * MILLIS);
    check(redis, "EXISTS k", ":1");
    store.pass(4 * MILLIS);
    check(redis, "EXISTS k", ":0");
}
