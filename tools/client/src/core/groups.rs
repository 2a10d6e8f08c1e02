//! The client's state per group: the leader, the session, and the writes that wait for the session.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId, SessionId};

use super::Client;
use super::dispatch::Route;
use super::operation::Work;
use super::ops::{Key, Op, State};
use super::probes::Probing;
use super::window::Window;
use crate::error::{Error, Wait};
use haystack_wire::message::client::Refusal;

/// How long the client tries to close an idle session. If that fails, the session expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A group as the client knows it.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// The presumed leader, from the latest reply or hint.
    pub(super) leader: Option<NodeId>,
    pub(super) probing: Probing,
    /// The cached route of the latest write.
    route: Option<Route>,
    pub(super) session: Session,
    /// Writes that wait for a session or a place in its window, in the order of submission.
    pub(super) queue: VecDeque<Key>,
    /// Whether [`Client::pump`] is running for this group.
    is_pumping: bool,
}

/// The state of the session that gives a group's writes their sequence numbers.
#[derive(Debug, Default)]
pub(super) enum Session {
    #[default]
    None,
    /// The given operation is opening a session.
    Opening(Key),
    Open(Window),
}

impl Client {
    /// Gives a write a sequence number and sends it, or queues it until the session has room.
    pub(super) fn enqueue(&mut self, now: Instant, key: Key, id: GroupId) {
        let idle = self.config.timeouts.session_idle;
        let group = self.groups.get_or_default(id);
        if group.queue.is_empty()
            && !group.is_idle(now, idle)
            && let Some((session, seq)) = group.number(now)
            && let Some(op) = self.ops.get_mut(key)
        {
            op.session = Some((session, seq.seq));
            op.ack_below = seq.ack_below;
            let known = group.route.filter(|route| route.generation == self.generation);
            let route = known.or_else(|| self.find_route(now, key));
            // Cache the route only when the caller submits several operations in a row. A route chosen while handling a
            // datagram or timer may still change, and a single operation gains nothing from the cache.
            if known.is_none() && self.is_submitting && self.held > 1 {
                self.groups.get_or_default(id).route = route;
            }
            return self.attempt_by(now, key, route);
        }
        let Some(op) = self.ops.get_mut(key) else { return };
        op.state = State::Queued;
        op.wake = op.deadline;
        self.wheel.arm(key.place, op.deadline);
        group.queue.push_back(key);
        self.pump(now, id);
    }

    /// Sends as many of a group's queued writes as its session window allows. Opens a new session if there is none, or
    /// if the current one has been idle long enough to expire.
    pub(super) fn pump(&mut self, now: Instant, id: GroupId) {
        // An operation that fails while getting its sequence number re-enters this function. Return early, since
        // recursing would take a stack frame per waiting write.
        let Some(group) = self.groups.get_mut(&id).filter(|group| !group.is_pumping) else { return };
        group.is_pumping = true;
        self.number_waiting(now, id);
        if let Some(group) = self.groups.get_mut(&id) {
            group.is_pumping = false;
        }
    }

    fn number_waiting(&mut self, now: Instant, id: GroupId) {
        let idle = self.config.timeouts.session_idle;
        loop {
            let Some(group) = self.groups.get_mut(&id) else { return };
            if group.is_idle(now, idle) {
                self.end_session(now, id, now + CLOSE_TIMEOUT);
                continue;
            }
            let Some(key) = group.queue.front().copied() else { return };
            let Some((session, seq)) = group.number(now) else { break };
            group.queue.pop_front();
            if let Some(op) = self.ops.get_mut(key) {
                op.session = Some((session, seq.seq));
                op.ack_below = seq.ack_below;
                self.attempt(now, key);
            }
        }
        let Some(group) = self.groups.get_mut(&id) else { return };
        if matches!(&group.session, Session::Open(window) if window.is_stuck()) {
            group.session = Session::None;
            self.stats.sessions_stuck += 1;
        }
        if matches!(group.session, Session::None) {
            self.open(now, id);
        }
    }

    /// Records that a write has ended, which may free room in the session window for a queued write.
    pub(super) fn settle(&mut self, now: Instant, session: SessionId, seq: u64, is_unknown: bool) {
        let idle = self.config.timeouts.session_idle;
        let Some(group) = self.groups.get_mut(&session.group) else { return };
        if let Some(window) = group.window(session) {
            // After an unknown outcome the ticket may still be resolved, so the group must keep the reply.
            if is_unknown { window.hold(seq) } else { window.finish(seq) }
        }
        if !group.queue.is_empty() || group.is_idle(now, idle) {
            self.pump(now, session.group);
        }
    }

