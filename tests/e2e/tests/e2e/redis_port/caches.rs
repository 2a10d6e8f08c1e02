//! Caches on real daemons: `haystackctl cache`, the figures that operators see, and memory.

use std::assert_matches;
use std::time::Duration;

use haystack_client::{BlockingClient, ClientError, LockOptions};
use haystack_e2e::cgroup::Cgroup;
use haystack_e2e::process::TIMEOUT;
use haystack_e2e::{metrics, text};
use serde_json::json;

use super::*;

/// Writes this many MiB in new keys, with values of up to `largest` bytes. Returns the replies that are errors.
fn write(redis: &mut Raw, prefix: &str, mib: usize, largest: usize) -> Vec<String> {
    let value = "x".repeat(largest);
    let mut errors = Vec::new();
    let mut written = 0;
    let mut number = 0;
    while written < mib << 20 {
        for len in [largest, largest / 10, largest / 100, largest / 1000] {
            number += 1;
            written += len;
            redis.send(&raw::encode(&["SET", &format!("{prefix}{number}"), &value[..len]]));
        }
        errors.extend((0..4).map(|_| redis.next().unwrap().line).filter(|line| line != "+OK"));
    }
    errors
}

/// Requires most of the first nine pages to be gone. Eviction looks at samples, so it may miss any single key.
fn assert_old_pages_evicted(redis: &mut Raw) {
    let left = redis.ask(&["KEYS", "page:?"]);
    assert!(left.matches("page:").count() < 5, "{left}");
}

#[test]
#[ignore = "tests/run redis"]
fn a_full_cache_is_healthy_and_its_figures_are_shown() {
    let address = ports::address();
    let store = Store::start_with(1, &["--memory-limit", "16MiB", "--metrics", &address], |_| {});
    let cluster = &store.cluster;
    assert_eq!(cluster.ask(&["cache", "list"]), json!({ "rules": [] }));
    for unclear in
        [&["cache", "add"][..], &["cache", "add", "--prefix", ""], &["cache", "add", "--prefix", "page:*"]]
    {
        assert_eq!(cluster.ctl(unclear).status.code(), Some(2), "{unclear:?}");
    }
    cluster.order(&["cache", "add", "--prefix", "page:"]);
    let redis = &mut store.raw(0);
    assert_eq!(redis.ask(&["SET", "session", "kept"]), "+OK");
    assert_eq!(write(redis, "page:", 48, 100_000), [""; 0]);
    assert_old_pages_evicted(redis);
    assert_eq!(redis.ask(&["MGET", "session", "page:absent"]), "*2 $4 kept $-1");

    let is_counted =
        |caches: &serde_json::Value| caches["keyspace_misses"] == 1 && caches["evicted_keys"] != 0;
    let caches = cluster.poll_json(&["cache", "list"], is_counted);
    assert_eq!((&caches["rules"][0]["prefix"], &caches["keyspace_hits"]), (&json!("page:"), &json!(1)));
    assert!(caches["rules"][0]["bytes"].as_u64().unwrap() > 12 << 20, "{caches}");
    let status = text(&cluster.ctl(&["status", "--verbose"]).stdout);
    assert!(
        status.contains(r#"prefix "page:" in database 0"#) && !status.contains("memory limit"),
        "{status}"
    );
    assert!(!cluster.log("n1").contains("memory limit"), "{}", cluster.log("n1"));
    assert!(!redis.ask(&["INFO", "stats"]).contains("evicted_keys:0"));
    let used = |database: u8| -> u64 {
        let info = store.raw(0).pipeline(&format!("SELECT {database}; INFO memory"));
        info.split("\\r\\n").find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
    };
    poll("INFO to show the cache", || (12 << 20..=16 << 20).contains(&used(0)).then_some(()));
    assert!(used(1) < 1 << 20);
    let (_, page) = metrics::get(&address, "/metrics");
    assert!(metrics::value(&page, "haystack_memory_evictable_bytes", "") > 12e6);

    cluster.order(&["cache", "remove", "--prefix", "page:"]);
    assert_eq!(cluster.ctl(&["cache", "remove", "--prefix", "page:"]).status.code(), Some(1));
    assert!(
        write(redis, "page:new", 8, 100_000)
            .iter()
            .any(|error| error.starts_with("-OOM") && error.contains("no memory for more data"))
    );
}

#[test]
#[ignore = "tests/run redis"]
fn a_held_lock_outlasts_the_cache_that_covers_it() {
    let store = Store::start_with(1, &["--memory-limit", "16MiB"], |_| {});
    let redis = &mut store.raw(0);
    assert_eq!(redis.ask(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]), "+OK");
    let client = BlockingClient::connect(store.cluster.client().timeout(TIMEOUT)).unwrap();
    let options = LockOptions::new().label("migration").ttl(Duration::from_secs(3600)).no_wait();
    let _held = client.lock("lock", options.clone()).unwrap();
    assert_eq!(write(redis, "page:", 48, 100_000), [""; 0]);
    assert_old_pages_evicted(redis);
    assert_matches!(client.lock("lock", options), Err(ClientError::LockHeld { .. }));
}

#[test]
#[ignore = "tests/run redis"]
fn no_write_fails_after_the_leader_of_a_full_cache_is_killed() {
    let mut store = Store::start(&["--memory-limit", "16MiB"]);
    store.cluster.order(&["cache", "add", "--prefix", "{a}"]);
    store.lead("{a}", "n1");
    let redis = &mut store.raw(1);
    assert_eq!(write(redis, "{a}", 20, 100_000), [""; 0]);
    store.cluster.kill("n1");
    for tag in ["{b}", "{c}", "{d}", "{a}new"] {
        assert_eq!(write(redis, tag, 3, 100_000), [""; 0], "{tag}");
    }
}

#[test]
#[ignore = "tests/run e2e: needs the right to create cgroups"]
fn a_cache_takes_ten_times_its_limit_in_a_small_cgroup() {
    let cgroup = Cgroup::with_memory(None, 101, 256 << 20).unwrap();
    let store = Store::launch(1, &["--partitions", "auto", "--memory-ceiling", "auto"], |cluster| {
        cluster.wrap("n1", &Vec::from_iter(cgroup.wrapper().iter().map(String::as_str)));
    });
    store.cluster.order(&["cache", "add", "--db", "0"]);
    let redis = &mut store.raw(0);
    for (prefix, mib, largest) in
        [("large", 500, 1_000_000), ("small", 130, 10_000), ("again", 500, 1_000_000)]
    {
        assert_eq!(write(redis, prefix, mib, largest), [""; 0], "{prefix}");
    }
    assert_eq!(cgroup.kills(), 0);
}
