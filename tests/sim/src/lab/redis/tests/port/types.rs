//! Hashes, lists, sets and sorted sets at their limits, and for restricted users.

use std::collections::BTreeSet;

use super::*;

#[track_caller]
pub(super) fn check_refused(redis: &mut Raw, commands: &str, error: &str) {
    for command in commands.split(';') {
        let reply = run(redis, command).line;
        assert!(reply.starts_with('-') && reply.contains(error), "{command:.80}: {reply}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn huge_counts_are_refused_without_effect_and_long_lists_can_be_searched() {
    let store = Settings::single(4).start();
    let redis = &mut store.raw(0);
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
        let reply = run(&mut store.raw(0), commands).line;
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
#[ignore = "tests/run simulations"]
fn elements_may_be_as_large_as_values() {
    let store = Settings { is_durable: true, ..Settings::single(1) }.start();
    let redis = &mut store.raw(0);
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
fn a_scan_returns_each_element_once_while_the_collection_changes() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    load(redis, "HSET h", "old# 1", 2000);
    let mut pages = 0;
    let mut returned = 0;
    let fields = scan(|cursor| {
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
#[ignore = "tests/run simulations"]
fn a_script_can_take_more_members_one_by_one_than_it_has_passes() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    load(redis, "SADD s", "#", 20_000);
    load(redis, "ZADD z", "# #", 2000);
    for take in [
        "redis.call('spop', 's')",
        "redis.call('zrangebyscore', 'z', 0, 1500, 'limit', 0, 1)[1] redis.call('zrem', 'z', all[i])",
    ] {
        let script = format!("local all = {{}} for i = 1, 1200 do all[i] = {take} end return all");
        let work = store.work(|| {
            let reply = redis.call(&["EVAL", &script, "2", "s", "z"]);
            assert_eq!(BTreeSet::from_iter(&reply.items).len(), 1200, "{}", reply.line);
        });
        assert!(work.entries < 10 && work.bytes < 1 << 20, "{work:?}");
    }
    check(redis, "MULTI; SCARD s; ZCARD z; EXEC", "*2 :18800 :800");
}

#[test]
fn rights_and_prefixes_cover_every_key_and_sort_pattern() {
    let store = Settings::single(4).start();
    store.set_users(&[user("app", "read,write a/"), user("producer", "write")]);
    let redis = &mut store.raw(0);
    check(redis, &format!("AUTH producer {TOKEN}; MSET a/1 own b/1 secret; RPUSH a/l 1"), ":1");
    check_refused(
        redis,
        "LPOP a/l; RPOPLPUSH a/l b; SPOP s; ZPOPMIN z; SUNIONSTORE s t; SORT a/l; HGETALL h",
        "NOPERM",
    );
    check(redis, &format!("AUTH app {TOKEN}; SORT a/l GET a/*"), "*1 $3 own");
    check(redis, "MSETEX 2 a/k b a/j b EX 1000", ":1");
    let foreign = "SORT a/l GET b/*; SORT_RO a/l BY *; SORT a/l GET a*; SORT a/l STORE a/m STORE b; LMOVE a/l b LEFT LEFT; \
                   LMPOP 2 a/l b LEFT; ZUNIONSTORE b 1 a/z; ZUNIONSTORE a/z 1 b; ZRANGESTORE a/z b 0 1; SMOVE a/s b 1; \
                   GEORADIUS a/z 0 0 1 m STORE a/y STOREDIST b; GEORADIUSBYMEMBER a/z m 1 m STORE b; MSETEX 2 a/k 1 b 2; \
                   GEOSEARCHSTORE a/z b FROMMEMBER m BYRADIUS 1 m; GEOSEARCHSTORE b a/z FROMMEMBER m BYRADIUS 1 m";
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
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    check_refused(redis, "JSON.GET a; FT.SEARCH a b; MODULE LOAD a", "does not support modules");
}
