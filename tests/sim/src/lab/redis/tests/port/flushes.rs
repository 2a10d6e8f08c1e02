//! `FLUSHDB` and `FLUSHALL` take one log entry per partition.

use std::cell::Cell;

use haystack_kit::LinkFault;
use haystack_wire::message::plan::{self, Order};
use haystack_wire::named_lock;

use super::*;
use crate::scenario::{MILLIS, SECONDS};

fn keys_flushed_at_once(store: &Store) -> u64 {
    store.inspect(|world| world.record.references.iter().map(|(_, it)| it.model.rare.keys_flushed).sum())
}

fn await_freeing(store: &Store) {
    store.until("the keys to be freed", || {
        store.inspect(|world| world.stores().all(|it| !it.keys().is_flushing()))
    });
}

#[test]
#[ignore = "tests/run long"]
fn a_flush_answers_before_its_keys_are_freed_and_spares_later_writes() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    load(redis, "MSET", "key# old", 10_000);
    check(redis, "HSET zhash old 1; EXPIRE zhash 900; SELECT 1; SET other 1; SELECT 0", "+OK");
    let work = store.work(|| check(redis, "FLUSHDB SYNC", "+OK"));
    // A partition may have begun to free its keys while the others answer.
    assert!(work.entries <= 8, "{work:?}");
    assert!(store.inspect(|world| world.stores().any(|it| it.keys().is_flushing())));
    assert_eq!(redis.pipeline("HSET zhash new 1; DBSIZE; INCR key9999; KEYS z*"), ":1; :1; :1; *1 $5 zhash");
    await_freeing(&store);
    assert_eq!(redis.pipeline("DBSIZE; HLEN zhash; TTL zhash; SELECT 1; DBSIZE"), ":2; :1; :-1; +OK; :1");
}

#[test]
fn a_flush_reaches_the_halves_of_splits_that_its_gateway_has_missed() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    load(redis, "MSET", "key# old", 100);
    store.split(1);
    check(redis, "FLUSHALL; DBSIZE", ":0");
    assert_eq!(keys_flushed_at_once(&store), 100);
}

#[test]
fn a_flush_ends_watches_and_caching_without_keyspace_events() {
    let store = Store::start();
    let [mut admin, mut watcher, mut cacher, mut listener] = [0, 1, 2, 0].map(|at| store.raw(at));
    check(&mut admin, "CONFIG SET notify-keyspace-events EA; SET k 1 PX 3000", "+OK");
    ask(&mut listener, "PSUBSCRIBE __keyevent@*");
    check(&mut watcher, "WATCH k", "+OK");
    check(&mut cacher, "HELLO 3; CLIENT TRACKING ON; STRLEN k", ":1");
    store.pass(100 * MILLIS);
    check(&mut admin, "FLUSHDB", "+OK");
    check(&mut watcher, "MULTI; PING; EXEC", "*-1");
    assert_eq!(read(&mut cacher), ">2 $10 invalidate _");
    store.pass(4 * SECONDS);
    check(&mut admin, "SET later 1", "+OK");
    assert!(read(&mut listener).ends_with("later"));
}

#[test]
fn steady_transactions_across_partitions_do_not_starve_a_flush() {
    let store = Store::start();
    let is_done = Cell::new(false);
    store.concurrently(24, async |client| {
        let redis = &mut store.raw(client % 3);
        let [a, b, c, d] = TAGS.map(|tag| format!("{tag}{client}"));
        for round in (0..).take_while(|_| !is_done.get()) {
            assert_eq!(call(redis, &["MSET", &a, "1", &b, "1", &c, "1", &d, "1"]).await.line, "+OK");
            if client == 0 {
                let start = store.now();
                assert_eq!(call(redis, &["FLUSHDB"]).await.line, "+OK");
                assert!(store.now() - start < 100 * MILLIS, "{}", store.now() - start);
                assert_eq!(call(redis, &["EXISTS", &a, &b, &c, &d]).await.line, ":0");
                is_done.set(round == 5);
            }
        }
    });
}

