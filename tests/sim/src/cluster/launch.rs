//! Starts daemons, clients, administrators and gateways.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::rc::Rc;

use haystack_core::config::Config;
use haystack_core::directory::identity_file::Intent;
use haystack_core::mutation::Mutation;
use haystack_core::node::Node;
use haystack_core::storage;
use haystack_memory::Budget;
use haystack_resp::{Gateway, Pool};
use haystack_wire::rng::Rng;

use super::Cluster;
use crate::actor::Actor;
use crate::admin::Administrator;
use crate::check::{Check, Property, Violation};
use crate::disk::Files;
use crate::monitor::media::{check_notices, replay_medium};
use crate::operations::{User, mirrors, spawn_workloads};
use crate::redis::{self, Driver};
use crate::scenario::gateways::{Gateways, Workload, default_bulk};
use crate::scenario::shape::Provisioning;
use crate::scenario::{Contacts, MILLIS, operations};
use crate::world::World;
use crate::world::daemon::Daemon;
use crate::world::host::Process;
use crate::world::setup::{
    client_config, daemon_config, has_limited_key, new_client, new_worker, set_part_size,
};

/// Starts the kind of process that belongs on a host.
pub(super) fn start_process(sim: &mut Cluster, host: usize) -> Check {
    let now = sim.world.now();
    let rng = Rng::from_u64(sim.world.dice.u64());
    let clock = sim.world.hosts[host].clock;
    sim.world.coverage.add("fault", "drift", u64::from(clock.drifts()));
    sim.world.coverage.add("fault", "wall_clocks", u64::from(sim.world.scenario.wall_clocks.is_some()));
    let process = if sim.world.daemons().contains(&host) {
        let joins = sim.world.hosts[host].boot == 0 && sim.world.scenario.joiner(host).is_some();
        sim.world.coverage.add("fault", "joiners", u64::from(joins));
        copy_state_directory(sim, host);
        let mut config = daemon_config(&sim.world, host);
        let later = sim.world.dice.chance(sim.world.scenario.later);
        config.links.versions.max += u8::from(later);
        let converts = sim.world.dice.chance(sim.world.scenario.storage().conversion);
        sim.world.disks[host].is_durable |= converts;
        let mut node = if sim.world.disks[host].is_durable {
            let Some(node) = open(sim, host, config, rng)? else { return Ok(()) };
            node
        } else {
            let identity = sim.world.disks[host].begin(&config.name, &mut sim.world.dice);
            Node::new(config, identity, clock.at(now), rng, sim.world.setup.log.clone())
        };
        if let version @ 1.. = sim.world.disks[host].shared.version {
            node.handle_shared_stored(clock.at(now), version);
        }
        if sim.world.scenario.has_roles {
            node.set_serving(
                clock.at(now),
                true,
                haystack_resp::Config::default().timeout.as_millis() as u32,
            );
        }
        sim.world.record.journal.note_start(host, node.id());
        node.set_fault_rates(sim.injector.buggify(&sim.world));
        Process::Daemon(Box::new(Daemon::new(node, later)))
    } else if sim.world.administrators().contains(&host) {
        Process::Admin(Box::new(new_administrator(sim, host, now, rng)))
    } else if let Some(settings) =
        sim.world.scenario.redis.filter(|_| sim.world.gateway_hosts().contains(&host))
    {
        Process::Gateway(Box::new(new_gateway(&mut sim.world, host, settings, rng)))
    } else {
        Process::Client(Box::new(new_actor(sim, host, now, rng)))
    };
    let this = &mut sim.world.hosts[host];
    this.boot += 1;
    this.addr = this.home;
    this.process = process;
    this.timer_at = u64::MAX;
    this.turn_scheduled = false;
    this.free_at = now;
    this.disk_free_at = now;
    let name = this.name.split('.').next().unwrap_or_default().to_owned();
    this.name = if this.boot == 1 { name.into() } else { format!("{name}.{}", this.boot).into() };
    sim.world.schedule_turn(host);
    Ok(())
}

