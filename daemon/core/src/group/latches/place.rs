//! One request's place in the queue. The place outlasts the request's attempts.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::fetch::{Fetch, HOLD_MAX_MS, Hold};

use super::reservations::{Reservation, Reservations};
use super::scopes::{Priority, ScopeWait};
use super::writer::{Rank, Writer};
use crate::group::ReplyTo;
use crate::group::context::Context;
use crate::group::reads::selection_bytes;
use crate::group::types::WAIT_MAX;
use crate::store::Store;

/// How long keys stay free for the retry of a refused request. Clients retry a latch or a `Prepare` within 10 ms.
const RETRY_GRACE: Duration = Duration::from_millis(20);
/// The limit of [`Place::grace`].
const RETRY_GRACE_MAX: Duration = Duration::from_millis(200);
/// The grace of a request for scopes. Each lapse may admit new locks, so it allows for a distant client from the start.
const SCOPE_GRACE: Duration = Duration::from_millis(500);
/// How long a refused request keeps its rank. Clients back off for at most half of this.
const ABSENCE_MAX: Duration = Duration::from_secs(1);
/// How long after its arrival a latch may wait for replication.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// The longest time for which a request keeps its other keys while it waits for an old lock.
const INSIST_MAX: Duration = Duration::from_secs(1);
/// How long a renewable latch lasts without a renewal. Its holder cannot send one while it evaluates a command.
const RENEWED_HOLD: Duration = Duration::from_secs(5);
/// How long a renewable latch lasts at most.
const RENEWED_HOLD_MAX: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(in crate::group) enum Work {
    /// A command as the client sent it, including any envelope.
    Command(Bytes),
    /// Reads keys under a latch.
    Take(Fetch),
    /// Takes a renewable latch on the writer's scopes and keys, and reads nothing.
    TakeScopes,
}

/// An unanswered attempt of a request.
#[derive(Debug)]
pub(in crate::group) struct Attempt {
    pub(in crate::group) reply_to: ReplyTo,
    pub(in crate::group) id: u64,
    pub(in crate::group) work: Work,
}

impl Attempt {
    /// The bytes that the attempt holds in addition to its keys.
    pub(super) fn bytes(&self) -> usize {
        match &self.work {
            Work::Command(command) => command.len(),
            Work::Take(Fetch { keys, selections, .. }) => {
                size_of_val(&keys[..]) + selection_bytes(selections)
            }
            Work::TakeScopes => 0,
        }
    }

    /// Tells the client to retry.
    pub(super) fn refuse(self, cx: &mut Context<'_>) {
        cx.refuse(self.reply_to, self.id, Refusal::Overloaded);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// An attempt waits for the keys.
    Waiting,
    /// The last attempt was refused or resubmitted, and the next has not arrived.
    Absent { since: Instant },
    /// A latch holds its keys, and waits for its read round and for the entries below `end` to be applied.
    Draining { end: LogIndex },
    /// A latch has been granted.
    Granted { until: Instant },
    /// A `Prepare` was appended below `end`, and holds its keys until its locks exist. An appended flush
    /// keeps waiting too, since it may still meet the locks of the entries before it.
    Locking { end: LogIndex },
}

#[derive(Debug)]
pub(super) struct Place {
    pub(super) writer: Writer,
    pub(super) state: State,
    /// Present in the states `Waiting` and `Draining`.
    pub(super) attempt: Option<Attempt>,
    /// Whether this replica has confirmed its leadership since the request for a latch first arrived.
    pub(super) is_confirmed: bool,
    /// For a granted latch that is renewable, its latest end.
    pub(super) renewable_until: Option<Instant>,
    /// Whether a latch on scopes has missed its renewal. It then holds no keys, and ends once a request needs its scopes.
    pub(super) is_overdue: bool,
    /// For a latch that a request for scopes has got, the applied index at its grant.
    pub(super) granted_at: Option<LogIndex>,
    pub(super) scope_wait: ScopeWait,
    /// The bytes charged to the queue's limit.
    pub(super) bytes: usize,
    rank: Rank,
    /// The registered reservation, and the indexes of the keys that it covers.
    reservation: Option<(Reservation, Range<usize>)>,
    /// How long the reservation lasts while the request is absent.
    grace: Duration,
    /// The index of the key that last blocked the request. Checking it first makes most checks one lookup.
    blocked_at: usize,
    /// The index of a key with an old lock. The request reserves only this key, so that its other keys stay usable.
    stuck_at: Option<usize>,
    /// Until this time the request reserves all its keys even if one has an old lock.
    insists_until: Instant,
}

impl Place {
    pub(super) fn new(writer: Writer, rank: Rank, bytes: usize) -> Self {
        Self {
            grace: if writer.scopes.is_empty() { RETRY_GRACE } else { SCOPE_GRACE },
            writer,
            state: State::Waiting,
            attempt: None,
            is_confirmed: false,
            renewable_until: None,
            is_overdue: false,
            granted_at: None,
            scope_wait: ScopeWait::default(),
            bytes,
            rank,
            reservation: None,
            blocked_at: 0,
            stuck_at: None,
            insists_until: Instant::ZERO,
        }
    }

