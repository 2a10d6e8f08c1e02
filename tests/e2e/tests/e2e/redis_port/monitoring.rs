//! `INFO`, `CLIENT` and `MEMORY USAGE` report what has happened on all threads of a daemon.

use haystack_e2e::poll;

use super::Store;
use super::raw::Raw;

fn start() -> (Store, [Raw; 2]) {
    // Only memory mode counts changes since the last save.
    let store = Store::start(&["--resp-threads", "2", "--durable=false"]);
    let clients = [(); 2].map(|()| store.raw(0));
    (store, clients)
}

/// Returns `INFO all` once every partition has answered it in time.
fn fresh_info(redis: &mut Raw) -> String {
    poll("fresh counts", || {
        Some(redis.pipeline("INFO all")).filter(|info| field(info, "haystack_keyspace_stale_slots") == "0")
    })
}

fn field<'a>(info: &'a str, name: &str) -> &'a str {
    info.split(r"\r\n").find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or("absent")
}

#[test]
fn info_counts_commands_lookups_errors_and_keys() {
    let (_store, [mut worker, mut observer]) = start();
    for commands in [
        "SET a 1; SET b 1 EX 1000; SET short 1 PX 1",
        "GET a",
        "GET x",
        "GET a; GET b; GET x",
        "MGET a x",
        "GET",
        "SELECT 3; HSET h f v; HGET h f; INCR h",
        "MULTI; INCR n; INCR h; EXEC; MULTI; INCR n; DISCARD",
    ] {
        worker.pipeline(commands);
    }
    poll("an expired key", || (field(&observer.pipeline("INFO stats"), "expired_keys") == "1").then_some(()));
    let info = fresh_info(&mut observer);
    for (name, start, end) in [
        ("db0", "keys=2,expires=1,avg_ttl=9", ""),
        ("db1", "absent", ""),
        ("db3", "keys=2,expires=0,avg_ttl=0", ""),
        ("cmdstat_get", "calls=5,", "rejected_calls=1,failed_calls=0"),
        ("cmdstat_incr", "calls=3,", "rejected_calls=0,failed_calls=2"),
        ("errorstat_WRONGTYPE", "count=2", ""),
    ] {
        assert!(field(&info, name).starts_with(start) && field(&info, name).ends_with(end), "{name}: {info}");
    }
    let counters = ["keyspace_hits", "keyspace_misses", "total_error_replies", "rdb_changes_since_last_save"];
    assert_eq!(counters.map(|name| field(&info, name)), ["5", "3", "3", "5"]);
    assert!(!field(&info, "cmdstat_get").contains("usec=0,"), "{info}");

    let share = field(&info, "used_memory_peak_perc").strip_suffix('%').unwrap().parse().unwrap();
    assert!((1.0..=100.0).contains(&share), "{info}");

    assert_eq!(observer.pipeline("CONFIG RESETSTAT"), "+OK");
    let info = observer.pipeline("INFO all");
    let counters = ["keyspace_hits", "cmdstat_get", "total_net_input_bytes"];
    assert_eq!(counters.map(|name| field(&info, name)), ["0", "absent", "10"]);
}

#[test]
fn client_list_and_kill_reach_the_connections_of_other_threads() {
    let (_store, [mut worker, mut observer]) = start();
    let id = worker.pipeline("CLIENT ID").replace(':', "");
    worker.pipeline("CLIENT SETNAME worker; SELECT 7; MULTI; GET a");
    let line = observer.pipeline(&format!("CLIENT LIST ID {id}"));
    for expected in [" name=worker ", " flags=x ", " db=7 ", " multi=1 ", " cmd=get "] {
        assert!(line.contains(expected), "{line}");
    }
    assert_eq!(observer.pipeline("CLIENT LIST").matches("laddr=").count(), 2);
    assert_eq!(observer.pipeline("CLIENT KILL TYPE normal"), ":1");
    assert!(worker.next().is_none());
    assert_eq!(observer.pipeline("CLIENT KILL USER default SKIPME no"), ":1");
    assert!(observer.next().is_none());
}

#[test]
fn memory_usage_agrees_with_the_memory_that_the_replicas_count() {
    let (_store, [mut redis, _]) = start();
    let pairs: String = (0..2000).map(|n| format!(" {n} member-{n}")).collect();
    assert_eq!(
        redis.pipeline(&format!("ZADD z{pairs}; HSET h{pairs}; SETRANGE s 99999 x")),
        ":2000; :2000; :100000"
    );
    let usages = ["z", "h", "s"].map(|key| redis.ask(&["MEMORY", "USAGE", key])[1..].parse::<u64>().unwrap());
    let sum: u64 = usages.iter().sum();
    poll(&format!("the replicas to count about {sum} bytes"), || {
        let stored: u64 = field(&redis.pipeline("INFO memory"), "used_memory_dataset").parse().unwrap();
        (stored.abs_diff(sum) < sum / 10).then_some(())
    });
}
