//! The wiring of an operation's life: admission, routing, its sequence number, its timer and its end.

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, SessionId};
use haystack_wire::link::SendError;
use haystack_wire::message::client::Refusal;

use super::Client;
use crate::completion::{Answer, Completion, OpId};
use crate::data::Request;
use crate::error::{Error, Wait};
use crate::groups::Ready;
use crate::key::Key;
use crate::large::{RESTART_PAUSE, Run};
use crate::ops::{Op, State};
use crate::retry::expire;
use crate::routing::{bind, locate};
use crate::servers::Route;
use crate::step::{Backoff, Step};
use crate::transactions::near_recovery;
use crate::window::Window;
use crate::work::Work;

impl Client {
    pub(super) fn admit(&mut self, now: Instant, op: Op) -> Result<OpId, Error> {
        let is_late = op.deadline <= now;
        let key = self.ledger.register(op, &mut self.ops, &mut self.stats)?;
        self.router.is_submitting = true;
        if is_late {
            self.follow(now, key, expire(key, &self.ops, &self.groups));
        } else {
            self.route(now, key);
        }
        self.router.is_submitting = false;
        Ok(key.id())
    }

    /// Takes the step that a component has chosen for an operation.
    pub(crate) fn follow(&mut self, now: Instant, key: Key, step: Step) {
        match step {
            Step::Wait => {}
            Step::Malformed => self.stats.malformed += 1,
            Step::Late => self.stats.late += 1,
            Step::Answer(answer) => self.complete(now, key, Ok(answer)),
            Step::Fail(Error::Unreachable(Wait::Connection)) => {
                self.complete(now, key, Err(Error::Unreachable(self.servers.connection_wait(now))))
            }
            Step::Fail(error) => self.complete(now, key, Err(error)),
            Step::Reroute => self.route_again(now, key),
            Step::BackOff(reason) => {
                if let Some(entry) = self.ops.entry(key) {
                    self.retries.back_off(now, entry, reason, &self.servers);
                }
            }
            Step::Renumber => {
                let Some(op) = self.ops.get_mut(key) else { return };
                let Some(number @ (session, _)) = op.session.take() else { return };
                op.bound = None;
                op.is_fencing = false;
                op.fenced_for = None;
                self.groups.finish(number);
                self.route_again(now, key);
                self.pump(now, session.group);
            }
            Step::Opened(session) => {
                if let Some(group) = self.groups.on_opened(now, key, session, &mut self.ops) {
                    self.stats.sessions += 1;
                    self.pump(now, group);
                }
            }
            Step::OpenRefused(refusal) => {
                for write in self.groups.cancel_open(key, &mut self.ops) {
                    self.complete(now, write, Err(Error::Refused(refusal.clone())));
                }
            }
            Step::LongValue => self.on_long_value(now, key),
            Step::Prepare => self.prepare(now, key),
            Step::Decided(at, decision) => self.on_decided(now, key, at, *decision),
            Step::KeyBusy => match near_recovery(now, key, &mut self.ops) {
                Some(transaction) => self.try_again(now, transaction),
                None => self.follow(now, key, Step::BackOff(Backoff::Overloaded)),
            },
            Step::TryAgain => self.try_again(now, key),
            Step::RestartLarge => {
                let Some(mut entry) = self.ops.entry(key) else { return };
                if entry.op.run().is_some_and(|run| !run.may_restart()) {
                    return self.follow(now, key, crate::large::conflict());
                }
                entry.back_off_until(now + RESTART_PAUSE);
                if let Some(abandoned) = entry.op.run().map(Run::abandon) {
                    self.abort_large(now, abandoned);
                }
            }
        }
    }

    /// Handles an operation's timer: its deadline, its next attempt, or an early firing at the timer wheel's horizon.
    pub(super) fn wake(&mut self, now: Instant, key: Key) {
        let Some(mut entry) = self.ops.entry(key) else { return };
        let step = match entry.op.state {
            _ if now >= entry.op.deadline => expire(key, &self.ops, &self.groups),
            State::Parked(Wait::Connection) if self.servers.is_incompatible(now) => {
                expire(key, &self.ops, &self.groups)
            }
            _ if now < entry.op.wake => return entry.wake_at(entry.op.wake),
            State::Sent(since) => self.retries.on_silence(
                now,
                entry,
                since,
                &mut self.servers,
                &mut self.groups,
                &mut self.stats,
            ),
            State::Blocked(_) => {
                entry.op.switch_daemon();
                Step::Reroute
            }
            State::Downloading => {
                let (downloads, mut io) = self.downloads();
                downloads.on_stalled(now, key, &mut io)
            }
            State::Waiting | State::Deferred => Step::Wait,
            State::BackingOff | State::Idle | State::Parked(_) | State::Queued => Step::Reroute,
        };
        self.follow(now, key, step);
    }

