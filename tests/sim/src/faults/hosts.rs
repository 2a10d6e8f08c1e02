//! Faults of hosts and processes: pauses, crashes, restarts, clock jumps and address changes.

use std::collections::BTreeSet;

use haystack_core::group::Group;
use haystack_core::node::Command;
use haystack_kit::LinkFault;
use haystack_wire::ids::{GroupId, NodeId};

use super::{Effect, Injector, leaders_of};
use crate::check::references::names;
use crate::check::views::Tally;
use crate::quorum::{may_end, may_lose};
use crate::scenario::faults::Fault;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::host::{Process, moved};
use crate::world::{Event, World};

impl Injector {
    /// One step of a rolling restart: stops the daemon on host `at`. If a quorum depends on that daemon, retries
    /// shortly instead.
    pub(crate) fn roll(&mut self, world: &mut World, at: usize) {
        let Some(pace) = world.scenario.rolling.filter(|_| !self.calm) else { return };
        let spared = world.hosts[at].daemon().is_none() || stop_daemon(world, at);
        let next = if spared { (at + 1) % world.scenario.shape.daemons() } else { at };
        world.coverage.add("churn", "rolled", u64::from(spared));
        let soon = world.now() + if spared { pace } else { 300 * MILLIS };
        world.queue.push(soon, Event::Roll { host: next as u16 });
    }

    /// Stops a drained node. Half of the time its host later starts a new node. A hasty administrator does not wait for the
    /// drain to complete, and always starts the host again.
    pub(crate) fn retire(&mut self, world: &mut World, node: NodeId) {
        let is_hasty = world.scenario.admins.is_hasty;
        let is_drained = world.record.references.map().is_some_and(|map| !names(map, node));
        let Some(at) = world.alive().get(&node).copied().filter(|_| is_drained || is_hasty) else { return };
        if stop_daemon(world, at) {
            world.coverage.add("churn", "retired", 1);
            if !is_hasty && world.dice.coin() {
                world.roster.retired.insert(at);
            }
        }
    }

    /// Pauses processes or slows a CPU.
    pub(super) fn begin_stall(&mut self, world: &mut World, fault: Fault) -> Option<Option<Effect>> {
        let victims = match fault {
            Fault::PauseAll => world.daemons().collect(),
            Fault::PauseClient => {
                let clients: Vec<usize> = world.clients().collect();
                vec![self.dice.pick(&clients)?]
            }
            _ => vec![self.victim(world)?],
        };
        if fault == Fault::SlowCpu {
            world.hosts[victims[0]].slowness = self.dice.magnitude(10, 1_000);
            return Some(Some(Effect::SlowCpu(victims[0])));
        }
        let now = world.now();
        for at in &victims {
            let host = &mut world.hosts[*at];
            host.pauses += 1;
            // On resuming, a paused daemon uses the time that it read before the pause. Key expiry assumes that the
            // clock is read after a request arrives, so with `--operations` the stale time applies only to datagrams
            // that are already queued.
            let stale = if world.scenario.operations.is_some() { host.inbox.len() as u64 } else { u64::MAX };
            host.paused_at.get_or_insert((host.clock.at(now), stale));
        }
        Some(Some(Effect::Paused(victims)))
    }

    /// Crashes a process or stops it gracefully.
    pub(super) fn begin_end(&mut self, world: &mut World, fault: Fault) -> Option<Option<Effect>> {
        let now = world.now();
        let returns = now + self.dice.magnitude(20 * MILLIS, 5 * SECONDS);
        if fault == Fault::CrashClient {
            let clients: Vec<usize> = world.clients().filter(|at| *at != world.auditor()).collect();
            let at = self.dice.pick(&clients)?;
            world.hosts[at].has_client().then_some(())?;
            world.kill(at);
            world.start_at(at, returns);
            world.count_fault(fault);
            return Some(None);
        }
        let at = match fault {
            Fault::CrashLeader => self.dice.pick(&leaders_of(world, |_| true))?,
            Fault::CrashCoordinator => {
                self.dice.pick(&leaders_of(world, |group| group == GroupId::DIRECTORY))?
            }
            Fault::CrashLearner => self.dice.pick(&learners(world))?,
            _ => self.victim(world)?,
        };
        let is_allowed = if fault == Fault::CrashAndWipe {
            may_lose(world, at) && !self.is_keeper(world, at)
        } else {
            may_end(world, at)
        };
        if !is_allowed {
            return None;
        }
        if fault == Fault::Stop {
            return stop_daemon(world, at).then(|| {
                world.count_fault(fault);
                None
            });
        }
        let expendable =
            world.disks[at].ledger.as_ref().map(|ledger| ledger.node).filter(|_| may_lose(world, at));
        world.kill(at);
        if fault == Fault::CrashAndWipe {
            self.wipe(world, at);
        }
        // An administrator may remove a durable node while it is down, so that it restarts as a removed node.
        if let Some(node) =
            expendable.filter(|_| world.scenario.admins.gives_orders() && self.dice.chance(300_000))
        {
            world.roster.expendable.insert(node);
        }
        world.start_at(at, returns);
        world.count_fault(fault);
        Some(None)
    }

