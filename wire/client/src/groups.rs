//! The client's state per group: the leader, the sessions, and the writes that wait for a session.
//!
//! A session's window cannot move past its oldest pending write. When the window is full, writes therefore continue in
//! another session, which is opened on demand.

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
/// The maximum number of sessions in use per group.
pub(super) const SESSIONS_MAX: usize = 32;
/// How long a spare session stays open after its last write began.
const SPARE_IDLE: Duration = Duration::from_secs(5);

/// A group as the client knows it.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// The presumed leader, from the latest reply or hint.
    pub(super) leader: Option<NodeId>,
    pub(super) probing: Probing,
    /// The cached route of the latest write.
    route: Option<Route>,
    /// The session in which new writes get their sequence numbers.
    current: Option<Window>,
    /// The other open sessions. They get new writes only after the current session's window has filled up.
    spares: Vec<Window>,
    /// The operation that is opening another session.
    pub(super) opening: Option<Key>,
    /// Writes that wait for a session or a place in its window, in the order of submission.
    pub(super) queue: VecDeque<Key>,
    /// Whether [`Client::pump`] is running for this group.
    is_pumping: bool,
}

impl Client {
    /// Gives a write a sequence number and sends it, or queues it until a session has room.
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

    /// Sends as many of a group's queued writes as its sessions allow, and opens another session if writes are left.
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
            if group.is_idle(now, idle)
                && let Some(window) = group.current.take()
            {
                self.end_session(now, &window, now + CLOSE_TIMEOUT);
                continue;
            }
            let Some(key) = group.queue.front().copied() else { return };
            let Some((session, seq)) = group.number(now) else {
                let Some(at) = group.spares.iter().position(|window| !window.is_full()) else { break };
                let spare = group.spares.swap_remove(at);
                group.switch_to(spare);
                continue;
            };
            group.queue.pop_front();
            if let Some(op) = self.ops.get_mut(key) {
                op.session = Some((session, seq.seq));
                op.ack_below = seq.ack_below;
                self.attempt(now, key);
            }
        }
        let Some(group) = self.groups.get_mut(&id) else { return };
        self.stats.sessions_stuck += group.remove_sessions(Window::is_stuck).len() as u64;
        if group.opening.is_none() && group.sessions() < SESSIONS_MAX {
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

    /// Closes unused sessions, trying until `deadline`, so that their groups can free the cached replies before the
    /// sessions expire. Later writes open new ones. A session stays open if it has a write in flight, or one whose
    /// unknown outcome may still be resolved.
    pub fn close_sessions(&mut self, now: Instant, deadline: Instant) {
        let unused: Vec<Window> = self
            .groups
            .values_mut()
            .filter(|group| group.queue.is_empty())
            .flat_map(|group| group.remove_sessions(Window::is_answered))
            .collect();
        unused.iter().for_each(|window| self.end_session(now, window, deadline));
    }

    /// Ends the spare sessions that are idle. Returns whether any spare session is left.
    pub(super) fn end_idle_spares(&mut self, now: Instant) -> bool {
        let session_idle = self.config.timeouts.session_idle;
        let is_idle = |window: &mut Window| {
            now - window.used > if window.is_answered() { SPARE_IDLE } else { session_idle }
        };
        let idle: Vec<Window> =
            self.groups.values_mut().flat_map(|group| group.spares.extract_if(.., is_idle)).collect();
        idle.iter().for_each(|window| self.end_session(now, window, now + CLOSE_TIMEOUT));
        self.groups.iter().any(|(_, group)| !group.spares.is_empty())
    }

    /// Sends `Close` for a session that is no longer used, unless one of its cached replies can still be needed.
    fn end_session(&mut self, now: Instant, window: &Window, deadline: Instant) {
        if !window.is_answered() {
            return;
        }
        self.stats.sessions_closed += 1;
        self.closing += 1;
        let mut op = Op::new(Work::Close, deadline, window.id.group);
        op.session = Some((window.id, window.ack_below()));
        let key = self.ops.insert(op);
        self.route(now, key);
    }

    /// Starts opening a session. The operation has no deadline of its own, and ends when no write waits for it.
    fn open(&mut self, now: Instant, id: GroupId) {
        let key = self.ops.insert(Op::new(Work::Open, Instant::from_nanos(u64::MAX), id));
        if let Some(group) = self.groups.get_mut(&id) {
            group.opening = Some(key);
        }
        self.route(now, key);
    }

    /// Handles the reply that opens a session.
    pub(super) fn on_opened(&mut self, now: Instant, key: Key, session: SessionId) {
        let Some(id) = self.discard(key) else { return };
        let Some(group) = self.groups.get_mut(&id) else { return };
        if group.opening == Some(key) {
            group.opening = None;
            group.switch_to(Window::new(session, now));
            if !group.spares.is_empty() {
                self.schedule_sweep(now);
            }
            self.stats.sessions += 1;
            self.pump(now, id);
        }
    }

    /// Fails the queued writes after their group refused to open a session. None of them was sent. If the group has
    /// other sessions, the writes wait for those instead.
    pub(super) fn on_open_refused(&mut self, now: Instant, key: Key, refusal: &Refusal) {
        if self
            .ops
            .get(key)
            .and_then(|op| self.groups.get(&op.group))
            .is_some_and(|group| group.sessions() > 0)
        {
            return self.back_off(now, key);
        }
        let Some(id) = self.discard(key) else { return };
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.opening = None;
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
                group.opening = None;
                self.discard(key);
                false
            }
            None => {
                self.discard(key);
                false
            }
        }
    }

    /// Forgets a session, so that later writes use another one.
    pub(super) fn drop_session(&mut self, session: SessionId) {
        if let Some(group) = self.groups.get_mut(&session.group) {
            group.remove_sessions(|window| window.id == session);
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

    /// Forgets a group's sessions after the group started a new history.
    pub(super) fn drop_sessions_of(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.remove_sessions(|_| true);
        }
    }

    /// The window of `session`, if that session is still in use.
    pub(super) fn window(&mut self, session: SessionId) -> Option<&mut Window> {
        self.groups.get_mut(&session.group)?.window(session)
    }

    /// Returns what the group's queued writes are waiting for, and the latest refusal to open their session, if any.
    pub(super) fn queued_for(&self, id: GroupId) -> (Wait, Option<Refusal>) {
        match self.groups.get(&id) {
            Some(group) if group.sessions() > 0 => (Wait::Window(id), None),
            Some(Group { opening: Some(key), .. }) => {
                let op = self.ops.get(*key);
                let wait = match op.map(|op| op.state) {
                    Some(State::Parked(wait)) => wait,
                    _ => Wait::Session(id),
                };
                (wait, op.and_then(|op| op.refusal.clone()))
            }
            _ => (Wait::Session(id), None),
        }
    }
}

