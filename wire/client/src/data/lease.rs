//! A named lock: a key with a time to live.
//!
//! A transaction creates the key if it is absent, and the log index of that write is the fencing token. The holder renews
//! the deadline on condition that the version is unchanged. It counts the time to live from when it *sent* the last
//! successful renewal, so its own view of the lock ends first. The store keeps others out until then, even if the key is
//! deleted (daemon/store/src/leases.rs). Waiters queue at the leader, which wakes the first at each release
//! (daemon/core/src/group/lock_queues.rs).

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::message::client::{Decline, Refusal};
use haystack_wire::message::data::{
    Action, Condition, Expiry, Item, Op, OpResult, Response, Test, Transaction, Verdict,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::Query;
use haystack_wire::time::earliest;

use super::task::{RETRY_PAUSE, Tag, TaskError, is_transient, is_unsupported, without_lease};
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
/// How long a leader may hold a waiter's request. This bounds how long a silently failed leader goes unnoticed.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The pause between attempts while this client cannot queue.
const UNQUEUED_PAUSE: Duration = Duration::from_millis(200);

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
        /// The other owner. It is empty if the key was deleted, and its holder may not have noticed yet.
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
    /// While this lease waits for another holder: when that holder's key expires unless it is renewed.
    occupied_until: Option<Instant>,
    /// This lease's place among the waiters.
    place: Option<u64>,
    /// Whether the leader has declined the last acquisition of a lease that does not wait, for the sake of a waiter.
    is_declined: bool,
    /// Whether the next request repeats one that needs a higher feature level.
    is_downgraded: bool,
    next_tag: Tag,
    last_error: Option<Error>,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    tag: Tag,
    step: Step,
    sent: Instant,
    is_downgraded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Acquire,
    Await,
    /// Reads the owner.
    Inspect,
    /// Gives up the place among the waiters.
    Leave,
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
            occupied_until: None,
            place: None,
            is_declined: false,
            is_downgraded: false,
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

    /// Whether the cluster is responding. False while any failed request is being retried, including one that
    /// waits for another holder to release the lock.
    pub fn has_contact(&self) -> bool {
        self.last_error.is_none()
    }

    /// Stops acquiring or holding the lock, and deletes the key if this lease owns it. Keep driving the lease until its
    /// state is [`Released`](LeaseState::Released) or [`Failed`](LeaseState::Failed).
    pub fn release(&mut self) {
        if !matches!(self.state, LeaseState::Acquiring | LeaseState::Held { .. } | LeaseState::Lost) {
            return;
        }
        // Forget a wait or a renewal in flight, which is harmless if applied late. Wait for an acquisition, which could
        // otherwise create the key after the release.
        self.in_flight = self
            .in_flight
            .filter(|request| !matches!(request.step, Step::Await | Step::Inspect | Step::Renew));
        let is_clean = !self.may_own && self.in_flight.is_none() && self.place.is_none();
        self.enter(if is_clean { LeaseState::Released } else { LeaseState::Releasing });
        self.due = (!is_clean).then_some(Instant::ZERO);
    }

    /// Takes the next request to submit.
    pub fn poll_request(&mut self, _map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.check_validity(now);
        if self.in_flight.is_some() {
            return None;
        }
        self.due.take_if(|due| *due <= now)?;
        let (step, request) = self.next_step(now);
        let tag = self.next_tag;
        let is_downgraded = std::mem::take(&mut self.is_downgraded);
        self.in_flight = Some(InFlight { tag, step, sent: now, is_downgraded });
        self.next_tag += 1;
        Some((tag, request))
    }

    /// Handles the outcome of a request.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        self.check_validity(now);
        let Some(InFlight { step, sent, is_downgraded, .. }) =
            self.in_flight.take_if(|request| request.tag == tag)
        else {
            return;
        };
        self.last_error = None;
        match (step, outcome) {
            // If the request is lost, the place ends by itself.
            (Step::Leave, _) => self.enter(LeaseState::Released),
            (_, Err(error)) if is_unsupported(&error) && !is_downgraded => {
                self.is_downgraded = true;
                self.due = Some(now);
            }
            (Step::Acquire, Err(Error::Refused(Refusal::Declined(Decline::Contended)))) => {
                if self.state == LeaseState::Releasing && !self.may_own {
                    return self.end_without_lock(now);
                }
                self.is_declined = !self.waits;
                self.occupied_until =
                    (self.waits && self.state == LeaseState::Acquiring).then(|| now + WAIT_MAX);
                self.due = Some(now);
            }
            (_, Err(error)) => self.on_error(step, error, now),
            (Step::Inspect, Ok(Answer::Executed { verdict: Verdict::Then(results), .. })) => {
                self.is_declined = false;
                match results.into_iter().next() {
                    Some(OpResult::Got(Some(item))) => self.on_occupied(item, now),
                    // The lock is changing hands, or its waiters are gone.
                    _ => self.due = Some(now + RETRY_PAUSE),
                }
            }
            (Step::Await, Ok(Answer::Response(Response::Queued(place)))) => {
                self.place = Some(place);
                self.due = Some(now);
            }
            (Step::Fence, Ok(_)) => {
                self.unknown = None;
                self.due = Some(now);
            }
            (Step::Await, Ok(Answer::Response(Response::Woken(woken)))) => {
                // After a timeout, the lease goes on waiting, which writes nothing to the log.
                self.occupied_until.take_if(|_| !woken.is_empty());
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
        earliest([due, self.valid_until()])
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

    /// Changes the state, and cancels the scheduled request and the wait.
    fn enter(&mut self, state: LeaseState) {
        self.state = state;
        self.due = None;
        self.occupied_until = None;
    }

    fn next_step(&self, now: Instant) -> (Step, Request) {
        if let Some(ticket) = &self.unknown {
            return (Step::Fence, Request::Resolve(ticket.clone(), Form::Transaction));
        }
        let key = self.name.clone();
        if self.state == LeaseState::Releasing && !self.may_own {
            return (Step::Leave, Request::Query(Query::AwaitTurn { key, wait_ms: 0, place: self.place }));
        }
        if self.is_declined && self.state == LeaseState::Acquiring {
            return (Step::Inspect, Transaction::single(key, Action::Get).into());
        }
        if let Some(until) = self.occupied_until.filter(|until| now < *until) {
            let wait_ms = until.saturating_since(now).min(WAIT_MAX).as_nanos().div_ceil(1_000_000) as u32;
            let query = if self.is_downgraded {
                Query::AwaitRelease { key, wait_ms }
            } else {
                Query::AwaitTurn { key, wait_ms, place: self.place }
            };
            return (Step::Await, Request::Query(query));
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
        let tests = [Test::Lock { place: self.place }].into_iter().chain(tests);
        transaction.conditions.extend(tests.map(|test| Condition { key: key.clone(), test }));
        if step == Step::Acquire {
            transaction.otherwise.push(Op { key: self.name.clone(), action: Action::Get });
        }
        (step, if self.is_downgraded { without_lease(transaction) } else { transaction }.into())
    }

    /// Handles a reply showing that this lease owns the key. `sent`, if known, is the send time of the request that set
    /// the key's time to live.
    fn on_owned(&mut self, version: Version, sent: Option<Instant>, now: Instant) {
        self.version = Some(version);
        self.may_own = true;
        self.place = None;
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
            _ if self.state == LeaseState::Releasing => self.end_without_lock(now),
            None => self.enter(LeaseState::Failed(TaskError::NotALock)),
            Some(_) if !self.waits => self.enter(LeaseState::Taken { owner: item.value }),
            Some(ms) => {
                self.occupied_until = Some(now + Duration::from_millis(ms.min(LEASE_TTL_MAX_MS)));
                self.due = Some(now);
            }
        }
    }

    /// Ends a release that has found the lock not to be this lease's.
    fn end_without_lock(&mut self, now: Instant) {
        self.may_own = false;
        if self.place.is_some() { self.due = Some(now) } else { self.enter(LeaseState::Released) }
    }

    fn on_error(&mut self, step: Step, error: Error, now: Instant) {
        self.occupied_until = None;
        if step == Step::Await && (error == Error::Busy || !is_transient(&error)) {
            // If the error concerns the lock itself, the next attempt reports it.
            self.due = Some(now + UNQUEUED_PAUSE);
            return;
        }
        if step == Step::Acquire {
            self.may_own |= !error.is_definite();
            self.unknown = error.ticket().cloned();
        }
        let retries = match self.state {
            LeaseState::Held { .. } => true,
            LeaseState::Releasing if step == Step::Acquire && !self.may_own => {
                return self.end_without_lock(now);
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
