//! The settings `storage_fork`, `storage_moved` and `rejoin_if_outdated`, which stay in the configuration.

use std::fs;
use std::path::Path;

use haystack_e2e::process::outcome;
use haystack_e2e::{Cluster, poll};
use serde_json::Value;

use super::copies::{NAMES, snapshot};
use super::{FLAGS, assert_holds, assert_refuses, copy, load, node_id, storage, until_repaired};

fn configure(cluster: &mut Cluster, flags: &[&str]) {
    NAMES.iter().for_each(|name| cluster.set_flags(name, flags));
}

fn cluster_id(cluster: &Cluster) -> Value {
    cluster.ask(&["status"])["cluster"].clone()
}

/// Starts a stopped node, and waits until it has opened its state directory and all groups are complete.
fn start(cluster: &mut Cluster, name: &str) {
    let starts = |cluster: &Cluster| cluster.log(name).matches("state directory opened").count();
    let before = starts(cluster);
    cluster.start(name);
    poll("the state directory to open", || (starts(cluster) > before).then_some(()));
    until_repaired(cluster, name);
}

/// Replaces a stopped node's state directory with a file-level copy of `source`.
fn restore(cluster: &Cluster, name: &str, source: &Path) {
    let dir = cluster.state_dir(name);
    let next = cluster.state_dir("next");
    copy(source, &next);
    fs::remove_dir_all(&dir).and_then(|()| fs::rename(next, dir)).unwrap();
}

#[test]
#[ignore = "tests/run e2e"]
fn fork_label_restores_staggered_snapshots_once_and_leaves_a_running_cluster_alone() {
    let mut cluster = Cluster::unstarted(3, &[&["--durable=true"], FLAGS].concat());
    configure(&mut cluster, &["--storage-fork=install"]);
    cluster.start_all();
    let original = cluster_id(&cluster);
    let mut records = super::Records::new();
    let snapshots = NAMES.map(|name| {
        if name != "n3" {
            records.extend(load(&cluster, name, 100));
        }
        snapshot(&cluster, name, cluster.state_dir(name).with_extension("snapshot"))
    });
    load(&cluster, "after the snapshots", 100);
    cluster.kill_all();
    NAMES.iter().zip(&snapshots).for_each(|(name, source)| restore(&cluster, name, source));
    assert_refuses(&mut cluster, "n1", 65, &["storage_fork", "storage_moved"]);

    configure(&mut cluster, &["--storage-fork=restore"]);
    cluster.start_all();
    NAMES.iter().for_each(|name| until_repaired(&cluster, name));
    assert_holds(&cluster, &records);
    let fork = cluster_id(&cluster);
    let ids = NAMES.map(|name| node_id(&cluster, name));
    assert_ne!(fork, original);

    let quarantined = |cluster: &Cluster| {
        let entries = fs::read_dir(cluster.state_dir("n2")).unwrap();
        entries
            .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().starts_with("quarantine-"))
            .count()
    };
    storage(&["purge"], &[cluster.state_dir("n2")], 2);
    assert_ne!(quarantined(&cluster), 0);
    // Each node ends the fork by itself, once it has the map in which all partitions are loaded.
    for name in NAMES {
        let dir = cluster.state_dir(name).display().to_string();
        poll("the end of the fork", || {
            (outcome(&["storage", "purge", "--accept-data-loss", &dir]).0 == 0).then_some(())
        });
    }
    assert_eq!(quarantined(&cluster), 0);

    // Neither a repeated command nor a rolling update to a new label takes a node out.
    cluster.stop("n1");
    storage(&["fork"], &[cluster.state_dir("n1")], 0);
    start(&mut cluster, "n1");
    cluster.until_logged("n1", "not forking");
    configure(&mut cluster, &["--storage-fork=changed"]);
    for name in NAMES {
        cluster.stop(name);
        start(&mut cluster, name);
    }
    cluster.kill_all();
    cluster.start_all();
    assert_eq!((cluster_id(&cluster), NAMES.map(|name| node_id(&cluster, name))), (fork.clone(), ids));

    // A single snapshot from before the fork joins it as an empty node.
    records.extend(load(&cluster, "after the fork", 100));
    cluster.stop("n3");
    restore(&cluster, "n3", &snapshots[2]);
    start(&mut cluster, "n3");
    cluster.kill("n1");
    assert_eq!(cluster_id(&cluster), fork);
    assert_holds(&cluster, &records);
}

