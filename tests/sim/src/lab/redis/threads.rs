//! A Redis port with several threads must keep the guarantees of one.

use std::cell::RefCell;
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::phases::workloads::{await_gateways, for_each_gateway};
use crate::redis::connection::command;
use crate::redis::replies::number;
use crate::scenario::{MILLIS, SECONDS};

const THREADS: usize = 3;
/// Keys that cover the partitions.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// A cluster in which each thread has a partition. Consecutive connections to a gateway start on different threads.
fn start(seed: u64, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(seed, THREADS as u32, mutations);
    scenario.redis.iter_mut().for_each(|gateways| gateways.further_threads = THREADS - 1);
    let mut sim = lab::start(seed, scenario, mutations)?;
    for (gateway, key) in (0..GATEWAYS * THREADS).flat_map(|at| KEYS.map(|key| (at / THREADS, key))) {
        connect(&mut sim, gateway, move |mut io| async move {
            succeed(&mut io, vec![command(&format!("SET {{{key}}}warm 1"))]).await.map(drop)
        });
    }
    await_gateways(&mut sim, "the first writes")?;
    sim.pass(SECONDS)?;
    Ok(sim)
}

/// All threads write to one hash. They must not compete for it.
pub(crate) fn a_hot_key_on_several_threads(seed: u64, mutations: Mutations) -> Check {
    const ROUNDS: i64 = 20;
    let mut sim = start(seed, mutations)?;
    for client in 0..GATEWAYS * THREADS {
        connect(&mut sim, client, |mut io| async move {
            for _ in 0..ROUNDS {
                succeed(&mut io, vec![command("HINCRBY hot count 1")]).await?;
            }
            Ok(())
        });
    }
    await_gateways(&mut sim, "the increments")?;
    connect(&mut sim, 0, |mut io| async move {
        let count = number(&succeed(&mut io, vec![command("HGET hot count")]).await?)?;
        ensure!(count == (GATEWAYS * THREADS) as i64 * ROUNDS, Counter, "the count is {count}");
        Ok(())
    });
    await_gateways(&mut sim, "the final read")?;
    for_each_gateway(&mut sim, |driver| {
        let conflicts = driver.threads.metric("conflicts");
        ensure!(conflicts == 0, Progress, "the threads of one daemon had {conflicts} conflicts");
        Ok(())
    })
}

/// Clients of different threads are served in the order in which they blocked, and before the pusher's next command.
pub(crate) fn blocked_clients_on_several_threads(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, mutations)?;
    (0..GATEWAYS)
        .try_for_each(|gateway| KEYS.into_iter().try_for_each(|key| serve_in_order(&mut sim, gateway, key)))
}

fn serve_in_order(sim: &mut Cluster, gateway: usize, key: &'static str) -> Check {
    const CLIENTS: usize = 2 * THREADS;
    let served = Rc::new(RefCell::new(Vec::new()));
    for client in 0..CLIENTS {
        let served = Rc::clone(&served);
        connect(sim, gateway, move |mut io| async move {
            succeed(&mut io, vec![command(&format!("BLPOP {key} 0"))]).await?;
            served.borrow_mut().push(client);
            Ok(())
        });
        sim.pass(100 * MILLIS)?;
    }
    // The pushes come from each thread in turn.
    for job in 0..CLIENTS {
        connect(sim, gateway, move |mut io| async move {
            io.pipeline(vec![command(&format!("RPUSH {key} {job}"))]).await?;
            let taken = succeed(&mut io, vec![command(&format!("LPOP {key}"))]).await?;
            ensure!(taken == Reply::Nil, Progress, "a pusher took {taken:?} from a blocked client");
            Ok(())
        });
        sim.pass(100 * MILLIS)?;
    }
    await_gateways(sim, "the pops")?;
    let served = served.take();
    ensure!(served.is_sorted(), Progress, "the blocked clients were served in the order {served:?}");
    Ok(())
}
