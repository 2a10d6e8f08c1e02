//! A named lock: a key with a time to live.
//!
//! A transaction creates the key if it is absent, and the log index of that write is the fencing token. The holder renews
//! the deadline on condition that the version is unchanged. It counts the time to live from when it *sent* the last
//! successful renewal, so its own view of the lock ends first. Waiters watch the key.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::message::data::{
    Action, Condition, EventKind, Expiry, Item, Op, OpResult, Pattern, Test, Transaction, Verdict,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::time::earliest;

use super::task::{RETRY_PAUSE, Tag, TaskError, is_transient};
use super::watcher::Watcher;
use super::{Answer, Form, Invalid, Request};
use crate::error::{Error, Ticket};

/// The minimum time to live of a lock. To survive a failover, a lock needs a time to live of a few seconds.
pub const LEASE_TTL_MIN: Duration = Duration::from_millis(100);
/// The longest time to live of a lease: 10 years.
const LEASE_TTL_MAX_MS: u64 = 3653 * 24 * 3600 * 1000;
/// The holder treats the lock as lost this long before the key expires. A further 1 % of the time to live is subtracted
/// for clock drift.
const MARGIN: Duration = Duration::from_millis(2);
/// Acquisition fails after this many replies that arrived too late to leave time for a renewal. Otherwise the lease
/// would block other clients indefinitely with a lock that it cannot use.
const SLOW_ANSWERS_MAX: u32 = 8;

/// The state of a [`Lease`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseState {
    /// The lease is trying to take the lock, or waiting for it.
    Acquiring,
    /// The lease holds the lock.
    Held {
        /// A token greater than that of every earlier holder, unless a forced recovery lost data.
        fencing_token: u64,
        /// No other client can hold the lock before this time. Renewals extend it.
        valid_until: Instant,
    },
    /// Another owner holds the lock, and this lease was configured not to wait. This state is final.
    Taken {
        /// The other owner.
        owner: Bytes,
    },
    /// The lock was not renewed in time, or its key was changed. This lease does not acquire the lock again.
    Lost,
    /// The lease is releasing the lock.
    Releasing,
    /// The lease has been released and does not hold the lock. This state is final.
    Released,
    /// The lease could not acquire or release the lock. If it created the key, the key is left to expire. This state is
    /// final.
    Failed(TaskError),
}

/// One acquisition of a named lock. See the [module](super) for how to drive it.
///
/// The lease retries transient errors without limit; a driver gives up with [`release`](Self::release).
#[derive(Debug)]
pub struct Lease {
    name: Bytes,
    owner: Bytes,
    ttl: Duration,
    waits: bool,
    state: LeaseState,
    /// The version of the key, once it is known to be this owner's.
    version: Option<Version>,
    /// Whether an acquisition may have been applied, so that this lease may own the key.
    may_own: bool,
    /// An acquisition of unknown outcome. It is fenced before anything else, so that it cannot apply after the release.
    unknown: Option<Ticket>,
    slow_answers: u32,
    in_flight: Option<InFlight>,
    /// When the next request is due.
    due: Option<Instant>,
    watcher: Option<Watcher>,
    /// The watcher's pending request, as the lease's tag and the watcher's own tag.
    watching: Option<(Tag, Tag)>,
    next_tag: Tag,
    last_error: Option<Error>,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    tag: Tag,
    step: Step,
    sent: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Acquire,
    Fence,
    Renew,
    Release,
}

impl Lease {
    /// An owner for [`new`](Self::new) that marks the key as a lock, so that no cache rule evicts it.
    pub fn owner(label: &str, random: u128) -> Bytes {
        haystack_wire::named_lock::owner(label, random)
    }

    /// Starts to acquire the lock `name`. `owner` becomes the key's value, and **must be unique to this lease**:
    /// make it with [`owner`](Self::owner). If another owner holds the lock and `waits` is false, the lease ends as
    /// [`LeaseState::Taken`].
    ///
    /// # Errors
    /// If `ttl` is below [`LEASE_TTL_MIN`] or above 10 years.
    pub fn new(name: Bytes, owner: Bytes, ttl: Duration, waits: bool) -> Result<Self, Invalid> {
        let ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        if ttl < LEASE_TTL_MIN || ms > LEASE_TTL_MAX_MS {
            return Err(Invalid::Ttl { ms, min_ms: LEASE_TTL_MIN.as_millis() as u64 });
        }
        Ok(Self {
            name,
            owner,
            ttl: Duration::from_millis(ms),
            waits,
            state: LeaseState::Acquiring,
            version: None,
            may_own: false,
            unknown: None,
            slow_answers: 0,
            in_flight: None,
            due: Some(Instant::ZERO),
            watcher: None,
            watching: None,
            next_tag: 0,
            last_error: None,
        })
    }

