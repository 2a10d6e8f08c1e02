//! Faults that target leaders and elections.

use haystack_kit::{LinkFault, Ppm};

use super::views::hurry;
use super::{Effect, Injector, break_links, leaders_of, pairs};
use crate::scenario::faults::Fault;
use crate::scenario::{MICROS, MILLIS, SECONDS};
use crate::world::{Event, World};

/// The chance that an election triggers a fault, per unit of the fault's weight.
const AMBUSH: Ppm = 80_000;

impl Injector {
    /// May schedule faults for a daemon that has just become a leader or started its prepare phase.
    pub(crate) fn on_leader(&mut self, world: &mut World, at: usize) {
        if !self.begun_storm || self.calm {
            return;
        }
        let weight = world.scenario.weight(Fault::Ambush);
        if self.dice.chance(weight * AMBUSH) {
            let soon = world.now() + self.dice.magnitude(100 * MICROS, 300 * MILLIS);
            world.queue.push(soon, Event::Ambush { host: at as u16, fault: Fault::Ambush });
        }
        if self.carousel.is_some() {
            let soon = world.now() + self.dice.magnitude(100 * MICROS, 100 * MILLIS);
            world.queue.push(soon, Event::Ambush { host: at as u16, fault: Fault::Carousel });
        }
        let weight = world.scenario.weight(Fault::StallSource);
        if weight > 0 && self.dice.chance(weight * AMBUSH) {
            let soon = world.now() + self.dice.magnitude(100 * MICROS, 30 * MILLIS);
            world.queue.push(soon, Event::Ambush { host: at as u16, fault: Fault::StallSource });
        }
    }

    /// Starts a fault that a protocol step triggered on host `at`.
    pub(crate) fn ambush(&mut self, world: &mut World, at: usize, fault: Fault) {
        if self.calm {
            return;
        }
        match fault {
            Fault::Turnover => return self.disrupt(world, at),
            Fault::AimedCut => return self.cut_aimed(world, at),
            Fault::Meddle => return hurry(world, at),
            Fault::CrashClient | Fault::PauseClient | Fault::CutClient => {
                return self.interrupt(world, at, fault);
            }
            _ => {}
        }
        if fault == Fault::Carousel {
            if let Some((fault, _)) = self.carousel {
                self.ends(world, fault);
            }
            return;
        }
        if self.dice.coin() {
            let all = world.unused_host();
            world.net.reset_links(|host| host < all);
        }
        let lasts = self.dice.magnitude(50 * MILLIS, 2 * SECONDS);
        let others: Vec<usize> = world.daemons().filter(|host| *host != at).collect();
        let link_faults = if fault == Fault::StallSource {
            let silent = self.dice.pick(&others).unwrap_or(at);
            vec![(silent, at, LinkFault::Cut)]
        } else {
            others
                .iter()
                .flat_map(|host| [(at, *host, LinkFault::Cut), (*host, at, LinkFault::Cut)])
                .collect()
        };
        break_links(world, &link_faults);
        self.lasts(world, Effect::Links(link_faults), lasts, Some(fault));
    }

    /// Cuts a leader's link to one follower, and later its links to the other peers.
    pub(super) fn depose(&mut self, world: &mut World) {
        let leaders = leaders_of(world, |_| true);
        let Some(leader) = self.dice.pick(&leaders) else { return };
        let others: Vec<usize> = world.daemons().filter(|host| *host != leader).collect();
        let Some(behind) = self.dice.pick(&others) else { return };
        let first = vec![(leader, behind, LinkFault::Cut)];
        world.net.cut(leader, behind);
        let lags = self.dice.magnitude(20 * MILLIS, 2 * SECONDS);
        let fault = self.lasts(world, Effect::Links(first), lags, None);
        let spared = self.dice.coin();
        let cut = others.iter().filter(|host| !spared || **host != behind);
        let then =
            cut.flat_map(|host| [(leader, *host, LinkFault::Cut), (*host, leader, LinkFault::Cut)]).collect();
        let isolated = self.dice.magnitude(300 * MILLIS, 4 * SECONDS);
        self.follows.insert(fault, (Effect::Links(then), isolated, Fault::Depose));
    }

    /// Isolates a follower briefly so that it lags. Then isolates the leader, and lets the others reach only that
    /// follower.
    pub(super) fn constrain(&mut self, world: &mut World) {
        let leaders = leaders_of(world, |_| true);
        let Some(leader) = self.dice.pick(&leaders) else { return };
        let daemons = world.daemons();
        let others: Vec<usize> = daemons.clone().filter(|host| *host != leader).collect();
        let Some(hub) = self.dice.pick(&others) else { return };
        let cut = |keeps: &dyn Fn(usize, usize) -> bool| {
            let cut = pairs(daemons.len()).filter(|(from, to)| !keeps(*from, *to));
            cut.map(|(from, to)| (from, to, LinkFault::Cut)).collect::<Vec<_>>()
        };
        let first = cut(&|from, to| from != hub && to != hub);
        let then = cut(&|from, to| (from == hub || to == hub) && from != leader && to != leader);
        break_links(world, &first);
        let lags = self.dice.magnitude(10 * MILLIS, 400 * MILLIS);
        let fault = self.lasts(world, Effect::Links(first), lags, None);
        let lasts = self.dice.magnitude(300 * MILLIS, 4 * SECONDS);
        self.follows.insert(fault, (Effect::Links(then), lasts, Fault::Constrained));
    }

    /// Starts a [`Fault::Carousel`] of a few seconds, unless one is active.
    pub(super) fn begin_carousel(&mut self, world: &mut World, now: u64) {
        if self.carousel.is_some() {
            return;
        }
        let until = now + self.dice.range(2 * SECONDS, 6 * SECONDS);
        self.turn_carousel(world, until);
    }

    /// Cuts all links between initial members except within a random majority, until that majority elects a leader or a
    /// timeout passes.
    pub(super) fn turn_carousel(&mut self, world: &mut World, until: u64) {
        let mut row: Vec<usize> = world.founders().collect();
        self.dice.shuffle(&mut row);
        let linked = row.len() / 2 + 1;
        let cut: Vec<_> = pairs(row.len())
            .filter(|(a, b)| *a >= linked || *b >= linked)
            .map(|(a, b)| (row[a], row[b], LinkFault::Cut))
            .collect();
        break_links(world, &cut);
        let nanos = self.dice.range(300 * MILLIS, SECONDS);
        let fault = self.lasts(world, Effect::Links(cut), nanos, Some(Fault::Carousel));
        self.carousel = Some((fault, until));
    }

    /// Pauses a leader and delays the messages sent to it. By the time it resumes, another leader may have been
    /// elected, but the old leader still receives acknowledgements sent before that election.
    pub(super) fn make_zombie(&mut self, world: &mut World) {
        let leaders = leaders_of(world, |_| true);
        let Some(leader) = self.dice.pick(&leaders) else { return };
        let dice = &mut self.dice;
        let soon = dice.magnitude(MILLIS, 30 * MILLIS);
        let still = dice.range(300 * MILLIS, 1_500 * MILLIS);
        let late = still + dice.below(300 * MILLIS);
        let others = world.daemons().filter(|host| *host != leader);
        let news: Vec<_> = others.map(|host| (host, leader, LinkFault::Slow(late))).collect();
        break_links(world, &news);
        self.lasts(world, Effect::Links(news), soon + 2 * late, None);
        let before = self.lasts(world, Effect::Links(Vec::new()), soon, None);
        self.follows.insert(before, (Effect::Paused(vec![leader]), still, Fault::Zombie));
    }
}
