//! What may happen to a host and its process.

use std::collections::BTreeSet;

use haystack_core::directory::placement::directory_replicas;
use haystack_core::node::Command;
use haystack_kit::LinkFault;
use haystack_wire::ids::{GroupId, NodeId};

use super::{Fault, Ongoing};
use crate::check::views::Tally;
use crate::cluster::Cluster;
use crate::host::{Process, moved};
use crate::scenario::{Losses, MILLIS, SECONDS};

impl Cluster {
    /// Somebody stands still, or is slow.
    pub(super) fn begin_stall(&mut self, fault: Fault) -> Option<Option<Ongoing>> {
        let victims = match fault {
            Fault::PauseAll => self.daemons().collect(),
            Fault::PauseClient => {
                let clients: Vec<usize> = self.clients().collect();
                vec![self.nemesis.dice.pick(&clients)?]
            }
            _ => vec![self.victim()?],
        };
        if fault == Fault::SlowCpu {
            self.hosts[victims[0]].slowness = self.nemesis.dice.magnitude(10, 1_000);
            return Some(Some(Ongoing::SlowCpu(victims[0])));
        }
        let now = self.queue.now();
        for at in &victims {
            let host = &mut self.hosts[*at];
            host.pauses += 1;
            // Only expiry relies on the clock being read after a datagram has arrived.
            let stale = if self.scenario.operations.is_some() { host.inbox.len() as u64 } else { u64::MAX };
            host.stood_at.get_or_insert((host.clock.at(now), stale));
        }
        Some(Some(Ongoing::Paused(victims)))
    }

    /// Somebody dies, or is told to end.
    pub(super) fn begin_end(&mut self, fault: Fault) -> Option<Option<Ongoing>> {
        let now = self.queue.now();
        let returns = now + self.nemesis.dice.magnitude(20 * MILLIS, 5 * SECONDS);
        if fault == Fault::CrashClient {
            let clients: Vec<usize> = self.clients().filter(|at| *at != self.auditor()).collect();
            let at = self.nemesis.dice.pick(&clients)?;
            self.hosts[at].has_client().then_some(())?;
            self.kill(at);
            self.start_at(at, returns);
            self.hit(fault);
            return Some(None);
        }
        let at = match fault {
            Fault::CrashLeader => self.nemesis.dice.pick(&self.leaders_of(|_| true))?,
            Fault::CrashCoordinator => {
                self.nemesis.dice.pick(&self.leaders_of(|group| group == GroupId::DIRECTORY))?
            }
            Fault::CrashNewcomer => self.nemesis.dice.pick(&self.newcomers())?,
            _ => self.victim()?,
        };
        let is_allowed = if fault == Fault::CrashAndWipe {
            self.may_lose(at) && !self.is_keeper(at)
        } else {
            self.may_end(at)
        };
        if !is_allowed {
            return None;
        }
        if fault == Fault::Stop {
            return self.stop(at).then(|| {
                self.hit(fault);
                None
            });
        }
        let expendable =
            self.disks[at].ledger.as_ref().map(|ledger| ledger.node).filter(|_| self.may_lose(at));
        self.kill(at);
        if fault == Fault::CrashAndWipe {
            self.wipe(at);
        }
        // An administrator may give up on a durable node, which then returns after its removal.
        if let Some(node) = expendable
            .filter(|_| self.scenario.admins.administrators > 0 && self.nemesis.dice.chance(300_000))
        {
            self.expendable.insert(node);
        }
        self.start_at(at, returns);
        self.hit(fault);
        Some(None)
    }

    /// A client crashes, stalls or loses a daemon in the middle of a transaction.
    pub(super) fn interrupt(&mut self, at: usize, fault: Fault) {
        if !self.hosts[at].has_client() {
            return;
        }
        let nanos = self.nemesis.dice.magnitude(200 * MILLIS, 8 * SECONDS);
        self.coverage.add("operations", "clients_interrupted", 1);
        match fault {
            Fault::CrashClient => {
                self.kill(at);
                self.start_at(at, self.queue.now() + nanos / 8);
                self.hit(fault);
            }
            Fault::PauseClient => {
                self.hosts[at].pauses += 1;
                self.lasts(Ongoing::Paused(vec![at]), nanos, Some(fault));
            }
            _ => {
                let Some(daemon) = self.victim() else { return };
                let (from, to) = if self.nemesis.dice.coin() { (at, daemon) } else { (daemon, at) };
                self.net.inject(from, to, LinkFault::Cut);
                self.lasts(Ongoing::Links(vec![(from, to, LinkFault::Cut)]), nanos, Some(fault));
            }
        }
    }

