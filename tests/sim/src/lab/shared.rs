//! Directed schedules for the shared configuration: passwords and keys that change through faults.

use haystack_client::core::data::Request;
use haystack_client::core::{AdminTarget, Answer};
use haystack_core::mutation::Mutations;
use haystack_core::node::Node;
use haystack_wire::ids::GroupId;
use haystack_wire::keys::Rights;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::shared::{Change, SharedConfig, User, UserEntry};

use super::{administer, finish, scenario, start};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::phases::restore_power;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

pub(super) const NAME: &str = "app";

/// An encrypted, durable cluster.
fn cluster(seed: u64, nodes: usize, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(nodes, 1);
    scenario.sealed = true;
    scenario.load.think = 400 * MILLIS;
    start(seed, scenario, mutations)
}

/// Passwords are numbered, and each revokes all lower ones.
pub(super) fn set_password(name: &str, old: &SharedConfig, password: u32) -> Change {
    let user = User {
        name: name.to_owned(),
        hashes: vec![password.to_string()],
        rights: Rights::ALL,
        ..User::default()
    };
    Change::User {
        name: name.to_owned(),
        expected: old.entry(name).cloned(),
        new: Some(UserEntry { user, replaces: None }),
    }
}

/// 0 stands for the password in the hosts' files.
pub(super) fn password_in(shared: &SharedConfig) -> u32 {
    shared.entry(NAME).and_then(|entry| entry.user.hashes.first()?.parse().ok()).unwrap_or(0)
}

pub(super) fn newest(world: &World) -> &Node {
    world.nodes().map(|(_, node)| node).max_by_key(|node| node.shared().version).expect("a node runs")
}

pub(super) fn configure(sim: &mut Cluster, change: &Change) -> Result<bool, Violation> {
    administer(sim, AdminTarget::Any, change.clone())
}

/// Sends a change once, and does not wait for the answer.
fn submit(sim: &mut Cluster, change: Change) {
    let at = sim.world.administrators().start;
    let now = sim.world.hosts[at].clock.at(sim.world.now());
    let target = AdminTarget::Node(newest(&sim.world).id());
    let due = now + std::time::Duration::from_secs(2);
    if let Some(core) = sim.world.hosts[at].client_mut() {
        core.submit(now, Request::admin(target, change), due).expect("the administrator has few requests");
    }
    sim.world.schedule_turn(at);
}

/// Lets time pass, and keeps checking every running node.
fn watch(sim: &mut Cluster, nanos: u64) -> Check {
    for _ in 0..nanos.div_ceil(5 * MILLIS) {
        sim.pass(5 * MILLIS)?;
        let world = &sim.world;
        for (at, node) in world.nodes() {
            let stored = &world.disks[at].shared;
            let accepted = password_in(node.shared());
            ensure!(
                accepted >= password_in(stored),
                Secrets,
                "host {at} accepts the revoked password {accepted} again"
            );
            let keys: Vec<_> = node.keys().cluster_keys().collect();
            let is_retired = stored.ring.iter().flat_map(|ring| &ring.retired).any(|key| keys.contains(key));
            ensure!(!is_retired, Secrets, "host {at} accepts a retired key again");
            for (other, peer) in world.nodes() {
                let is_heard = peer.keys().cluster_keys().any(|key| key == keys[0]);
                ensure!(is_heard, Secrets, "host {other} does not accept the key of host {at}");
            }
        }
    }
    Ok(())
}

/// The operator gives the clients the newest keys.
pub(super) fn renew_client_keys(sim: &mut Cluster) {
    let keys = newest(&sim.world).keys().clone();
    for at in 0..sim.world.hosts.len() {
        let now = sim.world.hosts[at].clock.at(sim.world.now());
        if let Some(core) = sim.world.hosts[at].client_mut() {
            core.set_keys(now, keys.clone()).expect("a cluster key gives client keys");
            sim.world.schedule_turn(at);
        }
    }
}

fn rotate(sim: &mut Cluster) -> Change {
    renew_client_keys(sim);
    let seed = std::array::from_fn(|_| sim.world.dice.u64() as u8);
    Change::Rotate { expected: newest(&sim.world).keys().cluster_keys().collect(), seed, skips_absent: false }
}

