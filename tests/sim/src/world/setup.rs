//! The configuration of daemons and clients.

use std::net::SocketAddr;

use haystack_client::core::Client;
use haystack_core::config::Config;
use haystack_core::mutation::Mutations;
use haystack_kit::Dice;
use haystack_memory::{Budget, Measurement};
use haystack_wire::Instant;
use haystack_wire::ids::NetworkId;
use haystack_wire::keys::{KeyRing, Rights, UserKey, new_cluster_key};
use haystack_wire::level::Level;
use haystack_wire::message::directory::AUTO_PARTITIONS;
use haystack_wire::message::membership::RESP_SENTINEL_TAG;
use haystack_wire::message::shared::{SharedConfig, User, UserEntry};
use haystack_wire::rng::Rng;
use slog::Logger;

use super::World;
use crate::scenario::Scenario;
use crate::scenario::operations::Workload;

const READ_WRITE: Rights = Rights { admin: false, ..Rights::ALL };
const USER_KEY: UserKey = UserKey::new([1; 8]);

/// The settings that all processes of a run share.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(super) cluster_keys: KeyRing,
    pub(super) client_keys: KeyRing,
    /// See [`has_user`]. It is decided at the start, since an upgrade changes the scenario.
    pub(crate) has_user: bool,
    pub(crate) mutations: Mutations,
    pub(crate) log: Logger,
}

/// Generates the key rings of daemons and of clients. Both are empty without encryption.
pub(crate) fn keys(scenario: &Scenario, dice: &mut Dice) -> (KeyRing, KeyRing) {
    if !scenario.sealed {
        return (KeyRing::empty(), KeyRing::empty());
    }
    let mut random = [0; 32];
    random.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&dice.u64().to_be_bytes()));
    let read = |text: &str| KeyRing::from_file_text(text).expect("a key file that was just written");
    let cluster = read(&new_cluster_key(random));
    let client = cluster.client_key(Rights::ALL).expect("a cluster key gives client keys");
    let client = read(&client);
    (cluster, client)
}

pub(crate) fn daemon_config(world: &World, host: usize) -> Config {
    let addrs = |hosts: &[usize]| hosts.iter().map(|at| world.hosts[*at].home).collect::<Vec<_>>();
    let shape = &world.scenario.shape;
    let (founders, seeds) = match world.scenario.joiner(host) {
        Some(joiner) if joiner.seeds.is_empty() => {
            (addrs(&Vec::from_iter(world.roster.copies.clone())), Vec::new())
        }
        Some(joiner) => (Vec::new(), addrs(&joiner.seeds)),
        None => (addrs(&world.founders().collect::<Vec<_>>()), addrs(&world.scenario.founder_seeds)),
    };
    let mut config = Config::new(&world.scenario.name(host), world.hosts[host].home, founders);
    config.seed_names = seeds.iter().map(ToString::to_string).collect();
    config.seeds = seeds;
    config.bootstrap_delay = world.scenario.bootstrap_delay;
    if shape.zones > 0 {
        config.zone = format!("z{}", host % shape.zones);
    }
    if world.scenario.has_roles {
        config.tags.push((RESP_SENTINEL_TAG.to_owned(), world.hosts[host].home.to_string()));
    }
    if shape.hosts > 0 {
        config.host = format!("h{}", host % shape.hosts);
    }
    config.repair_after = shape.repair_after;
    config.repair_after_durable = shape.repair_after;
    config.storage = world.scenario.storage().limits;
    config.network = NetworkId::of_cluster("sim");
    config.keys = world.setup.cluster_keys.clone();
    config.mandate = world.scenario.mandate;
    config.caches = world.scenario.caches.clone();
    if let Some((keys, mandate)) = &world.disks[host].installed {
        config.keys = keys.clone();
        config.mandate = *mandate;
    }
    config.shared = world.disks[host].shared.clone();
    if world.setup.has_user && config.shared.version == 0 {
        // Every node starts with this version 0, so the user exists before any majority does.
        config.shared = SharedConfig { users: vec![user_entry()], ..SharedConfig::default() }.into();
    }
    config.partitions = shape.partitions;
    if let Some(splits) = world.scenario.splits {
        config.partitions = AUTO_PARTITIONS;
        config.splits = splits;
    }
    config.replicas = shape.degree;
    config.limits = world.scenario.limits;
    // Scenarios with short log tails also split in short steps. The default tail gives the default step.
    config.split_step = (config.limits.tail_min as usize / 128).max(1);
    if let Some(parts) = world.scenario.parts {
        config.slice_work = parts.slice_work;
    }
    config.links = world.scenario.links;
    config.memory = world.scenario.memory_ceiling.map(Budget::new).unwrap_or_default();
    config.read_lease = world.scenario.lease;
    config.session_ttl = world.scenario.session_ttl;
    if let Some(limit) = world.scenario.memory_limit.or(world.scenario.storm_memory_limit) {
        config.memory_limit = limit << (host % 3);
    }
    if world.scenario.memory_ceiling.is_none() && world.scenario.is_crowded(host) {
        config.memory = crowded_budget();
    }
    if world.scenario.previous_release.contains(&host) {
        config.feature_level = Level::OLDEST;
        config.raises_level = false;
    }
    if let Some(level) = world.scenario.supported_levels.get(&host) {
        config.feature_level = *level;
    }
    config.first_level = world.scenario.first_level;
    config.finalize_after = world.scenario.finalize_after;
    if world.scenario.redis.is_some_and(|gateways| gateways.flushes) {
        config.flush_step = 1 << (host % 3);
    }
    config.observe = true;
    config.mutations = world.setup.mutations;
    config
}

