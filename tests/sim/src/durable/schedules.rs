//! Directed schedules for durable mode. Each holds for any seed, which varies only the timing.

use haystack_client::core::AdminTarget;
use haystack_core::mutation::Mutations;
use haystack_kit::Rot;
use haystack_wire::ids::{GroupId, HistoryId};
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::maintenance::{LEVEL_MAX, LEVEL_MIN, Maintenance};
use haystack_wire::message::plan::{Order, Settings};

use super::lab::{self, scenario};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::scenario::{MILLIS, SECONDS};
use crate::shape::{Joiner, Luggage};

/// A disk returns to an earlier image: of the same boot or of an earlier one, with or without a clock, and perhaps while
/// its witnesses restart too.
pub(crate) fn a_disk_that_is_rolled_back(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    scenario.storage.iter_mut().for_each(|storage| storage.has_clock = seed & 1 == 1);
    let mut sim = lab::start(seed, scenario, mutations)?;
    let (image, old) = (sim.disks[0].files.synced(), sim.id_at(0));
    if seed & 2 == 0 {
        sim.restart(0);
    }
    // A boot that ends before the node's first tick must have witnesses too.
    sim.pass(if seed & 6 == 0 { 100 * MILLIS } else { 3 * SECONDS })?;
    if seed & 4 == 0 {
        sim.cut_power(&[0])
    } else {
        sim.black_out()
    }
    sim.disks[0].files = image;
    sim.rolled_back.extend(old);
    sim.write_off(0);
    sim.await_state("the node has a new id", |sim| sim.id_at(0).is_some_and(|new| Some(new) != old))?;
    sim.finish()
}

/// A bit flips in the last batch, which was acknowledged.
pub(crate) fn a_flip_at_the_end_of_the_log(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 1), mutations)?;
    let (path, offset) = loop {
        let before = sim.disks[0].files.synced();
        sim.pass(20 * MILLIS)?;
        let after = sim.disks[0].files.synced();
        let change = |path: String| {
            let mut pairs = before.contents(&path).ok()?.iter().zip(after.contents(&path).ok()?);
            pairs
                .position(|(old, new)| old != new)
                .filter(|_| path.contains("wal"))
                .map(|at| (path, at as u64))
        };
        if let Some(found) = sim.data_files(0).into_iter().find_map(change) {
            break found;
        }
    };
    sim.cut_power(&[0]);
    sim.write_off(0);
    ensure!(sim.disks[0].files.rot(&path, Rot::Flip, offset).is_ok(), Live, "{path} is gone");
    sim.finish()
}

/// Two of three hosts stay down, and the third is recovered and loses power at once. Then the old majority returns.
pub(crate) fn a_recovery_that_loses_power(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 2), mutations)?;
    sim.kill(1);
    sim.kill(2);
    sim.pass(30 * SECONDS)?;
    sim.unjudged = true;
    let (target, keys) = (sim.id_at(0).map_or(AdminTarget::Any, AdminTarget::Node), sim.key_count(0));
    let is_recovered =
        |sim: &Cluster, at, group| sim.replica(at, group).is_some_and(|own| own.history() > HistoryId(0));
    for group in [1, 2, 0].map(GroupId) {
        for attempt in 0.. {
            let request = AdminRequest::Recover { group, history: HistoryId(0) };
            sim.administer(|core, now, due| core.submit_admin(now, target, request.clone(), due))?;
            if attempt == 0 {
                let delay = sim.dice.magnitude(1, 2 * SECONDS);
                sim.pass(delay)?;
                sim.cut_power(&[0]);
                sim.restore_host(0)?;
            }
            if is_recovered(&sim, 0, group) {
                break;
            }
            ensure!(attempt < 40, Live, "group {group} cannot be recovered: {}", sim.scene());
            sim.pass(SECONDS)?;
        }
    }
    sim.restore_power()?;
    sim.await_state("all three vote in the new histories", |sim| {
        let votes = |at, group| {
            is_recovered(sim, at, group)
                && sim.replica(at, group).is_some_and(|own| own.votes() && own.is_current())
        };
        sim.daemons().all(|at| (0..3).all(|group| votes(at, GroupId(group))))
    })?;
    ensure!(sim.daemons().all(|at| sim.key_count(at) >= keys), Durable, "keys are lost: {}", sim.scene());
    let has_saved = |sim: &Cluster, at: usize| {
        sim.disks[at]
            .files
            .synced()
            .list("")
            .is_ok_and(|names| names.iter().any(|name| name.starts_with("quarantine")))
    };
    sim.await_state("the overruled replicas are in quarantine", |sim| has_saved(sim, 1) && has_saved(sim, 2))
}

/// A partition is split, and all hosts lose power at some point of it.
pub(crate) fn a_split_that_loses_power(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 1), mutations)?;
    for count in 2..5 {
        sim.order(&Order::Split { group: GroupId(count as u32 - 1) })?;
        while sim.nodes().all(|(_, node)| node.groups().count() <= count) {
            ensure!(sim.queue.now() < 300 * SECONDS, Live, "the split does not begin: {}", sim.scene());
            sim.pass(MILLIS)?;
        }
        let delay = sim.dice.magnitude(MILLIS, 100 * MILLIS);
        sim.pass(delay)?;
        sim.black_out();
        sim.await_state("the split is in the map", |sim| {
            sim.record.canons.map().is_some_and(|map| map.partitions.len() == count) && sim.serves()
        })?;
    }
    sim.finish()
}

