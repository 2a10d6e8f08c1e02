//! A store at its memory limit refuses only growth.

use super::types::check_refused;
use super::*;

fn array(count: usize, item: &str) -> String {
    format!("*{count}{}", format!(" {item}").repeat(count))
}

#[test]
#[ignore = "tests/run simulations"]
fn a_full_store_lets_clients_free_release_and_renew() {
    const UNLOCK: &str = "for _, key in ipairs(KEYS) do if redis.call('get', key) == ARGV[1] then \
                          redis.call('del', key) end end return redis.call('exists', unpack(KEYS))";
    for partitions in [1, 64] {
        let store = Settings::single(partitions).small().start();
        let redis = &mut store.raw(0);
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
        store.poll("GETDEL to free memory", || {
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
    let store = Settings::single(4).small().start();
    let redis = &mut store.raw(0);
    check(redis, &format!("SET {{b}}original {}", "x".repeat(256 << 10)), "+OK");
    fill(redis, 0);
    let copy = |n| run(redis, &format!("MULTI; COPY {{b}}original {{b}}{n}; GET a; EXEC"));
    let copies = (0..=16).map(copy).position(|reply| reply.line.starts_with("-OOM")).unwrap();
    check(redis, &format!("DEL a {}", each(1000, "{b}#")), &format!(":{copies}"));
}

#[test]
#[ignore = "tests/run simulations"]
fn a_full_store_accepts_overwrites_across_partitions_with_notifications_and_of_long_values() {
    let store = Settings::single(4).small().start();
    let redis = &mut store.raw(0);
    let mut subscriber = store.raw(0);
    check(redis, "CONFIG SET notify-keyspace-events KA", "+OK");
    subscriber.ask(&["SUBSCRIBE", "__keyspace@0__:other"]);
    let in_all = |template: &str| TAGS.map(|tag| template.replace('@', tag)).join("; ");
    let [old, new] = ["x", "y"].map(|text| text.repeat(2 << 20));
    check(redis, &in_all("HSET @h f old; ZADD @z 1 m; RPUSH @l old"), ":1");
    check(redis, &format!("MSET long {old} {} short old; HSET hash f {old}", each(8, "{long}# old")), ":1");
    fill(redis, 0);
    for tag in TAGS {
        check(redis, &format!("HSET {tag}h f new"), ":0");
        check(redis, &format!("ZADD {tag}z 2 m"), ":0");
        check(redis, &format!("LSET {tag}l 0 new"), "+OK");
    }
    let transaction = format!("MULTI; {}; EXEC", in_all("HSET @h f now; ZADD @z 3 m; LSET @l 0 now"));
    check(redis, &transaction, &format!("*12{}", " :0 :0 +OK".repeat(4)));
    check(redis, &format!("MSET long {new} {} short new", each(8, "{long}# new")), "+OK");
    check(redis, &format!("HSET hash f {new}"), ":0");
    fill(redis, 1);
    for growing in
        [format!("MULTI; {}; EXEC", in_all(&format!("HSET @h f {new:.50000}"))), format!("HSET hash g {new}")]
    {
        assert!(run(redis, &growing).line.starts_with("-OOM"), "{growing:.40}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn entries_that_are_never_acknowledged_leave_room_for_other_consumers() {
    let store = Settings { redelivery: Redelivery::On, ..Settings::single(4) }.small().start();
    let redis = &mut store.raw(0);
    // Long names make few pending entries take much memory.
    let stuck = "s".repeat(100);
    check(
        redis,
        &format!("{} XGROUP CREATE jobs g 0; XGROUP CREATE jobs other 0", each(8000, "XADD jobs 1-* f v;")),
        "+OK",
    );
    check(redis, &format!("RPUSH {{a}}queue {}", each(10, "#")), ":10");
    fill(redis, 0);
    let mut exhaust = |consumer: &dyn Fn(usize) -> String| {
        for count in [500, 20, 1] {
            let read =
                |n| run(redis, &format!("XREADGROUP GROUP g {} COUNT {count} STREAMS jobs >", consumer(n)));
            assert!((0..100).map(read).any(|reply| reply.line.starts_with("-OOM")));
        }
        run(redis, "XREADGROUP GROUP g newcomer COUNT 10 STREAMS jobs >").line.starts_with("-OOM")
    };
    assert!(!exhaust(&|_| stuck.clone()), "a stuck consumer does not stop its group");
    assert!(exhaust(&|n| format!("{stuck}{n}")), "ever new consumers stop only their group");
    assert_eq!(
        run(redis, "XREADGROUP GROUP other c COUNT 100 STREAMS jobs >").items[0].items[1].items.len(),
        100
    );
    for tag in TAGS {
        assert_eq!(run(redis, &format!("LMOVE {{a}}queue {tag}active LEFT LEFT")).body.len(), 1);
    }
    check(redis, "BRPOP {a}queue 1", "*2 $8 {a}queue $1 9");
    check(redis, "XACK jobs g 1-0 1-1", ":2");
    check(redis, "XTRIM jobs MAXLEN 7000", ":1000");
    check(redis, "DEL jobs", ":1");
}

#[test]
#[ignore = "tests/run simulations"]
fn consumers_can_drain_a_full_store() {
    for partitions in [1, 64] {
        let store = Settings::single(partitions).small().start();
        let redis = &mut store.raw(0);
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
        store.poll("the trim to free memory", || {
            (redis.ask(&["LPUSH", "l", &padding.repeat(1000)]) == ":1001").then_some(())
        });
    }
}
