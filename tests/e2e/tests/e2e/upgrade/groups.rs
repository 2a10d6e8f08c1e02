//! Test data beyond the plain types: consumer groups, long values, expiry dates and patches.

use xxhash_rust::xxh3::xxh3_64;

use super::previous::run;
use crate::redis_port::raw::Raw;

/// The keys, whose tag puts them in the upper half of the slots.
pub(super) const KEYS: [&str; 4] = ["{a}jobs", "{a}long", "{a}dated", "{a}dated-hash"];
/// More than the 1.5 MiB that a value may have without a large commit.
const LONG_LEN: usize = 1_600_000;
/// In the year 2100, and not a whole second.
const DATE_MS: u64 = 4_102_444_800_123;

/// Adds a group, a consumer, and an acknowledged, a redelivered and a pending entry. Changes the long value, and writes
/// keys that expire at a date.
pub(super) fn extend(redis: &mut Raw, element: usize) {
    let [jobs, long, dated, dated_hash] = KEYS;
    for command in [
        "SELECT 0".to_owned(),
        format!("XGROUP CREATE {jobs} g{element} $ MKSTREAM"),
        format!("XADD {jobs} {element}-1 job done"),
        format!("XADD {jobs} {element}-2 job redelivered"),
        format!("XADD {jobs} {element}-3 job pending"),
        format!("XREADGROUP GROUP g1 first{element} STREAMS {jobs} >"),
        format!("XACK {jobs} g1 {element}-1"),
        format!("XCLAIM {jobs} g1 second{element} 0 {element}-2"),
        format!("SET {dated} {element} PXAT {DATE_MS}"),
        format!("HSET {dated_hash} f{element} v"),
        format!("PEXPIREAT {dated_hash} {DATE_MS} NX"),
    ] {
        run(redis, &command);
    }
    let value: String = (element..).map(|number| format!("{number:099},")).take(LONG_LEN / 100).collect();
    assert_eq!(redis.ask(&["SET", long, &value]), "+OK");
}

/// Changes parts of the long value of [`extend`], which the log then holds as patches.
pub(super) fn patch(redis: &mut Raw, element: usize) {
    let [_, long, ..] = KEYS;
    run(redis, &format!("SETRANGE {long} {} patched", 1000 * element));
    run(redis, &format!("SETBIT {long} {} 1", 8 * (LONG_LEN - element) + 1));
}

/// Reads the keys of [`extend`], without the times that depend on when they are read.
pub(super) fn contents(redis: &mut Raw) -> Vec<String> {
    let [jobs, long, dated, dated_hash] = KEYS;
    run(redis, "SELECT 0");
    let reads = format!("XRANGE {jobs} - +; XINFO GROUPS {jobs}; GET {dated}; HGETALL {dated_hash}");
    let mut values: Vec<String> = reads.split("; ").map(|read| run(redis, read)).collect();
    let pending = redis.call(&["XPENDING", jobs, "g1", "-", "+", "100"]);
    assert!(!pending.items.is_empty(), "{pending}");
    for entry in &pending.items {
        let [id, consumer, _idle, deliveries] = &entry.items[..] else { panic!("{entry}") };
        values.push(format!("{id} {consumer} {deliveries}"));
    }
    let value = redis.call(&["GET", long]);
    assert_eq!(value.line, format!("${LONG_LEN}"));
    values.push(xxh3_64(value.body.as_bytes()).to_string());
    values
}

/// Checks that the dates of [`extend`] are off by at most this much.
pub(super) fn check_dates(redis: &mut Raw, tolerance_ms: u64) {
    run(redis, "SELECT 0");
    for key in &KEYS[2..] {
        let date: u64 = run(redis, &format!("PEXPIRETIME {key}"))[1..].parse().unwrap();
        assert!(date.abs_diff(DATE_MS) <= tolerance_ms, "{key}: {date}");
    }
}
