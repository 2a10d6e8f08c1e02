//! Lost connections and restarts of Redis.

use std::collections::HashSet;

use super::*;

/// Starts a proxy that loses the first reply to each distinct transaction, and to the first of each other command.
fn lossy(redis: &Redis) -> String {
    let mut seen = HashSet::new();
    let mut transaction = None;
    proxy(&redis.address, move |words| {
        let request = match (&*words[0], &mut transaction) {
            ("MULTI", _) => {
                transaction = Some(String::new());
                None
            }
            ("EXEC", _) => transaction.take(),
            (_, Some(text)) => {
                text.push_str(&words.concat());
                None
            }
            // A server that has never answered is not waited for.
            ("INFO", None) => None,
            (verb, None) => Some(verb.to_owned()),
        };
        seen.insert(request?).then_some(LOSE_REPLY)
    })
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_write_whose_reply_is_lost_is_applied_once() {
    let cluster = cluster();
    let [mut from, mut to] = [(); 2].map(|()| Redis::start(&[]));
    from.run("SELECT 1; SET text v; RPUSH short a a");
    from.fill(2100);
    from.fill_groups();
    assert_eq!(counts(&import(&cluster, &format!("{}/1", lossy(&from)), 0)), [10, 0, 10]);
    assert_eq!(counts(&export(&cluster, &format!("{}/1", lossy(&to)), 0)), [10, 0, 10]);
    to.run("SELECT 1");
    assert!(to.digest() == from.digest() && to.groups() == from.groups());
}

/// Starts a proxy that pretends a restart at the first command `verb`, and runs `meanwhile`.
fn restarting(redis: &Redis, verb: &'static str, meanwhile: &'static str) -> String {
    let mut connection =
        redis::Client::open(format!("redis://{}", redis.address)).unwrap().get_connection().unwrap();
    let mut stage = 0;
    proxy(&redis.address, move |words| match (&*words.join(" "), stage) {
        (_, 0) if words[0] == verb => {
            stage = 1;
            Some(LOSE_REPLY)
        }
        ("INFO", 0) => Some("$8\r\nrun_id:a\r\n"),
        ("INFO", 1) => {
            call::<()>(&mut connection, meanwhile);
            stage = 2;
            Some("$9\r\nloading:1\r\n")
        }
        ("INFO", _) => Some("$8\r\nrun_id:b\r\n"),
        _ => None,
    })
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_restart_begins_the_copy_again_unless_the_source_has_lost_keys() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    let whole = redis.digest();
    assert_eq!(counts(&import(&cluster, &restarting(&redis, "LRANGE", "PING"), 0)), [5, 0, 5]);
    let report = import(&cluster, &format!("{} --mirror", restarting(&redis, "LRANGE", "FLUSHALL")), 1);
    assert!(report["error"]["message"].as_str().unwrap().contains("before its restart"), "{report}");
    assert_eq!(counts(&export(&cluster, &restarting(&redis, "LRANGE", "FLUSHALL"), 0)), [10, 0, 5]);
    assert_eq!(redis.digest(), whole);

    let address = proxy(&redis.address, |words| (words[0] == "SCAN").then_some(LOSE_REPLY));
    fails(&cluster, &format!("import {address} --timeout 1s"), 5, "cannot read the source");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_restart_between_two_sessions_makes_no_mirror_delete_keys() {
    let cluster = cluster();
    let mut redis = Redis::start(&[]);
    redis.run("SET a 1; SELECT 1; SET b 2");
    assert_eq!(counts(&import(&cluster, &redis.address, 0)), [2, 0, 2]);
    let mut server =
        redis::Client::open(format!("redis://{}", redis.address)).unwrap().get_connection().unwrap();
    let mut has_read = false;
    let mut has_restarted = false;
    let source = proxy(&redis.address, move |words| {
        has_read |= words[0] == "GET";
        if words == ["INFO"] && has_read && !std::mem::replace(&mut has_restarted, true) {
            call::<()>(&mut server, "FLUSHALL");
        }
        let facts =
            if has_restarted { "$29\r\nrun_id:b\r\nuptime_in_seconds:0\r\n" } else { "$8\r\nrun_id:a\r\n" };
        (words == ["INFO"]).then_some(facts)
    });
    let report = import(&cluster, &format!("{source} --mirror"), 1);
    assert!(report["error"]["message"].as_str().unwrap().contains("before its restart"), "{report}");
}
