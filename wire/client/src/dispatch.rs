//! Sends operations: chooses the group and the daemon, encodes the request, and schedules retries.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, HistoryId};
use haystack_wire::link::{Endpoint, LinkId, SendError};
use haystack_wire::message::ClientMessage;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Command, Refusal, Request, RequestBody, WriteRequest};
use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::message::download::DownloadRequest;

use super::calls::Data;
use super::download::Wrapping;
use super::operation::{AdminTarget, Control, Operation, Work};
use super::ops::{Bound, Key, Op, State};
use super::servers::Suitability;
use super::{Answer, Client, Completion};
use crate::error::{Error, Usage, Wait};

/// Sends an operation's next attempt. A write must already have its sequence number, or nothing is sent.
fn send(endpoint: &mut Endpoint, now: Instant, link: LinkId, key: Key, op: &mut Op) -> Result<(), SendError> {
    let (id, group, history) = (key.request_id(op.attempts), op.group, op.history);
    let body = match &mut op.work {
        Work::User(Operation::Write(write)) if op.is_fencing => {
            let Some((session, seq)) = op.session else { return Ok(()) };
            RequestBody::Command(RequestBody::command(&Command::Resolve {
                session,
                seq,
                key: write.key().clone(),
            }))
        }
        Work::User(Operation::Write(write)) => {
            let Some((session, seq)) = op.session else { return Ok(()) };
            let request = WriteRequest { id, group, history, session, seq, ack_below: op.ack_below, write };
            return endpoint.send_batched(link, &request);
        }
        Work::User(Operation::Get { key, stale }) => RequestBody::Get { key: key.clone(), stale: *stale },
        Work::User(Operation::Scan { slots, after, limit }) => {
            RequestBody::Scan { slots: *slots, after: after.clone(), limit: *limit }
        }
        Work::User(Operation::Resolve(ticket)) => {
            let (session, seq, key) = (ticket.session, ticket.seq, ticket.key.clone());
            RequestBody::Command(RequestBody::command(&Command::Resolve { session, seq, key }))
        }
        Work::Data(_) => {
            let Some(command) = op.encode_data() else { return Ok(()) };
            RequestBody::Command(command)
        }
        Work::Open => RequestBody::Command(RequestBody::command(&Command::OpenSession)),
        Work::Close => {
            let Some((session, ack_below)) = op.session else { return Ok(()) };
            RequestBody::Command(RequestBody::command(&Command::CloseSession { session, ack_below }))
        }
        Work::Admin { request, .. } => {
            let message = match request {
                Control::Admin(request) => ClientMessage::Admin { id, request: request.clone() },
                Control::Maintain(request) => ClientMessage::Maintain { id, request: *request },
                Control::ReadQuarantine => ClientMessage::ReadQuarantine { id },
                Control::SetSplitting(setting) => ClientMessage::SetSplitting { id, setting: *setting },
                Control::Inspect(node, question) => {
                    ClientMessage::Inspect { id, node: *node, question: question.clone() }
                }
            };
            return endpoint.send(now, link, Class::Client, encode_whole(&message));
        }
    };
    let body = if op.wrapping == Wrapping::Plain { body } else { DownloadRequest::Wrapped(body).to_body() };
    endpoint.send_batched(link, &ClientMessage::Request(Request { id, group, history, body }))
}

/// Removes `key` from a queue. It is usually at the front, because deadlines mostly follow submission order.
fn unlist_from(queue: &mut VecDeque<Key>, key: Key) {
    if let Some(at) = queue.iter().position(|other| *other == key) {
        queue.remove(at);
    }
}

/// The minimum back-off, which is the timers' resolution.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The maximum back-off of a transaction that holds no locks, as a multiple of the initial back-off.
const CALL_BACKOFF_FACTOR: u32 = 5;
/// The number of retries before the timeout starts to double. When a leader dies, no daemon replies until a new one is
/// elected. At 100 ms each, these retries outlast the election, which takes four timeouts of 200 ms
/// (docs/internals/consensus.md#election).
const EAGER_RETRIES: u32 = 10;

