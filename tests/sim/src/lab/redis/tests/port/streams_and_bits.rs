//! The limits of streams and bit commands. The differential test covers their replies.

use super::*;

/// Runs commands in one transaction, and returns its reply.
fn transaction(redis: &mut Raw, commands: impl Iterator<Item = String>) -> String {
    let commands: Vec<String> = commands.collect();
    redis.send(format!("MULTI\n{}\nEXEC\n", commands.join("\n")).as_bytes());
    std::iter::from_fn(|| redis.next()).nth(commands.len() + 1).unwrap().to_string()
}

#[test]
fn approximate_trims_remove_entries_in_steps_and_keep_the_expiry() {
    let store = Store::start();
    let mut redis = store.raw(0);
    transaction(&mut redis, (1..=1099).map(|id| format!("XADD s MAXLEN ~ 1000 {id} f v")));
    for (command, expected) in [
        ("EXPIRE s 1000", ":1"),
        ("XLEN s", ":1099"),
        ("XADD s MAXLEN ~ 1000 1100 f v", "$6 1100-0"),
        ("XLEN s", ":1000"),
        ("XTRIM s MAXLEN ~ 0 LIMIT 30", ":30"),
        ("XTRIM s MINID ~ 400", ":170"),
        ("XTRIM s MAXLEN ~ 21 LIMIT 0", ":770"),
        ("XRANGE s - + COUNT 1", "*1 *2 $6 1071-0 *2 $1 f $1 v"),
        ("XTRIM s MAXLEN ~ 0", ":30"),
        ("PERSIST s", ":1"),
        ("XADD s 1100-* f v", "$6 1100-1"),
    ] {
        assert_eq!(redis.ask(&command.split(' ').collect::<Vec<_>>()), expected, "{command}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn approximate_trim_removes_entries_that_are_too_large_to_read_together() {
    let store = Store::start();
    let mut redis = store.raw(0);
    let value = "x".repeat(1_000_000);
    redis.send(&encode(&["XADD", "s", "1-*", "f", &value]).repeat(18));
    (0..18).for_each(|seq| assert_eq!(redis.next().unwrap().body, format!("1-{seq}")));
    transaction(&mut redis, (0..400).map(|_| "XADD s * f v".to_owned()));
    assert_eq!(redis.ask(&["XTRIM", "s", "MAXLEN", "~", "300"]), ":100");
    assert_eq!(redis.ask(&["XTRIM", "s", "MAXLEN", "10"]), ":308");
    let value = value.repeat(9);
    assert!(
        redis.ask(&["XADD", "s", "*", &value, &value, &value, &value]).contains("split it across entries")
    );
    assert_eq!(redis.ask(&["XLEN", "s"]), ":10");
}

#[test]
#[ignore = "tests/run simulations"]
fn transaction_can_set_many_bits_of_a_long_string_but_not_count_them_without_bound() {
    let store = Store::start();
    let mut redis = store.raw(0);
    assert!(redis.ask(&["SETBIT", "b", "134217728", "1"]).contains("value_limit"));
    assert!(
        redis
            .ask(&["BITFIELD", "b", "SET", "u8", "0", "1", "SET", "u8", "134217721", "1"])
            .contains("value_limit")
    );
    assert_eq!(redis.ask(&["EXISTS", "b"]), ":0");
    assert_eq!(redis.ask(&["SETBIT", "b", "8388607", "1"]), ":0");
    let work = store
        .work(|| drop(transaction(&mut redis, (0..1000).map(|bit| format!("SETBIT b {} 1", bit * 8000)))));
    // A copy of the string for each command would be a thousand times its 1 MiB.
    assert!(work.entries < 10 && work.bytes < 8 << 20, "{work:?}");
    assert_eq!(redis.ask(&["EVAL", "for i = 1, 1000 do redis.call('setbit', 'b', i, 1) end", "0"]), "$-1");
    assert_eq!(redis.ask(&["BITCOUNT", "b"]), ":2001");
    assert!(transaction(&mut redis, (0..10_000).map(|_| "BITCOUNT b".to_owned())).contains("too much data"));
}
