//! `recover`, with and without `--apply`.

use haystack_wire::ids::{HistoryId, LogIndex};

use super::*;

/// A cluster in which only the fake daemon's node has survived.
fn lost() -> Daemon<Cluster> {
    let daemon = cluster();
    let addr = daemon.addr;
    daemon.script(|cluster| cluster.lose_majority(addr));
    daemon
}

fn recovered(daemon: &Daemon<Cluster>) -> Vec<u32> {
    daemon.script(|cluster| cluster.recovered.iter().map(|(group, _)| group.0).collect())
}

#[test]
fn a_healthy_cluster_is_not_recovered() {
    let daemon = cluster();
    for line in ["recover", "recover 1", "recover directory", "recover --apply --accept-data-loss"] {
        let (status, out, said) = ctl(&daemon, line);
        assert!(status == 3 && out.is_empty() && said.contains("nothing to recover"), "{line}: {said}");
    }
    assert_eq!(ctl(&daemon, "recover 9").0, 2);
    assert!(recovered(&daemon).is_empty());
}

#[test]
fn a_dry_run_lists_survivors_and_preconditions_and_changes_nothing() {
    let daemon = lost();
    let (status, out, said) = ctl(&daemon, "recover");
    let rows: Vec<_> = out.lines().map(words).collect();
    assert_eq!(status, 0, "{said}");
    assert_eq!(rows[0], ["partition", "unreachable", "surviving", "source", "keys", "log", "decided"]);
    assert_eq!(rows[1][..5], ["directory", "n2,", "n3", "n1", "n1"], "{out}");
    assert_eq!(rows[2][..5], ["1", "n2,", "n3", "n1", "n1"], "{out}");
    for told in [
        "Missing replicas: n2, n3.",
        "If they are permanently lost",
        "acknowledged writes",
        "Nothing was changed",
    ] {
        assert!(said.contains(told), "{told}: {said}");
    }
    for half in ["recover --apply", "recover --accept-data-loss"] {
        let (status, _, said) = ctl(&daemon, half);
        assert!(status == 2 && said.contains("must be used together"), "{half}: {said}");
    }
    assert!(recovered(&daemon).is_empty());
}

#[test]
fn apply_recovers_the_directory_first_and_the_newest_partition_next() {
    let daemon = lost();
    let (status, shape) = json(&daemon, "recover --apply --accept-data-loss");
    assert_eq!((status, &shape["results"][0]["result"]), (0, &"done".into()), "{shape}");
    assert_eq!(
        (&shape["lost"][1]["silent"], &shape["lost"][1]["goes_on"]),
        (&json!(["n2", "n3"]), &"n1".into())
    );
    assert_eq!(recovered(&daemon), [0, 2, 1]);
    let daemon = lost();
    assert_eq!(ctl(&daemon, "recover 2 --apply --accept-data-loss").0, 0);
    assert_eq!(recovered(&daemon), [2]);
}

#[test]
fn a_refusal_for_one_partition_does_not_stop_the_others() {
    let daemon = lost();
    daemon.script(|cluster| cluster.refuses = Some("n2 answers".to_owned()));
    let (status, _, said) = ctl(&daemon, "recover --apply --accept-data-loss");
    assert!(status == 3 && said.contains("partition 1: n1 refused: n2 answers"), "{status}: {said}");
    assert!(
        said.contains("transactions across partitions that were in flight may be applied in part"),
        "{said}"
    );
    assert_eq!(recovered(&daemon), [0, 2]);
}

#[test]
fn a_survivor_that_has_freed_its_data_counts_as_empty() {
    let daemon = lost();
    daemon.script(|cluster| {
        let report = cluster.status.groups[2].replicas[0].report.as_mut().unwrap();
        report.len = LogIndex::ZERO;
        report.keys = 0;
    });
    let (status, _, said) = ctl(&daemon, "recover 2 --apply --accept-data-loss");
    assert!(status == 3 && said.contains("--accept-empty"), "{status}: {said}");
    assert!(recovered(&daemon).is_empty());
    assert_eq!(ctl(&daemon, "recover 2 --apply --accept-data-loss --accept-empty").0, 0);
    assert_eq!(recovered(&daemon), [2]);
}

#[test]
fn a_partition_without_survivors_is_recovered_last_and_reported_as_empty() {
    let daemon = lost();
    daemon.script(|cluster| {
        cluster.status.groups[2].replicas[0].report = None;
        cluster.status.groups[2].history = HistoryId(7);
    });
    let (_, out, said) = ctl(&daemon, "recover");
    assert!(out.contains("none") && out.contains("n1, EMPTY"), "{out}");
    assert!(said.contains("recreates them EMPTY: 2"), "{said}");
    assert_eq!(ctl(&daemon, "recover --accept-empty").0, 2);
    // Without `--accept-empty` the partition is skipped, because a slow node may still have its data.
    let (status, _, said) = ctl(&daemon, "recover --apply --accept-data-loss");
    assert!(
        status == 3 && said.contains("partition 2") && said.contains("--accept-empty"),
        "{status}: {said}"
    );
    assert_eq!(recovered(&daemon), [0, 1]);
    assert_eq!(ctl(&daemon, "recover 2 --apply --accept-data-loss --accept-empty").0, 0);
    assert_eq!(recovered(&daemon), [0, 1, 2]);
    assert_eq!(daemon.script(|cluster| cluster.recovered[2].1), HistoryId(7));
}
