//! Commands that share a commit behave as if each had run alone.

use std::thread;
use std::time::Duration;

use haystack_client::{BlockingClient, EventKind};
use haystack_e2e::{Cluster, poll};

use super::raw::Raw;
use super::{Store, TAGS, reserve_address};

const PATIENCE: Duration = Duration::from_secs(60);

/// Sends inline commands in one write, and returns their replies.
fn pipeline(redis: &mut Raw, commands: &str) -> Vec<String> {
    redis.send(format!("{commands}\n").as_bytes());
    commands.lines().map(|_| redis.next().unwrap().to_string()).collect()
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn a_watcher_gets_one_event_with_its_own_version_per_write() {
    let store = Store::start(&[]);
    let mut watch =
        BlockingClient::connect(store.cluster.client().timeout(PATIENCE)).unwrap().watch("k").unwrap();
    let unwatched = TAGS.map(|tag| format!("INCR {tag}\n")).concat().repeat(5);
    let script = "EVAL \"return redis.call('incr', KEYS[1])\" 1 k";
    pipeline(&mut store.raw(0), &format!("SET k 1\nSET k 2\n{unwatched}{script}\n{script}\nDEL k"));
    thread::scope(|scope| {
        for mut redis in (0..8).map(|client| store.raw(client % 2)) {
            scope.spawn(move || (0..20).for_each(|_| drop(redis.ask(&["APPEND", "k", "x"]))));
        }
    });
    let put = |value: String| EventKind::Put(value.into());
    let pipelined = (1..=4).map(|number| put(number.to_string())).chain([EventKind::Deleted]);
    let mut previous = None;
    for expected in pipelined.chain((1..=160).map(|len| put("x".repeat(len)))) {
        let event = watch.next_timeout(PATIENCE).unwrap().unwrap();
        assert_eq!(event.kind, expected);
        assert!(previous.replace(event.version) < Some(event.version));
    }
}

#[test]
fn exec_aborts_if_an_absent_watched_key_was_set_and_deleted() {
    let store = Store::start(&[]);
    let mut watcher = store.raw(0);
    let mut writer = store.raw(1);
    let script = "EVAL \"redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1])\" 1 k";
    for writes in ["SET k 1\nDEL k", "APPEND k 1\nDEL k", "MULTI\nMSET a 1 b 1 k 1\nDEL k\nEXEC", script] {
        assert_eq!(watcher.ask(&["WATCH", "k"]), "+OK");
        pipeline(&mut writer, writes);
        assert_eq!(pipeline(&mut watcher, "MULTI\nSET other 1\nEXEC")[2], "*-1", "{writes}");
    }
}

#[test]
fn pipelined_writes_of_a_key_have_increasing_fencing_tokens() {
    let store = Store::start(&[]);
    let replies = pipeline(&mut store.raw(0), "SET k a NX\nHAYSTACK.TOKEN k a\nSET k b\nHAYSTACK.TOKEN k b");
    let token = |at: usize| replies[at][1..].parse::<u64>().expect(&replies[at]);
    assert!(token(1) < token(3));
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn writes_that_involve_a_lost_partition_leave_healthy_keys_usable() {
    let mut cluster = Cluster::for_redis(2, &["--partitions", "8", "--replicas", "1"]);
    let port = reserve_address();
    cluster.add_flags("n1", &["--resp", &port.to_string()]);
    cluster.start_all();
    let mut places: Vec<_> = haystack_e2e::operations::spread_keys("k", 8)
        .iter()
        .map(|key| cluster.ask(&["where", key]))
        .collect();
    places.sort_by_key(|place| place["slot"].as_u64());
    let keys_of = |name| {
        places.iter().filter(move |it| it["leader"]["name"] == name).map(|it| it["key"].as_str().unwrap())
    };
    // The lost key has the higher slot, so its partition would decide a transaction on both keys.
    let healthy = keys_of("n1").next().unwrap();
    let lost = keys_of("n2").next_back().unwrap();
    let mut redis = Raw::connect(port);
    poll("both keys", || (redis.ask(&["MSET", healthy, "0", lost, "0"]) == "+OK").then_some(()));
    cluster.kill("n2");
    // A commit that starts just as its partition fails may hold its keys.
    assert!(Raw::connect(port).ask(&["GET", lost]).starts_with("-TRYAGAIN"));

    redis.ask(&["CLIENT", "SETINFO", "LIB-NAME", "ioredis"]);
    let replies = pipeline(&mut redis, format!("INCR {healthy}\nINCR {lost}\n").repeat(10).trim());
    for (pair, count) in replies.chunks(2).zip(1..) {
        assert!(pair[0] == format!(":{count}") && pair[1].starts_with("-NOTAPPLIED"), "{replies:?}");
    }
    assert!(Raw::connect(port).ask(&["MSET", healthy, "7", lost, "7"]).starts_with("-TRYAGAIN"));
    assert_eq!(Raw::connect(port).ask(&["INCR", healthy]), ":11");
}

#[test]
#[ignore = "depends on deadlines: needs release binaries and an idle host"]
fn a_pipelined_script_sees_the_time_at_which_it_runs() {
    let store = Store::start(&[]);
    let time = "EVAL \"local now = redis.call('time') return now[1] * 1e6 + now[2]\" 0";
    let replies = pipeline(&mut store.raw(0), &format!("{time}\nEVAL 'while true do end' 0\n{time}"));
    assert!(replies[0].starts_with(':') && replies[0] < replies[2], "{replies:?}");
}
