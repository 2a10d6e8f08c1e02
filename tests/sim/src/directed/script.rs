//! Drives the group harness from a script, which controls the clocks, timers and message delivery.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use haystack_core::broadcast::{Limits, Role};
use haystack_core::config::Config;
use haystack_core::group::{Group, Handled, Out, Sink, first_view};
use haystack_core::mutation::Mutations;
use haystack_kit::{Faults, Network};
use haystack_wire::Instant;
use haystack_wire::ids::{HistoryId, LogIndex, NodeId, SessionId};
use haystack_wire::keys::Rights;
use haystack_wire::message::client::{Command, Outcome, Request, RequestBody, Write};
use haystack_wire::rng::Rng;

use crate::check::linear::{Action, Answer, Call, Verdict, search};
use crate::check::references::ReferenceLogs;
use crate::check::{Check, Violation, ensure};
use crate::harness::{GROUP, Harness, Host, Message, Packet, SLOTS, config, id, index, origin};
use crate::value;

/// The one key that is written.
const KEY: &[u8] = b"k0";
/// The simulated time per step.
const STEP: Duration = Duration::from_millis(5);
/// The maximum number of steps to wait for a condition.
const STEPS_MAX: u32 = 1_000;
/// The maximum number of messages in one step. Exceeding it is reported as a busy loop.
const MESSAGES_MAX: u32 = 100_000;

/// A schedule's decision on how to deliver a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    Arrive,
    Lost,
    /// The message is held until the schedule releases it.
    Held,
    /// The message is delivered, and a duplicate is held until the schedule releases it.
    Repeated,
}

type Filter = Box<dyn FnMut(&Packet) -> Delivery>;

/// One group's replicas, their network, and the client's history.
pub(super) struct Script {
    hosts: Vec<Host>,
    now: Instant,
    /// The percentage by which the other replicas' clocks run faster than that of replica 0.
    fast: u32,
    network: Network<Message>,
    held: VecDeque<Packet>,
    /// The replicas whose timers fire. The others only react to messages.
    awake: Vec<bool>,
    filter: Option<Filter>,
    references: ReferenceLogs,
    session: SessionId,
    /// The client's operations. The operation at index `i` has request ID `i + 1`.
    calls: Vec<Call>,
    moment: u64,
}

impl Script {
    /// Creates `count` connected replicas, elects replica 0 and opens a session.
    pub(super) fn new(count: usize, limits: Limits, mutations: Mutations) -> Result<Self, Violation> {
        Self::with(count, &config(limits, Duration::ZERO, mutations), 0)
    }

    /// Three replicas with one-second leases, led by replica 0. The other clocks run `fast` percent faster.
    pub(super) fn leased(mutations: Mutations, fast: u32) -> Result<Self, Violation> {
        Self::with(3, &config(Limits::default(), Duration::from_secs(1), mutations), fast)
    }

    fn with(count: usize, config: &Config, fast: u32) -> Result<Self, Violation> {
        let now = Instant::from_nanos(1_000_000_000);
        let view = first_view(GROUP, (0..count).map(id).collect(), Some(SLOTS));
        let host = |at| Host::new(id(at), config.clone(), Rng::from_u64(at as u64 + 1));
        let mut hosts: Vec<Host> = (0..count).map(host).collect();
        hosts.iter_mut().for_each(|host| host.start(now, view.clone(), &mut Sink::new()));
        let mut script = Self {
            hosts,
            now,
            fast,
            network: Network::new(0, Faults::NONE),
            held: VecDeque::new(),
            awake: vec![true; count],
            filter: None,
            references: ReferenceLogs::default(),
            session: SessionId { group: GROUP, index: LogIndex::ZERO },
            calls: Vec::new(),
            moment: 0,
        };
        script.elect(0)?;
        script.all_awake();
        script.request(0, script.now, RequestBody::Command(RequestBody::command(&Command::OpenSession)))?;
        script.run(200)?;
        Ok(script)
    }

    pub(super) fn group(&self, replica: usize) -> &Group {
        self.hosts[replica].group.as_ref().expect("scripts never drop a replica")
    }

    /// Reports a round trip to this replica that is long enough for its read rounds to overlap.
    pub(super) fn overlap_read_rounds(&mut self, replica: usize) {
        let group = self.hosts[replica].group.as_mut().expect("scripts never drop a replica");
        group.set_delays(STEP, STEP, Duration::ZERO);
    }

    /// Connects these replicas to each other, and cuts all other links.
    pub(super) fn link_only(&mut self, linked: &[usize]) {
        self.network.connect(self.hosts.len(), |a, b| linked.contains(&a) && linked.contains(&b));
    }

    pub(super) fn only_awake(&mut self, awake: &[usize]) {
        self.awake = (0..self.hosts.len()).map(|replica| awake.contains(&replica)).collect();
    }

    pub(super) fn all_awake(&mut self) {
        self.awake.fill(true);
    }

    /// Installs a filter for all messages on uncut links.
    pub(super) fn filter(&mut self, filter: impl FnMut(&Packet) -> Delivery + 'static) {
        self.filter = Some(Box::new(filter));
    }