    /// Routes an operation: finds its group, its session and a daemon.
    pub(super) fn route(&mut self, now: Instant, key: Key) {
        let Some(mut op) = self.ops.get_mut(key) else { return };
        if self.selection.holds(op, self.servers.map.as_ref()) {
            return match self.selection.conflict.clone() {
                Some(conflict) => self.complete(now, key, Err(conflict.into())),
                None => self.park(now, key),
            };
        }
        if matches!(op.work, Work::Request(Request::Admin(..))) {
            return self.attempt(now, key);
        }
        let Some(map) = &self.servers.map else { return self.park(now, key) };
        let owned = match locate(map, op) {
            Ok(owned) => owned,
            Err(error) => return self.complete(now, key, Err(error)),
        };
        // The partition of a sole key fits it.
        let may_span =
            !matches!(op.work, Work::Request(Request::Get { .. } | Request::Write(_) | Request::Add(_)));
        if let Some(owned) = owned.filter(|_| may_span && op.work.has_slots()) {
            let is_ready = self.fit(now, key, owned);
            let Some(ready) = self.ops.get_mut(key).filter(|_| is_ready) else { return };
            op = ready;
        }
        if op.work.needs_session() && op.session.is_none() {
            let group = op.group;
            self.enqueue(now, key, group);
        } else {
            self.groups.acknowledge_more(op);
            self.attempt(now, key);
        }
    }

