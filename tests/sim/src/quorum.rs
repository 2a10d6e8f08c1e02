//! Decides from the global state which groups have a quorum, and so must make progress.
//!
//! A group must make progress while a majority of its current view is alive. During a view change, both views need a
//! live majority: the new view as soon as any log ends in the stop-sign that announces it, and the old view until a
//! majority of the new view's replicas can vote.

use std::collections::{BTreeMap, BTreeSet};

use haystack_core::directory::identity_file::Grant;
use haystack_core::directory::placement::directory_replicas;
use haystack_core::group::Group;
use haystack_wire::ids::{GroupId, LogIndex, NodeId, ViewId};
use haystack_wire::message::directory::BootstrapProposal;

use crate::check::reference::ReferenceLog;
use crate::check::views::Tally;
use crate::scenario::Losses;
use crate::world::{LiveNodes, World};

/// A group and its replicas.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) group: GroupId,
    pub(crate) replicas: Vec<NodeId>,
}

/// The groups that must make progress, with the hosts of their living replicas.
pub(crate) type LiveGroups = BTreeMap<GroupId, BTreeSet<usize>>;

/// The progress that a healed cluster must make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expectation {
    /// No progress is required: so much was lost that an operator has to intervene.
    Nothing,
    /// The cluster must bootstrap and then serve.
    Founding,
    /// Every group with a quorum must serve.
    Service,
}

/// All groups, the directory first. There are none before bootstrap, and only the directory until the first map.
pub(crate) fn replica_sets(world: &World) -> Vec<Part> {
    if world.record.references.map().is_some() {
        let newest = |(group, tally): (GroupId, &Tally)| {
            Some(Part { group, replicas: tally.newest()?.replicas.clone() })
        };
        return world.record.references.all_views().filter_map(newest).collect();
    }
    let founded = world.daemons().find_map(|at| founded_list(world, at));
    let directory =
        |list: &BootstrapProposal| Part { group: GroupId::DIRECTORY, replicas: directory_replicas(list) };
    founded.iter().map(directory).collect()
}

/// The decided list of initial members in a host's identity file, if any.
fn founded_list(world: &World, at: usize) -> Option<BootstrapProposal> {
    match world.disks[at].identity()?.grant {
        Grant::Founded { list } => Some(list),
        _ => None,
    }
}

/// The groups that must make progress: those with a healed majority and enough replicas for
/// `min_replicas_for_writes`. If the directory is lost, only replicas that have already started count.
pub(crate) fn live_groups(world: &World) -> LiveGroups {
    let mut live = LiveGroups::new();
    let alive = world.alive();
    let writers =
        world.record.references.map().map_or(0, |map| map.settings.min_replicas_for_writes as usize);
    for Part { group, replicas } in replica_sets(world) {
        let mut living: BTreeSet<usize> =
            replicas.iter().filter_map(|node| alive.get(node)).copied().collect();
        if !live.contains_key(&GroupId::DIRECTORY) {
            living.retain(|at| group == GroupId::DIRECTORY || world.replica(*at, group).is_some());
        }
        let heals = |at: &&usize| world.roster.core.as_ref().is_none_or(|core| core.contains(at));
        let healed = living.iter().filter(heals).count();
        if healed * 2 > replicas.len()
            && (group == GroupId::DIRECTORY || healed >= writers)
            && has_quorum(world, group, &alive, |_| true)
        {
            live.insert(group, living);
        }
    }
    live
}

/// Whether the cluster is bootstrapped and every group must make progress.
pub(crate) fn are_all_live(world: &World) -> bool {
    (1..=live_groups(world).len()).contains(&replica_sets(world).len())
}

pub(crate) fn expectation(world: &World) -> Expectation {
    if !live_groups(world).is_empty() {
        Expectation::Service
    } else if replica_sets(world).is_empty() && !world.roster.wiped && !world.scenario.loses_majorities() {
        Expectation::Founding
    } else {
        // A wiped state directory may have held a bootstrap grant, or a majority has lost its data.
        Expectation::Nothing
    }
}

/// Picks the hosts to heal first: a random set that includes a majority of every live group. Picks all hosts if any
/// replica has not started yet.
pub(crate) fn choose_core(world: &mut World) -> BTreeSet<usize> {
    let mut core: BTreeSet<usize> = world.daemons().collect();
    let live = live_groups(world);
    let begun = live.iter().all(|(id, hosts)| hosts.iter().all(|at| world.replica(*at, *id).is_some()));
    if live.is_empty() || !begun {
        return core;
    }
    let alive = world.alive();
    let mut order: Vec<usize> = core.iter().copied().collect();
    world.dice.shuffle(&mut order);
    order.truncate(world.dice.range(0, order.len() as u64) as usize);
    for at in order {
        let left = |node: NodeId| alive.get(&node).is_some_and(|host| *host != at && core.contains(host));
        if live.keys().all(|group| has_quorum(world, *group, &alive, left)) {
            core.remove(&at);
        }
    }
    core
}

/// Whether every initial member has a map and every live group has a leader.
pub(crate) fn is_serving(world: &World) -> bool {
    let knows = |at: usize| world.hosts[at].daemon().is_some_and(|daemon| daemon.node.map().is_some());
    world.founders().all(knows) && has_leaders(world)
}

