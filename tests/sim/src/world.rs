//! The simulated world: hosts with their processes and disks, the network between them, and virtual time.

pub(crate) mod counters;
pub(crate) mod daemon;
pub(crate) mod describe;
pub(crate) mod executors;
pub(crate) mod host;
mod network;
pub(crate) mod packets;
mod roster;
pub(crate) mod setup;
mod state_dir;

use std::collections::BTreeMap;

use haystack_core::group::Group;
use haystack_core::mutation::Mutations;
use haystack_core::node::Node;
use haystack_core::storage::Lane;
use haystack_core::store::Store;
use haystack_kit::{Dice, Network, Queue};
use haystack_wire::ids::{GroupId, NodeId};
use slog::Logger;

use crate::actor::Record;
use crate::check::{Check, ensure};
use crate::clock::Clock;
use crate::coverage::Coverage;
use crate::disk::Files;
use crate::scenario::faults::{Fault, Shortage};
use crate::scenario::{MILLIS, SECONDS, Scenario};
use counters::count_process;
use daemon::Daemon;
use host::{Host, Process, address};
use packets::Packets;
use roster::Roster;
use setup::Setup;
use state_dir::StateDir;

/// The maximum number of datagrams that a process reads in one loop iteration, and also the maximum that it sends.
/// Matches the daemon's limit.
pub(crate) const TURN_DATAGRAMS: u64 = 512;

/// A process that runs this many loop iterations in a row without sleeping, receiving or sending is reported as being
/// in a busy loop.
const IDLE_TURNS_MAX: u32 = 50;

/// An entry of the event queue. `boot` identifies the process on the host (see [`Host::boot`]).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// A datagram arrives.
    Arrive { packet: u32, to: u16 },
    /// A process runs one event-loop iteration.
    Turn { host: u16, boot: u32 },
    /// A process's timer fires.
    Timer { host: u16, boot: u32, at: u64 },
    /// A write of the identity file completes.
    Persisted { host: u16, boot: u32, lsn: u64 },
    /// A disk job has finished.
    Written { host: u16, boot: u32, lane: Lane },
    /// A new process starts.
    Start { host: u16, boot: u32 },
    /// The injector starts the next random fault.
    Strike,
    /// A rolling restart reaches this host.
    Roll { host: u16 },
    /// A fault that was triggered by a protocol step, such as an election, hits this host.
    Ambush { host: u16, fault: Fault },
    /// A fault ends.
    Ends { fault: u32 },
    /// A shortage begins.
    Shortage(Shortage),
    /// A shortage ends.
    Relief(Shortage),
}

/// A hash of a run's events. Two runs of one seed must produce the same hash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trace(u64);

impl Trace {
    pub(crate) const fn mix(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25);
        self.0 ^= self.0 >> 32;
    }

    pub(crate) const fn hash(self) -> u64 {
        self.0
    }
}

/// An upper bound on the number of calls that modify the disk in a typical disk job.
const JOB_CALLS: u64 = 6;

/// Maps running nodes to their hosts.
pub(crate) type LiveNodes = BTreeMap<NodeId, usize>;

/// The state that the event loop, the fault injector and the checkers act on.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) scenario: Scenario,
    pub(crate) setup: Setup,
    pub(crate) queue: Queue<Event>,
    pub(crate) net: Network,
    pub(crate) packets: Packets,
    pub(crate) hosts: Vec<Host>,
    pub(crate) disks: Vec<StateDir>,
    pub(crate) roster: Roster,
    pub(crate) record: Record,
    pub(crate) coverage: Coverage,
    pub(crate) dice: Dice,
    pub(crate) trace: Trace,
}

