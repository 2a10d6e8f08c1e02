//! Directed schedules for caches (docs/internals/partitions.md#caches). Every replica is also compared with the reference log.

#[cfg(test)]
mod disks;
mod overflow;
pub(crate) mod popularity;

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use haystack_core::config::SplitLimits;
use haystack_core::mutation::Mutations;
use haystack_resp::Reply;
use haystack_wire::ids::GroupId;
use haystack_wire::message::caches::{CacheRule, Policy, Scope};
use haystack_wire::message::data::{Action, Expiry, Transaction};
use haystack_wire::message::plan::Order;
use haystack_wire::message::shared::Change;
use haystack_wire::slot::slot_of;

use super::connect;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::operations::spawn;
use crate::lab::shared::configure;
use crate::lab::{self, submit_order};
use crate::operations::calls::{all, op, put};
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Command, command};
use crate::scenario::operations::Workload;
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::world::World;

/// The memory limit of host 0. Hosts 1 and 2 have more, so all leaders must evict for a node other than their own.
const LIMIT: u64 = 512 << 10;
const VALUE_BYTES: usize = 2 << 10;
/// More keys than fit.
const OVERFLOW: Range<usize> = 0..400;
const RACED_KEYS: usize = 100;
const PARTITION: GroupId = GroupId(1);

/// Partitions have `degree` replicas. The nodes are durable if the seed is odd.
fn scenario(seed: u64, nodes: usize, degree: u32, partitions: u32) -> Scenario {
    let mut scenario = super::scenario(seed, partitions, Mutations::none());
    scenario.shape.founders = nodes;
    scenario.shape.degree = degree;
    scenario.memory_limit = Some(LIMIT);
    scenario
}

/// A node that has just been cut off refuses changes until it knows the coordinator again.
fn change(sim: &mut Cluster, change: &Change) -> Check {
    let until = sim.world.now() + 30 * SECONDS;
    while !configure(sim, change)? {
        ensure!(sim.world.now() < until, Live, "{change:?} has failed: {}", sim.world);
        sim.pass(100 * MILLIS)?;
    }
    Ok(())
}

/// Adds or removes a rule, and waits until all nodes that are up follow.
fn set_rule(sim: &mut Cluster, rule: &str, exists: bool) -> Check {
    let CacheRule { scope, policy, .. } = rule.parse().expect("the schedule's rule is valid");
    change(sim, &Change::Cache { scope, policy: exists.then_some(policy) })?;
    change(sim, &Change::Confirm)
}

fn set(key: &str, len: usize) -> Command {
    command(&format!("SET {key} {}", "x".repeat(len)))
}

fn writes(prefix: &str, numbers: Range<usize>) -> impl Iterator<Item = Command> {
    numbers.map(move |number| set(&format!("{prefix}{number}"), VALUE_BYTES))
}

/// Sends commands one by one, none of which may fail. Returns the last reply.
fn run(sim: &mut Cluster, commands: impl IntoIterator<Item = Command>) -> Result<Option<Reply>, Violation> {
    let commands = Vec::from_iter(commands);
    let result = Rc::new(Cell::new(None));
    let slot = Rc::clone(&result);
    connect(sim, 0, |mut io| async move {
        for command in commands {
            let name = command[..command.len().min(2)].join(" ");
            let reply = io.ask(vec![command]).await?;
            ensure!(!matches!(reply, Reply::Error(_)), Memory, "`{name}` has failed: {reply:?}");
            slot.set(Some(reply));
        }
        Ok(())
    });
    await_gateways(sim, "the commands").map(|()| result.take())
}

fn evictions(world: &World) -> u64 {
    world.record.references.iter().map(|(_, reference)| reference.model.rare.keys_evicted).sum()
}

fn partition_of(world: &World, key: &str) -> GroupId {
    world.record.references.group_of(key.as_bytes()).expect("there is a map")
}

fn lead(sim: &mut Cluster, group: GroupId, at: usize) -> Check {
    if sim.world.leader_of(group) != at {
        let node = sim.world.id_at(at).expect("the node runs");
        submit_order(sim, &Order::Lead { group, node })?;
    }
    sim.await_state("the leader has changed", |world| world.replica(at, group).is_some_and(|it| it.leads()))
}

pub(crate) fn an_overflow_on_three_nodes(seed: u64, mutations: Mutations) -> Check {
    overflow::through_faults(seed, 3, mutations)
}

pub(crate) fn an_overflow_on_four_nodes(seed: u64, mutations: Mutations) -> Check {
    overflow::through_faults(seed, 4, mutations)
}

pub(crate) fn an_overflow_on_five_nodes(seed: u64, mutations: Mutations) -> Check {
    overflow::through_faults(seed, 5, mutations)
}

