//! Checks safety properties in every event-loop iteration of a daemon.

mod evictions;
mod exits;
pub(crate) mod media;

use haystack_core::directory::machine::News as PlanNews;
use haystack_core::node::{Event as NodeEvent, Node};
use haystack_core::storage::Exit;
use haystack_wire::ids::{GroupId, NodeId, ViewId};
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::membership::MemberState;

use crate::check::references::News;
use crate::check::replica::Clusters;
use crate::check::views::Tally;
use crate::check::{Check, ensure};
use crate::faults::Injector;
use crate::world::counters::count_plan;
use crate::world::daemon::Daemon;
use crate::world::{LiveNodes, World};
use exits::Causes;
use media::{check_sent, majority_holds};

/// The state of the checks that span daemons.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    pub(crate) clusters: Clusters,
    pub(crate) evictions: evictions::EvictionChecker,
    /// The group that started a view in the current loop iteration.
    pub(crate) begun: Option<GroupId>,
    /// Whether the checks are turned off. Set before a forced recovery, after which the reference logs no longer apply.
    pub(crate) is_disabled: bool,
}

impl Monitor {
    pub(crate) fn handle_events(
        &mut self,
        world: &mut World,
        injector: &mut Injector,
        at: usize,
        who: &str,
        daemon: &mut Daemon,
    ) -> Check {
        while let Some(event) = daemon.node.poll_event() {
            match event {
                _ if world.roster.copies.contains(&at) => {
                    daemon.stopped |= matches!(event, NodeEvent::Exit(_))
                }
                NodeEvent::Stopped { .. } => {
                    ensure!(daemon.stopping, Membership, "{who} stopped without being asked to");
                    daemon.stopped = true;
                    on_stopped(world, &daemon.node);
                }
                NodeEvent::Exit(exit) => {
                    daemon.stopped = true;
                    self.on_exit(world, at, daemon, &exit)?;
                }
                NodeEvent::Sent(message) => check_sent(world, at, &daemon.node, &message)?,
                _ if self.is_disabled => {}
                NodeEvent::Applied(group, entry) => {
                    world.trace.mix(entry.chain ^ entry.index.0);
                    world.record.references.applied(who, group, &entry)?;
                    if group == GroupId::DIRECTORY {
                        check_directory(world, injector, who)?;
                    } else {
                        self.evictions.note_write(entry.body.len() as u64);
                    }
                }
                NodeEvent::Ready => world.coverage.add("node", "ready", 1),
                NodeEvent::NotReady(_) => world.coverage.add("node", "not_ready", 1),
                NodeEvent::AwaitingRepair => world.coverage.add("node", "stop_awaits_repair", 1),
                NodeEvent::Leader { .. } => world.coverage.add("node", "leader_changes_seen", 1),
                NodeEvent::Standing { .. } => world.coverage.add("node", "standing_changes", 1),
                NodeEvent::Cluster(event) => {
                    check_event(world, who, daemon.node.id(), &event)?;
                    world.coverage.add("cluster", event.name(), 1);
                }
                // Record the view now, because a directory replica on this node may refer to it before `check_replicas`
                // runs at the end of this iteration.
                NodeEvent::View(start) => world.record.references.began(who, &start)?,
                NodeEvent::Configured
                | NodeEvent::Action(_)
                | NodeEvent::HandingOver
                | NodeEvent::Peer { .. }
                | NodeEvent::Leaves(_) => {}
            }
        }
        Ok(())
    }

    /// Checks a daemon's replicas and map after a loop iteration, and reports new leaders and views to the fault
    /// injector.
    pub(crate) fn check_replicas(
        &mut self,
        world: &mut World,
        injector: &mut Injector,
        at: usize,
        who: &str,
        daemon: &mut Daemon,
    ) -> Check {
        if !self.is_disabled && !world.roster.copies.contains(&at) {
            let seen = daemon.watch.check(who, daemon.node.groups(), &mut world.record.references)?;
            if seen.leads {
                injector.on_leader(world, at);
            }
            self.begun = seen.begins;
            injector.on_view_change(world, at, seen);
            daemon.maps.check(who, &daemon.node, &world.record.references)?;
            self.clusters.check(who, &daemon.node)?;
            let evictions = &world.record.references.evictions;
            if !evictions.is_empty() || !daemon.node.shared().caches().is_empty() {
                self.evictions.note_history(&world.record.history.ops);
                self.evictions.check(&daemon.node, evictions)?;
            }
        }
        Ok(())
    }

