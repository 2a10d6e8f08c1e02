//! Popular keys must stay while unread pages pass through the same nodes, and through maintenance.

use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::Order;
use haystack_wire::message::shared::Change;

use super::{PARTITION, change, evictions, lead, partition_of, run, scenario, set, set_rule};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::faults::hosts::stop_daemon;
use crate::lab;
use crate::lab::{keep_links, split, submit_order};
use crate::redis::connection::{Command, command};
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::world::World;

/// The limit of every node, and about the number of pages that fit.
const LIMIT: u64 = 3 << 19;
const PAGES: usize = 100;
const PAGE_BYTES: usize = 13 << 10;
const HOT_KEYS: usize = 20;

/// A cluster in which all keys are cached.
struct Cache {
    sim: Cluster,
    /// The prefixes of the popular keys and of the pages.
    hot: String,
    cold: String,
    written: usize,
}

impl Cache {
    fn start(seed: u64, mut scenario: Scenario, mutations: Mutations) -> Result<Self, Violation> {
        scenario
            .redis
            .iter_mut()
            .for_each(|gateways| gateways.timeout = haystack_resp::Config::default().timeout);
        let mut sim = lab::start(seed, scenario, mutations)?;
        change(&mut sim, &Change::MemoryLimit(Some(LIMIT)))?;
        set_rule(&mut sim, "0", true)?;
        Ok(Self { sim, hot: "{a}hot".to_owned(), cold: "{b}page".to_owned(), written: 0 })
    }

    fn hot_keys(&self) -> impl Iterator<Item = String> {
        (0..HOT_KEYS).map(|number| format!("{}{number}", self.hot))
    }

    fn read(&self) -> Command {
        command("MGET").into_iter().chain(self.hot_keys()).collect()
    }

    fn write_pages(&mut self, count: usize) -> Check {
        self.written += count;
        let page = |number| set(&format!("{}{number}", self.cold), PAGE_BYTES);
        run(&mut self.sim, (self.written - count..self.written).map(page)).map(drop)
    }

    /// Writes the popular keys first, and keeps reading them while the pages overflow.
    fn fill(&mut self) -> Check {
        let sets = Vec::from_iter(self.hot_keys().map(|key| set(&key, PAGE_BYTES / 2)));
        run(&mut self.sim, sets)?;
        for _ in 0..10 {
            self.write_pages(PAGES / 5)?;
            let read = self.read();
            run(&mut self.sim, [read])?;
        }
        ensure!(evictions(&self.sim.world) > PAGES as u64 / 2, Live, "the cache has not overflowed");
        self.check()
    }

    /// Replaces a third of the pages, without another read.
    fn finish(mut self) -> Check {
        let before = evictions(&self.sim.world);
        self.write_pages(PAGES / 3)?;
        self.sim.pass(200 * MILLIS)?;
        ensure!(evictions(&self.sim.world) > before, Memory, "the cache was no longer full");
        self.check()
    }

    fn check(&self) -> Check {
        let evictions = self.sim.world.record.references.evictions.iter();
        let lost = evictions.filter(|it| it.key.starts_with(self.hot.as_bytes())).count();
        ensure!(lost == 0, Memory, "{lost} of {HOT_KEYS} popular keys were evicted before unread pages");
        Ok(())
    }

    /// Puts the popular keys and the pages into partitions that have one node in common, and are led by others. Returns the
    /// two other hosts of the pages.
    fn overlap_in_one_node(&mut self) -> Result<Vec<usize>, Violation> {
        let world = &self.sim.world;
        let tags = || (0..40).map(|number| format!("{{{number}}}"));
        let only = |own: &str, other: &str| {
            let others = hosts_of(world, partition_of(world, other));
            Vec::from_iter(
                hosts_of(world, partition_of(world, own)).into_iter().filter(|at| !others.contains(at)),
            )
        };
        let mut pairs = tags().flat_map(|hot| tags().map(move |cold| (hot.clone(), cold)));
        let (hot, cold) =
            pairs.find(|(hot, cold)| only(hot, cold).len() == 2).expect("two partitions overlap so");
        let of_pages = only(&cold, &hot);
        for (group, at) in
            [(partition_of(world, &hot), only(&hot, &cold)[0]), (partition_of(world, &cold), of_pages[0])]
        {
            lead(&mut self.sim, group, at)?;
        }
        self.hot = hot + "hot";
        self.cold = cold + "page";
        Ok(of_pages)
    }

    /// Moves all replicas from one node to the spare one.
    fn drain(&mut self, at: usize) -> Check {
        let node = self.sim.world.id_at(at).expect("the node runs");
        submit_order(&mut self.sim, &Order::Drain { node })?;
        self.sim.await_state("the node is drained", |world| world.replica(at, PARTITION).is_none())
    }
}

fn hosts_of(world: &World, group: GroupId) -> Vec<usize> {
    world.founders().filter(|at| world.replica(*at, group).is_some()).collect()
}

