//! A lone `HSET`, `SADD`, `ZADD` or push is applied without a read.

use super::*;
use crate::scenario::MILLIS;

fn blind_writes(store: &Store) -> u64 {
    store.inspect(|world| world.record.references.iter().map(|(_, it)| it.model.rare.blind_writes).sum())
}

#[test]
fn blind_writes_have_the_replies_and_the_effects_of_txns() {
    let store = Store::start();
    let direct = &mut store.raw(0);
    let queued = &mut store.raw(1);
    let long = "n".repeat(100);
    let commands = format!(
        "HSET @h z 1 a 2 z 3; HDEL @h z; EXPIRE @h 900; HMSET @h {long} 4 z 5; HSET @h a 6 {long} 7; HSET @h odd 1 x; \
         HGETALL @h; TTL @h; SADD @s b {long} b; SADD @s {long}; SADD @s a b; SMEMBERS @s; \
         ZADD @z 2 b 1 {long} 3 b; ZADD @z -0 a -inf {long}; ZADD @z 0 a; ZADD @z NX 9 a; ZADD @z nan a; ZADD @z 1 a 2; \
         ZRANGE @z 0 -1 WITHSCORES; RPUSH @l c d; LPUSH @l b a; RPOP @l; LINSERT @l AFTER c x; RPUSH @l e; LRANGE @l 0 -1; \
         LPUSH @z e; ZADD @l 1 m; SADD @h m; HSET @s f v; SET @t 1; HSET @t f v; GET @t"
    );
    for command in commands.split("; ") {
        ask(queued, "WATCH unused");
        ask(queued, "MULTI");
        ask(queued, &command.replace('@', "queued"));
        assert_eq!(
            format!("*1 {}", ask(direct, &command.replace('@', "direct"))),
            ask(queued, "EXEC"),
            "{command}"
        );
    }
    assert_eq!(blind_writes(&store), 10);
}

#[test]
fn a_blind_write_ends_a_watch_only_if_it_changes_the_key() {
    let store = Store::start();
    let writer = &mut store.raw(0);
    let watcher = &mut store.raw(1);
    for reply in ["*-1", "*1 +PONG"] {
        check(watcher, "WATCH s", "+OK");
        ask(writer, "SADD s member");
        check(watcher, "MULTI; PING; EXEC", reply);
    }
}

#[test]
fn a_blind_write_inherits_nothing_from_an_expired_key() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    check(redis, "HSET h old 1; PEXPIRE h 1", ":1");
    store.pass(MILLIS);
    check(redis, "HSET h new 1", ":1");
    assert_eq!(redis.pipeline("HLEN h; TTL h"), ":1; :-1");
}

#[test]
#[ignore = "tests/run long"]
fn a_hot_key_takes_blind_writes_unless_they_would_invalidate_txns() {
    for (other, expected) in [("HSET hot other 1", 600..601), ("HINCRBY hot other 1", 0..30)] {
        let store = Store::start();
        store.concurrently(12, async |client| {
            let redis = &mut store.raw(client % 3);
            for _ in 0..50 {
                let command = if client < 6 { other } else { "HSET hot field 1" };
                let reply = call(redis, &Vec::from_iter(command.split(' '))).await.line;
                assert!(reply.starts_with(':'), "{reply}");
            }
        });
        assert!(expected.contains(&blind_writes(&store)), "{other}: {}", blind_writes(&store));
    }
}

#[test]
fn a_push_for_a_blocked_client_runs_as_a_txn() {
    let store = Store::start();
    let consumer = &mut store.raw(0);
    let producer = &mut store.raw(1);
    send(consumer, "BRPOP jobs 0");
    store.pass(100 * MILLIS);
    check(producer, "LPUSH jobs first", ":1");
    assert_eq!(read(consumer), "*2 $4 jobs $5 first");
    assert_eq!(blind_writes(&store), 0);
}
