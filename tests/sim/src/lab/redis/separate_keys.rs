//! Units on separate keys share commits, but not their delays.

use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_wire::ids::GroupId;

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::command;
use crate::scenario::{MILLIS, SECONDS};

/// The delay of every link.
const DELAY: u64 = MILLIS;
/// Hash tags, which cover both partitions.
const TAGS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn start(seed: u64, partitions: u32, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(seed, partitions, mutations);
    scenario.network.link_delay = (Duration::from_nanos(DELAY), Duration::from_nanos(DELAY));
    let mut sim = lab::start(seed, scenario, mutations)?;
    for gateway in 0..GATEWAYS {
        connect(&mut sim, gateway, |mut io| async move {
            for tag in TAGS {
                succeed(&mut io, vec![command(&format!("SET {{{tag}}}warm 1"))]).await?;
            }
            Ok(())
        });
    }
    await_gateways(&mut sim, "the first writes")?;
    sim.pass(SECONDS)?;
    Ok(sim)
}

/// Writes that arrive together take few entries of the log.
pub(crate) fn writes_to_separate_keys(seed: u64, mutations: Mutations) -> Check {
    const CLIENTS: u64 = 32;
    let mut sim = start(seed, 1, mutations)?;
    let applied = |sim: &Cluster| sim.world.stores().map(|store| store.applied().0).max().unwrap_or(0);
    let leader = sim.world.leading_host();
    let before = applied(&sim);
    for client in 0..CLIENTS {
        connect(&mut sim, leader, move |mut io| async move {
            succeed(&mut io, vec![command(&format!("HINCRBY user{client} visits 1"))]).await.map(drop)
        });
    }
    await_gateways(&mut sim, "the writes")?;
    let entries = applied(&sim) - before;
    ensure!(entries <= CLIENTS / 4, Progress, "{CLIENTS} writes took {entries} entries");
    Ok(())
}

/// A gateway locks some keys, and then hears nothing. The locks land before, between and after the reads and the commit of
/// a shared optimistic transaction. Only the units on the locked keys may wait for them.
pub(crate) fn a_locked_key_in_a_group_commit(seed: u64, mutations: Mutations) -> Check {
    const STALL: u64 = 400 * MILLIS;
    let mut sim = start(seed, 2, mutations)?;
    let writer = sim.world.leading_host();
    // The gateway that stalls must not be an executor for the writers.
    let other_leader = sim.world.leader_of(GroupId(2));
    let bystander =
        (0..GATEWAYS).find(|it| ![writer, other_leader].contains(it)).expect("one daemon leads nothing");
    let locker = sim.world.gateway_hosts().start + bystander;
    for trial in 0..16 {
        // A gateway locks keys only in partitions that have just answered it.
        connect(&mut sim, bystander, |mut io| async move {
            let keys = TAGS.map(|tag| format!("{{{tag}}}warm")).join(" ");
            succeed(&mut io, vec![command(&format!("MGET {keys}"))]).await.map(drop)
        });
        sim.pass(20 * DELAY)?;
        sim.world.daemons().for_each(|daemon| sim.world.net.cut(daemon, locker));
        connect(&mut sim, bystander, move |mut io| async move {
            io.sleep(trial * DELAY).await;
            let pairs = TAGS.map(|tag| format!("{{{tag}}}locked{trial} 1")).join(" ");
            io.ask(vec![command(&format!("MSET {pairs}"))]).await.map(drop)
        });
        for (tag, name) in TAGS.into_iter().flat_map(|tag| [(tag, "locked"), (tag, "free")]) {
            connect(&mut sim, writer, move |mut io| async move {
                io.sleep(8 * DELAY).await;
                let began = io.now();
                io.pipeline(vec![command(&format!("HINCRBY {{{tag}}}{name}{trial} field 1"))]).await?;
                let took = io.now() - began;
                ensure!(
                    name == "locked" || took < STALL / 4,
                    Progress,
                    "a write to a free key took {took} ns"
                );
                Ok(())
            });
        }
        sim.pass(STALL)?;
        sim.heal(|_| true);
        await_gateways(&mut sim, "the writes")?;
        sim.pass(2 * SECONDS)?;
    }
    Ok(())
}
