//! Copies and snapshots of the state directories of whole clusters.

use std::fs;
use std::path::PathBuf;

use haystack_e2e::{Cluster, poll, text};

use super::{FLAGS, assert_holds, assert_refuses, copy, files, load, node_id, storage, until_repaired};

pub(super) const NAMES: [&str; 3] = ["n1", "n2", "n3"];

/// Copies a running node's state directory at one instant.
pub(super) fn snapshot(cluster: &Cluster, name: &str, to: PathBuf) -> PathBuf {
    cluster.signal(name, "STOP");
    // Wait for every thread: SIGSTOP may take effect only after a thread's current system call returns.
    let is_stopped = |task: &PathBuf| {
        fs::read_to_string(task.join("status")).map_or(true, |status| status.contains("T (stopped)"))
    };
    let tasks = PathBuf::from(format!("/proc/{}/task", cluster.pid(name)));
    poll("all threads to stop", || files(&tasks, "").iter().all(is_stopped).then_some(()));
    copy(&cluster.state_dir(name), &to);
    cluster.signal(name, "CONT");
    to
}

fn spare_hosts() -> Cluster {
    Cluster::unstarted(3, &["--durable=true"])
}

#[test]
#[ignore = "tests/run e2e"]
fn a_copy_of_a_running_cluster_is_refused_until_it_is_forked() {
    let production = Cluster::durable(3, FLAGS);
    let mut drill = spare_hosts();
    let ids = NAMES.map(|name| node_id(&production, name));
    let mut records = load(&production, "early", 200);
    let oldest = snapshot(&production, "n1", drill.state_dir("n1"));
    production.order(&["split", "1", "--wait", "--timeout", "60"]);
    production.order(&["config", "set", "partition_size", "3GiB"]);
    production.order(&["put", "session", "x", "--ttl", "1h"]);
    records.extend(load(&production, "late", 200));
    let [n2, n3] = ["n2", "n3"].map(|name| snapshot(&production, name, drill.state_dir(name)));
    for name in NAMES {
        // `claim --moved` hides the copying from the node's local checks, which imitates a block-level disk image.
        storage(&["claim", "--moved"], &[drill.state_dir(name)], 0);
        assert_refuses(&mut drill, name, 65, &["is a copy", &production.address(name), "storage fork"]);
        assert_refuses(&mut drill, name, 65, &["restored from an image", "storage fork"]);
    }

    storage(&["fork"], &[oldest.clone(), production.state_dir("n2")], 73);
    assert!(files(&oldest, "fork-").is_empty());
    let dirs = [oldest, n2, n3];
    for _ in 0..2 {
        assert!(text(&storage(&["fork"], &dirs, 0).stdout).contains("Start the copies"));
    }
    drill.start_all();
    NAMES.iter().for_each(|name| until_repaired(&drill, name));
    assert_holds(&drill, &records);
    assert_eq!(drill.ask(&["config", "get"])["partition_size"], 3_u64 << 30);
    assert!(drill.ask(&["ttl", "session"])["ttl_ms"].as_u64().unwrap() > 3_000_000);
    assert_ne!(drill.ask(&["status"])["cluster"], production.ask(&["status"])["cluster"]);
    drill.order(&["delete", "--prefix", "data-", "--timeout", "60"]);
    drill.kill_all();
    assert_holds(&production, &records);
    assert_eq!(NAMES.map(|name| node_id(&production, name)), ids);
}

#[test]
fn a_cluster_restarts_at_new_addresses_without_intervention() {
    let mut old = Cluster::durable(3, FLAGS);
    let mut new = spare_hosts();
    let records = load(&old, "a", 100);
    old.kill_all();
    // Rotate the directories, so that each node's name changes along with its address.
    for (from, to) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1")] {
        fs::rename(old.state_dir(from), new.state_dir(to)).unwrap();
    }
    new.start_all();
    assert_holds(&new, &records);
    assert_eq!(node_id(&new, "n2"), node_id(&old, "n1"));
}