    /// Makes `attempt` the one to answer, and refuses the attempt that it replaces.
    pub(super) fn attach(&mut self, cx: &mut Context<'_>, attempt: Attempt) {
        if let State::Absent { since } = self.state {
            self.state = State::Waiting;
            // A distant client that lost its reservation during every retry might never find all its keys free at once.
            if self.writer.keys.len() > 1 && self.writer.scopes.is_empty() {
                self.grace =
                    (RETRY_GRACE + cx.now.saturating_since(since)).clamp(self.grace, RETRY_GRACE_MAX);
            }
        }
        // A refusal promises that the attempt has no effect, so a copy of the same attempt must not cause one.
        if let Some(replaced) = self.attempt.take().filter(|replaced| replaced.id != attempt.id) {
            replaced.refuse(cx);
        }
        self.attempt = Some(attempt);
    }

    pub(super) fn grant(&mut self, now: Instant, hold: Hold) {
        let millis = if let Hold::Millis(millis) = hold { millis.min(HOLD_MAX_MS) } else { HOLD_MAX_MS };
        self.state = State::Granted { until: now + Duration::from_millis(millis.into()) };
        self.renewable_until = (hold == Hold::Renewable).then(|| now + RENEWED_HOLD_MAX);
        self.renew(now);
    }

    /// Extends the latch if it is granted and renewable, and returns whether it is.
    pub(super) fn renew(&mut self, now: Instant) -> bool {
        if let Some(end) = self.renewable_until {
            self.state = State::Granted { until: end.min(now + RENEWED_HOLD) };
            self.is_overdue = false;
        }
        self.renewable_until.is_some()
    }

    /// Makes a latch on scopes overdue if its renewal is missing, and returns whether it has done so.
    ///
    /// Its holder cannot commit without it, so ending it would starve a transaction whose every evaluation is this slow.
    /// Giving up the keys is safe, since the commit tests those outside the scopes.
    pub(super) fn become_overdue(&mut self, now: Instant) -> bool {
        let has_lapsed = matches!(self.state, State::Granted { until } if until <= now);
        let Some(end) = self.renewable_until.filter(|_| has_lapsed && !self.writer.scopes.is_empty()) else {
            return false;
        };
        self.state = State::Granted { until: end };
        self.is_overdue = true;
        true
    }

    /// Takes the attempt, and keeps the place for the next one.
    pub(super) const fn detach(&mut self, now: Instant) -> Option<Attempt> {
        self.state = State::Absent { since: now };
        self.attempt.take()
    }

