//! Hashes, lists, sets and sorted sets at their limits, in a full store, and for restricted users.

use std::collections::BTreeSet;
use std::process::Stdio;

use haystack_e2e::poll;
use haystack_e2e::process::{Process, outcome};

use super::ordinary::{check, each, fill, run, start};
use super::raw::Raw;
use super::{NAMES, Store, TAGS};

#[track_caller]
fn check_refused(redis: &mut Raw, commands: &str, error: &str) {
    for command in commands.split(';') {
        let reply = run(redis, command).line;
        assert!(reply.starts_with('-') && reply.contains(error), "{command:.80}: {reply}");
    }
}

/// Runs a command for elements that are numbered from 0, in parts. `#` in `element` stands for the number.
pub(super) fn load(redis: &mut Raw, command: &str, element: &str, count: usize) {
    let elements: Vec<String> = (0..count).map(|n| element.replace('#', &n.to_string())).collect();
    for part in elements.chunks(5000) {
        let reply = run(redis, &format!("{command} {}", part.join(" "))).line;
        assert!(reply.starts_with(':'), "{command}: {reply}");
    }
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn huge_counts_are_refused_without_effect_and_long_lists_can_be_searched() {
    let (_cluster, connect) = start(4, &[]);
    let redis = &mut connect();
    load(redis, "RPUSH l", "#", 210_000);
    load(redis, "ZADD z", "# #", 70_000);
    check(redis, "SET kept 1; SADD s a; EXPIRE l 9000; WATCH l z s kept", "+OK");
    let union = format!("ZUNIONSTORE kept 30 {}", each(30, "z"));
    let sample = "SRANDMEMBER s -2000001";
    let reads = format!("{union}; {sample}; SRANDMEMBER s -9223372036854775807");
    check_refused(redis, &reads, "the maximum is 2000000");
    // Applications drain a key by reading and deleting it. The deletion must not apply without the read.
    for commands in [
        &format!("MULTI; {sample}; DEL l; EXEC"),
        &format!("MULTI; {sample}; LLEN l; EXEC"),
        &format!("MULTI; DEL kept; {union}; EXEC"),
        &format!("MULTI; {sample}; EVAL redis.call('del','s') 0; EXEC"),
        "EVAL redis.pcall('srandmember','s',-2000001)redis.call('del','l') 0",
        "SET other 1; EVAL redis.call('del','kept')redis.call('srandmember','s',-2000001) 0",
    ] {
        let reply = run(&mut connect(), commands).line;
        assert!(
            reply.starts_with("-ERR the command would") && reply.ends_with("no effect"),
            "{commands}: {reply}"
        );
    }
    check(redis, &format!("INCR {{l}}n; {sample}; INCR {{l}}n; MGET {{l}}n other"), "*2 $1 2 $1 1");
    check(redis, "MULTI; LLEN l; ZCARD z; GET kept; EXEC", "*3 :210000 :70000 $1 1");

    check(redis, "LPOS l 209000", ":209000");
    check(redis, "LPOS l 7 RANK -1", ":7");
    check(redis, "MULTI; LREM l 0 205000; LREM l 1 205000; EXEC", "*2 :1 :0");
    check(redis, "EVAL return(redis.call('lpos','l',209000)) 0", ":208999");
    let searches = "LPOS l 209000; ".repeat(20);
    check(redis, &format!("MULTI; {searches}EXEC"), &format!("*20{}", " :208999".repeat(20)));
    check(redis, &format!("{searches}LPOS l 209000"), ":208999");

    check(redis, "LREM l -1 209990; LINSERT l AFTER 500 new; LPOS l new", ":501");
    check(redis, "ZRANGEBYSCORE z (9 +inf LIMIT 60000 1", "*1 $5 60010");
    check(redis, "ZINTERCARD 2 z z LIMIT 50", ":50");
    check(
        redis,
        "RENAME l {l}2; LTRIM {l}2 100001 100001; RPUSH {l}2 b; LRANGE {l}2 0 -1",
        "*2 $6 100000 $1 b",
    );
    check(redis, "PERSIST {l}2", ":1");
    check(redis, "ZREMRANGEBYRANK z 1 -2; ZMSCORE z 0 1 69999", "*3 $1 0 $-1 $5 69999");
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn elements_may_be_as_large_as_values() {
    let (_cluster, connect) = start(1, &["--durable=true"]);
    let redis = &mut connect();
    let large = "x".repeat(2 << 20);
    let oversized = "x".repeat((16 << 20) + 1);
    for command in ["HSET h #", "RPUSH l", "SADD s", "ZADD z 1"].map(|it| it.replace('#', &large)) {
        check_refused(redis, &format!("{command} {oversized}"), "maximum allowed size");
        check(redis, &format!("{command} {large}"), ":1");
    }
    for command in ["HKEYS h", "HVALS h", "LRANGE l 0 0", "SMEMBERS s", "ZRANGE z 0 0"] {
        check(redis, command, &format!("*1 $2097152 {large}"));
    }
    check_refused(redis, "SRANDMEMBER s -100000; HRANDFIELD h -100000", "smaller count");
    for len in 2..=10 {
        assert_eq!(redis.ask(&["RPUSH", "l", &large]), format!(":{len}"));
    }
    assert_eq!(run(redis, "LRANGE l 0 -1").items.len(), 10);
    check(redis, "LPUSH l a; LREM l 1 a; LLEN l", ":10");
    check(redis, "LTRIM l 0 1; LLEN l", ":2");
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn consumers_can_drain_a_full_store() {
    for partitions in [1, 64] {
        let (_cluster, connect) = start(partitions, &["--memory-limit=16MiB"]);
        let redis = &mut connect();
        let padding = "x".repeat(100);
        load(redis, "RPUSH l", &padding, 5000);
        load(redis, "ZADD z", "# #", 5000);
        check(redis, &format!("HSET h {}; SADD s {}", each(200, "# 1"), each(200, "#")), ":200");
        check(
            redis,
            &format!("XGROUP CREATE x g 0 MKSTREAM; {} XLEN x", each(500, "XADD x 1-* f v;")),
            ":500",
        );
        fill(redis, 0);
        for command in ["XADD x * f", "HSET h new", "LPUSH l", "SADD s", "ZADD z 1"] {
            check_refused(redis, &format!("{command} {}", padding.repeat(1000)), "OOM");
        }
        let cases = [
            ("LPOP l; BRPOP l 1; LLEN l", ":4998"),
            ("LMOVE l {l}active LEFT LEFT; RPOPLPUSH l active; LLEN l", ":4996"),
            (&format!("LREM active 1 {padding}"), ":1"),
            ("HDEL h 0 1", ":2"),
            ("SREM s 0; SPOP s 9; SCARD s", ":190"),
            ("ZPOPMIN z; ZREM z 1; ZCARD z", ":4998"),
            ("ZREMRANGEBYSCORE z 0 (4000", ":3998"),
            ("XREADGROUP GROUP g a COUNT 200 STREAMS x >; XACK x g 1-0 1-199", ":2"),
            ("XREADGROUP GROUP g b BLOCK 0 STREAMS x >; XCLAIM x g newcomer 0 1-499 JUSTID", "*1 $5 1-499"),
            ("MULTI; XACK x g 1-499; XDEL x 1-499; EXEC", "*2 :1 :1"),
            ("LTRIM l 0 999", "+OK"),
        ];
        for (round, (commands, expected)) in (1..).zip(cases) {
            fill(redis, round);
            check(redis, commands, expected);
        }
        poll("the trim to free memory", || {
            (redis.ask(&["LPUSH", "l", &padding.repeat(1000)]) == ":1001").then_some(())
        });
    }
}

#[test]
fn a_scan_returns_each_element_once_while_the_collection_changes() {
    let (_cluster, connect) = start(1, &[]);
    let redis = &mut connect();
    load(redis, "HSET h", "old# 1", 2000);
    let mut pages = 0;
    let mut returned = 0;
    let fields = Raw::scan(|cursor| {
        pages += 1;
        let changes = format!("HSET h {}; HDEL h new{pages}.0", each(20, &format!("new{pages}.# 1")));
        let page = run(redis, &format!("{changes}; HSCAN h {cursor} COUNT 100 MATCH old* NOVALUES"));
        returned += page.items[1].items.len();
        page
    });
    assert_eq!((fields.len(), returned), (2000, 2000));
    assert!(pages >= 20, "{pages}");
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn a_script_can_take_more_members_one_by_one_than_it_has_passes() {
    let (_cluster, connect) = start(1, &[]);
    let redis = &mut connect();
    load(redis, "SADD s", "#", 20_000);
    load(redis, "ZADD z", "# #", 2000);
    for take in [
        "redis.call('spop', 's')",
        "redis.call('zrangebyscore', 'z', 0, 1500, 'limit', 0, 1)[1] redis.call('zrem', 'z', all[i])",
    ] {
        let script = format!("local all = {{}} for i = 1, 1200 do all[i] = {take} end return all");
        let reply = redis.call(&["EVAL", &script, "2", "s", "z"]);
        assert_eq!(BTreeSet::from_iter(&reply.items).len(), 1200, "{}", reply.line);
    }
    check(redis, "MULTI; SCARD s; ZCARD z; EXEC", "*2 :18800 :800");
}

#[test]
fn rights_and_prefixes_cover_every_key_and_sort_pattern() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users").display().to_string();
    let [app, producer] = [["app", "--prefix=a/"], ["producer", "--rights=write"]].map(|[name, flag]| {
        let (code, token, error) = outcome(&["user", "add", name, "--file", &file, flag]);
        assert_eq!(code, 0, "{error}");
        format!("AUTH {name} {token}")
    });
    let (_cluster, connect) = start(4, &[&format!("--resp-users={file}")]);
    let redis = &mut connect();
    check(redis, &format!("{producer}; MSET a/1 own b/1 secret; RPUSH a/l 1"), ":1");
    check_refused(
        redis,
        "LPOP a/l; RPOPLPUSH a/l b; SPOP s; ZPOPMIN z; SUNIONSTORE s t; SORT a/l; HGETALL h",
        "NOPERM",
    );
    check(redis, &format!("{app}; SORT a/l GET a/*"), "*1 $3 own");
    let foreign = "SORT a/l GET b/*; SORT_RO a/l BY *; SORT a/l GET a*; SORT a/l STORE a/m STORE b; LMOVE a/l b LEFT LEFT; \
                   LMPOP 2 a/l b LEFT; ZUNIONSTORE b 1 a/z; ZUNIONSTORE a/z 1 b; ZRANGESTORE a/z b 0 1; SMOVE a/s b 1";
    for command in foreign.split(';') {
        check_refused(
            redis,
            &format!("{command}; EVAL return(redis.pcall(unpack(ARGV))) 0 {command}"),
            "NOPERM",
        );
    }
}

#[test]
fn omitted_features_are_named_in_their_errors() {
    let (_cluster, connect) = start(1, &[]);
    let redis = &mut connect();
    check_refused(redis, "HEXPIRE h 1 FIELDS 1 a; HTTL h FIELDS 1 a", "does not support hash field expiry");
    check_refused(redis, "JSON.GET a; FT.SEARCH a b; MODULE LIST", "does not support modules");
    check_refused(redis, "GEOSEARCHSTORE a b", "does not support geospatial indexes");
}

/// Unless these transactions take about linear time, each outlasts the client's patience.
#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn no_transaction_causes_quadratic_work() {
    let (_cluster, connect) = start(1, &[]);
    let redis = &mut connect();
    let exec = |redis: &mut Raw, commands: String| run(redis, &format!("MULTI; {commands} EXEC"));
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
#[ignore = "slow with unoptimized daemons"]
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
