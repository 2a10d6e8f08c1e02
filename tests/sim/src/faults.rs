//! The nemesis: what is done to the system on purpose, and when it ends.

mod disks;
mod forgery;
mod hosts;
mod kinds;
mod leaders;
mod network;
mod views;

use std::collections::BTreeMap;

use haystack_core::faults::FaultRates;
use haystack_core::group::Group;
use haystack_kit::{Dice, LinkFault};
use haystack_wire::ids::GroupId;

use crate::cluster::{Cluster, Event};
use crate::history::Note;
use crate::host::Process;
use crate::scenario::{MILLIS, SECONDS};

pub(crate) use kinds::Fault;

/// What goes on until it ends.
#[derive(Clone, Debug)]
enum Ongoing {
    Links(Vec<(usize, usize, LinkFault)>),
    Paused(Vec<usize>),
    SlowCpu(usize),
    SlowDisk(usize),
    FullDisk(usize),
    SmallBuffer(usize),
    /// A host has another address, and whether it comes back.
    Moved(usize, bool),
}

/// A fault that goes on.
#[derive(Clone, Debug)]
struct Lasting {
    ongoing: Ongoing,
    /// What it counts for, unless it only prepares another.
    fault: Option<Fault>,
    /// What its victims had suffered of its kind before.
    before: u64,
}

/// What begins when a fault ends, for how long, and what it counts for.
type Follow = (Ongoing, u64, Fault);

/// Who decides on faults.
#[derive(Debug)]
pub(crate) struct Nemesis {
    dice: Dice,
    ongoing: BTreeMap<u32, Lasting>,
    /// What follows the end of a fault.
    follows: BTreeMap<u32, Follow>,
    begun: u32,
    /// Faults have begun.
    begun_storm: bool,
    /// The fault that holds all but one majority apart, and until when others follow it.
    carousel: Option<(u32, u64)>,
    /// No fault begins any more.
    pub(crate) calm: bool,
    /// Whose state directory is never lost: if all are, nothing is left that knows of the cluster.
    keeper: u64,
    /// Whether a state directory was lost.
    pub(crate) wiped: bool,
    /// How often each kind changed anything. One that goes on counts once, when it is over, and only if it met a datagram,
    /// a turn or a write. Of datagrams that nobody sent each counts that was read.
    pub(crate) hits: BTreeMap<Fault, u64>,
}

impl Nemesis {
    pub(crate) fn new(mut dice: Dice) -> Self {
        let hits = Fault::ALL.iter().map(|fault| (*fault, 0)).collect();
        let keeper = dice.u64();
        Self {
            dice,
            keeper,
            ongoing: BTreeMap::new(),
            follows: BTreeMap::new(),
            begun: 0,
            begun_storm: false,
            carousel: None,
            calm: false,
            wiped: false,
            hits,
        }
    }
}

/// The mark of the end of a process that ended by itself.
pub(crate) const fn stopped(host: usize) -> u32 {
    u32::MAX - host as u32
}

impl Cluster {
    /// Faults begin.
    pub(crate) fn begin_storm(&mut self) {
        self.nemesis.begun_storm = true;
        self.net.faults = self.scenario.network;
        self.set_buggify();
        let now = self.queue.now();
        let first = self.nemesis.dice.wait(self.scenario.strikes);
        self.queue.push(now + first, Event::Strike);
        if self.scenario.rolling.is_some() {
            self.queue.push(now + first, Event::Roll { host: 0 });
        }
        for (host, joiner) in (self.scenario.shape.founders..).zip(&self.scenario.shape.joiners) {
            self.queue.push(now + joiner.starts, Event::Start { host: host as u16, life: 1 });
        }
    }

    /// How daemons mistreat their groups' messages now: at founding only if that is in the storm too.
    pub(crate) fn buggify(&self) -> FaultRates {
        let storms = self.nemesis.begun_storm && !self.nemesis.calm;
        if storms { self.scenario.buggify } else { FaultRates::default() }
    }

    fn set_buggify(&mut self) {
        let rates = self.buggify();
        for host in &mut self.hosts {
            if let Process::Daemon(daemon) = &mut host.process {
                daemon.node.set_fault_rates(rates);
            }
        }
    }

    /// The next fault begins.
    pub(crate) fn strike(&mut self) {
        if self.nemesis.calm {
            return;
        }
        let now = self.queue.now();
        let next = self.nemesis.dice.wait(self.scenario.strikes);
        self.queue.push(now + next, Event::Strike);
        let Some(kind) = self.nemesis.dice.weighted(&self.scenario.faults) else { return };
        let fault = Fault::ALL[kind];
        let lasts = self.nemesis.dice.magnitude(10 * MILLIS, self.scenario.lasts);
        match fault {
            Fault::Depose => return self.depose(now),
            Fault::Constrained => return self.constrain(now),
            Fault::Zombie => return self.outlive(now),
            Fault::Carousel => return self.begin_carousel(now),
            _ => {}
        }
        let Some(ongoing) = self.begin(fault) else { return };
        self.trace.mix(now ^ ((kind as u64) << 48));
        let mut end = now;
        if let Some(ongoing) = ongoing {
            end += lasts;
            self.lasts(ongoing, lasts, Some(fault));
        }
        self.record.history.notes.push(Note { what: fault.name().to_owned(), start: now, end });
    }

