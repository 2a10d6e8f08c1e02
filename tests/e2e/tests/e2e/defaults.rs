//! What a daemon does if its config says nothing.

mod presets;

use std::fs;

use haystack_e2e::{Cluster, poll};
use serde_json::Value;

/// How many nodes `status` reports as being in memory mode without having been told so.
fn untold(status: &Value) -> usize {
    let is_untold = |node: &&Value| node["concerns"].as_array().unwrap().contains(&"memory_mode".into());
    status["nodes"].as_array().unwrap().iter().filter(is_untold).count()
}

#[test]
fn a_plain_config_keeps_acknowledged_writes_through_a_stop_and_a_crash() {
    let mut cluster = Cluster::found(1, &[]);
    cluster.order(&["put", "order/1", "paid"]);
    cluster.stop("n1");
    cluster.start_all();
    cluster.order(&["put", "order/2", "sent"]);
    cluster.kill_all();
    cluster.start_all();
    assert_eq!(["order/1", "order/2"].map(|key| cluster.order(&["get", key])), ["paid", "sent"]);
    assert_eq!(untold(&cluster.ask(&["status"])), 0);
}

#[test]
fn a_memory_cluster_keeps_its_mode_without_the_key_and_says_so_until_it_is_told() {
    const NAMES: [&str; 3] = ["n1", "n2", "n3"];
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("haystackd.toml");
    fs::write(&config, "durable = false").unwrap();
    let mut cluster = Cluster::found(3, &["--config", config.to_str().unwrap()]);
    cluster.order(&["put", "kept", "yes"]);
    assert_eq!(untold(&cluster.ask(&["status"])), 0);

    fs::write(&config, "").unwrap();
    for name in NAMES {
        cluster.order(&["rolling-check", "--wait"]);
        cluster.stop(name);
        cluster.start_all();
    }
    for name in NAMES {
        let status = || Some(cluster.json_at(name, &["status"])).filter(|status| untold(status) == 3);
        assert_eq!(poll("the concern of all nodes", status)["storage"]["mode"], "memory");
    }
    let said = haystack_e2e::text(&cluster.ctl(&["status"]).stdout);
    assert!(
        said.contains("although its config does not say so") && said.contains("`durable = false`"),
        "{said}"
    );
    assert_eq!(cluster.order(&["get", "kept"]), "yes");

    fs::write(&config, "durable = false").unwrap();
    NAMES.iter().for_each(|name| cluster.signal(name, "HUP"));
    cluster.poll_json(&["status"], |status| untold(status) == 0);
}

#[test]
fn an_empty_node_is_durable_even_in_a_memory_cluster() {
    let mut cluster = Cluster::unstarted(1, &[]);
    cluster.add_flags("n1", &["--durable=false"]);
    cluster.start_all();
    cluster.join("n2");
    let is_durable = |node: &Value| node["name"] == "n2" && node["durable"] == true;
    cluster.poll_json(&["status"], |status| {
        status["nodes"].as_array().is_some_and(|all| all.iter().any(is_durable))
    });
}
