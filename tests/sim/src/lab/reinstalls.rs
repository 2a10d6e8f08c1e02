//! Hosts that are wiped and installed again from saved files, while users, keys and settings change.
//!
//! The simulation's own checks fail as soon as any process belongs to a second cluster.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use haystack_core::config::BOOTSTRAP_DELAY;
use haystack_core::mutation::Mutations;
use haystack_wire::ids::ClusterId;
use haystack_wire::keys::{KeyId, KeyRing};
use haystack_wire::message::directory::Standing;
use haystack_wire::message::maintenance::Mandate;
use haystack_wire::message::shared::{Change, SharedConfig};

use super::shared::{NAME, configure, newest, password_in, renew_client_keys, set_password};
use super::wipe::await_repair;
use super::{finish, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::scenario::shape::{Joiner, Provisioning};
use crate::scenario::{Losses, MILLIS, SECONDS};

/// Each change of this setting raises it.
const SETTING: &str = "number";

/// What a node must know before it checks a password.
#[derive(Clone, Debug, Default)]
struct Secrets {
    /// Each password revokes all lower ones.
    password: u32,
    setting: Option<u64>,
    retired: Vec<KeyId>,
}

impl Secrets {
    fn of(shared: &SharedConfig) -> Self {
        let retired = shared.ring.iter().flat_map(|ring| &ring.retired).copied().collect();
        Self { password: password_in(shared), setting: shared.setting(SETTING), retired }
    }
}

/// A cluster, and what its operator has saved and done.
struct Years {
    sim: Cluster,
    /// The keys of all bundles so far, oldest first.
    bundles: Vec<KeyRing>,
    /// The least that each host must know: what it knew before, or what the cluster had when the host was installed.
    floors: Vec<Secrets>,
    changes: u32,
}

impl Years {
    /// An encrypted, durable cluster that has grown from its initial members to three to five hosts.
    fn begin(seed: u64, founders: usize, mutations: Mutations) -> Result<Self, Violation> {
        let hosts = 3 + seed as usize / 3 % 3;
        let mut scenario = scenario(founders, 1);
        scenario.sealed = true;
        scenario.bootstrap_delay = BOOTSTRAP_DELAY;
        scenario.losses = Losses::Any;
        scenario.churn = true;
        scenario.shape.degree = 3;
        let joiner = Joiner { starts: 0, provisioning: Provisioning::Own, seeds: (0..hosts).collect() };
        scenario.shape.joiners = vec![joiner; hosts - founders];
        scenario.load.think = 2 * SECONDS;
        let mut sim = Cluster::new(seed, scenario, mutations);
        sim.pass(5 * SECONDS)?;
        (founders..hosts).for_each(|at| sim.world.start_at(at, sim.world.now()));
        await_repair(&mut sim, "bootstrap")?;
        let bundles = vec![newest(&sim.world).keys().clone()];
        Ok(Self { sim, bundles, floors: vec![Secrets::default(); hosts], changes: 0 })
    }

    /// Revokes the password, changes a setting, or takes a step of a key rotation. The cluster may refuse.
    fn change(&mut self, kind: u64) -> Check {
        self.changes += 1;
        renew_client_keys(&mut self.sim);
        let seed = std::array::from_fn(|_| self.sim.world.dice.u64() as u8);
        let node = newest(&self.sim.world);
        let change = match kind {
            0 => set_password(NAME, node.shared(), self.changes),
            1 => Change::Setting { name: SETTING.to_owned(), value: Some(self.changes.into()) },
            _ => Change::Rotate { expected: node.keys().cluster_keys().collect(), seed, skips_absent: true },
        };
        configure(&mut self.sim, &change)?;
        self.watch(300 * MILLIS)?;
        renew_client_keys(&mut self.sim);
        self.bundles.push(newest(&self.sim.world).keys().clone());
        Ok(())
    }

    fn change_at_random(&mut self) -> Check {
        (0..self.sim.world.dice.below(6)).try_for_each(|_| {
            let kind = self.sim.world.dice.below(5);
            self.change(kind)
        })
    }

    /// Wipes a host, and starts it with these files.
    fn install(&mut self, at: usize, keys: KeyRing, mandate: Mandate, shared: SharedConfig) {
        let Cluster { world, injector, .. } = &mut self.sim;
        self.floors[at] = Secrets::of(newest(world).shared());
        world.kill(at);
        injector.wipe(world, at);
        world.disks[at].installed = Some((keys, mandate));
        world.disks[at].shared = Arc::new(shared);
        world.start_at(at, world.now() + MILLIS);
    }

    /// Lets time pass, and keeps checking every node that would serve a login.
    fn watch(&mut self, nanos: u64) -> Check {
        for _ in 0..nanos.div_ceil(20 * MILLIS) {
            self.sim.pass(20 * MILLIS)?;
            for (at, node) in self.sim.world.nodes().filter(|(_, node)| node.is_informed()) {
                let known = Secrets::of(node.shared());
                let floor = std::mem::replace(&mut self.floors[at], known.clone());
                ensure!(
                    known.password >= floor.password,
                    Secrets,
                    "host {at} accepts the revoked password {}",
                    known.password
                );
                ensure!(known.setting >= floor.setting, Secrets, "host {at} has an earlier setting again");
                let is_retired = node.keys().cluster_keys().any(|key| floor.retired.contains(&key));
                ensure!(!is_retired, Secrets, "host {at} accepts a retired key again");
            }
        }
        Ok(())
    }

    /// Heals the network, and gives a host the current bundle if its keys have become useless.
    fn recover(&mut self, at: usize) -> Check {
        self.sim.heal(|_| true);
        self.watch(15 * SECONDS)?;
        let current = newest(&self.sim.world);
        let has_returned = self.sim.world.nodes().any(|(host, node)| {
            host == at
                && node.standing() == Standing::Member
                && node.shared().version == current.shared().version
        });
        if !has_returned {
            self.install(at, current.keys().clone(), Mandate::Follow, SharedConfig::default());
            self.watch(5 * SECONDS)?;
        }
        await_repair(&mut self.sim, "a reinstallation")?;
        self.watch(SECONDS)
    }

    fn end(mut self) -> Check {
        ensure!(
            self.floors.iter().all(|it| it.password > 0),
            Live,
            "a host has never learned of a revocation"
        );
        renew_client_keys(&mut self.sim);
        finish(&mut self.sim)
    }
}

/// In each round, one host is cut off, or installed from any earlier bundle, or both, between random changes.
pub(crate) fn hosts_that_are_reinstalled_from_saved_bundles(seed: u64, mutations: Mutations) -> Check {
    let mut years = Years::begin(seed, if seed % 3 == 2 { 3 } else { 1 }, mutations)?;
    let hosts = years.floors.len();
    years.change(0)?;
    for _ in 0..3 {
        years.change_at_random()?;
        let dice = &mut years.sim.world.dice;
        // Only the initial member could found a second cluster.
        let victim = if dice.coin() { 0 } else { dice.index(hosts) };
        let is_cut = dice.coin();
        let is_wiped = !is_cut || dice.below(4) > 0;
        let keys = years.bundles[dice.index(years.bundles.len())].clone();
        // Files that a configuration manager writes have no mark of a founded cluster. Its probes must then suffice.
        let mandate = if is_cut || dice.coin() { Mandate::Follow } else { Mandate::Presumed };
        if is_cut {
            (0..years.sim.world.hosts.len()).for_each(|peer| years.sim.world.net.cut_both(victim, peer));
        }
        if is_wiped {
            years.install(victim, keys, mandate, SharedConfig::default());
        }
        years.watch(8 * SECONDS)?;
        years.change_at_random()?;
        years.recover(victim)?;
    }
    years.end()
}

/// A host has a later version of another cluster's configuration, which names that cluster unless the seed is odd.
pub(crate) fn a_host_that_returns_from_a_second_cluster(seed: u64, mutations: Mutations) -> Check {
    let mut years = Years::begin(seed, 3, mutations)?;
    years.change(0)?;
    years.change(1)?;
    let mut foreign = SharedConfig { version: 1 << 50, ..SharedConfig::default() };
    foreign.extension.cluster = seed.is_multiple_of(2).then_some(ClusterId([7; 16]));
    years.install(seed as usize % 3, years.bundles[0].clone(), Mandate::Presumed, foreign);
    years.recover(seed as usize % 3)?;
    let stored = |at: usize| password_in(&years.sim.world.disks[at].shared);
    ensure!(
        years.sim.world.daemons().all(|at| stored(at) == 1),
        Secrets,
        "a disk keeps the other cluster's users"
    );
    years.end()
}