    /// A fault has begun that ends after `nanos`, and counts for `fault` if it changes anything; its number.
    fn lasts(&mut self, ongoing: Ongoing, nanos: u64, fault: Option<Fault>) -> u32 {
        self.nemesis.begun += 1;
        let before = self.suffered(&ongoing);
        self.nemesis.ongoing.insert(self.nemesis.begun, Lasting { ongoing, fault, before });
        self.queue.push(self.queue.now() + nanos, Event::Ends { fault: self.nemesis.begun });
        self.nemesis.begun
    }

    /// A fault has changed something.
    pub(crate) fn hit(&mut self, fault: Fault) {
        *self.nemesis.hits.entry(fault).or_default() += 1;
    }

    /// How often the victims of a fault have suffered from what it does, since the beginning.
    fn suffered(&self, ongoing: &Ongoing) -> u64 {
        match ongoing {
            Ongoing::Links(troubles) => {
                troubles.iter().map(|(from, to, trouble)| self.net.affected(*from, *to, *trouble)).sum()
            }
            Ongoing::Paused(hosts) => hosts.iter().map(|at| self.hosts[*at].suffered.stalls).sum(),
            Ongoing::SlowCpu(at) => self.hosts[*at].suffered.slow_turns,
            Ongoing::SlowDisk(at) => self.hosts[*at].suffered.slow_writes,
            Ongoing::FullDisk(_) => 0,
            Ongoing::SmallBuffer(at) => self.hosts[*at].suffered.overflows,
            Ongoing::Moved(at, _) => self.hosts[*at].suffered.missed,
        }
    }

    /// Counts a fault that is over, if it changed anything.
    fn settle(&mut self, lasting: &Lasting) {
        if let Some(fault) = lasting.fault.filter(|_| self.suffered(&lasting.ongoing) > lasting.before) {
            self.hit(fault);
        }
    }

    /// The run is over, and with it whatever went on.
    pub(crate) fn settle_all(&mut self) {
        let ongoing = std::mem::take(&mut self.nemesis.ongoing);
        ongoing.values().for_each(|lasting| self.settle(lasting));
    }

    /// Begins a fault: nothing if it cannot be had now, `Some(None)` if it is over at once.
    fn begin(&mut self, fault: Fault) -> Option<Option<Ongoing>> {
        match fault {
            Fault::Pause | Fault::PauseAll | Fault::SlowCpu | Fault::PauseClient => self.begin_stall(fault),
            Fault::Crash
            | Fault::CrashLeader
            | Fault::CrashCoordinator
            | Fault::CrashNewcomer
            | Fault::CrashAndWipe
            | Fault::Stop
            | Fault::CrashClient => self.begin_end(fault),
            Fault::ClockJump | Fault::ClientMoves | Fault::DaemonMoves => self.begin_change(fault),
            Fault::PowerCut
            | Fault::Blackout
            | Fault::AimedCut
            | Fault::FailedSync
            | Fault::FullDisk
            | Fault::Rot => self.begin_disk_fault(fault),
            Fault::SlowDisk => {
                let at = self.victim()?;
                self.hosts[at].disk_slowness = self.nemesis.dice.magnitude(10, 1_000);
                Some(Some(Ongoing::SlowDisk(at)))
            }
            Fault::SmallBuffer => {
                let at = self.victim()?;
                self.hosts[at].buffer = self.nemesis.dice.magnitude(1 << 10, 16 << 10);
                Some(Some(Ongoing::SmallBuffer(at)))
            }
            Fault::Replay => {
                self.replay();
                Some(None)
            }
            Fault::Forge => {
                self.forge();
                Some(None)
            }
            Fault::Spoof => {
                self.spoof();
                Some(None)
            }
            _ => {
                let troubles = self.troubles(fault)?;
                for (from, to, trouble) in &troubles {
                    self.net.inject(*from, *to, *trouble);
                }
                Some(Some(Ongoing::Links(troubles)))
            }
        }
    }

    /// A daemon to strike: often a leader.
    fn victim(&mut self) -> Option<usize> {
        if self.nemesis.dice.chance(self.scenario.at_leader) {
            let leaders = self.leaders();
            if let Some(leader) = self.nemesis.dice.pick(&leaders) {
                return Some(leader);
            }
        }
        let alive: Vec<usize> = self.daemons().filter(|at| self.hosts[*at].daemon().is_some()).collect();
        self.nemesis.dice.pick(&alive)
    }

