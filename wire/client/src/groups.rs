//! The client's state per group: the leader, the sessions, and the writes that wait for a session.
//!
//! A session's window cannot move past its oldest pending write. When the window is full, writes therefore continue in
//! another session, which is opened on demand.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId, SessionId};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::sorted::SortedMap;

use crate::error::Wait;
use crate::key::Key;
use crate::ops::{Entry, Op, Ops, State};
use crate::probes::Probing;
use crate::servers::Route;
use crate::stats::Stats;
use crate::window::Window;
use crate::work::Work;

/// How long the client tries to close an idle session. If that fails, the session expires by itself.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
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
    pub(super) route: Option<Route>,
    /// The session in which new writes get their sequence numbers.
    current: Option<Window>,
    /// The other open sessions. They get new writes only after the current session's window has filled up.
    spares: Vec<Window>,
    /// The operation that is opening another session.
    opening: Option<Key>,
    /// Writes that wait for a session or a place in its window, in the order of submission.
    pub(super) queue: VecDeque<Key>,
    /// Whether the client is sending the queued writes.
    is_pumping: bool,
}

/// An operation that a group has ready.
pub(super) enum Ready {
    /// A write that has just got its sequence number.
    Write(Key),
    Close(Key),
    /// The queued writes wait for this `Open`.
    Open(Key),
}

pub(super) struct Groups {
    all: SortedMap<GroupId, Group>,
    session_idle: Duration,
    /// The number of sessions being closed.
    pub(super) closing: usize,
}

impl Groups {
    pub(super) fn new(session_idle: Duration) -> Self {
        Self { all: SortedMap::default(), session_idle, closing: 0 }
    }

    pub(super) fn leader(&self, id: GroupId) -> Option<NodeId> {
        self.all.get(&id)?.leader
    }

    pub(super) fn get_mut(&mut self, id: GroupId) -> Option<&mut Group> {
        self.all.get_mut(&id)
    }

    pub(super) fn get_or_default(&mut self, id: GroupId) -> &mut Group {
        self.all.entry(id).or_default()
    }

    /// Gives a write a sequence number and returns its group, or queues the write until a session has room.
    #[inline]
    pub(super) fn number(&mut self, now: Instant, id: GroupId, mut entry: Entry<'_>) -> Option<&Group> {
        let group = self.all.entry(id).or_default();
        if group.queue.is_empty()
            && !group.is_idle(now, self.session_idle)
            && let Some(place) = group.number(now)
        {
            place.give_to(entry.op);
            return Some(group);
        }
        entry.wait_in(State::Queued);
        group.queue.push_back(entry.key);
        None
    }

    /// Marks the start or the end of sending a group's queued writes. Returns whether that changed anything.
    pub(super) fn set_pumping(&mut self, id: GroupId, is_pumping: bool) -> bool {
        self.all
            .get_mut(&id)
            .is_some_and(|group| core::mem::replace(&mut group.is_pumping, is_pumping) != is_pumping)
    }

    /// Returns the next queued write that a session has room for, or an operation that makes room.
    pub(super) fn next_ready(
        &mut self,
        now: Instant,
        id: GroupId,
        ops: &mut Ops,
        stats: &mut Stats,
    ) -> Option<Ready> {
        loop {
            let group = self.all.get_mut(&id)?;
            if group.is_idle(now, self.session_idle)
                && let Some(window) = group.current.take()
            {
                match self.close(&window, now + CLOSE_TIMEOUT, ops, stats) {
                    Some(close) => return Some(Ready::Close(close)),
                    None => continue,
                }
            }
            let key = *group.queue.front()?;
            if let Some(place) = group.number(now) {
                group.queue.pop_front();
                let Some(op) = ops.get_mut(key) else { continue };
                place.give_to(op);
                return Some(Ready::Write(key));
            } else if let Some(at) = group.spares.iter().position(|window| !window.is_full()) {
                let spare = group.spares.swap_remove(at);
                group.switch_to(spare);
            } else {
                // A stuck session is forgotten but not closed, so its tickets can be resolved until it expires.
                stats.sessions_stuck += group.remove_sessions(Window::is_stuck).len() as u64;
                if group.opening.is_some() || group.sessions() >= SESSIONS_MAX {
                    return None;
                }
                // An `Open` has no deadline of its own, and ends when no write waits for it.
                group.opening = Some(ops.insert(Op::new(Work::Open, Instant::from_nanos(u64::MAX), id)));
                return group.opening.map(Ready::Open);
            }
        }
    }

    /// Records that a write has ended. Returns whether its group may have an operation ready now.
    #[inline]
    pub(super) fn settle(
        &mut self,
        now: Instant,
        (session, seq): (SessionId, u64),
        is_unknown: bool,
    ) -> bool {
        let Some(group) = self.all.get_mut(&session.group) else { return false };
        if let Some(window) = group.window(session) {
            // After an unknown outcome the ticket may still be resolved, so the group must keep the reply.
            if is_unknown { window.hold(seq) } else { window.finish(seq) }
        }
        !group.queue.is_empty() || group.is_idle(now, self.session_idle)
    }

    /// Records that the reply to a write is no longer needed.
    pub(super) fn finish(&mut self, (session, seq): (SessionId, u64)) {
        if let Some(window) = self.window(session) {
            window.finish(seq);
        }
    }

    /// Raises `ack_below` before a write is resent, so that the group can free cached replies. The previous attempt may
    /// have been refused because those replies used too much memory.
    pub(super) fn acknowledge_more(&mut self, op: &mut Op) {
        // The write itself is not finished, so `ack_below` cannot pass its own number.
        if let Some(window) = op.session.and_then(|(session, _)| self.window(session)) {
            op.ack_below = op.ack_below.max(window.ack_below());
        }
    }

