//! A million hash fields that expire at once.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::Store;
use super::raw::{Raw, check, encode, run};

const FIELDS: usize = 1_000_000;
const PER_PIPELINE: usize = 1000;

/// Sets `total` fields that expire at `due`, in hashes of `len` such fields and one that stays.
fn fill(redis: &mut Raw, total: usize, len: usize, due: SystemTime) {
    let date = due.duration_since(UNIX_EPOCH).unwrap().as_millis();
    let count = len.min(PER_PIPELINE);
    let commands = (0..total).step_by(count).map(|first| {
        let key = format!("h{}", first / len);
        let pairs = String::from_iter((first..first + count).map(|at| format!(" f{} 1", at % len)));
        let command = format!("HSETEX {key} PXAT {date} FIELDS {count}{pairs}");
        [encode(&Vec::from_iter(command.split(' '))), encode(&["HSET", &key, "kept", "0"])].concat()
    });
    for pipeline in Vec::from_iter(commands).chunks(PER_PIPELINE / count) {
        redis.send(&pipeline.concat());
        (0..2 * pipeline.len()).for_each(|_| assert!(redis.next().unwrap().line.starts_with(':')));
    }
}

/// Counts a hash's fields. That waits for the removal of all due ones, which may outlast the command's timeout.
fn await_removal(redis: &mut Raw, hash: usize) {
    loop {
        let left = run(redis, &format!("HLEN h{hash}")).line;
        if left == ":1" {
            return;
        }
        assert!(left.starts_with("-TRYAGAIN"), "{left}");
    }
}

#[expect(clippy::disallowed_methods, reason = "the daemons convert dates by the wall clock")]
fn check_mass_expiry(hashes: usize) {
    let store = Store::start(&[]);
    let redis = &mut store.raw(0);
    let len = FIELDS / hashes;
    // A sample shows how late the date must be, so that all fields are set before it.
    let start = Instant::now();
    fill(redis, FIELDS / 20, len, SystemTime::now() + Duration::from_hours(1));
    let due = SystemTime::now() + 30 * start.elapsed();
    check(redis, "HLEN h0", &format!(":{}", len.min(FIELDS / 20) + 1));
    fill(redis, FIELDS, len, due);
    let notice = due.duration_since(SystemTime::now()).unwrap_or_default();
    println!("the last field was set {notice:?} before the date");
    // A field exists throughout the millisecond of its date.
    std::thread::sleep(notice + Duration::from_millis(2));

    let start = Instant::now();
    let mut slowest = Duration::ZERO;
    let mut clients = [0, 1, 2].map(|daemon| store.raw(daemon));
    let mut rounds = 0;
    let mut counter = store.raw(0);
    std::thread::scope(|scope| {
        let counting = scope.spawn(|| (0..hashes).for_each(|at| await_removal(&mut counter, at)));
        while !counting.is_finished() {
            let redis = &mut clients[rounds % 3];
            let round_start = Instant::now();
            rounds += 1;
            check(redis, &format!("HEXISTS h{} f{}", rounds % hashes, len - 1 - rounds % len), ":0");
            check(redis, "HINCRBY h0 kept 1", &format!(":{rounds}"));
            check(redis, "INCR other", &format!(":{rounds}"));
            slowest = slowest.max(round_start.elapsed());
        }
    });
    println!("{rounds} rounds in {:?}, the slowest in {slowest:?}", start.elapsed());
}

#[test]
#[ignore = "tests/run e2e"]
fn a_million_fields_of_one_hash_expire_without_failing_other_commands() {
    check_mass_expiry(1);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_million_fields_of_many_hashes_expire_without_failing_other_commands() {
    check_mass_expiry(10_000);
}
