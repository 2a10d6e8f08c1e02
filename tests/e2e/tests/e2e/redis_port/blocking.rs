//! Blocking commands with threads, signals and backups.

use haystack_e2e::poll;
use haystack_e2e::process::outcome;

use super::Store;
use super::raw::{Raw, ask, read, send};

const REDELIVER: &[&str] = &["--resp-redeliver", "true"];

fn blocked_clients(redis: &mut Raw) -> usize {
    let info = ask(redis, "INFO clients");
    info.split_once("blocked_clients:").unwrap().1.split_once('\\').unwrap().0.parse().unwrap()
}

fn await_blocked(redis: &mut Raw, count: usize) {
    poll(&format!("{count} blocked clients"), || (blocked_clients(redis) == count).then_some(()));
}

#[test]
fn wait_ends_with_client_unblock_a_revoked_token_or_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users").display().to_string();
    let [app, other] = ["app", "other"]
        .map(|name| format!("AUTH {name} {}", outcome(&["user", "add", name, "--file", &file]).1.trim()));
    let mut store = Store::start(&["--resp-threads", "2", "--resp-users", &file]);
    let [mut client, mut control, mut stranger] = [&app, &app, &other].map(|auth| {
        let mut redis = store.raw(0);
        assert_eq!(ask(&mut redis, auth), "+OK");
        redis
    });
    let unblock = ask(&mut client, "CLIENT ID").replace(':', "CLIENT UNBLOCK ");
    for (reason, expected) in [("TIMEOUT", "*-1"), ("ERROR", "-UNBLOCKED")] {
        assert_eq!(ask(&mut control, &unblock), ":0");
        send(&mut client, "BLPOP q 0");
        await_blocked(&mut control, 1);
        assert_eq!(ask(&mut stranger, &unblock), ":0");
        assert_eq!(ask(&mut control, &format!("{unblock} {reason}")), ":1");
        assert!(read(&mut client).starts_with(expected));
    }
    send(&mut client, "BLPOP q 0");
    send(&mut stranger, "BLPOP q 0");
    await_blocked(&mut control, 2);
    outcome(&["user", "remove", "other", "--file", &file]);
    store.cluster.signal("n1", "HUP");
    assert!(read(&mut stranger).starts_with("-NOAUTH"));
    store.cluster.stop("n1");
    assert!(client.next().is_none());
}

#[test]
#[ignore = "tests/run redis"]
fn unacked_deliveries_in_a_backup_are_requeued_after_its_restore() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    let source = Store::start(REDELIVER);
    let mut client = source.raw(0);
    assert_eq!(ask(&mut client, "SELECT 1;RPUSH q 1 2;BLPOP q 0;BLPOP q 0"), "*2 $1 q $1 2");
    source.cluster.order(&["backup", &file]);
    drop(source);
    let target = Store::start(REDELIVER);
    target.cluster.order(&["restore", &file]);
    assert_eq!(ask(&mut target.raw(0), "SELECT 1;BLMPOP 0 1 q LEFT COUNT 3"), "*2 $1 q *2 $1 1 $1 2");
}

#[test]
#[ignore = "tests/run redis"]
fn blocked_commands_beyond_the_memory_limit_are_refused() {
    let store = Store::start(&["--resp-threads", "8"]);
    let reply = store.raw(0).ask(&[&["BLPOP"][..], &vec!["q"; 140_000], &["0"]].concat());
    assert!(reply.starts_with("-ERR the blocked commands"), "{reply}");
}
