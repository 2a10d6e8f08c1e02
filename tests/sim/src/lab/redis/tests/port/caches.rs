//! Databases that are caches, beside those that are not.

use std::assert_matches;

use haystack_resp::NodeStats;
use haystack_wire::message::caches::CacheRule;
use haystack_wire::message::shared::Change;

use super::*;
use crate::lab::shared::configure;
use crate::scenario::SECONDS;

const AS_CACHE: &str = "SELECT 1; CONFIG SET maxmemory-policy allkeys-lru";

fn start(settings: Settings) -> Store {
    Settings { memory_limit: Some(2 << 20), ..settings }.start()
}

/// Writes three times the limit. No write may fail.
pub(super) fn overflow(redis: &mut Raw, options: &str) {
    let value = "x".repeat(20_000);
    (0..300).for_each(|n| check(redis, &format!("SET filler{n} {value} {options}"), "+OK"));
}

fn info(redis: &mut Raw, field: &str) -> String {
    let text = run(redis, "INFO").body;
    text.split("\\r\\n").find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).expect(field).to_owned()
}

#[test]
fn the_policy_belongs_to_the_connections_database_on_every_daemon_and_survives_a_restart() {
    let store = start(Settings { is_durable: true, ..Settings::default() });
    check(&mut store.raw(0), "SELECT 2; CONFIG SET maxmemory-policy VOLATILE-LFU", "+OK");
    store.restart_all();
    let redis = &mut store.raw(1);
    assert_eq!(info(redis, "maxmemory_policy"), "noeviction");
    check(redis, "SELECT 2; CONFIG GET maxmemory-policy", "*2 $16 maxmemory-policy $12 volatile-lfu");
    assert_eq!(info(redis, "maxmemory_policy"), "volatile-lfu");
    for (policy, hint) in [("volatile-ttl", "use `volatile-lru`"), ("lru", "use `allkeys-lru`")] {
        let reply = run(redis, &format!("CONFIG SET maxmemory-policy {policy}"));
        assert!(reply.line.starts_with("-ERR") && reply.line.contains(hint), "{reply}");
    }
    check(redis, "CONFIG SET maxmemory-policy noeviction", "+OK");
    assert_eq!(info(redis, "maxmemory_policy"), "noeviction");
}

fn add_rule(store: &Store, rule: &str) {
    let CacheRule { scope, policy, .. } = rule.parse().unwrap();
    let change = Change::Cache { scope, policy: Some(policy) };
    store.until("the rule", || store.with_cluster(|sim| configure(sim, &change).unwrap()));
}

#[test]
fn the_widest_policy_of_a_database_is_reported_and_no_narrower_one_is_confirmed() {
    let store = start(Settings::single(1));
    store.set_users(&[user("admin", "read,write,admin"), user("app", "read,write")]);
    let redis = &mut store.login("admin");
    for (rule, widest) in [
        ("1:page:=allkeys-lru", "noeviction"),
        ("0:page:=volatile-lfu", "volatile-lfu"),
        ("0=volatile-lru", "volatile-lru"),
        ("0:shop:=allkeys-lru", "allkeys-lru"),
    ] {
        add_rule(&store, rule);
        assert_eq!(info(redis, "maxmemory_policy"), widest, "{rule}");
        assert!(ask(redis, "CONFIG GET maxmemory-policy").ends_with(widest), "{rule}");
    }
    let rules = || store.inspect(|world| world.record.references.directory().shared().caches());
    let before = rules();
    check(&mut store.login("app"), "CONFIG SET maxmemory-policy allkeys-lru", "+OK");
    assert_eq!(rules(), before);
    check(redis, "CONFIG SET maxmemory-policy allkeys-lru", "+OK");
    assert!(rules().covers(b"other", || false));
}

#[test]
fn used_memory_has_all_protected_data_but_only_the_caches_of_its_own_database() {
    let store = start(Settings::single(4));
    let [cache, other] = &mut [(); 2].map(|()| store.raw(0));
    let percent = |redis: &mut Raw, field| {
        store.pass(SECONDS);
        let used_bytes = store.inspect(|world| world.nodes().next().unwrap().1.used_bytes_by_database());
        store.with_gateway(0, |it| it.pool.set_node_stats(NodeStats { used_bytes, ..NodeStats::default() }));
        100 * info(redis, field).parse::<u64>().unwrap() / (2 << 20)
    };
    check(cache, "SELECT 1; CONFIG SET maxmemory-policy volatile-lru", "+OK");
    check(cache, &format!("SET protected {}", "x".repeat(512 << 10)), "+OK");
    overflow(cache, "EX 900");
    for field in ["used_memory", "used_memory_dataset", "used_memory_peak"] {
        let shares = [percent(other, field), percent(cache, field)];
        assert_matches!(shares, [25..35, 60..=100], "{field}: {shares:?}");
    }
    check(cache, "FLUSHDB", "+OK");
    assert!(percent(cache, "used_memory") < 5 && percent(cache, "used_memory_peak") >= 60);
}

