//! Which error a failed command gets, when it arrives, and what it says of the command's effect
//! (docs/reference/redis.md#failures).

use std::net::{Ipv4Addr, SocketAddr};

use haystack_resp::Port;

use super::*;
use crate::scenario::{MILLIS, SECONDS};

/// A gateway checks some deadlines only this often.
const DEADLINE_GRID: u64 = 50 * MILLIS;

/// A cluster without replication, and a key that only daemon 1 has. Daemon 0 keeps serving while that daemon is paused.
fn unreplicated() -> (Store, &'static str) {
    let store = Settings { replicas: 1, ..Settings::default() }.start();
    let key = TAGS.into_iter().find(|tag| store.leader(tag) == Some(1)).unwrap();
    // Without a session, no write would be sent during the pause.
    check(&mut store.raw(0), &format!("SET {key} 0"), "+OK");
    (store, key)
}

/// A connection to daemon 0 that has sent this name, unless it is empty.
fn client_of(store: &Store, library: &str) -> Raw {
    let mut redis = store.raw(0);
    if !library.is_empty() {
        check(&mut redis, &format!("CLIENT SETINFO LIB-NAME {library}"), "+OK");
    }
    redis
}

#[test]
#[ignore = "tests/run long"]
fn each_library_gets_its_error_shortly_before_its_own_timeout() {
    let limits_ms = [
        ("redis-rb", 850),
        ("redis-client", 850),
        ("redis-client(sidekiq_v8)", 2700),
        ("jedis", 1700),
        ("go-redis", 2700),
        ("redis-py", 2700),
        ("never-seen", 2700),
        ("", 2700),
    ];
    let commands = ["GET @", "INCR @", "HINCRBY @ n 1", "MSET @ 1 {a}@ 1 {b}@ 1", "EVAL return 1 @"];
    let (store, tag) = unreplicated();
    store.set_paused(1, true);
    store.concurrently(limits_ms.len() * commands.len(), async |client| {
        let (library, limit_ms) = limits_ms[client / commands.len()];
        let command = commands[client % commands.len()].replace('@', &format!("{tag}{client}"));
        let mut redis = client_of(&store, library);
        let start = store.now();
        let reply = call(&mut redis, &Vec::from_iter(command.split(' '))).await;
        let waited = store.now() - start;
        let limit = limit_ms * MILLIS;
        assert!(
            reply.line.starts_with('-') && (limit / 2..limit + DEADLINE_GRID).contains(&waited),
            "{library}, {command}: {reply} after {waited} ns"
        );
    });
}

#[test]
fn a_large_write_that_makes_no_progress_fails() {
    let (store, key) = unreplicated();
    let mut redis = store.raw(0);
    store.set_paused(1, true);
    let start = store.now();
    let reply = redis.ask(&["SET", key, &"x".repeat(5 << 20)]);
    let waited = store.now() - start;
    assert!(reply.contains("had no effect") && waited < 10 * SECONDS, "{reply} after {waited} ns");
    store.set_paused(1, false);
    store.pass(3 * SECONDS);
    check(&mut redis, &format!("STRLEN {key}"), ":1");
}

#[test]
fn only_redis_py_gets_loading_and_a_close_and_only_outside_a_pipeline() {
    let (store, key) = unreplicated();
    store.set_paused(1, true);
    for (library, commands, code) in [
        ("redis-py", "GET @", "-LOADING TRYAGAIN"),
        ("redis-py", "MULTI; GET @; EXEC", "-LOADING TRYAGAIN"),
        ("redis-py", "GET @; GET @", "-NOTAPPLIED"),
        ("jedis", "GET @", "-TRYAGAIN"),
    ] {
        let mut redis = client_of(&store, library);
        let reply = ask(&mut redis, &commands.replace('@', key));
        assert!(reply.starts_with(code), "{library}, {commands}: {reply}");
        redis.send(&encode(&["PING"]));
        assert_eq!(redis.next().is_none(), code.contains("LOADING"), "{library}, {commands}");
    }
}

#[test]
fn the_cluster_port_answers_clusterdown_to_a_client_that_may_be_phpredis() {
    let (store, key) = unreplicated();
    store.set_paused(1, true);
    let [local, remote] = [6380, 60_000].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let id = store.with_gateway(0, |driver| {
        let gateway = driver.threads.gateway(0);
        let id = gateway.handle_connect(Port::Cluster, local, remote).unwrap();
        gateway.handle_input(id, &encode(&["GET", key]));
        id
    });
    let reply = store.poll("the reply", || {
        let output = store.with_gateway(0, |driver| driver.threads.gateway(0).output(id).to_vec());
        String::from_utf8(output).ok().filter(|text| !text.is_empty())
    });
    assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
}

