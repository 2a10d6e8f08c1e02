//! The examples of the client library.

use std::process::Stdio;

use haystack_e2e::process::{self, Process};
use haystack_e2e::{Cluster, binary};

fn start(cluster: &Cluster, name: &str, args: &[&str]) -> Process {
    let mut command = process::command(binary(&format!("examples/{name}")));
    Process::start(command.args(args).args(cluster.addresses()).stdout(Stdio::piped()))
}

/// Waits for an output line that contains `text`, and returns the part of the line after `text`.
fn after(example: &Process, text: &str) -> String {
    example.until(text).pop().unwrap().split_once(text).unwrap().1.to_owned()
}

fn cluster() -> Cluster {
    Cluster::found(1, &["--partitions", "4", "--replicas", "1"])
}

#[test]
fn leader_election_replaces_a_killed_leader() {
    let cluster = cluster();
    let token = |example: &Process| after(example, "leads with token ").parse::<u64>().unwrap();
    let first = start(&cluster, "leader_election", &["first"]);
    let first_token = token(&first);
    let second = start(&cluster, "leader_election", &["second"]);
    after(&second, "is a candidate");
    drop(first);
    assert!(token(&second) > first_token);
    cluster.poll_json(&["get", "election/last-worker"], |found| found["value"] == "second");
}

#[test]
fn config_watcher_follows_changes() {
    let cluster = cluster();
    cluster.order(&["put", "config/a", "1"]);
    let example = start(&cluster, "config_watcher", &[]);
    assert_eq!(after(&example, ""), r#"{"config/a": "1"}"#);
    cluster.order(&["put", "config/b", "2"]);
    assert_eq!(after(&example, ""), r#"{"config/a": "1", "config/b": "2"}"#);
    cluster.order(&["delete", "config/a"]);
    assert_eq!(after(&example, ""), r#"{"config/b": "2"}"#);
}

#[test]
fn transfer_example_preserves_the_total_balance() {
    // The transfers all conflict across partitions. Synced one by one on a busy disk, they would exceed the default timeout.
    let cluster = Cluster::found(1, &["--partitions=4", "--durable=false"]);
    let example = start(&cluster, "transfer", &[]);
    assert_eq!(after(&example, "total "), "300");
    example.expect_exit(0);
}

#[test]
fn tour_example_succeeds() {
    let cluster = cluster();
    let example = start(&cluster, "tour", &[]);
    assert!(after(&example, "tour/77 is ").starts_with("b\"77\""));
    example.expect_exit(0);
}
