//! Expiry, counters, transactions and prefixes.

use std::fs::File;

use haystack_client::BlockingClient;
use haystack_e2e::{binary, poll};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::*;

#[test]
fn keys_expire_and_counters_increment() {
    let cluster = &cluster();
    let version = ok(cluster, "put k v --ttl 1h");
    assert!((3000.0..=3600.0).contains(&ttl(cluster, "k")));
    fails(cluster, "cas k --expect x w --ttl 1ms", 1, &format!("is `v`, version {version}"));
    let version = ok(cluster, &format!("cas k --version {} w --ttl 2h", version.trim()));
    assert!(cluster.ask(&["ttl", "k"])["ttl_ms"].as_u64().unwrap() > 3_600_000);
    assert_eq!(ok(cluster, "persist k") + &ok(cluster, "ttl k"), "none\n");
    assert_eq!(cluster.ask(&["ttl", "k"]), json!({ "key": "k", "found": true, "ttl_ms": null }));
    assert_eq!(cluster.ask(&["get", "k"])["version"], version.trim());
    assert_eq!(cluster.ask(&["expire", "k", "20ms"]), json!({ "key": "k", "found": true }));
    poll("the key to expire", || (cluster.ctl(&["get", "k"]).status.code() == Some(1)).then_some(()));
    for line in ["ttl k", "expire k 1s", "persist k"] {
        fails(cluster, line, 1, "there is no key `k`");
    }

    assert_eq!(ok(cluster, "incr n") + &ok(cluster, "incr n -6"), "1\n-5\n");
    assert_eq!(cluster.ask(&["incr", "n", "7"]), json!({ "key": "n", "value": 2 }));
    fails(cluster, "incr n 9223372036854775807", 3, "would leave the range");
    let full = command(cluster, "incr n").stdout(File::create("/dev/full").unwrap()).output().unwrap();
    assert!(checked(&full, 2).1.contains("the counter was set to 3"));
    ok(cluster, "put word two");
    fails(cluster, "incr word", 3, "a trailing newline, leading zeros and a plus sign");

    assert_eq!(ok(cluster, "incr window 2 --ttl 1h") + &ok(cluster, "incr window --ttl 9h"), "2\n3\n");
    assert!((3000.0..=3600.0).contains(&ttl(cluster, "window")));
    assert_eq!(cluster.ask(&["incr", "n", "--ttl", "1h"]), json!({ "key": "n", "value": 4 }));
    assert_eq!(ok(cluster, "ttl n"), "none\n");
}

#[test]
fn txn_help_example_runs_both_branches_and_rejected_transactions_change_nothing() {
    let cluster = &cluster();
    let help = text(&Command::new(binary("haystackctl")).args(["txn", "--help"]).output().unwrap().stdout);
    let example = help.split_once("echo '").unwrap().1.split_once('\'').unwrap().0;
    ok(cluster, "put alice 25");
    assert_eq!(run(cluster, "txn", example, 0).0, "alice\t15\nbob\t10\n");
    assert!(ttl(cluster, "transfer/7") > 80_000.0);
    let answer: Value = serde_json::from_str(&run(cluster, "txn --json", example, 1).0).unwrap();
    let version = &cluster.ask(&["get", "alice"])["version"];
    let read = json!({ "op": "get", "key": "alice", "found": true, "value": "15", "version": version, "ttl_ms": null });
    assert_eq!(answer, json!({ "succeeded": false, "branch": "else", "results": [read] }));

    let encoded = r#"{"then": [{"op": "put", "key_b64": "/w==", "value_b64": "AP8="}, {"op": "get", "key_b64": "/w=="}]}"#;
    assert_eq!(run(cluster, "txn", encoded, 0).0, "{\"key_b64\":\"/w==\",\"value_b64\":\"AP8=\"}\n");

    let missing =
        r#"{"then": [{"op": "get", "key": "no"}, {"op": "ttl", "key": "no"}, {"op": "get", "key": "bob"}]}"#;
    let (out, _) = run(cluster, "txn", missing, 0);
    assert_eq!(out, format!("{0}\n{0}\nbob\t10\n", json!({ "key": "no", "found": false })));

    let delete = json!({ "op": "delete", "key": "alice" });
    for (then, status, phrase) in [
        (vec![delete.clone(), json!({ "op": "incr", "key": "transfer/7" })], 3, "not a decimal"),
        (
            vec![delete.clone(), json!({ "op": "delete", "key": "k".repeat(70_000) })],
            3,
            "the maximum is 65536",
        ),
        (vec![delete, json!({ "op": "get", "kye": "bob" })], 2, "unknown field `kye`"),
    ] {
        let (_, said) = run(cluster, "txn", json!({ "then": then }).to_string(), status);
        assert!(said.contains(phrase), "{said}");
    }
    assert_eq!(ok(cluster, "get alice"), "15");
}