    pub(super) fn clear_filter(&mut self) {
        self.filter = None;
    }

    pub(super) fn held(&self) -> usize {
        self.held.len()
    }

    /// Removes the filter and delivers the held messages, even across links that were cut since.
    pub(super) fn release(&mut self) -> Check {
        self.clear_filter();
        while let Some(packet) = self.held.pop_front() {
            self.deliver(packet)?;
        }
        self.settle()
    }

    /// Fires only `replica`'s timers until it starts its prepare phase.
    pub(super) fn campaign(&mut self, replica: usize) -> Check {
        self.awake_until(replica, |group| matches!(group.broadcast().role(), Role::Leader { .. }))
    }

    /// Fires only `replica`'s timers until it is an established leader.
    pub(super) fn elect(&mut self, replica: usize) -> Check {
        self.awake_until(replica, Group::leads)
    }

    fn awake_until(&mut self, replica: usize, reached: impl Fn(&Group) -> bool) -> Check {
        self.only_awake(&[replica]);
        self.run_until(|script| reached(script.group(replica)))
    }

    /// Advances time until `reached` holds.
    pub(super) fn run_until(&mut self, reached: impl Fn(&Self) -> bool) -> Check {
        for _ in 0..STEPS_MAX {
            if reached(self) {
                return Ok(());
            }
            self.step()?;
        }
        ensure!(false, Live, "the schedule's condition is never reached");
        Ok(())
    }

