//! Tools on keys that can be evicted.

use haystack_e2e::metrics;

use super::*;

pub(super) fn small_cache(flags: &[&str]) -> (Cluster, redis::Connection) {
    let (cluster, ours) = with_redis_port(&[&["--memory-limit", "16MiB"], flags].concat());
    ok(&cluster, "cache add --db 0");
    (cluster, ours)
}

/// Writes keys of 100 kB each.
pub(super) fn write_pages(connection: &mut redis::Connection, prefix: &str, count: usize) {
    let value = "x".repeat(100_000);
    (0..count).for_each(|n| call(connection, &format!("SET {prefix}{n} {value}")));
}

/// A proxy that runs `action` once, before the first command with this name.
fn before(redis: &Redis, command: &'static str, action: impl FnOnce() + Send + 'static) -> String {
    let mut action = Some(action);
    proxy(&redis.address, move |words| {
        if let Some(action) = action.take_if(|_| words[0] == command) {
            action();
        }
        None
    })
}

/// Like [`before`], with command lines for Redis as the action.
pub(super) fn interfere(redis: &Redis, command: &'static str, lines: String) -> String {
    let mut other =
        redis::Client::open(format!("redis://{}", redis.address)).unwrap().get_connection().unwrap();
    before(redis, command, move || lines.split("; ").for_each(|line| call(&mut other, line)))
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn no_tool_counts_as_a_use_on_either_side() {
    let address = ports::address();
    let (cluster, mut ours) = small_cache(&["--metrics", &address]);
    let mut redis = Redis::start(&["--maxmemory-policy", "allkeys-lfu", "--lfu-decay-time", "0"]);
    redis.run("SET text v EX 900");
    [3, 4096].into_iter().for_each(|elements| redis.fill(elements));
    let frequency: u64 = call(&mut redis.connection, "OBJECT FREQ text");
    import(&cluster, &redis.address, 0);
    let uses = || {
        let page = metrics::get(&address, "/metrics").1;
        let lines = page.lines().filter(|line| !line.starts_with('#') && line.contains("cache_uses"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    poll("the leaders to note reads", || {
        let before = uses();
        call::<()>(&mut ours, "MGET text hash3 hash4096");
        (uses() == before + 3).then_some(())
    });
    let before = uses();
    let file = redis.dir.path().join("backup").display().to_string();
    for line in
        ["dump", "list", "top", "ttl text", &format!("backup {file}"), &format!("restore {file} --prefix h")]
    {
        ok(&cluster, line);
    }
    import(&cluster, &redis.address, 0);
    export(&cluster, &redis.address, 0);
    assert_eq!(uses(), before);
    // Redis has the mode since version 7.2.
    if redis::cmd("CLIENT").arg(&["NO-TOUCH", "ON"]).exec(&mut redis.connection).is_ok() {
        assert_eq!(call::<u64>(&mut redis.connection, "OBJECT FREQ text"), frequency);
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn the_clusters_evictions_fail_neither_an_import_nor_an_export() {
    let (cluster, mut ours) = small_cache(&[]);
    let mut redis = Redis::start(&[]);
    write_pages(&mut redis.connection, "page", 250);
    let report = import(&cluster, &format!("{} --mirror", redis.address), 0);
    assert!(report["copied"] == 250 && report["evicted"].as_u64().unwrap() > 50, "{report}");

    redis.run("FLUSHALL");
    call::<()>(&mut ours, "SELECT 1");
    let address = before(&redis, "GETRANGE", move || write_pages(&mut ours, "protected", 80));
    let report = export(&cluster, &format!("{address}/0 --mirror"), 0);
    assert!(report["evicted"].as_u64().unwrap() > 20, "{report}");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_key_that_redis_lacks_is_taken_as_evicted_only_if_it_has_evicted_such_keys() {
    const EVICT: &str = "CONFIG SET maxmemory 1; PING; CONFIG SET maxmemory 0";
    let cluster = cluster();
    let interfering = |policy: &str, lines: String| {
        let mut redis = Redis::start(&["--maxmemory-policy", policy, "--maxmemory-eviction-tenacity", "100"]);
        redis.run("SET timed v EX 900; SET permanent v");
        // The verification begins with this command.
        (interfere(&redis, "GETRANGE", lines), redis)
    };
    for (policy, lines, evicted, status) in [
        ("allkeys-lru", EVICT.to_owned(), 2, 0),
        ("allkeys-lru", "DEL permanent".to_owned(), 0, 1),
        ("volatile-lru", format!("DEL permanent; {EVICT}"), 1, 1),
    ] {
        let (address, _redis) = interfering(policy, lines);
        assert_eq!(
            import(&cluster, &format!("{address} --overwrite"), status)["evicted"],
            evicted,
            "{policy}"
        );
    }
    // No rule of the cluster lets these keys be lost.
    let (address, _redis) = interfering("allkeys-lru", EVICT.to_owned());
    assert_eq!(problems(&export(&cluster, &format!("{address} --overwrite"), 1)), json!({ "changed": 2 }));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_stream_that_vanishes_before_it_is_measured_is_left_out() {
    let mut redis = Redis::start(&[]);
    redis.run("XADD stream * f v");
    let address = interfere(&redis, "XINFO", "DEL stream".to_owned());
    assert_eq!(counts(&import(&cluster(), &address, 0)), [0; 3]);
}

#[test]
fn the_keys_of_verify_cannot_be_evicted() {
    let (cluster, mut ours) = small_cache(&[]);
    let _verify = spawn(command(&cluster, "verify --rate=100 --duration=1h").stderr(Stdio::null()));
    poll("a key in each partition", || (call::<u64>(&mut ours, "DBSIZE") == 4).then_some(()));
    write_pages(&mut ours, "page", 1);
    let caches = cluster.poll_json(&["cache", "list"], |it| it["rules"][0]["bytes"].as_u64() > Some(100_000));
    assert_eq!(caches["rules"][0]["keys"], 1);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn the_watch_history_of_a_followed_import_does_not_fill_the_node() {
    let (cluster, _) = with_redis_port(&["--memory-limit", "16MiB"]);
    let mut redis = Redis::start(&[]);
    // This is 60 % of the limit.
    redis.run("DEBUG POPULATE 1000 page 10000; QUIT");
    let follower = spawn(&mut command(&cluster, &format!("import --follow redis://{}", redis.address)));
    follower.logs_until("ready:");
    follower.signal(rustix::process::Signal::USR1);
    follower.expect_exit(0);
    let said = ok(&cluster, "status");
    assert!(!said.contains("memory is full") && !said.contains("approaching"), "{said}");
}
