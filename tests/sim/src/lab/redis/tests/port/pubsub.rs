//! Pub/sub across daemons, through faults, and at its limits.

use haystack_wire::message::plan::Order;

use super::*;
use crate::world::World;

const PUBLISH_COUNT: &str = "return redis.call('publish', ARGV[1], redis.call('incr', KEYS[1]))";

fn subscribed(mut redis: Raw, command: &str) -> Raw {
    let reply = run(&mut redis, command);
    assert_eq!(reply.items.len(), 3, "{reply}");
    redis
}

fn next_payload(redis: &mut Raw) -> String {
    redis.next().expect("the subscriber was disconnected").items.pop().unwrap().body
}

fn await_reply(store: &Store, daemon: usize, command: &str, expected: &str) {
    let redis = &mut store.raw(daemon);
    store.poll(&format!("{command} to return {expected}"), || {
        (run(redis, command).to_string() == expected).then_some(())
    });
}

#[track_caller]
fn check_error(redis: &mut Raw, command: &str, part: &str) {
    let reply = run(redis, command).line;
    assert!(reply.starts_with('-') && reply.contains(part), "{command:.80}: {reply}");
}

#[test]
fn publish_counts_the_subscribers_of_all_daemons_and_databases() {
    let store = Settings::default().start();
    let _subscribers =
        [(0, "SUBSCRIBE news"), (1, "SELECT 3; PSUBSCRIBE n*"), (2, "HELLO 3; SUBSCRIBE news")]
            .map(|(daemon, command)| subscribed(store.raw(daemon), command));
    await_reply(&store, 0, "MULTI; PUBSUB NUMSUB news; PUBSUB NUMPAT; EXEC", "*2 *2 $4 news :2 :1");
    let redis = &mut store.raw(0);
    for database in [0, 1, 2] {
        check(redis, &format!("SELECT {database}; PUBLISH news plain"), ":3");
        check(redis, "MULTI; SETEX b 100 1; PUBLISH news queued; EXEC", "*2 +OK :3");
        assert_eq!(redis.ask(&["EVAL", PUBLISH_COUNT, "1", "count", "news"]), ":3");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn subscribers_miss_nothing_when_a_leader_dies_and_a_new_node_takes_over() {
    const MAILBOX: &str = "{haystack.pubsub.bbei}";
    let store = Settings { is_durable: false, ..Settings::default() }.start();
    store.lead(MAILBOX, 2);
    let subscriber = &mut subscribed(store.raw(0), "SUBSCRIBE c");
    let redis = &mut store.raw(1);
    let mut publish = || redis.ask(&["EVAL", PUBLISH_COUNT, "1", "count", "c"]).starts_with(':');
    assert!(publish());
    let successor = store.join();
    let node = store.node(2);
    store.kill(2);
    store.until("the removal", || publish() && store.order(Order::Remove { node, accept_data_loss: false }));
    let is_repaired = |world: &World| {
        let partitions = &world.record.references.map().unwrap().partitions;
        partitions
            .iter()
            .all(|partition| !partition.replicas.contains(&node) && partition.replicas.len() == 3)
    };
    store.until("the repair", || publish() && store.inspect(is_repaired));
    store.lead(MAILBOX, successor);
    assert!(publish());
    for number in 1..=redis.call(&["GET", "count"]).body.parse::<u64>().unwrap() {
        assert_eq!(next_payload(subscriber), number.to_string());
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn subscribers_that_exceed_a_limit_do_not_affect_others() {
    let store = Settings::single(1).small().start();
    let redis = &mut store.raw(0);
    let reader = &mut subscribed(store.raw(0), "SUBSCRIBE small");
    let _never_reads = subscribed(store.raw(0), "SUBSCRIBE large");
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
    let store = Settings::single(1).start();
    let grant =
        |prefixes| store.set_users(&[user("app", &format!("read,write {prefixes}")), user("reader", "read")]);
    grant("a/ b/");
    let redis = &mut store.login("app");
    let _other = subscribed(store.login("reader"), "SUBSCRIBE c");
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
    check_error(&mut store.login("reader"), "PUBLISH c x", "NOPERM");
    let [mut kept, mut revoked] =
        ["SUBSCRIBE a/1", "PSUBSCRIBE b/*"].map(|command| subscribed(store.login("app"), command));
    check(redis, "PUBSUB CHANNELS", "*1 $3 a/1");
    grant("a/");
    assert!(revoked.next().unwrap().line.starts_with("-NOPERM") && revoked.next().is_none());
    check(redis, "PUBLISH a/1 x", ":1");
    assert_eq!(next_payload(&mut kept), "x");
}

#[test]
fn keyspace_notifications_are_a_setting_of_the_whole_cluster() {
    let store = Store::start();
    check_error(&mut store.raw(0), "CONFIG SET notify-keyspace-events Em", "'m' is not supported");
    check(&mut store.raw(0), "CONFIG SET notify-keyspace-events K$x; DBSIZE", ":0");
    for daemon in [1, 2] {
        await_reply(
            &store,
            daemon,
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