    /// Daemons that lead a group, as they see it.
    fn leaders(&self) -> Vec<usize> {
        self.leaders_of(|_| true)
    }

    /// Daemons that lead one of these groups, as they see it.
    fn leaders_of(&self, wanted: impl Fn(GroupId) -> bool) -> Vec<usize> {
        let leads = |group: &Group| wanted(group.id()) && group.leads();
        self.nodes().filter(|(_, node)| node.groups().any(leads)).map(|(at, _)| at).collect()
    }

    /// A fault ends.
    pub(crate) fn ends(&mut self, fault: u32) {
        let host = (u32::MAX - fault) as usize;
        if self.daemons().contains(&host) {
            if self.hosts[host].daemon().is_some_and(|daemon| daemon.stopped) {
                self.kill(host);
                if self.retired.contains(&host) {
                    return;
                }
                // Once all is calm nobody waits for it.
                let most = if self.nemesis.calm { 20 * MILLIS } else { 5 * SECONDS };
                let returns = self.queue.now() + self.nemesis.dice.magnitude(20 * MILLIS, most);
                self.start_at(host, returns);
            }
            return;
        }
        if let Some((follows, lasts, counts_for)) = self.nemesis.follows.remove(&fault)
            && !self.nemesis.calm
        {
            match &follows {
                Ongoing::Links(troubles) => {
                    for (from, to, trouble) in troubles {
                        self.net.inject(*from, *to, *trouble);
                    }
                }
                Ongoing::Paused(hosts) => hosts.iter().for_each(|at| self.hosts[*at].pauses += 1),
                _ => {}
            }
            self.lasts(follows, lasts, Some(counts_for));
        }
        if let Some((turn, until)) = self.nemesis.carousel
            && turn == fault
        {
            self.nemesis.carousel = None;
            if self.queue.now() < until && !self.nemesis.calm {
                self.turn_carousel(until);
            }
        }
        let Some(lasting) = self.nemesis.ongoing.remove(&fault) else { return };
        self.settle(&lasting);
        match lasting.ongoing {
            Ongoing::Links(troubles) => {
                for (from, to, trouble) in troubles {
                    self.net.revert(from, to, trouble);
                }
            }
            Ongoing::Paused(hosts) => {
                for at in hosts {
                    self.hosts[at].pauses = self.hosts[at].pauses.saturating_sub(1);
                    self.schedule_turn(at);
                }
            }
            Ongoing::SlowCpu(at) => self.hosts[at].slowness = 1,
            Ongoing::SlowDisk(at) => self.hosts[at].disk_slowness = 1,
            Ongoing::FullDisk(at) => self.disks[at].files.capacity = u64::MAX / 2,
            Ongoing::SmallBuffer(at) => self.hosts[at].buffer = self.scenario.buffer,
            Ongoing::Moved(at, true) => self.hosts[at].addr = self.hosts[at].home,
            Ongoing::Moved(_, false) => {}
        }
    }

    /// Ends all faults among the hosts that `healed` names; no new ones begin anywhere.
    pub(crate) fn heal(&mut self, healed: impl Fn(usize) -> bool) {
        self.nemesis.calm = true;
        for at in self.administrators() {
            if let Process::Admin(admin) = &mut self.hosts[at].process {
                admin.active = false;
            }
        }
        self.net.faults = self.scenario.network.healthy();
        self.net.reset_links(&healed);
        // Like the network faults it ends everywhere: a leader beyond the core may adopt a long log for ever over links that
        // lose what they took, which no election could know of.
        self.set_buggify();
        for at in (0..self.ghost()).filter(|at| healed(*at)) {
            let host = &mut self.hosts[at];
            (host.pauses, host.slowness, host.disk_slowness) = (0, 1, 1);
            host.free_at = host.free_at.min(self.queue.now());
            host.turn_scheduled = false;
            host.buffer = 4 << 20;
            host.addr = host.home;
            host.disk_free_at = self.queue.now();
            if let Process::Daemon(daemon) = &mut host.process {
                // What waits for a slow disk is written now.
                for job in daemon.jobs.iter().flatten() {
                    let event = Event::Written { host: at as u16, life: host.life, lane: job.lane() };
                    self.queue.push(self.queue.now() + MILLIS, event);
                }
                if let Some((lsn, _)) = daemon.writing.back() {
                    let event = Event::Persisted { host: at as u16, life: host.life, lsn: lsn.0 };
                    self.queue.push(self.queue.now() + MILLIS, event);
                }
            }
            self.schedule_turn(at);
        }
    }
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).flat_map(move |a| (0..count).map(move |b| (a, b))).filter(|(a, b)| a != b)
}