#[test]
fn a_flush_deletes_all_keys_of_a_transaction_or_none() {
    let store = Store::start();
    let is_done = Cell::new(false);
    store.concurrently(7, async |client| {
        let redis = &mut store.raw(client % 3);
        let [a, b, c, d] = TAGS.map(|tag| format!("{tag}{}", client / 2));
        for round in (0..).take_while(|_| !is_done.get()) {
            if client == 6 {
                assert_eq!(call(redis, &["FLUSHALL"]).await.line, "+OK");
                is_done.set(round == 20);
            } else if client % 2 == 0 {
                assert_eq!(call(redis, &["MSET", &a, "1", &b, "1", &c, "1", &d, "1"]).await.line, "+OK");
            } else {
                let found = call(redis, &["EXISTS", &a, &b, &c, &d]).await.line;
                assert!(found == ":0" || found == ":4", "{found}");
            }
        }
    });
}

#[test]
#[ignore = "tests/run long"]
fn a_flush_outwaits_a_large_write_without_delaying_small_ones() {
    let store = Settings { partitions: 2, ..Settings::default() }.start();
    let [mut loader, mut flusher, mut writer] = [0, 1, 2].map(|daemon| store.raw(daemon));
    load(&mut flusher, "MSET", "old# 1", 100);
    TAGS.iter().for_each(|tag| store.lead(tag, 1));
    // Small parts and a slow link make the write outlast the timeout of the flush.
    store.with_gateway(0, |driver| {
        driver.threads.gateways().for_each(|it| it.client().set_part_size(40, 64 << 10))
    });
    store.with_cluster(|sim| {
        let gateway = sim.world.gateway_hosts().start;
        sim.world.daemons().for_each(|to| sim.world.net.inject(gateway, to, LinkFault::Slow(250 * MILLIS)));
    });
    let pairs = each(4200, &format!("new# {}", "v".repeat(512)));
    loader.send(&encode(&Vec::from_iter(["MSET"].into_iter().chain(pairs.split_whitespace()))));
    store.until("locks", || store.inspect(|world| world.stores().any(|it| it.locks().count() > 100)));
    let start = store.now();
    send(&mut flusher, "FLUSHDB");
    store.pass(200 * MILLIS);
    check(&mut writer, "MSET {a} 1 {b} 1 {c} 1 {d} 1", "+OK");
    assert!(store.now() - start < SECONDS);
    assert_eq!(read(&mut flusher), "+OK");
    assert!(store.now() - start > 4 * SECONDS, "the write was too quick: {}", store.now() - start);
    assert_eq!(read(&mut loader), "+OK");
    check(&mut flusher, "KEYS old*", "*0");
}

#[test]
fn a_full_store_takes_writes_to_any_partition_right_after_a_flush() {
    let store = Settings::single(4).small().start();
    let redis = &mut store.raw(0);
    check(redis, "SELECT 1", "+OK");
    fill(redis, 0);
    check(redis, &format!("FLUSHDB; SELECT 2; SET new {}", "x".repeat(900_000)), "+OK");
}

#[test]
fn a_flush_without_a_majority_has_no_effect() {
    let store = Settings { withdraws: false, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    load(redis, "MSET", "key# old", 20);
    (1..3).for_each(|at| store.set_paused(at, true));
    assert!(ask(redis, "FLUSHALL").contains("no effect"));
    (1..3).for_each(|at| store.set_paused(at, false));
    store.until("a write", || ask(redis, "SET key0 new") == "+OK");
    check(redis, "DBSIZE", ":20");
}

#[test]
fn a_flush_that_a_leader_refuses_does_not_keep_readers_out() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    check(redis, "SET key 1", "+OK");
    assert!(store.order(Order::Set(plan::Settings { min_replicas_for_writes: 3, ..Default::default() })));
    store.kill(2);
    store.until("a refusal", || ask(redis, "SET other 1").contains("no effect"));
    let start = store.now();
    assert!(ask(redis, "FLUSHALL").contains("no effect"));
    check(redis, "GET key", "$1 1");
    assert!(store.now() - start < 4 * SECONDS, "{}", store.now() - start);
}

