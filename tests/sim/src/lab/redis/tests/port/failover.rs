//! Commands across daemons, and through leader changes, splits, stalls and restarts.

use std::cell::Cell;

use super::*;

#[test]
#[ignore = "tests/run simulations"]
fn forwarded_commands_apply_once_and_succeed_while_their_executor_dies() {
    let store = Store::start();
    // The comment makes the script too long to travel with each call.
    let script = format!("return redis.call('hincrby', KEYS[1], 'n', 1) --{}", "x".repeat(1000));
    let commands: [&[&str]; 2] = [&["HINCRBY", "hash", "n", "1"], &["EVAL", &script, "1", "hash"]];
    store.lead("hash", 2);
    let answered = Cell::new(0);
    let counts = store.concurrently(4, async |client| {
        let mut redis = store.raw(client % 2);
        let mut counts = Vec::new();
        while answered.get() < 400 {
            let reply = call(&mut redis, commands[client / 2]).await.line;
            counts.push(reply[1..].parse::<u64>().expect(&reply));
            answered.set(answered.get() + 1);
            if answered.get() == 300 {
                assert!(store.metric(0, "forwarded") > 100);
                store.kill(2);
            }
        }
        counts
    });
    let mut counts = counts.concat();
    counts.sort_unstable();
    assert!(counts.iter().copied().eq(1..=counts.len() as u64), "{counts:?}");
    assert_eq!(store.raw(0).ask(&["HINCRBY", "hash", "n", "0"]), format!(":{}", counts.len()));
}

#[test]
fn a_forwarded_transaction_keeps_its_database_protocol_and_local_replies() {
    let store = Store::start();
    for daemon in 0..3 {
        let mut redis = store.raw(daemon);
        redis.pipeline("HELLO 3; SELECT 2; DEL z; MULTI; ZADD z 1.5 a; PING; ZSCORE z a; LPUSH z a");
        assert!(redis.pipeline("EXEC").starts_with("*4 :1 +PONG ,1.5 -WRONGTYPE"));
        assert_eq!(redis.pipeline("EXISTS z; SELECT 0; EXISTS z"), ":1; +OK; :0");
    }
}

#[test]
fn an_uncertain_write_is_answered_before_its_daemon_withdraws_and_can_be_resolved() {
    let store = Store::start();
    store.lead("count", 0);
    let [mut redis, mut idle] = [store.raw(0), store.raw(0)];
    assert_eq!(redis.ask(&["INCR", "count"]), ":1");
    (1..3).for_each(|daemon| store.set_paused(daemon, true));
    let error = redis.ask(&["INCR", "count"]);
    assert!(error.starts_with("-UNCERTAIN") && redis.next().is_none() && idle.next().is_none(), "{error}");
    (1..3).for_each(|daemon| store.set_paused(daemon, false));

    let (_, ticket) = error.split_once("HAYSTACK.RESOLVE ").expect(&error);
    let resolve = ["HAYSTACK.RESOLVE", ticket];
    let mut redis = store.raw(0);
    let outcome: u32 = redis.ask(&resolve)[1..].parse().unwrap();
    assert_eq!(redis.ask(&["INCR", "count"]), format!(":{}", 2 + outcome));
    assert_eq!(store.raw(0).ask(&resolve), format!(":{outcome}"));
    assert!(store.raw(1).ask(&resolve).starts_with("-ERR unknown ticket"));
}

#[test]
fn each_holder_of_a_lock_gets_a_higher_token() {
    let store = Store::start();
    let mut highest = 0;
    for owner in 0..6 {
        let redis = &mut store.raw(owner % 3);
        check(redis, &format!("SET lock {owner} NX EX 1000"), "+OK");
        check(redis, "SET lock rival NX EX 1000", "$-1");
        let token: u64 = run(redis, &format!("HAYSTACK.TOKEN lock {owner}")).line[1..].parse().unwrap();
        assert!(token > highest, "{token} after {highest}");
        highest = token;
        check(redis, &format!("HAYSTACK.TOKEN lock {}", owner + 1), "$-1");
        check(redis, &format!("DELIFEQ lock {owner}"), ":1");
        store.lead("lock", owner % 3);
    }
}

