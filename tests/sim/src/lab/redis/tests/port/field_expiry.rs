//! The expiry of hash fields. The reference log checks every removal, and each replica's schedule.

use haystack_wire::message::data::EXPIRED_FIELDS_MAX;
use haystack_wire::slot::slot_of;

use super::*;
use crate::scenario::{MILLIS, SECONDS};

/// A date in the year 2100.
const DATE: u64 = 4_102_444_800_123;

fn expired_fields(store: &Store) -> u64 {
    store.inspect(|world| world.record.references.iter().map(|(_, it)| it.model.rare.fields_expired).sum())
}

fn is_any_scheduled(store: &Store) -> bool {
    store.inspect(|world| world.stores().any(|store| store.fields().is_any_scheduled()))
}

/// Sets the fields `f{first}` and following, with this time to live.
fn set_fields(redis: &mut Raw, key: &str, ttl_ms: u64, fields: std::ops::Range<usize>) {
    let pairs = String::from_iter(fields.clone().map(|at| format!(" f{at} 1")));
    check(redis, &format!("HSETEX {key} PX {ttl_ms} FIELDS {}{pairs}", fields.len()), ":1");
}

#[test]
fn a_field_is_seen_until_its_deadline_and_not_after_it() {
    let store = Store::start();
    let redis = &mut store.raw(1);
    for (read, before, after) in [
        ("HGET h a", "$1 1", "$-1"),
        ("HLEN h", ":2", ":1"),
        ("HKEYS h", "*2 $1 b $1 a", "*1 $1 b"),
        ("EXISTS whole", ":1", ":0"),
        ("MULTI; HEXISTS h b; HLEN h; EXEC", "*2 :1 :2", "*2 :1 :1"),
        ("MULTI; HEXISTS whole b; EXISTS whole; EXEC", "*2 :0 :1", "*2 :0 :0"),
        ("KEYS whol*", "*1 $5 whole", "*0"),
        ("SET whole 1 NX", "$-1", "+OK"),
    ] {
        // An earlier expiry makes the leader pause, so only the read itself can remove these fields in time.
        check(redis, "DEL h; HSET h b 2; HSETEX early PX 97 FIELDS 1 a 1", ":1");
        let start = store.now();
        check(
            redis,
            "MULTI; HSETEX h PX 100 FIELDS 1 a 1; HSETEX whole PX 100 FIELDS 1 a 1; EXEC",
            "*2 :1 :1",
        );
        let end = store.now();
        store.pass(start + 80 * MILLIS - store.now());
        check(redis, read, before);
        store.pass(end + 101 * MILLIS - store.now());
        check(redis, read, after);
    }
}

#[test]
fn deleting_the_last_live_field_deletes_the_hash() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    check(redis, "HSET h kept 1; HSETEX early PX 197 FIELDS 1 a 1", ":1");
    set_fields(redis, "h", 200, 0..600);
    store.pass(201 * MILLIS);
    check(redis, "MULTI; HDEL h kept; EXISTS h; EXEC", "*2 :1 :0");
}

#[test]
fn deadlines_follow_their_hash_and_end_with_it() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    let dates = format!("*3 :{DATE} :-1 :-2");
    check(redis, &format!("HSET {{a}}0 a 1 b 2 c 3; HPEXPIREAT {{a}}0 {DATE} FIELDS 1 a"), "*1 :1");
    for (command, key) in [("RENAME {a}0", "{a}1"), ("RENAME {a}1", "{b}"), ("COPY {b}", "{c}")] {
        check(redis, &format!("{command} {key}; HPEXPIRETIME {key} FIELDS 3 a b none"), &dates);
    }
    check(redis, "MOVE {c} 1; SELECT 1; HINCRBY {c} a 1; HPEXPIRETIME {c} FIELDS 3 a b none", &dates);
    check(redis, "HPEXPIRE {c} 50 FIELDS 1 b; RENAME {c} moved", "+OK");
    store.until("the renamed hash to lose its field unread", || expired_fields(&store) == 1);
    check(redis, "PEXPIRE moved 50; SELECT 0; COPY {b} set; COPY {b} deleted; COPY {b} flushed", ":1");
    check(redis, "SET set 1; DEL deleted; HSET {b} a 1; HTTL {b} FIELDS 1 a", "*1 :-1");
    check(redis, "FLUSHDB", "+OK");
    store.until("the schedules to be empty", || !is_any_scheduled(&store));
}