#[test]
fn only_an_administrator_of_all_keys_changes_a_policy_but_anybody_may_repeat_it() {
    let store = start(Settings::single(1));
    store.set_users(&[
        user("app", "read,write"),
        user("tenant", "read,write,admin own/"),
        user("monitor", "read,admin"),
    ]);
    for name in ["app", "tenant", "monitor"] {
        let redis = &mut store.login(name);
        check(redis, "CONFIG SET maxmemory-policy noeviction", "+OK");
        let reply = run(redis, "CONFIG SET maxmemory-policy allkeys-lru");
        assert!(reply.line.starts_with("-NOPERM"), "{name}: {reply}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_cache_gives_way_to_other_databases_until_it_is_empty() {
    let store = start(Settings::default());
    let [cache, other] = &mut [0, 1].map(|daemon| store.raw(daemon));
    check(other, "RPUSH jobs a b; SET lock owner EX 900", "+OK");
    check(cache, AS_CACHE, "+OK");
    overflow(cache, "");
    check(other, "EXISTS jobs lock", ":2");
    fill(other, 0);
    check(cache, "DBSIZE", ":0");
    let evicted: u64 = store.inspect(|world| world.stores().map(|it| it.stats().keys_evicted).sum());
    assert_eq!(evicted, 3 * 300);
}

#[test]
fn a_volatile_cache_keeps_keys_without_a_time_to_live_and_a_removed_rule_keeps_all() {
    let store = start(Settings::single(4));
    let redis = &mut store.raw(0);
    check(redis, "CONFIG SET maxmemory-policy volatile-lru; SET kept 1; SET timed 1 EX 900", "+OK");
    check(redis, "SET persisted 1 EX 900; PERSIST persisted", ":1");
    overflow(redis, "EX 900");
    check(redis, "MGET kept timed persisted", "*3 $1 1 $-1 $1 1");
    check(redis, "CONFIG SET maxmemory-policy noeviction", "+OK");
    let fillers = format!("EXISTS {}", each(300, "filler#"));
    let before = run(redis, &fillers).line;
    fill(redis, 0);
    check(redis, &fillers, &before);
}

#[test]
#[ignore = "tests/run simulations"]
fn an_eviction_is_seen_by_watch_tracking_and_notifications_and_takes_whole_collections() {
    let store = start(Settings::default());
    let [redis, watcher, tracker, subscriber] = &mut [0, 1, 2, 0].map(|daemon| store.raw(daemon));
    check(redis, &format!("{AS_CACHE}; CONFIG SET notify-keyspace-events Kex"), "+OK");
    check(redis, &format!("SET page 1; HSET hash {}", each(3000, "# v")), ":3000");
    check(watcher, "SELECT 1; WATCH page", "+OK");
    check(tracker, "HELLO 3; SELECT 1; CLIENT TRACKING ON; GET page", "$1 1");
    subscriber.ask(&["SUBSCRIBE", "__keyspace@1__:page"]);
    overflow(redis, "");
    check(redis, "EXISTS page hash", ":0");
    check(watcher, "MULTI; PING; EXEC", "*-1");
    assert_eq!(read(tracker), ">2 $10 invalidate *1 $4 page");
    assert_eq!(read(subscriber), "*3 $7 message $19 __keyspace@1__:page $7 evicted");
    store.until("the rows to be freed", || {
        store.inspect(|world| world.stores().all(|it| it.collections().row_count() == 0))
    });
}

#[test]
#[ignore = "tests/run simulations"]
fn reads_of_a_cache_add_no_log_entries_and_a_full_cache_comes_to_rest() {
    let store = start(Settings::default());
    let redis = &mut store.raw(0);
    check(redis, AS_CACHE, "+OK");
    overflow(redis, "");
    store.pass(5 * SECONDS);
    let work = store.work(|| {
        (0..300).for_each(|n| _ = run(redis, &format!("GET filler{n}")));
        store.pass(5 * SECONDS);
    });
    assert_eq!(work.entries, 0);
}

#[test]
fn a_write_that_can_never_fit_is_refused_and_evicts_nothing() {
    let store = start(Settings::single(4));
    let redis = &mut store.raw(0);
    check(redis, &format!("{AS_CACHE}; SET page 1"), "+OK");
    let reply = redis.call(&["SET", "huge", &"x".repeat(8 << 20)]);
    assert!(reply.line.starts_with("-OOM"), "{reply}");
    check(redis, "GET page", "$1 1");
}

#[test]
#[ignore = "tests/run simulations"]
fn values_that_are_staged_in_parts_get_their_room_from_a_cache() {
    let store = Settings::default().small().start();
    let redis = &mut store.raw(0);
    check(redis, AS_CACHE, "+OK");
    let value = "x".repeat(4 << 20);
    (0..8).for_each(|n| assert_eq!(redis.ask(&["SET", &format!("large{n}"), &value]), "+OK"));
}

#[test]
fn without_a_coordinator_a_change_of_policy_can_be_tried_again() {
    let store = Settings { withdraws: false, ..Settings::default() }.start();
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, true));
    store.pass(20 * SECONDS);
    let reply = ask(&mut store.raw(0), "CONFIG SET maxmemory-policy allkeys-lru");
    assert!(reply.contains("had no effect: there is no coordinator"), "{reply}");
}
