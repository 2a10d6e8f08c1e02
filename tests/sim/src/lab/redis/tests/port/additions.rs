//! A lone `HSET` or `SADD` is applied without a read.

use super::*;
use crate::scenario::MILLIS;

fn additions(store: &Store) -> u64 {
    store.inspect(|world| world.record.references.iter().map(|(_, it)| it.model.rare.additions).sum())
}

#[test]
fn additions_have_the_replies_and_the_effects_of_jobs() {
    let store = Store::start();
    let (direct, queued) = (&mut store.raw(0), &mut store.raw(1));
    let long = "n".repeat(100);
    let commands = format!(
        "HSET @h z 1 a 2 z 3; HDEL @h z; EXPIRE @h 900; HMSET @h {long} 4 z 5; HSET @h a 6 {long} 7; HSET @h odd 1 x; \
         HGETALL @h; TTL @h; SADD @s b {long} b; SADD @s {long}; SADD @s a b; SMEMBERS @s; \
         SADD @h m; HSET @s f v; SET @t 1; HSET @t f v; GET @t"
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
    assert_eq!(additions(&store), 5);
}

#[test]
fn an_addition_ends_a_watch_only_if_it_changes_the_key() {
    let store = Store::start();
    let (writer, watcher) = (&mut store.raw(0), &mut store.raw(1));
    for reply in ["*-1", "*1 +PONG"] {
        check(watcher, "WATCH s", "+OK");
        ask(writer, "SADD s member");
        check(watcher, "MULTI; PING; EXEC", reply);
    }
}

#[test]
fn an_addition_inherits_nothing_from_an_expired_key() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    check(redis, "HSET h old 1; PEXPIRE h 1", ":1");
    store.pass(MILLIS);
    check(redis, "HSET h new 1", ":1");
    assert_eq!(redis.pipeline("HLEN h; TTL h"), ":1; :-1");
}

#[test]
fn a_hot_key_takes_additions_unless_they_would_invalidate_jobs() {
    for (other, expected) in [("HSET hot other 1", 600..601), ("HINCRBY hot other 1", 0..30)] {
        let store = Store::start();
        store.concurrently(12, async |client| {
            let redis = &mut store.raw(client % 3);
            for _ in 0..50 {
                let reply = call(redis, if client < 6 { other } else { "HSET hot field 1" }).await;
                assert!(reply.starts_with(':'), "{reply}");
            }
        });
        assert!(expected.contains(&additions(&store)), "{other}: {}", additions(&store));
    }
}
