//! What a follower checks before it is ready, and before it finishes.

use super::*;

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_follower_waits_for_an_idle_writer_but_not_for_replicas_sentinels_or_monitors() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    let _replica = redis.replica();
    // The test's own connection poses as a Sentinel's.
    redis.run("CLIENT SETNAME sentinel-0a1b2c3d-cmd");
    let [mut monitor, mut writer] = [(); 2].map(|()| redis.connect());
    call::<()>(&mut monitor, "MONITOR");
    call::<()>(&mut writer, "SELECT 1");
    call::<()>(&mut writer, "CLIENT SETNAME forgotten");
    let follower = Follower::spawn_strict(&cluster, &format!("{}/0", redis.address));
    let said = follower.until("ready:");
    assert!(said.contains("1 other client that") && said.contains("name=forgotten"), "{said}");
    follower.0.signal(Signal::USR1);
    assert!(follower.until("Waiting for them").contains("name=forgotten"));
    ["SELECT 0", "SET late v"].iter().for_each(|line| call(&mut writer, line));
    drop(writer);
    follower.end(0);
    assert_eq!(call::<String>(&mut ours, "GET late"), "v");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_client_that_stays_fails_the_import_unless_the_operator_consents() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.run("ACL SETUSER default -client|list -client|setname; SET k v");
    let follow = || {
        let follower = Follower::spawn_strict(&cluster, &redis.address);
        let said = follower.until("ready:");
        assert!(said.contains("1 other client that") && said.contains("+client|list"), "{said}");
        follower
    };
    assert!(message(&follow().finish(1)).contains("--ignore-clients"));
    let mut follower = follow();
    follower.0.signal(Signal::USR1);
    follower.until("Waiting for them");
    follower.0.child.stdin.as_mut().unwrap().write_all(b"yes\n").unwrap();
    follower.end(0);

    // The count alone shows that nobody is left.
    let follower = follow();
    redis.run("QUIT");
    follower.finish(0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_script_is_never_told_to_stop_its_writers_if_sentinels_would_count_as_such() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    let _replica = redis.replica();
    let mut sentinel = redis.connect();
    let mut subscription = sentinel.as_pubsub();
    subscription.subscribe("__sentinel__:hello").unwrap();
    redis.run("ACL SETUSER default -client|list; SET k v");
    let follower = Follower::spawn_strict(&cluster, &redis.address);
    assert!(message(&follower.end(1)).contains("may have Sentinels"));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_queue_that_fits_only_once_is_copied_again() {
    let (cluster, mut ours) = with_redis_port(&["--memory-limit", "8MiB"]);
    let mut redis = Redis::start(&[]);
    redis.run(&format!("RPUSH queue{}", format!(" {}", "x".repeat(10_000)).repeat(480)));
    let follower = Follower::start(&cluster, &redis.address);
    redis.run("RPUSH queue last");
    until_reply(&mut ours, "LINDEX queue -1", Some("last"));
    redis.run("RENAME queue moved");
    until_reply(&mut ours, "LINDEX moved -1", Some("last"));
    redis.run("MOVE moved 1");
    call::<()>(&mut ours, "SELECT 1");
    until_reply(&mut ours, "LINDEX moved -1", Some("last"));
    follower.unnoticed(|| redis.run("SELECT 1; RENAME moved jobs; MOVE jobs 0"));
    follower.finish(0);
    call::<()>(&mut ours, "SELECT 0");
    assert_eq!(call::<u64>(&mut ours, "LLEN jobs"), 481);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn what_the_applications_would_miss_is_told_in_time_and_the_advice_ends_the_warning() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[
        "--maxmemory",
        "100mb",
        "--maxmemory-policy",
        "volatile-ttl",
        "--notify-keyspace-events",
        "Ex",
    ]);
    let library = "#!lua name=lib\nredis.register_function('f', function() return 1 end)";
    redis::cmd("FUNCTION").arg(("LOAD", library)).exec(&mut redis.connection).unwrap();
    redis.run("FCALL f 0; HSET hash f v; SAVE");
    // This is the state in which XNACK leaves an entry.
    redis.run("XADD jobs 1-1 f v; XGROUP CREATE jobs g 1-1");
    redis::cmd("XCLAIM")
        .arg(("jobs", "g", "", 0, "1-1", "TIME", 0, "FORCE"))
        .exec(&mut redis.connection)
        .unwrap();
    let advice = ["cache add --db 0 --policy volatile-lru", "CONFIG SET notify-keyspace-events xE"];
    ok(&cluster, "cache add --prefix page:");
    let follower = Follower::spawn(&cluster, &redis.address);
    let said = follower.until("ready:");
    let expected = ["`jobs`", advice[0], advice[1]];
    assert!(expected.iter().all(|it| said.matches(it).count() == 1), "{said}");
    redis.run("LCS a b; OBJECT ENCODING hash; OBJECT IDLETIME hash");
    follower.until("lacks: OBJECT IDLETIME.");
    follower.finish(0);

    ok(&cluster, advice[0]);
    call::<()>(&mut ours, advice[1]);
    redis.run("FUNCTION FLUSH; CONFIG RESETSTAT");
    let (_, said) = run(&cluster, &format!("import --ignore-clients redis://{}", redis.address), "", 0);
    assert!(!said.contains("warning"), "{said}");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_follower_is_ready_only_once_no_job_awaits_redelivery() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    let unacked =
        json!({ "key": "{haystack.claims.abcde}0123456789abcdefq", "type": "list", "elements": ["job"] });
    run(&cluster, "load -", unacked.to_string(), 0);
    redis.run("RPUSH q a");
    let follower = Follower::spawn(&cluster, &redis.address);
    let said = follower.until("would end with status 1");
    assert!(said.contains("redeliver") && !said.contains("ready:"), "{said}");
    redis.run("DEL q");
    follower.until("ready:");
    follower.finish(0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_follower_says_when_it_is_no_longer_ready() {
    let cluster = cluster();
    let mut redis = Redis::start(&["--databases", "20"]);
    redis.run("SET k v");
    let follower = Follower::start(&cluster, &redis.address);
    redis.run("SELECT 16; SET high v");
    assert!(follower.until("databases 0 to 15").contains("no longer ready"));
    redis.run("DEL high");
    follower.until("ready:");
    follower.finish(0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_plain_import_names_the_clients_that_may_still_write() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.run("CLIENT SETNAME forgotten; SET k v");
    let (_, said) = run(&cluster, &format!("import redis://{}", redis.address), "", 0);
    assert!(
        said.contains("warning: the source has 1 other client") && said.contains("name=forgotten"),
        "{said}"
    );
    redis.run("ACL SETUSER default -client|list");
    assert_eq!(import(&cluster, &redis.address, 0)["other_clients"], 1);
    redis.run("QUIT");
    assert_eq!(import(&cluster, &redis.address, 0)["other_clients"], 0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_lost_replica_gets_the_password_only_without_a_tunnel() {
    let cluster = cluster();
    for has_tunnel in [false, true] {
        let mut redis = Redis::start(&[]);
        let mut replica = redis.replica();
        redis.run("ACL SETUSER mover on >secret ~* &* +@all");
        replica.run("ACL SETUSER mover on >secret +@all; CONFIG SET requirepass other");
        poll("the replica", || (call::<u64>(&mut redis.connection, "WAIT 1 1000") == 1).then_some(()));
        let address = if has_tunnel { tunnel(&redis.address) } else { redis.address.clone() };
        let follower = Follower::start(&cluster, &format!("mover:secret@{address}"));
        replica.run("REPLICAOF NO ONE");
        // Neither needs the cue.
        let expected = if has_tunnel { "cannot tell whether" } else { "has become a primary" };
        assert!(message(&follower.end(1)).contains(expected));
        let commands = call::<String>(&mut replica.connection, "INFO commandstats");
        assert_eq!(commands.contains("cmdstat_auth"), !has_tunnel, "{commands}");
    }
}

/// Forwards connections to `upstream`, and returns its own address.
fn tunnel(upstream: &str) -> String {
    let address = ports::address();
    let listener = TcpListener::bind(&address).unwrap();
    let upstream = upstream.to_owned();
    thread::spawn(move || {
        for client in listener.incoming().map(Result::unwrap) {
            let server = std::net::TcpStream::connect(&upstream).unwrap();
            let back = [server.try_clone().unwrap(), client.try_clone().unwrap()];
            for [mut from, mut to] in [[client, server], back] {
                to.set_nodelay(true).unwrap();
                thread::spawn(move || {
                    drop(std::io::copy(&mut from, &mut to));
                    drop(to.shutdown(std::net::Shutdown::Both));
                });
            }
        }
    });
    address
}
