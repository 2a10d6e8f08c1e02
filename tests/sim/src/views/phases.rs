//! The phases of a run: random faults and reconfigurations, then healing and the liveness checks.

use std::time::Duration;

use haystack_core::group::Group;
use haystack_kit::Faults;
use haystack_wire::ids::NodeId;
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::view::{Change, ViewMessage};

use super::events::{Event, ViewSim};
use super::plan::{Fault, HOSTS_MAX, MS};
use crate::check::{Check, ensure};
use crate::harness::{GROUP, Harness, Message, id, index};

/// The time limit for the final reconfiguration after healing.
const PROGRESS_TIMEOUT: u64 = 20_000 * MS;
/// The time limit for dropping obsolete replicas after the final reconfiguration.
const CLEANUP_TIMEOUT: u64 = 45_000 * MS;
/// The interval at which a coordinator resends its proposal.
const RESEND_INTERVAL: u64 = 200 * MS;

impl ViewSim {
    /// Runs the fault phase and then the healing phase.
    pub(super) fn run_phases(&mut self) -> Check {
        for client in 0..self.clients.len() {
            self.queue.push(client as u64 * MS, Event::Client { client, op_id: 0 });
        }
        self.queue.push(500 * MS, Event::Fault);
        (0..self.coordinators.len())
            .for_each(|coordinator| self.queue.push(300 * MS, Event::Propose(coordinator)));
        self.queue.push(RESEND_INTERVAL, Event::Resend);
        self.queue.push(500 * MS, Event::Maps);
        self.run(self.plan.fault_phase, |_| false)?;
        self.heal()
    }

    fn heal(&mut self) -> Check {
        self.healed = true;
        self.net.heal();
        self.net.faults = Faults { delay: Duration::from_micros(500), fifo: true, ..Faults::NONE };
        let now = self.queue.now();
        for host in &mut self.hosts {
            host.paused = host.paused.min(now);
        }
        self.trace(|| "all is healed".to_owned());
        if self.has_lost_majority {
            return Ok(());
        }
        self.coordinators.truncate(1);
        let mut live = self.live();
        self.dice.shuffle(&mut live);
        live.truncate(self.dice.range(1, 5) as usize);
        let newest: Vec<usize> = self.newest().into_iter().map(index).collect();
        if self.dice.below(4) == 0 && newest.iter().all(|host| !self.hosts[*host].crashed) {
            // Sometimes keep the current replicas.
            live = newest;
        }
        let target: Vec<NodeId> = live.iter().copied().map(id).collect();
        self.coordinators[0].proposal = Some((self.new_plan(), target.clone()));
        self.trace(|| format!("final proposal: {live:?}"));
        let until = now + PROGRESS_TIMEOUT;
        let before: Vec<u64> = self.clients.iter().map(|client| client.writes).collect();
        let served =
            |sim: &Self| sim.clients.iter().zip(&before).all(|(client, before)| client.writes > *before);
        let done = self.run(until, |sim| sim.has_converged(&target) && served(sim))?;
        if self.has_lost_majority {
            return Ok(());
        }
        ensure!(self.newest() == target, Live, "the group was not moved to {live:?}");
        ensure!(done, Live, "the group moved to {live:?}, but does not serve");
        self.quiet = true;
        let alone = |sim: &Self| {
            sim.hosts.iter().all(|host| host.group.is_none() || target.contains(&host.me))
                && sim.has_converged(&target)
        };
        let took = self.queue.now() - now;
        self.coverage.add("views", "healed (ms, sum)", took / MS);
        let done = self.run(self.queue.now() + CLEANUP_TIMEOUT, alone)?;
        // Check `has_lost_majority` again, because a stop-sign that names crashed replicas may be decided even during
        // the cleanup.
        ensure!(done || self.has_lost_majority, Live, "obsolete replicas remain, or {live:?} diverge");
        Ok(())
    }

