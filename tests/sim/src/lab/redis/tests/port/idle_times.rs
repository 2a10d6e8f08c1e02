//! `OBJECT IDLETIME`.

use super::contention::contend;
use super::*;
use crate::scenario::SECONDS;

const AS_CACHE: &str = "SELECT 1; CONFIG SET maxmemory-policy allkeys-lru";

/// Asserts that a key has been idle for about this many seconds.
#[track_caller]
fn check_idle(redis: &mut Raw, key: &str, seconds: u64) {
    let reply = ask(redis, &format!("OBJECT IDLETIME {key}"));
    let is_close = |found: u64| found.abs_diff(seconds) <= 1;
    assert!(reply.strip_prefix(':').and_then(|it| it.parse().ok()).is_some_and(is_close), "{key}: {reply}");
}

#[test]
fn a_key_is_idle_since_its_last_read_or_write_and_asking_is_no_use() {
    let store = Settings::single(2).start();
    let redis = &mut store.raw(0);
    check(redis, &format!("{AS_CACHE}; MSET old 1 read 1 written 1; HSET hash f v"), ":1");
    store.pass(5 * SECONDS);
    check(redis, "GET read; SET written 2; HLEN hash; TYPE old; OBJECT IDLETIME old; PING", "+PONG");
    store.pass(5 * SECONDS);
    for (key, seconds) in [("old", 10), ("read", 5), ("written", 5), ("hash", 5), ("old", 10)] {
        check_idle(redis, key, seconds);
    }
    check(redis, "OBJECT IDLETIME absent", "$-1");
    let script = "EVAL return(redis.call('object','idletime','old')>8) 0";
    check(redis, script, ":1");
    check(redis, &format!("MULTI; INCR written; {script}; EXEC"), "*2 :3 :1");
    check(
        redis,
        "MULTI; GET read; OBJECT IDLETIME read; SET new 1; OBJECT IDLETIME new; EXEC",
        "*4 $1 1 :0 +OK :0",
    );
    check(redis, "HSET hash f w; OBJECT IDLETIME hash", ":0");
    check(redis, "GET old; OBJECT IDLETIME old", ":0");
}

#[test]
fn only_a_cache_has_idle_times_and_they_begin_with_it() {
    let store = Settings::single(2).start();
    let redis = &mut store.raw(0);
    let is_untracked = |reply: String| reply.contains("-ERR The key is not in a cache");
    assert!(is_untracked(ask(redis, "SET k 1; SELECT 1; SET k 1; OBJECT IDLETIME k")));
    store.pass(3 * SECONDS);
    check(redis, AS_CACHE, "+OK");
    store.pass(3 * SECONDS);
    check_idle(redis, "k", 3);
    assert!(is_untracked(ask(redis, "SELECT 0; OBJECT IDLETIME k")));
    check(redis, "OBJECT IDLETIME absent", "$-1");
    // As in Redis, this error spoils no transaction or script.
    assert!(is_untracked(ask(redis, "MULTI; INCR k; OBJECT IDLETIME k; EXEC")));
    check(redis, "EVAL redis.pcall('object','idletime','k')return(redis.call('incr','k')) 0", ":3");
}

#[test]
fn every_daemon_knows_an_idle_time_and_it_survives_the_leader() {
    let store = Store::start();
    check(&mut store.raw(0), "CONFIG SET maxmemory-policy allkeys-lru; MSET {a}read 1 {a}unread 1", "+OK");
    store.pass(4 * SECONDS);
    check(&mut store.raw(1), "GET {a}read", "$1 1");
    let read_at = store.now();
    store.pass(3 * SECONDS);
    (0..3).for_each(|daemon| check_idle(&mut store.raw(daemon), "{a}read", 3));
    let leader = store.leader("{a}").unwrap();
    store.kill(leader);
    store.until("a new leader", || store.leader("{a}").is_some());
    let redis = &mut store.raw((leader + 1) % 3);
    check(redis, "EXISTS {a}read", ":1");
    let seconds = (store.now() - read_at) / SECONDS;
    check_idle(redis, "{a}read", seconds);
    check_idle(redis, "{a}unread", seconds + 4);
}

#[test]
fn a_contended_key_has_an_idle_time() {
    let store = Store::start();
    check(&mut store.raw(0), "CONFIG SET maxmemory-policy allkeys-lru; SET hot 0", "+OK");
    check_idle(&mut store.raw(0), "hot", 0);
    let script = "redis.call('incr','hot') return redis.call('object','idletime','hot')";
    let replies = contend(&store, 5, async |redis, client| match client % 4 {
        0 => call(redis, &["OBJECT", "IDLETIME", "hot"]).await.line == ":0",
        1 => call(redis, &["EVAL", script, "0"]).await.line == ":0",
        _ => call(redis, &["INCR", "hot"]).await.line.starts_with(':'),
    });
    assert!(replies.iter().all(|is_right| *is_right));
    check(&mut store.raw(0), "GET hot", "$2 45");
}

#[test]
#[ignore = "tests/run long"]
fn a_script_that_runs_again_does_not_take_a_rewritten_key_for_idle() {
    let store = Store::start();
    check(&mut store.raw(0), "CONFIG SET maxmemory-policy allkeys-lru", "+OK");
    let sweep = "if redis.call('object','idletime',ARGV[1]) > 2 then redis.call('del',ARGV[1]) end";
    let keys = Vec::from_iter((0..40).map(|number| format!("k{number}")));
    keys.iter().for_each(|key| check(&mut store.raw(0), &format!("SET {key} old"), "+OK"));
    store.pass(5 * SECONDS);
    // The writes begin at different steps of the script. In either order, the new value remains.
    for (number, key) in keys.iter().enumerate() {
        store.concurrently(2, async |client| {
            let mut redis = store.raw((client + number) % 3);
            if client == 0 {
                call(&mut redis, &["EVAL", sweep, "0", key]).await;
            } else {
                for _ in 0..number % 8 {
                    call(&mut redis, &["EXISTS", "other"]).await;
                }
                call(&mut redis, &["SET", key, "new"]).await;
            }
        });
        check(&mut store.raw(0), &format!("GET {key}"), "$3 new");
    }
}