#[test]
fn an_uncertain_flush_is_settled_before_the_next_write_of_its_connection() {
    let store = Settings { withdraws: false, is_durable: true, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    load(redis, "MSET", "key# old", 20);
    // Taking the latch needs no disk.
    (1..3).for_each(|at| store.set_disk_slowness(at, 200_000));
    assert!(ask(redis, "FLUSHALL").starts_with("-UNCERTAIN"));
    assert!(ask(redis, "SET key0 new").contains("no effect"));
    (1..3).for_each(|at| store.set_disk_slowness(at, 1));
    store.until("a write", || ask(redis, &format!("MSET {}", each(20, "key# new"))) == "+OK");
    store.pass(5 * SECONDS);
    check(redis, "DBSIZE", ":20");
}

/// Stores what a native lock would, and returns its fencing token.
fn take_lock(redis: &mut Raw, name: &str, random: u128) -> String {
    let owner = String::from_utf8(named_lock::owner("job", random).into()).unwrap();
    assert_eq!(redis.ask(&["SET", name, &owner, "NX", "PX", "900000"]), "+OK");
    redis.ask(&["HAYSTACK.TOKEN", name, &owner])
}

fn token(redis: &mut Raw, name: &str, random: u128) -> String {
    redis.ask(&["HAYSTACK.TOKEN", name, str::from_utf8(&named_lock::owner("job", random)).unwrap()])
}

#[test]
fn every_kind_of_flush_spares_native_locks_and_their_fencing_tokens() {
    let store = Settings::single(2).start();
    let long = "p".repeat(300);
    store.set_users(&[
        user("admin", "read,write,admin"),
        user("pager", &format!("read,write,admin k {long}")),
    ]);
    let [mut admin, mut pager] = ["admin", "pager"].map(|name| store.login(name));
    let first = take_lock(&mut admin, "k-lock", 1);
    let flushes = [
        "FLUSHDB",
        "FLUSHALL",
        "MULTI; FLUSHALL; EXEC",
        "MULTI; EXISTS k-lock; FLUSHDB; EXEC",
        "MULTI; GET k-lock; FLUSHDB; EXEC",
        r#"EVAL "return redis.call('flushdb')" 0"#,
        r#"EVAL "redis.call('pttl', 'k-lock') return redis.call('flushall')" 0"#,
    ];
    for redis in [&mut admin, &mut pager] {
        for flush in flushes {
            load(redis, "MSET", "key# old", 20);
            let replies = redis.pipeline(&format!("HSET khash a 1; {flush}; DBSIZE; KEYS *"));
            assert!(replies.ends_with("+OK; :1; *1 $6 k-lock"), "{flush}: {replies}");
            assert_eq!(token(redis, "k-lock", 1), first, "{flush}");
        }
    }
}

#[test]
fn a_flush_spares_locks_that_a_split_has_moved_or_a_restart_has_loaded() {
    let store = Settings { partitions: 1, is_durable: true, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    let tokens = TAGS.map(|name| take_lock(redis, name, 1));
    let flush = |redis: &mut Raw| {
        load(redis, "MSET", "key# old", 50);
        check(redis, "FLUSHALL; DBSIZE", ":4");
        assert_eq!(TAGS.map(|name| token(redis, name, 1)), tokens);
    };
    flush(redis);
    store.split(1);
    flush(redis);
    store.restart_all();
    flush(&mut store.raw(1));
}

#[test]
#[ignore = "tests/run long"]
fn a_flush_and_the_writes_after_it_survive_a_restart() {
    let store = Settings { is_durable: true, ..Settings::default() }.start();
    let mut redis = store.raw(0);
    // One hash tag makes each MSET a single entry.
    load(&mut redis, "MSET", "{a}key# old", 20_000);
    assert_eq!(redis.pipeline("RPUSH list old; SELECT 1; SET other 1; SELECT 0"), ":1; +OK; +OK; +OK");
    assert_eq!(redis.pipeline("FLUSHDB ASYNC; INCR {a}key9999; RPUSH list new; DBSIZE"), "+OK; :1; :1; :2");
    store.restart_all();
    let replies = store.raw(1).pipeline("DBSIZE; KEYS *key*; LPOP list; SELECT 1; DBSIZE");
    assert_eq!(replies, ":2; *1 $10 {a}key9999; $3 new; +OK; :1");
}
