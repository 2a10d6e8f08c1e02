//! Tests of `haystackctl watch`.

mod memory;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::collections::{call, with_redis_port};
use super::*;

pub(super) fn token(line: &str) -> &str {
    line.split_once("resume token: ").unwrap_or_else(|| panic!("no token in: {line}")).1.trim()
}

#[test]
fn a_watch_prints_each_change_once_and_resumes_from_any_token() {
    let cluster = &cluster();
    let watch = spawn(&mut command(cluster, "watch --prefix app/"));
    let established = watch.err.next();
    for (line, event) in [
        ("put app/a 1", "put\tapp/a\t1"),
        ("delete app/a", "delete\tapp/a"),
        ("put app/a 2 --ttl 1ms", "put\tapp/a\t2"),
        ("put other 1", "expire\tapp/a"),
    ] {
        ok(cluster, line);
        assert_eq!(watch.out.next(), event);
    }
    watch.signal(Signal::INT);
    let (out, stopped) = watch.expect_exit(0);
    assert_eq!(out, "");
    let version = ok(cluster, "put app/a 3");

    let resume =
        |token: &str| spawn(&mut command(cluster, &format!("watch --prefix app/ --json --resume {token}")));
    let next = |watch: &Process| serde_json::from_str::<Value>(&watch.out.next()).unwrap();
    let mut missed = next(&resume(token(&stopped)));
    assert!(missed["resume_token"].take().is_string());
    assert_eq!(
        missed,
        json!({ "event": "put", "key": "app/a", "value": "3", "version": version.trim(), "resume_token": null })
    );
    let first = next(&resume(token(&established)));
    assert_eq!(first["value"], "1");
    assert_eq!(next(&resume(first["resume_token"].as_str().unwrap()))["event"], "delete");

    // Restore the default action of SIGHUP, in case the test runs under `nohup`.
    let plain = command(cluster, "watch k");
    let watch = spawn(
        Command::new("env").arg("--default-signal=HUP").arg(plain.get_program()).args(plain.get_args()),
    );
    watch.err.next();
    watch.signal(Signal::HUP);
    assert!(watch.expect_exit(0).1.contains("stopped watching; resume token: "));

    fails(cluster, &format!("watch app/ --resume {}", token(&stopped)), 2, "another key or prefix");
    fails(cluster, &format!("watch --prefix app/ --resume {}", &token(&stopped)[1..]), 2, "damaged");
}

#[test]
fn an_initial_watch_prints_the_existing_keys_and_then_their_changes() {
    let (cluster, mut redis) = with_redis_port(&[]);
    let cluster = &cluster;
    for line in ["SET app/a 1", "SET app/ab 2", "SADD app/s x", "SET other 1"] {
        call::<()>(&mut redis, line);
    }
    let [prefix, key, absent] = ["--prefix app/", "app/a --json", "app/"]
        .map(|keys| spawn(&mut command(cluster, &format!("watch --initial {keys}"))));
    let mut existing = [(); 3].map(|()| prefix.out.next());
    existing.sort();
    assert_eq!(existing, ["put\tapp/a\t1", "put\tapp/ab\t2", "put\t{\"key\":\"app/s\",\"type\":\"set\"}"]);
    assert_eq!([prefix.out.next(), absent.out.next()], ["synced"; 2]);
    let next = || {
        let mut line = serde_json::from_str::<Value>(&key.out.next()).unwrap();
        (line.as_object_mut().unwrap().remove("version").is_some(), line)
    };
    assert_eq!(next(), (true, json!({ "event": "put", "key": "app/a", "value": "1" })));
    assert_eq!(next(), (false, json!({ "event": "synced" })));

    ok(cluster, "delete app/a");
    assert_eq!(prefix.out.next(), "delete\tapp/a");
    assert_eq!(next(), (true, json!({ "event": "delete", "key": "app/a" })));
    prefix.signal(Signal::INT);
    assert_eq!(prefix.expect_exit(0), (String::new(), String::new()));
    fails(cluster, "watch k --initial --resume x", 2, "--initial");
}

#[test]
fn an_initial_watch_that_has_missed_changes_starts_over() {
    let cluster = &Cluster::found(1, &["--partitions=16"]);
    let watch = spawn(&mut command(cluster, "watch k --initial"));
    assert_eq!(watch.out.next(), "synced");
    watch.signal(Signal::STOP);
    run(cluster, "load -", format!("k\t{}\n", "v".repeat(1 << 19)).repeat(14), 0);
    ok(cluster, "put k last");
    watch.signal(Signal::CONT);
    // A poll that was waiting may still bring the first changes.
    while watch.out.next() != "reset" {}
    assert_eq!([watch.out.next(), watch.out.next()], ["put\tk\tlast", "synced"]);
}

#[test]
fn a_redis_client_sees_native_writes() {
    type Changes = (String, Vec<(String, Option<String>, Option<String>)>);
    let (cluster, mut redis) = with_redis_port(&[]);
    let (cursor, events): Changes = call(&mut redis, "HAYSTACK.CHANGES app/ 0");
    assert_eq!(events, [("synced".into(), None, None)]);
    ok(&cluster, "put app/a 1");
    let (_, events): Changes = call(&mut redis, &format!("HAYSTACK.CHANGES app/ {cursor} BLOCK 0"));
    assert_eq!(events, [("put".into(), Some("app/a".into()), Some("1".into()))]);
}

#[test]
fn a_closed_pipe_ends_an_idle_watch_and_missed_changes_are_an_error() {
    let cluster = &Cluster::found(1, &["--partitions=16"]);
    let mut process =
        command(cluster, "watch k").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let said = Lines::of(process.stderr.take());
    let established = said.next();
    drop(process.stdout.take());
    assert_eq!((said.rest(), process.wait().unwrap().code()), (String::new(), Some(0)));

    // Write 6 MiB to overflow the change history, which holds 4 MiB per partition when there are 16.
    run(cluster, "load -", format!("k\t{}\n", "v".repeat(1 << 19)).repeat(12), 0);
    fails(cluster, &format!("watch k --resume {}", token(&established)), 3, "without --resume");
}

#[test]
fn a_change_has_the_type_that_the_key_had_then() {
    let (cluster, mut redis) = with_redis_port(&[]);
    let watch = spawn(&mut command(&cluster, "watch k"));
    let established = watch.err.next();
    let changes = [
        ("RPUSH k a", "put\t{\"key\":\"k\",\"type\":\"list\"}", Some("list")),
        ("SET k ", "put\tk", None),
        ("DEL k", "delete\tk", None),
        ("HSET k f v", "put\t{\"key\":\"k\",\"type\":\"hash\"}", Some("hash")),
        ("EXPIRE k 1000", "put\t{\"key\":\"k\",\"type\":\"hash\"}", Some("hash")),
        ("SET k v", "put\tk\tv", None),
    ];
    for (line, event, _) in changes {
        call::<()>(&mut redis, line);
        assert_eq!(watch.out.next(), event);
    }
    let resumed = spawn(&mut command(&cluster, &format!("watch k --json --resume {}", token(&established))));
    for (line, _, kind) in changes {
        assert_eq!(
            serde_json::from_str::<Value>(&resumed.out.next()).unwrap()["type"].as_str(),
            kind,
            "{line}"
        );
    }
}
