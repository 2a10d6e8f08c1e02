//! Automatic splits with real daemons.

use haystack_client::Client;
use haystack_e2e::metrics::get;
use haystack_e2e::{Cluster, feed, poll, ports, text};
use serde_json::Value;
use tokio::task::JoinSet;

const AUTO: &[&str] = &["--partitions", "auto"];

fn partition_count(status: &Value) -> usize {
    status["groups"].as_array().map_or(0, |groups| groups.len().saturating_sub(1))
}

/// Stores 1.5 MB under keys that start with `prefix`.
fn load(cluster: &Cluster, prefix: &str) {
    let lines: String = (0..1500).map(|key| format!("{prefix}{key}\t{key:01000}\n")).collect();
    let loaded = feed(&mut cluster.ctl_command(&["load", "-", "--timeout", "60"]), lines.as_bytes());
    assert!(loaded.status.success(), "{loaded:?}");
}

fn await_reason(cluster: &Cluster, reason: &str) {
    let field = format!("\"reason\":\"{reason}\"");
    poll(&field, || text(&cluster.ctl(&["events", "--json"]).stdout).contains(&field).then_some(()));
}

#[test]
#[ignore = "tests/run e2e"]
fn cluster_that_opts_in_splits_by_size_after_a_restart_and_explains_what_it_does() {
    let mut cluster = Cluster::durable(3, &["--partitions", "1"]);
    assert_eq!(cluster.ask(&["config", "get"])["auto_split"], false);
    assert_eq!(cluster.ctl(&["config", "set", "partition_size", "512"]).status.code(), Some(2));
    cluster.order(&["config", "set", "partition_size", "1MiB"]);
    cluster.order(&["config", "set", "auto_split", "yes"]);
    load(&cluster, "{tag}");
    let page = ports::address();
    cluster.kill_all();
    cluster.add_flags("n1", &["--metrics", &page]);
    cluster.start_all();
    let status =
        cluster.poll_json(&["status"], |status| status["warnings"].to_string().contains("cannot be split"));
    assert_eq!(partition_count(&status), 1);

    load(&cluster, "key");
    await_reason(&cluster, "size");
    let explanation = "because its size exceeds partition_size";
    poll("the reason in the events", || cluster.order(&["events"]).contains(explanation).then_some(()));
    poll("the reason on the page", || get(&page, "/page.json").1.contains(explanation).then_some(()));
}

#[test]
fn neither_founders_nor_new_nodes_cause_a_split() {
    let mut cluster = Cluster::found(5, AUTO);
    cluster.join("n6");
    cluster.poll_json(&["status"], |status| status["nodes"][5]["state"] == "up");
    cluster.order(&["rebalance", "--wait", "--timeout", "120"]);
    assert_eq!(partition_count(&cluster.ask(&["status"])), 1);
}

#[test]
#[ignore = "tests/run e2e"]
fn new_nodes_take_the_neighbours_of_a_hash_tag_that_fills_its_nodes() {
    let mut cluster = Cluster::found(3, &[AUTO, &["--memory-limit", "4MiB"]].concat());
    let value = "v".repeat(100_000);
    let put = |cluster: &Cluster, key: &str| cluster.ctl(&["put", key, &value]).status.success();
    let fill = |cluster: &Cluster| assert!((0..50).any(|key| !put(cluster, &format!("{{tag}}{key}"))));
    fill(&cluster);
    ["n4", "n5", "n6"].into_iter().for_each(|name| cluster.join(name));
    cluster.poll_json(&["status"], |status| partition_count(status) == 3);
    cluster.order(&["rebalance", "--wait", "--timeout", "120"]);
    fill(&cluster);
    assert!((0..10).all(|key| put(&cluster, &format!("key{key}"))), "{}", cluster.order(&["partitions"]));
}

#[test]
#[ignore = "tests/run e2e"]
fn burst_of_watches_beyond_the_limit_of_one_partition_succeeds() {
    let cluster = Cluster::found(1, &[AUTO, &["--replicas", "1"]].concat());
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
        let client = Client::connect(cluster.client()).await.unwrap();
        let mut tasks = JoinSet::new();
        for task in 0..100 {
            let client = client.clone();
            tasks.spawn(async move {
                // A subscription counts towards the limit for minutes after its watch is dropped.
                for number in 0..120 {
                    drop(client.watch(format!("{task}/{number}")).await.unwrap());
                }
            });
        }
        tasks.join_all().await;
    });
    await_reason(&cluster, "watchers");
}
