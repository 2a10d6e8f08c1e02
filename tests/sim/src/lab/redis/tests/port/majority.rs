//! What needs a majority of the replicas, what works without one, and how soon a majority replaces its leader.

use haystack_client::core::{Answer, Operation};

use super::*;
use crate::phases::recovery;
use crate::scenario::{MILLIS, SECONDS};

/// A durable cluster whose only partition has `key`, and is led by daemon 0.
fn start() -> Store {
    let store = Settings { partitions: 1, is_durable: true, ..Settings::default() }.start();
    store.lead("key", 0);
    check(&mut store.raw(0), "SET key 1", "+OK");
    store
}

/// The value that a stale read of `key` returns, and for how many milliseconds its replica has had no leader.
fn stale_read(store: &Store) -> (String, u64) {
    let read = Operation::Get { key: "key".into(), stale: true };
    let completion = store.with_cluster(|sim| recovery::ask(sim, sim.world.administrators().start, read));
    match completion.unwrap().outcome {
        Ok(Answer::Stale { age_ms, found: Some(found), .. }) => {
            (found.value.escape_ascii().to_string(), age_ms)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_stale_read_of_a_healthy_partition_is_recent_and_says_so() {
    let store = start();
    // An idle partition sends fewer heartbeats.
    for (value, pause) in [("2", 150 * MILLIS), ("3", 15 * SECONDS)] {
        check(&mut store.raw(0), &format!("SET key {value}"), "+OK");
        store.pass(pause);
        // The client spreads these reads over the replicas.
        for _ in 0..9 {
            let (found, age_ms) = stale_read(&store);
            assert!(
                found == value && age_ms < 300,
                "{found} from {age_ms} ms ago, {pause} ns after the write"
            );
        }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_lone_replica_serves_stale_reads_with_the_time_since_it_had_a_leader() {
    // A leader that has lost its majority must not count itself.
    for survivor in [1, 0] {
        let store = start();
        store.pass(15 * SECONDS);
        (0..3).filter(|daemon| *daemon != survivor).for_each(|daemon| store.kill(daemon));
        let killed = store.now();
        store.pass(10 * SECONDS);
        let (found, age_ms) = stale_read(&store);
        let longest_ms = (store.now() - killed + SECONDS) / MILLIS;
        assert!(
            found == "1" && (8000..longest_ms).contains(&age_ms),
            "daemon {survivor}: {found}, {age_ms} ms"
        );
    }
}

#[test]
fn a_leader_neither_counts_nor_lists_keys_without_a_majority() {
    let store = start();
    let commands: [&[&str]; 3] = [&["DBSIZE"], &["KEYS", "*"], &["SCAN", "0"]];
    (1..3).for_each(|daemon| store.set_paused(daemon, true));
    let clients = commands.map(|command| {
        let mut redis = store.raw(0);
        assert!(redis.send(&encode(command)));
        redis
    });
    for mut redis in clients {
        let reply = redis.next().map(|reply| reply.line);
        assert!(reply.as_ref().is_none_or(|line| line.starts_with("-TRYAGAIN")), "{reply:?}");
    }
}

#[test]
fn a_write_to_a_cache_waits_for_a_majority_of_the_disks() {
    let store = start();
    let redis = &mut store.raw(0);
    check(redis, "CONFIG SET maxmemory-policy allkeys-lru", "+OK");
    for (daemon, code) in [(1, "+OK"), (2, "-UNCERTAIN")] {
        store.set_disk_slowness(daemon, 200_000);
        let reply = ask(redis, "SET key 2");
        assert!(reply.starts_with(code), "{daemon} disks stall: {reply}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_durable_partition_takes_writes_within_a_second_of_its_leaders_death() {
    for idle in [0, 15 * SECONDS] {
        let store = start();
        let redis = &mut store.raw(1);
        check(redis, "INCR key", ":2");
        store.pass(idle);
        store.kill(0);
        let killed = store.now();
        check(redis, "INCR key", ":3");
        assert!(
            store.now() - killed < SECONDS,
            "{} ns, after {idle} ns without writes",
            store.now() - killed
        );
    }
}