#[test]
#[ignore = "tests/run e2e"]
fn an_interrupted_prefix_delete_says_how_many_keys_are_gone() {
    let cluster = &cluster();
    let keys: String = (0..30_000).map(|n| format!("k{n}\n")).collect();
    run(cluster, "load -", keys, 0);
    let mut watch = BlockingClient::connect(cluster.client().timeout(TIMEOUT)).unwrap().watch("k0").unwrap();
    let delete = spawn(&mut command(cluster, "delete --prefix k"));
    watch.next_timeout(TIMEOUT).unwrap().unwrap();
    delete.signal(Signal::INT);
    let out = delete.out.rest();
    let said = delete.err.rest();
    let left = ok(cluster, "list").lines().count();
    if out.is_empty() {
        assert!(
            said.contains(&format!("interrupted\ndeleted {} keys, and others may remain", 30_000 - left)),
            "{said}"
        );
        delete.expect_exit(1);
    } else {
        // On a busy host, the delete can finish all its batches (about 30) before the signal arrives.
        assert_eq!((&*out, left), ("30000\n", 0));
    }
}

#[test]
fn prefixes_are_listed_dumped_and_deleted_in_key_order() {
    let cluster = &cluster();
    let records: String = (0..3000).map(|n| format!("app/{n:04}\t{n:0500}\n")).collect();
    run(cluster, "load -", format!("{records}app\t1\napq\t2\n{{\"key\":\"app/x\\ny\",\"value\":\"\"}}\n"), 0);
    let keys: String = (0..3000).map(|n| format!("app/{n:04}\n")).collect();
    assert!(ok(cluster, "list app/") == keys + "{\"key\":\"app/x\\ny\"}\n");
    assert!(ok(cluster, "dump --prefix app/") == records + "{\"key_b64\":\"YXBwL3gKeQ==\",\"value\":\"\"}\n");
    let version = &cluster.ask(&["get", "apq"])["version"];
    assert_eq!(cluster.ask(&["list", "apq"]), json!({ "key": "apq", "version": version, "ttl_ms": null }));
    let full = command(cluster, "list apq").stdout(File::create("/dev/full").unwrap()).output().unwrap();
    assert!(checked(&full, 2).1.contains("cannot write"));

    assert_eq!(ok(cluster, "list -0 app/x"), "app/x\ny\0");
    fails(cluster, "list -0 --json", 2, "use one of them");
    run(cluster, "load -", r#"{"key":"app/y\u0000","value":""}"#, 0);
    fails(cluster, "list -0 app/", 2, "after 3001 keys: the key `app/y\\x00` contains a NUL");
    for verb in ["list", "dump", "delete"] {
        fails(cluster, &format!("{verb} --prefix app*"), 0, "not a glob");
    }
    assert_eq!(run(cluster, "list zz", "", 0), (String::new(), String::new()));

    assert_eq!(ok(cluster, "delete --prefix app/"), "3002\n");
    assert_eq!(cluster.ask(&["delete", "--prefix", "app/"]), json!({ "prefix": "app/", "deleted": 0 }));
    let everything = ["delete", "--prefix", ""];
    assert!(checked(&cluster.ctl(&everything), 2).1.contains("Pass --yes"));
    assert_eq!(ok(cluster, "list --prefix ap"), "app\napq\n");
    assert_eq!(cluster.order(&[&everything[..], &["--yes"]].concat()).trim(), "2");
    assert_eq!(ok(cluster, "list"), "");
}