/// In a scattered order. Keys that are changed in turn would all be evicted before their turn comes.
fn raced_key(number: usize) -> Bytes {
    format!("cache:{}", usize::from(slot_of(number.to_string().as_bytes()).0) % RACED_KEYS).into()
}

/// A native client changes the keys, while other writes make the leaders evict. Their peers are far away, so they
/// choose some keys whose changes are appended and not yet applied.
fn race(seed: u64, mutations: Mutations, rule: &str, racer: fn(usize) -> Vec<Transaction>) -> Check {
    let sim = &mut lab::start(seed, scenario(seed, 3, 3, 4), mutations)?;
    set_rule(sim, rule, true)?;
    run(sim, writes("cache:", 0..RACED_KEYS).map(|write| [write, command("EX 9000")].concat()))?;
    super::separate(sim, 20 * MILLIS);
    for number in 0..6 {
        connect(sim, number, move |mut io| async move {
            for round in 0..6 {
                io.sleep(80 * MILLIS).await;
                io.ask(vec![set(&format!("kept{number}:{round}"), 5 * VALUE_BYTES)]).await?;
            }
            Ok(())
        });
    }
    for number in 0..5 * RACED_KEYS {
        for transaction in racer(number) {
            spawn(sim, 0, |mut io| async move { io.run(Workload::Mixed, transaction).await.map(drop) });
        }
        sim.pass(2 * MILLIS)?;
    }
    await_gateways(sim, "the writes")?;
    sim.pass(5 * SECONDS)?;
    let expected = 3 * evictions(&sim.world);
    let evicted: u64 = sim.world.stores().map(|store| store.stats().keys_evicted).sum();
    ensure!(evicted == expected, Apply, "the replicas have evicted {evicted} keys, and the model {expected}");
    ensure!(evicted > 0, Live, "nothing was evicted");
    Ok(())
}

pub(crate) fn a_victim_that_is_rewritten(seed: u64, mutations: Mutations) -> Check {
    race(seed, mutations, "0:cache:", |number| {
        vec![all([op(&raced_key(number), put(vec![b'y'; VALUE_BYTES]))])]
    })
}

/// Unlike PERSIST, the native operation keeps a key's version.
pub(crate) fn a_victim_that_is_persisted(seed: u64, mutations: Mutations) -> Check {
    race(seed, mutations, "0=volatile-lru", |number| {
        let changes = [(number + 10, Expiry::Never), (number, Expiry::After(9_000_000))];
        changes.map(|(number, expiry)| all([op(&raced_key(number), Action::Expire(expiry))])).into()
    })
}

/// The leader's eviction waits for its followers' disks, while the change of the rules passes through other nodes.
pub(crate) fn a_rule_that_is_removed_during_an_eviction(seed: u64, mutations: Mutations) -> Check {
    let sim = &mut lab::start(seed, scenario(seed | 1, 7, 3, 1), mutations)?;
    change(sim, &Change::MemoryLimit(Some(2 * LIMIT)))?;
    change(sim, &Change::Confirm)?;
    run(sim, writes("key", 0..470))?;
    let (replicas, others): (Vec<_>, Vec<_>) =
        sim.world.founders().partition(|at| sim.world.replica(*at, PARTITION).is_some());
    let coordinator = others.into_iter().find(|at| sim.world.replica(*at, GroupId::DIRECTORY).is_some());
    lead(sim, GroupId::DIRECTORY, coordinator.expect("the directory has other nodes than the partition"))?;
    sim.pass(2 * SECONDS)?;
    let leader = sim.world.leader_of(PARTITION);
    let followers = Vec::from_iter(replicas.into_iter().filter(|at| *at != leader));
    followers.iter().for_each(|at| sim.world.hosts[*at].disk_slowness = 5_000);
    change(sim, &Change::Cache { scope: Scope::default(), policy: Some(Policy::AllKeysLru) })?;
    sim.pass(50 * MILLIS)?;
    set_rule(sim, "0", false)?;
    let confirmed = evictions(&sim.world);
    sim.pass(20 * SECONDS)?;
    let late = evictions(&sim.world) - confirmed;
    ensure!(late == 0, Memory, "{late} keys were evicted after the removal of their rule was confirmed");
    ensure!(confirmed > 0, Live, "nothing was evicted");
    Ok(())
}