    /// Routes an operation again, whatever its state.
    pub(super) fn route_again(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get_mut(key) else { return };
        let group = op.group;
        if matches!(op.work, Work::Open) && !self.groups.has_queued(group) {
            return drop(self.groups.cancel_open(key, &mut self.ops));
        }
        let state = core::mem::replace(&mut op.state, State::Idle);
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

    /// Gives a write a sequence number and sends it, or queues it until a session has room.
    fn enqueue(&mut self, now: Instant, key: Key, id: GroupId) {
        let Some(entry) = self.ops.entry(key) else { return };
        let Some(group) = self.groups.number(now, id, entry) else { return self.pump(now, id) };
        let known = group.route.filter(|route| self.router.is_current(route));
        let route = known.or_else(|| {
            self.router.find(now, key, &self.ops, &self.groups, &mut self.servers, &self.retries)
        });
        // Cache the route only when the caller submits several operations in a row. A route chosen while handling a
        // datagram or timer may still change, and a single operation gains nothing from the cache.
        if known.is_none() && self.router.is_submitting && self.ledger.outstanding() > 1 {
            self.groups.get_or_default(id).route = route;
        }
        self.attempt_by(now, key, route);
    }

    /// Sends as many of a group's queued writes as its sessions allow, and opens another session if writes are left.
    fn pump(&mut self, now: Instant, id: GroupId) {
        // An operation that fails while getting its sequence number re-enters this function. Return early, since
        // recursing would take a stack frame per waiting write.
        if !self.groups.set_pumping(id, true) {
            return;
        }
        while let Some(ready) = self.groups.next_ready(now, id, &mut self.ops, &mut self.stats) {
            match ready {
                Ready::Write(key) => self.attempt(now, key),
                Ready::Close(key) => self.route(now, key),
                Ready::Open(key) => {
                    self.route(now, key);
                    break;
                }
            }
        }
        self.groups.set_pumping(id, false);
    }

    pub(super) fn end_sessions(&mut self, now: Instant, windows: &[Window], deadline: Instant) {
        for window in windows {
            if let Some(close) = self.groups.close(window, deadline, &mut self.ops, &mut self.stats) {
                self.route(now, close);
            }
        }
    }

    /// Sends an operation to the most suitable daemon.
    fn attempt(&mut self, now: Instant, key: Key) {
        let route = self.router.find(now, key, &self.ops, &self.groups, &mut self.servers, &self.retries);
        self.attempt_by(now, key, route);
    }

    /// Sends an operation on the given route, or parks it if there is none.
    fn attempt_by(&mut self, now: Instant, key: Key, route: Option<Route>) {
        let Some(mut entry) = self.ops.entry(key) else { return };
        if let Some(map) = &self.servers.map {
            bind(map, entry.op);
            if matches!(entry.op.work, Work::Commit(_))
                && let Some(step) = self.transactions.start(
                    &mut entry,
                    map,
                    self.finishes.in_flight,
                    &self.retries.answer_time,
                )
            {
                return self.follow(now, key, step);
            }
        }
        let Some(route) = route else { return self.park(now, key) };
        match self.router.attempt(now, entry, route, &mut self.servers, &mut self.stats) {
            Ok(()) => {}
            Err(SendError::TooLong) => {
                let limit = self.message_bytes as u64;
                self.complete(now, key, Err(Error::Refused(Refusal::TooLarge { limit })));
            }
            // The link is closing. The `Down` event that follows will reroute the link's operations.
            Err(_) => self.follow(now, key, Step::BackOff(Backoff::Transient)),
        }
    }

    /// Queues an operation until a daemon is connected and has sent the partition map.
    fn park(&mut self, now: Instant, key: Key) {
        let missing = self.servers.seek(now);
        let Some(mut entry) = self.ops.entry(key) else { return };
        entry.wait_in(State::Parked(missing));
        self.ops.parked.push_back(key);
    }

    /// Ends an operation and queues its completion for the caller.
    pub(super) fn complete(&mut self, now: Instant, key: Key, outcome: Result<Answer, Error>) {
        // Borrow the operation instead of moving it: it is large, and few fields are needed.
        let Some(op) = self.ops.get(key) else { return };
        let Op { state, group, session, attempts, bytes, .. } = *op;
        let resolved = match &op.work {
            Work::Request(Request::Resolve(ticket, _)) => Some((ticket.session, ticket.seq)),
            Work::Request(_) | Work::Forward(_) => None,
            _ => return self.complete_step(now, key, outcome),
        };
        self.ops.remove(key);
        self.unlist(key, state, group);
        // The caller now knows the outcome, so the group need not keep the reply any longer.
        self.settle(now, resolved.filter(|_| outcome.is_ok()), false);
        self.deliver(now, Completion { op: key.id(), outcome, attempts, group, session }, bytes);
    }

    /// Passes on the completion of an operation of this size, which has left the table.
    #[inline]
    pub(super) fn deliver(&mut self, now: Instant, completion: Completion, bytes: usize) {
        let number = completion.session;
        let is_unknown = matches!(completion.outcome, Err(Error::Unknown(_)));
        self.oversized.hand_back(completion, bytes, &mut self.ledger);
        self.settle(now, number, is_unknown);
    }

    /// Records that a write has ended, which may free room in its session's window for a queued write.
    #[inline]
    pub(super) fn settle(&mut self, now: Instant, number: Option<(SessionId, u64)>, is_unknown: bool) {
        let Some(number @ (session, _)) = number else { return };
        self.stats.unknown += u64::from(is_unknown);
        if self.groups.settle(now, number, is_unknown) {
            self.pump(now, session.group);
        }
    }

    /// Removes an operation from the table and from any queue, cancels its timer, and returns it.
    pub(super) fn take(&mut self, key: Key) -> Option<Op> {
        let op = self.ops.take(key)?;
        self.unlist(key, op.state, op.group);
        Some(op)
    }

    /// Removes an operation from the queue in which it waits, if its state has one.
    pub(super) fn unlist(&mut self, key: Key, state: State, group: GroupId) {
        let queue = match state {
            State::Parked(_) => Some(&mut self.ops.parked),
            State::Deferred => Some(&mut self.transactions.deferred),
            State::Queued => self.groups.get_mut(group).map(|group| &mut group.queue),
            State::Blocked(link) => self.servers.blocked(link),
            State::Idle | State::Sent(_) | State::BackingOff | State::Waiting | State::Downloading => None,
        };
        // The key is usually at the front, because deadlines mostly follow submission order.
        if let Some(queue) = queue
            && let Some(at) = queue.iter().position(|other| *other == key)
        {
            queue.remove(at);
        }
    }
}
