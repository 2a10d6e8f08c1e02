//! Three zones, each with a daemon and its gateway. Only the way between zones takes noticeable time, so a command's
//! latency counts its round trips.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::progress::succeed;
use super::pubsub::PUBLISH_COUNT;
use super::{GATEWAYS, connect, scenario, separate};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Command, command, script, transaction};
use crate::redis::replies::number;
use crate::scenario::{MILLIS, SECONDS};

/// Each read names the key of the next.
const DEPENDENT_READS: &str = "local id = redis.call('INCR', KEYS[1]) \
    local previous = redis.call('GET', 'link' .. id - 1) or 0 \
    redis.call('HINCRBY', 'item' .. previous, 'n', 1) return redis.call('SET', 'link' .. id, id)";
/// Like BullMQ's scripts, it declares many keys, and builds the names of others from what it reads.
const TAKE_JOB: &str = "for at = 2, #KEYS do redis.call('HINCRBY', KEYS[at], 'n', 1) end \
    local id = redis.call('INCR', KEYS[1]) redis.call('SET', 'lock' .. id, 1) return redis.call('HSET', 'job' .. id, 'n', 1)";
/// The first commands of each connection find routes and contended keys, and are not counted.
const WARM_UP: usize = 4;

/// Builds a client's commands from a unique number.
type Workload = fn(usize) -> Vec<Command>;

struct Zones {
    sim: Cluster,
    round_trip: u64,
    latencies: Rc<RefCell<Vec<u64>>>,
}

impl Zones {
    fn new(
        partitions: u32,
        round_trip: u64,
        is_durable: bool,
        mutations: Mutations,
    ) -> Result<Self, Violation> {
        let mut scenario = scenario(is_durable.into(), partitions, mutations);
        scenario.network.link_delay = (Duration::from_micros(10), Duration::from_micros(10));
        scenario.network.jitter = Duration::ZERO;
        scenario.disk = (MILLIS, MILLIS);
        scenario.storage.iter_mut().for_each(|storage| storage.limits = Default::default());
        scenario.redis.iter_mut().for_each(|it| it.timeout = haystack_resp::Config::default().timeout);
        let mut sim = lab::start(0, scenario, mutations)?;
        separate(&mut sim, round_trip);
        // The links were short when they began, and gateways need a few seconds of reads to notice the change.
        for gateway in 0..GATEWAYS {
            connect(&mut sim, gateway, |mut io| async move {
                for _ in 0..20 {
                    succeed(&mut io, vec![command("GET k")]).await?;
                    io.sleep(SECONDS / 4).await;
                }
                Ok(())
            });
        }
        await_gateways(&mut sim, "reads that measure the distances")?;
        Ok(Self { sim, round_trip, latencies: Rc::default() })
    }

    /// Runs clients in consecutive zones. No command may fail.
    fn run(&mut self, clients: Range<usize>, rounds: usize, workload: Workload) -> Check {
        for client in clients {
            let latencies = Rc::clone(&self.latencies);
            connect(&mut self.sim, client, move |mut io| async move {
                for round in 0..rounds {
                    let start = io.now();
                    succeed(&mut io, workload(client * rounds + round)).await?;
                    latencies.borrow_mut().extend((round >= WARM_UP).then(|| io.now() - start));
                }
                Ok(())
            });
        }
        await_gateways(&mut self.sim, "Redis commands")
    }

    /// Checks the mean of the latencies since the last call.
    fn expect(&self, what: &str, most: f64) -> Check {
        let latencies = self.latencies.take();
        let mean = latencies.iter().sum::<u64>() as f64 / latencies.len() as f64 / self.round_trip as f64;
        ensure!(
            mean.total_cmp(&most).is_le(),
            Progress,
            "{what} takes {mean:.2} round trips, and the limit is {most}"
        );
        Ok(())
    }

    fn log_entries(&self) -> u64 {
        self.sim.world.stores().map(|store| store.applied().0).max().unwrap_or(0)
    }
}

/// The transaction with which RQ adds a job.
fn enqueue(job: usize) -> Vec<Command> {
    transaction([
        "SADD rq:queues rq:queue:default".to_owned(),
        format!("HSET rq:job:{job} status queued origin default"),
        format!("RPUSH rq:queue:default {job}"),
    ])
}

/// Like JuiceFS, watches a key of its own, and then also changes a counter that all clients share.
fn watching(number: usize) -> Vec<Command> {
    let watch = command(&format!("WATCH inode{number}"));
    [vec![watch], transaction([format!("SET inode{number} 1"), "INCR used".to_owned()])].concat()
}