/// The route of an attempt. It is cached, so that consecutive writes to a group need only one lookup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    link: LinkId,
    /// How long a first attempt waits for its answer.
    retry: Duration,
    /// Whether other operations are waiting for space on the link.
    is_blocked: bool,
    /// [`Client::generation`] when the route was chosen.
    pub(super) generation: u64,
}

/// The partition that an operation is for.
pub(super) fn partition_for<'m>(map: &'m PartitionMap, op: &Op) -> Option<&'m Partition> {
    if let Some(slots) = op.scanned() {
        return map.partition_of(slots.first).filter(|part| part.slots() == slots);
    }
    // A sole partition has all slots, so no key needs to be hashed.
    if map.partitions.len() == 1 && op.work.has_slot() {
        return map.partitions.first();
    }
    match op.work.slot() {
        Some(slot) => map.partition_of(slot),
        None => map.partition(op.group),
    }
}

/// Returns the current history if the operation is bound to a superseded one, or to another cluster.
pub(super) fn ended(map: &PartitionMap, op: &Op) -> Option<HistoryId> {
    let cluster = match op.work.resolves() {
        Some(ticket) => Some(ticket.cluster),
        None => op.bound.map(|bound| bound.cluster),
    };
    if cluster.is_some_and(|cluster| cluster != map.cluster) {
        return Some(map.history);
    }
    let bound = op.bound?.history;
    partition_for(map, op).map(|partition| partition.history).filter(|history| bound < *history)
}

/// Binds an operation that has a sequence number to the current history. This happens even before the operation is
/// sent, because its sequence number is invalid in any other history.
const fn bind(map: &PartitionMap, op: &mut Op) {
    if op.bound.is_none() && (op.session.is_some() || op.is_resolve()) {
        op.bound = Some(Bound { cluster: map.cluster, history: op.history });
    }
}

impl Client {
    /// Routes an operation: finds its group, its session and a daemon.
    pub(super) fn route(&mut self, now: Instant, key: Key) {
        if self.hold_for_selection(now, key) {
            return;
        }
        let Some(op) = self.ops.get_mut(key) else { return };
        if matches!(op.work, Work::Admin { .. }) {
            return self.attempt(now, key);
        }
        let Some(map) = &self.map else { return self.park(now, key) };
        let partition = partition_for(map, op);
        match partition {
            Some(partition) => (op.group, op.history) = (partition.group, partition.history),
            None if matches!(op.work, Work::User(_) | Work::Data(_)) => {
                // A valid map covers all slots, so only a scan can name a partition that does not exist.
                let gone = |SlotRange { first, last }| Usage::NoPartition { first, last }.into();
                let error = op.scanned().map_or(Error::Unreachable(Wait::Map), gone);
                return self.complete(now, key, Err(error));
            }
            None => {}
        }
        if let Some(history) = ended(map, op) {
            return self.fail_forked(now, key, history);
        }
        let group = op.group;
        let mut needs_number = op.work.needs_session() && op.session.is_none();
        if let (Work::Data(_), Some(partition)) = (&op.work, partition) {
            if !self.fit_data(now, key, partition.slots()) {
                return;
            }
            needs_number &= self.ops.get(key).is_some_and(|op| op.work.needs_session());
        }
        if needs_number {
            self.enqueue(now, key, group);
        } else {
            self.acknowledge_more(key);
            self.attempt(now, key);
        }
    }

    /// Routes an operation again, whatever its state.
    pub(super) fn route_again(&mut self, now: Instant, key: Key) {
        if !self.is_open_wanted(key) {
            return;
        }
        let Some(op) = self.ops.get_mut(key) else { return };
        let state = core::mem::replace(&mut op.state, State::Idle);
        let group = op.group;
        self.unlist(key, state, group);
        self.route(now, key);
    }

