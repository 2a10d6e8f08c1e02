//! The `haystackctl` of this release and of the previous one each work with the other's daemons.

use std::path::PathBuf;

use haystack_e2e::{Cluster, binary, json};

use super::{Ctl, DURABLE, HOUR_MS, PREVIOUS};

fn check_operations(ctl: &Ctl) {
    ctl.ok("put op/a 1 --ttl 1h");
    ctl.run("txn", r#"{"then": [{"op": "incr", "key": "op/a"}, {"op": "incr", "key": "op/b"}]}"#, 0);
    assert_eq!(ctl.ok("incr op/a"), "3\n");
    assert!(ctl.json("ttl op/a")["ttl_ms"].as_u64().unwrap() <= HOUR_MS);
    assert_eq!(ctl.ok("list op/"), "op/a\nop/b\n");
    assert_eq!(ctl.ok("delete --prefix op/"), "2\n");
    assert!(ctl.token() < ctl.token());
}

fn check_data_commands(ctl: &Ctl) {
    let version = ctl.json("put key one")["version"].as_str().unwrap().to_owned();
    assert_eq!(ctl.json("get key")["value"], "one");
    ctl.ok(&format!("cas key --version {version} two"));
    ctl.ok("cas key --expect two three");
    assert!(ctl.run("--json cas key --absent four", "", 1).contains("three"));
    assert_eq!(ctl.json("delete key")["deleted"], true);
    ctl.run("get key", "", 1);
}

fn check_commands(haystackd: PathBuf, haystackctl: PathBuf) {
    let mut cluster = Cluster::bootstrap_keyed(haystackd, 3, DURABLE);
    let ctl = Ctl::new(haystackctl, &cluster);
    ctl.ok("wait --ready");
    check_data_commands(&ctl);
    let records = ctl.load("initial", 500);

    for line in ["members", "partitions", "where key"] {
        let out = ctl.ok(line);
        assert!(["n1", "n2", "n3"].iter().all(|name| out.contains(name)), "{line}: {out}");
    }
    assert!(ctl.json("coordinator")["coordinator"]["name"].is_string());
    assert_ne!(ctl.ok("events"), "");
    ctl.ok("config set max_concurrent_repairs 7");
    cluster
        .poll_json(&["config", "get", "max_concurrent_repairs"], |answer| answer.to_string().contains('7'));
    assert!(ctl.ok("config get").contains("max_concurrent_repairs"));
    ctl.ok("transfer-leader 1 n2");
    ctl.ok("plans --wait");
    ctl.ok("split 1 --wait");
    cluster.join("n4");
    cluster.poll_json(&["members"], |answer| {
        let mut members = answer["members"].as_array().into_iter().flatten();
        members.any(|member| member["name"] == "n4" && member["state"] == "up")
    });
    for line in ["drain n3 --wait", "keep n3", "rebalance --wait", "rolling-check --wait"] {
        ctl.ok(line);
    }
    // Expect six groups: the directory and five partitions. The exit status is not checked, since the cluster may look
    // degraded for a moment on a busy host.
    let status = json(&ctl.command("--json status").output().unwrap());
    assert_eq!(status["groups"].as_array().map(Vec::len), Some(6), "{status}");
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(4), "{status}");
    ctl.assert_data(&records);
    check_operations(&ctl);
    ctl.read("backup --verify -", &ctl.backup());
}

#[test]
#[ignore = "tests/run upgrade"]
fn the_previous_haystackctl_works_with_these_daemons() {
    check_commands(binary("haystackd"), PREVIOUS.binary("haystackctl"));
}

#[test]
#[ignore = "tests/run upgrade"]
fn this_haystackctl_works_with_the_previous_daemons() {
    check_commands(PREVIOUS.binary("haystackd"), binary("haystackctl"));
}
