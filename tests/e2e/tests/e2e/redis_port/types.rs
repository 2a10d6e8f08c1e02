//! Hashes, lists, sets and sorted sets: the time that they take, and their types in `haystackctl watch`.

use std::collections::BTreeSet;
use std::process::Stdio;

use haystack_e2e::poll;
use haystack_e2e::process::Process;

use super::ordinary::start;
use super::raw::{Raw, check, each, load, run};
use super::{NAMES, Store, TAGS};

/// The processor time that a process has used, in hundredths of a second (proc(5)). Other load on the host adds nothing.
fn processor_time(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    fields.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum()
}

/// Computation takes no virtual time, so this needs a real daemon.
#[test]
#[ignore = "tests/run e2e"]
fn no_transaction_causes_quadratic_work() {
    let (cluster, connect) = start(1, &[]);
    let redis = &mut connect();
    let exec = |redis: &mut Raw, commands: String| {
        let before = processor_time(cluster.pid("n1"));
        let replies = run(redis, &format!("MULTI; {commands} EXEC"));
        let used = processor_time(cluster.pid("n1")) - before;
        assert!(used < 1000, "{used}0 ms for {commands:.40}");
        replies
    };
    load(redis, "RPUSH l", "x", 30_000);
    check(redis, "LPUSH l a; RPUSH l b", ":30002");
    let reorder = |prefix| format!("SADD s {}; SRANDMEMBER s;", each(60_000, &format!("{prefix}#")));
    for (commands, expected) in [
        (format!("EXISTS {}; {}", each(2000, "#"), each(2000, "DBSIZE;")), "*2001"),
        (format!("{} {} DEL s;", reorder('a'), reorder('b')), "*5"),
        (format!("COPY l {};", "k".repeat(65_000)), "*1"),
    ] {
        assert_eq!(exec(redis, commands).line, expected);
    }

    let replies = exec(redis, format!("LREM l 0 x; {}", each(20_000, "LRANGE l 0 1;")));
    assert_eq!(replies.items[20_000].to_string(), "*2 $1 a $1 b");
    assert_eq!(exec(redis, each(30_000, "SCAN x#;")).items[29_999].line, "-ERR invalid cursor");
}

#[test]
fn a_watch_tells_sets_from_empty_strings_through_splits_and_leader_changes() {
    let store = Store::start(&[]);
    let mut command = store.cluster.ctl_command(&["watch", "--prefix", "k", "--timeout", "60"]);
    let watch = Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
    watch.logs_until("watching");
    let mut redis = store.raw(0);
    let mut expected = BTreeSet::new();
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for ((partition, tag), name) in ["1", "2", "3"].into_iter().zip(TAGS).zip(NAMES) {
                store.cluster.order(&["split", partition, "--wait"]);
                store.lead(tag, name);
            }
        });
        while expected.is_empty() || !changes.is_finished() {
            let [set, string] = ["set", "string"].map(|kind| format!("k-{kind}-{}", expected.len()));
            // Repeating these commands after an unknown outcome causes no second change.
            for command in [["SADD", &set, "m"], ["SETNX", &string, ""]] {
                poll("a write", || redis.ask(&command).starts_with(':').then_some(()));
            }
            expected
                .extend([format!("put\t{{\"key\":\"{set}\",\"type\":\"set\"}}"), format!("put\t{string}")]);
        }
    });
    while !expected.is_empty() {
        let line = watch.out.next();
        assert!(expected.remove(&line), "{line}");
    }
}
