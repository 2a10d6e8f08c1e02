//! Once the network has healed, no tracking client may keep a value that the store no longer has.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::faults::{Fault, suffer};
use super::{GATEWAYS, connect, scenario, separate};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Command, Connection, command};
use crate::scenario::{MILLIS, SECONDS};

/// Each round has its own keys, and changes each only twice, so that no later change hides a missed one.
const KEYS: usize = 120;
const READS: &str = "CLIENT TRACKING ON";
const BROADCAST: &str = "CLIENT TRACKING ON BCAST PREFIX round";
/// The readers, with their gateways. Where only prefixes need a tracker, a lost one is replaced after a pause.
const READERS: [(usize, &str); 4] = [(0, READS), (1, BROADCAST), (2, READS), (2, BROADCAST)];

type Cache = Rc<RefCell<BTreeMap<String, Reply>>>;

pub(crate) fn caches_through_faults(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(seed | 1, 1, mutations);
    scenario.redis.iter_mut().for_each(|gateways| gateways.think = 15 * MILLIS);
    let sim = &mut lab::start(seed, scenario, mutations)?;
    [Fault::None, Fault::Crash, Fault::Isolation, Fault::Split, Fault::Blackout]
        .into_iter()
        .try_for_each(|fault| round(sim, fault))
}

fn round(sim: &mut Cluster, fault: Fault) -> Check {
    separate(sim, 20 * MILLIS);
    let keys: Rc<[String]> = (0..KEYS).map(|number| format!("round{fault:?}{number}")).collect();
    let is_over = Rc::new(Cell::new(false));
    let mut caches = Vec::new();
    for (gateway, mode) in READERS {
        let cache = Cache::default();
        caches.push((gateway, mode, Rc::clone(&cache)));
        let keys = Rc::clone(&keys);
        let is_over = Rc::clone(&is_over);
        connect(sim, gateway, move |io| read(io, mode, keys, cache, is_over));
    }
    sim.pass(300 * MILLIS)?;
    let writers = Rc::new(());
    for (gateway, own) in keys.chunks(KEYS / GATEWAYS).enumerate() {
        let own = own.to_vec();
        let writer = Rc::clone(&writers);
        connect(sim, gateway, move |io| async move { write(io, own).await.map(|()| drop(writer)) });
    }
    sim.pass(500 * MILLIS)?;
    suffer(sim, fault)?;
    sim.await_state("the writers have finished", |_| Rc::strong_count(&writers) == 1)?;
    sim.pass(5 * SECONDS)?;
    is_over.set(true);
    await_gateways(sim, "the readers")?;

    connect(sim, 0, move |mut io| async move {
        let Reply::Array(values) = io.ask(vec![mget(&keys)]).await? else { unreachable!("MGET has failed") };
        for (gateway, mode, cache) in caches {
            for (key, value) in keys.iter().zip(&values) {
                let cached = cache.borrow_mut().remove(key);
                ensure!(
                    cached.as_ref() == Some(value),
                    Watch,
                    "after {fault:?}, `{mode}` on gateway {gateway} has {cached:?} for {key}, which holds {value:?}"
                );
            }
        }
        Ok(())
    });
    await_gateways(sim, "the comparison")
}

fn mget(keys: &[String]) -> Command {
    [&command("MGET"), keys].concat()
}

/// Keeps all keys in a cache, as a client library would.
async fn read(
    mut io: Connection,
    mode: &str,
    keys: Rc<[String]>,
    cache: Cache,
    is_over: Rc<Cell<bool>>,
) -> Check {
    let reply = io.ask(vec![command("HELLO 3"), command(mode)]).await?;
    ensure!(matches!(reply, Reply::Status(_)), Progress, "`{mode}` has failed: {reply:?}");
    while !is_over.get() {
        let missing: Vec<String> =
            keys.iter().filter(|key| !cache.borrow().contains_key(*key)).cloned().collect();
        // Single keys, since a read of several partitions rarely succeeds while they all change.
        let reads = missing.iter().map(|key| command(&format!("GET {key}"))).collect::<Vec<_>>();
        let mut fresh = BTreeMap::new();
        if !reads.is_empty() {
            fresh.extend(missing.into_iter().zip(io.pipeline(reads).await?));
            fresh.retain(|_, reply| !matches!(reply, Reply::Error(_)));
        }
        io.sleep(2 * MILLIS).await;
        for (push, next) in io.take_pushes() {
            // A push does not affect the replies that have followed it. The keys were asked for in order.
            let next = next
                .filter(|next| next[0] == "GET")
                .and_then(|next| keys.iter().position(|key| *key == next[1]));
            let later = next.map_or(&[][..], |at| &keys[at..]);
            let is_hit = |key: &String| match &push {
                Reply::Array(items) if let Reply::Array(names) = &items[1] => {
                    names.contains(&Reply::Bulk(key.clone().into()))
                }
                _ => true,
            };
            cache.borrow_mut().retain(|key, _| !is_hit(key));
            fresh.retain(|key, _| !is_hit(key) || later.contains(key));
        }
        cache.borrow_mut().append(&mut fresh);
    }
    Ok(())
}

/// Sets each key, and changes it again while the readers fetch the first value.
async fn write(mut io: Connection, keys: Vec<String>) -> Check {
    for key in keys {
        let second = match io.dice.index(5) {
            0 => format!("DEL {key}"),
            1 => format!("PEXPIRE {key} 30"),
            _ => format!("SET {key} second"),
        };
        for line in [format!("SET {key} first"), second] {
            io.ask(vec![command(&line)]).await?;
            io.think().await;
        }
    }
    Ok(())
}
