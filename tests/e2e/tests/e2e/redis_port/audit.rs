//! Administrative and flushing commands leave a trace, and a revocation says whom it disconnects.

use std::fs;

use haystack_e2e::text;
use serde_json::json;

use super::*;

#[test]
fn the_events_and_the_log_say_who_has_flushed_and_who_has_added_that_user() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    fs::write(&file, "correct-horse").unwrap();
    fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let mut store = Store::start(&["--resp-password-file", file.to_str().unwrap()]);
    let cluster = &store.cluster;
    let token =
        |line: &[&str]| cluster.order(line).lines().find(|it| it.starts_with("hsr_")).unwrap().to_owned();
    let login = |daemon, token: &str| {
        let client =
            redis::Client::open(format!("redis://contractor:{token}@{}", store.ports[daemon])).unwrap();
        poll("a login", || client.get_connection().ok())
    };
    let old = token(&["user", "add", "contractor", "--rights", "read,write,admin"]);
    let mut connections = [login(0, &old), login(1, &old)];
    let new = token(&["user", "passwd", "contractor"]);
    let _renewed = login(2, &new);
    let redis = &mut connections[1];
    redis::cmd("FLUSHALL").exec(redis).unwrap();
    redis::pipe().atomic().cmd("SELECT").arg(2).cmd("FLUSHDB").exec(redis).unwrap();
    redis::cmd("EVAL").arg("return redis.call('FlushDB')").arg(0).exec(redis).unwrap();
    redis::cmd("CONFIG").arg(&["SET", "requirepass", "hunter2"]).exec(redis).unwrap_err();
    redis::cmd("CONFIG").arg("RESETSTAT").exec(redis).unwrap();
    cluster.order(&["delete", "--prefix", "a\nb"]);
    cluster.order(&["config", "set", "pause_repairs", "yes"]);

    cluster.poll_json(&["user", "list"], |list| list["users"][0]["connections"] == json!([2, 1]));
    let revoked = cluster.order(&["user", "revoke", "contractor"]);
    assert!(revoked.contains("2 connections still use") || revoked.contains("not counting"), "{revoked}");
    cluster.order(&["user", "remove", "contractor"]);

    let logs = || NAMES.map(|name| cluster.log(name)).concat();
    let actions = [
        "user add contractor",
        "user passwd contractor",
        "FLUSHALL",
        "FLUSHDB in database 2",
        "EVAL of a script",
        "CONFIG RESETSTAT",
        "delete --db 0 --prefix",
        "config set pause_repairs true",
        "user revoke contractor",
        "user remove contractor",
    ];
    actions.iter().for_each(|action| poll(action, || logs().contains(action).then_some(())));
    let events =
        text(&cluster.ctl(&["events", "--connect", &cluster.address("n2"), "--timeout", "60"]).stdout);
    let flush = events.lines().find(|line| line.contains("FLUSHALL,")).unwrap();
    assert!(flush.contains("by user contractor from 127.") && flush.ends_with("on n2"), "{flush}");
    for secret in [&*old, &new, "hunter2", "sha256"] {
        assert!(!logs().contains(secret) && !events.contains(secret), "{secret}");
    }

    // A partial count must not pass for zero.
    store.cluster.kill("n3");
    store
        .cluster
        .poll_json(&["user", "list"], |list| list["users"][0].get("connections") == Some(&json!(null)));
}
