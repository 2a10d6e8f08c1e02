//! Both halves of a split serve all clients although the directory has lost its majority.

use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::Request;
use haystack_client::core::{AdminTarget, Answer, Operation};
use haystack_core::mutation::Mutations;
use haystack_resp::Reply;
use haystack_wire::ids::GroupId;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::plan::Order;
use haystack_wire::rng::Rng;

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::faults::splits::publishers;
use crate::lab::operations::step_until;
use crate::lab::{self, set_paused};
use crate::phases::recovery::ask;
use crate::phases::restore_power;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{command, transaction};
use crate::scenario::SECONDS;
use crate::world::World;
use crate::world::setup::new_client;

/// Enough keys for each half to have some.
const KEYS: usize = 8;

/// Of six nodes, some stop just after the only partition has split. They have a majority of the directory, but not of the
/// halves. The others restart later if they are durable, and so forget what they have heard.
pub(crate) fn a_split_that_is_not_published(seed: u64, mutations: Mutations) -> Check {
    let sim = &mut start(seed, 3, mutations)?;
    use_old_clients(sim)?;
    order_split(sim)?;
    step_until(sim, "the partition has split", |world| publishers(world).is_some())?;
    let stopped = publishers(&sim.world).expect("the partition has split");
    stopped.iter().for_each(|at| set_paused(sim, *at, true));
    sim.pass(SECONDS)?;
    use_all_clients(sim, &stopped)?;
    if sim.world.scenario.storage.is_some() {
        let running: Vec<usize> = sim.world.daemons().filter(|at| !stopped.contains(at)).collect();
        sim.cut_power(&running);
        restore_power(sim)?;
        sim.pass(5 * SECONDS)?;
        use_all_clients(sim, &stopped)?;
    }
    ensure!(!is_published(&sim.world), Live, "the directory has kept its majority");
    stopped.iter().for_each(|at| set_paused(sim, *at, false));
    sim.await_state("the split is published", is_published)?;
    use_all_clients(sim, &[])
}

/// A replica of the directory misses the publication of a split, and returns when the directory has no majority.
pub(crate) fn a_publication_that_a_directory_replica_misses(seed: u64, mutations: Mutations) -> Check {
    let sim = &mut start(seed, 1, mutations)?;
    let holder = sim.world.leading_host();
    let is_fit = |at: &usize| {
        *at != holder && sim.world.replica(*at, GroupId::DIRECTORY).is_some_and(|own| !own.leads())
    };
    let late = sim.world.daemons().find(is_fit).expect("the directory has five replicas");
    lab::keep_links(sim, |from, to| from != late && to != late);
    lab::split(sim)?;
    sim.pass(2 * SECONDS)?;
    let stopped = Vec::from_iter(sim.world.daemons().filter(|at| ![holder, late].contains(at)));
    stopped.iter().for_each(|at| set_paused(sim, *at, true));
    sim.pass(5 * SECONDS)?;
    sim.world.net.reset_links(|_| true);
    sim.pass(5 * SECONDS)?;
    use_new_client(sim, late)
}

/// Two replicas split the only partition while they are cut off from all other nodes. The partition is recovered on the third,
/// with all its slots. When the network heals, the new half must stop, since no other client would see its writes.
pub(crate) fn a_split_that_a_recovery_undoes(seed: u64, mutations: Mutations) -> Check {
    let sim = &mut start(seed, 3, mutations)?;
    sim.world.stop_clients();
    let leader = sim.world.leading_host();
    let holds = |at: &usize| *at != leader && sim.world.replica(*at, GroupId(1)).is_some();
    let [follower, survivor] = Vec::from_iter(sim.world.daemons().filter(holds))[..] else {
        unreachable!("the partition has three replicas")
    };
    let pair = [leader, follower];
    lab::keep_links(sim, |from, to| {
        !(pair.contains(&from) && to == survivor || from == survivor && pair.contains(&to))
    });
    order_split(sim)?;
    step_until(sim, "the partition has split", |world| has_new_half(world, &pair))?;
    lab::keep_links(sim, |from, to| pair.contains(&from) == pair.contains(&to));
    sim.pass(15 * SECONDS)?;
    ensure!(!is_published(&sim.world), Live, "the directory has heard of the split");

    sim.monitor.is_disabled = true;
    let history = sim.world.replica(survivor, GroupId(1)).expect("the survivor has a replica").history();
    let target = AdminTarget::Node(sim.world.id_at(survivor).expect("the survivor runs"));
    let is_done = lab::submit_request(sim, target, &AdminRequest::Recover { group: GroupId(1), history })?;
    ensure!(is_done, Live, "the recovery is refused: {}", sim.world);
    sim.pass(5 * SECONDS)?;
    sim.world.net.reset_links(|_| true);
    sim.pass(15 * SECONDS)?;
    ensure!(!has_new_half(&sim.world, &pair), Linearizable, "two groups serve the same slots: {}", sim.world);
    Ok(())
}