    /// Checks a durable daemon's replicas against its `Ledger`. In a random sample of calls, also checks that a
    /// majority has synced the entries that this daemon decided as leader.
    pub(crate) fn watch_disk(&mut self, world: &mut World, at: usize, node: &Node) -> Check {
        let local = world.hosts[at].clock.at(world.now());
        let Some(ledger) = world.disks[at].ledger.as_mut().filter(|_| !self.is_disabled) else {
            return Ok(());
        };
        ledger.check(&world.hosts[at].name, local, node, &world.record.references)?;
        if world.dice.chance(world.scenario.storage().replays) {
            for group in node.groups().filter(|group| group.leads()) {
                let decided = group.broadcast().decided();
                if decided > group.broadcast().view_start() {
                    majority_holds(world, at, group.replicas(), (group.id(), group.view()), decided)?;
                }
            }
        }
        Ok(())
    }

    fn on_exit(&self, world: &mut World, at: usize, daemon: &Daemon, exit: &Exit) -> Check {
        let node = daemon.node.id();
        let causes = Causes {
            disk: daemon.disk_faults,
            has_damaged_files: world.disks[at].is_damaged(),
            is_short_of_memory: world.scenario.memory_ceiling.is_some() || world.scenario.is_crowded(at),
            may_be_removed: world.roster.is_lost(node) || self.is_disabled,
            is_rolled_back: world.roster.rolled_back.contains(&node),
        };
        let name = causes.explain(exit);
        ensure!(name.is_some(), Durable, "{} exited with {exit:?}, after {causes:?}", world.hosts[at].name);
        name.into_iter().for_each(|name| world.coverage.add("storage", name, 1));
        Ok(())
    }
}

/// Checks that the directory removes only lost nodes, admits no duplicate names, and follows the last orders. Reports new
/// plans to the injector.
fn check_directory(world: &mut World, injector: &mut Injector, who: &str) -> Check {
    let News { gone, released, duplicate_names, plans } = world.record.references.news();
    // A drained node that stops responding may be removed even if it is alive.
    world.roster.released.extend(released);
    for news in &plans {
        count_plan(&mut world.coverage, news);
        world.record.excuses.note_plan(world.queue.now(), news);
        if let PlanNews::Opened(plan) = news {
            injector.on_plan(world, plan);
        }
    }
    for node in gone {
        ensure!(
            world.roster.is_lost(node),
            Membership,
            "{who} applied the removal of the live node {node:?}"
        );
    }
    ensure!(
        duplicate_names.is_empty(),
        Membership,
        "{who} admitted nodes with duplicate names: {duplicate_names:?}"
    );
    world.record.journal.check(world.record.references.directory())
}

/// Checks that a cluster event reported by a daemon is true.
fn check_event(world: &World, who: &str, me: NodeId, event: &ClusterEvent) -> Check {
    match event {
        ClusterEvent::Left { node } => {
            ensure!(world.roster.is_lost(*node), Membership, "{who} reports the live node {node:?} as left");
        }
        ClusterEvent::Decided { node, state: NodeState::Gone } => {
            ensure!(world.roster.is_lost(*node), Membership, "{who} reports the live node {node:?} as gone");
        }
        ClusterEvent::Conflict(word) => {
            let copied = word.contains("copy of the state directory") && !world.roster.copied.is_empty();
            // A drained node that was removed while unreachable may come back and report its removal.
            let lost = word.contains("was removed from the cluster") && world.roster.is_lost(me);
            // Only a restart or a joiner can bring a name twice.
            let named = word.contains("are called") && !world.scenario.is_steady;
            ensure!(named || copied || lost, Membership, "{who} reports a false conflict: {word}");
        }
        _ => {}
    }
    Ok(())
}

/// Checks that a majority of a new view's replicas hold the log of the earlier views. Replicas that are not running are
/// assumed to hold it.
pub(crate) fn check_view_start(world: &World, group: GroupId) -> Check {
    let newest = world.record.references.views(group).and_then(Tally::newest);
    let Some(start) = newest.filter(|start| start.view > ViewId(0)) else { return Ok(()) };
    let hosts: LiveNodes = world.nodes().map(|(at, node)| (node.id(), at)).collect();
    let holds = |node: &&NodeId| match hosts.get(node) {
        Some(at) => world.replica(*at, group).is_some_and(|own| own.broadcast().len() >= start.start),
        None => true,
    };
    let holders = start.replicas.iter().filter(holds).count();
    ensure!(
        holders * 2 > start.replicas.len(),
        Log,
        "view {} of group {group} begins with {holders} of {} replicas that have the log below it",
        start.view,
        start.replicas.len()
    );
    Ok(())
}

/// Marks a durable node as removed if it stopped after being drained.
fn on_stopped(world: &mut World, node: &Node) {
    if node.id().is_durable() && node.members().next().is_some_and(|me| me.state == MemberState::Left) {
        world.roster.released.insert(node.id());
    }
}
