//! Faults triggered by the steps of a reconfiguration: a new plan, an accepted stop-sign, or the start of a view.

use haystack_kit::{LinkFault, Ppm};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::plan::Plan;

use super::{Effect, Injector, break_links, leaders_of};
use crate::check::replica::ReplicaChanges;
use crate::quorum::may_end;
use crate::scenario::faults::Fault;
use crate::scenario::{MICROS, MILLIS, SECONDS};
use crate::world::host::Process;
use crate::world::{Event, World};

/// The chance that a reconfiguration step triggers a fault, per unit of the fault's weight.
const TURNOVER: Ppm = 50_000;

impl Injector {
    /// May schedule faults if a daemon has just accepted a stop-sign or started a view.
    pub(crate) fn on_view_change(&mut self, world: &mut World, at: usize, changes: ReplicaChanges) {
        let Some(group) = changes.ends.or(changes.begins) else { return };
        world.coverage.add("views", if changes.ends.is_some() { "ended" } else { "begun" }, 1);
        self.meddle(world);
        if changes.ends.is_some() {
            self.delay_publication(world, group);
        }
        self.aim_cut(world, at, 4 * world.scenario.disk.1);
        if self.triggers(world, Fault::Turnover) {
            let soon = self.dice.magnitude(MICROS, 200 * MILLIS);
            self.strike_group(world, group, Some(at), soon);
        }
    }

    /// May schedule faults for a reconfiguration that the directory has just planned.
    pub(crate) fn on_plan(&mut self, world: &mut World, plan: &Plan) {
        self.meddle(world);
        self.delay(world, world.leader_of(plan.group));
        if !self.triggers(world, Fault::Turnover) {
            return;
        }
        let soon = self.dice.magnitude(MILLIS, 2 * SECONDS);
        let learners: Vec<usize> = hosts_of(world, &plan.replicas).collect();
        let learner = self.dice.pick(&learners);
        self.strike_group(world, plan.group, learner, soon);
    }

    /// May schedule an admin request that overlaps the current reconfiguration.
    fn meddle(&mut self, world: &mut World) {
        let administrators: Vec<usize> = world.administrators().collect();
        if !administrators.is_empty()
            && self.triggers(world, Fault::Meddle)
            && let Some(host) = self.dice.pick(&administrators)
        {
            let soon = world.now() + self.dice.magnitude(MICROS, 500 * MILLIS);
            world.queue.push(soon, Event::Ambush { host: host as u16, fault: Fault::Meddle });
        }
    }

    pub(super) fn triggers(&mut self, world: &mut World, fault: Fault) -> bool {
        let weight = world.scenario.weight(fault);
        let storms = self.begun_storm && !self.calm;
        storms && weight > 0 && self.dice.chance(weight * TURNOVER)
    }

    /// Schedules a fault for one of: the host `first`, the group's leader, the coordinator, or a random replica.
    fn strike_group(&mut self, world: &mut World, group: GroupId, first: Option<usize>, soon: u64) {
        let [leader, coordinator] =
            [group, GroupId::DIRECTORY].map(|id| leaders_of(world, |led| led == id).first().copied());
        let holders = world.nodes().filter(|(_, node)| node.groups().any(|own| own.id() == group));
        let holders: Vec<usize> = holders.map(|(at, _)| at).collect();
        let anybody = self.dice.pick(&holders);
        let all: Vec<usize> = [first, leader, coordinator, anybody].into_iter().flatten().collect();
        if let Some(host) = self.dice.pick(&all) {
            let when = world.now() + soon;
            world.queue.push(when, Event::Ambush { host: host as u16, fault: Fault::Turnover });
        }
    }

    /// Crashes or pauses a daemon, or cuts some or all of its links to peers.
    pub(super) fn disrupt(&mut self, world: &mut World, at: usize) {
        let lasts = self.dice.magnitude(20 * MILLIS, 6 * SECONDS);
        let others: Vec<usize> = world.daemons().filter(|host| *host != at).collect();
        let what = self.dice.below(6);
        let ongoing = match what {
            0 | 1 => {
                let returns = world.now() + self.dice.magnitude(20 * MILLIS, 8 * SECONDS);
                if !may_end(world, at) {
                    return;
                }
                world.kill(at);
                world.start_at(at, returns);
                return world.count_fault(Fault::Turnover);
            }
            2 => {
                world.hosts[at].pauses += 1;
                Effect::Paused(vec![at])
            }
            _ => {
                let spared = if what == 3 { self.dice.pick(&others) } else { None };
                let cut = others.into_iter().filter(|host| Some(*host) != spared);
                let link_faults: Vec<_> = cut
                    .flat_map(|host| [(at, host, LinkFault::Cut), (host, at, LinkFault::Cut)])
                    .filter(|(from, ..)| what != 4 || *from == at)
                    .collect();
                break_links(world, &link_faults);
                Effect::Links(link_faults)
            }
        };
        self.lasts(world, ongoing, lasts, Some(Fault::Turnover));
    }
}

fn hosts_of<'a>(world: &'a World, nodes: &'a [NodeId]) -> impl Iterator<Item = usize> + 'a {
    world.nodes().filter(|(_, node)| nodes.contains(&node.id())).map(|(at, _)| at)
}

/// Makes an administrator send its next request now.
pub(super) fn hurry(world: &mut World, at: usize) {
    if let Process::Admin(admin) = &mut world.hosts[at].process {
        admin.hurry(world.queue.now());
    }
    world.schedule_turn(at);
}
