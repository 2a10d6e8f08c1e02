//! A cluster of one node.

use std::time::Duration;
use std::{fs, thread};

use haystack_e2e::{Cluster, is_whole};

use super::{FLAGS, assert_holds, load, node_id, storage};

#[test]
fn single_node_is_healthy_until_it_has_had_peers() {
    let mut cluster = Cluster::durable(1, FLAGS);
    let records = load(&cluster, "a", 10);
    cluster.poll_json(&["plans"], |plans| plans["held_up"].is_string());
    let status = cluster.order(&["status"]);
    assert!(status.contains("ok: 1 of 1 nodes up") && !status.contains("blocked"), "{status}");
    assert!(is_whole(&cluster.ask(&["status"])));
    assert!(!cluster.ctl(&["rolling-check"]).status.success(), "a restart interrupts service");

    ["n2", "n3"].into_iter().for_each(|name| cluster.join(name));
    cluster.poll_json(&["status"], |status| {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        status["health"] == "ok" && nodes.filter(|node| node["replicas"] == 4).count() == 3
    });
    cluster.kill("n3");
    cluster.poll_json(&["status"], |status| status["health"] == "degraded");
    assert_holds(&cluster, &records);
}

#[test]
fn single_node_keeps_its_data_and_health_under_a_new_name_and_address() {
    let mut old = Cluster::durable(1, FLAGS);
    let mut new = Cluster::unstarted(1, &["--durable=true"]);
    let records = load(&old, "a", 10);
    old.kill_all();
    fs::rename(old.state_dir("n1"), new.state_dir("renamed")).unwrap();
    new.join_at("renamed", haystack_e2e::Place::at(new.address("n1")));
    new.poll_json(&["status"], |status| status["health"] == "ok" && status["nodes"][0]["name"] == "renamed");
    assert_holds(&new, &records);
    assert_eq!(node_id(&new, "renamed"), node_id(&old, "n1"));
    assert!(!new.log("renamed").contains("another name"));
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the outage must outlast the key, and any longer one passes too"
)]
fn keys_expire_while_a_single_node_is_down_or_waits_to_be_forked() {
    let mut cluster = Cluster::durable(1, &["--partitions", "1"]);
    cluster.order(&["put", "lasting", "v", "--ttl", "1h"]);
    for is_forked in [false, true] {
        cluster.order(&["put", "token", "v", "--ttl", "1s"]);
        cluster.kill_all();
        thread::sleep(Duration::from_millis(2500));
        if is_forked {
            storage(&["fork"], &[cluster.state_dir("n1")], 0);
        }
        cluster.start("n1");
        assert_eq!(cluster.order(&["--timeout", "60", "list"]).trim(), "lasting", "forked: {is_forked}");
    }
}
