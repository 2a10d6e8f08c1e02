//! Ordinary requests near the limits, through restarts and backups: many keys, long times to live and large values.

use std::assert_matches;

use haystack_client::{BlockingClient, EventKind};
use haystack_e2e::process::TIMEOUT;
use haystack_e2e::{Cluster, Timing, feed, text};

use super::raw::{self, Raw, check, each, run};
use super::reserve_address;

const BULK: usize = 20_000;
/// The last second of the year 9999.
const FAR_FUTURE: u64 = 253_402_300_799;

/// Starts a cluster of one daemon, and returns it with a function that connects to its Redis port.
pub(super) fn start(partitions: usize, flags: &[&str]) -> (Cluster, impl Fn() -> Raw + use<>) {
    start_with(Timing::Tolerant, partitions, flags)
}

fn start_with(timing: Timing, partitions: usize, flags: &[&str]) -> (Cluster, impl Fn() -> Raw + use<>) {
    let layout = ["--partitions", &partitions.to_string(), "--replicas=1"];
    let mut cluster = Cluster::for_redis(1, &[&layout, flags].concat());
    cluster.set_timing(timing);
    let port = reserve_address();
    cluster.add_flags("n1", &["--resp", &port.to_string()]);
    cluster.start_all();
    (cluster, move || raw::open(port))
}

fn array(count: usize, item: &str) -> String {
    format!("*{count}{}", format!(" {item}").repeat(count))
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
    let (mut cluster, connect) = start_with(Timing::Default, partitions, &["--durable=true"]);
    let redis = &mut connect();
    let keys = each(BULK, "key#");
    let client = BlockingClient::connect(cluster.client()).unwrap().with_timeout(TIMEOUT);
    let mut watch = client.watch_prefix("key").unwrap();
    let set_many = format!("MULTI; MSET {}; {} EXEC", each(BULK, "key# 1"), each(BULK, "EXPIRE key# 900;"));
    check(redis, &set_many, &format!("*{} +OK{}", BULK + 1, " :1".repeat(BULK)));
    for _ in 0..BULK {
        assert_matches!(watch.next_timeout(TIMEOUT).unwrap().unwrap().kind, EventKind::Put { .. });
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
#[ignore = "tests/run deadlines: tests the default deadlines"]
fn commands_on_20_000_keys_of_one_partition_reach_watchers_disks_and_backups() {
    check_bulk_commands(1);
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines"]
fn commands_on_20_000_keys_of_64_partitions_reach_watchers_disks_and_backups() {
    check_bulk_commands(64);
}

#[test]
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
