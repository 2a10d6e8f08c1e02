//! Fencing tokens and versions across restores.

use haystack_client::BlockingClient;
use haystack_e2e::is_whole;

use super::restore::{backup, redated};
use super::*;

/// Asserts that a new fencing token and new versions on all partitions exceed `last`, then sets `last` to the highest
/// of them.
#[track_caller]
fn assert_above(cluster: &Cluster, last: &mut u64) {
    let client = BlockingClient::connect(cluster.client().timeout(TIMEOUT)).unwrap();
    let mut issued: Vec<u64> = (0..20).map(|n| client.put(format!("k{n}"), "v").unwrap().index.0).collect();
    issued.push(ok(cluster, "lock job -- printenv HAYSTACK_FENCING_TOKEN").trim().parse().unwrap());
    assert!(issued.iter().all(|number| number > last), "{issued:?} after {last}");
    *last = issued.into_iter().max().unwrap();
}

pub(super) fn force_recovery(cluster: &mut Cluster) {
    cluster.kill("n2");
    cluster.kill("n3");
    cluster.poll_json(&["status"], |status| !is_whole(status));
    haystack_e2e::poll("the recovery", || {
        cluster.ctl(&["recover", "--apply", "--accept-data-loss"]);
        let status = cluster.ask(&["status"]);
        let is_alone = |group: &serde_json::Value| group["replicas"].as_array().unwrap().len() == 1;
        (status["ready"] == true && status["groups"].as_array()?.iter().all(is_alone)).then_some(())
    });
}

#[test]
#[ignore = "tests/run e2e"]
fn tokens_rise_through_repeated_restores_older_backups_and_forced_recoveries() {
    let last = &mut 0;
    let source = cluster();
    assert_above(&source, last);
    let older = backup(&source);

    let mut lost = Cluster::found(3, &["--partitions=2", "--durable=false"]);
    run(&lost, "restore -", &older, 0);
    assert_above(&lost, last);
    let newer = backup(&lost);
    force_recovery(&mut lost);
    assert_above(&lost, last);

    for file in [&newer, &older, &older] {
        let target = cluster();
        run(&target, "restore -", file, 0);
        assert_above(&target, last);
    }
    assert!(*last < 1 << 53, "JavaScript and Lua would round {last}");
}

#[test]
fn restore_refuses_a_backup_dated_in_the_future_unless_tokens_above_is_given() {
    let target = &cluster();
    let file = redated(&backup(target), 24);
    let (_, said) = run(target, "restore -", &file, 3);
    assert!(said.contains("behind the backup's date") && said.contains("--tokens-above"), "{said}");
    fails(target, &format!("restore - --tokens-above {}", u64::MAX), 2, "from 0 to");

    let last = &mut (1 << 55);
    run(target, &format!("restore - --tokens-above {last}"), &file, 0);
    assert_above(target, last);
    target.until_logged("n1", "fencing tokens are ahead");

    // Tokens must keep rising even from this backup, whose tokens are far above those derived from the clock.
    let file = backup(target);
    for _ in 0..2 {
        let target = cluster();
        run(&target, "restore -", &file, 0);
        assert_above(&target, last);
    }
}