/// Limits the mean round trips of a lone client, over all three zones, and of 24 clients on the same keys.
///
/// A commit takes one round trip in the leader's zone and two elsewhere, so no mean of writes can be below 1.67.
pub(crate) fn round_trips_in_three_zones(mutations: Mutations) -> Check {
    let across: Workload = |_| transaction(["a", "b"].map(|key| format!("HINCRBY {key} n 1")));
    let limits: [(&str, u32, Workload, f64, f64); 9] = [
        ("GET", 1, |_| vec![command("GET k")], 1.05, 1.1),
        ("HGETALL", 1, |_| vec![command("HGETALL h")], 1.05, 1.1),
        ("SET", 1, |n| vec![command(&format!("SET k {n}"))], 1.75, 1.75),
        ("HSET", 1, |n| vec![command(&format!("HSET h f {n}"))], 1.75, 1.85),
        ("MULTI", 1, enqueue, 1.75, 1.85),
        ("WATCH and MULTI", 1, watching, 3.5, 4.4),
        ("a script that publishes", 1, |_| vec![script("EVAL", PUBLISH_COUNT, "1 id")], 2.0, 2.2),
        ("a script", 1, |_| vec![script("EVAL", DEPENDENT_READS, "1 id")], 2.0, 2.6),
        ("MULTI across partitions", 2, across, 7.6, 12.5),
    ];
    for (name, partitions, workload, alone, contended) in limits {
        let mut zones = Zones::new(partitions, 20 * MILLIS, false, mutations)?;
        (0..GATEWAYS).try_for_each(|zone| zones.run(zone..zone + 1, 12, workload))?;
        zones.expect(&format!("{name} alone"), alone)?;
        zones.run(0..24, 24, workload)?;
        zones.expect(&format!("{name} under contention"), contended)?;
    }
    Ok(())
}

/// Limits the round trips from the start of an `LPUSH` to the reply of a blocked `BRPOP`, and their log entries.
pub(crate) fn handoffs_in_three_zones(mutations: Mutations) -> Check {
    const ELEMENTS: u32 = 40;
    // Zones are counted from that of the leader.
    for (name, producer, consumer, pause, round_trips, entries_max) in [
        ("a handoff at the leader", 0, 0, 100 * MILLIS, 1.2, 1.2),
        ("a handoff in another daemon", 1, 1, 100 * MILLIS, 2.2, 1.2),
        ("a handoff between daemons", 1, 2, 100 * MILLIS, 4.3, 2.2),
        ("a handoff on a busy queue", 1, 2, 0, 2.4, 1.2),
    ] {
        let mut zones = Zones::new(1, 4 * MILLIS, false, mutations)?;
        zones.run(0..GATEWAYS, WARM_UP, enqueue)?;
        let leader = zones.sim.world.leading_host();
        for _ in 0..4 {
            let latencies = Rc::clone(&zones.latencies);
            connect(&mut zones.sim, leader + consumer, |mut io| async move {
                while let Reply::Array(items) = succeed(&mut io, vec![command("BRPOP q 1")]).await? {
                    latencies.borrow_mut().push(io.now() - number(&items[1])? as u64);
                }
                Ok(())
            });
        }
        zones.sim.pass(100 * MILLIS)?;
        let before = zones.log_entries();
        connect(&mut zones.sim, leader + producer, move |mut io| async move {
            for _ in 0..ELEMENTS {
                let push = command(&format!("LPUSH q {}", io.now()));
                succeed(&mut io, vec![push]).await?;
                io.sleep(pause).await;
            }
            Ok(())
        });
        zones
            .sim
            .await_state("all elements arrive", |_| zones.latencies.borrow().len() == ELEMENTS as usize)?;
        let entries = (zones.log_entries() - before) as f64 / f64::from(ELEMENTS);
        zones.expect(name, round_trips)?;
        ensure!(
            entries.total_cmp(&entries_max).is_le(),
            Progress,
            "{name} takes {entries} log entries, and the limit is {entries_max}"
        );
    }
    Ok(())
}

/// Many clients start at once to add jobs to one queue of a durable cluster. No transaction or script may fail.
pub(crate) fn a_crowded_queue_in_three_zones(mutations: Mutations) -> Check {
    for (partitions, round_trips) in [(1, 2.7), (6, 15.0), (64, 15.0)] {
        for (clients, millis) in [(384, 5), (48, 30)] {
            let mut zones = Zones::new(partitions, millis * MILLIS, true, mutations)?;
            zones.run(0..clients, WARM_UP + 2, enqueue)?;
            zones.expect(&format!("MULTI with {clients} clients on {partitions} partitions"), round_trips)?;
        }
    }
    let mut zones = Zones::new(64, 30 * MILLIS, true, mutations)?;
    zones.run(0..48, WARM_UP + 2, |_| vec![script("EVAL", TAKE_JOB, "9 id a b c d e f g h")])?;
    zones.expect("a queue's script on 64 partitions", 18.0)?;
    // With one connection per zone, no gateway finds a key busy. At this distance, a latch outlasts the timeout.
    let mut zones = Zones::new(64, 80 * MILLIS, true, mutations)?;
    zones.run(0..GATEWAYS, WARM_UP + 4, |_| vec![script("EVAL", TAKE_JOB, "9 id a b c d e f g h")])
}
