//! No fault on either side ends with status 0 and a difference, or overwrites an application's write.

use super::*;

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_gap_in_the_feed_starts_a_new_pass() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    for (fault, reason) in [
        ("CLIENT KILL TYPE pubsub; SET text missed; DEL list3", "lost the changes"),
        ("SWAPDB 0 1", "swapped"),
        ("SWAPDB 0 2; CONFIG RESETSTAT", "reset its statistics"),
        ("FLUSHDB", "flushed"),
    ] {
        // Once while the follower is waiting, and once together with the cue.
        for is_late in [false, true] {
            redis.run("FLUSHALL; SET text v; SELECT 1; SET one v; SELECT 0");
            redis.fill(3);
            let follower = Follower::start(&cluster, &format!("{} --mirror --yes", redis.address));
            follower.unnoticed(|| {
                redis.run(fault);
                if is_late {
                    follower.0.signal(Signal::USR1);
                }
            });
            let said = follower.until("comparing all keys again");
            assert!(said.contains(reason), "{fault}: {said}");
            follower.finish(0);
            redis.assert_copied_to(&mut ours);
        }
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_remaining_writer_fails_the_import_but_expiry_does_not() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.run("XADD jobs 1-1 f v; XGROUP CREATE jobs g 0; XREADGROUP GROUP g c STREAMS jobs >");
    let mut writer = redis.connect();
    for (line, key) in [
        ("INCR counter", "counter"),
        ("SET same value", "same"),
        ("EVAL redis.call('set','brief',1)redis.call('del','brief') 0", "brief"),
        ("XCLAIM jobs g c 0 1-1", "jobs"),
    ] {
        let follower = Follower::start(&cluster, &format!("{} --mirror", redis.address));
        let report = while_writing(|| call(&mut writer, line), || follower.finish(1));
        assert_eq!(problems(&report), json!({ "changed": 1 }), "{line}");
        assert!(report["problems"][0]["examples"][0]["key"].to_string().contains(key), "{report}");
    }
    let follower = Follower::start(&cluster, &format!("{} --mirror", redis.address));
    let expiring = "for i = 1, 3000 do redis.call('set', i, i, 'px', i * 3) end";
    redis::cmd("EVAL").arg((expiring, 0)).exec(&mut redis.connection).unwrap();
    follower.finish(0);
}

