//! Two applications with a database each, which use the same names for their keys and channels.

use super::*;

/// Each way to subscribe to the channel `c`, with the command that publishes there and the one that counts the subscribers.
const SUBSCRIPTIONS: [(&str, &str, &str); 3] = [
    ("SUBSCRIBE c", "PUBLISH", "PUBSUB NUMSUB c"),
    ("SSUBSCRIBE c", "SPUBLISH", "PUBSUB SHARDNUMSUB c"),
    ("PSUBSCRIBE c*", "PUBLISH", "PUBSUB NUMPAT"),
];

/// A connection of a user to a daemon, in a database.
fn connect(store: &Store, daemon: usize, name: &str, database: u8) -> Raw {
    let mut redis = store.raw(daemon);
    assert_eq!(redis.pipeline(&format!("AUTH {name} {TOKEN}; SELECT {database}")), "+OK; +OK");
    redis
}

fn subscribed(mut redis: Raw, command: &str) -> Raw {
    assert_eq!(run(&mut redis, command).items.len(), 3, "{command}");
    redis
}

/// The payloads that a subscriber has got. Its `PING` is answered after them.
fn heard(subscriber: &mut Raw) -> Vec<String> {
    send(subscriber, "PING");
    let frames = std::iter::from_fn(|| subscriber.next().filter(|frame| frame.items[0].body != "pong"));
    frames.map(|mut frame| frame.items.pop().unwrap().body).collect()
}

/// Lets all daemons learn of subscriptions, and deliver messages.
fn settle(store: &Store) {
    store.pass(500 * MILLIS);
}

#[test]
fn every_way_to_publish_reaches_and_counts_only_the_applications_own_subscribers() {
    let store = &Marked::start().store;
    for (subscribe, publish, count) in SUBSCRIPTIONS {
        // Each application also has a subscriber that selects no database. A user of all databases listens in a third one.
        let places = [(0, "shop", 5), (1, "shop", 0), (0, "payroll", 6), (2, "payroll", 0), (1, "root", 1)];
        let mut subscribers = places
            .map(|(daemon, name, database)| subscribed(connect(store, daemon, name, database), subscribe));
        settle(store);
        for (daemon, name, database, receivers) in
            [(0, "shop", 5, 2), (2, "shop", 0, 2), (1, "payroll", 6, 2), (0, "root", 0, 1)]
        {
            let redis = &mut connect(store, daemon, name, database);
            let command = format!("{publish} c {name}");
            check(redis, &command, &format!(":{receivers}"));
            check(redis, &format!("MULTI; {command}; EXEC"), &format!("*1 :{receivers}"));
            assert_eq!(ask(redis, &format!("EVAL {CALL} {command}")), format!(":{receivers}"));
            if count.contains("NUMSUB") {
                for question in [count.to_owned(), format!("EVAL {CALL} {count}")] {
                    assert_eq!(ask(redis, &question), format!("*2 $1 c :{receivers}"), "{name}");
                }
            }
            settle(store);
            for ((_, owner, _), subscriber) in places.iter().zip(&mut subscribers) {
                let expected = vec![name; if *owner == name { 3 } else { 0 }];
                assert_eq!(heard(subscriber), expected, "{subscribe} as {owner}");
            }
        }
    }
}

#[test]
fn pubsub_shows_no_subscription_of_a_neighbor() {
    let store = &Marked::start().store;
    let _subscribers = [0, 1].map(|daemon| {
        SUBSCRIPTIONS.map(|(subscribe, ..)| subscribed(connect(store, daemon, "payroll", 6), subscribe))
    });
    settle(store);
    let questions = "PUBSUB CHANNELS; PUBSUB SHARDCHANNELS; PUBSUB NUMPAT";
    for (name, database, expected) in [
        ("shop", 5, "*0; *0; :0"),
        ("shop", 0, "*0; *0; :0"),
        ("payroll", 0, "*1 $1 c; *1 $1 c; :1"),
        ("root", 6, "*1 $1 c; *1 $1 c; :1"),
    ] {
        assert_eq!(connect(store, 0, name, database).pipeline(questions), expected, "{name}");
    }
}