#[test]
#[ignore = "tests/run simulations"]
fn a_large_commit_sets_copies_and_moves_deadlines() {
    let store = Settings::single(2).start();
    let redis = &mut store.raw(0);
    set_fields(redis, "{b}0", 5_000, 0..4200);
    check(redis, &format!("HPEXPIREAT {{b}}0 {DATE} FIELDS 1 f7"), "*1 :1");
    // The copy makes this a large commit, which moves the rows to another slot one by one.
    check(redis, "MULTI; COPY {b}0 {a}; RENAME {b}0 {c}; EXEC", "*2 :1 +OK");
    store.pass(5_100 * MILLIS);
    for key in ["{a}", "{c}"] {
        check(redis, &format!("HLEN {key}"), ":1");
        check(redis, &format!("HPEXPIRETIME {key} FIELDS 1 f7"), &format!("*1 :{DATE}"));
    }
}

#[test]
fn a_write_that_has_read_a_field_before_it_expired_does_not_bring_it_back() {
    let store = Settings { is_durable: false, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    check(redis, "HSET h b 1; HSETEX h PX 50 FIELDS 1 a 5; WATCH h; HGET h a", "$1 5");
    store.pass(60 * MILLIS);
    check(redis, "MULTI; HPERSIST h FIELDS 1 a; EXEC", "*-1");
    // Some increment is always between its read and its commit.
    check(redis, "HSETEX h PX 30 FIELDS 1 a 1000", ":1");
    let end = store.now() + 60 * MILLIS;
    let counts = store.concurrently(3, async |daemon| {
        let mut redis = store.raw(daemon);
        let mut counts = Vec::new();
        while store.now() < end {
            counts
                .push(call(&mut redis, &["HINCRBY", "h", "a", "1"]).await.line[1..].parse::<u64>().unwrap());
        }
        counts
    });
    let restarted = counts.concat().into_iter().filter(|count| *count < 1000).count();
    assert!(
        restarted > 0 && counts.iter().all(|own| own.is_sorted_by_key(|count| *count < 1000)),
        "{counts:?}"
    );
    assert_eq!(ask(redis, "HGET h a").split(' ').nth(1), Some(&*restarted.to_string()));
    check(redis, "HTTL h FIELDS 1 a", "*1 :-1");
}

#[test]
#[ignore = "tests/run simulations"]
fn deadlines_survive_a_split_a_restart_a_copy_and_a_failover() {
    let store = Settings { partitions: 1, is_durable: true, ..Settings::default() }.start();
    let redis = &mut store.raw(1);
    let due = store.now() + 12 * SECONDS;
    for key in TAGS {
        set_fields(redis, key, 12_000, 0..3);
        check(redis, &format!("HPEXPIREAT {key} {DATE} FIELDS 1 f0"), "*1 :1");
    }
    // These expire one after another during the split.
    (0..20).for_each(|at| set_fields(redis, TAGS[at % 4], 10 * (at as u64 + 1), 3 + at..4 + at));
    store.split(1);
    store.restart_all();
    let node = store.join();
    store.until("the new node to have a replica", || {
        TAGS.iter().any(|key| store.replicas(key).contains(&node)) || store.now() > due - 4 * SECONDS
    });
    store.lead("{a}", 0);
    store.kill(0);
    store.until("a new leader", || TAGS.iter().all(|key| store.leader(key).is_some()));
    let redis = &mut store.raw(1);
    store.pass((due - 100 * MILLIS).checked_sub(store.now()).expect("the events end before the deadline"));
    TAGS.iter().for_each(|key| check(redis, &format!("HLEN {key}"), ":3"));
    store.until("the fields to expire unread", || expired_fields(&store) == 28);
    TAGS.iter().for_each(|key| {
        check(redis, &format!("HPEXPIRETIME {key} FIELDS 2 f0 f1"), &format!("*2 :{DATE} :-2"))
    });
}

#[test]
fn a_full_store_renews_removes_and_expires_deadlines() {
    let store = Settings::single(1).small().start();
    let redis = &mut store.raw(0);
    set_fields(redis, "h", 600_000, 0..100);
    fill(redis, 0);
    assert!(ask(redis, &format!("HSETEX new EX 9 FIELDS 1 a {}", "x".repeat(1000))).starts_with("-OOM"));
    check(redis, "HPERSIST h FIELDS 1 f0", "*1 :1");
    fill(redis, 1);
    check(redis, "HPEXPIRE h 50 FIELDS 2 f1 f2", "*2 :1 :1");
    fill(redis, 2);
    store.until("the fields to expire unread", || expired_fields(&store) == 2);
    check(redis, "HLEN h", ":98");
}

#[test]
fn expired_fields_are_notified_and_the_last_one_deletes_its_key() {
    for classes in ["Kgx", "Kgh", "Kghx"] {
        let store = Settings::single(1).start();
        let redis = &mut store.raw(0);
        let subscriber = &mut store.raw(0);
        check(redis, "HSETEX h PX 3000 FIELDS 2 a 1 b 1; HPEXPIRE h 3100 FIELDS 1 b", "*1 :1");
        check(redis, &format!("CONFIG SET notify-keyspace-events {classes}"), "+OK");
        ask(subscriber, "SUBSCRIBE __keyspace@0__:h");
        for event in ["hexpired", "hexpired", "del"] {
            assert_eq!(read(subscriber).rsplit(' ').next(), Some(event), "{classes}");
        }
    }
}

/// Lets `count` fields of each of these hashes expire at once, while other clients use a hash and other keys.
fn check_mass_expiry(keys: &[String], count: usize) {
    let store = Settings { partitions: 1, is_durable: false, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    let due = store.now() + 3 * SECONDS;
    for key in keys {
        check(redis, &format!("HSET {key} kept 0"), ":1");
        for first in (0..count).step_by(2000) {
            set_fields(redis, key, (due - store.now()) / MILLIS, first..count.min(first + 2000));
        }
    }
    store.pass(due + 100 * MILLIS - store.now());
    let total = (keys.len() * count) as u64;
    let last = &keys[keys.len() - 1];
    let rounds = store.concurrently(3, async |daemon| {
        let mut redis = store.raw(daemon);
        let mut rounds = 0;
        while expired_fields(&store) < total {
            let start = store.now();
            assert_eq!(
                call(&mut redis, &["HGET", last, &format!("f{}", count - 1 - rounds % count)]).await.line,
                "$-1"
            );
            for words in [&["HINCRBY", last, "kept", "1"][..], &["INCR", "other"]] {
                assert!(call(&mut redis, words).await.line.starts_with(':'), "{words:?}");
            }
            assert!(store.now() - start < 200 * MILLIS, "a client has waited {} ns", store.now() - start);
            rounds += 1;
        }
        rounds
    });
    assert!(rounds.iter().all(|rounds| *rounds > 0), "the fields were gone before the clients began");
    assert_eq!(
        ask(redis, &format!("HGET {last} kept")).split(' ').nth(1),
        Some(&*rounds.iter().sum::<usize>().to_string())
    );
    let largest = store
        .inspect(|world| world.record.references.iter().map(|(_, it)| it.model.rare.largest_expiry).max());
    assert!(largest <= Some(EXPIRED_FIELDS_MAX as u64), "one entry has removed {largest:?} fields");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_mass_expiry_in_one_hash_delays_no_client() {
    check_mass_expiry(&["h".to_owned()], 24_000);
}

#[test]
#[ignore = "tests/run simulations"]
fn a_mass_expiry_in_many_hashes_delays_no_client() {
    check_mass_expiry(&Vec::from_iter((0..300).map(|at| format!("h{at}"))), 40);
}

/// A store whose hash `h` has the field `kept`, and 40,000 that have just become due.
fn with_mass_expiry() -> Store {
    let store = Settings { partitions: 1, is_durable: false, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    check(redis, "HSET h kept 0", ":1");
    let due = store.now() + 3 * SECONDS;
    for first in (0..40_000).step_by(2000) {
        set_fields(redis, "h", (due - store.now()) / MILLIS, first..first + 2000);
    }
    store.pass(due + 100 * MILLIS - store.now());
    store
}

#[test]
#[ignore = "tests/run simulations"]
fn deleting_the_last_live_field_deletes_the_hash_however_many_are_due() {
    for (command, expected) in [
        ("EXISTS h", ":0"),
        ("RENAME h other", "-ERR no such key"),
        ("OBJECT REFCOUNT h", "$-1"),
        ("LPUSH h v", ":1"),
        (r#"EVAL "return redis.call('EXISTS', KEYS[1])" 1 h"#, ":0"),
    ] {
        let replies = with_mass_expiry().raw(0).pipeline(&format!("MULTI; HDEL h kept; {command}; EXEC"));
        assert!(replies.ends_with(&format!("*2 :1 {expected}")), "{command}: {replies}");
    }
    let script = "redis.call('HDEL', KEYS[1], 'kept') return redis.call('EXISTS', KEYS[1])";
    assert_eq!(with_mass_expiry().raw(0).ask(&["EVAL", script, "1", "h"]), ":0");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_script_sees_no_expired_field_however_many_are_due() {
    let store = with_mass_expiry();
    let redis = &mut store.raw(0);
    assert_eq!(redis.ask(&["EVAL", "return redis.call('HGET', KEYS[1], 'f' .. 39999)", "1", "h"]), "$-1");
    assert_eq!(redis.ask(&["EVAL", "return redis.call('HLEN', KEYS[1])", "1", "h"]), ":1");
}

#[test]
#[ignore = "tests/run long"]
fn no_read_sees_an_expired_field_of_a_hash_that_is_always_latched() {
    const FIELDS: u64 = 20;
    let store = Settings { is_durable: false, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    check(redis, "HSET {a} kept 0", ":1");
    let due = Vec::from_iter((0..FIELDS).map(|at| {
        set_fields(redis, "{a}", 200 + 10 * at, at as usize..at as usize + 1);
        store.now() + (201 + 10 * at) * MILLIS
    }));
    store.concurrently(7, async |client| {
        let mut redis = store.raw(client % 3);
        for (at, due) in due.iter().enumerate() {
            while store.now() < *due {
                // Transactions across partitions share no commit.
                let other = TAGS[client % TAGS.len()].to_owned() + "other";
                for words in [&["MULTI"][..], &["HINCRBY", "{a}", "kept", "1"], &["INCR", &other], &["EXEC"]]
                {
                    call(&mut redis, words).await;
                }
            }
            assert_eq!(call(&mut redis, &["HGET", "{a}", &format!("f{at}")]).await.line, "$-1");
        }
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn removal_keeps_pace_with_writers() {
    const FIELDS: usize = 2000;
    for writers in [1, 3] {
        let store = Settings { partitions: 1, is_durable: false, ..Settings::default() }.start();
        check(&mut store.raw(0), "HSET h kept 0", ":1");
        let written = std::cell::Cell::new(0);
        store.concurrently(writers, async |daemon| {
            let mut redis = store.raw(daemon);
            for round in 0..45 / writers {
                let pairs = String::from_iter((0..FIELDS).map(|at| format!(" {daemon}.{round}.{at} 1")));
                let line = format!("HSETEX h PX 1 FIELDS {FIELDS}{pairs}");
                assert_eq!(call(&mut redis, &Vec::from_iter(line.split(' '))).await.line, ":1");
                written.set(written.get() + FIELDS as u64);
                let left = written.get().saturating_sub(expired_fields(&store));
                assert!(left < 40_000, "{writers} writers have left {left} of {} fields", written.get());
            }
        });
    }
}

#[test]
#[ignore = "tests/run long"]
fn a_hash_that_is_always_locked_loses_its_fields() {
    const WRITERS: usize = 6;
    let store = Settings { is_durable: false, ..Settings::default() }.start();
    let mut keys = TAGS;
    // The primary partition has the highest slot.
    keys.sort_by_key(|key| slot_of(key.as_bytes()));
    let [hash, .., other] = keys;
    check(&mut store.raw(0), &format!("HSET {hash} b 1; HSETEX {hash} PX 50 FIELDS 1 a 1"), ":1");
    let end = store.now() + 300 * MILLIS;
    store.concurrently(WRITERS, async |writer| {
        let mut redis = store.raw(writer % 3);
        while store.now() < end {
            for words in [&["MULTI"][..], &["EXPIRE", hash, "100"], &["SET", other, "1"]] {
                call(&mut redis, words).await;
            }
            assert_eq!(call(&mut redis, &["EXEC"]).await.line, "*2");
        }
        assert_eq!(expired_fields(&store), 1);
    });
}

#[test]
fn a_mass_expiry_in_one_hash_does_not_hold_up_another() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    check(redis, "HSET large kept 0", ":1");
    let due = store.now() + SECONDS;
    for first in [0, 2000] {
        set_fields(redis, "large", (due - store.now()) / MILLIS, first..first + 2000);
    }
    set_fields(redis, "small", (due - store.now()) / MILLIS + 20, 0..1);
    store.until("the small hash to expire unread", || {
        store.inspect(|world| world.stores().all(|it| it.collections().head(b"small").is_none()))
    });
    assert!((2..4000).contains(&expired_fields(&store)), "{}", expired_fields(&store));
}

/// The schedule removes fields only ten times per second.
#[test]
#[ignore = "tests/run long"]
fn fields_that_expire_steadily_do_not_starve_a_watch() {
    for pause in [12 * MILLIS, 300 * MILLIS] {
        let longest = longest_time_without_a_commit(pause);
        assert!(longest < 100 * MILLIS, "no commit for {longest} ns");
    }
}

/// Repeats a transaction with `WATCH` on a hash, in which a field is due within every attempt.
fn longest_time_without_a_commit(pause: u64) -> u64 {
    let store = Settings { is_durable: false, ..Settings::single(1) }.start();
    let redis = &mut store.raw(0);
    check(redis, "HSET h kept 0", ":1");
    let start = store.now() + SECONDS;
    for at in 0..450 {
        set_fields(redis, "h", (start - store.now()) / MILLIS + 6 * at as u64, at..at + 1);
    }
    store.pass(start - store.now());
    let mut committed_at = start;
    let mut longest = 0;
    while store.now() < start + 2300 * MILLIS {
        check(redis, "WATCH h", "+OK");
        store.pass(pause);
        check(redis, "HGET h kept", "$1 0");
        check(redis, "MULTI; HSET h kept 0", "+QUEUED");
        if ask(redis, "EXEC") != "*-1" {
            committed_at = store.now();
        }
        longest = longest.max(store.now() - committed_at);
    }
    assert!(is_any_scheduled(&store));
    longest
}
