//! Pub/sub across daemons and threads, through faults, and at its limits.

use std::{fs, thread};

use haystack_e2e::process::outcome;
use haystack_e2e::{metrics, poll, ports, text};

use super::Store;
use super::ordinary::{check, each, fill, run, start};
use super::raw::Raw;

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
#[ignore = "slow with unoptimized daemons"]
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
        check(redis, &format!("SELECT {database}; PUBLISH news plain"), ":4");
        check(redis, "WATCH b; SET b 1; MULTI; PUBLISH news aborted; EXEC", "*-1");
        check(redis, "MULTI; SETEX b 100 1; PUBLISH news queued; EXEC", "*2 +OK :4");
        assert_eq!(redis.ask(&["EVAL", PUBLISH_COUNT, "1", "count", "news"]), ":4");
        for subscriber in &mut subscribers {
            assert_eq!([(); 3].map(|()| next_payload(subscriber)), ["plain", "queued", "1"]);
        }
    }
    store.cluster.kill("n3");
    await_reply(redis, "PUBSUB NUMSUB news", "*2 $4 news :2");
}

#[test]
#[ignore = "slow with unoptimized daemons"]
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
fn subscribers_miss_nothing_when_a_leader_dies_and_a_new_node_takes_over() {
    const MAILBOX: &str = "{haystack.pubsub.bbei}";
    let mut store = Store::start(&[]);
    store.lead(MAILBOX, "n3");
    let subscriber = &mut subscribed(store.raw(0), "SUBSCRIBE c");
    let redis = &mut store.raw(1);
    let mut publish = || redis.ask(&["EVAL", PUBLISH_COUNT, "1", "count", "c"]).starts_with(':');
    assert!(publish());
    thread::scope(|scope| {
        let faults = scope.spawn(|| {
            store.cluster.join("n4");
            store.cluster.kill("n3");
            poll("the removal of n3", || store.cluster.ctl(&["remove", "n3"]).status.success().then_some(()));
            store.lead(MAILBOX, "n4");
        });
        while !faults.is_finished() {
            publish();
        }
    });
    poll("a message through n4", || publish().then_some(()));
    for number in 1..=redis.call(&["GET", "count"]).body.parse::<u64>().unwrap() {
        assert_eq!(next_payload(subscriber), number.to_string());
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
#[ignore = "slow with unoptimized daemons"]
fn subscribers_that_exceed_a_limit_do_not_affect_others() {
    let (_cluster, connect) = start(1, &["--memory-limit=16MiB"]);
    let redis = &mut connect();
    let reader = &mut subscribed(connect(), "SUBSCRIBE small");
    let _never_reads = subscribed(connect(), "SUBSCRIBE large");
    let round = format!("PUBLISH small text; PUBLISH large {}", "x".repeat(1 << 20));
    let is_evicted = (0..100).any(|_| {
        let receivers = run(redis, &round).line;
        assert_eq!(next_payload(reader), "text");
        receivers == ":0"
    });
    assert!(is_evicted);
    check_error(redis, &format!("PSUBSCRIBE {}", each(9000, "p#*")), "too many subscriptions");
    check_error(redis, &format!("SUBSCRIBE {}", "c".repeat(9000)), "the maximum is 8192");
    check(redis, "SET k v; PUBSUB NUMPAT", ":0");
}

#[test]
fn rights_and_prefixes_apply_to_channels_also_after_a_reload() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users").display().to_string();
    let token = outcome(&["user", "add", "app", "--file", &file]).1;
    let hash = fs::read_to_string(&file)
        .unwrap()
        .split_whitespace()
        .rfind(|word| word.starts_with("sha256:"))
        .unwrap()
        .to_owned();
    let grant = |prefixes| {
        fs::write(&file, format!("app {hash} read,write {prefixes}\nreader {hash} read\n")).unwrap()
    };
    grant("a/ b/");
    let (cluster, connect) = start(1, &[&format!("--resp-users={file}")]);
    let login = |user| {
        let mut redis = connect();
        check(&mut redis, &format!("AUTH {user} {token}"), "+OK");
        redis
    };
    let redis = &mut login("app");
    let _other = subscribed(login("reader"), "SUBSCRIBE c");
    for command in [
        "PUBLISH c x",
        "SUBSCRIBE a/1 c",
        "PSUBSCRIBE a*",
        "PUBSUB NUMSUB c",
        "CONFIG SET notify-keyspace-events KA",
        "EVAL redis.call('publish','c','x') 0",
    ] {
        check_error(redis, command, "NOPERM");
    }
    check_error(&mut login("reader"), "PUBLISH c x", "NOPERM");
    let [mut kept, mut revoked] =
        ["SUBSCRIBE a/1", "PSUBSCRIBE b/*"].map(|command| subscribed(login("app"), command));
    check(redis, "PUBSUB CHANNELS", "*1 $3 a/1");
    grant("a/");
    cluster.signal("n1", "HUP");
    assert!(revoked.next().unwrap().line.starts_with("-NOPERM") && revoked.next().is_none());
    check(redis, "PUBLISH a/1 x", ":1");
    assert_eq!(next_payload(&mut kept), "x");
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn keyspace_notifications_are_a_setting_of_the_whole_cluster() {
    let store = Store::start(&[]);
    check_error(&mut store.raw(0), "CONFIG SET notify-keyspace-events Em", "'m' is not supported");
    check(&mut store.raw(0), "CONFIG SET notify-keyspace-events K$x; DBSIZE", ":0");
    for daemon in [1, 2] {
        await_reply(
            &mut store.raw(daemon),
            "CONFIG GET notify-keyspace-events",
            "*2 $22 notify-keyspace-events $3 $xK",
        );
    }
    let subscriber = &mut subscribed(store.raw(1), "PSUBSCRIBE __keyspace@[05]__:b");
    for database in [0, 5] {
        check(&mut store.raw(2), &format!("SELECT {database}; SET b 1"), "+OK");
        assert_eq!(next_payload(subscriber), "set");
        check(&mut store.raw(2), &format!("SELECT {database}; PEXPIRE b 1"), ":1");
        assert_eq!(next_payload(subscriber), "expired");
    }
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