    /// Stops using a group's session. Sends `Close` only if none of its cached replies can still be needed.
    pub(super) fn end_session(&mut self, now: Instant, id: GroupId, deadline: Instant) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        let is_answered = group.is_answered();
        let Session::Open(window) = core::mem::take(&mut group.session) else { return };
        if !is_answered {
            return;
        }
        self.stats.sessions_closed += 1;
        self.closing += 1;
        let mut op = Op::new(Work::Close, deadline, id);
        op.session = Some((window.id, window.ack_below()));
        let key = self.ops.insert(op);
        self.route(now, key);
    }

    /// Starts opening a session. The operation has no deadline of its own, and ends when no write waits for it.
    fn open(&mut self, now: Instant, id: GroupId) {
        let key = self.ops.insert(Op::new(Work::Open, Instant::from_nanos(u64::MAX), id));
        if let Some(group) = self.groups.get_mut(&id) {
            group.session = Session::Opening(key);
        }
        self.route(now, key);
    }

    /// Handles the reply that opens a session.
    pub(super) fn on_opened(&mut self, now: Instant, key: Key, session: SessionId) {
        let Some(id) = self.discard(key) else { return };
        let Some(group) = self.groups.get_mut(&id) else { return };
        if matches!(group.session, Session::Opening(open) if open == key) {
            group.session = Session::Open(Window::new(session, now));
            self.stats.sessions += 1;
            self.pump(now, id);
        }
    }

    /// Fails the queued writes after their group refused to open a session. None of them was sent.
    pub(super) fn on_open_refused(&mut self, now: Instant, key: Key, refusal: &Refusal) {
        let Some(id) = self.discard(key) else { return };
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.session = Session::None;
        for waiting in core::mem::take(&mut group.queue) {
            self.complete(now, waiting, Err(Error::Refused(refusal.clone())));
        }
    }

    /// Drops an `Open` operation for which no write waits any more, and then returns false. Returns true in every other
    /// case, including for other kinds of operations.
    pub(super) fn is_open_wanted(&mut self, key: Key) -> bool {
        let Some(op) = self.ops.get(key).filter(|op| matches!(op.work, Work::Open)) else { return true };
        match self.groups.get_mut(&op.group) {
            Some(group) if !group.queue.is_empty() => true,
            Some(group) => {
                group.session = Session::None;
                self.discard(key);
                false
            }
            None => {
                self.discard(key);
                false
            }
        }
    }

    /// Forgets a session, so that later writes open a new one.
    pub(super) fn drop_session(&mut self, session: SessionId) {
        if let Some(group) = self.groups.get_mut(&session.group)
            && matches!(&group.session, Session::Open(window) if window.id == session)
        {
            group.session = Session::None;
        }
    }

    /// Moves a write to another session after a split: the old group opened its session too late for the new group to
    /// inherit it. The write was never appended, so a new sequence number is safe.
    pub(super) fn renumber(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get_mut(key) else { return };
        let Some((session, seq)) = op.session.take() else { return };
        op.bound = None;
        if let Some(window) = self.window(session) {
            window.finish(seq);
        }
        self.route_again(now, key);
        self.pump(now, session.group);
    }

    /// Forgets a group's session after the group started a new history.
    pub(super) fn end_session_of(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id)
            && matches!(group.session, Session::Open(_))
        {
            group.session = Session::None;
        }
    }

    /// The window of `session`, if that is still its group's current session.
    pub(super) fn window(&mut self, session: SessionId) -> Option<&mut Window> {
        self.groups.get_mut(&session.group)?.window(session)
    }

    /// Returns what the group's queued writes are waiting for, and the latest refusal to open their session, if any.
    pub(super) fn queued_for(&self, id: GroupId) -> (Wait, Option<Refusal>) {
        match self.groups.get(&id).map(|group| &group.session) {
            Some(Session::Open(_)) => (Wait::Window(id), None),
            Some(Session::Opening(key)) => {
                let op = self.ops.get(*key);
                let wait = match op.map(|op| op.state) {
                    Some(State::Parked(wait)) => wait,
                    _ => Wait::Session(id),
                };
                (wait, op.and_then(|op| op.refusal.clone()))
            }
            Some(Session::None) | None => (Wait::Session(id), None),
        }
    }
}

/// A write's position in a session window.
struct Place {
    seq: u64,
    ack_below: u64,
}

impl Group {
    /// Whether a session is open and none of its writes is in flight or has an unknown outcome.
    pub(super) fn is_answered(&self) -> bool {
        matches!(&self.session, Session::Open(window) if window.is_answered())
    }

    /// Whether the session has been idle long enough to expire, and so must not be used again.
    fn is_idle(&self, now: Instant, limit: Duration) -> bool {
        matches!(&self.session, Session::Open(window) if now - window.used > limit)
    }

    /// The window of `session`, if that is still the current session.
    fn window(&mut self, session: SessionId) -> Option<&mut Window> {
        match &mut self.session {
            Session::Open(window) if window.id == session => Some(window),
            _ => None,
        }
    }

    /// Allocates the next sequence number of the open session.
    fn number(&mut self, now: Instant) -> Option<(SessionId, Place)> {
        let Session::Open(window) = &mut self.session else { return None };
        let seq = window.number(now)?;
        Some((window.id, Place { seq, ack_below: window.ack_below() }))
    }
}