#[test]
#[ignore = "tests/run e2e"]
fn fork_label_waits_while_founders_leaves_out_nodes_with_data() {
    let mut cluster = Cluster::durable(1, FLAGS);
    ["n2", "n3"].iter().for_each(|name| cluster.join_with(name, &[]));
    NAMES.iter().for_each(|name| until_repaired(&cluster, name));
    let records = load(&cluster, "a", 10);
    let original = cluster_id(&cluster);
    NAMES.iter().for_each(|name| cluster.stop(name));
    configure(&mut cluster, &["--storage-fork=new"]);
    for name in NAMES {
        cluster.start(name);
        cluster.until_logged(name, "List every node in `founders`");
    }
    cluster.kill_all();
    configure(&mut cluster, &[]);
    cluster.start_all();
    assert_eq!(cluster_id(&cluster), original);
    assert_holds(&cluster, &records);
}

/// The flag that a log line suggests for claiming the state directory.
fn moved_flag(line: &str) -> String {
    let (_, rest) = line.split_once("storage_moved = [").unwrap();
    let token = rest.split(']').next().unwrap().trim_matches(['"', '\\']);
    format!("--storage-moved=another-node,{token}")
}

#[test]
fn moved_token_accepts_one_copy_of_one_state() {
    let mut cluster = Cluster::durable(1, FLAGS);
    let id = node_id(&cluster, "n1");
    let dir = cluster.state_dir("n1");
    let older = snapshot(&cluster, "n1", cluster.state_dir("older"));
    let records = load(&cluster, "a", 10);
    let same = cluster.state_dir("same");
    cluster.stop("n1");
    copy(&dir, &same);
    restore(&cluster, "n1", &same);
    cluster.start("n1");
    let flag = moved_flag(&cluster.until_exit("n1").1);
    cluster.set_flags("n1", &[&flag]);
    cluster.start_all();
    cluster.until_logged("n1", "claimed the state directory as moved");
    assert_holds(&cluster, &records);
    assert_eq!(node_id(&cluster, "n1"), id);
    cluster.stop("n1");
    for source in [dir, older, same] {
        restore(&cluster, "n1", &source);
        assert_refuses(&mut cluster, "n1", 65, &["was copied", "storage_moved"]);
    }
}

#[test]
fn moved_token_ends_the_hold_on_files_restored_in_place() {
    let mut cluster = Cluster::durable(3, FLAGS);
    let records = load(&cluster, "a", 10);
    let backup = cluster.state_dir("backup");
    cluster.kill_all();
    copy(&cluster.state_dir("n1"), &backup);
    fs::rename(backup.join("data/stamp"), cluster.state_dir("n1").join("data/stamp")).unwrap();
    cluster.start("n1");
    let flag = moved_flag(&cluster.until_logged("n1", "storage_moved = ["));
    cluster.stop("n1");
    cluster.set_flags("n1", &[&flag]);
    ["n1", "n2"].iter().for_each(|name| cluster.start(name));
    cluster.until_logged("n1", "claimed the state directory as moved");
    cluster.start_all();
    assert_holds(&cluster, &records);
}

/// The claim hides the copying from the node's local checks, which imitates a block-level snapshot.
#[test]
#[ignore = "tests/run e2e"]
fn outdated_snapshot_at_a_new_address_rejoins_only_if_configured_to() {
    let mut cluster = Cluster::durable(3, FLAGS);
    let mut records = load(&cluster, "a", 10);
    let id = node_id(&cluster, "n3");
    cluster.stop("n3");
    let [refused, rejoining] = ["refused", "rejoining"].map(|name| cluster.state_dir(name));
    [&refused, &rejoining].into_iter().for_each(|to| copy(&cluster.state_dir("n3"), to));
    for dir in [refused, rejoining] {
        storage(&["claim", "--moved"], &[dir], 0);
    }
    start(&mut cluster, "n3");
    records.extend(load(&cluster, "b", 10));
    cluster.stop("n3");

    cluster.join_with("refused", &[]);
    let (status, message) = cluster.until_exit("refused");
    assert!(status == Some(65) && message.contains("rejoin_if_outdated"), "{message}");
    cluster.start("refused");
    let (status, message) = cluster.until_exit("refused");
    assert!(status == Some(65) && !message.contains("storage_moved"), "{message}");
    let flags = ["--rejoin-if-outdated=true"];
    cluster.set_flags("refused", &flags);
    cluster.start("refused");
    cluster.join_with("rejoining", &flags);
    for name in ["refused", "rejoining"] {
        cluster.until_logged(name, "member of the cluster");
        cluster.until_logged(name, "moved files into quarantine");
        poll("a new id", || (node_id(&cluster, name) != id).then_some(()));
    }
    assert_holds(&cluster, &records);
}
