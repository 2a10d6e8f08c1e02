//! A gateway withdraws if it is isolated, and only then.

use std::cell::RefCell;
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_resp::{Reply, Service};

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::phases::workloads::{await_gateways, for_each_gateway};
use crate::redis::Driver;
use crate::redis::connection::command;
use crate::redis::replies::{is_unavailable, number};
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::world::World;
use crate::world::host::Process;

/// A scenario whose gateways have the settings of `haystackctl init`.
pub(super) fn withdrawing_scenario(
    seed: u64,
    partitions: u32,
    is_replicated: bool,
    mutations: Mutations,
) -> Scenario {
    let mut scenario = scenario(seed, partitions, mutations);
    if !is_replicated {
        scenario.shape.degree = 1;
    }
    if let Some(it) = &mut scenario.redis {
        it.withdraws = true;
        it.redelivers = true;
        it.timeout = haystack_resp::limits::TIMEOUT;
    }
    scenario
}

fn start(
    seed: u64,
    partitions: u32,
    is_replicated: bool,
    mutations: Mutations,
) -> Result<Cluster, Violation> {
    let mut sim =
        lab::start(seed, withdrawing_scenario(seed, partitions, is_replicated, mutations), mutations)?;
    await_gateways(&mut sim, "the first probes")?;
    Ok(sim)
}

fn driver(world: &World, zone: usize) -> &Driver {
    let Process::Gateway(driver) = &world.hosts[world.gateway_hosts().start + zone].process else {
        unreachable!("the gateway runs")
    };
    driver
}

/// The directed links between the daemons, each with its gateway.
pub(super) fn links(world: &World) -> Vec<[(usize, usize); 2]> {
    let hosts = || world.daemons().enumerate().chain(world.gateway_hosts().enumerate());
    hosts().flat_map(|from| hosts().filter(move |to| to.0 != from.0).map(move |to| [from, to])).collect()
}

fn check_none_closed(sim: &mut Cluster) -> Check {
    for_each_gateway(sim, |driver| {
        ensure!(driver.withdrawn == 0, Progress, "a gateway that is not isolated has closed connections");
        Ok(())
    })
}

/// A daemon is cut off under pipelines of increments. A pipeline that lacks a reply would be resent, so none of it may apply.
pub(crate) fn a_gateway_that_is_cut_off(seed: u64, mutations: Mutations) -> Check {
    const WRITERS: usize = 24;
    let mut sim = start(seed, if seed & 2 == 0 { 1 } else { 4 }, true, mutations)?;
    let zone = (sim.world.leading_host() + usize::from(seed & 4 == 0)) % GATEWAYS;
    // For each writer, its acknowledged increments, and those that may have been applied.
    let counts = Rc::new(RefCell::new([[0; 2]; WRITERS]));
    for writer in 0..WRITERS {
        let counts = Rc::clone(&counts);
        connect(&mut sim, zone, move |mut io| async move {
            let increment = command(&format!("HINCRBY n{writer} n 1"));
            let commands = [increment, command("PING"), command("GET other"), command("PING")];
            while io.sleep(1 + writer.saturating_sub(12) as u64 * 100 * MILLIS).await {
                let replies =
                    io.pipeline(commands.iter().cycle().take(1 + writer % 12).cloned().collect()).await?;
                for reply in replies.iter().step_by(commands.len()) {
                    let [least, most] = &mut counts.borrow_mut()[writer];
                    *least += i64::from(matches!(reply, Reply::Integer(_)));
                    *most += i64::from(!is_unavailable(reply));
                }
            }
            Ok(())
        });
    }
    connect(&mut sim, zone, |mut io| async move {
        succeed(&mut io, vec![command("BRPOP jobs 0")]).await.map(drop)
    });
    connect(&mut sim, zone, |mut io| async move { io.subscribe("*").await.map(drop) });
    sim.pass(300 * MILLIS)?;
    let cut: Vec<_> =
        links(&sim.world).into_iter().filter(|ends| ends.iter().any(|end| end.0 == zone)).collect();
    cut.iter().for_each(|[from, to]| sim.world.net.inject(from.1, to.1, LinkFault::Cut));
    sim.require(4 * SECONDS, "the gateway closes all connections", |world| {
        let driver = driver(world, zone);
        driver.is(Service::Isolated) && driver.withdrawn == WRITERS + 2
    })?;
    cut.iter().for_each(|[from, to]| sim.world.net.revert(from.1, to.1, LinkFault::Cut));
    sim.require(5 * SECONDS, "the gateway returns", |world| driver(world, zone).is(Service::Serving))?;
    connect(&mut sim, zone, move |mut io| async move {
        for (writer, [least, most]) in counts.take().into_iter().enumerate() {
            let stored = number(&succeed(&mut io, vec![command(&format!("HINCRBY n{writer} n 0"))]).await?)?;
            ensure!(
                (least..=most).contains(&stored),
                Integrity,
                "writer {writer} has {stored} increments, but replies for {least} to {most}"
            );
        }
        Ok(())
    });
    await_gateways(&mut sim, "the audits")
}

/// Idle gateways see 20 % packet loss for a minute, and then the death of their only partition's leader.
pub(crate) fn gateways_under_loss_and_an_election(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 1, true, mutations)?;
    (0..GATEWAYS).for_each(|zone| connect(&mut sim, zone, |_| async { Ok(()) }));
    let links = links(&sim.world);
    let loss = LinkFault::Lossy(200_000);
    links.iter().for_each(|[from, to]| sim.world.net.inject(from.1, to.1, loss));
    sim.pass(60 * SECONDS)?;
    links.iter().for_each(|[from, to]| sim.world.net.revert(from.1, to.1, loss));
    sim.pass(5 * SECONDS)?;
    sim.world.kill(sim.world.leading_host());
    sim.pass(5 * SECONDS)?;
    check_none_closed(&mut sim)
}

/// One connection alternates between a dead partition and a healthy one.
pub(crate) fn a_shared_connection_into_a_dead_partition(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 3, false, mutations)?;
    let group = sim.world.record.references.group_of(b"a").expect("the cluster serves");
    let victim = sim.world.leader_of(group);
    sim.world.kill(victim);
    sim.pass(200 * MILLIS)?;
    connect(&mut sim, victim + 1, |mut io| async move {
        succeed(&mut io, vec![command("CLIENT SETINFO LIB-NAME ioredis")]).await?;
        let start = io.now();
        let commands = ["INCR a", "INCR b"].repeat(100).into_iter().map(command).collect();
        for (pair, count) in io.pipeline(commands).await?.chunks(2).zip(1..) {
            ensure!(
                matches!(pair, [Reply::Error(_), Reply::Integer(it)] if *it == count),
                Progress,
                "replies {count}: {pair:?}"
            );
        }
        ensure!(io.now() - start < 8 * SECONDS, Progress, "the healthy commands waited for each failure");
        Ok(())
    });
    await_gateways(&mut sim, "the increments")?;
    check_none_closed(&mut sim)
}
