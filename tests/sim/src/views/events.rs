//! The event loop of a run, and the view checks that follow each iteration of a host.

use std::rc::Rc;
use std::time::Duration;

use haystack_core::config::Config;
use haystack_core::group::{Group, Handled, Out, Sink, first_view};
use haystack_core::mutation::Mutations;
use haystack_kit::{Dice, Network, Queue};
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{ClusterId, Epoch, HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::message::client::{Reply, Request, RequestBody};
use haystack_wire::message::directory::{GroupView, Partition, PartitionMap};
use haystack_wire::message::plan::{PlanId, Settings};
use haystack_wire::message::view::{GroupReport, StopSign, ViewMessage};
use haystack_wire::rng::Rng;

use super::Views;
use super::clients::Client;
use super::plan::{MS, Plan};
use crate::check::references::ReferenceLogs;
use crate::check::views::Tally;
use crate::check::{Check, Violation, ensure};
use crate::coverage::Coverage;
use crate::harness::{self, GROUP, Harness, Host, Message, Packet, SLOTS, id, index};

/// The granularity of timers, as in a node.
const GRID: u64 = 10 * MS;
/// The coordinator's network address.
const COORDINATOR: usize = usize::MAX;
/// The limit on events within one simulated millisecond. Reaching it is reported as a busy loop.
const EVENTS_MAX: u32 = 50_000;
/// The longest that a leader may consider a crashed peer alive. It allows for a leader that pauses for five seconds and
/// then receives messages sent before the crash.
const CRASH_DETECTION_MAX: u64 = 8_000 * MS;
/// [`CRASH_DETECTION_MAX`] for networks that delay some messages by seconds.
const LATE_CRASH_DETECTION_MAX: u64 = 14_000 * MS;
/// The clients' retry interval.
const RETRY: u64 = 300 * MS;

#[derive(Clone, Debug)]
pub(super) enum Event {
    Packet {
        from: usize,
        to: usize,
        message: Box<Message>,
    },
    Wake(usize),
    Request {
        to: usize,
        request: Box<Request>,
    },
    Reply {
        from: usize,
        reply: Box<Reply>,
    },
    /// A client starts or retries an operation.
    Client {
        client: usize,
        op_id: u64,
    },
    Report(Box<GroupReport>),
    Fault,
    Propose(usize),
    /// The coordinators resend their proposed reconfigurations.
    Resend,
    Maps,
}

/// A simulated coordinator, which proposes reconfigurations. A run may have two competing coordinators.
#[derive(Debug, Default)]
pub(super) struct Coordinator {
    pub(super) proposal: Option<(PlanId, Vec<NodeId>)>,
}

/// The state of one run.
pub(super) struct ViewSim {
    pub(super) plan: Plan,
    pub(super) config: Config,
    pub(super) queue: Queue<Event>,
    pub(super) net: Network,
    pub(super) dice: Dice,
    pub(super) hosts: Vec<Host>,
    /// The last view in which each host voted.
    voted: Vec<Option<ViewId>>,
    pub(super) clients: Vec<Client>,
    pub(super) coordinators: Vec<Coordinator>,
    pub(super) map: Rc<PartitionMap>,
    pub(super) references: ReferenceLogs,
    pub(super) views: Tally,
    /// When each host crashed.
    pub(super) deaths: Vec<Option<u64>>,
    floor: u64,
    /// Set if the group decided on a new view that has no live majority because of recent crashes. The liveness checks
    /// are then skipped.
    pub(super) has_lost_majority: bool,
    pub(super) healed: bool,
    /// Set once the clients have stopped.
    pub(super) quiet: bool,
    pub(super) coverage: Coverage,
    verbose: bool,
    seed: u64,
}

impl ViewSim {
    pub(super) fn new(seed: u64, plan: Plan, mutations: Mutations, verbose: bool) -> Self {
        let mut config = harness::config(plan.limits, plan.lease, mutations);
        config.round = Duration::from_millis(100);
        let replicas: Vec<NodeId> = (0..plan.replicas.min(plan.hosts)).map(id).collect();
        let first = first_view(GROUP, replicas.clone(), Some(SLOTS));
        let partition = Partition {
            group: GROUP,
            history: HistoryId(0),
            view: ViewId(0),
            first: SLOTS.first,
            last: SLOTS.last,
            replicas,
        };
        let map = PartitionMap {
            cluster: ClusterId([1; 16]),
            history: HistoryId(0),
            epoch: Epoch(1),
            degree: 3,
            settings: Settings { min_replicas_for_writes: plan.writers, ..Settings::default() },
            directory: GroupView { view: ViewId(0), replicas: vec![id(0)] },
            nodes: Vec::new(),
            partitions: vec![partition],
        };
        let clients = (0..plan.clients).map(|number| Client::new(seed, number, plan.value)).collect();
        let coordinators = (0..plan.coordinators).map(|_| Coordinator::default()).collect();
        let mut sim = Self {
            config,
            queue: Queue::default(),
            net: Network::new(seed, plan.network()),
            dice: Dice::new(seed, "views course"),
            hosts: Vec::new(),
            voted: Vec::new(),
            clients,
            coordinators,
            map: Rc::new(map),
            references: ReferenceLogs::default(),
            views: Tally::default(),
            deaths: Vec::new(),
            floor: 0,
            has_lost_majority: false,
            healed: false,
            quiet: false,
            coverage: Coverage::default(),
            verbose,
            seed,
            plan,
        };
        (0..sim.plan.hosts).for_each(|_| sim.add_host());
        let mut sink = Sink::new();
        for node in &first.replicas {
            sim.hosts[index(*node)].start(Instant::ZERO, first.clone(), &mut sink);
        }
        // Ignore the result: this is the first view recorded, so it cannot conflict with another.
        let _ = sim.views.began("the bootstrap", &first);
        sim
    }

    pub(super) fn add_host(&mut self) {
        let host = self.hosts.len();
        let rng = Rng::from_u64(self.seed.wrapping_mul(1_000).wrapping_add(host as u64));
        let mut new = Host::new(id(host), self.config.clone(), rng);
        new.map = Some(Rc::clone(&self.map));
        self.hosts.push(new);
        self.voted.push(None);
        self.deaths.push(None);
        self.wake(host, self.queue.now());
    }

    pub(super) fn trace(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>10.3} ms  {}", self.queue.now() as f64 / MS as f64, message());
        }
    }

    fn wake(&mut self, host: usize, at: u64) {
        let at = at.max(self.queue.now()).next_multiple_of(GRID);
        if at < self.hosts[host].wake {
            self.hosts[host].wake = at;
            self.queue.push(at, Event::Wake(host));
        }
    }

    /// Handles events until `reached` holds or the time `until`. Returns whether `reached` held.
    pub(super) fn run(&mut self, until: u64, reached: impl Fn(&Self) -> bool) -> Result<bool, Violation> {
        let mut moment = 0;
        let mut count = 0;
        while let Some(event) = self.queue.pop(until) {
            let now = self.queue.now();
            crate::clock::note_time(now);
            if now / MS != moment {
                moment = now / MS;
                count = 0;
            }
            count += 1;
            ensure!(count < EVENTS_MAX, Live, "the hosts are in a busy loop");
            self.handle_event(event)?;
            if reached(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn handle_event(&mut self, event: Event) -> Check {
        let now = self.queue.now();
        match event {
            Event::Packet { to, .. } | Event::Request { to, .. } | Event::Wake(to)
                if self.hosts[to].crashed => {}
            Event::Packet { to, .. } | Event::Request { to, .. } if self.hosts[to].paused > now => {
                self.queue.push(self.hosts[to].paused, event);
            }
            Event::Packet { from, to, message } => self.deliver(Packet { from, to, message: *message })?,
            Event::Wake(host) => self.on_wake(host)?,
            Event::Request { to, request } => self.on_request(to, &request)?,
            Event::Reply { from, reply } => self.on_reply(from, &reply)?,
            Event::Client { client, op_id } => self.on_client(client, op_id),
            Event::Report(report) => self.record(&report),
            Event::Fault => self.on_fault(),
            Event::Propose(coordinator) => self.propose(coordinator),
            Event::Resend => self.resend_proposals(),
            Event::Maps => self.on_maps()?,
        }
        Ok(())
    }

    fn on_wake(&mut self, host: usize) -> Check {
        let now = self.queue.now();
        if self.hosts[host].wake != now {
            return Ok(());
        }
        self.hosts[host].wake = u64::MAX;
        if self.hosts[host].paused > now {
            self.wake(host, self.hosts[host].paused);
            return Ok(());
        }
        self.iterate(host, Host::handle_timeout)
    }

    fn check_views(&mut self, who: &str, at: usize) -> Check {
        let Some(group) = &self.hosts[at].group else { return Ok(()) };
        self.views.check(who, group)?;
        if group.votes() {
            self.voted[at] = Some(group.view());
        }
        let broadcast = group.broadcast();
        let Some(stop) = broadcast.stop_index() else { return Ok(()) };
        let adopted = group.leads() && broadcast.read_floor() > Some(stop);
        if adopted && self.hosts[at].stopped != broadcast.promised() {
            self.hosts[at].stopped = broadcast.promised();
            self.coverage.add("views", "stop-signs adopted by a new leader", 1);
        }
        self.check_stop_sign(at, stop)
    }

    /// Checks that a decided stop-sign does not hand the group to replicas that crashed long before it was proposed.
    fn check_stop_sign(&mut self, at: usize, stop: LogIndex) -> Check {
        let Some(group) = &self.hosts[at].group else { return Ok(()) };
        let view = group.view();
        let decided = group.broadcast().decided() > stop;
        let Some(entry) = group.broadcast().entry(stop) else { return Ok(()) };
        let Ok(sign) = decode_whole::<StopSign>(&entry.copied().body, "stop-sign") else { return Ok(()) };
        let next = sign.replicas;
        let key = (view, stop, next.clone());
        if !self.views.endings.contains_key(&key) {
            self.views.endings.insert(key.clone(), self.queue.now());
            if !self.healed && self.dice.chance(self.plan.critical) {
                self.inject_fault(at);
            }
        }
        if decided {
            let since = self.views.endings.get(&key).copied().unwrap_or_default();
            let died = |before: u64| {
                let died = |node: &&NodeId| self.deaths[index(**node)].is_some_and(|at| at < before);
                next.iter().filter(died).count() * 2 >= next.len()
            };
            let timeout = if self.plan.late > 0 { LATE_CRASH_DETECTION_MAX } else { CRASH_DETECTION_MAX };
            ensure!(
                !died(since.saturating_sub(timeout)),
                Live,
                "view {view} was handed to {next:?} at {} ms, long after half of them crashed",
                since / MS
            );
            self.has_lost_majority |= died(u64::MAX);
        }
        Ok(())
    }

    /// Cuts the links between the newest view's replicas and all other hosts. Half of the time, one of the replicas
    /// stays on the other hosts' side.
    fn isolate_newest_view(&mut self) {
        let next = self.views.newest().map(|start| start.replicas.clone()).unwrap_or_default();
        let spare = self.dice.pick(&next).filter(|_| self.dice.coin());
        let is_new = |host: usize| next.contains(&id(host)) && spare != Some(id(host));
        for (old, new) in
            (0..self.hosts.len()).flat_map(|old| (0..self.hosts.len()).map(move |new| (old, new)))
        {
            if !is_new(old) && is_new(new) {
                self.net.cut_both(old, new);
            }
        }
    }

    /// Pauses a host for at most five seconds. [`CRASH_DETECTION_MAX`] depends on this limit.
    pub(super) fn pause(&mut self, at: usize) {
        let until = self.queue.now() + self.dice.magnitude(10, 5_000) * MS;
        if self.hosts[at].paused <= self.queue.now() {
            self.hosts[at].paused = until;
        }
    }

    /// Pauses, isolates or crashes a host. Returns whether it crashed.
    fn inject_fault(&mut self, at: usize) -> bool {
        match self.dice.below(4) {
            0 => self.pause(at),
            1 => self.isolate(at),
            _ => self.crash(at),
        }
        self.hosts[at].crashed
    }

    fn count_view_message(&mut self, at: usize, to: &[NodeId], message: &ViewMessage) {
        let group = self.hosts[at].group.as_ref();
        let counter = match message {
            ViewMessage::Ask { .. } if group.is_some_and(|group| !group.votes()) && to.len() > 1 => {
                "view queries by orphaned learners"
            }
            ViewMessage::Needless { .. } => "learners told that their stop-sign was lost",
            ViewMessage::Begun { leader: None, .. } => "stragglers told",
            ViewMessage::Begun { leader: Some(_), .. } => "views closed",
            _ => return,
        };
        self.coverage.add("views", counter, 1);
    }

    /// Sends a view message. A leader that announces a new view may fail before it has reached all recipients.
    fn send_view_message(
        &mut self,
        who: &str,
        at: usize,
        to: &[NodeId],
        message: &ViewMessage,
        sink: &mut Sink,
    ) -> Check {
        if let ViewMessage::Begun { start, .. } | ViewMessage::Learn(start) = message {
            self.views.began(who, start)?;
        }
        self.trace(|| {
            format!("{at} tells {:?} {message:?}", to.iter().map(|to| index(*to)).collect::<Vec<_>>())
        });
        self.count_view_message(at, to, message);
        let ends = matches!(message, ViewMessage::Begun { leader: Some(_), .. });
        let mut fails = ends && !self.healed && self.dice.chance(self.plan.critical);
        if fails && self.dice.coin() {
            // The old view's replicas do not learn of the new view, and keep running.
            self.isolate_newest_view();
            fails = false;
        }
        for to in to {
            if !fails || self.dice.coin() {
                self.send(at, *to, Message::View(message.clone()));
            }
        }
        if fails && self.inject_fault(at) {
            sink.clear();
        }
        Ok(())
    }

    fn on_request(&mut self, to: usize, request: &Request) -> Check {
        if let Handled::NotLeader(Some(leader)) = self.submit(to, self.clock(to), request)? {
            if matches!(request.body, RequestBody::Get { .. }) {
                self.forward_with_vote(to, leader, request);
            }
            let client = &mut self.clients[(request.id >> 40) as usize];
            client.at = index(leader);
            client.hinted = true;
        }
        Ok(())
    }

    fn send_reply(&mut self, from: usize, reply: Reply) {
        let lost = !self.healed && self.dice.chance(self.plan.loss);
        if !lost {
            let at = self.queue.now() + self.dice.range(self.plan.delay.0, self.plan.delay.1);
            self.queue.push(at, Event::Reply { from, reply: Box::new(reply) });
        }
    }

    fn on_reply(&mut self, from: usize, reply: &Reply) -> Check {
        let client = (reply.id >> 40) as usize;
        let state = &mut self.clients[client];
        if let Some(complete) = state.answer(&mut self.references, reply)? {
            state.at = from;
            self.floor = self.floor.max(complete);
            let op_id = state.op_id();
            let think_time = self.dice.wait(self.plan.think_time);
            self.queue.push(self.queue.now() + think_time, Event::Client { client, op_id });
        }
        Ok(())
    }

    /// Starts a client's next operation, or retries the unanswered one.
    fn on_client(&mut self, client: usize, op_id: u64) {
        let live = self.live();
        let state = &mut self.clients[client];
        if state.op_id() != op_id || self.quiet {
            return;
        }
        let now = self.queue.now();
        if state.is_idle() {
            state.begin(self.floor);
            if self.dice.below(if state.is_reading() { 2 } else { 8 }) == 0 {
                // Sometimes forget the leader, so that replicas of old views get requests too, and reads get votes.
                state.at = self.dice.pick(&live).unwrap_or(0);
            }
        } else if !std::mem::take(&mut state.hinted) {
            // After healing, try the hosts in order, so that progress does not depend on chance.
            let next = live.iter().copied().find(|host| *host > state.at).or(live.first().copied());
            state.at = if self.healed { next } else { self.dice.pick(&live) }.unwrap_or(0);
        }
        let Some(request) = state.request() else { return };
        let to = state.at;
        let op_id = state.op_id();
        let lost = !self.healed && self.dice.chance(self.plan.loss);
        if to < self.hosts.len() && !lost {
            let at = now + self.dice.range(self.plan.delay.0, self.plan.delay.1);
            self.queue.push(at, Event::Request { to, request: Box::new(request) });
        }
        self.queue.push(now + RETRY, Event::Client { client, op_id });
    }

    /// Records a leader's report in the partition map, as the directory would.
    fn record(&mut self, report: &GroupReport) {
        let part = &self.map.partitions[0];
        if report.view <= part.view {
            return;
        }
        let mut map = PartitionMap::clone(&self.map);
        map.epoch = Epoch(map.epoch.0 + 1);
        map.partitions[0].view = report.view;
        map.partitions[0].replicas.clone_from(&report.replicas);
        self.map = Rc::new(map);
    }

    fn on_maps(&mut self) -> Check {
        for host in 0..self.hosts.len() {
            let chance = if self.healed { 1_000_000 } else { self.plan.maps };
            if !self.hosts[host].crashed
                && self.dice.chance(chance)
                && self.hosts[host].paused <= self.queue.now()
            {
                let map = Rc::clone(&self.map);
                self.iterate(host, |host, _, sink| host.on_map(map, sink))?;
            }
        }
        self.queue.push(self.queue.now() + 500 * MS, Event::Maps);
        Ok(())
    }

    pub(super) fn count_broadcast(&mut self, at: usize) {
        if let Some(group) = &self.hosts[at].group {
            self.coverage.add_all("broadcast", group.broadcast().counters().iter());
        }
    }

    /// Prints the state of all clients and live hosts.
    pub(super) fn describe(&self) {
        println!("map: {:?}", self.map.partitions[0]);
        println!("newest view: {:?}", self.views.newest());
        println!("clients: {:#?}", self.clients);
        for (at, host) in self.hosts.iter().enumerate().filter(|(_, host)| !host.crashed) {
            let Some(group) = &host.group else {
                println!("{at}: knows {:?}", host.known);
                continue;
            };
            let broadcast = group.broadcast();
            println!(
                "{at}: view {} votes {} leads {} {:?} promised {:?} accepted {:?} len {} decided {} stop {:?} learners {:?} leader {:?}",
                group.view(),
                group.votes(),
                group.leads(),
                broadcast.role(),
                broadcast.promised(),
                broadcast.accepted_round(),
                broadcast.len(),
                broadcast.decided(),
                broadcast.stop_index(),
                group.learners().iter().map(|node| index(*node)).collect::<Vec<_>>(),
                group.leader()
            );
        }
    }

    /// Summarizes the run.
    pub(super) fn end(mut self, seed: u64, violation: Option<Violation>) -> Views {
        (0..self.hosts.len()).for_each(|host| self.count_broadcast(host));
        self.coverage.add("views", "doomed", u64::from(self.has_lost_majority));
        self.coverage.add("views", "begun", self.views.count() - 1);
        self.coverage.add("clients", "writes", self.clients.iter().map(|client| client.writes).sum());
        self.coverage.add("clients", "reads", self.clients.iter().map(|client| client.reads).sum());
        self.coverage.end_run();
        Views {
            seed,
            violation,
            simulated: self.queue.now(),
            views: self.views.count(),
            answered: self.clients.iter().map(|client| client.answered).sum(),
            coverage: self.coverage,
        }
    }
}

impl Harness for ViewSim {
    /// Snapshot pieces are small, so that a transfer takes several iterations and faults can interrupt it.
    const PIECE_BYTES: usize = 200;

    fn host(&mut self, at: usize) -> (&mut Host, &mut ReferenceLogs) {
        (&mut self.hosts[at], &mut self.references)
    }

    fn clock(&self, _: usize) -> Instant {
        Instant::from_nanos(self.queue.now())
    }

    fn send(&mut self, from: usize, to: NodeId, message: Message) {
        let to = index(to);
        if to == from {
            return self.queue.push(self.queue.now(), Event::Packet { from, to, message: Box::new(message) });
        }
        for arrival in self.net.route(self.queue.now(), from, to, 0).into_iter().flatten() {
            self.queue.push(arrival.at, Event::Packet { from, to, message: Box::new(message.clone()) });
        }
    }

    fn handle_output(&mut self, who: &str, at: usize, out: Out, sink: &mut Sink) -> Check {
        match out {
            Out::View { to, message } => self.send_view_message(who, at, &to, &message, sink)?,
            Out::Report(report) => {
                for arrival in self.net.route(self.queue.now(), at, COORDINATOR, 0).into_iter().flatten() {
                    self.queue.push(arrival.at, Event::Report(Box::new(report.clone())));
                }
            }
            Out::Reply { reply, .. } => self.send_reply(at, reply),
            Out::Entered(start) => {
                self.trace(|| format!("{at} enters {start:?}"));
                let skipped = self.voted[at].is_some_and(|voted| start.view.0 > voted.0 + 1);
                self.coverage.add("views", "entered after others that were missed", u64::from(skipped));
                self.views.began(who, &start)?;
            }
            Out::Retired { by, .. } => {
                self.trace(|| format!("{at} retires by {by:?}"));
                let learner = self.hosts[at].group.as_ref().is_some_and(|group| !group.votes());
                let counter = match (&by, learner) {
                    (None, true) => "learners dropped by themselves or by the map",
                    (None, false) => "voters dropped by the map",
                    (Some(_), true) => "learners dropped by a later view",
                    (Some(_), false) => "voters dropped by a later view",
                };
                self.coverage.add("views", counter, 1);
                self.count_broadcast(at);
                self.hosts[at].retired(by.map(|(start, _)| start));
            }
            _ => {}
        }
        Ok(())
    }

    fn after_iteration(&mut self, who: &str, at: usize) -> Check {
        self.check_views(who, at)?;
        if self.hosts[at].is_transferring() {
            self.wake(at, self.queue.now() + MS);
        }
        if let Some(timeout) = self.hosts[at].group.as_ref().and_then(Group::poll_timeout) {
            self.wake(at, timeout.as_nanos());
        }
        Ok(())
    }
}
