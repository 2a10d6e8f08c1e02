//! With `resp_threads`, a daemon still behaves as one server. Consecutive connections go to different threads.

use std::{fs, thread};

use haystack_e2e::process::outcome;
use haystack_e2e::{Cluster, poll};

use super::Store;
use super::raw::{Raw, encode};

fn start(flags: &[&str], prepare: impl FnOnce(&mut Cluster)) -> Store {
    Store::start_with(3, &[&["--resp-threads", "3"], flags].concat(), prepare)
}

/// Opens a connection, and waits until a thread has admitted it.
fn admitted(store: &Store) -> Raw {
    let mut redis = store.raw(0);
    let reply = redis.ask(&["PING"]);
    assert!(reply == "+PONG" || reply.starts_with("-NOAUTH"), "{reply}");
    redis
}

#[test]
fn threads_share_client_ids_statistics_and_scripts() {
    let store = start(&[], |_| {});
    let mut clients = [(); 3].map(|()| admitted(&store));
    let tasks = fs::read_dir(format!("/proc/{}/task", store.cluster.pid("n1"))).unwrap();
    let names = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
    assert_eq!(names.filter(|name| name == "resp\n").count(), 3);

    let ids = clients.each_mut().map(|redis| redis.ask(&["CLIENT", "ID"])[1..].parse::<u64>().unwrap());
    assert_eq!(ids.map(|id| id - ids[0]), [0, 1, 2]);
    let info = clients[1].ask(&["INFO"]);
    assert!(info.contains(r"connected_clients:3\r") && info.contains(r"commands_processed:7\r"), "{info}");

    // EVAL keeps its script only in the daemon's cache.
    let by_hash = ["EVALSHA", "e0e1f9fabfc9d4800c877a703b823ac0578ff8db", "0"];
    assert_eq!(clients[0].ask(&["EVAL", "return 1", "0"]), ":1");
    assert_eq!(clients[1].ask(&by_hash), ":1");
    assert_eq!(clients[2].ask(&["SCRIPT", "FLUSH"]), "+OK");
    assert!(clients[0].ask(&by_hash).starts_with("-NOSCRIPT"));
}

#[test]
fn cursor_of_a_deleted_key_continues_on_another_thread_without_repeating_keys() {
    let store = start(&[], |_| {});
    let [mut one, mut other] = [(); 2].map(|()| admitted(&store));
    assert_eq!(one.ask(&["MSET", "{a}1", "v", "{a}2", "v", "{a}3", "v"]), "+OK");
    let mut cursor = "0".to_owned();
    poll("the page with the second key", || {
        let page = one.call(&["SCAN", &cursor, "COUNT", "1"]);
        cursor.clone_from(&page.items[0].body);
        page.to_string().ends_with("{a}2").then_some(())
    });
    assert_eq!(one.ask(&["DEL", "{a}2"]), ":1");
    assert_eq!(other.call(&["SCAN", &cursor]).items[1].to_string(), "*1 $4 {a}3");
}

#[test]
fn scripts_on_different_threads_lose_no_update_of_one_key() {
    let store = start(&[], |_| {});
    let script = "return redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + 1)";
    thread::scope(|scope| {
        for mut redis in [(); 6].map(|()| admitted(&store)) {
            scope.spawn(move || {
                (0..20).for_each(|_| assert_eq!(redis.ask(&["EVAL", script, "1", "k"]), "+OK"))
            });
        }
    });
    assert_eq!(store.raw(0).ask(&["GET", "k"]), "$3 120");
}

#[test]
fn connection_limit_and_user_reload_cover_all_threads() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users").display().to_string();
    let user = |verb, name| {
        let (code, token, error) = outcome(&["user", verb, name, "--file", &file]);
        assert_eq!(code, 0, "{error}");
        token.trim().to_owned()
    };
    let token = user("add", "app");
    // This limit on open files allows 32 connections.
    let store = start(&["--resp-users", &file], |cluster| cluster.ulimit("n1", "-n 256"));
    let mut anonymous = admitted(&store);
    // The last of these connections is dealt to the third thread, but only the first thread can make room.
    let mut clients = [(); 32].map(|()| {
        let mut redis = store.raw(0);
        assert_eq!(redis.ask(&["AUTH", "app", &token]), "+OK");
        redis
    });
    assert!(anonymous.next().is_none());
    for _ in 0..3 {
        assert_eq!(store.raw(0).next().unwrap().line, "-ERR max number of clients reached");
    }

    user("add", "other");
    user("remove", "app");
    store.cluster.signal("n1", "HUP");
    for redis in &mut clients {
        assert!(redis.next().unwrap().line.contains("revoked"));
    }
}

#[test]
#[ignore = "tests/run redis"]
fn buffer_limit_applies_to_all_threads_together() {
    let store = start(&["--memory-ceiling=256MiB"], |_| {});
    // The unread pipelines take 300 MB, of which each thread holds a third.
    let requests = encode(&["ECHO", &"x".repeat(10_000)]).repeat(5000);
    let clients = [(); 6].map(|()| {
        let mut redis = admitted(&store);
        redis.send(&requests);
        redis
    });
    let mut observer = admitted(&store);
    let all = format!("connected_clients:{}", clients.len() + 1);
    poll("an eviction", || (!observer.ask(&["INFO", "clients"]).contains(&all)).then_some(()));
}

#[test]
fn thread_count_out_of_range_is_refused() {
    for (count, expected) in [("0", "the minimum is 1"), ("33", "the maximum is 32")] {
        let (code, _, error) = outcome(&["run", "--resp-threads", count]);
        assert!(code != 0 && error.contains(expected), "{error}");
    }
}