impl World {
    /// Creates the hosts at time 0, and schedules the start of the initial members and the clients.
    pub(crate) fn new(seed: u64, scenario: Scenario, mutations: Mutations) -> Self {
        let mut dice = Dice::new(seed, "world");
        let (cluster_keys, client_keys) = setup::keys(&scenario, &mut dice);
        let mut hosts: Vec<Host> = Vec::new();
        let mut add = |name: String, dice: &mut Dice| {
            let drift = i64::from(scenario.drift);
            let drift = dice.range(0, drift.unsigned_abs() * 2) as i64 - drift;
            let clock = Clock::new(dice.range(SECONDS, 1_000_000 * SECONDS), drift);
            let addr = address(scenario.addressing, hosts.len());
            hosts.push(Host::new(name, addr, clock, scenario.buffer));
        };
        (1..=scenario.shape.daemons()).for_each(|n| add(format!("n{n}"), &mut dice));
        (1..=scenario.load.clients).for_each(|n| add(format!("c{n}"), &mut dice));
        (1..=scenario.admins.administrators).for_each(|n| add(format!("a{n}"), &mut dice));
        add("auditor".to_owned(), &mut dice);
        add("ghost".to_owned(), &mut dice);
        let keys = (0..scenario.load.keys).map(|n| format!("k{n}")).collect();
        let mut record = Record { keys, ..Record::default() };
        record.excuses.drift = scenario.drift;
        record.excuses.handover_loss = scenario.handover_loss();
        record.observed.borrow_mut().began_finalized = scenario.is_finalized();
        record.observed.borrow_mut().is_steady = scenario.is_steady;
        record.journal.is_waived = !scenario.previous_release.is_empty();
        let mut net = Network::new(seed, scenario.network.healthy());
        net.connect(hosts.len(), |_, _| true);
        let mut world = Self {
            queue: Queue::default(),
            net,
            disks: (0..scenario.shape.daemons())
                .map(|at| StateDir::new(Dice::new(seed, &format!("disk {at}"))))
                .collect(),
            packets: Packets::new(Dice::new(seed, "packets")),
            record,
            coverage: Coverage::default(),
            trace: Trace(seed),
            roster: Roster::default(),
            setup: Setup {
                has_user: setup::has_user(&scenario),
                cluster_keys,
                client_keys,
                mutations,
                log: Logger::root(slog::Discard, slog::o!()),
            },
            hosts,
            dice,
            scenario,
        };
        for host in world.founders().chain(world.clients()) {
            let at = world.dice.below(300 * MILLIS);
            // In a run without faults, the gateways start once the cluster serves, so that no command needs an excuse.
            let is_gateway = world.scenario.redis.is_some() && world.gateway_hosts().contains(&host);
            if !(is_gateway && world.scenario.is_steady) {
                world.queue.push(at, Event::Start { host: host as u16, boot: 1 });
            }
        }
        world
    }

    pub(crate) fn now(&self) -> u64 {
        self.queue.now()
    }

    /// The hosts of the initial members.
    pub(crate) fn founders(&self) -> std::ops::Range<usize> {
        0..self.scenario.shape.founders
    }

    /// The hosts of all daemons, including those that join later.
    pub(crate) fn daemons(&self) -> std::ops::Range<usize> {
        0..self.scenario.shape.daemons()
    }

    /// The hosts of all clients, including administrators and the auditor.
    pub(crate) fn clients(&self) -> std::ops::Range<usize> {
        self.scenario.shape.daemons()..self.unused_host()
    }

    pub(crate) fn gateway_hosts(&self) -> std::ops::Range<usize> {
        let native = 1 + self.scenario.redis.map_or(0, |gateways| gateways.further_clients);
        self.clients().start + native..self.administrators().start
    }

    /// The administrators' hosts.
    pub(crate) fn administrators(&self) -> std::ops::Range<usize> {
        self.auditor() - self.scenario.admins.administrators..self.auditor()
    }

    /// The host of the client that reads every key at the end of a run.
    pub(crate) fn auditor(&self) -> usize {
        self.hosts.len() - 2
    }

    /// A host that never runs a process. It stands in for all unknown addresses.
    pub(crate) fn unused_host(&self) -> usize {
        self.hosts.len() - 1
    }