    fn newest(&self) -> Vec<NodeId> {
        self.views.newest().map(|start| start.replicas.clone()).unwrap_or_default()
    }

    /// Whether exactly these replicas vote in the newest view, agree on a leader and have applied its whole log.
    fn has_converged(&self, target: &[NodeId]) -> bool {
        if self.views.newest().is_none_or(|newest| newest.replicas != target) {
            return false;
        }
        let groups: Vec<&Group> =
            target.iter().filter_map(|node| self.hosts[index(*node)].group.as_ref()).collect();
        let Some(leader) = groups.iter().find(|group| group.leads()) else { return false };
        let newest = self.views.newest().map(|newest| newest.view);
        groups.len() == target.len()
            && groups.iter().all(|group| {
                Some(group.view()) == newest
                    && group.votes()
                    && group.broadcast().applied() == leader.broadcast().len()
                    && group.leader() == leader.leader()
            })
    }

    pub(super) fn live(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| !self.hosts[*host].crashed).collect()
    }

    fn new_plan(&mut self) -> PlanId {
        // Keep plan IDs above 2^7, so that an encoded stop-sign cannot also be decoded as a command.
        PlanId(1_000_255 + self.dice.below(1_000) * 128)
    }

    pub(super) fn propose(&mut self, coordinator: usize) {
        if self.healed {
            return;
        }
        let now = self.queue.now();
        let wait = self.dice.wait(self.plan.proposal_interval);
        self.queue.push(now + wait, Event::Propose(coordinator));
        let current = self.map.partitions[0].replicas.clone();
        let busy = self.coordinators[coordinator]
            .proposal
            .as_ref()
            .is_some_and(|(_, proposal)| *proposal != current);
        if busy && !self.dice.chance(self.plan.abandon) {
            return;
        }
        if busy && self.dice.coin() {
            // Abandon the proposal without replacing it.
            self.coordinators[coordinator].proposal = None;
            return;
        }
        let mut others: Vec<NodeId> = (0..self.hosts.len())
            .filter(|host| !self.hosts[*host].crashed || self.dice.below(20) == 0)
            .map(id)
            .collect();
        let mut next = current.clone();
        if self.dice.chance(self.plan.arbitrary) {
            self.dice.shuffle(&mut others);
            others.truncate(self.dice.range(1, 5) as usize);
            next = others;
        } else {
            others.retain(|node| !current.contains(node));
            self.dice.shuffle(&mut others);
            for _ in 0..self.dice.range(1, 2) {
                let at = self.dice.index(next.len().max(1));
                match self.dice.below(6) {
                    0 if next.len() > 1 => drop(next.remove(at)),
                    1 if next.len() < 6 => next.extend(others.pop()),
                    2 => self.dice.shuffle(&mut next),
                    _ => {
                        if let Some(other) = others.pop() {
                            next[at] = other;
                        }
                    }
                }
            }
        }
        if next != current && !next.is_empty() {
            self.trace(|| {
                format!("proposal: {:?}", next.iter().map(|node| index(*node)).collect::<Vec<_>>())
            });
            self.coordinators[coordinator].proposal = Some((self.new_plan(), next));
        }
    }

    /// Sends each pending proposal to all replicas in the partition map.
    pub(super) fn resend_proposals(&mut self) {
        self.queue.push(self.queue.now() + RESEND_INTERVAL, Event::Resend);
        let part = self.map.partitions[0].clone();
        for coordinator in 0..self.coordinators.len() {
            let Some((plan, replicas)) = self.coordinators[coordinator].proposal.clone() else { continue };
            if replicas == part.replicas {
                continue;
            }
            let change = Change { plan, group: GROUP, view: part.view, replicas, division: None };
            for node in &part.replicas {
                // A random sender exposes the proposal to the same network faults as other messages.
                let from = self.dice.index(self.hosts.len());
                self.send(
                    from,
                    *node,
                    Message::View(ViewMessage::Change { change: change.clone(), relayed: false }),
                );
            }
        }
    }

    pub(super) fn on_fault(&mut self) {
        if self.healed {
            return;
        }
        let now = self.queue.now();
        let wait = self.dice.wait(self.plan.faults);
        self.queue.push(now + wait, Event::Fault);
        let live = self.live();
        let wanted = if live.len() < 4 { 1 } else { self.dice.below(30) };
        if wanted == 1 && live.len() < HOSTS_MAX && self.hosts.len() < 60 {
            self.add_host();
        }
        let Some(fault) = self.dice.weighted(&self.plan.weights) else { return };
        let (Some(one), Some(other)) = (self.dice.pick(&live), self.dice.pick(&live)) else { return };
        let of = |sim: &Self, is: fn(&Group) -> bool| {
            live.iter().copied().find(|host| sim.hosts[*host].group.as_ref().is_some_and(is))
        };
        let fault = Fault::ALL[fault];
        self.trace(|| format!("{fault:?} {one} {other}"));
        match fault {
            Fault::CutOneWay => self.net.cut(one, other),
            Fault::CutBothWays => self.net.cut_both(one, other),
            Fault::Partition => {
                let (left, right): (Vec<_>, Vec<_>) = live.iter().copied().partition(|_| self.dice.coin());
                for a in left {
                    right.iter().for_each(|b| self.net.cut_both(a, *b));
                }
            }
            Fault::Isolate => self.isolate(one),
            Fault::Heal => self.net.heal(),
            Fault::Pause => self.pause(one),
            Fault::Crash => self.crash(one),
            Fault::CrashLeader => self.crash(of(self, Group::leads).unwrap_or(one)),
            Fault::CrashLearner => self.crash(of(self, |group| !group.votes()).unwrap_or(one)),
            Fault::Lead => {
                if let Some(leader) = of(self, Group::leads) {
                    let replicas = self.hosts[leader].group.as_ref().map(|group| group.replicas().to_vec());
                    if let Some(node) = self.dice.pick(&replicas.unwrap_or_default()) {
                        self.send(
                            leader,
                            id(leader),
                            Message::View(ViewMessage::Lead { group: GROUP, node }),
                        );
                    }
                }
            }
        }
    }

    pub(super) fn isolate(&mut self, one: usize) {
        for host in self.live() {
            self.net.cut_both(one, host);
        }
    }

    /// Crashes a host permanently, unless the group would lose a majority.
    pub(super) fn crash(&mut self, host: usize) {
        if self.hosts[host].crashed || !self.survives_without(host) {
            return;
        }
        self.trace(|| format!("{host} crashes"));
        self.coverage.add("views", "crashes", 1);
        self.count_broadcast(host);
        self.deaths[host] = Some(self.queue.now());
        self.hosts[host].crashed = true;
        self.hosts[host].group = None;
    }

    /// Whether every relevant view keeps a live majority without `host`: the newest view that a majority has entered,
    /// all later ones, and those named by a stop-sign in any log.
    fn survives_without(&self, host: usize) -> bool {
        let lives = |node: &NodeId| index(*node) != host && !self.hosts[index(*node)].crashed;
        let has_majority =
            |replicas: &[NodeId]| replicas.iter().filter(|node| lives(node)).count() * 2 > replicas.len();
        let Some(newest) = self.views.newest() else { return true };
        let mut view = newest.view;
        loop {
            let Some(start) = self.views.view(view) else { return true };
            if !has_majority(&start.replicas) {
                return false;
            }
            let inside = start.replicas.iter().filter(|node| {
                lives(node)
                    && self.hosts[index(**node)].group.as_ref().is_some_and(|group| group.view() >= view)
            });
            let settled = inside.count() * 2 > start.replicas.len();
            if settled || view.0 == 0 {
                break;
            }
            view.0 -= 1;
        }
        self.views.endings.keys().filter(|(ends, ..)| *ends >= view).all(|(.., next)| has_majority(next))
    }
}