    pub(super) fn run(&mut self, millis: u64) -> Check {
        let until = self.now + Duration::from_millis(millis);
        while self.now < until {
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Check {
        self.now += STEP;
        crate::clock::note_time(self.now.as_nanos());
        for replica in 0..self.hosts.len() {
            let now = self.clock(replica);
            if self.awake[replica] && self.group(replica).poll_timeout().is_some_and(|at| at <= now) {
                self.iterate(replica, Host::handle_timeout)?;
            }
        }
        self.settle()
    }

    /// Delivers messages until none is in flight.
    fn settle(&mut self) -> Check {
        for _ in 0..MESSAGES_MAX {
            let Some(packet) = self.network.receive(self.now.as_nanos()) else { return Ok(()) };
            match self.filter.as_mut().map_or(Delivery::Arrive, |filter| filter(&packet)) {
                Delivery::Arrive => self.deliver(packet)?,
                Delivery::Lost => {}
                Delivery::Held => self.held.push_back(packet),
                Delivery::Repeated => {
                    self.held.push_back(packet.clone());
                    self.deliver(packet)?;
                }
            }
        }
        ensure!(false, Live, "the replicas never stop sending");
        Ok(())
    }

    fn request(&mut self, at: usize, now: Instant, body: RequestBody) -> Check {
        let request = Request { id: self.calls.len() as u64, group: GROUP, history: HistoryId(0), body };
        ensure!(self.submit(at, now, &request)? == Handled::Taken, Live, "replica {at} refuses a request");
        Ok(())
    }

    /// Submits and records an operation. The replica must consider itself the leader.
    fn call(&mut self, at: usize, now: Instant, action: Action, body: RequestBody) -> Check {
        self.moment += 1;
        self.calls.push(Call { start: self.moment, end: None, action, answer: Answer::Unknown });
        self.request(at, now, body)
    }

    /// Submits `times` writes to a replica before any message is delivered.
    pub(super) fn write(&mut self, at: usize, times: usize) -> Check {
        for _ in 0..times {
            let number = self.calls.len() as u64 + 1;
            let write = Write::Put { key: Bytes::from_static(KEY), value: value::encode(number, 40) };
            let command = Command::Write { session: self.session, seq: number, ack_below: 1, write };
            let body = RequestBody::Command(RequestBody::command(&command));
            self.call(at, self.clock(at), Action::Put(number), body)?;
        }
        self.settle()
    }

    pub(super) fn read(&mut self, at: usize) -> Check {
        self.read_with_clock(at, self.clock(at))
    }

    /// Submits a read to `voter`, which forwards it with its vote to the replica that it should take for the `leader`.
    pub(super) fn read_through(&mut self, voter: usize, leader: usize) -> Check {
        let request = self.begin_read();
        self.forward_with_vote(voter, id(leader), &request);
        self.settle()
    }

    /// Submits a read to `leader` with a vote for its ballot, from a node that is not in the view.
    pub(super) fn read_through_learner(&mut self, leader: usize) -> Check {
        let request = self.begin_read();
        let learner = id(self.hosts.len());
        let vote = self.group(leader).vote_for(id(leader)).expect("a leader is promised to itself");
        self.act(leader, |group, now, sink| {
            group.on_request(now, origin(&request), Rights::ALL, &request, sink);
            group.on_vote(learner, vote, origin(&request), request.id);
        })
    }

    fn begin_read(&mut self) -> Request {
        self.moment += 1;
        self.calls.push(Call { start: self.moment, end: None, action: Action::Get, answer: Answer::Unknown });
        let body = RequestBody::Get { key: Bytes::from_static(KEY), stale: false };
        Request { id: self.calls.len() as u64, group: GROUP, history: HistoryId(0), body }
    }

    /// Changes the length of the leases that `replica` requests.
    pub(super) fn set_lease(&mut self, replica: usize, millis: u64) -> Check {
        self.act(replica, |group, _, _| group.set_lease(Duration::from_millis(millis)))
    }

    /// Submits a read to a replica whose clock shows `now`. Passing an earlier time simulates a replica that was paused
    /// just after checking its clock.
    pub(super) fn read_with_clock(&mut self, at: usize, now: Instant) -> Check {
        self.call(at, now, Action::Get, RequestBody::Get { key: Bytes::from_static(KEY), stale: false })?;
        self.settle()
    }

    pub(super) const fn now(&self) -> Instant {
        self.now
    }

    /// Makes `replica` campaign at once, as if the previous view's leader had named it as its successor.
    pub(super) fn name_successor(&mut self, replica: usize) -> Check {
        self.act(replica, |group, now, sink| group.succeed(now, Some(id(replica)), sink))
    }

    /// Makes the leader `from` hand its leadership over to the replica `to`.
    pub(super) fn hand_over(&mut self, from: usize, to: usize) -> Check {
        self.act(from, |group, now, sink| _ = group.hand_over_to(now, id(to), sink))
    }

    fn act(&mut self, at: usize, action: impl Fn(&mut Group, Instant, &mut Sink)) -> Check {
        self.iterate(at, |host, now, sink| host.group.iter_mut().for_each(|group| action(group, now, sink)))?;
        self.settle()
    }

    /// Isolates a leader, and fires only its timers until it steps down.
    pub(super) fn depose(&mut self, replica: usize) -> Check {
        self.link_only(&[]);
        self.awake_until(replica, |group| matches!(group.broadcast().role(), Role::Follower { .. }))
    }

    /// Whether the last operation was answered.
    pub(super) fn is_answered(&self) -> bool {
        self.calls.last().is_some_and(|call| call.end.is_some())
    }

    /// Heals the network, then checks that the logs converge and the history is linearizable.
    pub(super) fn end(mut self) -> Check {
        self.clear_filter();
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        self.link_only(&all);
        self.all_awake();
        self.run(6_000)?;
        let leader = all.iter().find(|replica| self.group(**replica).leads()).copied();
        if let Some(leader) = leader {
            self.read(leader)?;
        }
        self.run(1_000)?;
        let is_violated = matches!(search(&self.calls, 100_000), Verdict::Violation(_));
        ensure!(!is_violated, Linearizable, "the history has no linearization: {:?}", self.calls);
        let len = self.references.group(GROUP).len();
        let equal = all.iter().all(|replica| self.group(*replica).broadcast().applied().0 == len);
        ensure!(equal && self.is_answered(), Live, "the replicas' logs do not converge");
        Ok(())
    }
}

impl Harness for Script {
    const PIECE_BYTES: usize = 128 << 10;

    fn host(&mut self, at: usize) -> (&mut Host, &mut ReferenceLogs) {
        (&mut self.hosts[at], &mut self.references)
    }

    fn clock(&self, replica: usize) -> Instant {
        let ahead = if replica == 0 { 0 } else { self.fast };
        Instant::from_nanos(self.now.as_nanos() / 100 * u64::from(100 + ahead))
    }

    fn send(&mut self, from: usize, to: NodeId, message: Message) {
        self.network.send(self.now.as_nanos(), from, index(to), message);
    }

    fn handle_output(&mut self, who: &str, _: usize, out: Out, _: &mut Sink) -> Check {
        let Out::Reply { reply, .. } = out else { return Ok(()) };
        // Request 0 opens the session.
        let Some(at) = reply.id.checked_sub(1).map(|at| at as usize) else {
            if let Outcome::Opened { session } = reply.outcome {
                self.session = session;
            }
            return Ok(());
        };
        self.moment += 1;
        let call = &mut self.calls[at];
        ensure!(call.end.is_none(), Once, "{who} answers request {} again", reply.id);
        match reply.outcome {
            Outcome::Applied { at: index, effect } => {
                call.end = Some(self.moment);
                call.answer = Answer::Done(None);
                self.references.group(GROUP).answered(who, (self.session, at as u64 + 1), index, &effect)?;
            }
            Outcome::Read { at: index, found } => {
                let held = found.as_ref().and_then(|found| value::decode(&found.value));
                call.end = Some(self.moment);
                call.answer = Answer::Done(held);
                self.references.group(GROUP).read(who, KEY, index, found.as_ref())?;
            }
            // The checker treats any other outcome as pending forever.
            _ => {}
        }
        Ok(())
    }

    /// Completes pending snapshot work at once, so that scripts need not wait for it.
    fn after_iteration(&mut self, _: &str, at: usize) -> Check {
        if self.hosts[at].is_transferring() { self.iterate(at, |_, _, _| {}) } else { Ok(()) }
    }
}
