//! The cluster clients of redis-rs, with default options. The asynchronous one resends a whole pipeline if any of its replies
//! invites that.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread;

use haystack_e2e::{Timing, poll};
use redis::cluster::{ClusterClient, cluster_pipe};
use redis::cluster_async::ClusterConnection;
use redis::{AsyncCommands, Commands, Pipeline, RedisResult, Script, Value};
use tokio::runtime::{Builder, Runtime};

use super::raw::encode;
use super::{NAMES, Store, TAGS, reserve_address};

type Job<T> = Box<dyn FnOnce() -> T + Send>;

/// Only the first daemon has a cluster port, so that the clients stay with it.
fn start(timing: Timing, flags: &[&str]) -> (Store, SocketAddr) {
    let port = reserve_address();
    let prepare = |cluster: &mut haystack_e2e::Cluster| {
        cluster.set_timing(timing);
        cluster.add_flags("n1", &["--resp-cluster", &port.to_string()]);
    };
    (Store::start_with(3, &[flags, &["--repair-after", "10min"]].concat(), prepare), port)
}

fn client(port: SocketAddr, protocol: &str) -> ClusterClient {
    ClusterClient::new([format!("redis://{port}/?protocol={protocol}")]).unwrap()
}

/// An asynchronous connection, and the runtime that drives it.
struct Async {
    runtime: Runtime,
    redis: ClusterConnection,
}

impl Async {
    fn connect(client: &ClusterClient) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let redis = poll("a connection", || runtime.block_on(client.get_async_connection()).ok());
        Self { runtime, redis }
    }

    fn query<T: redis::FromRedisValue>(&mut self, pipeline: &Pipeline) -> RedisResult<T> {
        self.runtime.block_on(pipeline.query_async(&mut self.redis))
    }
}

/// Runs each job in a thread, while the other daemons stall for two command timeouts, or until the first one withdraws.
fn through_stall<T: Send>(store: &Store, jobs: Vec<Job<T>>) -> Vec<T> {
    let signal = |signal| NAMES[1..].iter().for_each(|name| store.cluster.signal(name, signal));
    // A leader that has just written proposes the next writes at once, and commits them after the stall.
    store.lead(TAGS[0], "n1");
    let write = ["INCR", TAGS[0]];
    let mut witness = store.raw(0);
    poll("a write", || witness.ask(&write).starts_with(':').then_some(()));
    signal("STOP");
    thread::scope(|scope| {
        let runs: Vec<_> = jobs.into_iter().map(|job| scope.spawn(job)).collect();
        for _ in 0..2 {
            witness.send(&encode(&write));
            witness.next();
        }
        signal("CONT");
        runs.into_iter().map(|run| run.join().unwrap()).collect()
    })
}

fn stored_list(store: &Store, key: &str) -> Vec<String> {
    let client = redis::Client::open(format!("redis://{}", store.ports[0])).unwrap();
    poll("a list", || client.get_connection().ok()?.lrange(key, 0, -1).ok())
}