    /// Registers the reservation that the current state calls for.
    pub(super) fn update_reservation(&mut self, now: Instant, reservations: &mut Reservations) {
        let all = 0..self.writer.keys.len();
        let reservation = match self.state {
            State::Absent { since } if since + self.grace <= now => None,
            State::Granted { .. } if self.is_overdue => None,
            State::Waiting | State::Absent { .. } => {
                Some((Reservation::Waits(self.rank), self.stuck_at.map_or(all, |at| at..at + 1)))
            }
            State::Draining { .. } | State::Granted { .. } | State::Locking { .. } => {
                Some((Reservation::Holds(self.rank), all))
            }
        };
        if !self.writer.scopes.is_empty() {
            let priority = match self.state {
                State::Draining { .. } | State::Granted { .. } => Priority::Holds,
                _ if reservation.is_none() || self.scope_wait.yields => Priority::Yields,
                State::Waiting | State::Absent { .. } | State::Locking { .. } => Priority::Waits,
            };
            reservations.scopes.set(self.rank, &self.writer, priority);
        }
        if reservation != self.reservation {
            self.drop_reservation(reservations);
            if let Some((reservation, range)) = reservation.clone() {
                reservations.insert(&self.writer.keys[range], reservation);
            }
            self.reservation = reservation;
        }
    }

    pub(super) fn drop_reservation(&mut self, reservations: &mut Reservations) {
        if let Some((reservation, range)) = self.reservation.take() {
            reservations.remove(&self.writer.keys[range], reservation);
        }
    }

    /// The reserved keys that the request at `rank` must leave to this one.
    pub(super) fn keys_ahead_of(&self, rank: Rank) -> &[Bytes] {
        match &self.reservation {
            Some((reservation, range)) if self.rank != rank && *reservation < Reservation::Waits(rank) => {
                &self.writer.keys[range.clone()]
            }
            _ => &[],
        }
    }

    /// Whether another request has locked one of the keys, or has a better reservation of one.
    pub(super) fn is_blocked(&mut self, store: &Store, reservations: &Reservations) -> bool {
        if self.scope_wait.is_behind_keys
            || reservations.scopes.blocks(store, &self.writer, self.rank, false)
            || self.writer.meets_locked_scope(store)
        {
            return true;
        }
        let found = (self.blocked_at..self.writer.keys.len()).chain(0..self.blocked_at).find(|at| {
            let key = &self.writer.keys[*at];
            (reservations.blocks(key, self.rank) || store.locks().is_locked(key))
                && !self.writer.has_locked(store, key)
        });
        self.blocked_at = found.unwrap_or(0);
        found.is_some()
    }

    /// Looks for a key that has been locked since before the log index `old_below`.
    pub(super) fn find_old_lock(&mut self, now: Instant, store: &Store, old_below: LogIndex) {
        if self.stuck_at.is_none() && self.insists_until <= now {
            self.stuck_at =
                self.writer.keys.iter().position(|key| store.locks().is_locked_before(key, old_below));
        }
    }

    /// Notices that the old lock is gone. Its holder may merely have been slow, so the request waits longer for the
    /// next lock. Otherwise slow transactions that alternate on its keys would starve it.
    pub(super) fn review_old_lock(&mut self, now: Instant, store: &Store, old_below: LogIndex) {
        if self
            .stuck_at
            .take_if(|at| !store.locks().is_locked_before(&self.writer.keys[*at], old_below))
            .is_some()
        {
            self.insists_until = now + (now.saturating_since(self.rank.0) * 2).min(INSIST_MAX);
        }
    }

    /// Whether the place is no longer needed.
    pub(super) fn is_over(&self, now: Instant, applied: LogIndex) -> bool {
        match self.state {
            State::Waiting | State::Draining { .. } => false,
            State::Absent { since } => since + ABSENCE_MAX <= now,
            State::Granted { until } => until <= now,
            State::Locking { end } => end <= applied,
        }
    }

    /// When the attempt is to be refused.
    pub(super) fn attempt_deadline(&self) -> Option<Instant> {
        let limit = if self.state == State::Waiting { WAIT_MAX } else { DRAIN_MAX };
        self.attempt.as_ref().map(|attempt| attempt.reply_to.received + limit)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self.state {
            State::Absent { since } => {
                Some(since + if self.reservation.is_some() { self.grace } else { ABSENCE_MAX })
            }
            State::Granted { until } => Some(until),
            State::Waiting | State::Draining { .. } | State::Locking { .. } => self.attempt_deadline(),
        }
    }
}
