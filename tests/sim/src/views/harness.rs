//! The processes, what is on its way, and what is held against them after every turn.

use std::rc::Rc;
use std::time::Duration;

use haystack_core::config::Config;
use haystack_core::group::{Group, Handled, Out, ReplyTo, Sink, first_view};
use haystack_core::mutation::Mutations;
use haystack_kit::{Dice, Network, Queue};
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{ClusterId, Epoch, GroupId, HistoryId, LogIndex, NodeId, Slot, ViewId};
use haystack_wire::keys::Rights;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Reply, Request};
use haystack_wire::message::directory::{GroupView, Partition, PartitionMap};
use haystack_wire::message::plan::Settings;
use haystack_wire::message::view::{GroupReport, StopSign, ViewMessage};
use haystack_wire::rng::Rng;

use super::Views;
use super::clients::Client;
use super::course::Coordinator;
use super::host::{Host, What};
use super::plan::{MS, Plan};
use crate::check::canon::Applied;
use crate::check::canons::Canons;
use crate::check::replica::Watch;
use crate::check::views::Tally;
use crate::check::{Check, Violation, ensure};
use crate::coverage::Coverage;

/// The group that changes.
pub(super) const GROUP: GroupId = GroupId(1);
/// The slots that it serves: all.
const SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };
/// The processes' timers go in steps of this, as a node's do.
const GRID: u64 = 10 * MS;
/// Bytes of a piece of a state: a few make up the whole.
const PIECE: usize = 200;
/// Where reports go.
const COORDINATOR: usize = usize::MAX;
/// Things that happen within one millisecond at most.
const EVENTS_MOST: u32 = 50_000;
/// How long ago a process may have ended that a leader still counts on: it may have stood still for five seconds, and then
/// hears what was sent to it before.
const PATIENCE: u64 = 8_000 * MS;
/// The same where its last words may come late.
const LATEST: u64 = 14_000 * MS;
/// How soon a client asks again.
const RETRY: u64 = 300 * MS;

/// What happens.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Mail {
        from: usize,
        to: usize,
        what: Box<What>,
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
    /// A client begins or asks again.
    Client {
        client: usize,
        mark: u64,
    },
    Report(Box<GroupReport>),
    Fault,
    Wish(usize),
    /// Coordinators ask for what they want.
    Ask,
    Maps,
}

/// A run.
pub(super) struct ViewSim {
    pub(super) plan: Plan,
    pub(super) config: Config,
    pub(super) queue: Queue<Event>,
    pub(super) net: Network,
    pub(super) dice: Dice,
    pub(super) hosts: Vec<Host>,
    watches: Vec<Watch>,
    /// The last view that a process had a vote in.
    voted: Vec<Option<ViewId>>,
    pub(super) clients: Vec<Client>,
    pub(super) coordinators: Vec<Coordinator>,
    pub(super) map: Rc<PartitionMap>,
    pub(super) canons: Canons,
    pub(super) tally: Tally,
    /// When each process ended.
    pub(super) deaths: Vec<Option<u64>>,
    floor: u64,
    /// The next view was to be of processes that had just ended: no wonder if nothing goes on.
    pub(super) doomed: bool,
    pub(super) healed: bool,
    /// Clients want nothing any more.
    pub(super) quiet: bool,
    pub(super) coverage: Coverage,
    verbose: bool,
    seed: u64,
}

/// The id of a process.
pub(super) fn id(host: usize) -> NodeId {
    NodeId([host as u8 + 1; 16])
}

pub(super) fn index(node: NodeId) -> usize {
    usize::from(node.0[0]) - 1
}

