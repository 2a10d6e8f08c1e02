//! Clients of all three daemons update the same keys concurrently, and no update may be lost or repeated.

use std::cell::Cell;

use super::*;
use crate::scenario::{MILLIS, SECONDS};

const CLIENTS: usize = 12;
const ROUNDS: usize = 25;

/// Runs `step` `rounds` times for each client, and returns all results.
pub(super) fn contend<T>(store: &Store, rounds: usize, step: impl AsyncFn(&mut Raw, usize) -> T) -> Vec<T> {
    let results = store.concurrently(CLIENTS, async |client| {
        let mut redis = store.raw(client % 3);
        let mut results = Vec::new();
        for _ in 0..rounds {
            results.push(step(&mut redis, client).await);
        }
        results
    });
    results.into_iter().flatten().collect()
}

/// Sends inline commands, which `; ` separates, and returns the last reply. Contention must cause no error.
async fn succeed(redis: &mut Raw, commands: &str) -> Frame {
    send(redis, commands);
    let mut last = None;
    for command in commands.split(';') {
        let reply = reply(redis).await;
        assert!(reply.items.iter().chain([&reply]).all(|it| !it.line.starts_with('-')), "{command}: {reply}");
        last = Some(reply);
    }
    last.unwrap()
}

fn integer(reply: &Frame) -> usize {
    reply.line[1..].parse().unwrap()
}

#[test]
fn concurrent_appends_land_at_the_offsets_in_their_replies() {
    let store = Store::start();
    let ends = contend(&store, ROUNDS, async |redis, client| {
        (integer(&succeed(redis, &format!("APPEND log {}", client % 10)).await), client % 10)
    });
    let mut expected = vec![0; ends.len()];
    ends.into_iter().for_each(|(end, digit)| expected[end - 1] = b'0' + digit as u8);
    assert_eq!(store.raw(0).call(&["GET", "log"]).body.as_bytes(), expected);
}

#[test]
#[ignore = "tests/run simulations"]
fn watch_loops_lose_no_update() {
    let store = Store::start();
    contend(&store, ROUNDS, async |redis, _| {
        loop {
            succeed(redis, "WATCH a b").await;
            let values = succeed(redis, "MGET a b").await.items;
            let [a, b] = [0, 1].map(|at| values[at].body.parse::<i64>().unwrap_or(0));
            if succeed(redis, &format!("MULTI; SET a {}; SET b {}; EXEC", a + 1, b - 1)).await.line != "*-1" {
                break;
            }
        }
    });
    assert_eq!(store.raw(0).ask(&["MGET", "a", "b"]), "*2 $3 300 $4 -300");
}

#[test]
fn a_rate_limiter_admits_exactly_its_limit() {
    let store = Store::start();
    let limiter = "local used = tonumber(redis.call('get', KEYS[1]) or 0) \
                   if used >= tonumber(ARGV[1]) then return 0 end \
                   redis.call('set', KEYS[1], used + 1, 'ex', 1000) return used + 1";
    let command = format!("EVAL \"{limiter}\" 1 window 200");
    let mut admitted = contend(&store, ROUNDS, async |redis, _| integer(&succeed(redis, &command).await));
    admitted.retain(|number| *number > 0);
    admitted.sort_unstable();
    assert_eq!(admitted, (1..=200).collect::<Vec<_>>());
}

#[test]
#[ignore = "tests/run simulations"]
fn mget_never_sees_a_part_of_an_mset() {
    let store = Store::start();
    let seen = contend(&store, ROUNDS, async |redis, client| {
        succeed(redis, &format!("MSET {}", TAGS.map(|key| format!("{key} {client}")).join(" "))).await;
        succeed(redis, &format!("MGET {}", TAGS.join(" "))).await.items
    });
    assert!(
        seen.iter().all(|values| values.len() == 4 && values.iter().all(|it| *it == values[0])),
        "{seen:?}"
    );
}

#[test]
fn transfers_by_script_and_by_multi_all_succeed() {
    let store = Store::start();
    contend(&store, ROUNDS, async |redis, client| {
        let from = TAGS[client % 4];
        let to = TAGS[(client + 1) % 4];
        let transfer = if client < CLIENTS / 2 {
            format!("EVAL \"redis.call('decr', KEYS[1]) redis.call('incr', KEYS[2])\" 2 {from} {to}")
        } else {
            format!("MULTI; DECR {from}; INCR {to}; EXEC")
        };
        succeed(redis, &transfer).await;
    });
    check(&mut store.raw(0), &format!("MGET {}", TAGS.join(" ")), "*4 $1 0 $1 0 $1 0 $1 0");
}

#[test]
fn mget_of_many_absent_keys_finishes_while_other_keys_are_set_and_deleted() {
    let store = Store::start();
    let is_done = Cell::new(false);
    let churn = each(50, "SET {b}# 1; DEL {b}#;") + "PING";
    store.concurrently(2, async |client| {
        let mut redis = store.raw(client);
        if client == 0 {
            for _ in 0..3 {
                let values = succeed(&mut redis, &format!("MGET {}", each(2000, "absent#"))).await.items;
                assert!(values.len() == 2000 && values.iter().all(|value| value.line == "$-1"));
            }
            is_done.set(true);
        }
        while !is_done.get() {
            succeed(&mut redis, &churn).await;
        }
    });
}

/// Counts in one hash for two seconds, while one more client renews it with this pause. Returns the latches per renewal.
fn latches_per_renewal(pause: u64) -> f64 {
    let store = Settings { partitions: 1, is_durable: true, ..Settings::default() }.start();
    (0..3).for_each(|daemon| store.set_disk_slowness(daemon, 10));
    let start = store.now();
    let renewals = Cell::new(0);
    let work = store.work(|| {
        store.concurrently(CLIENTS + 1, async |client| {
            let redis = &mut store.raw(client % 3);
            while store.now() < start + 2 * SECONDS {
                if client < CLIENTS {
                    succeed(redis, "HINCRBY counts views 1").await;
                } else if store.now() >= start + (renewals.get() + 1) * pause {
                    succeed(redis, "EXPIRE counts 600").await;
                    renewals.update(|count| count + 1);
                } else {
                    succeed(redis, "SET other 1").await;
                }
            }
        });
    });
    assert!(renewals.get() >= 3, "the renewals have starved");
    work.latches as f64 / renewals.get() as f64
}

#[test]
#[ignore = "tests/run long"]
fn an_occasional_conflict_costs_a_hot_key_one_latch() {
    let latches = latches_per_renewal(400 * MILLIS);
    assert!(latches <= 1.0, "{latches}");
}

#[test]
#[ignore = "tests/run long"]
fn a_hot_key_with_constant_conflicts_starves_no_writer() {
    assert!(latches_per_renewal(0) > 0.0);
}