#[test]
fn scan_cursor_stays_valid_across_daemons_and_partition_splits() {
    let store = Store::start();
    let keys: Vec<String> = (0..2000).map(|number| format!("key{number:04}")).collect();
    check(&mut store.raw(0), &format!("MSET {} 1", keys.join(" 1 ")), "+OK");
    let mut daemons = [0, 1, 2].map(|daemon| store.raw(daemon));
    let mut pages = 0;
    let found = scan(|cursor| {
        pages += 1;
        // Split the partition that is being scanned, and later one that the scan has not reached yet.
        if let Some((_, partition)) = [(3, 1), (15, 4)].iter().find(|(page, _)| *page == pages) {
            store.split(*partition);
        }
        daemons[pages % 3].call(&["SCAN", cursor, "COUNT", "50"])
    });
    assert!(found == keys && (30..100).contains(&pages), "{} keys in {pages} pages", found.len());
}

/// A time in the year 2100, in milliseconds.
const DATE: u64 = 4_102_444_800_123;

#[test]
#[ignore = "tests/run long"]
fn dates_survive_other_writes_failovers_and_restarts() {
    let store = Settings { is_durable: true, ..Settings::default() }.start();
    for daemon in 0..3 {
        let probe = format!("SET probe v PXAT {}; PEXPIRETIME probe", i64::MAX);
        assert_eq!(store.raw(daemon).pipeline(&probe), format!("+OK; :{}", i64::MAX));
    }
    let writes = [
        "SET a v PXAT @",
        "SET b v; PEXPIREAT b @; SET b 1 KEEPTTL; INCR b; APPEND b x",
        "SET c v; GETEX c PXAT @",
        "SET old v PXAT @; RENAME old d",
        "COPY a e",
        "HSET old f v; PEXPIREAT old @; HSET old g v; RENAME old f",
        "COPY f g; RENAME g {g}2; RENAME {g}2 g",
        "PFADD h x; PEXPIREAT h @; PFADD h y; PFCOUNT h; PFMERGE h none",
        r#"EVAL "return redis.call('set', 'i', 'v', 'pxat', redis.call('pexpiretime', 'a'))" 0"#,
        "SELECT 1; SET j v PXAT @; MOVE j 0",
    ];
    for (at, commands) in writes.into_iter().enumerate() {
        let replies = store.raw(at % 3).pipeline(&commands.replace('@', &DATE.to_string()));
        assert!(!replies.contains('-'), "{commands}: {replies}");
    }
    let keys = ('a'..='j').map(|key| format!("PEXPIRETIME {key}")).collect::<Vec<_>>().join("; ");
    let expected = vec![format!(":{DATE}"); writes.len()];
    let check = |store: &Store, daemon| {
        let mut redis = store.raw(daemon);
        assert_eq!(redis.pipeline(&keys), expected.join("; "));
        assert!(redis.pipeline(&format!("MULTI; {keys}; EXEC")).ends_with(&expected.join(" ")));
    };
    (0..3).for_each(|daemon| check(&store, daemon));
    store.lead("a", 0);
    store.kill(0);
    check(&store, 1);
    store.restart_all();
    check(&store, 0);

    let mut redis = store.raw(0);
    let later = DATE + 1;
    assert_eq!(
        redis.pipeline(&format!(
            "PEXPIREAT a {DATE} GT; PEXPIREAT a {DATE} LT; PEXPIREAT a {later} GT; PEXPIRETIME a"
        )),
        format!(":0; :0; :1; :{later}")
    );
    assert_eq!(redis.pipeline("EXPIREAT a 4102444801; PEXPIRETIME a"), ":1; :4102444801000");
    assert_eq!(redis.pipeline("PERSIST a; PEXPIRETIME a; SET b v; PEXPIRETIME b"), ":1; :-1; +OK; :-1");
    assert_eq!(redis.pipeline("EXPIRE c 900"), ":1");
    assert!(redis.pipeline("EXPIRETIME c")[1..].parse::<u64>().unwrap() < DATE / 1000);
}
