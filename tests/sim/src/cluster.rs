//! The simulated cluster: hosts, the network between them, and time.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_core::node::{Event as NodeEvent, Lsn};
use haystack_core::storage::Lane;
use haystack_kit::{Damage, Dice, Network, Queue};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::keys::KeyRing;
use slog::Logger;

use crate::actor::{Actor, Record, Seen};
use crate::check::canon::Applied;
use crate::check::canons::Canons;
use crate::check::replica::Clusters;
use crate::check::{Check, ensure};
use crate::coverage::Coverage;
use crate::daemon::Daemon;
use crate::disk::StateDir;
use crate::faults::{Fault, Nemesis};
use crate::history::History;
use crate::host::{Clock, Host, Process, address, resident};
use crate::packets::Packets;
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::transcript::Sent;

/// Datagrams that one turn reads, and sends, at most (the daemon's own bounds).
const TURN_DATAGRAMS: u64 = 512;
/// Datagrams that a daemon reads under one reading of the clock.
const BATCH: u64 = 16;
/// Turns in a row that neither take nor give anything, after which a process is called a busy loop.
const IDLE_TURNS_MOST: u32 = 50;

/// Something that happens at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// A datagram arrives.
    Arrive { packet: u32, to: u16 },
    /// A process has its turn.
    Turn { host: u16, life: u32 },
    /// A process wanted to be woken.
    Timer { host: u16, life: u32, at: u64 },
    /// A record is on disk.
    Persisted { host: u16, life: u32, lsn: u64 },
    /// A disk job has finished.
    Written { host: u16, life: u32, lane: Lane },
    /// A new process begins.
    Start { host: u16, life: u32 },
    /// The next fault begins.
    Strike,
    /// The next daemon is restarted, on purpose.
    Roll { host: u16 },
    /// Something happens to a daemon because of what it did.
    Ambush { host: u16, fault: Fault },
    /// A fault ends.
    Ends { fault: u32 },
}

/// What a run is started with.
#[derive(Clone, Debug)]
pub(crate) struct Setting {
    pub(crate) seed: u64,
    pub(crate) scenario: Scenario,
    pub(crate) mutations: Mutations,
    pub(crate) log: Logger,
}

/// A hash over everything that happened: equal for equal seeds.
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

/// The state of one run.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) scenario: Scenario,
    pub(crate) queue: Queue<Event>,
    pub(crate) net: Network,
    pub(crate) hosts: Vec<Host>,
    pub(crate) disks: Vec<StateDir>,
    pub(crate) packets: Packets,
    pub(crate) record: Record,
    pub(crate) coverage: Coverage,
    pub(crate) dice: Dice,
    pub(crate) nemesis: Nemesis,
    pub(crate) trace: Trace,
    /// Processes of daemons that died, or were told to.
    pub(crate) dead: BTreeSet<NodeId>,
    /// Processes in a copy of whose state directory another began.
    pub(crate) copied: BTreeSet<NodeId>,
    /// Processes that the directory has let go of when they had given everything away.
    pub(crate) released: BTreeSet<NodeId>,
    /// Durable nodes whose files are damaged, or that an administrator may remove. They may still run.
    pub(crate) expendable: BTreeSet<NodeId>,
    /// Durable nodes whose disks were rolled back.
    pub(crate) rolled_back: BTreeSet<NodeId>,
    /// Hosts that run copies of disks. The checkers ignore them. Without seeds, they are each other's founders.
    pub(crate) copies: std::ops::Range<usize>,
    /// A group of which a view has begun in this turn.
    pub(crate) begun: Option<GroupId>,
    /// Hosts that are left without a process on purpose.
    pub(crate) retired: BTreeSet<usize>,
    clusters: Clusters,
    pub(crate) cluster_keys: KeyRing,
    pub(crate) client_keys: KeyRing,
    pub(crate) mutations: Mutations,
    pub(crate) log: Logger,
    buf: Vec<u8>,
    /// Whether groups have given up their past, so that it says nothing about them any more.
    pub(crate) unjudged: bool,
    /// All that is sent, if somebody listens.
    pub(crate) tap: Option<Vec<Sent>>,
    /// The hosts that have healed, if not all have.
    pub(crate) core: Option<BTreeSet<usize>>,
    /// Bytes that were read in the name of an address from which nobody calls, and that went there.
    spoofed_in: u64,
    spoofed_out: u64,
    /// By how many bytes the answers were ahead at most.
    pub(crate) amplified: u64,
}