/// A budget that has room for logs and messages, but too little to spare for a second copy of even the smallest replica.
fn crowded_budget() -> Budget {
    let budget = Budget::new(4 << 30);
    budget.observe(Measurement { resident: 5 << 29, ..Measurement::default() });
    budget
}

pub(crate) fn client_config(world: &World, contacts: Vec<SocketAddr>) -> haystack_client::core::Config {
    let mut config = haystack_client::core::Config::new(contacts);
    config.keys = world.setup.client_keys.clone();
    config.network = NetworkId::of_cluster("sim");
    config
}

pub(crate) fn new_client(world: &World, contacts: Vec<SocketAddr>, now: Instant, rng: Rng) -> Client {
    client_with(world, client_config(world, contacts), now, rng)
}

/// Whether some clients have keys with limited rights, so that leaders check the owners of their sessions. Directed
/// schedules handle the clients' keys themselves.
const fn has_limited_keys(scenario: &Scenario) -> bool {
    scenario.sealed && !scenario.admins.is_scripted
}

/// Whether those keys are a user's. Users cannot be added below the oldest level.
pub(super) fn has_user(scenario: &Scenario) -> bool {
    has_limited_keys(scenario) && scenario.first_level.is_none_or(Level::is_served)
}

/// Whether the directory will get a configuration of its own, which replaces the one that the nodes start with.
pub(crate) fn replaces_first_config(scenario: &Scenario) -> bool {
    !scenario.caches.is_empty() || scenario.has_roles
}

pub(crate) fn user_entry() -> UserEntry {
    let user = User {
        name: "app".to_owned(),
        hashes: vec![String::new()],
        rights: READ_WRITE,
        key: Some(USER_KEY),
        ..User::default()
    };
    UserEntry { user, replaces: None }
}

/// Whether a host's client has such a key. The auditor has all rights, since it resolves the writes of all others. So has
/// the first client if it takes backups.
pub(crate) fn has_limited_key(world: &World, host: usize) -> bool {
    let has_backups = world.scenario.operations.is_some_and(|mix| mix.workloads[Workload::Backups as usize]);
    let needs_all_rights = host == world.auditor() || has_backups && host == world.clients().start;
    has_limited_keys(&world.scenario) && !needs_all_rights && host % 2 == 1
}

/// The client of a workload on a host.
pub(crate) fn new_worker(
    world: &World,
    host: usize,
    contacts: Vec<SocketAddr>,
    now: Instant,
    rng: Rng,
) -> Client {
    let mut config = client_config(world, contacts);
    if has_limited_key(world, host) {
        let cluster = &world.setup.cluster_keys;
        let is_user = world.setup.has_user;
        let file = if is_user { cluster.user_key(USER_KEY) } else { cluster.client_key(READ_WRITE) };
        config.keys = file
            .and_then(|file| KeyRing::from_file_text(&file).ok())
            .expect("a cluster key gives client keys");
    }
    client_with(world, config, now, rng)
}

fn client_with(world: &World, config: haystack_client::core::Config, now: Instant, rng: Rng) -> Client {
    let mut client = Client::new(config, now, rng).expect("there are addresses");
    set_part_size(world, &mut client);
    client
}

pub(crate) fn set_part_size(world: &World, client: &mut Client) {
    if let Some(parts) = world.scenario.parts {
        client.set_part_size(parts.work, parts.bytes);
    }
}
