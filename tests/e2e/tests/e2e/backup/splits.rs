//! Restores into clusters that split automatically.

use std::collections::BTreeMap;

use haystack_e2e::{Cluster, binary, ctl_command, feed, text};
use haystack_wire::keys::Rights;
use serde_json::{Value, json};

/// A backup of `count` values of 10 kB, whose keys start with `prefix`.
fn backup(prefix: &str, count: usize) -> Vec<u8> {
    let value = "v".repeat(10_000);
    let lines: String = (0..count).map(|key| format!("{prefix}{key}\t{value}\n")).collect();
    backup_of(&lines)
}

/// A backup of what `load` makes of these lines.
fn backup_of(lines: &str) -> Vec<u8> {
    let cluster = Cluster::found(1, &["--partitions", "1", "--replicas", "1"]);
    assert!(feed(&mut cluster.ctl_command(&["load", "-"]), lines.as_bytes()).status.success());
    cluster.ctl(&["backup", "-"]).stdout
}

/// Restores a backup, and returns the messages.
fn restore(cluster: &Cluster, backup: &[u8], expected_status: i32) -> String {
    let output = feed(&mut cluster.ctl_command(&["restore", "-"]), backup);
    assert_eq!(output.status.code(), Some(expected_status), "{}", text(&output.stderr));
    text(&output.stderr)
}

#[test]
#[ignore = "tests/run e2e"]
fn only_an_automatic_cluster_with_divisible_data_is_split_to_the_partition_size() {
    for (partitions, prefix, expected) in [("auto", "k", 4), ("auto", "{tag}", 1), ("1", "k", 1)] {
        let cluster = Cluster::durable(1, &["--partitions", partitions, "--replicas", "1"]);
        cluster.order(&["config", "set", "partition_size", "1MiB"]);
        restore(&cluster, &backup(prefix, 300), 0);
        let status = cluster.ask(&["status"]);
        assert_eq!(status["groups"].as_array().unwrap().len() - 1, expected, "{partitions} {prefix}");
        // A transaction across partitions would keep its values in memory twice, until its reply is acknowledged.
        assert_eq!(status["answers"][0]["counters"]["store.prepares"], 0, "{partitions} {prefix}");
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn collections_count_with_their_elements_and_neither_they_nor_databases_are_divided() {
    for (database, lists, expected) in [(0, 100, 4), (0, 1, 1), (1, 100, 1)] {
        let elements = Vec::from_iter((0..300 / lists).map(|n| json!(format!("{n:10000}"))));
        let list =
            |key| json!({ "db": database, "key": format!("k{key}"), "type": "list", "elements": elements });
        let lines: String = (0..lists).map(|key| format!("{}\n", list(key))).collect();
        let cluster = Cluster::durable(1, &["--partitions", "auto", "--replicas", "1"]);
        cluster.order(&["config", "set", "partition_size", "1MiB"]);
        let messages = restore(&cluster, &backup_of(&lines), 0);
        assert_eq!(messages.contains("splitting"), expected > 1, "{messages}");
        let groups = cluster.ask(&["status"])["groups"].as_array().unwrap().len();
        assert_eq!(groups - 1, expected, "{lists} lists in database {database}");

        let mut restored: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for line in text(&cluster.ctl(&["dump", "--json"]).stdout).lines() {
            let part: Value = serde_json::from_str(line).unwrap();
            restored
                .entry(part["key"].to_string())
                .or_default()
                .extend_from_slice(part["elements"].as_array().unwrap());
        }
        assert!(restored.len() == lists && restored.values().all(|list| *list == elements));
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn backup_larger_than_a_node_is_spread_unless_it_cannot_fit() {
    let mut cluster = Cluster::found(3, &["--partitions", "auto", "--memory-limit", "4MiB"]);
    ["n4", "n5", "n6"].into_iter().for_each(|name| cluster.join(name));
    let is_up = |node: &&Value| node["state"] == "up";
    cluster.poll_json(&["status"], |status| {
        status["nodes"].as_array().into_iter().flatten().filter(is_up).count() == 6
    });

    let refusal = restore(&cluster, &backup("k", 900), 3);
    assert!(refusal.contains("memory_limit") && !refusal.contains("splitting"), "{refusal}");
    restore(&cluster, &backup("k", 500), 0);
    assert_eq!(text(&cluster.ctl(&["list", "k"]).stdout).lines().count(), 500);
}

#[test]
fn key_without_the_admin_right_is_refused_before_any_split() {
    let cluster =
        Cluster::bootstrap_keyed(binary("haystackd"), 1, &["--partitions", "auto", "--replicas", "1"]);
    cluster.order(&["config", "set", "partition_size", "1MiB"]);
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, cluster.client_key(Rights { admin: false, ..Rights::ALL })).unwrap();
    let mut command = ctl_command(&cluster.address("n1"), &["restore", "-", "--key-file"]);
    let output = feed(command.arg(key.path()), &backup("k", 300));
    let messages = text(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{messages}");
    assert!(messages.contains("no right") && !messages.contains("splitting"), "{messages}");
}