impl Cluster {
    /// A simulation at time 0, in which the daemons are about to start.
    pub(crate) fn new(setting: Setting) -> Self {
        let Setting { seed, scenario, mutations, log } = setting;
        let mut dice = Dice::new(seed, "world");
        let (cluster_keys, client_keys) = crate::births::keys(&scenario, &mut dice);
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
        let record = Record {
            keys,
            history: History::default(),
            canons: Canons::default(),
            tickets: Vec::new(),
            orders: BTreeMap::new(),
            seen: Seen::default(),
            observed: Rc::default(),
        };
        let mut net = Network::new(seed, scenario.network.healthy());
        net.connect(hosts.len(), |_, _| true);
        let mut sim = Self {
            queue: Queue::default(),
            net,
            disks: (0..scenario.shape.daemons())
                .map(|at| StateDir::new(Dice::new(seed, &format!("disk {at}"))))
                .collect(),
            packets: Packets::new(Dice::new(seed, "packets")),
            record,
            coverage: Coverage::default(),
            nemesis: Nemesis::new(Dice::new(seed, "nemesis")),
            trace: Trace(seed),
            dead: BTreeSet::new(),
            copied: BTreeSet::new(),
            released: BTreeSet::new(),
            expendable: BTreeSet::new(),
            rolled_back: BTreeSet::new(),
            copies: 0..0,
            begun: None,
            retired: BTreeSet::new(),
            clusters: Clusters::default(),
            cluster_keys,
            client_keys,
            mutations,
            log,
            buf: Vec::with_capacity(1 << 16),
            unjudged: false,
            tap: None,
            core: None,
            spoofed_in: 0,
            spoofed_out: 0,
            amplified: 0,
            hosts,
            dice,
            scenario,
        };
        for host in sim.founders().chain(sim.clients()) {
            let at = sim.dice.below(300 * MILLIS);
            sim.queue.push(at, Event::Start { host: host as u16, life: 1 });
        }
        sim
    }

    /// The host that no process lives on: addresses that do not exist.
    pub(crate) fn ghost(&self) -> usize {
        self.hosts.len() - 1
    }

    /// The client that reads everything at the end.
    pub(crate) fn auditor(&self) -> usize {
        self.hosts.len() - 2
    }

