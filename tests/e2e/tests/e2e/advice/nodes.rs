//! Nodes that are lost, or run at the wrong address or for the wrong cluster.

use std::fs;

use haystack_e2e::{Cluster, Place, poll, ports, text};

use super::{follow, reported, until_cured};

/// Follows the advice of `status` to `recover`, and then the advice of that command.
fn recover(cluster: &Cluster) {
    let status = text(&cluster.ctl(&["status", "--timeout", "60"]).stdout);
    let proposal = poll("a proposal for all groups", || {
        Some(follow(cluster, &status, "recover", &[]))
            .filter(|it| it.contains("`haystackctl recover --apply"))
    });
    follow(cluster, &proposal, "recover --apply", &[]);
}

fn is_served(cluster: &Cluster) -> bool {
    cluster.ctl(&["get", "key", "--timeout", "1"]).status.success()
}

#[test]
fn a_majority_in_memory_mode_is_lost_as_foretold_until_it_is_recovered() {
    let mut cluster = Cluster::found(3, &["--partitions=1", "--durable=false"]);
    cluster.order(&["put", "key", "value"]);
    cluster.poll_json(&["get", "--stale", "key", "--connect", &cluster.address("n1")], |it| {
        it["value"] == "value"
    });
    cluster.kill("n3");
    reported(&cluster, "under-replicated; one more node failure would lose data");

    cluster.kill("n2");
    ["n2", "n3"].into_iter().for_each(|name| cluster.start(name));
    for name in ["n2", "n3"] {
        let node = format!("{name} ({})", cluster.address(name));
        reported(&cluster, &format!("{node} was restarted and is standby until a coordinator admits it"));
    }
    reported(&cluster, "partition 1: no majority of replicas; unavailable, see `haystackctl recover`");
    assert!(!is_served(&cluster));

    recover(&cluster);
    until_cured(&cluster, "restarted");
    assert_eq!(cluster.order(&["get", "key"]).trim(), "value");
}

#[test]
#[ignore = "tests/run e2e"]
fn a_recovered_partition_has_one_disk_until_nodes_are_added() {
    let mut cluster = Cluster::durable(3, &["--partitions=1"]);
    cluster.order(&["put", "key", "value"]);
    cluster.poll_json(&["get", "--stale", "key", "--connect", &cluster.address("n1")], |it| {
        it["value"] == "value"
    });
    for name in ["n2", "n3"] {
        cluster.kill(name);
        cluster.lose_disk(name);
    }
    reported(&cluster, "partition 1: no majority of replicas");
    recover(&cluster);
    reported(&cluster, "partition 1: under-replicated; only one replica is left");
    assert_eq!(cluster.ask(&["where", "key"])["replicas"].as_array().map(Vec::len), Some(1));

    ["n2", "n3"].into_iter().for_each(|name| cluster.start(name));
    until_cured(&cluster, "only one replica");
    assert_eq!(cluster.order(&["get", "key"]).trim(), "value");
}

#[test]
#[ignore = "tests/run e2e"]
fn a_node_whose_address_another_has_taken_is_missed_until_it_is_removed() {
    let mut cluster = Cluster::durable(3, &["--partitions=1"]);
    cluster.kill("n3");
    cluster.join_at("n4", Place::at(cluster.address("n3")));
    let problem = reported(&cluster, "does not answer; n4 now runs at its address, without its data");
    assert!(problem.starts_with("n3 "), "{problem}");

    // The repair needs no removal, so `status` advises one only afterwards.
    cluster.order(&["config", "set", "repair_after", "3s"]);
    let status = poll("the advice to remove n3", || {
        Some(text(&cluster.ctl(&["status", "--timeout", "60"]).stdout))
            .filter(|it| it.contains("remove NODE"))
    });
    follow(&cluster, &status, "remove", &["n3"]);
    until_cured(&cluster, "n3");
}

#[test]
#[ignore = "tests/run e2e"]
fn a_wrong_loopback_address_is_reported_until_the_node_advertises_another() {
    let mut cluster = Cluster::durable(1, &["--partitions=1", "--replicas=1"]);
    let place = Place::here();
    let wrong = ports::address();
    cluster.join_at("n2", Place { addr: wrong.clone(), ..place.clone() });
    let problem = reported(&cluster, "runs, but does not answer at this advertised address");
    assert!(problem.contains(&wrong) && problem.contains("restart it with `advertise` set"), "{problem}");
    let answers = |address: &str| {
        cluster.ask(&["status", "--connect", address, "--timeout", "1"])["answers"][0]["name"] == "n2"
    };
    assert!(!answers(&wrong));

    cluster.kill("n2");
    cluster.join_at("n2", place);
    until_cured(&cluster, "advertised address");
}

#[test]
fn a_daemon_of_another_cluster_is_reported_until_its_state_directory_is_emptied() {
    let flags = ["--partitions=1", "--replicas=1", "--durable=false"];
    let mut other = Cluster::found(1, &flags);
    other.join("n2");
    other.poll_json(&["status"], |status| status["health"] == "ok" && status["nodes"][1]["state"] == "up");
    let foreign = other.ask(&["status"])["cluster"].as_str().unwrap().to_owned();
    other.kill_all();
    let mut cluster = Cluster::found(1, &flags);
    fs::rename(other.state_dir("n2"), cluster.state_dir("n2")).unwrap();
    cluster.join("n2");
    let status = poll("the stranger", || {
        let said = text(&cluster.ctl(&["status", "--connect", &cluster.address("n2")]).stdout);
        (said.contains("belongs to another cluster") && said.contains("restart with an empty `state_dir`"))
            .then_some(said)
    });
    assert!(
        status.contains(&format!(
            "n2 at {} belongs to another cluster ({}",
            cluster.address("n2"),
            &foreign[..6]
        )),
        "{status}"
    );

    cluster.kill("n2");
    cluster.lose_disk("n2");
    cluster.start("n2");
    cluster.poll_json(&["status", "--connect", &cluster.address("n2")], |status| status["health"] == "ok");
}
