//! Pub/sub across threads, and in dumps and metrics.

use haystack_e2e::{metrics, poll, ports, text};

use super::Store;
use super::ordinary::start;
use super::raw::{Raw, check, fill, run};

const PUBLISH_COUNT: &str = "return redis.call('publish', ARGV[1], redis.call('incr', KEYS[1]))";

fn subscribed(mut redis: Raw, command: &str) -> Raw {
    let reply = run(&mut redis, command);
    assert_eq!(reply.items.len(), 3, "{reply}");
    redis
}

fn next_payload(redis: &mut Raw) -> String {
    redis.next().expect("the subscriber was disconnected").items.pop().unwrap().body
}

fn await_reply(redis: &mut Raw, command: &str, expected: &str) {
    poll(&format!("{command} to return {expected}"), || {
        (run(redis, command).to_string() == expected).then_some(())
    });
}

#[track_caller]
fn check_error(redis: &mut Raw, command: &str, part: &str) {
    let reply = run(redis, command).line;
    assert!(reply.starts_with('-') && reply.contains(part), "{command:.80}: {reply}");
}

#[test]
fn messages_and_counts_cover_all_daemons_threads_and_databases() {
    let mut store = Store::start(&["--resp-threads", "2"]);
    let mut subscribers = Vec::from([0, 0].map(|daemon| subscribed(store.raw(daemon), "SUBSCRIBE news")));
    let redis = &mut store.raw(0);
    check(redis, "PUBSUB NUMSUB news", "*2 $4 news :2");
    subscribers.push(subscribed(store.raw(1), "SELECT 3; PSUBSCRIBE n*"));
    subscribers.push(subscribed(store.raw(2), "HELLO 3; SUBSCRIBE news"));
    await_reply(
        redis,
        "MULTI; PUBSUB NUMSUB news; PUBSUB NUMPAT; PUBSUB CHANNELS; EXEC",
        "*3 *2 $4 news :3 :1 *1 $4 news",
    );
    assert!(redis.ask(&["INFO"]).contains(r"pubsub_channels:1\r"));
    assert!(redis.ask(&["CLIENT", "LIST", "TYPE", "pubsub"]).contains(" sub=1 "));
    for database in [0, 1, 2] {
        // On a slow host, a reply may miss the subscribers of other daemons. The simulator checks those counts.
        assert!(run(redis, &format!("SELECT {database}; PUBLISH news plain")).line.starts_with(':'));
        check(redis, "WATCH b; SET b 1; MULTI; PUBLISH news aborted; EXEC", "*-1");
        assert_eq!(run(redis, "MULTI; SETEX b 100 1; PUBLISH news queued; EXEC").items.len(), 2);
        assert!(redis.ask(&["EVAL", PUBLISH_COUNT, "1", "count", "news"]).starts_with(':'));
        for subscriber in &mut subscribers {
            assert_eq!([(); 3].map(|()| next_payload(subscriber)), ["plain", "queued", "1"]);
        }
    }
    await_reply(redis, "PUBLISH news counted", ":4");
    store.cluster.kill("n3");
    await_reply(redis, "PUBSUB NUMSUB news", "*2 $4 news :2");
}

#[test]
fn a_subscription_covers_exactly_the_messages_that_its_daemon_acknowledges_meanwhile() {
    let (_cluster, connect) = start(4, &["--resp-threads=2"]);
    let redis = &mut connect();
    let subscriber = &mut connect();
    for _ in 0..100 {
        check(redis, "PUBLISH c early", ":0");
        check(subscriber, "SUBSCRIBE c", "*3 $9 subscribe $1 c :1");
        check(redis, "PUBLISH c due", ":1");
        check(subscriber, "UNSUBSCRIBE c", "*3 $7 message $1 c $3 due");
        assert_eq!(subscriber.next().unwrap().items[0].body, "unsubscribe");
    }
}

#[test]
fn publishing_leaves_no_key_and_works_in_a_full_store() {
    let (cluster, connect) = start(1, &["--memory-limit=16MiB"]);
    let redis = &mut connect();
    let subscriber = &mut subscribed(connect(), "SUBSCRIBE c");
    check(redis, "PUBLISH c first; DBSIZE", ":0");
    assert_eq!(next_payload(subscriber), "first");
    let dump = cluster.ctl(&["dump"]);
    assert!(dump.status.success() && !text(&dump.stdout).contains("haystack."));
    fill(redis, 0);
    let large = "x".repeat(1 << 20);
    check_error(redis, &format!("MULTI; PUBLISH c refused; SET k {large}; EXEC"), "OOM");
    check(redis, &format!("MULTI; PUBLISH c {large}; PUBLISH c {large}; EXEC"), "*2 :1 :1");
    check(redis, &format!("PUBLISH c {large}"), ":1");
    (0..3).for_each(|_| assert!(next_payload(subscriber) == large));
}

#[test]
fn recent_messages_appear_in_the_memory_metrics() {
    let address = ports::address();
    let (_cluster, connect) = start(1, &[&format!("--metrics={address}")]);
    let _subscriber = subscribed(connect(), "SUBSCRIBE news");
    check(&mut connect(), &format!("PUBLISH news {}", "x".repeat(50_000)), ":1");
    let bytes = || metrics::value(&metrics::get(&address, "/metrics").1, "haystack_memory_feeds_bytes", "");
    poll("the message to be counted", || (bytes() > 50_000.0).then_some(()));
}
