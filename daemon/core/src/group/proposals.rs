//! Tracks the client commands that a leader has appended but not yet applied, and finds idle sessions.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, SessionId};
use haystack_wire::queue::Queue as _;

use super::types::ReplyTo;
use crate::store::{Activity, Admission, Pending, Store};

/// How often a leader looks for idle sessions.
const EXPIRY_PERIOD: Duration = Duration::from_secs(1);
/// The number of sessions checked for idleness per period. This takes tens of microseconds, and covers the maximum of
/// 100,000 sessions within two minutes.
const EXPIRY_BUDGET: usize = 1_000;

/// An appended command whose client waits for the outcome.
#[derive(Clone, Copy, Debug)]
pub(super) struct Proposal {
    pub(super) index: LogIndex,
    pub(super) reply_to: ReplyTo,
    pub(super) id: u64,
    /// The commit options that still matter if the entry meets a lock.
    pub(super) is_merged: bool,
    pub(super) is_immediate: bool,
    pub(super) is_draining: bool,
    pub(super) no_unacked: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Proposals {
    /// The proposals that are not applied yet, in log order.
    queue: VecDeque<Proposal>,
    /// The resources reserved by each proposal in `queue`, in the same order.
    reserved: Pending,
    activity: Activity,
    session_ttl: Duration,
    next_expiry: Instant,
}

impl Proposals {
    pub(super) fn new(now: Instant, session_ttl: Duration) -> Self {
        Self {
            queue: VecDeque::new(),
            reserved: Pending::default(),
            activity: Activity::new(session_ttl),
            session_ttl,
            next_expiry: now + EXPIRY_PERIOD,
        }
    }

    /// The resources reserved by pending proposals, which the store takes into account when it admits the next command.
    pub(super) const fn reservations(&mut self) -> &mut Pending {
        &mut self.reserved
    }

    /// Upper bound on the bytes that the proposals will add.
    pub(super) const fn reserved_bytes(&self) -> u64 {
        self.reserved.growth
    }

    /// Keeps a session from expiring that was used without a proposal of its own.
    pub(super) fn note_use(&mut self, now: Instant, session: SessionId) {
        self.activity.note(now, session);
    }

    pub(super) fn push(&mut self, now: Instant, proposal: Proposal, admission: Admission) {
        if let Some(session) = admission.session {
            self.activity.note(now, session);
        }
        self.reserved.push(admission);
        self.queue.push_back(proposal);
    }

    /// Removes the proposal for an entry that was just applied, if this leader made it.
    pub(super) fn complete(&mut self, index: LogIndex) -> Option<Proposal> {
        self.queue.front().filter(|proposal| proposal.index == index)?;
        self.reserved.pop();
        self.queue.pop_oldest()
    }

    /// Forgets everything after a change of role, and returns the proposals whose outcome is now unknown. Sessions get a full
    /// idle period again, because they may have been active under other leaders.
    pub(super) fn reset(&mut self) -> VecDeque<Proposal> {
        self.reserved = Pending::default();
        self.activity = Activity::new(self.session_ttl);
        std::mem::take(&mut self.queue)
    }

    pub(super) const fn poll_timeout(&self) -> Instant {
        self.next_expiry
    }

    /// The sessions to expire now. `store` is `None` unless this replica leads a partition.
    pub(super) fn poll_expiry(&mut self, now: Instant, store: Option<&Store>) -> Vec<SessionId> {
        if now < self.next_expiry {
            return Vec::new();
        }
        self.next_expiry = now + EXPIRY_PERIOD;
        store.map_or_else(Vec::new, |store| self.activity.idle(now, store, EXPIRY_BUDGET))
    }
}
