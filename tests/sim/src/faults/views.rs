//! Faults that follow changes of views: they begin when a plan is opened, when a log ends in a stop-sign, when a view
//! has begun.

use haystack_kit::{LinkFault, Ppm};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::plan::Plan;

use super::{Fault, Ongoing};
use crate::check::replica::Glance;
use crate::cluster::{Cluster, Event};
use crate::host::Process;
use crate::scenario::{MICROS, MILLIS, SECONDS};

/// Share of moments that are used, in millionths per weight.
const TURNOVER: Ppm = 50_000;

impl Cluster {
    /// A process has just ended a view, or is the first in one.
    pub(crate) fn on_turn_of_views(&mut self, at: usize, glance: Glance) {
        let Some(group) = glance.ends.or(glance.begins) else { return };
        self.begun = glance.begins;
        self.coverage.add("views", if glance.ends.is_some() { "ended" } else { "begun" }, 1);
        self.meddle();
        self.aim_cut(at, 4 * self.scenario.disk.1);
        if self.seizes_moment(Fault::Turnover) {
            let soon = self.nemesis.dice.magnitude(MICROS, 200 * MILLIS);
            self.strike_group(group, Some(at), soon);
        }
    }

    /// A group is to be changed.
    pub(crate) fn on_plan(&mut self, plan: &Plan) {
        self.meddle();
        if !self.seizes_moment(Fault::Turnover) {
            return;
        }
        let soon = self.nemesis.dice.magnitude(MILLIS, 2 * SECONDS);
        let newcomers: Vec<usize> = self.hosts_of(&plan.replicas).collect();
        let newcomer = self.nemesis.dice.pick(&newcomers);
        self.strike_group(plan.group, newcomer, soon);
    }

    /// An administrator gives an order soon, whatever is under way.
    fn meddle(&mut self) {
        let administrators: Vec<usize> = self.administrators().collect();
        if !administrators.is_empty()
            && self.seizes_moment(Fault::Meddle)
            && let Some(host) = self.nemesis.dice.pick(&administrators)
        {
            let soon = self.queue.now() + self.nemesis.dice.magnitude(MICROS, 500 * MILLIS);
            self.queue.push(soon, Event::Ambush { host: host as u16, fault: Fault::Meddle });
        }
    }

    pub(super) fn seizes_moment(&mut self, fault: Fault) -> bool {
        let weight = self.weight(fault);
        let storms = self.nemesis.begun_storm && !self.nemesis.calm;
        storms && weight > 0 && self.nemesis.dice.chance(weight * TURNOVER)
    }

    fn hosts_of<'a>(&'a self, nodes: &'a [NodeId]) -> impl Iterator<Item = usize> + 'a {
        self.nodes().filter(|(_, node)| nodes.contains(&node.id())).map(|(at, _)| at)
    }

    /// Something happens soon to one of those on whom a change depends: who just did a step of it, who leads the group,
    /// who coordinates, or anybody else of it.
    fn strike_group(&mut self, group: GroupId, first: Option<usize>, soon: u64) {
        let leads = |group: GroupId| {
            move |(at, node): (usize, &haystack_core::node::Node)| {
                node.groups().any(|own| own.id() == group && own.leads()).then_some(at)
            }
        };
        let leader = self.nodes().find_map(leads(group));
        let coordinator = self.nodes().find_map(leads(GroupId::DIRECTORY));
        let holders = self.nodes().filter(|(_, node)| node.groups().any(|own| own.id() == group));
        let holders: Vec<usize> = holders.map(|(at, _)| at).collect();
        let anybody = self.nemesis.dice.pick(&holders);
        let all: Vec<usize> = [first, leader, coordinator, anybody].into_iter().flatten().collect();
        if let Some(host) = self.nemesis.dice.pick(&all) {
            let when = self.queue.now() + soon;
            self.queue.push(when, Event::Ambush { host: host as u16, fault: Fault::Turnover });
        }
    }

    /// An administrator does not wait any longer.
    pub(super) fn hurry(&mut self, at: usize) {
        if let Process::Admin(admin) = &mut self.hosts[at].process {
            admin.hurry(self.queue.now());
        }
        self.schedule_turn(at);
    }

    /// It is killed, stands still, or hears and is heard by nobody, or only by some.
    pub(super) fn overturn(&mut self, at: usize) {
        let lasts = self.nemesis.dice.magnitude(20 * MILLIS, 6 * SECONDS);
        let others: Vec<usize> = self.daemons().filter(|host| *host != at).collect();
        let what = self.nemesis.dice.below(6);
        let ongoing = match what {
            0 | 1 => {
                let returns = self.queue.now() + self.nemesis.dice.magnitude(20 * MILLIS, 8 * SECONDS);
                if !self.may_end(at) {
                    return;
                }
                self.kill(at);
                self.start_at(at, returns);
                return self.hit(Fault::Turnover);
            }
            2 => {
                self.hosts[at].pauses += 1;
                Ongoing::Paused(vec![at])
            }
            _ => {
                let spared = if what == 3 { self.nemesis.dice.pick(&others) } else { None };
                let cut = others.into_iter().filter(|host| Some(*host) != spared);
                let troubles: Vec<_> = cut
                    .flat_map(|host| [(at, host, LinkFault::Cut), (host, at, LinkFault::Cut)])
                    .filter(|(from, ..)| what != 4 || *from == at)
                    .collect();
                for (from, to, trouble) in &troubles {
                    self.net.inject(*from, *to, *trouble);
                }
                Ongoing::Links(troubles)
            }
        };
        self.lasts(ongoing, lasts, Some(Fault::Turnover));
    }
}