    /// Lets time pass.
    pub(crate) fn run(&mut self, until: u64) -> Check {
        while let Some(event) = self.queue.pop(until) {
            crate::run::note_time(self.queue.now());
            self.handle(event)?;
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Check {
        match event {
            Event::Arrive { packet, to } => self.arrive(packet, usize::from(to)),
            Event::Turn { host, life } => {
                if self.hosts[usize::from(host)].life == life {
                    return self.turn(usize::from(host));
                }
            }
            Event::Timer { host, life, at } => {
                let host = usize::from(host);
                if self.hosts[host].life == life && self.hosts[host].timer_at == at {
                    self.hosts[host].timer_at = u64::MAX;
                    self.schedule_turn(host);
                }
            }
            Event::Persisted { host, life, lsn } => return self.persisted(usize::from(host), life, lsn),
            Event::Written { host, life, lane } => {
                if self.hosts[usize::from(host)].life == life {
                    return self.written(usize::from(host), lane);
                }
            }
            Event::Start { host, life } => {
                let host = usize::from(host);
                if self.hosts[host].life + 1 == life {
                    return self.start(host);
                }
            }
            Event::Strike => self.strike(),
            Event::Roll { host } => self.roll(usize::from(host)),
            Event::Ambush { host, fault } => self.ambush(usize::from(host), fault),
            Event::Ends { fault } => self.ends(fault),
        }
        Ok(())
    }

    fn arrive(&mut self, packet: u32, to: usize) {
        let bytes = self.packets.len(packet);
        let host = &mut self.hosts[to];
        if matches!(host.process, Process::None) || host.inbox_bytes + bytes > host.buffer {
            host.suffered.overflows += u64::from(host.inbox_bytes + bytes > host.buffer);
            let name =
                if matches!(host.process, Process::None) { "arrived_nowhere" } else { "socket_overflow" };
            self.coverage.add("net", name, 1);
            self.packets.drop(packet);
            return;
        }
        host.inbox.push_back(packet);
        host.inbox_bytes += bytes;
        self.schedule_turn(to);
    }

    /// A process has something to do.
    pub(crate) fn schedule_turn(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if host.runs() && !host.turn_scheduled {
            host.turn_scheduled = true;
            self.queue.push(host.free_at, Event::Turn { host: at as u16, life: host.life });
        }
        host.suffered.stalls += u64::from(host.pauses > 0);
    }

    /// Puts a datagram on its way.
    pub(crate) fn send(&mut self, when: u64, from: usize, to: usize, bytes: &[u8]) {
        let fate = self.net.route(when, from, to, bytes.len());
        if let Some(tap) = &mut self.tap {
            let lost = fate[0].is_none() || matches!(self.hosts[to].process, Process::None);
            tap.push(Sent { at: when, from, to, bytes: bytes.to_vec(), lost });
        }
        for arrival in fate.into_iter().flatten() {
            let packet = self.packets.put(from, bytes, arrival.damage);
            self.queue.push(arrival.at, Event::Arrive { packet, to: to as u16 });
        }
    }

    /// The host that a datagram goes to by its address, if anybody has it now; the one that nobody lives on for
    /// addresses that nobody ever had.
    fn host_at(&mut self, addr: std::net::SocketAddr) -> Option<usize> {
        let (at, ghost) = (resident(addr), self.ghost());
        match self.hosts.get_mut(at) {
            Some(host) if host.addr == addr => Some(at),
            Some(host) if at != ghost => {
                host.suffered.missed += 1;
                None
            }
            _ => Some(ghost),
        }
    }

    fn turn(&mut self, at: usize) -> Check {
        self.hosts[at].turn_scheduled = false;
        if !self.hosts[at].runs() {
            return Ok(());
        }
        let mut process = std::mem::replace(&mut self.hosts[at].process, Process::None);
        let done = match &mut process {
            Process::Daemon(daemon) => self.daemon_turn(at, daemon),
            Process::Client(actor) => self.client_turn(at, actor),
            Process::Admin(admin) => self.admin_turn(at, admin),
            Process::Gateway(driver) => self.gateway_turn(at, driver),
            Process::None => Ok((0, None)),
        };
        self.hosts[at].process = process;
        let (datagrams, next) = done?;
        if let Some(group) = self.begun.take() {
            self.is_held(group)?;
        }
        let wish = match &mut self.hosts[at].process {
            Process::Admin(admin) => admin.retires.take(),
            _ => None,
        };
        wish.into_iter().for_each(|node| self.retire(node));
        let now = self.queue.now();
        let cpu = self.scenario.cpu;
        let host = &mut self.hosts[at];
        host.free_at = now + host.slowness * (cpu.turn + cpu.datagram * datagrams);
        host.suffered.slow_turns += u64::from(host.slowness > 1);
        if !host.inbox.is_empty() || datagrams >= TURN_DATAGRAMS {
            self.schedule_turn(at);
        } else if let Some(next) = next {
            self.sleep(at, next, datagrams)?;
        }
        Ok(())
    }

    /// A process sleeps until `next`, or until something arrives.
    fn sleep(&mut self, at: usize, next: u64, datagrams: u64) -> Check {
        let now = self.queue.now();
        let grid = self.scenario.timer_grid;
        let wake = now + next.saturating_sub(now).next_multiple_of(grid);
        let host = &mut self.hosts[at];
        host.idle_turns = if datagrams == 0 && wake <= host.free_at { host.idle_turns + 1 } else { 0 };
        ensure!(
            host.idle_turns < IDLE_TURNS_MOST,
            Live,
            "{} is woken again and again at {now} ns and does nothing",
            host.name
        );
        let wake = wake.max(host.free_at);
        if wake < host.timer_at {
            host.timer_at = wake;
            self.queue.push(wake, Event::Timer { host: at as u16, life: host.life, at: wake });
        }
        Ok(())
    }

    /// Hands what arrived to a process.
    pub(crate) fn read(&mut self, at: usize, mut take: impl FnMut(std::net::SocketAddr, &mut [u8])) -> u64 {
        let ghost = self.hosts[self.ghost()].addr;
        let mut count = 0;
        while count < TURN_DATAGRAMS {
            let Some(number) = self.hosts[at].inbox.pop_front() else { break };
            let packet = self.packets.get_mut(number);
            let (from, len) = (usize::from(packet.from), packet.bytes.len() as u64);
            let from = self.hosts[from].addr;
            if let Some(fault) = packet.foreign {
                *self.nemesis.hits.entry(fault).or_default() += 1;
                self.spoofed_in += if from == ghost { len } else { 0 };
            }
            self.trace.mix(self.queue.now() ^ (len << 40) ^ ((at as u64) << 56));
            self.trace
                .mix(packet.bytes.last_chunk::<4>().map_or(0, |tail| u64::from(u32::from_be_bytes(*tail))));
            take(from, &mut packet.bytes);
            self.hosts[at].inbox_bytes -= len;
            self.packets.drop(number);
            count += 1;
        }
        count
    }

    /// A datagram goes to an address in whose name others have called, and that has never called itself.
    fn answer_to_nobody(&mut self, bytes: usize) {
        self.coverage.add("net", "answers_to_spoofed_calls", 1);
        self.spoofed_out += bytes as u64;
        let excess = self.spoofed_out.saturating_sub(self.spoofed_in);
        self.amplified = self.amplified.max(excess);
    }

    /// Sends what a process gives.
    pub(crate) fn write(
        &mut self,
        at: usize,
        when: u64,
        mut give: impl FnMut(&mut Vec<u8>) -> Option<std::net::SocketAddr>,
    ) -> u64 {
        let mut buf = std::mem::take(&mut self.buf);
        let mut count = 0;
        while count < TURN_DATAGRAMS
            && let Some(addr) = give(&mut buf)
        {
            match self.host_at(addr) {
                Some(to) if to == self.ghost() => self.answer_to_nobody(buf.len()),
                Some(to) => {
                    self.packets.keep(at, to, &buf);
                    self.send(when, at, to, &buf);
                }
                None => {}
            }
            count += 1;
        }
        self.buf = buf;
        count
    }

    fn daemon_turn(
        &mut self,
        at: usize,
        daemon: &mut Daemon,
    ) -> Result<(u64, Option<u64>), crate::check::Violation> {
        let now = self.queue.now();
        let clock = self.hosts[at].clock;
        let local = clock.at(now);
        // Who comes to stand still after reading the clock handles what came since by that.
        let (stood_at, mut count) = (self.hosts[at].stood_at.take(), 0);
        let mut datagrams = self.read(at, |from, bytes| {
            count += 1;
            let seen = stood_at
                .filter(|(_, stale)| count <= BATCH.min(*stale))
                .map_or(local, |(stood_at, _)| stood_at);
            daemon.node.handle_datagram(seen, from, bytes);
        });
        let is_due = daemon.node.poll_timeout().is_some_and(|(due, _)| due <= local);
        if is_due || self.dice.chance(self.scenario.early_wakeups) {
            daemon.node.handle_timeout(local);
            if !is_due {
                self.coverage.add("fault", "early_wakeups", 1);
            }
        }
        let who = Rc::clone(&self.hosts[at].name);
        while let Some(record) = daemon.node.poll_persist(local) {
            let lsn = daemon.write(record);
            self.begin_write(at, lsn);
        }
        let is_durable = daemon.node.id().is_durable();
        if is_durable {
            self.drive_disk(at, daemon)?;
        }
        self.daemon_events(at, &who, daemon)?;
        if is_durable {
            self.watch_disk(at, &daemon.node)?;
        }
        let when =
            now + self.hosts[at].slowness * (self.scenario.cpu.turn + self.scenario.cpu.datagram * datagrams);
        let node = &mut daemon.node;
        datagrams += self.write(at, when, |buf| Some(node.poll_transmit(local, buf)?.to));
        // A replica alone decides while it sends.
        self.daemon_events(at, &who, daemon)?;
        if !self.unjudged && !self.copies.contains(&at) {
            let seen = daemon.watch.look(&who, daemon.node.groups(), &mut self.record.canons)?;
            if seen.leads {
                self.on_leader(at);
            }
            self.on_turn_of_views(at, seen);
            daemon.maps.look(&who, &daemon.node, &self.record.canons)?;
            self.clusters.look(&who, &daemon.node)?;
        }
        if daemon.stopped {
            self.queue.push(now, Event::Ends { fault: crate::faults::stopped(at) });
        }
        Ok((datagrams, daemon.node.poll_wakeup(local).map(|(due, _)| clock.when(due))))
    }

    fn daemon_events(&mut self, at: usize, who: &str, daemon: &mut Daemon) -> Check {
        while let Some(event) = daemon.node.poll_event() {
            match event {
                _ if self.copies.contains(&at) => daemon.stopped |= matches!(event, NodeEvent::Exit(_)),
                NodeEvent::Stopped { .. } => {
                    daemon.stopped = true;
                    self.on_stopped(&daemon.node);
                }
                NodeEvent::Exit(exit) => {
                    daemon.stopped = true;
                    self.on_exit(who, daemon.node.id(), &exit)?;
                }
                NodeEvent::Sent(message) => self.on_sent(at, &daemon.node, &message)?,
                _ if self.unjudged => {}
                NodeEvent::Applied { group, index, kind, chain, digest, body } => {
                    self.trace.mix(chain ^ index.0);
                    let entry = Applied { index, kind, chain, digest, body };
                    self.record.canons.applied(who, group, &entry)?;
                    if group == GroupId::DIRECTORY {
                        self.judge_directory(who)?;
                    }
                }
                NodeEvent::Ready => self.coverage.add("node", "ready", 1),
                NodeEvent::NotReady(_) => self.coverage.add("node", "not_ready", 1),
                NodeEvent::AwaitingRepair => self.coverage.add("node", "stop_awaits_repair", 1),
                NodeEvent::HandingOver => {}
                NodeEvent::Leader { .. } => self.coverage.add("node", "leader_changes_seen", 1),
                NodeEvent::Standing { .. } => self.coverage.add("node", "standing_changes", 1),
                NodeEvent::Cluster(event) => {
                    self.heed(who, daemon.node.id(), &event)?;
                    self.coverage.add("cluster", event.name(), 1);
                }
                // Replicas are looked at after the turn, and a directory on the same node may record the view in it.
                NodeEvent::View(start) => self.record.canons.began(who, &start)?,
                NodeEvent::Peer { .. } | NodeEvent::Leaves(_) => {}
            }
        }
        Ok(())
    }

    fn client_turn(
        &mut self,
        at: usize,
        actor: &mut Actor,
    ) -> Result<(u64, Option<u64>), crate::check::Violation> {
        let now = self.queue.now();
        let clock = self.hosts[at].clock;
        let local = clock.at(now);
        let mut datagrams = self.read(at, |from, bytes| actor.core.handle_datagram(local, from, bytes));
        if actor.core.poll_timeout().is_some_and(|due| due <= local) {
            actor.core.handle_timeout(local);
        }
        if !self.unjudged {
            actor.end(&self.hosts[at].name, now, clock, &mut self.record)?;
            actor.begin(now, clock, &mut self.record);
            self.user_turn(at, actor)?;
        }
        let when = now + self.scenario.cpu.turn + self.scenario.cpu.datagram * datagrams;
        let core = &mut actor.core;
        datagrams += self.write(at, when, |buf| Some(core.poll_transmit(local, buf)?.to));
        let due = actor.core.poll_wakeup(local).map_or(u64::MAX, |due| clock.when(due));
        let wakes = if self.unjudged { u64::MAX } else { actor.wakes() };
        Ok((datagrams, Some(due.min(wakes)).filter(|due| *due < u64::MAX)))
    }

    /// A record is on its way to disk.
    fn begin_write(&mut self, at: usize, lsn: Lsn) {
        let (least, most) = self.scenario.disk;
        let host = &mut self.hosts[at];
        let takes = self.dice.range(least, most) * host.disk_slowness;
        host.suffered.slow_writes += u64::from(host.disk_slowness > 1);
        host.disk_free_at = host.disk_free_at.max(self.queue.now()) + takes;
        self.queue.push(host.disk_free_at, Event::Persisted { host: at as u16, life: host.life, lsn: lsn.0 });
    }

    fn persisted(&mut self, at: usize, life: u32, lsn: u64) -> Check {
        let now = self.queue.now();
        let host = &mut self.hosts[at];
        if host.life != life {
            return Ok(());
        }
        let local = host.clock.at(now);
        let Process::Daemon(daemon) = &mut host.process else { return Ok(()) };
        while let Some((number, bytes)) = daemon.writing.pop_front_if(|(number, _)| number.0 <= lsn) {
            self.disks[at].write_life(&bytes);
            daemon.node.handle_persisted(local, number);
        }
        if let Some(cluster) = self.disks[at].cluster().filter(|_| !self.copies.contains(&at)) {
            self.clusters.note(&host.name, cluster)?;
        }
        self.schedule_turn(at);
        Ok(())
    }

    /// The process on a host is gone at once. What it kept in memory is lost.
    pub(crate) fn kill(&mut self, at: usize) {
        let process = std::mem::replace(&mut self.hosts[at].process, Process::None);
        match process {
            Process::Daemon(mut daemon) => {
                if daemon.node.id().is_durable() {
                    self.end_durable(at, &mut daemon);
                } else {
                    self.dead.insert(daemon.node.id());
                }
                crate::report::count_daemon(&mut self.coverage, &daemon);
                self.disks[at].crash(daemon.writing, &mut self.dice);
            }
            Process::Client(actor) => crate::report::count_client(&mut self.coverage, &actor),
            Process::Gateway(driver) => driver.report(&mut self.coverage),
            Process::Admin(_) | Process::None => {}
        }
        let host = &mut self.hosts[at];
        host.inbox_bytes = 0;
        let unread = std::mem::take(&mut host.inbox);
        unread.into_iter().for_each(|packet| self.packets.drop(packet));
        // Scheduled turns and timers are of the life that ended; the next one counts on from it.
        self.hosts[at].timer_at = u64::MAX;
        self.hosts[at].turn_scheduled = false;
    }

    /// A new process comes to a host whose process is gone.
    pub(crate) fn start_at(&mut self, at: usize, when: u64) {
        let life = self.hosts[at].life + 1;
        self.queue.push(when, Event::Start { host: at as u16, life });
    }

    /// The founders' hosts.
    pub(crate) fn founders(&self) -> std::ops::Range<usize> {
        0..self.scenario.shape.founders
    }

    /// The daemons' hosts, those of joiners included.
    pub(crate) fn daemons(&self) -> std::ops::Range<usize> {
        0..self.scenario.shape.daemons()
    }

    /// The administrators' hosts.
    pub(crate) fn administrators(&self) -> std::ops::Range<usize> {
        self.auditor() - self.scenario.admins.administrators..self.auditor()
    }

    /// The clients' hosts, the administrators' and the auditor's included.
    pub(crate) fn clients(&self) -> std::ops::Range<usize> {
        self.scenario.shape.daemons()..self.ghost()
    }

    /// A datagram arrives that its sender did not send, or not now.
    pub(crate) fn inject(&mut self, at: u64, (from, to): (usize, usize), bytes: &[u8], fault: Fault) {
        let packet = self.packets.put(from, bytes, Damage::None);
        self.packets.get_mut(packet).foreign = Some(fault);
        self.queue.push(at, Event::Arrive { packet, to: to as u16 });
    }
}