/// The node has the only replica of its partitions, so it leads them before it hears from its distant peers.
pub(crate) fn a_node_that_missed_the_removal_of_a_rule(seed: u64, mutations: Mutations) -> Check {
    let sim = &mut lab::start(seed, scenario(seed | 1, 3, 1, 6), mutations)?;
    set_rule(sim, "0", true)?;
    run(sim, writes("key", 0..150))?;
    let count_keys = |world: &World| world.stores().map(|store| store.len()).sum::<u64>();
    let before = count_keys(&sim.world);
    let away = (sim.world.leader_of(GroupId::DIRECTORY) + 1) % 3;
    sim.world.kill(away);
    sim.pass(10 * SECONDS)?;
    set_rule(sim, "0", false)?;
    sim.world.scenario.memory_limit = Some(LIMIT / 64);
    super::separate(sim, 400 * MILLIS);
    sim.world.restart(away);
    sim.pass(5 * SECONDS)?;
    let after = count_keys(&sim.world);
    ensure!(after == before, Memory, "{after} of {before} keys are left, and no rule covers them");
    Ok(())
}

/// The limit falls below a cache's size. A leader whose peers are far away sees the same excess many times before its
/// first eviction applies, and must evict no more for that.
pub(crate) fn an_eviction_that_applies_late(seed: u64, mutations: Mutations) -> Check {
    let evicted_at = |round_trip: u64| -> Result<u64, Violation> {
        let sim = &mut lab::start(seed, scenario(seed, 3, 3, 1), mutations)?;
        change(sim, &Change::MemoryLimit(Some(3 * LIMIT)))?;
        set_rule(sim, "0", true)?;
        run(sim, writes("key", 0..550))?;
        super::separate(sim, round_trip);
        change(sim, &Change::MemoryLimit(Some(2 * LIMIT)))?;
        sim.pass(10 * SECONDS)?;
        Ok(evictions(&sim.world))
    };
    let near = evicted_at(MILLIS)?;
    let far = evicted_at(200 * MILLIS)?;
    ensure!(near > 0 && far > 0, Live, "nothing was evicted");
    ensure!(
        far <= near + near / 4,
        Memory,
        "a leader evicted {far} keys with distant peers, and {near} with near ones"
    );
    Ok(())
}

/// Writes far more than the room that caches keep free. Neither partition is led by the node that lacks the room.
fn write_large(seed: u64, mutations: Mutations, key: &str) -> Check {
    let sim = &mut lab::start(seed, scenario(seed, 3, 3, 4), mutations)?;
    lead(sim, partition_of(&sim.world, key), 2)?;
    lead(sim, partition_of(&sim.world, "{a}"), 1)?;
    set_rule(sim, "0:{a}cache:", true)?;
    run(sim, writes("{a}cache:", OVERFLOW))?;
    sim.monitor.evictions.note_write(LIMIT / 2);
    run(sim, [set(key, LIMIT as usize / 2)]).map(drop)
}

pub(crate) fn a_large_write_into_a_full_cache(seed: u64, mutations: Mutations) -> Check {
    write_large(seed, mutations, "{a}large")
}

pub(crate) fn a_large_write_beside_a_full_cache(seed: u64, mutations: Mutations) -> Check {
    write_large(seed, mutations, "{b}large")
}

/// The oldest keys are read again and again, while others pass through.
pub(crate) fn keys_that_are_only_read(seed: u64, mutations: Mutations) -> Check {
    let sim = &mut lab::start(seed, scenario(seed, 3, 3, 1), mutations)?;
    set_rule(sim, "0", true)?;
    run(sim, writes("hot", 0..10))?;
    let mut last = None;
    for round in 0..30 {
        let read = command(&(0..10).fold("MGET".to_owned(), |line, number| format!("{line} hot{number}")));
        last = run(sim, writes("cold", 20 * round..20 * (round + 1)).chain([read]))?;
    }
    let is_kept = matches!(last, Some(Reply::Array(values)) if !values.contains(&Reply::Nil));
    ensure!(is_kept, Memory, "keys that are in use were evicted before unused ones");
    ensure!(evictions(&sim.world) > 300, Live, "the cache has not overflowed");
    Ok(())
}

/// A cache exceeds the size at which partitions split. Then protected keys do, to show that the size was reached.
pub(crate) fn a_cache_above_the_split_size(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(seed, 3, 3, 1);
    let report_period = Duration::from_secs(2);
    let size = LIMIT / 4;
    scenario.splits = Some(SplitLimits { report_period, size, unsplit_max: size, ..SplitLimits::default() });
    let sim = &mut lab::start(seed, scenario, mutations)?;
    let has_split = |world: &World| world.record.references.map().is_some_and(|map| map.partitions.len() > 1);
    set_rule(sim, "0:cache:", true)?;
    run(sim, writes("cache:", OVERFLOW))?;
    sim.pass(30 * SECONDS)?;
    ensure!(!has_split(&sim.world), Settle, "a cache has caused a split");
    run(sim, writes("kept:", 0..100))?;
    sim.await_state("the protected keys cause a split", has_split)
}