    /// The running or paused daemons, with their hosts.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.daemons().filter_map(|at| Some((at, &self.hosts[at].daemon()?.node)))
    }

    pub(crate) fn replica(&self, at: usize, id: GroupId) -> Option<&Group> {
        self.hosts[at].daemon()?.node.groups().find(|group| group.id() == id)
    }

    pub(crate) fn id_at(&self, at: usize) -> Option<NodeId> {
        self.hosts[at].daemon().map(|daemon| daemon.node.id())
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> usize {
        self.daemons().find(|at| self.replica(*at, group).is_some_and(|own| own.leads())).unwrap_or(0)
    }

    /// The host that leads the first partition.
    pub(crate) fn leading_host(&self) -> usize {
        self.leader_of(GroupId(1))
    }

    /// The stores of all running replicas.
    pub(crate) fn stores(&self) -> impl Iterator<Item = &Store> {
        self.nodes().flat_map(|(_, node)| node.groups().filter_map(|group| group.store()))
    }

    /// The running nodes that the roster does not count as lost.
    pub(crate) fn alive(&self) -> LiveNodes {
        self.nodes()
            .map(|(at, node)| (node.id(), at))
            .filter(|(node, _)| !self.roster.is_lost(*node))
            .collect()
    }

    /// Whether a host's durable node is down or about to exit, and will start again.
    pub(crate) fn is_returning(&self, at: usize) -> bool {
        self.disks[at].is_durable
            && !self.roster.retired.contains(&at)
            && self.hosts[at].daemon().is_none_or(|daemon| daemon.stopping || daemon.stopped)
    }

    /// Schedules a loop iteration for a host's process, unless the process is paused or an iteration is already
    /// scheduled.
    pub(crate) fn schedule_turn(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if host.runs() && !host.turn_scheduled {
            host.turn_scheduled = true;
            self.queue.push(host.free_at, Event::Turn { host: at as u16, boot: host.boot });
        }
        host.impact.stalls += u64::from(host.pauses > 0);
    }

    /// Sets a process's timer to `next`, and checks that the process is not in a busy loop.
    pub(crate) fn sleep(&mut self, at: usize, next: u64, datagrams: u64) -> Check {
        let now = self.now();
        let grid = self.scenario.timer_grid;
        let wake = now + next.saturating_sub(now).next_multiple_of(grid);
        let host = &mut self.hosts[at];
        host.idle_turns = if datagrams == 0 && wake <= host.free_at { host.idle_turns + 1 } else { 0 };
        ensure!(host.idle_turns < IDLE_TURNS_MAX, Live, "{} is in a busy loop at {now} ns", host.name);
        let wake = wake.max(host.free_at);
        if wake < host.timer_at {
            host.timer_at = wake;
            self.queue.push(wake, Event::Timer { host: at as u16, boot: host.boot, at: wake });
        }
        Ok(())
    }

    /// Schedules the start of a new process on a host.
    pub(crate) fn start_at(&mut self, at: usize, when: u64) {
        let boot = self.hosts[at].boot + 1;
        self.queue.push(when, Event::Start { host: at as u16, boot });
    }

    pub(crate) fn restart(&mut self, at: usize) {
        self.kill(at);
        self.start_at(at, self.now() + 20 * MILLIS);
    }

    /// Kills a host's process, which loses its memory and its unread datagrams.
    pub(crate) fn kill(&mut self, at: usize) {
        let process = std::mem::replace(&mut self.hosts[at].process, Process::None);
        count_process(&mut self.coverage, &process);
        if let Process::Daemon(mut daemon) = process {
            if daemon.node.id().is_durable() {
                self.end_durable(at, &mut daemon);
            } else {
                self.roster.dead.insert(daemon.node.id());
            }
            self.disks[at].crash(daemon.writing, &mut self.dice);
        }
        let host = &mut self.hosts[at];
        host.inbox_bytes = 0;
        let unread = std::mem::take(&mut host.inbox);
        unread.into_iter().for_each(|packet| self.packets.drop(packet));
        // Forget the scheduled loop iteration and timer, which belonged to the killed process.
        self.hosts[at].timer_at = u64::MAX;
        self.hosts[at].turn_scheduled = false;
    }

    /// Interrupts each disk job of a killed daemon after a random number of disk calls. Unsynced writes stay in the
    /// page cache.
    fn end_durable(&mut self, at: usize, daemon: &mut Daemon) {
        let dir = &mut self.disks[at];
        for job in daemon.jobs.iter_mut().filter_map(Option::take) {
            dir.files.fuse = Some(self.dice.below(JOB_CALLS).min(dir.files.fuse.unwrap_or(u64::MAX)));
            job.run(&mut Files(&mut dir.files));
        }
        dir.files.fuse = None;
        let local = self.hosts[at].clock.at(self.queue.now());
        if let Some(ledger) = &mut dir.ledger {
            ledger.handle_exit(local, &daemon.node);
        }
        self.disks[at].touch();
    }

    /// Marks a host's durable node as damaged, so that the checkers no longer rely on it or its files.
    pub(crate) fn mark_damaged(&mut self, at: usize) {
        if let Some(ledger) = &mut self.disks[at].ledger {
            ledger.is_damaged = true;
            self.record.journal.forgetful_hosts.insert(at);
            self.roster.expendable.insert(ledger.node);
        }
    }

    /// Stops the clients from starting new operations.
    pub(crate) fn stop_clients(&mut self) {
        self.hosts.iter_mut().filter_map(Host::actor_mut).for_each(|actor| actor.active = false);
    }

    /// Records in the coverage table that a fault had an effect.
    pub(crate) fn count_fault(&mut self, fault: Fault) {
        self.coverage.add("fault", fault.name(), 1);
    }
}