    /// Reroutes operations that the caller has already removed from their queue.
    pub(super) fn route_taken(&mut self, now: Instant, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            if let Some(op) = self.ops.get_mut(key) {
                op.state = State::Idle;
                self.route_again(now, key);
            }
        }
    }

    /// Removes an operation from the queue in which it waits, if its state has one.
    pub(super) fn unlist(&mut self, key: Key, state: State, group: GroupId) {
        match state {
            State::Parked(_) => unlist_from(&mut self.parked, key),
            State::Deferred => unlist_from(&mut self.deferred, key),
            State::Queued => {
                if let Some(group) = self.groups.get_mut(&group) {
                    unlist_from(&mut group.queue, key);
                }
            }
            State::Blocked(link) => {
                if let Some(server) = self.servers.get_mut(&link) {
                    unlist_from(&mut server.blocked, key);
                }
            }
            State::Idle | State::Sent(_) | State::BackingOff | State::Waiting | State::Downloading => {}
        }
    }

    /// Sends an operation to the most suitable daemon.
    pub(super) fn attempt(&mut self, now: Instant, key: Key) {
        let route = self.find_route(now, key);
        self.attempt_by(now, key, route);
    }

    pub(super) fn find_route(&mut self, now: Instant, key: Key) -> Option<Route> {
        let link = self.choose(now, key)?;
        let is_blocked = self.servers.get(&link).is_some_and(|server| !server.blocked.is_empty());
        Some(Route { link, retry: self.usual_retry(link), is_blocked, generation: self.generation })
    }

    /// Sends an operation on the given route, or parks it if there is none.
    pub(super) fn attempt_by(&mut self, now: Instant, key: Key, route: Option<Route>) {
        let Some(op) = self.ops.get_mut(key) else { return };
        if let Some(map) = &self.map {
            bind(map, op);
        }
        if matches!(op.work, Work::Data(_)) && self.start_transaction(now, key) {
            return;
        }
        let Some(Route { link, retry: usual, is_blocked, .. }) = route else { return self.park(now, key) };
        let Some(op) = self.ops.get_mut(key) else { return };
        let usual = op.work.data().map_or(usual, |data| usual + data.work_time());
        // Keep a timeout that earlier unanswered attempts have increased.
        op.retry = if op.attempts > 0 { op.retry.max(usual) } else { usual };
        op.wake = now + op.work.wait().map_or(op.retry, |wait| wait + op.retry);
        self.wheel.arm(key.place, op.wake.min(op.deadline));
        let sent = if is_blocked {
            Err(SendError::WouldBlock)
        } else {
            send(&mut self.endpoint, now, link, key, op)
        };
        match sent {
            Ok(()) => {
                op.begin_attempt();
                op.first_sent.get_or_insert(now);
                (op.state, op.awaits_probe) = (State::Sent(now), false);
                op.link = Some(link);
                self.stats.attempts += 1;
            }
            Err(SendError::WouldBlock) => {
                op.state = State::Blocked(link);
                self.stats.blocked += 1;
                self.generation += 1;
                if let Some(server) = self.servers.get_mut(&link) {
                    server.blocked.push_back(key);
                }
            }
            // The link is closing. The `Down` event that follows will reroute the link's operations.
            Err(SendError::Gone) => self.back_off(now, key),
            Err(SendError::TooLong) => {
                let limit = self.message_bytes as u64;
                self.complete(now, key, Err(Error::Refused(Refusal::TooLarge { limit })));
            }
        }
    }

    /// Raises `ack_below` before a write is resent, so that the group can free cached replies. The previous attempt may
    /// have been refused because those replies used too much memory.
    fn acknowledge_more(&mut self, key: Key) {
        let Some(session) = self.ops.get(key).and_then(|op| op.session) else { return };
        let Some(ack_below) = self.window(session.0).map(|window| window.ack_below()) else { return };
        if let Some(op) = self.ops.get_mut(key) {
            op.ack_below = op.ack_below.max(ack_below);
        }
    }

    /// The timeout of a first attempt: the estimated response time, but at least the configured minimum.
    fn usual_retry(&self, link: LinkId) -> Duration {
        let timeouts = &self.config.timeouts;
        let round_trip = self.endpoint.remote(link).map_or(Duration::ZERO, |remote| remote.srtt * 4);
        let most = timeouts.retry_most.max(timeouts.retry);
        self.answer_time.bound().max(round_trip).clamp(timeouts.retry, most)
    }

    /// The link to send an operation on.
    fn choose(&mut self, now: Instant, key: Key) -> Option<LinkId> {
        let op = self.ops.get(key)?;
        let (turns, id) = (op.turns as usize, op.group);
        if let Work::Admin { target, .. } = op.work {
            return self.choose_for_admin(now, target, turns);
        }
        let leader = self.groups.get(&id).and_then(|group| group.leader);
        let is_stale = matches!(op.work, Work::User(Operation::Get { stale: true, .. }));
        if turns == 0
            && !is_stale
            && let Some(link) = leader.and_then(|leader| self.endpoint.link_to(leader))
            && self.suitability(link) == Suitability::Good
        {
            return Some(link);
        }
        if let Some(leader) = leader {
            self.dial(now, leader);
        }
        self.list_candidates(id, leader);
        let first = if is_stale { turns + key.place as usize } else { turns };
        let well = self.pick(Suitability::Good, first);
        well.or_else(|| self.pick(Suitability::Poor, first))
    }

    /// Lists the links that could serve a group, best first: the leader, the replicas, the others.
    fn list_candidates(&mut self, id: GroupId, leader: Option<haystack_wire::ids::NodeId>) {
        let mut list = core::mem::take(&mut self.scratch);
        list.clear();
        let replicas = self
            .map
            .iter()
            .flat_map(|map| map.partitions.iter().filter(|partition| partition.group == id))
            .flat_map(|partition| partition.replicas.iter().copied());
        for node in leader.into_iter().chain(replicas) {
            if let Some(link) = self.endpoint.link_to(node)
                && !list.contains(&link)
            {
                list.push(link);
            }
        }
        for link in self.servers.keys() {
            if !list.contains(link) {
                list.push(*link);
            }
        }
        self.scratch = list;
    }

    /// Picks candidate number `turn`, wrapping around, among those of the given suitability.
    fn pick(&self, suitability: Suitability, turn: usize) -> Option<LinkId> {
        let fitting = || self.scratch.iter().copied().filter(|link| self.suitability(*link) == suitability);
        let count = fitting().count();
        fitting().nth(turn.checked_rem(count)?)
    }

    fn choose_for_admin(&mut self, now: Instant, target: AdminTarget, turns: usize) -> Option<LinkId> {
        let attached = self.servers.iter().filter(|(_, server)| !server.detached);
        match target {
            AdminTarget::Any => {
                self.list_candidates(GroupId::DIRECTORY, None);
                let well = self.pick(Suitability::Good, turns);
                let any = || {
                    let mut usable = self
                        .servers
                        .iter()
                        .filter(|(_, server)| !server.detached && server.foreign.is_none());
                    let count = usable.clone().count();
                    usable.nth(turns.checked_rem(count)?).map(|(link, _)| *link)
                };
                well.or_else(any)
            }
            AdminTarget::Node(node) => {
                let found =
                    attached.filter(|(_, server)| server.node == node).map(|(link, _)| *link).next_back();
                if found.is_none() {
                    self.dial(now, node);
                }
                found
            }
            AdminTarget::Address(addr) => {
                let found =
                    attached.filter(|(_, server)| server.addr == addr).map(|(link, _)| *link).next_back();
                if found.is_none() && !self.config.addresses.contains(&addr) {
                    self.config.addresses.push(addr);
                    self.endpoint.connect(now, addr);
                }
                found
            }
        }
    }

    /// Queues an operation until a daemon is connected and has sent the partition map.
    pub(super) fn park(&mut self, now: Instant, key: Key) {
        let missing = self.missing();
        if missing == Wait::Connection {
            for addr in &self.config.addresses {
                self.endpoint.connect(now, *addr);
            }
        }
        let Some(op) = self.ops.get_mut(key) else { return };
        op.state = State::Parked(missing);
        op.wake = op.deadline;
        self.wheel.arm(key.place, op.deadline);
        self.parked.push_back(key);
    }

    /// Backs off after a transient refusal, such as overload.
    pub(super) fn back_off(&mut self, now: Instant, key: Key) {
        self.back_off_at_least(now, key, self.config.timeouts.backoff);
    }

    /// Backs off after `Overloaded`. Transactions get a shorter maximum pause: one that found a key locked has already
    /// waited at the leader, and a long pause would let newer transactions starve it.
    pub(super) fn back_off_overloaded(&mut self, now: Instant, key: Key) {
        let backoff = self.config.timeouts.backoff;
        let most = match self.ops.get(key).and_then(|op| op.work.data()) {
            Some(data) if data.holds_locks() => backoff,
            Some(Data::Transaction(_) | Data::LargeStep(_)) => backoff * CALL_BACKOFF_FACTOR,
            _ => return self.back_off(now, key),
        };
        self.rest_between(now, key, PAUSE_MIN, most);
    }

    /// Backs off while the group changes its leader, replicas or slots. That usually takes a few round trips, so the
    /// first pause is one round trip.
    pub(super) fn pause(&mut self, now: Instant, key: Key) {
        let link = self.ops.get(key).and_then(|op| op.link);
        let trip = link.and_then(|link| self.endpoint.remote(link)).map_or(Duration::ZERO, |link| link.srtt);
        self.back_off_at_least(now, key, trip.max(PAUSE_MIN).min(self.config.timeouts.backoff));
    }

    /// Backs off exponentially, with jitter.
    fn back_off_at_least(&mut self, now: Instant, key: Key, least: Duration) {
        self.rest_between(now, key, least, self.config.timeouts.backoff_most);
    }

    fn rest_between(&mut self, now: Instant, key: Key, least: Duration, most: Duration) {
        let most = most.max(least);
        let Some(op) = self.ops.get_mut(key) else { return };
        op.backoff = (op.backoff * 2).clamp(least, most);
        let half = (op.backoff / 2).as_nanos() as u64;
        let back_off = Duration::from_nanos(half + self.rng.below(half.max(1)));
        op.state = State::BackingOff;
        op.immediate_retries = 0;
        op.wake = now + back_off;
        self.wheel.arm(key.place, op.wake.min(op.deadline));
    }

    /// Handles an attempt that has timed out.
    pub(super) fn on_silence(&mut self, now: Instant, key: Key, since: Instant) {
        let most = self.config.timeouts.retry_most.max(self.answer_time.bound());
        // Mark the daemon as suspect, unless the request is a long poll, for which silence is normal.
        let link = self.ops.get(key).filter(|op| op.work.wait().is_none()).and_then(|op| op.link);
        if let Some(link) = link {
            self.suspect(link, since);
        }
        let Some(op) = self.ops.get_mut(key) else { return };
        if !op.work.may_repeat() {
            op.wake = op.deadline;
            return self.wheel.arm(key.place, op.deadline);
        }
        // A healthy leader is silent while its executor works. Only an unanswered inquiry calls for another daemon.
        if matches!(op.work.data(), Some(Data::Forward(forward)) if !forward.is_inquiring) {
            return self.route_again(now, key);
        }
        let retry = link.map_or(self.config.timeouts.retry, |link| self.usual_retry(link));
        if self.awaits_probe(now, key, retry) {
            return;
        }
        let Some(op) = self.ops.get_mut(key) else { return };
        op.turns = op.turns.wrapping_add(1);
        op.silences += 1;
        if op.silences > EAGER_RETRIES {
            op.retry = (op.retry * 2).min(most);
        }
        self.stats.retries += 1;
        self.route_again(now, key);
    }

    /// Handles an operation that has waited too long for space on its link.
    pub(super) fn on_blocked_too_long(&mut self, now: Instant, key: Key) {
        if let Some(op) = self.ops.get_mut(key) {
            op.turns = op.turns.wrapping_add(1);
        }
        self.route_again(now, key);
    }

    /// Fails an operation whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get(key) else { return };
        let (wait, mut refusal) = match op.state {
            State::Parked(wait) => (wait, None),
            State::Queued => self.queued_for(op.group),
            State::Deferred => (Wait::Window(op.group), None),
            State::Blocked(_) => (Wait::Link, None),
            State::Idle => (Wait::Nothing, None),
            _ if matches!(op.work, Work::Admin { .. }) => (Wait::Daemon, None),
            State::Sent(_) | State::BackingOff | State::Waiting | State::Downloading => {
                (Wait::Answer(op.group), None)
            }
        };
        refusal = op.refusal.clone().or(refusal);
        let error = match (op.session, op.may_be_appended(), refusal) {
            (Some(_), true, _) => match op.ticket() {
                Some(ticket) => Error::Unknown(ticket),
                None => Error::Timeout(wait),
            },
            (_, false, Some(refusal)) => Error::Refused(refusal),
            (_, false, None) => Error::Unreachable(wait),
            (None, true, _) => Error::Timeout(wait),
        };
        self.complete(now, key, Err(error));
    }

    /// Ends an operation and queues its completion for the caller.
    pub(super) fn complete(&mut self, now: Instant, key: Key, outcome: Result<Answer, Error>) {
        // Borrow the operation instead of moving it: it is large, and few fields are needed.
        let Some(op) = self.ops.get(key) else { return };
        match (&op.work, &outcome) {
            (Work::Data(_), Err(error)) => return self.complete_data(now, key, Err(error.clone())),
            (work, Err(error)) if work.is_inspection() => {
                return self.complete_inspection(key, Err(error.clone()));
            }
            _ => {}
        }
        let Op { state, group, session, attempts, bytes, .. } = *op;
        let is_close = matches!(op.work, Work::Close);
        let resolved = match &op.work {
            Work::User(Operation::Resolve(ticket)) if outcome.is_ok() => Some((ticket.session, ticket.seq)),
            _ => None,
        };
        self.discard(key);
        self.unlist(key, state, group);
        if is_close {
            // No caller waits for a `Close`. If it failed, the session expires by itself.
            self.closing -= 1;
            return;
        }
        let is_unknown = matches!(outcome, Err(Error::Unknown(_)));
        if let Some((session, seq)) = resolved
            && let Some(window) = self.window(session)
        {
            window.finish(seq);
        }
        self.held_bytes -= bytes;
        self.completions.push_back(Completion { op: key.id(), outcome, attempts, group, session });
        if let Some((session, seq)) = session {
            self.stats.unknown += u64::from(is_unknown);
            self.settle(now, session, seq, is_unknown);
        }
    }

    /// Removes an operation from the table and from any queue, cancels its timer, and returns it.
    pub(super) fn take(&mut self, key: Key) -> Option<Op> {
        let op = self.ops.take(key)?;
        self.wheel.disarm(key.place);
        self.unlist(key, op.state, op.group);
        Some(op)
    }

    /// Removes an operation without queuing a completion, and returns its group.
    pub(super) fn discard(&mut self, key: Key) -> Option<GroupId> {
        self.wheel.disarm(key.place);
        self.ops.remove(key)
    }
}