/// Whether every live group has a leader that a majority of its replicas follows.
pub(crate) fn has_leaders(world: &World) -> bool {
    let live = live_groups(world);
    let decided = world.record.references.map().is_some();
    if live.is_empty() {
        // After partial healing, all groups may have moved to unhealed hosts. No leader is required then.
        let alive = world.alive();
        let stands = |part: &Part| has_quorum(world, part.group, &alive, |_| true);
        return decided && world.roster.core.is_some() && replica_sets(world).iter().any(stands);
    }
    if live.contains_key(&GroupId::DIRECTORY) && !decided {
        return false;
    }
    replica_sets(world).iter().filter(|part| live.contains_key(&part.group)).all(|part| {
        let running = world.nodes().filter(|(at, _)| world.hosts[*at].runs());
        let groups: Vec<(NodeId, &Group)> = running
            .filter(|(_, node)| part.replicas.contains(&node.id()))
            .filter_map(|(at, node)| Some((node.id(), world.replica(at, part.group)?)))
            .collect();
        let trust = |leader: NodeId| {
            let trusted = groups.iter().filter_map(|(_, group)| group.leader());
            trusted.filter(|trusted| trusted.node == leader).count()
        };
        groups.iter().any(|(node, group)| group.leads() && trust(*node) * 2 > part.replicas.len())
    })
}

/// Whether no client awaits an answer from a live group.
pub(crate) fn is_answered(world: &World) -> bool {
    let live = live_groups(world);
    let must = |group: GroupId| live.contains_key(&group);
    world.clients().all(|at| world.hosts[at].actor().is_none_or(|actor| actor.is_idle(&world.record, &must)))
}

/// Whether the replicas of live groups on `hosts` have applied the whole reference log.
pub(crate) fn have_converged(world: &World, hosts: &BTreeSet<usize>) -> bool {
    live_groups(world).iter().all(|(id, living)| {
        let len = world.record.references.get(*id).map_or(0, ReferenceLog::len);
        living
            .intersection(hosts)
            .all(|at| world.replica(*at, *id).is_some_and(|group| group.broadcast().applied().0 == len))
    })
}

/// Whether the `living` nodes that satisfy `lives` form a majority of every view that the group may still need.
fn has_quorum(world: &World, group: GroupId, living: &LiveNodes, lives: impl Fn(NodeId) -> bool) -> bool {
    let lives = |node: &NodeId| living.contains_key(node) && lives(*node);
    let most = |replicas: &[NodeId]| replicas.iter().filter(|node| lives(node)).count() * 2 > replicas.len();
    let references = &world.record.references;
    let Some(tally) = references.views(group) else { return true };
    let Some(newest) = tally.newest() else { return true };
    let mut view = newest.view;
    while let Some(start) = tally.view(view) {
        if !most(&start.replicas) {
            return false;
        }
        let inside = |node: &&NodeId| lives(node) && takes_part(world, living, **node, group, view);
        let settled = start.replicas.iter().filter(inside).count() * 2 > start.replicas.len();
        if settled || view.0 == 0 {
            break;
        }
        view.0 -= 1;
    }
    let mut endings = tally.endings.range((view, LogIndex::ZERO, Vec::new())..);
    let plan = references.directory().plans().get(&group).filter(|plan| plan.view >= view);
    endings.all(|((view, stop, replicas), _)| {
        let next = ViewId(view.0 + 1);
        // Ignore a stop-sign if a different entry was decided at its index.
        let void = references.get(group).is_some_and(|reference| reference.has_passed(*stop, next));
        void || most(replicas)
    }) && plan.is_none_or(|plan| most(&plan.replicas))
}

fn takes_part(world: &World, living: &LiveNodes, node: NodeId, group: GroupId, view: ViewId) -> bool {
    let replica = living.get(&node).and_then(|at| world.replica(*at, group));
    replica.is_some_and(|replica: &Group| {
        replica.votes() && replica.view() >= view && replica.broadcast().is_backed()
    })
}

/// Whether losing `node` preserves the quorum of every group that the scenario's `Losses` setting protects.
fn may_lose_member(world: &World, node: NodeId) -> bool {
    let most = if world.scenario.losses == Losses::Minority { u32::MAX } else { 0 };
    let living = world.alive();
    let mut groups =
        world.record.references.all_views().map(|(group, _)| group).filter(|group| group.0 <= most);
    groups.all(|group| {
        !has_quorum(world, group, &living, |_| true)
            || has_quorum(world, group, &living, |other| other != node)
    })
}

/// Whether the scenario allows the permanent loss of a host's node.
pub(crate) fn may_lose(world: &World, at: usize) -> bool {
    let Some(daemon) = world.hosts[at].daemon().filter(|daemon| !daemon.stopping) else { return false };
    let id = daemon.node.id();
    if world.scenario.losses == Losses::Any {
        return true;
    }
    // A durable node that is down may return with damaged data, so quorums cannot be counted now.
    if world.daemons().any(|at| world.is_returning(at)) {
        return false;
    }
    let spare = |replicas: &[NodeId], count: usize| {
        let lost = replicas.iter().filter(|replica| world.roster.is_lost(**replica)).count();
        lost < (count - 1) / 2
    };
    if world.record.references.map().is_some() {
        return may_lose_member(world, id);
    }
    // During bootstrap, any proposal that this node has granted may be decided, so even the smallest group of each such
    // proposal must keep a majority.
    daemon.granted.iter().all(|list| {
        let founders: Vec<NodeId> = list.founders.iter().map(|founder| founder.node).collect();
        let least = directory_replicas(list).len().min(list.degree as usize);
        spare(&founders, least)
    })
}

/// Whether a host's daemon may be stopped. A durable daemon can always be stopped, because it restarts with its data.
pub(crate) fn may_end(world: &World, at: usize) -> bool {
    world.hosts[at].daemon().is_some_and(|daemon| daemon.node.id().is_durable() && !daemon.stopping)
        || may_lose(world, at)
}