    /// The lease's state at `now`.
    pub fn state(&self, now: Instant) -> LeaseState {
        if self.has_lapsed(now) { LeaseState::Lost } else { self.state.clone() }
    }

    /// The version of the lock's key, which is known while the lock is held. Renewals do not change the version.
    #[doc(hidden)]
    pub const fn version(&self) -> Option<Version> {
        self.version
    }

    /// The error of the latest acquisition or renewal, if it failed and is retried.
    pub const fn last_error(&self) -> Option<&Error> {
        self.last_error.as_ref()
    }

    /// Whether the cluster is responding. False while any failed request is being retried, including the watch that
    /// waits for another holder to release the lock.
    pub fn has_contact(&self) -> bool {
        self.last_error.is_none() && self.watcher.as_ref().is_none_or(Watcher::has_contact)
    }

    /// Stops acquiring or holding the lock, and deletes the key if this lease owns it. Keep driving the lease until its
    /// state is [`Released`](LeaseState::Released) or [`Failed`](LeaseState::Failed).
    pub fn release(&mut self) {
        if !matches!(self.state, LeaseState::Acquiring | LeaseState::Held { .. } | LeaseState::Lost) {
            return;
        }
        // Forget a renewal in flight, which is harmless if applied late. Wait for an acquisition, which could otherwise
        // create the key after the release.
        self.in_flight = self.in_flight.filter(|request| request.step != Step::Renew);
        let is_clean = !self.may_own && self.in_flight.is_none();
        self.enter(if is_clean { LeaseState::Released } else { LeaseState::Releasing });
        self.due = (!is_clean).then_some(Instant::ZERO);
    }

