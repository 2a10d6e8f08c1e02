//! Pipelines of several connections that share transactions across partitions.

use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_resp::Reply;

use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, ensure};
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Connection, command};
use crate::redis::replies::{is_unavailable, number, numbers};
use crate::scenario::{MILLIS, SECONDS};

/// One hash tag for each of four partitions.
const TAGS: [&str; 4] = ["{a}", "{b}", "{c}", "{d}"];
const WRITERS: usize = 4 * GATEWAYS;

/// Increments the writer's counters in rotation. Each writer has its own step, so that it notices another's replies.
async fn rotate(mut io: Connection, writer: usize) -> Check {
    let step = writer as i64 + 1;
    // For each counter, its last known value, and the increments of unknown outcome since then.
    let mut counters = [(0, 0); TAGS.len()];
    while io.think().await {
        let increments =
            TAGS.repeat(3).into_iter().map(|tag| command(&format!("INCRBY {tag}{writer} {step}")));
        for (at, reply) in io.pipeline(increments.collect()).await?.iter().enumerate() {
            let (known, unknown) = &mut counters[at % TAGS.len()];
            match reply {
                _ if is_unavailable(reply) => {}
                Reply::Error(text) if text.starts_with("UNCERTAIN") => *unknown += 1,
                _ => {
                    let value = number(reply)?;
                    ensure!(
                        (1..=1 + *unknown).any(|increments| value == *known + increments * step),
                        Counter,
                        "writer {writer} got {value} after {known} and {unknown} uncertain increments"
                    );
                    *known = value;
                    *unknown = 0;
                }
            }
        }
    }
    Ok(())
}

/// Readers first check that no increment is visible before the earlier ones of its connection. The gateways then hear
/// nothing for longer than the timeout, while their transactions may commit.
pub(crate) fn pipelines_that_share_transactions(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(seed, 4, mutations), mutations)?;
    (0..WRITERS).for_each(|writer| connect(&mut sim, writer, move |io| rotate(io, writer)));
    for writer in 0..GATEWAYS {
        connect(&mut sim, writer + 1, move |mut io| async move {
            let end = io.now() + 100 * MILLIS;
            let read = command(&format!("MGET {}", TAGS.map(|tag| format!("{tag}{writer}")).join(" ")));
            while io.think().await && io.now() < end {
                let Some(values) = numbers(&io.ask(vec![read.clone()]).await?)? else { continue };
                let is_prefix =
                    values.is_sorted_by(|a, b| a >= b) && values[0] - values[3] <= writer as i64 + 1;
                ensure!(is_prefix, Linearizable, "the counters of writer {writer} were {values:?}");
            }
            Ok(())
        });
    }
    let gateways = sim.world.gateway_hosts();
    let links: Vec<_> = sim
        .world
        .daemons()
        .flat_map(|daemon| gateways.clone().map(move |gateway| (daemon, gateway)))
        .collect();
    for _ in 0..3 {
        sim.pass(300 * MILLIS)?;
        links.iter().for_each(|(from, to)| sim.world.net.inject(*from, *to, LinkFault::Cut));
        sim.pass(2 * SECONDS)?;
        links.iter().for_each(|(from, to)| sim.world.net.revert(*from, *to, LinkFault::Cut));
        sim.pass(2 * SECONDS)?;
    }
    sim.heal(|_| false);
    sim.world.stop_clients();
    await_gateways(&mut sim, "the last pipelines")
}
