//! How late a key may expire (docs/concepts/consistency.md#expiry).

use super::*;
use crate::scenario::wall_clocks::{DAY_MS, WallClocks};
use crate::scenario::{MILLIS, SECONDS};

const TTL: u64 = 14 * SECONDS;
/// The time from the writes to the event. It ends just before a leader logs its clock again, which is the worst case.
const LEAD: u64 = 9_500 * MILLIS;
/// Covers the margin for fast clocks, and the duration of the test's commands.
const SLACK: u64 = 100 * MILLIS;

/// Gives keys in both halves of one partition a time to live, during which `event` happens. Checks that none expires early,
/// and that all expire within the delay that `event` returns.
#[track_caller]
fn check_delay(event: impl FnOnce(&Store) -> u64) {
    let store = Settings { partitions: 1, is_durable: true, ..Settings::default() }.start();
    store.with_cluster(|sim| sim.world.scenario.wall_clocks = Some(WallClocks::default()));
    store.pass(SECONDS);
    store.lead("{a}", 0);
    let due = store.now() + TTL;
    let writes = "SET {a} 1 PX @; RPUSH old 1; PEXPIRE old @; RENAME old {b}";
    check(&mut store.raw(1), &writes.replace('@', &(TTL / MILLIS).to_string()), "+OK");
    store.pass(LEAD);
    let allowed = event(&store) + SLACK;
    let redis = &mut store.raw(1);
    store.pass(due - SLACK - store.now());
    assert_eq!(ask(redis, "EXISTS {a} {b}"), ":2", "a key has expired early");
    store.pass(due + allowed - store.now());
    assert_eq!(ask(redis, "EXISTS {a} {b}"), ":0", "a key is more than {allowed} ns late");
}

#[test]
fn a_step_of_the_wall_clocks_does_not_move_an_expiry() {
    check_delay(|store| {
        for error in [DAY_MS, -DAY_MS] {
            let wrong = Vec::from_iter((0..3).map(|at| (at, vec![error])));
            store.with_cluster(|sim| {
                sim.world.scenario.wall_clocks = Some(WallClocks { wrong, ..WallClocks::default() })
            });
            store.pass(SECONDS);
            check(&mut store.raw(1), "SET other 1 EX 900; EXISTS {a} {b}", ":2");
        }
        0
    });
}

#[test]
#[ignore = "tests/run long"]
fn a_failover_does_not_delay_an_expiry() {
    check_delay(|store| {
        store.kill(0);
        MILLIS
    });
}

#[test]
fn a_split_does_not_delay_an_expiry() {
    check_delay(|store| {
        store.split(1);
        MILLIS
    });
}

#[test]
#[ignore = "tests/run long"]
fn an_outage_delays_an_expiry_by_about_a_second() {
    check_delay(|store| {
        store.restart_all();
        1100 * MILLIS
    });
}

#[test]
fn a_long_time_to_live_has_no_margin() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    check(redis, "SET key 1 EX 100", "+OK");
    let written = store.now();
    store.pass(95 * SECONDS);
    let left_ms: u64 = ask(redis, "PTTL key")[1..].parse().unwrap();
    let margin_ms = ((store.now() - written) / MILLIS + left_ms).saturating_sub(100_000);
    assert!(margin_ms <= 1, "{margin_ms} ms after 95 s");
}