/// A parent moves away before its child has a checkpoint, and the host loses power.
pub(crate) fn a_child_that_outlives_its_parent(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    scenario.shape.degree = 1;
    scenario.storage.iter_mut().for_each(|storage| storage.limits.segment = 1 << 20);
    scenario.load.think = 400 * MILLIS;
    let mut sim = lab::start(seed, scenario, mutations)?;
    let at = sim.leading_host();
    sim.hosts[at].stalls_background = true;
    sim.order(&Order::Set(Settings { max_concurrent_repairs: 1, ..Settings::default() }))?;
    sim.order(&Order::Split { group: GroupId(1) })?;
    sim.await_state("the split is in the map", |sim| {
        sim.record.canons.map().is_some_and(|map| map.partitions.len() == 2)
    })?;
    let Some(node) = sim.id_at(at) else { return Ok(()) };
    sim.order(&Order::Drain { node })?;
    while sim.replica(at, GroupId(1)).is_some()
        || sim.hosts[at].daemon().is_some_and(|daemon| !daemon.node.is_flushed())
    {
        ensure!(sim.queue.now() < 300 * SECONDS, Live, "the parent does not move: {}", sim.scene());
        sim.pass(MILLIS / 10)?;
    }
    sim.hosts[at].stalls_background = false;
    sim.cut_power(&[at]);
    sim.finish()
}

/// Single replicas move to other nodes and back, by snapshots and onto slow disks, so that each view depends on its learner.
pub(crate) fn a_move_that_loses_power(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 3);
    (scenario.shape.degree, scenario.limits.tail_min, scenario.limits.tail_lagging) = (1, 256, 256);
    let mut sim = lab::start(seed, scenario, mutations)?;
    for at in 0..3 {
        let Some(node) = sim.id_at(at) else { continue };
        sim.daemons().for_each(|host| sim.hosts[host].disk_slowness = if host == at { 1 } else { 10 });
        sim.order(&Order::Drain { node })?;
        sim.await_state("the partitions have moved", |sim| {
            (1..=3).all(|group| sim.replica(at, GroupId(group)).is_none())
        })?;
        sim.order(&Order::Keep { node })?;
        sim.black_out();
        sim.await_state("the cluster serves", Cluster::serves)?;
    }
    sim.finish()
}

/// The replication factor falls while the leader's disk is the slowest, so that the next view depends on its copy.
pub(crate) fn a_view_that_waits_for_its_leader(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 4), mutations)?;
    let at = sim.leading_host();
    sim.hosts[at].disk_slowness = 30;
    sim.order(&Order::Degree { degree: 1 })?;
    sim.await_state("the groups have shrunk", |sim| {
        sim.parts().iter().skip(1).all(|part| part.replicas.len() == 1)
    })?;
    sim.black_out();
    sim.finish()
}

/// Followers restart quickly while their leader is cut off with a lease.
pub(crate) fn a_lease_across_a_restart(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    scenario.lease = std::time::Duration::from_secs(1);
    let mut sim = lab::start(seed, scenario, mutations)?;
    let leader = sim.leading_host();
    for at in sim.daemons().filter(|at| *at != leader) {
        sim.net.cut_both(leader, at);
        sim.restart(at);
    }
    sim.pass(3 * SECONDS)?;
    sim.finish()
}

/// The feature level waits for a node of the first release, and afterwards keeps such nodes out.
pub(crate) fn a_level_that_waits_for_all(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    (scenario.storage, scenario.first_release) = (None, vec![2, 3]);
    scenario.shape.joiners = vec![Joiner { starts: 0, luggage: Luggage::Own, seeds: vec![0] }];
    let mut sim = lab::start(seed, scenario, mutations)?;
    let raise = |sim: &mut Cluster| {
        let target = sim.id_at(0).map_or(AdminTarget::Any, AdminTarget::Node);
        sim.administer(|core, now, due| {
            core.submit_maintenance(now, target, Maintenance::RaiseLevel { level: LEVEL_MAX }, due)
        })
    };
    let level = |sim: &Cluster| sim.record.canons.directory().mode().level;
    let is_raised = raise(&mut sim)?;
    ensure!(!is_raised && level(&sim) == LEVEL_MIN, Configuration, "the level is raised above a node's");
    sim.scenario.first_release = vec![3];
    let old = sim.id_at(2);
    sim.restart(2);
    sim.await_state("the upgraded node has taken over", |sim| {
        old.is_some_and(|old| sim.record.canons.directory().is_gone(old))
            && sim.parts().iter().all(|part| part.replicas.iter().all(|node| Some(*node) != old))
    })?;
    ensure!(raise(&mut sim)? && level(&sim) == LEVEL_MAX, Live, "the level is not raised: {}", sim.scene());
    sim.start_at(3, sim.queue.now());
    sim.pass(10 * SECONDS)?;
    let is_admitted =
        sim.record.canons.map().zip(sim.id_at(3)).is_some_and(|(map, node)| map.record(node).is_some());
    ensure!(!is_admitted, Configuration, "a node below the cluster's level is admitted");
    Ok(())
}

impl Cluster {
    fn key_count(&self, at: usize) -> u64 {
        self.hosts[at]
            .daemon()
            .iter()
            .flat_map(|daemon| daemon.node.groups())
            .filter_map(|own| Some(own.store()?.len()))
            .sum()
    }

    fn restore_host(&mut self, at: usize) -> Check {
        self.await_state("the host is back", |sim| sim.hosts[at].daemon().is_some())
    }
}
