//! Commands and scripts on more data than one log entry or one read holds.

use super::store::Work;
use super::*;
use crate::scenario::SECONDS;

/// Runs a test with one partition and with 64.
fn with_each_layout(settings: impl Fn(u32) -> Settings, test: impl Fn(&Store, &mut Raw)) {
    for partitions in [1, 64] {
        let store = settings(partitions).start();
        test(&store, &mut store.raw(0));
    }
}

/// Asserts that a trim of 10,000 elements or more has neither read nor logged them one by one.
#[track_caller]
fn assert_cheap(work: Work) {
    assert!(work.entries < 100 && work.bytes < 20_000, "{work:?}");
}

#[track_caller]
fn check_script(redis: &mut Raw, script: &str, expected: &str) {
    assert_eq!(redis.ask(&["EVAL", script, "0"]), expected, "{script}");
}

#[test]
#[ignore = "tests/run simulations"]
fn large_collections_are_trimmed_merged_and_renamed() {
    with_each_layout(Settings::single, |store, redis| {
        check(redis, &format!("ZADD new {}", each(80_000, "# #")), ":80000");
        assert_cheap(store.work(|| check(redis, "ZREMRANGEBYSCORE new -inf (40000", ":40000")));
        check(redis, "ZMSCORE new 39999 40000", "*2 $-1 $5 40000");
        check(redis, "ZUNIONSTORE week 2 week new", ":40000");
        check(redis, "EXPIRE new 9000; RENAME new ranking; EXISTS new ranking", ":1");
        check(
            redis,
            "MULTI; ZCARD ranking; ZRANK ranking 79999; PERSIST ranking; EXEC",
            "*3 :40000 :39999 :1",
        );
        // The later commands of a transaction see the cut, and their writes survive it.
        let commands = "ZADD week 0 50000; ZREMRANGEBYRANK week 10 29999; ZADD week 1 60000; ZRANGE week 0 1";
        check(redis, &format!("MULTI; {commands}; EXEC"), "*4 :0 :29990 :1 *2 $5 50000 $5 60000");
        check(redis, "MULTI; ZCARD week; ZMSCORE week 50000 50001 60000; EXEC", "*2 :10011 *3 $1 0 $-1 $1 1");

        check(redis, &format!("RPUSH log {}", each(80_000, "#")), ":80000");
        assert_cheap(store.work(|| check(redis, "LTRIM log 20000 -20001; LLEN log", ":40000")));
        check(redis, "MULTI; LINDEX log 0; LINDEX log -1; EXEC", "*2 $5 20000 $5 59999");
        check_script(redis, "for n = 1, 30000 do redis.call('xadd', 'events', n, 'n', n) end", "$-1");
        assert_cheap(store.work(|| check(redis, "XTRIM events MINID 10001", ":10000")));
        check(redis, "XADD events MAXLEN 10000 40000 n 0; XLEN events", ":10000");
        check(redis, "XRANGE events - + COUNT 1", "*1 *2 $7 20002-0 *2 $1 n $5 20002");
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn a_group_takes_a_backlog_in_one_read_and_loses_it_in_one_command() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    check_script(redis, "for n = 1, 30000 do redis.call('xadd', 'jobs', n, 'n', n) end", "$-1");
    check(redis, "XGROUP CREATE jobs g 0; XGROUP CREATE jobs h 0", "+OK");
    // The wall clock starts at zero, and no entry can have been idle for longer.
    store.pass(10 * SECONDS);
    for (read, count) in [
        ("GROUP g a BLOCK 0 STREAMS jobs >", 30_000),
        ("GROUP g a STREAMS jobs 10000", 20_000),
        ("GROUP h a STREAMS jobs >", 30_000),
    ] {
        assert_eq!(run(redis, &format!("XREADGROUP {read}")).items[0].items[1].items.len(), count, "{read}");
    }
    assert_eq!(run(redis, "XAUTOCLAIM jobs g b 0 20001 COUNT 20000 JUSTID").items[1].items.len(), 10_000);
    check(redis, "XCLAIM jobs g c 0 30000 IDLE 9000; XPENDING jobs g IDLE 8000 - 29999 5", "*0");
    assert_eq!(run(redis, "XPENDING jobs g IDLE 8000 - + 5").items.len(), 1);
    check(redis, "XTRIM jobs MAXLEN 0; XGROUP DESTROY jobs h; XGROUP DELCONSUMER jobs g a", ":20000");
    check(redis, "XPENDING jobs g", "*4 :10000 $7 20001-0 $7 30000-0 *2 *2 $1 b $4 9999 *2 $1 c $1 1");
    check(redis, "XGROUP CREATE jobs h 0; XPENDING jobs h - + 1", "*0");
}

#[test]
#[ignore = "tests/run simulations"]
fn large_collections_and_values_are_read_whole() {
    with_each_layout(Settings::single, |_, redis| {
        check(redis, &format!("SADD ids {}", each(250_000, "#")), ":250000");
        let reply = run(redis, "SMEMBERS ids");
        let mut ids: Vec<usize> = reply.items.iter().map(|item| item.body.parse().unwrap()).collect();
        ids.sort_unstable();
        assert!(ids.into_iter().eq(0..250_000));

        let job = "x".repeat(4000);
        check(redis, &format!("RPUSH queue {}", each(2000, &format!("#{job}"))), ":2000");
        let jobs = run(redis, "LRANGE queue 0 -1").items;
        assert!(jobs.into_iter().map(|item| item.body).eq((0..2000).map(|n| format!("{n}{job}"))));

        let value = "x".repeat(2_000_000);
        check(
            redis,
            &format!("SET result {value}; APPEND result y; GET result"),
            &format!("$2000001 {value}y"),
        );
        check(redis, &format!("HSET actor state {value}; HGET actor state"), &format!("$2000000 {value}"));
        check(redis, &format!("XADD results 1 value {value}; XLEN results"), ":1");
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn scripts_loop_over_many_keys_and_elements() {
    with_each_layout(Settings::single, |_, redis| {
        let create =
            "for n = 1, 5000 do redis.call('hset', 'job:' .. n, 'n', n) redis.call('rpush', 'ids', n) end";
        check_script(redis, create, "$-1");
        // Each `HGETALL` would stop a script that has read only a field of that hash.
        let sum = "local sum = 0 for _, n in ipairs(redis.call('lrange', 'ids', 0, -1)) do \
                   if redis.call('hexists', 'job:' .. n, 'n') == 1 then sum = sum + redis.call('hgetall', 'job:' .. n)[2] end \
                   end return sum";
        check_script(redis, sum, ":12502500");
        let unpack = "local ids = {} for n = 1, 7000 do ids[n] = n end \
                      for _ = 1, 5 do redis.call('rpush', 'ids', unpack(ids)) end";
        check_script(redis, unpack, "$-1");
        let pop = "local count = 0 while redis.call('rpop', 'ids') do count = count + 1 end return count";
        check_script(redis, pop, ":40000");
        check_script(redis, "return redis.call('del', unpack(redis.call('keys', 'job:*')))", ":5000");
        // A transaction of scripts, as Laravel's `bulk` and BullMQ's flows send it.
        let pushes = each(5000, "EVAL redis.call('set','job:'..redis.call('rpush',KEYS[1],#),1) 1 ids;");
        assert_eq!(run(redis, &format!("MULTI; {pushes} EXEC")).line, "*5000");
        check(redis, &format!("UNLINK ids {}", each(40_000, "job:#")), ":5001");
        check(redis, "DBSIZE", ":0");
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn deleting_a_backlog_logs_only_the_keys_that_exist() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    check(redis, &format!("MSET {}", each(100, "job:#:1 v")), "+OK");
    let drain = "local count = 0 for job = 0, 99 do local names = {} \
                 for n = 1, 300 do names[n] = 'job:' .. job .. ':' .. n end \
                 count = count + redis.call('del', unpack(names)) end return count";
    // Locking 30,000 keys would take 15 entries, and unlocking them as many.
    let work = store.work(|| check_script(redis, drain, ":100"));
    assert!(work.entries < 15, "{work:?}");
    check(redis, "DBSIZE", ":0");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_full_store_delivers_a_backlog_in_parts_that_leave_room_for_other_consumers() {
    let store = Settings::single(1).small().start();
    let redis = &mut store.raw(0);
    check_script(redis, "for n = 1, 20000 do redis.call('xadd', 'jobs', n, 'n', n) end", "$-1");
    check(redis, "XGROUP CREATE jobs g 0", "+OK");
    fill(redis, 0);
    for read in ["XREADGROUP GROUP g a STREAMS jobs >", "XREADGROUP GROUP g b BLOCK 0 STREAMS jobs >"] {
        assert_eq!(run(redis, read).items[0].items[1].items.len(), 500, "{read}");
    }
    check(redis, "XAUTOCLAIM jobs g newcomer 0 0 COUNT 1 JUSTID", "*3 $3 2-0 *1 $3 1-0 *0");
}

#[test]
#[ignore = "tests/run simulations"]
fn a_full_store_can_be_trimmed_and_drained_in_bulk() {
    with_each_layout(
        |partitions| Settings::single(partitions).small(),
        |_, redis| {
            load(redis, "ZADD {q}delayed", "# #", 30_000);
            load(redis, "RPUSH log", "#", 30_000);
            let migrate = "local due = redis.call('zrange', '{q}delayed', 0, 9999) \
                       redis.call('zremrangebyrank', '{q}delayed', 0, 9999) \
                       for at = 1, #due, 100 do redis.call('rpush', '{q}ready', unpack(due, at, at + 99)) end return #due";
            fill(redis, 0);
            check_script(redis, migrate, ":10000");
            for (round, (commands, expected)) in (1..).zip([
                ("ZREMRANGEBYRANK {q}delayed 0 9999", ":10000"),
                ("LTRIM log 0 14999; LLEN log", ":15000"),
                ("LTRIM log 0 99; LLEN log", ":100"),
                ("ZPOPMIN {q}delayed 9000; ZCARD {q}delayed", ":1000"),
            ]) {
                fill(redis, round);
                check(redis, commands, expected);
            }
        },
    );
}