#[test]
fn a_long_message_stays_in_its_database() {
    let store = &Marked::start().store;
    let mut subscribers = ["shop", "payroll"].map(|name| subscribed(store.login(name), "SUBSCRIBE c"));
    check(&mut store.login("shop"), &format!("PUBLISH c {}", "x".repeat(4 << 20)), ":1");
    assert_eq!(subscribers.each_mut().map(|subscriber| heard(subscriber).len()), [1, 0]);
}

#[test]
fn a_subscription_follows_its_users_databases() {
    let store = Settings { is_durable: false, ..Settings::default() }.start();
    let grant = |databases: &str| {
        store.set_users(&[user("root", "read,write"), user("shop", &format!("read,{databases}"))]);
        settle(&store);
    };
    grant("db=5");
    let subscriber = &mut subscribed(connect(&store, 1, "shop", 5), "SUBSCRIBE c");
    for (databases, expected) in [("db=5", &["5"][..]), ("db=6", &["6"]), ("db=5,db=6", &["5", "6"])] {
        grant(databases);
        for database in [5, 6] {
            let receivers = u8::from(expected.contains(&&*database.to_string()));
            check(
                &mut connect(&store, 0, "root", database),
                &format!("PUBLISH c {database}"),
                &format!(":{receivers}"),
            );
            settle(&store);
        }
        assert_eq!(heard(subscriber), expected, "{databases}");
    }
}

#[test]
fn a_neighbor_neither_changes_the_errors_of_any_command_nor_notices_it() {
    let mut marked = Marked::start();
    check(&mut marked.root, "CONFIG SET notify-keyspace-events KEA", "+OK");
    let store = &marked.store;
    // The other daemons read the setting once per second.
    store.pass(1000 * MILLIS);
    let shop = &mut connect(store, 0, "shop", 5);
    let mut errors = || {
        // The keys are first absent, and then mostly have the wrong type.
        let mistyped = listed(ON_KEYS).map(|it| it.replace('@', "mistyped:"));
        let strings = "vnhlszgxpd".chars().map(|name| format!("set mistyped:{name} text"));
        let others = listed(OTHERS).map(str::to_owned);
        let commands =
            listed(ON_KEYS).map(|it| it.replace('@', "")).chain(strings).chain(mistyped).chain(others);
        let mut replies = marked.run(shop, commands);
        assert!(replies.iter().all(|(_, reply)| !reply.contains(MARK)), "{replies:?}");
        replies.retain(|(_, reply)| reply.starts_with('-'));
        replies
    };
    let alone = errors();
    assert!(alone.len() > 100, "{alone:?}");

    let payroll = &mut connect(store, 1, "payroll", 6);
    marked.run(payroll, listed(FILL).map(|it| it.replace('@', "")));
    let mut subscribers = ["PSUBSCRIBE *", "SSUBSCRIBE c", "SUBSCRIBE SECRET"]
        .map(|command| subscribed(store.login("payroll"), command));
    settle(store);
    let before = marked.state();
    assert_eq!(errors(), alone);
    assert_eq!(marked.state(), before);
    check(payroll, "DEL v", ":1");
    settle(store);
    assert_eq!(subscribers.each_mut().map(heard), [&["del", "v"][..], &[], &[]]);
}

#[test]
fn an_application_flushes_only_its_own_keys_without_the_right_to_administer() {
    let mut marked = Marked::start();
    let users = [
        ("root", "read,write"),
        ("shop", "read,write,db=5"),
        ("web", "read,write own:"),
        ("reader", "read,db=5"),
    ];
    marked.store.set_users(&users.map(|(name, grants)| user(name, grants)));
    check(&mut marked.root, "SELECT 6; SET own:v 1; SET v 1", "+OK");
    let before = marked.state();
    for flush in ["FLUSHDB", "FLUSHALL"] {
        for command in [flush.to_owned(), format!("MULTI; {flush}; EXEC"), format!("EVAL {CALL} {flush}")] {
            for (name, database) in [("shop", 5), ("web", 0)] {
                let redis = &mut connect(&marked.store, 0, name, database);
                let replies = redis.pipeline(&format!("SET own:v 1; {command}; EXISTS own:v"));
                assert!(replies.ends_with("+OK; :0"), "{name}: {command}: {replies}");
            }
            for name in ["root", "reader"] {
                let replies = connect(&marked.store, 0, name, 5).pipeline(&command);
                assert!(replies.contains("-NOPERM"), "{name}: {command}: {replies}");
            }
        }
    }
    assert_eq!(marked.state(), before);
}
