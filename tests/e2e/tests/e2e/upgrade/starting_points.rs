//! The upgrade from each starting point in docs/operations/upgrade.md, also while a member is dead.

use haystack_e2e::{binary, poll};
use haystack_wire::level::Level;

use super::deployment::{Deployment, golden_dump};
use super::records::Records;
use super::{DURABLE, NODES, PREVIOUS, Release, V0_1, V0_6, under_load};

/// A config that omits `durable`, which means memory mode to every release before the previous one.
const IN_MEMORY: &[&str] = &["--partitions=4"];

/// Restarts the running nodes of [`V0_6`] one by one with the previous release, and does not finalize that.
fn roll_to_previous(deployment: &mut Deployment) {
    for name in deployment.cluster.running() {
        deployment.restart(&name, PREVIOUS.binary("haystackd"));
        PREVIOUS.ctl(&deployment.cluster).ok("rolling-check --wait");
    }
    deployment.await_level(V0_6.level);
}

/// Restarts the running nodes of the previous release one by one with this one, as the manual says.
fn roll_to_this(deployment: &mut Deployment) {
    for name in &deployment.cluster.running() {
        deployment.restart(name, binary("haystackd"));
        deployment.ctl().ok("rolling-check --wait");
        deployment.check(name);
    }
    deployment.await_level(Level::OLDEST);
    deployment.check_all();
}

/// Finalizes an upgrade. After that, the previous release opens a state directory only if this one adds no level.
fn check_finalize(deployment: &mut Deployment) {
    deployment.ctl().ok("rolling-check --wait");
    deployment.finalize();
    deployment.await_level(Level::LATEST);
    deployment.restart("n1", PREVIOUS.binary("haystackd"));
    if PREVIOUS.level == Level::LATEST {
        deployment.check("n1");
        deployment.cluster.stop("n1");
    } else {
        let (status, said) = deployment.cluster.until_exit("n1");
        assert!(status != Some(0) && said.contains("newer release"), "{status:?}: {said}");
    }
    deployment.cluster.use_haystackd(binary("haystackd"));
    deployment.cluster.start("n1");
    deployment.check_all();
    deployment.check_kept_files();
}

/// Upgrades a durable cluster that runs the previous release under load, rolls a node back, and completes the upgrade.
fn check_rolling_upgrade(mut deployment: Deployment) {
    under_load(&deployment.cluster.client(), || {
        roll_to_this(&mut deployment);
        for haystackd in [PREVIOUS.binary("haystackd"), binary("haystackd")] {
            deployment.restart("n1", haystackd);
            deployment.ctl().ok("rolling-check --wait");
            deployment.check("n1");
        }
    });
    check_finalize(&mut deployment);
}

/// The same while `n3` is dead, so that each restart interrupts the service. It returns with the previous release.
fn check_rolling_upgrade_with_a_dead_member(mut deployment: Deployment) {
    deployment.cluster.kill("n3");
    deployment.restart("n1", binary("haystackd"));
    deployment.check("n2");
    deployment.restart("n2", binary("haystackd"));
    deployment.check_all();
    deployment.await_level(Level::OLDEST);
    if PREVIOUS.level != Level::LATEST {
        // The dead member may come back with the previous release.
        let refusal = deployment.ctl().refusal("upgrade finalize");
        assert!(refusal.contains("n3"), "{refusal}");
    }

    deployment.restart("n1", PREVIOUS.binary("haystackd"));
    deployment.check("n1");
    deployment.cluster.start("n3");
    deployment.check("n3");
    for name in ["n1", "n3"] {
        deployment.ctl().ok("rolling-check --wait");
        deployment.restart(name, binary("haystackd"));
    }
    check_finalize(&mut deployment);
}

