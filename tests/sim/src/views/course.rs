//! What goes wrong and what is wanted, until everything is healed.

use std::time::Duration;

use haystack_core::group::Group;
use haystack_kit::Faults;
use haystack_wire::ids::NodeId;
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::view::{Change, ViewMessage};

use super::harness::{Event, GROUP, ViewSim, id, index};
use super::host::What;
use super::plan::{HOSTS_MOST, MS};
use crate::check::{Check, ensure};

/// How soon the last wish must have come true after everything was healed.
const PROGRESS: u64 = 20_000 * MS;
/// How long others may keep a replica after that.
const FORGET: u64 = 45_000 * MS;
/// How often a coordinator asks.
const ASKS: u64 = 200 * MS;

/// What goes wrong.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    CutOneWay,
    CutBothWays,
    Divide,
    Isolate,
    Mend,
    Pause,
    Crash,
    CrashLeader,
    CrashLearner,
    Lead,
}

impl Fault {
    pub(super) const ALL: [Self; 10] = [
        Self::CutOneWay,
        Self::CutBothWays,
        Self::Divide,
        Self::Isolate,
        Self::Mend,
        Self::Pause,
        Self::Crash,
        Self::CrashLeader,
        Self::CrashLearner,
        Self::Lead,
    ];
}

/// Who wants the group changed.
#[derive(Debug, Default)]
pub(super) struct Coordinator {
    wish: Option<(PlanId, Vec<NodeId>)>,
}

impl ViewSim {
    /// Trouble, then peace.
    pub(super) fn course(&mut self) -> Check {
        for client in 0..self.clients.len() {
            self.queue.push(client as u64 * MS, Event::Client { client, mark: 0 });
        }
        self.queue.push(500 * MS, Event::Fault);
        (0..self.coordinators.len())
            .for_each(|coordinator| self.queue.push(300 * MS, Event::Wish(coordinator)));
        self.queue.push(ASKS, Event::Ask);
        self.queue.push(500 * MS, Event::Maps);
        self.run(self.plan.trouble, |_| false)?;
        self.peace()
    }

    fn peace(&mut self) -> Check {
        self.healed = true;
        self.net.heal();
        self.net.faults = Faults { delay: Duration::from_micros(500), fifo: true, ..Faults::NONE };
        let now = self.queue.now();
        for host in &mut self.hosts {
            host.paused = host.paused.min(now);
        }
        self.say(|| "all is healed".to_owned());
        if self.doomed {
            return Ok(());
        }
        self.coordinators.truncate(1);
        let mut live = self.live();
        self.dice.shuffle(&mut live);
        live.truncate(self.dice.range(1, 5) as usize);
        let newest: Vec<usize> = self.newest().into_iter().map(index).collect();
        if self.dice.below(4) == 0 && newest.iter().all(|host| !self.hosts[*host].crashed) {
            // All is well as it is.
            live = newest;
        }
        let target: Vec<NodeId> = live.iter().copied().map(id).collect();
        self.coordinators[0].wish = Some((self.new_plan(), target.clone()));
        self.say(|| format!("{live:?} are wanted at last"));
        let until = now + PROGRESS;
        let before: Vec<u64> = self.clients.iter().map(|client| client.writes).collect();
        let served =
            |sim: &Self| sim.clients.iter().zip(&before).all(|(client, before)| client.writes > *before);
        let done = self.run(until, |sim| sim.is_whole(&target) && served(sim))?;
        if self.doomed {
            return Ok(());
        }
        ensure!(self.newest() == target, Live, "{live:?} do not get the group");
        ensure!(done, Live, "{live:?} have the group, and do not serve it");
        self.quiet = true;
        let alone = |sim: &Self| {
            sim.hosts.iter().all(|host| host.group.is_none() || target.contains(&host.me))
                && sim.is_whole(&target)
        };
        let took = self.queue.now() - now;
        self.coverage.add("views", "healed (ms, sum)", took / MS);
        let done = self.run(self.queue.now() + FORGET, alone)?;
        // A view may end only now for processes that died before all was healed.
        ensure!(done || self.doomed, Live, "others than {live:?} keep replicas, or these fall apart");
        Ok(())
    }

    fn newest(&self) -> Vec<NodeId> {
        self.tally.newest().map(|start| start.replicas.clone()).unwrap_or_default()
    }

    /// Whether these replicas, and they alone, are the group, and all are equal.
    fn is_whole(&self, target: &[NodeId]) -> bool {
        if self.tally.newest().is_none_or(|newest| newest.replicas != target) {
            return false;
        }
        let groups: Vec<&Group> =
            target.iter().filter_map(|node| self.hosts[index(*node)].group.as_ref()).collect();
        let Some(leader) = groups.iter().find(|group| group.leads()) else { return false };
        let newest = self.tally.newest().map(|newest| newest.view);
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
        // Above 2^7, so that no stop-sign reads like a command.
        PlanId(1_000_255 + self.dice.below(1_000) * 128)
    }