/// Before a joiner's first start, gives it a copy of another node's state directory if the scenario says so.
fn copy_state_directory(sim: &mut Cluster, host: usize) {
    let Cluster { world, injector, .. } = sim;
    let provisioning = world.scenario.joiner(host).map(|joiner| joiner.provisioning);
    // Skip this after healing, because the copy could displace a node that the liveness checks count on.
    let comes = world.hosts[host].boot == 0 && !injector.calm;
    let Some(Provisioning::CopiedState(from)) = provisioning.filter(|_| comes) else { return };
    if world.disks[host].identity().is_some() || world.disks[from].identity().is_none() {
        return;
    }
    // Record the original node if it is in memory mode: only then may the copy take its place in the cluster.
    world
        .roster
        .copied
        .extend(world.hosts[from].daemon().map(|daemon| daemon.node.id()).filter(|node| !node.is_durable()));
    if world.disks[from].ledger.as_ref().is_none_or(|ledger| !ledger.is_damaged) {
        world.disks[host].files = world.disks[from].files.copy();
        world.disks[host].is_durable = world.disks[from].is_durable;
    }
}

fn new_administrator(sim: &mut Cluster, host: usize, now: u64, rng: Rng) -> Administrator {
    let Cluster { world, injector, .. } = sim;
    let contacts: Vec<_> = world.daemons().map(|at| world.hosts[at].home).collect();
    let core = new_client(world, contacts, world.hosts[host].clock.at(now), rng);
    let mut admin = Administrator::new(core, world.scenario.admins.clone(), world.dice.fork(), now);
    admin.active = !injector.calm;
    admin
}

fn new_actor(sim: &mut Cluster, host: usize, now: u64, rng: Rng) -> Actor {
    let Cluster { world, injector, .. } = sim;
    let mut contacts: Vec<_> = world.founders().map(|at| world.hosts[at].home).collect();
    let number = host - world.clients().start;
    match world.scenario.load.contacts {
        // Under churn, all initial members may have left.
        _ if world.scenario.churn => contacts = world.daemons().map(|at| world.hosts[at].home).collect(),
        _ if host == world.auditor() => world.dice.shuffle(&mut contacts),
        Contacts::Some => {
            world.dice.shuffle(&mut contacts);
            contacts.truncate(world.dice.range(1, contacts.len() as u64) as usize);
        }
        Contacts::All => {}
        Contacts::Own => contacts = vec![contacts[number]],
    }
    let core = new_worker(world, host, contacts, world.hosts[host].clock.at(now), rng);
    let dice = world.dice.fork();
    let mut load = world.scenario.load.clone();
    if host == world.auditor() {
        // The auditor may have to resolve over a thousand unknown writes, each taking a consensus round.
        load.depth = (64, 64);
        load.think = 1;
    }
    let mut actor = Actor::new(core, load, dice, &mut world.record.history, now);
    if let Some(mix) = world.scenario.operations {
        let user = actor.user.insert(User::new(world.dice.fork(), mix, Rc::clone(&world.record.observed)));
        if host != world.auditor() {
            let mut mix = mix;
            // A backup needs all rights.
            mix.workloads[operations::Workload::Backups as usize] &= !has_limited_key(world, host);
            spawn_workloads(user, mix, host, number == 0);
            if mix.mirrors {
                let syncs_early = world.setup.mutations.contains(Mutation::SyncedBeforeReplay);
                user.spawn(false, |io| mirrors::work(io, syncs_early));
            }
            if number == 0 && world.scenario.redis.is_some_and(|gateways| gateways.runs(Workload::Strings)) {
                // The client's own host may already identify a watcher of the native workloads.
                let watcher = world.unused_host();
                user.spawn(true, |io| redis::events::watch(io, watcher));
            }
        }
    }
    actor.active = host != world.auditor() && !injector.calm;
    actor
}