    /// Takes the next request to submit.
    pub fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.check_validity(now);
        let tag = self.next_tag;
        let request = if self.in_flight.is_none() && self.due.is_some_and(|due| due <= now) {
            let (step, request) = self.next_step();
            self.in_flight = Some(InFlight { tag, step, sent: now });
            self.due = None;
            request
        } else {
            let (inner, request) = self.watcher.as_mut()?.poll_request(map, now)?;
            self.watching = Some((tag, inner));
            request
        };
        self.next_tag += 1;
        Some((tag, request))
    }

    /// Handles the outcome of a request.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        self.check_validity(now);
        if let Some((_, inner)) = self.watching.take_if(|(own, _)| *own == tag) {
            return self.on_watched(inner, outcome, now);
        }
        let Some(InFlight { step, sent, .. }) = self.in_flight.take_if(|request| request.tag == tag) else {
            return;
        };
        self.last_error = None;
        match (step, outcome) {
            (_, Err(error)) => self.on_error(step, error, now),
            (Step::Fence, Ok(_)) => {
                self.unknown = None;
                self.due = Some(now);
            }
            (Step::Release, Ok(_)) => self.enter(LeaseState::Released),
            (Step::Acquire, Ok(Answer::Executed { at, verdict: Verdict::Then(_) })) => {
                self.on_owned(at, Some(sent), now);
            }
            (Step::Acquire, Ok(Answer::Executed { verdict: Verdict::Otherwise(results), .. })) => {
                match results.into_iter().next() {
                    Some(OpResult::Got(Some(item))) => self.on_occupied(item, now),
                    _ => self.enter(LeaseState::Failed(TaskError::unexpected_answer())),
                }
            }
            (Step::Renew, Ok(Answer::Executed { verdict, .. })) => match (verdict, self.version) {
                (Verdict::Then(_), Some(version)) => self.on_owned(version, Some(sent), now),
                _ if self.state == LeaseState::Acquiring => {
                    self.version = None;
                    self.due = Some(now);
                }
                _ => self.enter(LeaseState::Lost),
            },
            (_, Ok(_)) => self.enter(LeaseState::Failed(TaskError::unexpected_answer())),
        }
    }

    /// When to call [`poll_request`](Self::poll_request) and check the state again, unless an outcome arrives first.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let due = self.due.filter(|_| self.in_flight.is_none());
        earliest([due, self.valid_until(), self.watcher.as_ref().and_then(Watcher::poll_timeout)])
    }

    const fn valid_until(&self) -> Option<Instant> {
        match self.state {
            LeaseState::Held { valid_until, .. } => Some(valid_until),
            _ => None,
        }
    }

    fn has_lapsed(&self, now: Instant) -> bool {
        self.valid_until().is_some_and(|until| now >= until)
    }

    fn check_validity(&mut self, now: Instant) {
        if self.has_lapsed(now) {
            self.in_flight = None;
            self.enter(LeaseState::Lost);
        }
    }

    /// Changes the state, and cancels the scheduled request and the watch.
    fn enter(&mut self, state: LeaseState) {
        self.state = state;
        self.due = None;
        self.watcher = None;
        self.watching = None;
    }

    fn next_step(&self) -> (Step, Request) {
        if let Some(ticket) = &self.unknown {
            return (Step::Fence, Request::Resolve(ticket.clone(), Form::Transaction));
        }
        let expiry = Expiry::After(self.ttl.as_millis() as u64);
        let is_owner = Test::Value(self.owner.clone());
        let (step, tests, action) = match self.version {
            _ if self.state == LeaseState::Releasing => (Step::Release, vec![is_owner], Action::Delete),
            // Test the owner as well, since the version alone could recur after a forced recovery.
            Some(version) => (Step::Renew, vec![is_owner, Test::Version(version)], Action::Expire(expiry)),
            None => (Step::Acquire, vec![Test::Absent], Action::Put { value: self.owner.clone(), expiry }),
        };
        let mut transaction = Transaction::single(self.name.clone(), action);
        transaction
            .conditions
            .extend(tests.into_iter().map(|test| Condition { key: self.name.clone(), test }));
        if step == Step::Acquire {
            transaction.otherwise.push(Op { key: self.name.clone(), action: Action::Get });
        }
        (step, transaction.into())
    }

    /// Handles a reply showing that this lease owns the key. `sent`, if known, is the send time of the request that set
    /// the key's time to live.
    fn on_owned(&mut self, version: Version, sent: Option<Instant>, now: Instant) {
        self.version = Some(version);
        self.may_own = true;
        self.due = Some(now);
        let Some(sent) = sent.filter(|_| self.state != LeaseState::Releasing) else { return };
        let valid_until = sent + (self.ttl - self.ttl / 100 - MARGIN);
        // If the reply took two thirds of the time to live or more, too little time is left to renew. Do not report the
        // lock as held until a renewal is answered faster.
        if self.state == LeaseState::Acquiring && now >= sent + self.ttl * 2 / 3 {
            self.slow_answers += 1;
            if self.slow_answers == SLOW_ANSWERS_MAX {
                self.enter(LeaseState::Failed(TaskError::TtlTooShort));
            }
            return;
        }
        self.enter(LeaseState::Held { fencing_token: version.index.0, valid_until });
        self.due = Some(sent + self.ttl / 3);
    }

    /// Handles an acquisition that found the key already present.
    fn on_occupied(&mut self, item: Item, now: Instant) {
        if item.value == self.owner {
            return self.on_owned(item.version, None, now);
        }
        match item.ttl_ms {
            _ if self.state == LeaseState::Releasing => self.enter(LeaseState::Released),
            None => self.enter(LeaseState::Failed(TaskError::NotALock)),
            Some(_) if !self.waits => self.enter(LeaseState::Taken { owner: item.value }),
            Some(ms) => {
                // Try again when the holder's key expires, unless a watch event has already scheduled a retry.
                self.due.get_or_insert(now + Duration::from_millis(ms.min(LEASE_TTL_MAX_MS)));
                self.watcher.take_if(|watcher| watcher.error().is_some());
                self.watcher.get_or_insert_with(|| Watcher::new(Pattern::Key(self.name.clone())));
            }
        }
    }

    fn on_watched(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        let Some(watcher) = &mut self.watcher else { return };
        let was_established = watcher.is_established();
        watcher.handle_outcome(tag, outcome, now);
        // The lock may have been released between the last try and the start of the watch.
        let mut may_be_free = !was_established && watcher.is_established();
        while let Ok(Some(event)) = watcher.poll_event() {
            may_be_free |= !matches!(event.kind, EventKind::Put(_));
        }
        match watcher.error().cloned() {
            None => {}
            Some(TaskError::HistoryLost | TaskError::OtherCluster) => {
                self.watcher = None;
                may_be_free = true;
            }
            Some(error) => {
                self.in_flight = None;
                return self.enter(LeaseState::Failed(error));
            }
        }
        if may_be_free {
            self.due = Some(now);
        }
    }

    fn on_error(&mut self, step: Step, error: Error, now: Instant) {
        if step == Step::Acquire {
            self.may_own |= !error.is_definite();
            self.unknown = error.ticket().cloned();
        }
        let retries = match self.state {
            LeaseState::Held { .. } => true,
            LeaseState::Releasing if step == Step::Acquire && !self.may_own => {
                return self.enter(LeaseState::Released);
            }
            LeaseState::Releasing => step == Step::Acquire || error == Error::Busy,
            _ => is_transient(&error),
        };
        if !retries {
            return self.enter(LeaseState::Failed(error.into()));
        }
        if matches!(error, Error::HistoryForked { .. }) {
            self.unknown = None;
        }
        self.last_error = Some(error);
        self.due = Some(now + RETRY_PAUSE);
    }
}