    pub(super) fn on_wish(&mut self, coordinator: usize) {
        if self.healed {
            return;
        }
        let now = self.queue.now();
        let wait = self.dice.wait(self.plan.wishes);
        self.queue.push(now + wait, Event::Wish(coordinator));
        let current = self.map.partitions[0].replicas.clone();
        let busy = self.coordinators[coordinator].wish.as_ref().is_some_and(|(_, wish)| *wish != current);
        if busy && !self.dice.chance(self.plan.gives_up) {
            return;
        }
        if busy && self.dice.coin() {
            // Nothing is wanted for a while.
            self.coordinators[coordinator].wish = None;
            return;
        }
        let mut others: Vec<NodeId> = (0..self.hosts.len())
            .filter(|host| !self.hosts[*host].crashed || self.dice.below(20) == 0)
            .map(id)
            .collect();
        let mut next = current.clone();
        if self.dice.chance(self.plan.anybody) {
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
            self.say(|| format!("{:?} are wanted", next.iter().map(|node| index(*node)).collect::<Vec<_>>()));
            self.coordinators[coordinator].wish = Some((self.new_plan(), next));
        }
    }

    /// Coordinators ask all replicas that they know of.
    pub(super) fn on_ask(&mut self) -> Check {
        self.queue.push(self.queue.now() + ASKS, Event::Ask);
        let part = self.map.partitions[0].clone();
        for coordinator in 0..self.coordinators.len() {
            let Some((plan, replicas)) = self.coordinators[coordinator].wish.clone() else { continue };
            if replicas == part.replicas {
                continue;
            }
            let change = Change { plan, group: GROUP, view: part.view, replicas, division: None };
            for node in &part.replicas {
                // From nobody in particular: it comes through as other messages do.
                let from = self.dice.index(self.hosts.len());
                self.post(
                    from,
                    *node,
                    What::View(ViewMessage::Change { change: change.clone(), relayed: false }),
                );
            }
        }
        Ok(())
    }

    pub(super) fn on_fault(&mut self) -> Check {
        if self.healed {
            return Ok(());
        }
        let now = self.queue.now();
        let wait = self.dice.wait(self.plan.faults);
        self.queue.push(now + wait, Event::Fault);
        let live = self.live();
        let wanted = if live.len() < 4 { 1 } else { self.dice.below(30) };
        if wanted == 1 && live.len() < HOSTS_MOST && self.hosts.len() < 60 {
            self.add_host();
        }
        let Some(fault) = self.dice.weighted(&self.plan.weights) else { return Ok(()) };
        let (Some(one), Some(other)) = (self.dice.pick(&live), self.dice.pick(&live)) else { return Ok(()) };
        let of = |sim: &Self, is: fn(&Group) -> bool| {
            live.iter().copied().find(|host| sim.hosts[*host].group.as_ref().is_some_and(is))
        };
        let fault = Fault::ALL[fault];
        self.say(|| format!("{fault:?} {one} {other}"));
        match fault {
            Fault::CutOneWay => self.net.cut(one, other),
            Fault::CutBothWays => self.net.cut_both(one, other),
            Fault::Divide => {
                let (left, right): (Vec<_>, Vec<_>) = live.iter().copied().partition(|_| self.dice.coin());
                for a in left {
                    right.iter().for_each(|b| self.net.cut_both(a, *b));
                }
            }
            Fault::Isolate => self.isolate(one),
            Fault::Mend => self.net.heal(),
            Fault::Pause => self.pause(one),
            Fault::Crash => self.crash(one),
            Fault::CrashLeader => self.crash(of(self, Group::leads).unwrap_or(one)),
            Fault::CrashLearner => self.crash(of(self, |group| !group.votes()).unwrap_or(one)),
            Fault::Lead => {
                if let Some(leader) = of(self, Group::leads) {
                    let replicas = self.hosts[leader].group.as_ref().map(|group| group.replicas().to_vec());
                    if let Some(node) = self.dice.pick(&replicas.unwrap_or_default()) {
                        self.post(leader, id(leader), What::View(ViewMessage::Lead { group: GROUP, node }));
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn isolate(&mut self, one: usize) {
        for host in self.live() {
            self.net.cut_both(one, host);
        }
    }

    /// Ends a process for ever, if the group is to survive that.
    pub(super) fn crash(&mut self, host: usize) {
        if self.hosts[host].crashed || !self.survives_without(host) {
            return;
        }
        self.say(|| format!("{host} crashes"));
        self.coverage.add("views", "crashes", 1);
        self.count_broadcast(host);
        self.deaths[host] = Some(self.queue.now());
        self.hosts[host].crashed = true;
        self.hosts[host].group = None;
    }

    /// The promise holds while a majority lives of every view that matters: of the newest in which a majority takes part,
    /// of those that began since, and of the one that may follow by a stop-sign in somebody's log.
    fn survives_without(&self, host: usize) -> bool {
        let lives = |node: &NodeId| index(*node) != host && !self.hosts[index(*node)].crashed;
        let most =
            |replicas: &[NodeId]| replicas.iter().filter(|node| lives(node)).count() * 2 > replicas.len();
        let Some(newest) = self.tally.newest() else { return true };
        let mut view = newest.view;
        loop {
            let Some(start) = self.tally.view(view) else { return true };
            if !most(&start.replicas) {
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
        self.tally.endings.keys().filter(|(ends, ..)| *ends >= view).all(|(.., next)| most(next))
    }
}