#[test]
#[ignore = "tests/run e2e"]
fn recover_uses_quarantined_data_after_rollback_to_snapshots_taken_at_different_times() {
    let mut cluster = Cluster::durable(5, &["--partitions", "16"]);
    cluster.order(&["config", "set", "auto_split", "yes"]);
    let records = load(&cluster, "a", 500);
    let names = cluster.running();
    // Snapshot and restart the nodes one by one. Later snapshots record the earlier nodes' restarts, so all nodes but
    // the last are detected as rolled back.
    for name in &names {
        cluster.stop(name);
        copy(&cluster.state_dir(name), &cluster.state_dir(name).with_extension("snapshot"));
        cluster.start(name);
        until_repaired(&cluster, name);
    }
    cluster.kill_all();
    for name in &names {
        copy(&cluster.state_dir(name).with_extension("snapshot"), &cluster.state_dir(name));
        cluster.start(name);
    }
    cluster.poll_json(&["status"], |status| {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        nodes.filter(|node| node["condition"]["quarantined"] == 1).count() == 4
    });
    cluster.poll_json(&["recover"], |plan| {
        let has_source =
            |group: &serde_json::Value| group["group"] == 0 || group["left"].as_array().unwrap().len() == 3;
        plan["lost"].as_array().is_some_and(|lost| lost.iter().all(has_source))
    });
    assert!(cluster.order(&["recover"]).contains("(quarantine)"));
    cluster.order(&["recover", "--apply", "--accept-data-loss"]);
    cluster.order(&["wait", "--ready", "--timeout", "60"]);
    assert_eq!(cluster.ask(&["config", "get"])["auto_split"], true);
    assert_holds(&cluster, &records);
}

/// A copy on a fresh file system can get the original manifest's inode number by chance. The test imitates that by
/// claiming the copy and then restoring the original `stamp` file.
#[test]
fn a_copy_that_keeps_the_inode_number_is_refused() {
    let mut cluster = Cluster::durable(1, FLAGS);
    cluster.stop("n1");
    let dir = cluster.state_dir("n1");
    let original = dir.with_extension("original");
    fs::rename(&dir, &original).unwrap();
    copy(&original, &dir);
    storage(&["claim", "--moved"], std::slice::from_ref(&dir), 0);
    fs::copy(original.join("data/stamp"), dir.join("data/stamp")).unwrap();
    assert_refuses(&mut cluster, "n1", 65, &["was copied"]);
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces"]
fn mounted_or_symlinked_data_directory_is_refused_with_advice_on_where_to_mount() {
    let mut cluster = spare_hosts();
    let [mounted, linked] = ["n1", "n2"].map(|name| cluster.state_dir(name).join("data"));
    fs::create_dir_all(&mounted).and_then(|()| fs::create_dir(cluster.state_dir("n2"))).unwrap();
    std::os::unix::fs::symlink(&mounted, linked).unwrap();
    let mount = r#"mount --bind "$0" "$0" && exec "$@""#;
    cluster
        .wrap("n1", &["unshare", "--map-root-user", "--mount", "sh", "-c", mount, mounted.to_str().unwrap()]);
    for name in ["n1", "n2"] {
        assert_refuses(&mut cluster, name, 78, &["Mount the volume at"]);
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn forking_a_minority_warns_and_replicates_to_the_empty_nodes() {
    let production = Cluster::durable(3, FLAGS);
    let mut drill = spare_hosts();
    let records = load(&production, "a", 100);
    let dir = [drill.state_dir("n1")];
    poll("a copy that has caught up", || {
        snapshot(&production, "n1", dir[0].clone());
        (text(&storage(&["salvage"], &dir, 0).stdout).lines().count() == records.len()).then_some(())
    });
    storage(&["fork"], &dir, 0);
    drill.start_all();
    drill.until_logged("n1", "may lack acknowledged writes");
    until_repaired(&drill, "n2");
    drill.kill("n1");
    assert_holds(&drill, &records);
}