#[test]
fn a_watched_transaction_gets_execabort_where_another_gets_tryagain() {
    let (store, key) = unreplicated();
    let [mut watching, mut plain] = [(); 2].map(|()| client_of(&store, "jedis"));
    check(&mut watching, &format!("WATCH {key}"), "+OK");
    store.set_paused(1, true);
    for (redis, code) in [(&mut watching, "-EXECABORT"), (&mut plain, "-TRYAGAIN")] {
        let reply = ask(redis, &format!("MULTI; GET {key}; GET {key}; EXEC"));
        assert!(reply.starts_with(code), "{reply}");
        check(redis, "PING", "+PONG");
    }
}

#[test]
fn an_uncertain_pipelined_transaction_closes_the_connection_only_if_phpredis_has_named_itself() {
    let (store, key) = unreplicated();
    let mut clients = ["phpredis", ""].map(|library| client_of(&store, library));
    store.set_paused(1, true);
    for (number, redis) in clients.iter_mut().enumerate() {
        send(redis, &format!("MULTI; SET {key}{number} 1; EXEC"));
        assert_eq!([read(redis), read(redis)], ["+OK", "+QUEUED"]);
    }
    let [named, unnamed] = clients.map(|mut redis| redis.next().map(|reply| reply.line));
    assert_eq!(named, None);
    assert!(unnamed.as_ref().is_some_and(|reply| reply.starts_with("-UNCERTAIN")), "{unnamed:?}");
}

#[test]
fn the_rest_of_a_pipeline_fails_without_effect_although_the_cluster_returns_at_once() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    store.lead("first", 0);
    // This library's deadline comes long before the daemon withdraws.
    let redis = &mut client_of(&store, "redis-rb");
    check(redis, "INCR first", ":1");
    (1..3).for_each(|daemon| store.set_paused(daemon, true));
    send(redis, "INCR first; DBSIZE; INCR later");
    assert!(read(redis).starts_with("-UNCERTAIN"));
    (1..3).for_each(|daemon| store.set_paused(daemon, false));
    let rest = [read(redis), read(redis)];
    assert!(rest.iter().all(|reply| reply.starts_with("-NOTAPPLIED")), "{rest:?}");
    store.pass(2 * SECONDS);
    check(redis, "EXISTS later", ":0");
}

#[test]
fn a_disconnect_drops_the_queued_commands_only_after_a_wait_of_400_ms() {
    for (wait_ms, expected) in [(350, ":1"), (450, ":0")] {
        let (store, key) = unreplicated();
        let mut redis = store.raw(0);
        store.set_paused(1, true);
        // The count waits for every partition, and the write for the count.
        send(&mut redis, &format!("DBSIZE; SET {key}queued 1"));
        store.pass(wait_ms * MILLIS);
        redis.0.get_ref().shutdown();
        store.pass(10 * MILLIS);
        store.set_paused(1, false);
        store.pass(2 * SECONDS);
        check(&mut store.raw(0), &format!("EXISTS {key}queued"), expected);
    }
}

/// Writes that delete `{a}kept` or create `{b}new` before they add a value that does not fit.
fn check_oom_has_no_effect(redis: &mut Raw) {
    let script = "redis.call('del',KEYS[1])redis.call('set',KEYS[2],ARGV[1])";
    // The longer value takes a large commit.
    for value in [100_000, 3 << 20].map(|len| "x".repeat(len)) {
        for commands in [
            format!("MSET {{b}}new 1 {{c}}long {value}"),
            format!("MULTI; DEL {{a}}kept; SET {{a}}long {value}; EXEC"),
            format!("MULTI; DEL {{a}}kept; INCR {{b}}new; RPUSH {{c}}long {value}; EXEC"),
            format!("EVAL {script} 2 {{a}}kept {{c}}long {value}"),
        ] {
            let reply = run(redis, &commands);
            assert!(reply.line.starts_with("-OOM"), "{commands:.80} with {} bytes: {reply}", value.len());
            assert_eq!(redis.pipeline("EXISTS {a}kept; EXISTS {b}new {a}long {c}long"), ":1; :0");
        }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn oom_for_memory_leaves_no_part_of_a_write() {
    let store = Settings::single(4).small().start();
    let redis = &mut store.raw(0);
    check(redis, "SET {a}kept 1", "+OK");
    fill(redis, 0);
    check_oom_has_no_effect(redis);
    check(redis, "DEL {a}kept", ":1");
}

#[test]
#[ignore = "tests/run simulations"]
fn oom_for_disk_space_leaves_no_part_of_a_write_and_deletes_work_while_the_log_has_room() {
    let store = Settings { is_durable: true, ..Settings::single(4) }.start();
    let redis = &mut store.raw(0);
    check(redis, "SET {a}kept 1", "+OK");
    store.pass(SECONDS);
    store.with_cluster(|sim| {
        let files = &mut sim.world.disks[0].files;
        files.capacity = files.used_bytes() + (1 << 20);
    });
    // A node measures its free space once a second.
    store.pass(2 * SECONDS);
    check_oom_has_no_effect(redis);
    check(redis, "DEL {a}kept", ":1");
}