    /// Crashes or pauses a client in the middle of a transaction, or cuts its link to a daemon.
    pub(super) fn interrupt(&mut self, world: &mut World, at: usize, fault: Fault) {
        if !world.hosts[at].has_client() {
            return;
        }
        let nanos = self.dice.magnitude(200 * MILLIS, 8 * SECONDS);
        world.coverage.add("operations", "clients_interrupted", 1);
        match fault {
            Fault::CrashClient => {
                world.kill(at);
                world.start_at(at, world.now() + nanos / 8);
                world.count_fault(fault);
            }
            Fault::PauseClient => {
                world.hosts[at].pauses += 1;
                self.lasts(world, Effect::Paused(vec![at]), nanos, Some(fault));
            }
            _ => {
                let Some(daemon) = self.victim(world) else { return };
                let (from, to) = if self.dice.coin() { (at, daemon) } else { (daemon, at) };
                world.net.inject(from, to, LinkFault::Cut);
                self.lasts(world, Effect::Links(vec![(from, to, LinkFault::Cut)]), nanos, Some(fault));
            }
        }
    }

    pub(super) const fn is_keeper(&self, world: &World, at: usize) -> bool {
        self.keeper % world.scenario.shape.founders as u64 == at as u64
    }

    /// Makes a host's clock jump or changes its address.
    pub(super) fn begin_change(&mut self, world: &mut World, fault: Fault) -> Option<Option<Effect>> {
        match fault {
            Fault::ClockJump => {
                // Read leases assume bounded drift, so with leases only the clients' clocks jump.
                let first = if may_rely_on_leases(world) { world.clients().start } else { 0 };
                let all: Vec<usize> = (first..world.unused_host()).collect();
                let at = self.dice.pick(&all)?;
                let nanos = self.dice.magnitude(MILLIS, 10 * SECONDS);
                world.hosts[at].clock.jump(nanos);
                if world.daemons().contains(&at) {
                    world.record.observed.borrow_mut().jumps.push((world.now(), nanos));
                }
                world.schedule_turn(at);
                world.count_fault(fault);
                Some(None)
            }
            Fault::ClientMoves => {
                let clients: Vec<usize> = world.clients().collect();
                let at = self.dice.pick(&clients)?;
                self.moves(world, at);
                // The client keeps the new address. The fault stays active only to count datagrams sent to the old one.
                Some(Some(Effect::Moved(at, false)))
            }
            _ => {
                let at = self.victim(world)?;
                self.moves(world, at);
                Some(Some(Effect::Moved(at, true)))
            }
        }
    }

    fn moves(&mut self, world: &mut World, at: usize) {
        let moves = self.dice.u64() as usize;
        world.hosts[at].addr = moved(world.hosts[at].home, moves);
    }
}

/// Stops a daemon gracefully if the cluster can tolerate its absence. Returns whether the shutdown was started.
pub(crate) fn stop_daemon(world: &mut World, at: usize) -> bool {
    let local = world.hosts[at].clock.at(world.now());
    if !may_end(world, at) {
        return false;
    }
    world.hosts[at].paused_at = None;
    let Process::Daemon(daemon) = &mut world.hosts[at].process else { return false };
    daemon.stopping = true;
    // A node in memory mode loses its state when it stops, so it no longer counts towards any quorum.
    world.roster.dead.extend(Some(daemon.node.id()).filter(|node| !node.is_durable()));
    // This fails only if the daemon is already stopping, which `may_end` rules out.
    let _ = daemon.node.handle_command(local, Command::Stop);
    world.schedule_turn(at);
    true
}

/// Whether a leader may rely on a lease that was granted before now. A replica discards its grants when it learns that
/// leases are off, and counts only those that it requests after they are on again.
fn may_rely_on_leases(world: &World) -> bool {
    if world.scenario.admins.lease_think.is_none() {
        return !world.scenario.lease.is_zero();
    }
    world.nodes().flat_map(|(_, node)| node.groups()).filter_map(Group::election).any(|it| it.uses_leases())
}

/// The hosts of the nodes that a pending reconfiguration plan adds to a group.
fn learners(world: &World) -> Vec<usize> {
    let references = &world.record.references;
    let plans = references.directory().plans().values();
    let coming = plans.flat_map(|plan| {
        let newest = references.views(plan.group).and_then(Tally::newest);
        let has = move |node: &&NodeId| newest.is_some_and(|view| view.replicas.contains(node));
        plan.replicas.iter().filter(move |node| !has(node))
    });
    let coming: BTreeSet<NodeId> = coming.copied().collect();
    world.nodes().filter(|(_, node)| coming.contains(&node.id())).map(|(at, _)| at).collect()
}