impl ViewSim {
    pub(super) fn new(seed: u64, plan: Plan, mutations: Mutations, verbose: bool) -> Self {
        let addr = std::net::SocketAddr::from(([10, 0, 0, 1], 7600));
        let mut config = Config::new("n", addr, vec![addr]);
        config.limits = plan.limits;
        config.mutations = mutations;
        config.observe = true;
        config.read_lease = plan.lease;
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
            watches: Vec::new(),
            voted: Vec::new(),
            clients,
            coordinators,
            map: Rc::new(map),
            canons: Canons::default(),
            tally: Tally::default(),
            deaths: Vec::new(),
            floor: 0,
            doomed: false,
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
            sim.hosts[index(*node)].start(&sim.config, Instant::ZERO, first.clone(), &mut sink);
        }
        // The first view is known, and nobody has anything to say yet.
        let _ = sim.tally.began("the founding", &first);
        sim
    }

    pub(super) fn add_host(&mut self) {
        let host = self.hosts.len();
        let rng = Rng::from_u64(self.seed.wrapping_mul(1_000).wrapping_add(host as u64));
        let mut new = Host::new(id(host), rng);
        new.map = Some(Rc::clone(&self.map));
        self.hosts.push(new);
        self.watches.push(Watch::default());
        self.voted.push(None);
        self.deaths.push(None);
        self.wake(host, self.queue.now());
    }

    pub(super) fn now(&self) -> Instant {
        Instant::from_nanos(self.queue.now())
    }

    pub(super) fn say(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>10.3} ms  {}", self.queue.now() as f64 / MS as f64, what());
        }
    }

    fn wake(&mut self, host: usize, at: u64) {
        let at = at.max(self.queue.now()).next_multiple_of(GRID);
        if at < self.hosts[host].wake {
            self.hosts[host].wake = at;
            self.queue.push(at, Event::Wake(host));
        }
    }

    /// Lets things happen until then, or until something is reached.
    pub(super) fn run(&mut self, until: u64, reached: impl Fn(&Self) -> bool) -> Result<bool, Violation> {
        let (mut moment, mut count) = (0, 0);
        while let Some(event) = self.queue.pop(until) {
            let now = self.queue.now();
            crate::clock::note_time(now);
            if now / MS != moment {
                (moment, count) = (now / MS, 0);
            }
            count += 1;
            ensure!(count < EVENTS_MOST, Live, "the processes never rest");
            self.happen(event)?;
            if reached(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn happen(&mut self, event: Event) -> Check {
        let now = self.queue.now();
        match event {
            Event::Mail { to, .. } | Event::Request { to, .. } | Event::Wake(to)
                if self.hosts[to].crashed =>
            {
                Ok(())
            }
            Event::Mail { to, .. } | Event::Request { to, .. } if self.hosts[to].paused > now => {
                self.queue.push(self.hosts[to].paused, event);
                Ok(())
            }
            Event::Mail { from, to, what } => {
                let config = self.config.clone();
                self.turn(to, |host, now, sink| host.take(&config, now, id(from), *what, sink))
            }
            Event::Wake(host) => self.on_wake(host),
            Event::Request { to, request } => self.on_request(to, &request),
            Event::Reply { from, reply } => self.on_reply(from, &reply),
            Event::Client { client, mark } => {
                self.on_client(client, mark);
                Ok(())
            }
            Event::Report(report) => {
                self.record(&report);
                Ok(())
            }
            Event::Fault => self.on_fault(),
            Event::Wish(coordinator) => {
                self.on_wish(coordinator);
                Ok(())
            }
            Event::Ask => self.on_ask(),
            Event::Maps => self.on_maps(),
        }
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
        self.turn(host, |host, now, sink| {
            if let Some(group) =
                host.group.as_mut().filter(|group| group.poll_timeout().is_some_and(|at| at <= now))
            {
                group.handle_timeout(now, sink);
            }
        })
    }

    /// One turn of a process, and what comes of it.
    pub(super) fn turn(&mut self, at: usize, what: impl FnOnce(&mut Host, Instant, &mut Sink)) -> Check {
        let now = self.now();
        let mut sink = Sink::new();
        what(&mut self.hosts[at], now, &mut sink);
        let who = format!("process {at}");
        self.carry_out(&who, at, &mut sink)?;
        if let Some(group) = &mut self.hosts[at].group {
            // States are copied a little in every turn, as a node does it, so that much may happen meanwhile.
            let _ = group.give_piece(now, PIECE, &mut sink);
            group.take_piece(now, &mut sink);
            group.flush(now, &mut sink);
        }
        self.carry_out(&who, at, &mut sink)?;
        self.look(&who, at)?;
        if self.hosts[at]
            .group
            .as_ref()
            .is_some_and(|group| group.has_pieces() || group.next_puller().is_some())
        {
            self.wake(at, now.as_nanos() + MS);
        }
        if let Some(at_most) = self.hosts[at].group.as_ref().and_then(Group::poll_timeout) {
            self.wake(at, at_most.as_nanos());
        }
        Ok(())
    }

    fn look(&mut self, who: &str, at: usize) -> Check {
        let host = &self.hosts[at];
        self.watches[at].look(who, host.group.iter(), &mut self.canons)?;
        let Some(group) = &host.group else { return Ok(()) };
        self.tally.look(who, group)?;
        if let Some(view) = host.votes_in() {
            // A process that votes twice in one view has forgotten its promises.
            let again = host.fresh && self.voted[at].is_some_and(|voted| view <= voted);
            ensure!(!again, Ballot, "{who} votes in view {view} again, without its promises");
            self.voted[at] = Some(view);
        }
        self.hosts[at].fresh = false;
        let Some(group) = &self.hosts[at].group else { return Ok(()) };
        let broadcast = group.broadcast();
        let Some(stop) = broadcast.stop_index() else { return Ok(()) };
        let adopted = group.leads() && broadcast.read_floor() > Some(stop);
        if adopted && self.hosts[at].stopped != broadcast.promised() {
            self.hosts[at].stopped = broadcast.promised();
            self.coverage.add("views", "stop-signs adopted by a new leader", 1);
        }
        self.look_at_end(at, stop)
    }

    /// Looks at the end of a view in somebody's log: it is of no use if those that are to go on are gone.
    fn look_at_end(&mut self, at: usize, stop: LogIndex) -> Check {
        let Some(group) = &self.hosts[at].group else { return Ok(()) };
        let (view, decided) = (group.view(), group.broadcast().decided() > stop);
        let Some(entry) = group.broadcast().entry(stop) else { return Ok(()) };
        let Ok(sign) = decode_whole::<StopSign>(&entry.copied().body, "stop-sign") else { return Ok(()) };
        let next = sign.replicas;
        let key = (view, stop, next.clone());
        if !self.tally.endings.contains_key(&key) {
            self.tally.endings.insert(key.clone(), self.queue.now());
            if !self.healed && self.dice.chance(self.plan.critical) {
                self.strike(at);
            }
        }
        if decided {
            let since = self.tally.endings.get(&key).copied().unwrap_or_default();
            let died = |before: u64| {
                let died = |node: &&NodeId| self.deaths[index(**node)].is_some_and(|at| at < before);
                next.iter().filter(died).count() * 2 >= next.len()
            };
            let patience = if self.plan.late > 0 { LATEST } else { PATIENCE };
            ensure!(
                !died(since.saturating_sub(patience)),
                Live,
                "view {view} ends for {next:?} since {} ms, where many were long dead",
                since / MS
            );
            self.doomed |= died(u64::MAX);
        }
        Ok(())
    }

    /// Cuts those that the newest view has no use for off from it, perhaps with one that it has.
    fn part_views(&mut self) {
        let next = self.tally.newest().map(|start| start.replicas.clone()).unwrap_or_default();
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

    /// A process stands still, for five seconds at most: see [`PATIENCE`].
    pub(super) fn pause(&mut self, at: usize) {
        let until = self.queue.now() + self.dice.magnitude(10, 5_000) * MS;
        if self.hosts[at].paused <= self.queue.now() {
            self.hosts[at].paused = until;
        }
    }

    /// Something happens to a process at the worst moment; whether it ends.
    fn strike(&mut self, at: usize) -> bool {
        match self.dice.below(4) {
            0 => self.pause(at),
            1 => self.isolate(at),
            _ => self.crash(at),
        }
        self.hosts[at].crashed
    }

    fn count_word(&mut self, at: usize, to: &[NodeId], message: &ViewMessage) {
        let group = self.hosts[at].group.as_ref();
        let what = match message {
            ViewMessage::Ask { .. } if group.is_some_and(|group| !group.votes()) && to.len() > 1 => {
                "learners left alone that asked"
            }
            ViewMessage::Needless { .. } => "learners told that their stop-sign was lost",
            ViewMessage::Begun { leader: None, .. } => "stragglers told",
            ViewMessage::Begun { leader: Some(_), .. } => "views closed",
            _ => return,
        };
        self.coverage.add("views", what, 1);
    }

    fn carry_out(&mut self, who: &str, at: usize, sink: &mut Sink) -> Check {
        while let Some(out) = sink.pop_front() {
            match out {
                Out::Broadcast { to, message } => {
                    to.into_iter().for_each(|to| self.post(at, to, What::Broadcast(message.clone())));
                }
                Out::Bulk { to, message } => self.post(at, to, What::Bulk(message)),
                Out::Heartbeat { to, heartbeat, .. } => self.post(at, to, What::Heartbeat(heartbeat)),
                Out::View { to, message } => {
                    if let ViewMessage::Begun { start, .. } | ViewMessage::Learn(start) = &message {
                        self.tally.began(who, start)?;
                    }
                    self.say(|| {
                        format!(
                            "{at} tells {:?} {message:?}",
                            to.iter().map(|to| index(*to)).collect::<Vec<_>>()
                        )
                    });
                    self.count_word(at, &to, &message);
                    let ends = matches!(&message, ViewMessage::Begun { leader: Some(_), .. });
                    let mut struck = ends && !self.healed && self.dice.chance(self.plan.critical);
                    if struck && self.dice.coin() {
                        // Those that are left behind hear nothing of it, and go on among themselves.
                        self.part_views();
                        struck = false;
                    }
                    for to in to {
                        if !struck || self.dice.coin() {
                            self.post(at, to, What::View(message.clone()));
                        }
                    }
                    if struck && self.strike(at) {
                        sink.clear();
                    }
                }
                Out::Report(report) => {
                    for arrival in self.net.route(self.queue.now(), at, COORDINATOR, 0).into_iter().flatten()
                    {
                        self.queue.push(arrival.at, Event::Report(Box::new(report.clone())));
                    }
                }
                Out::Applied { group, index, kind, chain, digest, body } => {
                    self.canons.applied(who, group, &Applied { index, kind, chain, digest, body })?;
                }
                Out::Reply { reply, .. } => self.send_reply(at, reply),
                Out::Entered(start) => {
                    self.say(|| format!("{at} enters {start:?}"));
                    let skipped = self.voted[at].is_some_and(|voted| start.view.0 > voted.0 + 1);
                    self.coverage.add("views", "entered after others that were missed", u64::from(skipped));
                    self.tally.began(who, &start)?;
                }
                Out::Retired { by, .. } => {
                    self.say(|| format!("{at} retires by {by:?}"));
                    let learner = self.hosts[at].group.as_ref().is_some_and(|group| !group.votes());
                    let what = match (&by, learner) {
                        (None, true) => "learners that let go by themselves or by the map",
                        (None, false) => "voters made needless by the map",
                        (Some(_), true) => "learners let go by a later view",
                        (Some(_), false) => "voters let go by a later view",
                    };
                    self.coverage.add("views", what, 1);
                    self.count_broadcast(at);
                    self.hosts[at].retired(by.map(|(start, _)| start));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn post(&mut self, from: usize, to: NodeId, what: What) {
        let to = index(to);
        if to == from {
            return self.queue.push(self.queue.now(), Event::Mail { from, to, what: Box::new(what) });
        }
        for arrival in self.net.route(self.queue.now(), from, to, 0).into_iter().flatten() {
            self.queue.push(arrival.at, Event::Mail { from, to, what: Box::new(what.clone()) });
        }
    }

    fn on_request(&mut self, to: usize, request: &Request) -> Check {
        let origin = ReplyTo { handle: [request.id >> 40, 0], forwarded: false, received: Instant::ZERO };
        let mut handled = Handled::NotLeader(None);
        self.turn(to, |host, now, sink| {
            if let Some(group) = &mut host.group {
                handled = group.on_request(now, origin, Rights::ALL, request, sink);
            }
        })?;
        if let Handled::NotLeader(Some(leader)) = handled {
            let client = &mut self.clients[(request.id >> 40) as usize];
            (client.at, client.hinted) = (index(leader), true);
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
        let asked = &mut self.clients[client];
        if let Some(over) = asked.answer(&mut self.canons, reply)? {
            asked.at = from;
            self.floor = self.floor.max(over);
            let mark = asked.mark();
            let thinks = self.dice.wait(self.plan.thinks);
            self.queue.push(self.queue.now() + thinks, Event::Client { client, mark });
        }
        Ok(())
    }

    /// A client begins its next operation, or asks again for the one that is not answered.
    fn on_client(&mut self, client: usize, mark: u64) {
        let live = self.live();
        let asked = &mut self.clients[client];
        if asked.mark() != mark || self.quiet {
            return;
        }
        let now = self.queue.now();
        if asked.is_idle() {
            asked.begin(self.floor);
            if self.dice.below(8) == 0 {
                // Some do not know who led last: those that were left behind are asked too.
                asked.at = self.dice.pick(&live).unwrap_or(0);
            }
        } else if !std::mem::take(&mut asked.hinted) {
            // In the end everybody has their turn: luck is no reason to find nobody.
            let next = live.iter().copied().find(|host| *host > asked.at).or(live.first().copied());
            asked.at = if self.healed { next } else { self.dice.pick(&live) }.unwrap_or(0);
        }
        let Some(request) = asked.request() else { return };
        let (to, mark) = (asked.at, asked.mark());
        let lost = !self.healed && self.dice.chance(self.plan.loss);
        if to < self.hosts.len() && !lost {
            let at = now + self.dice.range(self.plan.delay.0, self.plan.delay.1);
            self.queue.push(at, Event::Request { to, request: Box::new(request) });
        }
        self.queue.push(now + RETRY, Event::Client { client, mark });
    }

    /// The directory takes up what a group's leader reports.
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
                self.turn(host, |host, _, sink| host.on_map(map, sink))?;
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

    /// Tells how everybody stands.
    pub(super) fn describe(&self) {
        println!("map: {:?}", self.map.partitions[0]);
        println!("newest view: {:?}", self.tally.newest());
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

    /// What the run came to.
    pub(super) fn end(mut self, seed: u64, violation: Option<Violation>) -> Views {
        (0..self.hosts.len()).for_each(|host| self.count_broadcast(host));
        self.coverage.add("views", "doomed", u64::from(self.doomed));
        self.coverage.add("views", "begun", self.tally.count() - 1);
        self.coverage.add("clients", "writes", self.clients.iter().map(|client| client.writes).sum());
        self.coverage.add("clients", "reads", self.clients.iter().map(|client| client.reads).sum());
        self.coverage.end_run();
        Views {
            seed,
            violation,
            simulated: self.queue.now(),
            views: self.tally.count(),
            answered: self.clients.iter().map(|client| client.answered).sum(),
            coverage: self.coverage,
        }
    }
}
