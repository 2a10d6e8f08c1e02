//! Ordinary requests near the limits: a full store, tens of thousands of keys, long times to live and large values.

use std::time::Duration;

use haystack_client::{BlockingClient, EventKind};
use haystack_e2e::{Cluster, feed, poll, text};

use super::raw::{Frame, Raw, encode};
use super::reserve_address;

const BULK: usize = 20_000;
const PATIENCE: Duration = Duration::from_secs(60);
/// The last second of the year 9999.
const FAR_FUTURE: u64 = 253_402_300_799;

/// Starts a cluster of one daemon, and returns it with a function that connects to its Redis port.
pub(super) fn start(partitions: usize, flags: &[&str]) -> (Cluster, impl Fn() -> Raw + use<>) {
    let layout = ["--partitions", &partitions.to_string(), "--replicas=1"];
    let mut cluster = Cluster::for_redis(1, &[&layout, flags].concat());
    let port = reserve_address();
    cluster.add_flags("n1", &["--resp", &port.to_string()]);
    cluster.start_all();
    (cluster, move || Raw::connect(port))
}

/// Sends commands that are separated by semicolons as one pipeline, and returns the last reply.
pub(super) fn run(redis: &mut Raw, commands: &str) -> Frame {
    let encoded = |command: &str| encode(&command.split_whitespace().collect::<Vec<_>>());
    redis.send(&commands.split(';').map(encoded).collect::<Vec<_>>().concat());
    commands.split(';').fold(None, |_, _| redis.next()).unwrap()
}

#[track_caller]
pub(super) fn check(redis: &mut Raw, commands: &str, expected: &str) {
    let reply = run(redis, commands).to_string();
    assert!(reply == expected, "{commands:.80}: expected {expected:.80}, got {reply:.300}");
}

/// Repeats a template, with each `#` replaced by the repetition's number.
pub(super) fn each(count: usize, template: &str) -> String {
    (0..count).map(|n| template.replace('#', &n.to_string()) + " ").collect()
}

fn array(count: usize, item: &str) -> String {
    format!("*{count}{}", format!(" {item}").repeat(count))
}

