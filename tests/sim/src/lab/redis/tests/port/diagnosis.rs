//! What `SLOWLOG`, `INFO` and `CLIENT` report, and to which users.

use super::databases::start_with_users;
use super::*;
use crate::scenario::SECONDS;

/// Returns `INFO all` once every partition has answered it in time.
fn fresh_info(store: &Store, redis: &mut Raw) -> String {
    store.poll("fresh counts", || {
        Some(redis.pipeline("INFO all")).filter(|info| field(info, "haystack_keyspace_stale_slots") == "0")
    })
}

pub(super) fn field<'a>(info: &'a str, name: &str) -> &'a str {
    info.split(r"\r\n").find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or("absent")
}

/// The commands in the slow log, oldest first, without those that manage the log or list clients.
fn logged(redis: &mut Raw) -> Vec<String> {
    let words = |entry: &Frame| Vec::from_iter(entry.items[3].items.iter().map(|word| &*word.body)).join(" ");
    let commands = Vec::from_iter(redis.call(&["SLOWLOG", "GET", "-1"]).items.iter().rev().map(words));
    let is_own =
        |it: &String| ["SLOWLOG", "CONFIG SET slowlog", "CLIENT"].iter().any(|name| it.starts_with(name));
    commands.into_iter().filter(|it| !is_own(it)).collect()
}

#[test]
fn slow_log_omits_passwords_blocked_time_and_other_users() {
    let (_store, [mut root, mut web]) = start_with_users();
    root.pipeline(
        "CONFIG SET slowlog-log-slower-than -1; SLOWLOG RESET; CONFIG SET slowlog-log-slower-than 0",
    );
    root.pipeline("AUTH root secret; HELLO 2 AUTH root secret; CONFIG SET requirepass secret");
    root.pipeline(&format!("MULTI; SET a {}; EXEC", "v".repeat(130)));
    assert_eq!(web.pipeline("BLPOP web/queue 1"), "*-1");
    let set = format!("SET a {}... (2 more bytes)", "v".repeat(128));
    let of_root = ["CONFIG SET requirepass (redacted)", "MULTI", &set];
    assert_eq!(logged(&mut root), [&of_root[..], &["BLPOP web/queue 1"]].concat());
    let micros = &web.call(&["SLOWLOG", "GET", "1"]).items[0].items[2].line[1..];
    assert!(micros.parse::<u64>().unwrap() < 1_000_000, "{micros}");
    assert_eq!(logged(&mut web), ["BLPOP web/queue 1"]);
    assert_eq!(web.pipeline("SLOWLOG RESET"), "+OK");
    assert_eq!(logged(&mut root), of_root);
}

#[test]
#[ignore = "tests/run simulations"]
fn slow_log_and_command_statistics_omit_the_time_of_clients() {
    let store = Store::start();
    let mut admin = store.raw(0);
    let setup =
        "XGROUP CREATE events g 0 MKSTREAM; SETRANGE long 2000000 x; CONFIG SET slowlog-log-slower-than 0";
    assert_eq!(admin.pipeline(setup), "+OK; :2000001; +OK");
    let mut workers = ["BRPOP jobs 0", "XREADGROUP GROUP g c BLOCK 0 STREAMS events >"].map(|wait| {
        let mut worker = store.raw(0);
        worker.send(format!("{wait}\r\n").as_bytes());
        worker
    });
    store.poll("the workers", || admin.pipeline("INFO clients").contains("blocked_clients:2").then_some(()));
    let large = encode(&["SETNX", "large", &"v".repeat(4 << 20)]);
    let (start, rest) = large.split_at(large.len() / 2);
    // Each client sends the first bytes, pauses, and then sends the others and reads this many replies.
    let cases: [(&str, &[u8], &[u8], usize); 7] = [
        ("lpush", b"LPUSH jobs a\r\n", b"", 1),
        ("xadd", b"XADD events * f v\r\n", b"", 1),
        ("incr", b"CLIENT REPLY SKIP\r\nINCR muted\r\n", b"", 0),
        ("decr", &[b"DECR before-large\r\n", start].concat(), rest, 2),
        ("sadd", b"MULTI\r\nSADD queued a\r\n", b"EXEC\r\n", 3),
        ("hset", b"HSET unfinished ", b"f v\r\n", 1),
        ("strlen", &[b"GET long\r\n".repeat(8), b"PING\r\nSTRLEN long\r\n".into()].concat(), b"", 10),
    ];
    let mut clients = cases.map(|(_, first, ..)| {
        let mut client = store.raw(0);
        client.send(first);
        client
    });
    workers.iter_mut().for_each(|worker| assert!(worker.next().is_some()));
    store.poll("the writes", || (admin.pipeline("EXISTS muted before-large") == ":2").then_some(()));
    let pause_us = 3_000_000;
    assert_eq!(admin.pipeline(&format!("BLPOP nothing {}", pause_us / 1_000_000)), "*-1");
    for (client, (.., last, replies)) in clients.iter_mut().zip(cases) {
        client.send(&[last, b"PING\r\n"].concat());
        assert_eq!((0..=replies).map(|_| client.next().unwrap().line).last().unwrap(), "+PONG");
    }
    for entry in admin.call(&["SLOWLOG", "GET", "-1"]).items {
        assert!(entry.items[2].line[1..].parse::<u64>().unwrap() < pause_us, "{entry}");
    }
    let statistics = admin.pipeline("INFO commandstats");
    for command in cases.map(|(command, ..)| command).into_iter().chain(["setnx", "blpop", "brpop"]) {
        let (_, figures) = statistics.split_once(&format!("cmdstat_{command}:calls=1,usec=")).expect(command);
        assert!(
            figures.split(',').next().unwrap().parse::<u64>().unwrap() < pause_us,
            "{command}: {figures}"
        );
    }
}

