//! How often a copy asks Redis about each key, and what its shortcuts must not miss.

use super::caches::interfere;
use super::*;

/// Enough that the commands which concern no key do not count.
const KEYS: u64 = 1000;

/// Runs a Lua statement for `KEYS` numbers `i`.
fn create(redis: &mut Redis, statement: &str) {
    let script = format!("for i = 1, {KEYS} do {statement} end");
    redis::cmd("EVAL").arg((script, 0)).exec(&mut redis.connection).unwrap();
}

/// The commands that Redis processes for each of `KEYS` keys, while `copy` copies and verifies them all.
fn commands_per_key(redis: &mut Redis, copy: impl FnOnce(&str) -> Value) -> f64 {
    redis.run("CONFIG RESETSTAT");
    assert_eq!(counts(&copy(&format!("{}/0", redis.address))), [KEYS, 0, KEYS]);
    let stats: redis::InfoDict = call(&mut redis.connection, "INFO stats");
    stats.get::<f64>("total_commands_processed").unwrap() / KEYS as f64
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_copy_sends_few_commands_for_each_key() {
    const STRING: &str = "redis.call('SET', i, 'v', 'EX', 900)";
    const HASH: &str = "redis.call('HSET', i, 'f', i)";
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    for (statement, limit) in [
        (STRING, 5.5),
        (&format!("if i % 20 == 0 then {HASH} else {STRING} end"), 6.0),
        ("redis.call('RPUSH', i, 'a', 'b'); redis.call('EXPIRE', i, 900)", 6.5),
        ("redis.call('SADD', i, 'a', 'b')", 6.5),
        ("redis.call('ZADD', i, 0.1, 'a')", 6.5),
        // Both passes also look for fields that expire.
        (HASH, 8.5),
    ] {
        redis.run("FLUSHALL");
        create(&mut redis, statement);
        let commands = commands_per_key(&mut redis, |it| import(&cluster, &format!("{it} --mirror"), 0));
        assert!(commands <= limit, "{statement}: {commands}");
    }
    redis.run("FLUSHALL");
    create(&mut redis, STRING);
    import(&cluster, &format!("{} --mirror", redis.address), 0);
    redis.run("FLUSHALL");
    let commands = commands_per_key(&mut redis, |it| export(&cluster, it, 0));
    assert!(commands <= 5.5, "{commands}");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn the_verification_finds_every_change_although_it_presumes_the_size_of_the_copy() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    let changes = [
        ("SET longer v", "APPEND longer w"),
        ("SET shorter vw", "SET shorter v"),
        ("SET other v", "SET other w"),
        ("SET deleted v", "DEL deleted"),
        ("SET retyped v", "DEL retyped; RPUSH retyped v"),
        ("SET renewed v EX 900", "EXPIRE renewed 9000"),
        ("SET kept v EX 900", "PERSIST kept"),
        ("RPUSH list a", "RPUSH list b c d e"),
        ("HSET hash f v", "HSET hash g v"),
        ("SADD set a b", "SREM set b"),
        ("ZADD zset 1 a", "ZADD zset 2 b"),
        ("SADD flat a", "SET flat a"),
    ];
    // The verification reads the keys from the last to the first, so its first command is about this one.
    redis.run("SET zz v");
    changes.iter().for_each(|(lines, _)| redis.run(lines));
    let address = interfere(&redis, "GETRANGE", changes.map(|(_, lines)| lines).join("; "));
    let report = import(&cluster, &address, 1);
    assert_eq!((counts(&report), problems(&report)), ([13, 0, 1], json!({ "changed": 12 })));
    assert_eq!(report["extra"]["keys"], 0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_key_keeps_its_expiry_whatever_the_source_tells_of_dates_and_its_clock() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("SET a v EX 900; RPUSH b v; EXPIRE b 900");
    redis.run("ACL SETUSER undated on >secret ~* +@read +info +select -pexpiretime");
    let without_clock = proxy(&redis.address, |words| (words == ["INFO", "server"]).then_some("$0\r\n\r\n"));
    for (source, has_dates) in [
        (redis.address.clone(), true),
        (without_clock, true),
        (format!("undated:secret@{}", redis.address), false),
    ] {
        call::<()>(&mut ours, "FLUSHALL");
        assert_eq!(counts(&import(&cluster, &source, 0)), [2, 0, 2]);
        for key in ["a", "b"] {
            assert!((700.0..=905.0).contains(&ttl(&cluster, key)), "{source}");
            let [copy, original]: [u64; 2] =
                [&mut ours, &mut redis.connection].map(|it| call(it, &format!("PEXPIRETIME {key}")));
            assert!(copy == original || !has_dates, "{source}");
        }
    }
}