fn neighbors(seed: u64, mutations: Mutations, leader_of_pages: usize) -> Check {
    let mut cache = Cache::start(seed, scenario(seed, 3, 3, 2), mutations)?;
    let [hot, cold] = [&cache.hot, &cache.cold].map(|key| partition_of(&cache.sim.world, key));
    lead(&mut cache.sim, hot, 0)?;
    lead(&mut cache.sim, cold, leader_of_pages)?;
    cache.fill()?;
    // A large excess must not reach the popular keys either.
    change(&mut cache.sim, &Change::MemoryLimit(Some(2 * LIMIT / 3)))?;
    cache.sim.pass(200 * MILLIS)?;
    cache.finish()
}

pub(crate) fn a_hot_and_a_cold_partition_with_one_leader(seed: u64, mutations: Mutations) -> Check {
    neighbors(seed, mutations, 0)
}

pub(crate) fn a_hot_and_a_cold_partition_with_two_leaders(seed: u64, mutations: Mutations) -> Check {
    neighbors(seed, mutations, 1)
}

/// Neither leader stores the other partition, so each depends on the reports of the node that has both.
pub(crate) fn a_hot_and_a_cold_partition_that_share_one_node(seed: u64, mutations: Mutations) -> Check {
    let mut cache = Cache::start(seed, scenario(seed, 5, 3, 5), mutations)?;
    cache.overlap_in_one_node()?;
    cache.fill()?;
    cache.finish()
}

/// The oldest keys cannot be evicted. No write to the other partition may fail for that.
pub(crate) fn a_cold_partition_without_a_majority(seed: u64, mutations: Mutations) -> Check {
    let mut cache = Cache::start(seed, scenario(seed | 1, 5, 3, 5), mutations)?;
    let hosts = cache.overlap_in_one_node()?;
    cache.write_pages(PAGES / 2)?;
    hosts.into_iter().for_each(|at| cache.sim.world.kill(at));
    cache.sim.pass(3 * SECONDS)?;
    cache.cold = cache.hot.clone();
    cache.write_pages(2 * PAGES)
}

/// Fills one partition, and requires its popular keys to outlast an event.
fn outlast(seed: u64, nodes: usize, mutations: Mutations, event: impl FnOnce(&mut Cache) -> Check) -> Check {
    let mut cache = Cache::start(seed, scenario(seed, nodes, 3, 1), mutations)?;
    cache.fill()?;
    event(&mut cache)?;
    cache.finish()
}

pub(crate) fn a_cache_whose_leader_hands_over(seed: u64, mutations: Mutations) -> Check {
    outlast(seed, 3, mutations, |Cache { sim, .. }| {
        lead(sim, PARTITION, (sim.world.leader_of(PARTITION) + 1) % 3)
    })
}

pub(crate) fn a_cache_whose_leader_crashes(seed: u64, mutations: Mutations) -> Check {
    outlast(seed, 3, mutations, |Cache { sim, .. }| {
        sim.world.kill(sim.world.leader_of(PARTITION));
        sim.pass(2 * SECONDS)
    })
}

/// The new leader was cut off during all reads of the popular keys.
pub(crate) fn a_cache_whose_new_leader_was_cut_off(seed: u64, mutations: Mutations) -> Check {
    let mut cache = Cache::start(seed, scenario(seed, 3, 3, 1), mutations)?;
    lead(&mut cache.sim, PARTITION, 0)?;
    cache.write_pages(1)?;
    keep_links(&mut cache.sim, |from, to| from != 2 && to != 2);
    cache.sim.pass(4 * SECONDS)?;
    cache.fill()?;
    cache.sim.heal(|_| true);
    cache.sim.pass(10 * SECONDS)?;
    lead(&mut cache.sim, PARTITION, 2)?;
    cache.finish()
}

pub(crate) fn a_cache_that_is_split(seed: u64, mutations: Mutations) -> Check {
    outlast(seed, 3, mutations, |cache| split(&mut cache.sim))
}

/// Afterwards, no process is left that has served a read or applied a write.
pub(crate) fn a_cache_in_a_rolling_restart(seed: u64, mutations: Mutations) -> Check {
    outlast(seed | 1, 3, mutations, |Cache { sim, .. }| {
        for at in sim.world.founders() {
            ensure!(stop_daemon(&mut sim.world, at), Live, "host {at} cannot be stopped");
            sim.await_state("the node has stopped", |world| world.id_at(at).is_none())?;
            sim.await_state("the node is back", |world| {
                world.replica(at, PARTITION).is_some_and(|it| it.is_current())
            })?;
            sim.pass(2 * SECONDS)?;
        }
        Ok(())
    })
}

/// The new replica's reports are late, and it then leads.
pub(crate) fn a_cache_that_is_drained(seed: u64, mutations: Mutations) -> Check {
    outlast(seed, 4, mutations, |cache| {
        let world = &mut cache.sim.world;
        let hosts = hosts_of(world, PARTITION);
        let spare = world.founders().find(|at| !hosts.contains(at)).expect("there are four nodes");
        hosts.iter().for_each(|to| world.net.inject(spare, *to, LinkFault::Slow(60 * MILLIS)));
        let follower = hosts.into_iter().find(|at| *at != world.leader_of(PARTITION));
        cache.drain(follower.expect("there are three replicas"))?;
        cache.sim.pass(SECONDS)?;
        cache.sim.heal(|_| false);
        lead(&mut cache.sim, PARTITION, spare)
    })
}