#[test]
fn slow_log_is_empty_for_a_user_who_may_not_read() {
    let store = Store::start();
    store.set_users(&[user("root", "read,write,admin"), user("writer", "write")]);
    let [mut admin, mut writer] = ["root", "writer"].map(|name| store.login(name));
    assert_eq!(admin.pipeline("CONFIG SET slowlog-log-slower-than 0"), "+OK");
    assert_eq!(writer.pipeline("SET k secret; SLOWLOG GET; SLOWLOG LEN"), "+OK; *0; :0");
    assert!(admin.pipeline("SLOWLOG GET").contains("secret"));
}

#[test]
fn info_answers_with_the_last_counts_while_no_partition_has_a_majority() {
    let store = Store::start();
    let mut redis = store.raw(0);
    assert_eq!(redis.pipeline("MSET a 1 b 2 c 3"), "+OK");
    fresh_info(&store, &mut redis);
    (1..3).for_each(|daemon| store.kill(daemon));
    store.poll("all counts to be stale", || {
        let info = redis.pipeline("INFO");
        assert_eq!(
            [field(&info, "db0"), field(&info, "maxmemory_policy")],
            ["keys=3,expires=0,avg_ttl=0", "noeviction"]
        );
        (field(&info, "haystack_keyspace_stale_slots") == "16384").then_some(())
    });
}

#[test]
fn user_with_prefixes_learns_nothing_of_other_users() {
    let (store, [mut root, mut web]) = start_with_users();
    assert_eq!(root.pipeline("SET secret 1"), "+OK");
    let full = fresh_info(&store, &mut root);
    let restricted = web.pipeline("INFO all");
    for name in ["db0", "cmdstat_set", "keyspace_hits", "used_memory_dataset", "total_net_input_bytes"] {
        assert!(field(&full, name) != "absent" && field(&restricted, name) == "absent", "{name}");
    }
    assert_eq!(field(&restricted, "maxmemory_policy"), "noeviction");
    assert!(!web.pipeline("CLIENT LIST").contains("user=root"));
    assert_eq!(web.pipeline("CLIENT KILL USER root"), ":0");
    assert!(root.pipeline("CLIENT LIST").contains("user=web"));
}

#[test]
fn maxage_kills_the_old_clients_of_all_threads_that_match_the_other_filters() {
    let store = Settings { threads: 3, ..Settings::single(1) }.start();
    let mut old = [0, 1, 2].map(|thread| store.on_thread(thread));
    let mut subscriber = store.on_thread(2);
    run(&mut subscriber, "SUBSCRIBE news");
    store.pass(4 * SECONDS);
    let mut young = store.on_thread(1);
    check(&mut young, "PING", "+PONG");
    let [admin, others @ ..] = &mut old;
    check(admin, "CLIENT KILL MAXAGE 60", ":0");
    assert_eq!(ask(admin, "CLIENT LIST MAXAGE 3").matches("laddr=").count(), 4);
    check(admin, "CLIENT KILL MAXAGE 60 TYPE pubsub MAXAGE 3", ":1");
    assert!(subscriber.next().is_none());
    check(admin, "CLIENT KILL USER default MAXAGE 3", ":2");
    assert!(others.iter_mut().all(|redis| redis.next().is_none()));
    check(admin, "CLIENT KILL MAXAGE 3 SKIPME no", ":1");
    check(&mut young, "PING", "+PONG");
}

#[test]
fn a_kill_by_an_address_of_this_daemon_spares_other_hosts_whatever_its_other_filters() {
    let store = Store::start();
    let mut remote = store.raw(1);
    check(&mut remote, "PING", "+PONG");
    store.pass(4 * SECONDS);
    check(&mut store.raw(0), "CLIENT KILL LADDR 127.0.0.1:6379 MAXAGE 3", ":0");
    check(&mut remote, "PING", "+PONG");
}