/// Opens a host's state directory. Returns `None` if that fails, and schedules another attempt.
fn open(sim: &mut Cluster, at: usize, config: Config, rng: Rng) -> Result<Option<Node>, Violation> {
    let Cluster { world, injector, .. } = sim;
    if world.roster.copies.contains(&at) {
        return Ok(open_copy(world, at, config, rng));
    }
    let now = world.now();
    let who = config.name.clone();
    let unix_millis = if world.scenario.storage().has_clock { now / MILLIS } else { 0 };
    injector.aim_at_start(world, at);
    let dir = &mut world.disks[at];
    let was_armed = dir.files.fails_sync;
    let opened =
        storage::open(&mut Files(&mut dir.files), &config, unix_millis, Rng::from_u64(world.dice.u64()));
    let was_cut = dir.files.fuse.take_if(|fuse| *fuse == 0).is_some();
    let has_failed_sync = was_armed && !dir.files.fails_sync;
    let is_faulty = was_cut || has_failed_sync || dir.is_damaged();
    let opened = match opened {
        Ok(opened) => opened,
        Err(storage::Error::Relocated { .. }) => {
            // Ignore errors: claiming the directory fails only under an injected disk fault, and the next start retries
            // it.
            let _ = storage::claim(&mut Files(&mut dir.files), storage::Claim::Copy);
            world.coverage.add("storage", "copy_claimed", 1);
            world.start_at(at, now + MILLIS);
            return Ok(None);
        }
        // A disk runs out of space only if its capacity was lowered.
        Err(storage::Error::Io { kind, .. }) if is_faulty || matches!(kind, StorageFull | QuotaExceeded) => {
            if was_cut && world.dice.coin() {
                dir.files.cut_power();
            }
            world.coverage.add("storage", "start_failed", 1);
            let delay = world.dice.magnitude(MILLIS, 200 * MILLIS);
            world.start_at(at, now + delay);
            return Ok(None);
        }
        Err(storage::Error::Damaged { .. }) if dir.is_damaged() => {
            // The cluster ID is lost from both the identity file and the log. Wipe the directory, as the error
            // advises.
            injector.wipe(world, at);
            world.coverage.add("storage", "wiped_by_operator", 1);
            world.start_at(at, now + MILLIS);
            return Ok(None);
        }
        Err(error) => {
            return Err(Violation::new(Property::Durable, format!("{who} cannot start: {error}")));
        }
    };
    check_notices(world, at, opened.node, &opened.notices)?;
    // A rejoining node cannot bootstrap a cluster, so the liveness checks treat it as wiped.
    world.roster.wiped |= opened.stored.intent == Intent::Rejoin;
    let boot = opened.boot;
    let lost = opened.stored.lost.clone();
    let retired = opened.stored.metadata().retired.clone();
    let node = Node::durable(config, opened, world.hosts[at].clock.at(now), rng, world.setup.log.clone());
    world.disks[at].touch();
    replay_medium(world, at)?;
    let gave_up = |group, view| {
        retired.get(&group).and_then(|retired| retired.voted).is_some_and(|voted| voted.view >= view)
            || lost.iter().any(|lost| lost.group == group && lost.view >= view)
    };
    let is_rolled_back = world.roster.rolled_back.contains(&node.id());
    if let Some(ledger) = world.disks[at].ledger.as_mut().filter(|_| !is_rolled_back) {
        ledger.handle_start(&who, &node, boot, gave_up)?;
    }
    Ok(Some(node))
}

/// Starts a node from a copied disk, without the durability checks. Returns `None` if the start fails.
fn open_copy(world: &mut World, at: usize, config: Config, rng: Rng) -> Option<Node> {
    let now = world.now();
    let files = &mut world.disks[at].files;
    let opened = storage::open(&mut Files(files), &config, now / MILLIS, Rng::from_u64(world.dice.u64()));
    if files.fuse.take_if(|fuse| *fuse == 0).is_some() {
        files.cut_power();
        world.start_at(at, now + MILLIS);
        return None;
    }
    Some(Node::durable(config, opened.ok()?, world.hosts[at].clock.at(now), rng, world.setup.log.clone()))
}

fn new_gateway(world: &mut World, host: usize, settings: Gateways, mut rng: Rng) -> Driver {
    let client = client_config(world, world.daemons().map(|at| world.hosts[at].home).collect());
    let defaults = haystack_resp::Config::default();
    let config = haystack_resp::Config {
        timeout: settings.timeout,
        batches: settings.batches,
        withdraws: settings.withdraws,
        redelivers: settings.redelivers,
        guards_resends: !settings.is_unguarded,
        bulk: settings.bulk.unwrap_or_else(default_bulk),
        value_limit: settings.value_limit.unwrap_or(defaults.value_limit),
        ..defaults
    };
    let local = world.hosts[host].clock.at(world.now());
    let pool = Pool::new(1 + settings.further_threads)
        .with_memory(settings.memory_ceiling.map(Budget::new).unwrap_or_default());
    let gateways = (0..=pool.bulk_lane()).map(|index| {
        let mut gateway =
            Gateway::in_pool(pool.clone(), index, config.clone(), client.clone(), local, rng.fork())
                .expect("there are addresses");
        set_part_size(world, gateway.client());
        gateway.set_mutations(world.setup.mutations);
        gateway
    });
    let gateways = gateways.collect();
    let mut driver = Driver::new(pool, gateways, settings, world.dice.fork(), Rc::clone(&world.record.redis));
    driver.start_clients();
    driver
}