/// Adds keys until not even a tiny one fits.
pub(super) fn fill(redis: &mut Raw, round: usize) {
    // The rows of an earlier trim are freed in the background, and small values alone cannot make up for them.
    let fills = |pass| {
        [500_000, 50_000, 5000, 500, 1].into_iter().all(|size| {
            let set = |n| redis.ask(&["SET", &format!("fill{round}.{size}.{n}"), &"x".repeat(size)]);
            let refusal = (1000 * pass..1000 * (pass + 1)).map(set).find(|reply| reply != "+OK");
            refusal.inspect(|refusal| assert!(refusal.starts_with("-OOM"), "{refusal}")).is_some()
        })
    };
    assert!((0..10).any(fills), "the store never filled up");
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn a_full_store_lets_clients_free_release_and_renew() {
    const UNLOCK: &str = "for _, key in ipairs(KEYS) do if redis.call('get', key) == ARGV[1] then \
                          redis.call('del', key) end end return redis.call('exists', unpack(KEYS))";
    for partitions in [1, 64] {
        let (_cluster, connect) = start(partitions, &["--memory-limit=16MiB"]);
        let redis = &mut connect();
        let large = "x".repeat(300_000);
        let small = each(100, "a# value b# value lock# owner n# 0");
        check(redis, &format!("MSET {small} {}", each(4, &format!("large# {large}"))), "+OK");
        check(redis, &format!("PFADD seen {}", each(2000, "#")), ":1");
        fill(redis, 0);
        let unlock = redis.call(&["SCRIPT", "LOAD", UNLOCK]).body;
        let whole = format!("$300000 {large}");
        let cases = [
            (format!("MULTI; {} EXEC", each(100, "DECR n#;")), array(100, ":-1")),
            (format!("MSET {}", each(100, "a# less")), "+OK".into()),
            (format!("MULTI; {} EXEC", each(100, "EXPIRE lock# 900;")), array(100, ":1")),
            (format!("MULTI; {} EXEC", each(100, "EXPIRE absent# 900;")), array(100, ":0")),
            (format!("WATCH a0; MULTI; {} EXEC", each(4, "EXPIRE large# 900;")), array(4, ":1")),
            (format!("EVALSHA {unlock} 100 {} owner", each(100, "lock#")), ":0".into()),
            (
                "MULTI; SCRIPT LOAD return; DECR n1; EXEC".into(),
                "*2 $40 63143b6f8007b98c53ca2149822777b3566f9241 :-2".into(),
            ),
            ("PFCOUNT seen; GETRANGE seen 15 15".into(), "$1 \\x00".into()),
            ("PFADD seen new".into(), ":1".into()),
            (format!("DEL {}", each(100, "a#")), ":100".into()),
            (format!("WATCH n0; MULTI; UNLINK {}; DECR n0; EXEC", each(100, "b#")), "*2 :100 :-2".into()),
            ("GETEX large0 EX 900".into(), whole.clone()),
            ("GETSET large0 less".into(), whole.clone()),
            (format!("DELIFEQ large1 {large}"), ":1".into()),
            ("MULTI; DEL large2; SET {large2}done 1; EXEC".into(), "*2 :1 +OK".into()),
            ("GETDEL large3".into(), whole),
        ];
        for (round, (commands, expected)) in (1..).zip(cases) {
            fill(redis, round);
            check(redis, &commands, &expected);
        }
        poll("GETDEL to free memory", || {
            (redis.ask(&["SET", "new", &large[..200_000]]) == "+OK").then_some(())
        });
        fill(redis, 99);
        let growing = run(redis, &format!("MSET {}", each(100, &format!("n# {large:.10000}"))));
        assert!(growing.line.starts_with("-OOM"), "{growing}");
        check(redis, if partitions == 1 { "FLUSHDB; DBSIZE" } else { "MULTI; FLUSHDB; EXEC; DBSIZE" }, ":0");
    }
}

/// A participant cannot tell a copy of a locked key from an overwrite, so it admits copies until its overdraft is spent.
#[test]
fn copies_overfill_a_store_by_at_most_its_overdraft_and_can_be_deleted() {
    let (_cluster, connect) = start(4, &["--memory-limit=16MiB"]);
    let redis = &mut connect();
    check(redis, &format!("SET {{b}}original {}", "x".repeat(256 << 10)), "+OK");
    fill(redis, 0);
    let copy = |n| run(redis, &format!("MULTI; COPY {{b}}original {{b}}{n}; GET a; EXEC"));
    let copies = (0..=16).map(copy).position(|reply| reply.line.starts_with("-OOM")).unwrap();
    check(redis, &format!("DEL a {}", each(1000, "{b}#")), &format!(":{copies}"));
}

/// Runs `export` on one cluster, and feeds its output to `import` on a new cluster.
fn transfer(from: &Cluster, export: &[&str], import: &str) -> (Cluster, Raw) {
    let (to, connect) = start(2, &[]);
    let exported = from.ctl(&[export, &["--timeout=60"]].concat());
    let imported = feed(&mut to.ctl_command(&[import, "-", "--timeout=60"]), &exported.stdout);
    assert!(imported.status.success(), "{}{}", text(&exported.stderr), text(&imported.stderr));
    (to, connect())
}

fn check_bulk_commands(partitions: usize) {
    // One daemon, since unoptimized builds on a busy host apply such transactions too slowly to keep their leaders.
    let (mut cluster, connect) = start(partitions, &["--durable=true"]);
    let redis = &mut connect();
    let keys = each(BULK, "key#");
    let client = BlockingClient::connect(cluster.client()).unwrap().with_timeout(PATIENCE);
    let mut watch = client.watch_prefix("key").unwrap();
    let set_many = format!("MULTI; MSET {}; {} EXEC", each(BULK, "key# 1"), each(BULK, "EXPIRE key# 900;"));
    check(redis, &set_many, &format!("*{} +OK{}", BULK + 1, " :1".repeat(BULK)));
    for _ in 0..BULK {
        assert!(matches!(watch.next_timeout(PATIENCE).unwrap().unwrap().kind, EventKind::Put { .. }));
    }
    drop((watch, client));

    let increment = format!("MULTI; {} EXEC", each(BULK, "INCR key#;"));
    check(redis, &format!("WATCH {keys}; SET key7 1; {increment}"), "*-1");
    check(redis, &format!("WATCH {keys}; {increment}"), &array(BULK, ":2"));
    check(redis, &format!("MSETNX {} key7 3", each(BULK, "new# 3")), ":0");

    cluster.kill_all();
    cluster.start_all();
    let (_restored, mut copy) = transfer(&cluster, &["backup", "-"], "restore");
    for redis in [&mut connect(), &mut copy] {
        check(redis, &format!("MGET {keys}"), &array(BULK, "$1 2"));
        check(redis, &format!("DEL {keys}"), &format!(":{BULK}"));
        check(redis, "DBSIZE", ":0");
    }
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn commands_on_20_000_keys_of_one_partition_reach_watchers_disks_and_backups() {
    check_bulk_commands(1);
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn commands_on_20_000_keys_of_64_partitions_reach_watchers_disks_and_backups() {
    check_bulk_commands(64);
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn long_times_to_live_survive_restarts_dumps_and_backups() {
    let (mut cluster, connect) = start(4, &["--durable=true"]);
    let redis = &mut connect();
    check(redis, "MULTI; SET a v EX 999999999; TTL a; EXEC", "*2 +OK :999999999");
    check(
        redis,
        &format!("MULTI; SET b v; EXPIREAT b {FAR_FUTURE}; EXPIRETIME b; GET a; EXEC"),
        &format!("*4 +OK :1 :{FAR_FUTURE} $1 v"),
    );
    check(
        redis,
        &format!("MULTI; SET c v PXAT {}; RENAME c d; TTL d; EXEC", i64::MAX),
        "*3 +OK +OK :3155760000000",
    );
    check(redis, &format!("EXPIRE a {}", i64::MAX), "-ERR invalid expire time in 'expire' command");

    cluster.kill_all();
    cluster.start_all();
    let (_loaded, loaded) = transfer(&cluster, &["dump"], "load");
    let (_restored, restored) = transfer(&cluster, &["backup", "-"], "restore");
    for mut redis in [connect(), loaded, restored] {
        for (command, expected) in
            [("TTL a", 999_999_999), ("EXPIRETIME b", FAR_FUTURE), ("TTL d", 3_155_760_000_000)]
        {
            let seconds: u64 = run(&mut redis, command).line[1..].parse().unwrap();
            assert!(seconds.abs_diff(expected) < 600, "{command}: {seconds}");
        }
    }
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn an_oversized_value_gets_advice_that_works() {
    let (mut cluster, connect) = start(1, &["--durable=true"]);
    let set = |bytes| connect().ask(&["SET", "k", &"x".repeat(bytes)]);
    assert!(set(17 << 20).ends_with("restart them; it can be up to 64MiB"));
    assert!(set((64 << 20) + 1).contains("split it across keys. No setting allows this size"));
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "value_limit = \"17MiB\"").unwrap();
    cluster.kill_all();
    cluster.add_flags("n1", &["--config", config.path().to_str().unwrap()]);
    cluster.start_all();
    assert_eq!(set(17 << 20), "+OK");
    assert_eq!(connect().call(&["GETDEL", "k"]).body.len(), 17 << 20);
}

#[test]
fn watch_notices_a_key_that_one_transaction_sets_and_deletes() {
    let (_cluster, connect) = start(4, &[]);
    let watcher = &mut connect();
    let writer = &mut connect();
    // The extra command makes the transaction span partitions, or run optimistically.
    for extra in ["PING", "SET a v", "APPEND a v"] {
        check(watcher, "WATCH b", "+OK");
        assert_eq!(run(writer, &format!("MULTI; SET b v; DEL b; {extra}; EXEC")).line, "*3");
        check(watcher, "MULTI; SET b mine; EXEC", "*-1");
    }
}
