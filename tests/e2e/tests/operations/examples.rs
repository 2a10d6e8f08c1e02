//! The examples of the client library.

use std::io::{BufRead, BufReader, Lines};
use std::process::{Child, ChildStdout, Command, Stdio};

use haystack_e2e::{Cluster, binary};

/// A running example. It is killed when dropped, and its output ends after a minute at the latest.
struct Example {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Example {
    fn start(cluster: &Cluster, name: &str, args: &[&str]) -> Self {
        // `timeout` is the child, so `setpriv` passes its death on to the example.
        let mut process = Command::new("timeout")
            .args(["60", "setpriv", "--pdeathsig", "KILL"])
            .arg(binary(&format!("examples/{name}")))
            .args(args)
            .args(cluster.addresses())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self { lines: BufReader::new(process.stdout.take().unwrap()).lines(), process }
    }

    /// The rest of the next line that contains `text`.
    fn after(&mut self, text: &str) -> String {
        let rest = self.lines.find_map(|line| Some(line.unwrap().split_once(text)?.1.to_owned()));
        rest.unwrap_or_else(|| panic!("the example did not print `{text}`"))
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn cluster() -> Cluster {
    Cluster::found(1, &["--partitions", "4", "--replicas", "1"])
}

#[test]
fn leader_election_replaces_a_killed_leader() {
    let cluster = cluster();
    let token = |example: &mut Example| example.after("leads with token ").parse::<u64>().unwrap();
    let mut first = Example::start(&cluster, "leader_election", &["first"]);
    let first_token = token(&mut first);
    let mut second = Example::start(&cluster, "leader_election", &["second"]);
    second.after("is a candidate");
    drop(first);
    assert!(token(&mut second) > first_token);
    cluster.ask_until(&["get", "election/last-worker"], |found| found["value"] == "second");
}

#[test]
fn config_watcher_follows_changes() {
    let cluster = cluster();
    cluster.order(&["put", "config/a", "1"]);
    let mut example = Example::start(&cluster, "config_watcher", &[]);
    assert_eq!(example.after(""), r#"{"config/a": "1"}"#);
    cluster.order(&["put", "config/b", "2"]);
    assert_eq!(example.after(""), r#"{"config/a": "1", "config/b": "2"}"#);
    cluster.order(&["delete", "config/a"]);
    assert_eq!(example.after(""), r#"{"config/b": "2"}"#);
}

#[test]
fn transfer_keeps_the_total() {
    let cluster = cluster();
    let mut example = Example::start(&cluster, "transfer", &[]);
    assert_eq!(example.after("total "), "300");
    assert!(example.process.wait().unwrap().success());
}

#[test]
fn tour_runs() {
    let cluster = cluster();
    let mut example = Example::start(&cluster, "tour", &[]);
    assert!(example.after("tour/77 is ").starts_with("b\"77\""));
    assert!(example.process.wait().unwrap().success());
}