#[test]
#[ignore = "tests/run e2e: needs Redis 6.2"]
fn expiry_in_one_database_does_not_blame_an_endless_key_of_that_name_in_another() {
    let cluster = cluster();
    let mut redis = Redis::start_program(std::env::var_os("HAYSTACK_REDIS_6").expect("Redis 6.2"), &[]);
    // No copy can have such a time to live, and this server tells no dates.
    redis.run("SELECT 1; SET k v PX 9007199254740993; SELECT 0");
    let follower = Follower::start(&cluster, &redis.address);
    redis.run("SET k v PX 500");
    follower.finish(0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn expiry_in_one_database_does_not_blame_an_evicted_key_of_that_name_in_another() {
    let (cluster, _) = caches::small_cache(&[]);
    let mut redis = Redis::start(&[]);
    caches::write_pages(&mut redis.connection, "page", 300);
    redis.run("SELECT 1; SET other v; SELECT 0");
    let follower = Follower::start(&cluster, &redis.address);
    let namesakes = "local names = redis.call('keys', '*') redis.call('select', 1) \
        for at, name in ipairs(names) do redis.call('set', name, 1, 'px', 500 + at * 4) end";
    redis::cmd("EVAL").arg((namesakes, 0)).exec(&mut redis.connection).unwrap();
    follower.finish(0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_remaining_writer_of_new_keys_is_not_mistaken_for_eviction() {
    for database in ["", "/0"] {
        let (cluster, _) = caches::small_cache(&[]);
        let mut redis = Redis::start(&[]);
        caches::write_pages(&mut redis.connection, "page", 300);
        redis.run("SELECT 1; SET other v; SELECT 0");
        let follower = Follower::start(&cluster, &format!("{}{database}", redis.address));
        let mut writer = redis.connect();
        let mut count = 0;
        let write = || {
            count += 1;
            call(&mut writer, &format!("SET new{count} v"))
        };
        let report = while_writing(write, || follower.finish(1));
        assert!(problems(&report)["changed"].is_u64(), "{report}");
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_write_to_the_cluster_stops_the_follower_and_is_kept() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    for (line, read, kept) in [
        ("SET counter live", "GET counter", Some("live")),
        ("SET new live", "GET new", Some("live")),
        ("LPOP queue", "LINDEX queue 0", None),
        ("FLUSHDB", "GET counter", None),
    ] {
        redis.run("FLUSHALL; RPUSH queue job; SET counter 0");
        let follower = Follower::start(&cluster, &format!("{} --mirror", redis.address));
        let mut writer = redis.connect();
        let write = || ["INCR counter", "LSET queue 0 job"].iter().for_each(|line| call(&mut writer, line));
        let report = while_writing(write, || {
            call::<()>(&mut ours, line);
            follower.end(1)
        });
        assert!(message(&report).contains("another client"), "{report}");
        assert_eq!(call::<Option<String>>(&mut ours, read).as_deref(), kept, "{line}");
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_restarted_source_is_followed_unless_it_has_lost_its_keys() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    redis.run("DEBUG POPULATE 200");
    let follower = Follower::start(&cluster, &redis.address);
    follower.unnoticed(|| {
        redis.run("SAVE; SET unsaved v");
        redis.restart();
        redis.run("SET missed v");
    });
    until_reply(&mut ours, "GET missed", Some("v"));
    follower.until("ready:");
    redis.assert_copied_to(&mut ours);
    std::fs::remove_file(redis.dir.path().join("dump.rdb")).unwrap();
    redis.restart();
    assert!(message(&follower.end(1)).contains("before its restart"));
    redis.run("SET first v");
    fails(&cluster, &format!("import --follow --mirror redis://{}", redis.address), 2, "would delete most");
    assert_eq!(call::<u64>(&mut ours, "DBSIZE"), 206);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_source_that_has_become_a_replica_is_not_followed() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    let mut replica = redis.replica();
    let follower = Follower::start(&cluster, &redis.address);
    follower.unnoticed(|| {
        redis.until_info("state=online");
        redis.run("FAILOVER");
        replica.until_info("role:master");
        redis.until_info("master_link_status:up");
        follower.0.signal(Signal::USR1);
    });
    assert!(message(&follower.end(4)).contains("name the primary"));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_failover_and_a_split_of_the_cluster_lose_no_change() {
    let port = ports::address();
    let mut cluster = Cluster::unstarted(3, &["--partitions=2"]);
    cluster.add_flags("n1", &["--resp", &port]);
    cluster.start_all();
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    let follower = Follower::start(&cluster, &redis.address);
    let mut writer = redis.connect();
    let mut number = 0;
    let write = || {
        number += 1;
        call(&mut writer, &format!("SET k{} {number}", number % 200))
    };
    while_writing(write, || {
        cluster.order(&["split", "1"]);
        cluster.order(&["transfer-leader", "2", "n3"]);
        cluster.kill("n3");
    });
    follower.finish(0);
    redis
        .assert_copied_to(&mut round_trip::connect(&redis::Client::open(format!("redis://{port}")).unwrap()));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_promoted_replica_is_noticed_before_the_old_primary_knows() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.run("SET a 1");
    let mut replica = redis.replica();
    poll("the replica", || (call::<u64>(&mut redis.connection, "WAIT 1 1000") == 1).then_some(()));
    let follower = Follower::start(&cluster, &redis.address);
    replica.run("REPLICAOF NO ONE; SET a 2");
    redis.until_info("connected_slaves:0");
    assert!(message(&follower.finish(1)).contains("has become a primary"));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn expiry_elsewhere_hides_no_writer_and_pfcount_is_no_write() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.run("PFADD q:seen a b");
    let mut writer = redis.connect();
    let follow = || Follower::start(&cluster, &format!("{} --mirror --prefix q:", redis.address));
    let follower = follow();
    follower.0.signal(Signal::USR1);
    follower.until("finishing");
    while_writing(|| call(&mut writer, "PFCOUNT q:seen"), || follower.end(0));

    let script = "redis.call('lpush', 'q:jobs', 1) redis.call('rpop', 'q:jobs')
        for i = 1, 20 do redis.call('set', 'other' .. i, 1, 'pxat', 1) redis.call('get', 'other' .. i) end";
    let follower = follow();
    let write = || redis::cmd("EVAL").arg((script, 0)).exec(&mut writer).unwrap();
    assert_eq!(problems(&while_writing(write, || follower.finish(1))), json!({ "changed": 1 }));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_write_to_the_cluster_is_kept_although_a_full_cache_has_dropped_its_change() {
    let (cluster, mut ours) = caches::small_cache(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("SELECT 1; SET k old");
    let follower = Follower::start(&cluster, &format!("{}/1", redis.address));
    follower.unnoticed(|| {
        call::<()>(&mut ours, "SELECT 1");
        // A full cache keeps less history than this one change takes.
        call::<()>(&mut ours, &format!("SET k {}", "x".repeat(100_000)));
        call::<()>(&mut ours, "SELECT 0");
        caches::write_pages(&mut ours, "page", 300);
        redis.run("SET k new");
    });
    let report = follower.end(1);
    assert!(message(&report).contains("another client"), "{report}");
    assert_eq!(ok(&cluster, "get k --db 1").len(), 100_000);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_source_that_keeps_flushing_ends_the_import() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    let mut other = redis.connect();
    call::<()>(&mut other, "SELECT 1");
    let follower = Follower::start(&cluster, &format!("{}/0", redis.address));
    let report = while_writing(|| call(&mut other, "FLUSHDB"), || follower.finish(1));
    assert!(message(&report).contains("times in a row"), "{report}");
}