#[test]
fn the_asynchronous_client_works_over_resp2_and_resp3() {
    let (store, port) = start(Timing::Tolerant, &[]);
    for protocol in ["resp2", "resp3"] {
        let Async { runtime, mut redis } = Async::connect(&client(port, protocol));
        let keys = TAGS.map(|tag| format!("{tag}{protocol}"));
        runtime.block_on(async {
            for key in &keys {
                let mut pipeline = redis::pipe();
                pipeline.set(key, 1).ignore().incr(key, 2);
                assert_eq!(pipeline.query_async(&mut redis).await, Ok((3,)));
                assert_eq!(pipeline.atomic().query_async(&mut redis).await, Ok((3,)));
                let script = Script::new("return redis.call('incrby', KEYS[1], ARGV[1])");
                assert_eq!(script.key(key).arg(4).invoke_async(&mut redis).await, Ok(7));
            }
            assert_eq!(redis.mget(&keys).await, Ok([7; 4]));
        });
        assert_eq!(store.connect(1).mget(&keys), Ok([7; 4]));
    }
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines"]
fn a_pipeline_applies_nothing_twice_through_a_stall_of_the_other_daemons() {
    // With this timeout, the stall ends before the daemon withdraws, so a resend would succeed.
    let (store, port) = start(Timing::Default, &["--resp-timeout", "1s"]);
    let client = client(port, "resp2");
    let mut cases = Vec::new();
    let mut jobs: Vec<Job<RedisResult<()>>> = Vec::new();
    // Each shape takes more than one commit, so that some of its commands have not started when the first ones fail.
    for (count, bytes) in [(1500, 4), (200, 1000), (8, 100_000)] {
        let keys = ["async", "sync"].map(|kind| format!("{}{kind}{count}", TAGS[0]));
        let mut pipeline = redis::pipe();
        let mut sync_pipeline = cluster_pipe();
        for element in (0..count).map(|number: usize| format!("{number:x<4}").repeat(bytes / 4)) {
            pipeline.rpush(&keys[0], &element);
            sync_pipeline.rpush(&keys[1], &element);
        }
        let mut redis = Async::connect(&client);
        jobs.push(Box::new(move || redis.query(&pipeline)));
        let mut redis = poll("a connection", || client.get_connection().ok());
        jobs.push(Box::new(move || sync_pipeline.query(&mut redis)));
        cases.extend(keys.map(|key| (key, count)));
    }
    for ((key, count), outcome) in cases.into_iter().zip(through_stall(&store, jobs)) {
        let stored = stored_list(&store, &key);
        let distinct = stored.iter().collect::<BTreeSet<_>>().len();
        println!("{key}: {distinct} elements after {:.100}", format!("{outcome:?}"));
        assert_eq!(stored.len(), distinct, "{key} has duplicates");
        assert!(outcome.is_err() || distinct == count, "{key} has {distinct} elements after a success");
    }
}

/// Sends WATCH on both ports, and returns jobs that each push an element in a transaction. They return whether redis-rs
/// reported a commit.
fn transactions(store: &Store, port: SocketAddr, key: &str) -> Vec<Job<bool>> {
    let order = |number: usize| {
        let mut pipeline = redis::pipe();
        pipeline.atomic().set(format!("{key}ballast"), "x".repeat(300_000)).rpush(key, number);
        pipeline
    };
    let is_commit = |outcome: RedisResult<Option<Value>>| matches!(outcome, Ok(Some(_)));
    let mut watch = redis::pipe();
    watch.cmd("WATCH").arg(format!("{key}stock"));
    let mut plain = store.connect(0);
    watch.exec(&mut plain).unwrap();
    let mut cluster = Async::connect(&client(port, "resp2"));
    cluster.query::<()>(&watch).unwrap();
    let [first, second] = [0, 1].map(order);
    vec![
        Box::new(move || is_commit(first.query(&mut plain))),
        Box::new(move || is_commit(cluster.query(&second))),
    ]
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines"]
fn a_failed_transaction_does_not_look_like_a_commit() {
    let (store, port) = start(Timing::Default, &["--memory-limit", "16MiB"]);
    let key = format!("{}orders", TAGS[0]);
    let commits = through_stall(&store, transactions(&store, port, &key));
    let stored = stored_list(&store, &key);
    for (number, is_commit) in commits.into_iter().enumerate() {
        let times = stored.iter().filter(|element| **element == number.to_string()).count();
        assert!((usize::from(is_commit)..=1).contains(&times), "transaction {number} applied {times} times");
    }

    let key = format!("{}refused", TAGS[0]);
    let jobs = transactions(&store, port, &key);
    let mut filler = store.raw(0);
    let ballast = "x".repeat(100_000);
    assert!(
        (0..1000).any(|number| filler.ask(&["SET", &format!("{key}{number}"), &ballast]).starts_with("-OOM"))
    );
    assert!(!jobs.into_iter().any(|job| job()));
    assert!(stored_list(&store, &key).is_empty());
}