/// A durable cluster of the previous release that is still at the level of an older one.
fn never_finalized() -> Deployment {
    let mut deployment = Deployment::of_release(&V0_6, 3, DURABLE);
    roll_to_previous(&mut deployment);
    deployment
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_finalized_cluster_upgrades_node_by_node() {
    check_rolling_upgrade(Deployment::of_release(&PREVIOUS, 3, DURABLE));
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_finalized_cluster_upgrades_node_by_node_with_a_dead_member() {
    check_rolling_upgrade_with_a_dead_member(Deployment::of_release(&PREVIOUS, 3, DURABLE));
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_cluster_that_was_never_finalized_upgrades_node_by_node() {
    check_rolling_upgrade(never_finalized());
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_cluster_that_was_never_finalized_upgrades_node_by_node_with_a_dead_member() {
    check_rolling_upgrade_with_a_dead_member(never_finalized());
}

/// Stops a durable cluster of an older release, and starts it with this one. The nodes in `dead` were killed before the
/// last write, and return only once the others serve.
fn check_full_restart(from: &Release, dead: &[&str]) {
    let mut deployment = Deployment::of_release(from, 3, DURABLE);
    dead.iter().for_each(|name| deployment.cluster.kill(name));
    from.ctl(&deployment.cluster).ok("put last write");
    deployment.records.put("last", "write");
    let running = deployment.cluster.running();
    running.iter().for_each(|name| deployment.cluster.stop(name));
    deployment.cluster.use_haystackd(binary("haystackd"));
    running.iter().for_each(|name| deployment.cluster.start(name));
    if from.level.may_hide_keys() {
        deployment.check_awaits_finalize("n1");
        deployment.finalize();
    }
    deployment.check_all();
    for name in dead {
        deployment.cluster.start(name);
        deployment.check(name);
    }
    deployment.ctl().ok("rolling-check --wait");
    deployment.check_kept_files();
}

#[test]
#[ignore = "tests/run upgrade"]
fn older_durable_clusters_upgrade_with_a_full_restart() {
    [V0_6, V0_1].iter().for_each(|from| check_full_restart(from, &[]));
}

#[test]
#[ignore = "tests/run upgrade"]
fn older_durable_clusters_upgrade_with_a_full_restart_and_a_dead_member() {
    [V0_6, V0_1].iter().for_each(|from| check_full_restart(from, &["n3"]));
}

/// Upgrades a memory cluster that runs the previous release, and checks that no node has become durable.
fn check_memory_upgrade(deployment: &mut Deployment) {
    roll_to_this(deployment);
    deployment.finalize();
    deployment.await_level(Level::LATEST);
    deployment.restart("n1", binary("haystackd"));
    deployment.ctl().ok("rolling-check --wait");
    deployment.check_all();
    assert!(NODES.iter().all(|name| !deployment.cluster.state_dir(name).join("data").exists()));
}

/// The same for a memory cluster of [`V0_6`], whose config omits `durable`.
fn check_memory_upgrade_through_previous(mut deployment: Deployment) {
    roll_to_previous(&mut deployment);
    check_memory_upgrade(&mut deployment);
    // The config does not ask for this mode, so `status` must point it out.
    deployment.cluster.poll_json(&["status"], |status| status.to_string().contains("durable = false"));
}

/// A memory cluster of three nodes, whose fourth has died. A restart loses a node's replicas, so the operator removes
/// the dead member first, as `rolling-check` demands.
fn in_memory_with_a_dead_member(release: &Release) -> Deployment {
    let mut deployment = Deployment::of_release(release, 4, IN_MEMORY);
    deployment.cluster.kill("n4");
    let ctl = release.ctl(&deployment.cluster);
    poll("the removal", || ctl.command("remove n4").output().unwrap().status.success().then_some(()));
    ctl.ok("rolling-check --wait");
    deployment
}

#[test]
#[ignore = "tests/run upgrade"]
fn a_memory_cluster_keeps_its_mode_and_data() {
    check_memory_upgrade(&mut Deployment::of_release(&PREVIOUS, 3, &["--partitions=4", "--durable=false"]));
}

#[test]
#[ignore = "tests/run upgrade"]
fn older_memory_clusters_upgrade_through_the_previous_release() {
    check_memory_upgrade_through_previous(Deployment::of_release(&V0_6, 3, IN_MEMORY));
}

#[test]
#[ignore = "tests/run upgrade"]
fn older_memory_clusters_upgrade_through_the_previous_release_with_a_dead_member() {
    check_memory_upgrade_through_previous(in_memory_with_a_dead_member(&V0_6));
}

/// Backs up a memory cluster with its own release's `haystackctl`, and restores that into a new cluster of this release.
fn check_backup_and_restore(from: &Release, dead: &[&str]) {
    let mut source = Deployment::of_release(from, 3, IN_MEMORY);
    dead.iter().for_each(|name| source.cluster.kill(name));
    let ctl = from.ctl(&source.cluster);
    let last_token = ctl.token();
    let backup = ctl.backup();
    drop(source);

    let mut deployment = Deployment::new(binary("haystackd"), 3, DURABLE);
    deployment.cluster.start_all();
    deployment.ctl().read("restore -", &backup);
    deployment.records = Records::parse(&golden_dump(from.level));
    deployment.check_all();
    assert!(deployment.ctl().token() > last_token);
}

#[test]
#[ignore = "tests/run upgrade"]
fn older_memory_clusters_upgrade_with_a_backup() {
    [V0_6, V0_1].iter().for_each(|from| check_backup_and_restore(from, &[]));
}

#[test]
#[ignore = "tests/run upgrade"]
fn older_memory_clusters_upgrade_with_a_backup_and_a_dead_member() {
    [V0_6, V0_1].iter().for_each(|from| check_backup_and_restore(from, &["n3"]));
}