    /// Removes the sessions that no write needs any more.
    pub(super) fn take_unused(&mut self) -> Vec<Window> {
        let groups = self.all.values_mut().filter(|group| group.queue.is_empty());
        groups.flat_map(|group| group.remove_sessions(Window::is_answered)).collect()
    }

    /// Removes the spare sessions that are idle.
    pub(super) fn take_idle_spares(&mut self, now: Instant) -> Vec<Window> {
        let is_idle = |window: &mut Window| {
            now - window.used > if window.is_answered() { SPARE_IDLE } else { self.session_idle }
        };
        self.all.values_mut().flat_map(|group| group.spares.extract_if(.., is_idle)).collect()
    }

    pub(super) fn has_spares(&self) -> bool {
        self.all.values().any(|group| !group.spares.is_empty())
    }

    /// Creates the `Close` for a session that is no longer used, unless one of its cached replies can still be needed.
    pub(super) fn close(
        &mut self,
        window: &Window,
        deadline: Instant,
        ops: &mut Ops,
        stats: &mut Stats,
    ) -> Option<Key> {
        if !window.is_answered() {
            return None;
        }
        stats.sessions_closed += 1;
        self.closing += 1;
        let mut op = Op::new(Work::Close, deadline, window.id.group);
        op.session = Some((window.id, window.ack_below()));
        Some(ops.insert(op))
    }

    /// Ends an `Open` that has succeeded. Returns the group if it uses the session.
    pub(super) fn on_opened(
        &mut self,
        now: Instant,
        key: Key,
        session: SessionId,
        ops: &mut Ops,
    ) -> Option<GroupId> {
        let id = ops.remove(key)?;
        let group = self.all.get_mut(&id).filter(|group| group.opening == Some(key))?;
        group.opening = None;
        group.switch_to(Window::new(session, now));
        if !group.spares.is_empty() {
            ops.schedule_sweep(now);
        }
        Some(id)
    }

    /// Ends an `Open` without a session, and returns the writes that have waited for it. None of them was sent.
    pub(super) fn cancel_open(&mut self, key: Key, ops: &mut Ops) -> VecDeque<Key> {
        let Some(group) = ops.remove(key).and_then(|id| self.all.get_mut(&id)) else {
            return VecDeque::new();
        };
        group.opening = None;
        core::mem::take(&mut group.queue)
    }

    pub(super) fn has_queued(&self, id: GroupId) -> bool {
        self.all.get(&id).is_some_and(|group| !group.queue.is_empty())
    }

    pub(super) fn has_sessions(&self, id: GroupId) -> bool {
        self.all.get(&id).is_some_and(|group| group.sessions() > 0)
    }

    /// Forgets a session, so that later writes use another one.
    pub(super) fn drop_session(&mut self, session: SessionId) {
        if let Some(group) = self.all.get_mut(&session.group) {
            group.remove_sessions(|window| window.id == session);
        }
    }

    /// Forgets a group's sessions after the group started a new history.
    pub(super) fn drop_sessions_of(&mut self, id: GroupId) {
        if let Some(group) = self.all.get_mut(&id) {
            group.remove_sessions(|_| true);
        }
    }

    /// The window of `session`, if that session is still in use.
    fn window(&mut self, session: SessionId) -> Option<&mut Window> {
        self.all.get_mut(&session.group)?.window(session)
    }

    /// Returns what the group's queued writes are waiting for, and the latest refusal to open their session, if any.
    pub(super) fn queued_for(&self, id: GroupId, ops: &Ops) -> (Wait, Option<Refusal>) {
        match self.all.get(&id) {
            Some(group) if group.sessions() > 0 => (Wait::Window(id), None),
            Some(Group { opening: Some(key), .. }) => {
                let op = ops.get(*key);
                let wait = match op.map(|op| op.state) {
                    Some(State::Parked(wait)) => wait,
                    _ => Wait::Session(id),
                };
                (wait, op.and_then(|op| op.refusal.clone()))
            }
            _ => (Wait::Session(id), None),
        }
    }

    /// Forgets the groups that a new map lacks or shows in a new history, and the leaders that have lost their replicas.
    /// Returns all queued writes, whose slots may have moved.
    pub(super) fn adopt(
        &mut self,
        old: Option<&PartitionMap>,
        map: &PartitionMap,
        ops: &mut Ops,
    ) -> VecDeque<Key> {
        let is_other = old.is_some_and(|old| old.cluster != map.cluster);
        let mut waiting = VecDeque::new();
        self.all.retain(|id, group| {
            waiting.append(&mut group.queue);
            let before = old.and_then(|old| old.partition(*id));
            let after = map
                .partition(*id)
                .filter(|after| !is_other && before.is_none_or(|before| before.history >= after.history));
            if let (Some(before), Some(after), Some(leader)) = (before, after, group.leader)
                && before.replicas.contains(&leader)
                && !after.replicas.contains(&leader)
            {
                group.leader = None;
            }
            if after.is_none()
                && let Some(open) = group.opening
            {
                ops.remove(open);
            }
            after.is_some()
        });
        waiting
    }
}

/// A write's position in a session window.
struct Place {
    session: SessionId,
    seq: u64,
    ack_below: u64,
}

impl Place {
    const fn give_to(self, op: &mut Op) {
        op.session = Some((self.session, self.seq));
        op.ack_below = self.ack_below;
    }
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
    fn number(&mut self, now: Instant) -> Option<Place> {
        let window = self.current.as_mut()?;
        let seq = window.number(now)?;
        Some(Place { session: window.id, seq, ack_below: window.ack_below() })
    }
}
