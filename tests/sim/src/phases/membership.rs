//! Checks that the daemons of a healed cluster agree on live members, dead members and the coordinator.

use haystack_core::node::Node;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeRecord, NodeState, PartitionMap, Standing};
use haystack_wire::message::membership::MemberState;

use super::placement::restart_released;
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::quorum::live_groups;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// The time after healing within which all daemons must agree on the membership. Every 10 s, each node probes one of
/// the up to a dozen members that it presumes dead. The coordinator then waits for a hold-down period of up to 10 s.
const AGREED_WITHIN: u64 = 60 * SECONDS;
/// Extra time for each dead node that is still believed alive: the time that a probe takes to time out.
const PROBE: u64 = 9 * SECONDS;
/// The polling interval.
const STEP: u64 = 200 * MILLIS;

/// Waits until every daemon's view of the membership is correct.
pub(super) fn await_membership(sim: &mut Cluster) -> Check {
    let healed_at = sim.world.now();
    let lives = |node: &&NodeId| {
        let mut members = sim.world.nodes().flat_map(|(_, at)| at.members());
        members.any(|member| member.node == **node && member.state <= MemberState::Suspect)
    };
    let within = AGREED_WITHIN + PROBE * sim.world.roster.dead.iter().filter(lives).count() as u64;
    while let Some(wrong) = membership_problem(&sim.world) {
        ensure!(
            sim.world.now() < healed_at + within,
            Membership,
            "{} s after full healing, {wrong}: {}",
            within / SECONDS,
            sim.world
        );
        restart_released(&mut sim.world);
        sim.pass(STEP)?;
    }
    sim.world.coverage.add("live", "roster_after_ms", (sim.world.now() - healed_at) / MILLIS);
    Ok(())
}

/// Describes the first error in any daemon's view of the membership.
fn membership_problem(world: &World) -> Option<String> {
    // Skip lost nodes. These include nodes that may still be displaced by a daemon started from a copy of their state
    // directory.
    let nodes: Vec<(&str, &Node)> = world
        .nodes()
        .filter(|(at, node)| {
            !world.roster.is_lost(node.id()) && (node.cluster().is_some() || has_member_seed(world, *at))
        })
        .map(|(at, node)| (&*world.hosts[at].name, node))
        .collect();
    let directed = live_groups(world).contains_key(&GroupId::DIRECTORY);
    nodes
        .iter()
        .find_map(|(who, node)| {
            if node.cluster().is_none() {
                return directed.then(|| format!("{who} has not found the cluster"));
            }
            gossip_problem(world, who, node, &nodes)
                .or_else(|| if directed { coordinator_problem(world, who, node) } else { None })
        })
        .or_else(|| if directed { table_problem(world, &nodes) } else { None })
}

/// Whether a daemon can find the cluster: it is an initial member, or one of its seeds is a member.
fn has_member_seed(world: &World, at: usize) -> bool {
    let is_member = |at: &usize| {
        world.hosts[*at].daemon().is_some_and(|daemon| daemon.node.standing() == Standing::Member)
    };
    world.scenario.joiner(at).is_none_or(|joiner| joiner.seeds.iter().any(is_member))
}

/// Describes a member whose gossip state on `node` is wrong.
fn gossip_problem(world: &World, who: &str, node: &Node, nodes: &[(&str, &Node)]) -> Option<String> {
    let state = |id: NodeId| node.members().find(|member| member.node == id).map(|member| member.state);
    for (other, _) in nodes.iter().map(|(_, node)| (node.id(), ())) {
        let is_member = nodes.iter().any(|(_, node)| node.id() == other && node.cluster().is_some());
        // Two standby nodes of a lost cluster may never discover each other.
        let is_left = |node: &Node| node.standing() == Standing::Standby;
        let both = is_left(node) && nodes.iter().any(|(_, node)| node.id() == other && is_left(node));
        let may_miss = both && state(other).is_none();
        let is_known = state(other) == Some(MemberState::Alive) || may_miss;
        if is_member && !world.roster.released.contains(&other) && !is_known {
            return Some(format!("{who} sees the live node {other:?} as {:?}", state(other)));
        }
    }
    let mut dead = node.members().filter(|member| world.roster.dead.contains(&member.node));
    dead.find(|member| matches!(member.state, MemberState::Alive | MemberState::Suspect))
        .map(|member| format!("{who} sees the dead node {:?} as {:?}", member.node, member.state))
}

/// Describes a wrong coordinator or an outdated map on `node`.
fn coordinator_problem(world: &World, who: &str, node: &Node) -> Option<String> {
    let leads = |node: &Node| {
        node.groups().any(|group| group.id() == GroupId::DIRECTORY && group.as_coordinator().is_some())
    };
    let coordinator = world.nodes().find(|(_, node)| leads(node)).map(|(_, node)| node.id());
    let named = node.coordinator().map(|ballot| ballot.node);
    if coordinator.is_none() || named != coordinator {
        return Some(format!("{who} reports the coordinator {named:?}, expected {coordinator:?}"));
    }
    let held = node.map().map(|map| map.epoch);
    let latest = world.record.references.map().map(|map| map.epoch);
    (held != latest).then(|| format!("{who} holds the map of epoch {held:?}, and {latest:?} is decided"))
}

/// Describes a wrong entry in the directory's node table.
fn table_problem(world: &World, nodes: &[(&str, &Node)]) -> Option<String> {
    let map = world.record.references.map()?;
    let state = |id: NodeId| map.record(id).map(|record| record.state);
    let mut dead = map.nodes.iter().filter(|record| world.roster.dead.contains(&record.info.node));
    // A dead node stays draining while it belongs to a group that has lost its majority.
    let live = live_groups(world);
    let lost = map.partitions.iter().filter(|partition| !live.contains_key(&partition.group));
    let lost: Vec<&NodeId> = lost.flat_map(|partition| &partition.replicas).collect();
    let wrong = |record: &&NodeRecord| match record.state {
        NodeState::Joining | NodeState::Up => true,
        NodeState::Draining => !lost.contains(&&record.info.node),
        _ => false,
    };
    if let Some(record) = dead.find(wrong) {
        return Some(format!("{:?} is dead, and {:?} in the table", record.info.node, record.state));
    }
    nodes.iter().find_map(|(who, node)| match state(node.id()) {
        Some(NodeState::Up | NodeState::Draining) if node.standing() == Standing::Member => None,
        // Of several nodes with the same name, only the first is admitted.
        None if has_duplicate_name(world, node, map) => {
            let says = node.status(haystack_wire::Instant::ZERO).waits_for;
            let told = node.standing() == Standing::Standby && says.contains("are called");
            (!told).then(|| format!("{who} was rejected for its duplicate name, but reports only: {says}"))
        }
        other => {
            Some(format!("{who} is running in phase {:?}, but is {other:?} in the table", node.standing()))
        }
    })
}

/// Whether the node table has another live node with the same name.
fn has_duplicate_name(world: &World, node: &Node, map: &PartitionMap) -> bool {
    let Some(me) = node.members().find(|member| member.node == node.id()) else { return false };
    map.nodes.iter().any(|record| {
        record.info.name == me.name
            && record.info.node != me.node
            && record.state == NodeState::Up
            && !world.roster.dead.contains(&record.info.node)
    })
}
