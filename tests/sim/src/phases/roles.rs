//! The roles in a run whose administrators change the preferred zones, and whose daemons all have Sentinel ports.

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::health::Fitness;

use super::users::store_user;
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::quorum::are_all_live;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;
use crate::world::host::Process;

/// The time after healing within which roles must have settled. It includes the probation of an impaired host.
const SETTLED_WITHIN: u64 = 300 * SECONDS;
/// Roles have settled once they stay for longer than any node waits between two handovers.
const SETTLED_FOR: u64 = 20 * SECONDS;
const STEP: u64 = 200 * MILLIS;

/// Asks for a random order of some zones every few seconds, until the time `ends`.
pub(super) fn change_preferences(sim: &mut Cluster, ends: u64) -> Check {
    store_user(sim, ends)?;
    while sim.world.now() < ends {
        let world = &mut sim.world;
        let mut zones = Vec::from_iter((0..world.scenario.shape.zones).map(|zone| format!("z{zone}")));
        world.dice.shuffle(&mut zones);
        zones.truncate(1 + world.dice.index(zones.len()));
        let admin = world.administrators().start;
        let now = world.hosts[admin].clock.at(world.now());
        if let Process::Admin(administrator) = &mut world.hosts[admin].process {
            administrator.prefer_zones(now, zones);
            world.schedule_turn(admin);
        }
        let next = world.now() + world.dice.range(2 * SECONDS, 20 * SECONDS);
        sim.run(next.min(ends))?;
    }
    Ok(())
}

/// The holders of all roles: the leaders from the directory on, and then the Sentinel primary. Fails if a role has no holder,
/// or if a healthy node in a better zone could have it.
pub(crate) fn placed_roles(world: &World) -> Result<Vec<NodeId>, String> {
    let directory = world.record.references.directory();
    let map = directory.map().ok_or("there is no map")?;
    let zones = &directory.shared().extension.preferred_zones;
    let rank = |id: NodeId| {
        let row = map.record(id).filter(|row| row.state == NodeState::Up);
        row.and_then(|row| zones.iter().position(|zone| *zone == row.info.zone)).unwrap_or(usize::MAX)
    };
    let members = || {
        world
            .nodes()
            .filter(|(_, node)| map.record(node.id()).is_some_and(|row| row.state != NodeState::Gone))
    };
    let fit = || members().filter(|(_, node)| node.fitness() == Fitness::Fit).map(|(_, node)| node.id());
    let mut holders = Vec::new();
    let mut primary = None;
    for group in [GroupId::DIRECTORY].into_iter().chain(map.partitions.iter().map(|part| part.group)) {
        let leader = members().find(|(at, _)| world.replica(*at, group).is_some_and(|it| it.leads()));
        let (_, leader) = leader.ok_or_else(|| format!("group {group} has no leader"))?;
        let replicas = map.replicas_of(group).unwrap_or_default();
        if let Some(better) = fit().find(|id| replicas.contains(id) && rank(*id) < rank(leader.id())) {
            return Err(format!(
                "{} leads group {group} instead of {better}, with the zones {zones:?}",
                leader.id()
            ));
        }
        primary = primary.or(leader.sentinel_primary());
        holders.push(leader.id());
    }
    let primary = primary.ok_or("there is no primary")?;
    if let Some(better) = fit().find(|id| rank(*id) < rank(primary)) {
        return Err(format!("{primary} is the primary instead of {better}, with the zones {zones:?}"));
    }
    holders.push(primary);
    Ok(holders)
}

/// Requires the roles of a healed cluster to reach the preferred zones, and to stay on their nodes.
pub(crate) fn await_roles(sim: &mut Cluster) -> Check {
    let deadline = sim.world.now() + SETTLED_WITHIN;
    let mut roles = placed_roles(&sim.world);
    let mut since = sim.world.now();
    while are_all_live(&sim.world) {
        if roles.is_ok() && sim.world.now() >= since + SETTLED_FOR {
            let zones = &sim.world.record.references.directory().shared().extension.preferred_zones;
            sim.world.coverage.add("roles", "settled_in_zone", u64::from(!zones.is_empty()));
            break;
        }
        ensure!(sim.world.now() < deadline, Settle, "the roles do not settle: {roles:?}: {}", sim.world);
        sim.pass(STEP)?;
        let previous = std::mem::replace(&mut roles, placed_roles(&sim.world));
        if previous != roles {
            since = sim.world.now();
        }
    }
    Ok(())
}