fn has_new_half(world: &World, hosts: &[usize]) -> bool {
    hosts.iter().any(|at| world.replica(*at, GroupId(2)).is_some())
}

fn start(seed: u64, degree: u32, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(seed, 1, mutations);
    scenario.shape.founders = 6;
    scenario.shape.degree = degree;
    lab::start(seed, scenario, mutations)
}

/// Sends the order without waiting for its reply, during which the split could already be published.
fn order_split(sim: &mut Cluster) -> Check {
    let at = sim.world.administrators().start;
    let now = sim.world.hosts[at].clock.at(sim.world.now());
    let request = AdminRequest::Order { order: Order::Split { group: GroupId(1) }, dry: false };
    let client = sim.world.hosts[at].client_mut().expect("the administrator runs");
    let due = now + Duration::from_secs(5);
    let sent = client.submit(now, Request::admin(AdminTarget::Any, request), due);
    ensure!(sent.is_ok(), Live, "the split cannot be ordered: {sent:?}");
    sim.world.schedule_turn(at);
    Ok(())
}

fn is_published(world: &World) -> bool {
    world.record.references.map().is_some_and(|map| map.partitions.len() == 2)
}

fn use_all_clients(sim: &mut Cluster, stopped: &[usize]) -> Check {
    use_old_clients(sim)?;
    sim.world.daemons().filter(|at| !stopped.contains(at)).try_for_each(|at| use_new_client(sim, at))
}

/// Uses every gateway, and a native client that is connected already.
fn use_old_clients(sim: &mut Cluster) -> Check {
    (0..GATEWAYS).for_each(|gateway| use_gateway(sim, gateway));
    await_gateways(sim, "Redis commands")?;
    use_native_client(sim)
}

/// Uses a new native client that reaches only one daemon, which need not have a replica.
fn use_new_client(sim: &mut Cluster, daemon: usize) -> Check {
    let client = sim.world.administrators().start;
    sim.world.daemons().filter(|at| *at != daemon).for_each(|at| sim.world.net.cut(client, at));
    let now = sim.world.hosts[client].clock.at(sim.world.now());
    let rng = Rng::from_u64(sim.world.dice.u64());
    let new = new_client(&sim.world, vec![sim.world.hosts[daemon].home], now, rng);
    *sim.world.hosts[client].client_mut().expect("the administrator runs") = new;
    use_native_client(sim)?;
    sim.world.net.reset_links(|_| true);
    Ok(())
}

fn use_native_client(sim: &mut Cluster) -> Check {
    let client = sim.world.administrators().start;
    for key in (0..KEYS).map(|number| Bytes::from(format!("native{number}"))) {
        let value = Bytes::from(sim.world.now().to_string());
        let put = Operation::put(key.clone(), value.clone());
        let written = ask(sim, client, put)?.outcome;
        ensure!(written.is_ok(), Progress, "a write of {key:?} ended in {written:?}");
        let read = ask(sim, client, Operation::get(key))?.outcome;
        let is_found = matches!(&read, Ok(Answer::Read { found: Some(found), .. }) if found.value == value);
        ensure!(is_found, Progress, "a read after the write of {value:?} ended in {read:?}");
    }
    Ok(())
}

/// Writes keys of both halves singly and in one transaction, and lists them.
fn use_gateway(sim: &mut Cluster, gateway: usize) {
    connect(sim, gateway, move |mut io| async move {
        let keys = Vec::from_iter((0..KEYS).map(|number| format!("gateway{gateway}/{number}")));
        for key in &keys {
            succeed(&mut io, vec![command(&format!("SET {key} 1"))]).await?;
        }
        let sums = succeed(&mut io, transaction(keys.iter().map(|key| format!("INCR {key}")))).await?;
        ensure!(sums == Reply::Array(vec![Reply::Integer(2); KEYS]), Progress, "EXEC returned {sums:?}");
        let listed = succeed(&mut io, vec![command(&format!("KEYS gateway{gateway}/*"))]).await?;
        ensure!(
            matches!(&listed, Reply::Array(all) if all.len() == KEYS),
            Progress,
            "KEYS returned {listed:?}"
        );
        Ok(())
    });
}