    pub(super) const fn is_keeper(&self, at: usize) -> bool {
        self.nemesis.keeper % self.scenario.shape.founders as u64 == at as u64
    }

    /// Whether the process may end. A durable one always may, as it returns with its data.
    pub(super) fn may_end(&self, at: usize) -> bool {
        self.hosts[at].daemon().is_some_and(|daemon| daemon.node.id().is_durable() && !daemon.stopping)
            || self.may_lose(at)
    }

    /// Hosts of nodes that are to get a replica and do not have it yet.
    fn newcomers(&self) -> Vec<usize> {
        let canons = &self.record.canons;
        let plans = canons.directory().plans().values();
        let coming = plans.flat_map(|plan| {
            let newest = canons.views(plan.group).and_then(Tally::newest);
            let has = move |node: &&NodeId| newest.is_some_and(|view| view.replicas.contains(node));
            plan.replicas.iter().filter(move |node| !has(node))
        });
        let coming: BTreeSet<NodeId> = coming.copied().collect();
        self.nodes().filter(|(_, node)| coming.contains(&node.id())).map(|(at, _)| at).collect()
    }

    /// A host's clock or address is not what it was.
    pub(super) fn begin_change(&mut self, fault: Fault) -> Option<Option<Ongoing>> {
        match fault {
            Fault::ClockJump => {
                // Leases need clocks that go on with time.
                let first = if self.scenario.lease.is_zero() { 0 } else { self.clients().start };
                let all: Vec<usize> = (first..self.ghost()).collect();
                let at = self.nemesis.dice.pick(&all)?;
                let nanos = self.nemesis.dice.magnitude(MILLIS, 10 * SECONDS);
                self.hosts[at].clock.jump(nanos);
                if self.daemons().contains(&at) {
                    self.record.observed.borrow_mut().jumps.push((self.queue.now(), nanos));
                }
                self.schedule_turn(at);
                self.hit(fault);
                Some(None)
            }
            Fault::ClientMoves => {
                let clients: Vec<usize> = self.clients().collect();
                let at = self.nemesis.dice.pick(&clients)?;
                self.moves(at);
                // It stays there. What is sent to where it was is noted for some seconds.
                Some(Some(Ongoing::Moved(at, false)))
            }
            _ => {
                let at = self.victim()?;
                self.moves(at);
                Some(Some(Ongoing::Moved(at, true)))
            }
        }
    }

    fn moves(&mut self, at: usize) {
        let moves = self.nemesis.dice.u64() as usize;
        self.hosts[at].addr = moved(self.hosts[at].home, moves);
    }

    /// Tells a daemon to end, if the cluster can spare it.
    pub(crate) fn stop(&mut self, at: usize) -> bool {
        let local = self.hosts[at].clock.at(self.queue.now());
        if !self.may_end(at) {
            return false;
        }
        self.hosts[at].stood_at = None;
        let Process::Daemon(daemon) = &mut self.hosts[at].process else { return false };
        daemon.stopping = true;
        // It is lost from now on, for the count.
        self.dead.extend(Some(daemon.node.id()).filter(|node| !node.is_durable()));
        // It cannot be stopping already.
        let _ = daemon.node.handle_command(local, Command::Stop);
        self.schedule_turn(at);
        true
    }

    /// Whether the cluster may lose the process for good.
    pub(crate) fn may_lose(&self, at: usize) -> bool {
        let Some(daemon) = self.hosts[at].daemon().filter(|daemon| !daemon.stopping) else { return false };
        let id = daemon.node.id();
        if self.scenario.losses == Losses::Any {
            return true;
        }
        // What a node that is down will return with is not known.
        if self.daemons().any(|at| self.is_returning(at)) {
            return false;
        }
        let spare = |replicas: &[NodeId], count: usize| {
            let lost = replicas.iter().filter(|replica| self.is_lost(**replica)).count();
            lost < (count - 1) / 2
        };
        if self.record.canons.map().is_some() {
            return self.may_lose_member(id);
        }
        // Of every list that it may vote in, the smallest group must stay, whoever makes it up.
        daemon.granted.iter().all(|list| {
            let founders: Vec<NodeId> = list.founders.iter().map(|founder| founder.node).collect();
            let least = directory_replicas(list).len().min(list.degree as usize);
            spare(&founders, least)
        })
    }
}