/// A write's position in a session window.
struct Place {
    seq: u64,
    ack_below: u64,
}

impl Group {
    fn sessions(&self) -> usize {
        usize::from(self.current.is_some()) + self.spares.len()
    }

    fn switch_to(&mut self, window: Window) {
        self.spares.extend(self.current.replace(window));
    }

    /// Removes the sessions that match, and returns them.
    fn remove_sessions(&mut self, matches: impl Fn(&Window) -> bool) -> Vec<Window> {
        let current = self.current.take_if(|window| matches(window));
        self.spares.extract_if(.., |window| matches(window)).chain(current).collect()
    }

    /// Whether the current session has been idle long enough to expire, and so must not be used again.
    fn is_idle(&self, now: Instant, limit: Duration) -> bool {
        matches!(&self.current, Some(window) if now - window.used > limit)
    }

    /// The window of `session`, if that session is still in use.
    fn window(&mut self, session: SessionId) -> Option<&mut Window> {
        match &mut self.current {
            Some(window) if window.id == session => Some(window),
            _ => self.spares.iter_mut().find(|window| window.id == session),
        }
    }

    /// Allocates the next sequence number of the current session.
    fn number(&mut self, now: Instant) -> Option<(SessionId, Place)> {
        let window = self.current.as_mut()?;
        let seq = window.number(now)?;
        Some((window.id, Place { seq, ack_below: window.ack_below() }))
    }
}