/// Passwords change and keys rotate, while nodes restart, lose power or are cut off at any moment of a step. The coordinator
/// is the victim half of the time.
pub(crate) fn secrets_that_change_through_faults(seed: u64, mutations: Mutations) -> Check {
    let mut sim = cluster(seed, 3 + 2 * (seed as usize % 2), mutations)?;
    let nodes = sim.world.daemons().len();
    for round in 0..8 {
        let coordinator = sim.world.leader_of(GroupId::DIRECTORY);
        let victim = if sim.world.dice.coin() { coordinator } else { sim.world.dice.index(nodes) };
        let strike = sim.world.dice.below(4);
        for step in 0..6 {
            let change = match step % 2 {
                0 => rotate(&mut sim),
                _ => set_password(NAME, newest(&sim.world).shared(), 1 + round * 6 + step as u32),
            };
            submit(&mut sim, change);
            let delay = sim.world.dice.magnitude(MILLIS, 100 * MILLIS);
            watch(&mut sim, delay)?;
            match (step == strike, sim.world.dice.below(3)) {
                (false, _) => {}
                (true, 0) => sim.world.restart(victim),
                (true, 1) => sim.cut_power(&[victim]),
                (true, _) => (0..nodes).for_each(|peer| sim.world.net.cut_both(victim, peer)),
            }
            watch(&mut sim, 700 * MILLIS)?;
        }
        restore_power(&mut sim)?;
        sim.heal(|_| true);
        renew_client_keys(&mut sim);
        watch(&mut sim, 3 * SECONDS)?;
    }
    // The interrupted rotation can be resumed, and another follows.
    for _ in 0..4 {
        let change = rotate(&mut sim);
        let before = newest(&sim.world).shared().version;
        // A step that retires the key of the administrator's link may lose its reply, and its repetition is then outdated.
        let is_done = configure(&mut sim, &change)? || newest(&sim.world).shared().version > before;
        ensure!(is_done, Live, "a healed cluster refuses to rotate: {}", sim.world);
        watch(&mut sim, SECONDS)?;
    }
    let version = newest(&sim.world).shared().version;
    ensure!(sim.world.nodes().all(|(_, node)| node.shared().version == version), Live, "the nodes differ");
    ensure!(password_in(newest(&sim.world).shared()) > 0, Live, "no password was changed");
    renew_client_keys(&mut sim);
    finish(&mut sim)
}

/// A node restarts while no other runs, and so has only its own copy.
pub(crate) fn a_restart_without_peers(seed: u64, mutations: Mutations) -> Check {
    let mut sim = cluster(seed, 3, mutations)?;
    let change = set_password(NAME, &SharedConfig::default(), 1);
    ensure!(
        configure(&mut sim, &change)? && configure(&mut sim, &Change::Confirm)?,
        Live,
        "the change failed"
    );
    (0..3).for_each(|at| sim.world.kill(at));
    sim.world.restart(seed as usize % 3);
    watch(&mut sim, 5 * SECONDS)?;
    ensure!(sim.world.nodes().all(|(_, node)| node.is_informed()), Live, "logins wait for a majority");
    finish(&mut sim)
}

/// A password is revoked while a node is down. With odd seeds the directory has no majority when that node returns.
pub(crate) fn a_node_that_missed_a_revocation(seed: u64, mutations: Mutations) -> Check {
    let mut sim = cluster(seed, 5, mutations)?;
    let away = seed as usize % 5;
    sim.world.kill(away);
    let change = set_password(NAME, &SharedConfig::default(), 1);
    ensure!(
        configure(&mut sim, &change)? && configure(&mut sim, &Change::Confirm)?,
        Live,
        "the change failed"
    );
    if seed % 2 == 1 {
        (2..5).for_each(|offset| sim.world.kill((away + offset) % 5));
    }
    sim.world.restart(away);
    let node = |world: &World| {
        world.hosts[away]
            .daemon()
            .map(|daemon| (daemon.node.is_informed(), password_in(daemon.node.shared())))
    };
    while node(&sim.world).is_none() {
        sim.pass(MILLIS / 100)?;
    }
    for _ in 0..10_000 {
        ensure!(
            node(&sim.world) != Some((true, 0)),
            Secrets,
            "the node serves a password that its peers have revoked"
        );
        sim.pass(MILLIS / 2)?;
    }
    ensure!(node(&sim.world) == Some((true, 1)), Live, "the node does not serve: {}", sim.world);
    finish(&mut sim)
}

/// Several users are added at one instant. Each that is reported as added must exist, with its change.
pub(crate) fn changes_at_the_same_time(seed: u64, mutations: Mutations) -> Check {
    let mut sim = cluster(seed, 3, mutations)?;
    for number in 0..4 {
        submit(&mut sim, set_password(&format!("user{number}"), &SharedConfig::default(), 1));
    }
    let settings = sim.world.record.references.map().map(|map| map.settings).unwrap_or_default();
    let count = |sim: &mut Cluster| {
        let at = sim.world.administrators().start;
        let core = sim.world.hosts[at].client_mut().expect("the administrator runs");
        let replies = std::iter::from_fn(|| core.poll_completion()).map(|completion| completion.outcome);
        replies
            .filter(|it| matches!(it, Ok(Answer::Admin(reply)) if matches!(**reply, AdminReply::Done(_))))
            .count()
    };
    sim.pass(SECONDS)?;
    let added = count(&mut sim);
    ensure!(
        newest(&sim.world).shared().users.len() == added && added > 0,
        Secrets,
        "{added} users should exist"
    );
    for max_concurrent_repairs in 1..=4 {
        let new = haystack_wire::message::plan::Settings { max_concurrent_repairs, ..settings };
        submit(&mut sim, Change::Settings { expected: settings, new });
    }
    sim.pass(SECONDS)?;
    let changed = count(&mut sim);
    ensure!(changed == 1, Secrets, "{changed} changes of the same settings were all reported as done");
    finish(&mut sim)
}
