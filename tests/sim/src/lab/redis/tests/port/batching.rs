//! Commands that share a commit behave as if each had run alone.

use haystack_wire::slot::slot_of;

use super::*;

/// Sends inline commands in one write, and returns their replies.
fn pipeline(redis: &mut Raw, commands: &str) -> Vec<String> {
    redis.send(format!("{commands}\n").as_bytes());
    commands.lines().map(|_| read(redis)).collect()
}

#[test]
fn exec_aborts_if_an_absent_watched_key_was_set_and_deleted() {
    let store = Store::start();
    let mut watcher = store.raw(0);
    let mut writer = store.raw(1);
    let script = "EVAL \"redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1])\" 1 k";
    for writes in ["SET k 1\nDEL k", "APPEND k 1\nDEL k", "MULTI\nMSET a 1 b 1 k 1\nDEL k\nEXEC", script] {
        assert_eq!(watcher.ask(&["WATCH", "k"]), "+OK");
        pipeline(&mut writer, writes);
        assert_eq!(pipeline(&mut watcher, "MULTI\nSET other 1\nEXEC")[2], "*-1", "{writes}");
    }
}

#[test]
#[ignore = "tests/run long"]
fn writes_of_other_keys_do_not_abort_a_transaction_that_watches_absent_keys() {
    let store = Settings::single(1).start();
    let [watcher, writer] = &mut [0, 0].map(|daemon| store.raw(daemon));
    check(watcher, &format!("WATCH {}", each(200, "order#")), "+OK");
    load(writer, "MSET", "lock# 1", 20_000);
    load(writer, "DEL", "lock#", 20_000);
    check(watcher, "MULTI; SET order1 1; EXEC", "*1 +OK");
}

#[test]
fn pipelined_writes_of_a_key_have_increasing_fencing_tokens() {
    let store = Store::start();
    let replies = pipeline(&mut store.raw(0), "SET k a NX\nHAYSTACK.TOKEN k a\nSET k b\nHAYSTACK.TOKEN k b");
    let token = |at: usize| replies[at][1..].parse::<u64>().expect(&replies[at]);
    assert!(token(1) < token(3));
}

#[test]
fn watch_notices_a_key_that_one_transaction_sets_and_deletes() {
    let store = Settings::single(4).start();
    let watcher = &mut store.raw(0);
    let writer = &mut store.raw(0);
    // The extra command makes the transaction span partitions, or run optimistically.
    for extra in ["PING", "SET a v", "APPEND a v"] {
        check(watcher, "WATCH b", "+OK");
        assert_eq!(run(writer, &format!("MULTI; SET b v; DEL b; {extra}; EXEC")).line, "*3");
        check(watcher, "MULTI; SET b mine; EXEC", "*-1");
    }
}

#[test]
fn writes_that_involve_a_lost_partition_leave_healthy_keys_usable() {
    let store = Settings { daemons: 2, replicas: 1, partitions: 8, ..Settings::default() }.start();
    let mut keys = Vec::from_iter((0..100).map(|number| format!("k{number}")));
    keys.sort_by_key(|key| slot_of(key.as_bytes()));
    // The lost key has the higher slot, so its partition would decide a transaction on both keys.
    let healthy = keys.iter().find(|key| store.leader(key) == Some(0)).unwrap();
    let lost = keys.iter().rfind(|key| store.leader(key) == Some(1)).unwrap();
    let mut redis = store.raw(0);
    assert_eq!(redis.ask(&["MSET", healthy, "0", lost, "0"]), "+OK");
    store.kill(1);
    // A commit that starts just as its partition fails may hold its keys.
    assert!(store.raw(0).ask(&["GET", lost]).starts_with("-TRYAGAIN"));

    redis.ask(&["CLIENT", "SETINFO", "LIB-NAME", "ioredis"]);
    let replies = pipeline(&mut redis, format!("INCR {healthy}\nINCR {lost}\n").repeat(10).trim());
    for (pair, count) in replies.chunks(2).zip(1..) {
        assert!(pair[0] == format!(":{count}") && pair[1].starts_with("-NOTAPPLIED"), "{replies:?}");
    }
    assert!(store.raw(0).ask(&["MSET", healthy, "7", lost, "7"]).starts_with("-TRYAGAIN"));
    assert_eq!(store.raw(0).ask(&["INCR", healthy]), ":11");
}

/// Twelve connections of one daemon send ten pipelines each, which cycle through four partitions.
fn pipeline_across_partitions(store: &Store, command: impl Fn(usize, &str) -> String) -> Vec<Vec<String>> {
    store.concurrently(12, async |client| {
        let redis = &mut store.raw(0);
        let commands: String = TAGS.repeat(4).iter().map(|tag| command(client, tag) + "\n").collect();
        let mut replies = Vec::new();
        for _ in 0..10 {
            redis.send(commands.as_bytes());
            for _ in commands.lines() {
                replies.push(reply(redis).await.line);
            }
        }
        replies
    })
}

#[test]
fn pipelines_across_partitions_share_their_log_entries_even_on_the_same_keys() {
    for keys in [12, 1] {
        let store = Settings::single(4).start();
        let work = store.work(|| {
            let replies =
                pipeline_across_partitions(&store, |client, tag| format!("SET {tag}{} v", client % keys));
            assert!(replies.iter().flatten().all(|reply| reply == "+OK"));
        });
        // A transaction of its own would take each of the 120 pipelines seven entries.
        assert!(work.entries < 2 * 120, "{keys}: {work:?}");
    }
}

#[test]
fn a_command_that_fails_leaves_the_pipelines_that_shared_its_transaction_intact() {
    let store = Settings::single(4).start();
    check(&mut store.raw(0), "SET {b}5 text", "+OK");
    let replies = pipeline_across_partitions(&store, |client, tag| format!("INCR {tag}{client}"));
    for (client, replies) in replies.iter().enumerate() {
        for (at, reply) in replies.iter().enumerate() {
            let expected = if (client, at % 4) == (5, 1) {
                "-ERR value is not an integer or out of range".to_owned()
            } else {
                format!(":{}", at / 4 + 1)
            };
            assert_eq!(*reply, expected, "{client}");
        }
    }
}
