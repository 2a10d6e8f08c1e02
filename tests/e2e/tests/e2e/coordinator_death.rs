//! Nine daemons with replication factor 3 lose the coordinator and two other nodes at once.
#![allow(clippy::disallowed_methods, reason = "how long real daemons take is measured in real time")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use haystack_client::{Connection, GroupId, NodeId, Operation, Options, PartitionMap};
use haystack_e2e::{Cluster, json, text, word_lines};
use haystack_wire::slot::slot_of;
use serde_json::Value;

/// The failover timeout. It is generous because the test checks recovery, not speed.
const SERVES_AGAIN_WITHIN: Duration = Duration::from_secs(10);

/// A key for every partition.
fn keys(map: &PartitionMap) -> BTreeMap<GroupId, String> {
    let mut keys = BTreeMap::new();
    for number in 0.. {
        let key = format!("probe-{number}");
        keys.entry(map.group_of(slot_of(key.as_bytes())).unwrap()).or_insert(key);
        if keys.len() == map.partitions.len() {
            break;
        }
    }
    keys
}

/// Writes one key per group concurrently, and returns the time until the last acknowledgement.
fn write_all(connection: &mut Connection, keys: &BTreeMap<GroupId, String>, groups: &[GroupId]) -> Duration {
    let began = Instant::now();
    for group in groups {
        connection.submit(Operation::put(keys[group].clone(), "probe")).unwrap();
    }
    for _ in groups {
        let ended = connection.completion(SERVES_AGAIN_WITHIN).unwrap().expect("an answer in time");
        ended.outcome.unwrap();
    }
    began.elapsed()
}

/// Picks the nodes to kill: the coordinator, another directory replica and a node outside the directory. The directory
/// keeps three of its five replicas.
fn victims(map: &PartitionMap, coordinator: NodeId) -> Vec<NodeId> {
    let others = |of_directory: bool| {
        let nodes = map.nodes.iter().map(|record| record.info.node);
        nodes
            .filter(|node| *node != coordinator)
            .find(|node| map.directory.replicas.contains(node) == of_directory)
    };
    vec![coordinator, others(true).unwrap(), others(false).unwrap()]
}

fn name(map: &PartitionMap, node: NodeId) -> String {
    map.record(node).unwrap().info.name.clone()
}

/// Polls the survivors until they agree on a live coordinator, and returns its name.
fn new_coordinator(cluster: &Cluster, survivors: &[String], dead: &BTreeSet<String>) -> String {
    let deadline = Instant::now() + SERVES_AGAIN_WITHIN;
    loop {
        let said = survivors.iter().map(|survivor| {
            let known = cluster.json_at(survivor, &["coordinator"]);
            known["coordinator"]["name"].as_str().unwrap_or_default().to_owned()
        });
        let names: BTreeSet<String> = said.collect();
        if let (1, Some(name)) = (names.len(), names.first())
            && !name.is_empty()
            && !dead.contains(name)
        {
            return name.clone();
        }
        assert!(Instant::now() < deadline, "the survivors name {names:?}");
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn nine_daemons_survive_killing_the_coordinator_and_two_others() {
    let began = Instant::now();
    // Repair is delayed so that the test can count the missing replicas.
    let mut cluster = Cluster::found(9, &["--partitions=64", "--repair-after=3600", "--durable=false"]);
    println!("ready {:?} after the first start", began.elapsed());

    let lines = word_lines();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("words.tsv");
    fs::write(&file, [lines.join(&b'\n'), vec![b'\n']].concat()).unwrap();
    let load = cluster.ctl(&["load", file.to_str().unwrap()]);
    assert_eq!(load.status.code(), Some(0), "{}", text(&load.stderr));

    let mut connection = Connection::connect(Options::new(cluster.addresses())).unwrap();
    let map = connection.map().unwrap();
    let coordinator = connection.status().unwrap().coordinator.expect("a coordinator").node;
    let keys = keys(&map);
    let all: Vec<GroupId> = keys.keys().copied().collect();
    write_all(&mut connection, &keys, &all);

    let dead = victims(&map, coordinator);
    let kept: Vec<GroupId> = map
        .partitions
        .iter()
        .filter(|part| part.replicas.iter().filter(|node| dead.contains(node)).count() < 2)
        .map(|part| part.group)
        .collect();
    let names: BTreeSet<String> = dead.iter().map(|node| name(&map, *node)).collect();
    names.iter().for_each(|name| cluster.kill(name));
    connection.set_timeout(SERVES_AGAIN_WITHIN);
    let took = write_all(&mut connection, &keys, &kept);
    println!(
        "killed {names:?}: all {} partitions that keep a majority, of {}, serve again after {took:?}",
        kept.len(),
        all.len()
    );

    let survivors = cluster.running();
    let next = new_coordinator(&cluster, &survivors, &names);
    println!("every survivor names {next} the coordinator");

    // Compute the expected replica deficit from the partition map.
    let lost = |replicas: &[NodeId]| replicas.iter().filter(|node| dead.contains(node)).count();
    let missing: usize = map.partitions.iter().map(|part| lost(&part.replicas)).sum();
    let short = map.partitions.iter().filter(|part| lost(&part.replicas) > 0).count();
    let ended: BTreeSet<u64> = map
        .partitions
        .iter()
        .filter(|part| lost(&part.replicas) > 1)
        .map(|part| u64::from(part.group.0))
        .collect();
    for survivor in survivors.iter().take(2) {
        let output = cluster.ctl(&["--connect", &cluster.address(survivor), "status", "--json"]);
        assert_eq!(
            output.status.code(),
            Some(if ended.is_empty() { 1 } else { 5 }),
            "{}",
            text(&output.stderr)
        );
        let status = json(&output);
        let deficit = &status["deficit"];
        assert_eq!(deficit["replicas"], missing, "{deficit}");
        assert_eq!(deficit["partitions"], short, "{deficit}");
        assert_eq!(deficit["directory_replicas"], 2, "{deficit}");
        let without: BTreeSet<u64> =
            deficit["without_majority"].as_array().unwrap().iter().filter_map(Value::as_u64).collect();
        assert_eq!(without, ended, "{deficit}");
    }
}
