//! WATCH notices the writes that leave a key as they found it.

use haystack_e2e::poll;

use super::super::raw::{self, Raw};
use super::{Pair, Store};

/// Commands that precede `WATCH k`, commands that follow it, and whether those abort `EXEC`.
const CASES: &[(&str, &str, bool)] = &[
    ("PING", "SET k 1; DEL k", true),
    ("PING", "MSET k 1 a 1 b 1; DEL a b k", true),
    ("PING", "INCR k; GETDEL k", true),
    ("PING", "APPEND k x; UNLINK k", true),
    ("PING", "SETNX k 1; PEXPIREAT k 1", true),
    ("PING", "SETBIT k 9 1; RENAME k a", true),
    ("PING", "RPUSH k x; LPOP k", true),
    ("PING", "RPUSH k x; LMOVE k a LEFT LEFT", true),
    ("PING", "HSET k f v; HDEL k f", true),
    ("PING", "SADD k m; SPOP k", true),
    ("PING", "ZADD k 1 m; ZPOPMIN k", true),
    ("PING", "XADD k 1-1 f v; DEL k", true),
    ("PING", "SET k 1; MOVE k 1", true),
    ("RPUSH {k}2 x", "RENAME {k}2 k; RENAME k {k}2", true),
    ("SET k 1", "SET k 2; SET k 1", true),
    ("SET k 1", "SET k 1", true),
    ("SET k 1", "INCR k; DECR k", true),
    ("SET k 1", "DEL k; SET k 1", true),
    ("SET k 1", "EXPIRE k 900; PERSIST k", true),
    ("RPUSH k x", "RPUSH k y; RPOP k", true),
    ("RPUSH k x", "LMOVE k k LEFT RIGHT", true),
    ("RPUSH k x", "LSET k 0 x", true),
    ("RPUSH k x", "RENAME k {k}2; RENAME {k}2 k", true),
    ("HSET k f v", "HSET k f v", true),
    ("HSET k f 1", "HINCRBY k f 0", true),
    ("SADD k m", "SADD k n; SREM k n", true),
    ("ZADD k 1 m", "ZADD k 2 m; ZADD k 1 m", true),
    ("PING", "SET {k}2 1; DEL {k}2", false),
    ("PING", "DEL k; LPOP k; SET k 1 XX; EXPIRE k 900", false),
    ("SET k 1; DEL k", "GET k", false),
    ("SADD k m", "SADD k m; SREM k n", false),
];

/// The pipelines that run some commands separately, together, in a transaction, and in a script.
fn forms(commands: &str) -> [Vec<String>; 4] {
    let calls =
        Vec::from_iter(commands.split("; ").map(|it| format!("redis.call('{}')", it.replace(' ', "','"))));
    [
        commands.split("; ").map(str::to_owned).collect(),
        vec![commands.to_owned()],
        vec![format!("MULTI; {commands}; EXEC")],
        vec![format!("EVAL \"{}\" 0", calls.join(" "))],
    ]
}

fn run(redis: &mut Raw, commands: &str) {
    let replies = redis.pipeline(commands);
    assert!(!replies.split(' ').any(|word| word.starts_with('-')), "{commands}: {replies}");
}

/// Whether `act` aborts a transaction that watches `k`.
fn aborts(watcher: &mut Raw, before: &str, act: impl FnOnce()) -> bool {
    run(watcher, &format!("FLUSHALL; {before}; WATCH k"));
    act();
    match &*watcher.pipeline("MULTI; SET done 1; EXEC") {
        "+OK; +QUEUED; *-1" => true,
        "+OK; +QUEUED; *1 +OK" => false,
        other => panic!("{other}"),
    }
}

pub(super) fn watch_notices_changes_that_are_undone(store: &Store) {
    let pair = Pair::start(store);
    let [first, second, _] = pair.store.ports;
    for (name, own, other) in [("reference", pair.server.1, pair.server.1), ("cluster", first, second)] {
        let [watcher, writer, consumer] = &mut [own, other, other].map(raw::open);
        for (before, commands, expected) in CASES {
            for form in forms(commands) {
                let has_aborted = aborts(watcher, before, || form.iter().for_each(|it| run(writer, it)));
                assert_eq!(has_aborted, *expected, "{name}: {before}; WATCH k; {form:?}");
            }
        }
        assert!(aborts(watcher, "PING", || run(writer, "SET k 1; FLUSHDB")), "{name}: a flush");
        let expire = || {
            run(writer, "SET k 1 PX 1");
            poll("the key to expire", || (writer.pipeline("EXISTS k") == ":0").then_some(()));
        };
        assert!(aborts(watcher, "PING", expire), "{name}: expiry");
        let hand_over = || {
            consumer.send(b"BLPOP k 0\r\n");
            poll("the pop to block", || {
                writer.pipeline("INFO clients").contains("blocked_clients:1").then_some(())
            });
            run(writer, "RPUSH k x");
            assert_eq!(consumer.next().unwrap().to_string(), "*2 $1 k $1 x");
        };
        assert!(aborts(watcher, "PING", hand_over), "{name}: a blocked pop");
    }
}
