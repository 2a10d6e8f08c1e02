//! Restores one of a run's backups into a new cluster with the same settings, and compares a backup of that cluster with it.
//!
//! The requests are those of `haystackctl restore`, whose own code does I/O and is tested end to end.

use std::rc::Rc;
use std::time::Duration;

use haystack_client::core::data::Request;
use haystack_client::core::{AdminTarget, Answer, Client};
use haystack_wire::ids::{HistoryId, NodeId};
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::maintenance::{Maintenance, Mandate};
use haystack_wire::rng::Rng;

use super::recovery::ask;
use super::workloads::{are_users_idle, user_at};
use crate::check::{Check, Property, Violation, ensure};
use crate::cluster::Cluster;
use crate::operations::backups;
use crate::quorum::is_serving;
use crate::scenario::admins::Habits;
use crate::scenario::operations::{Mix, Workload};
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::world::World;
use crate::world::setup::client_config;

/// The attempts at each step of the restore, and the pause between them.
const ATTEMPTS: u32 = 50;
const PAUSE: u64 = 200 * MILLIS;
/// The number of keys that are written concurrently.
const WRITERS: usize = 16;

/// Restores a random one of the backups that were taken in `origin`.
pub(crate) fn restore_backup(origin: &mut World) -> Check {
    let mut files = std::mem::take(&mut origin.record.observed.borrow_mut().backups);
    origin.dice.shuffle(&mut files);
    let Some(file) = files.into_iter().find(|file| file.len() > 0) else { return Ok(()) };
    let sim = &mut Cluster::new(origin.dice.u64(), target(&origin.scenario), origin.setup.mutations);
    sim.world.setup.log = origin.setup.log.clone();
    sim.await_state("the cluster for the restore has formed", |world| {
        is_serving(world)
            && world.hosts[world.auditor()].has_client()
            && world.nodes().all(|(_, node)| node.mode().level.is_served())
    })?;
    begin(sim, origin.record.references.map().map_or(HistoryId(0), |map| map.history))?;
    for keys in file.writes().chunks(file.len().div_ceil(WRITERS)) {
        let writes = keys.concat();
        user_at(sim, sim.world.auditor()).spawn(false, |mut io| async move {
            for write in writes {
                io.retry(Workload::Backups, write).await?;
            }
            Ok(())
        });
    }
    sim.await_state("the backup is restored", are_users_idle)?;
    maintain(sim, Maintenance::EndRestore)?;
    sim.await_state("all nodes know that the restore has ended", |world| {
        world.nodes().all(|(_, node)| node.mode().restore.is_none())
    })?;

    replace_client(&mut sim.world, NodeId);
    origin.coverage.add("operations", "keys_restored", file.len() as u64);
    user_at(sim, sim.world.auditor()).spawn(false, |mut io| async move {
        let result = backups::take(&mut io, 16 << 10, 0, Rc::default()).await?;
        ensure!(result.is_ok(), Live, "a backup of the restored cluster fails: {result:?}");
        file.check_restored(&io.observed().backups[0])
    });
    sim.await_state("the restored cluster is read", are_users_idle)?;
    origin.trace.mix(sim.world.trace.hash());
    Ok(())
}

/// An empty cluster that has no client but the auditor.
fn target(origin: &Scenario) -> Scenario {
    let mut scenario = Scenario {
        mandate: Mandate::Restore,
        first_level: None,
        admins: Habits::default(),
        redis: None,
        // The reference logs cannot begin at the positions of a timed history.
        wall_clocks: None,
        operations: Some(Mix { timeout: (10 * SECONDS, 10 * SECONDS), ..Mix::default() }),
        session_ttl: Duration::from_secs(900),
        ..origin.clone()
    };
    scenario.load.clients = 0;
    scenario.shape.joiners.clear();
    scenario
}

/// Blocks the cluster for other clients, and moves each partition to a history above the backup's.
fn begin(sim: &mut Cluster, history: HistoryId) -> Check {
    // The reference logs do not apply to a new history.
    sim.monitor.is_disabled = true;
    replace_client(&mut sim.world, NodeId::restorer);
    maintain(sim, Maintenance::BeginRestore { backup: 1, history })?;
    sim.await_state("all nodes know of the restore", |world| {
        world.nodes().all(|(_, node)| node.mode().restore.is_some())
    })?;
    let partitions = sim.world.record.references.map().map(|map| map.partitions.clone()).unwrap_or_default();
    for partition in &partitions {
        maintain(sim, Maintenance::NewHistory { group: partition.group })?;
    }
    sim.await_state("all partitions are in a new history", |world| {
        let mut replicas =
            world.nodes().flat_map(|(_, node)| node.groups()).filter(|it| it.store().is_some());
        replicas.all(|replica| replica.history() > history && replica.votes())
    })
}

/// Gives the auditor a new client, whose ID tells the nodes whether it restores.
pub(crate) fn replace_client(world: &mut World, id: fn([u8; 16]) -> NodeId) {
    let auditor = world.auditor();
    let config = client_config(world, world.daemons().map(|at| world.hosts[at].home).collect());
    let now = world.hosts[auditor].clock.at(world.now());
    let client = Client::with_id(id, config, now, Rng::from_u64(world.dice.u64()));
    world.hosts[auditor].actor_mut().expect("the auditor runs").core = client.expect("there are addresses");
}

/// Repeats a step of the restore until it is done.
pub(crate) fn maintain(sim: &mut Cluster, request: Maintenance) -> Check {
    let mut last = None;
    for _ in 0..ATTEMPTS {
        let leader = match request {
            Maintenance::NewHistory { group } => sim.world.id_at(sim.world.leader_of(group)),
            _ => None,
        };
        let target = leader.map_or(AdminTarget::Any, AdminTarget::Node);
        let auditor = sim.world.auditor();
        match ask(sim, auditor, Request::admin(target, request))?.outcome {
            Ok(Answer::Admin(reply)) if matches!(*reply, AdminReply::Done(_)) => return Ok(()),
            outcome => last = Some(outcome),
        }
        sim.pass(PAUSE)?;
    }
    Err(Violation::new(Property::Live, format!("{request:?} ends in {last:?}: {}", sim.world)))
}
