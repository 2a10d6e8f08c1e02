//! The requests that keep a registered key alive.
//!
//! The first attempt replaces whatever the key holds, so that a restarted service takes over at once. Every later one
//! requires the key to be absent, or to have the version that this registration wrote. An old process therefore never
//! renews or deletes its successor's key, even if both have the same value. A renewal changes only the expiry, which
//! keeps the version and which watchers do not see.
//!
//! Between renewals, the registration waits at the leader for the key to vanish. If a second copy of the service fails and
//! deletes the key, the first is back after one round trip.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::message::data::{
    Action, Condition, Expiry, Response, Test, Transaction, Verdict, WATCH_WAIT_MAX_MS,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::Query;

use super::task::{Tag, is_unsupported, without_lease};
use super::{Answer, Form, Request};
use crate::error::{Error, Ticket};

/// The longest time from the start of a failed request to the next one.
const RETRY_PERIOD: Duration = Duration::from_millis(500);

/// The result of a [`Registration`]'s latest request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The first attempt has not ended.
    Starting,
    /// The key is this registration's.
    Registered,
    /// The key holds another client's write.
    Replaced,
    /// The request has failed, and is repeated.
    Failing(Error),
    /// The registration has ended, and says whether its key is known to be gone. This standing is final.
    Withdrawn(bool),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// The first attempt has not ended.
    First,
    Own(Version),
    /// The key has expired, or another client has changed it.
    Lost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Put,
    Resolve,
    Renew,
    Await,
    Delete,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    tag: Tag,
    step: Step,
    sent: Instant,
    is_downgraded: bool,
}

/// Keeps a key alive until it is [withdrawn](Self::withdraw). See the [module](super) for how to drive it.
#[derive(Debug)]
pub struct Registration {
    key: Bytes,
    value: Bytes,
    ttl: Duration,
    claim: Claim,
    standing: Standing,
    /// A put of unknown outcome. It is resolved before any other write, since it may have made the key ours, and must
    /// not apply after the deletion.
    unknown: Option<Ticket>,
    in_flight: Option<InFlight>,
    /// When the next write is due.
    due: Instant,
    /// Whether to wait at the leader until then.
    may_await: bool,
    is_withdrawing: bool,
    /// Whether the next request repeats one that needs a higher feature level.
    is_downgraded: bool,
    next_tag: Tag,
}

impl Registration {
    /// Starts to register a key. `ttl` must be a valid time to live.
    pub const fn new(key: Bytes, value: Bytes, ttl: Duration) -> Self {
        Self {
            key,
            value,
            ttl,
            claim: Claim::First,
            standing: Standing::Starting,
            unknown: None,
            in_flight: None,
            due: Instant::ZERO,
            may_await: false,
            is_withdrawing: false,
            is_downgraded: false,
            next_tag: 0,
        }
    }

    /// The result of the latest request.
    pub const fn standing(&self) -> &Standing {
        &self.standing
    }

    /// Ends the first attempt, also if it has not been sent. By the time the cluster answers, a successor may hold the key.
    pub fn end_takeover(&mut self) {
        if self.claim == Claim::First {
            self.claim = Claim::Lost;
        }
    }

    /// Deletes the key, unless it holds another client's write. Keep driving the registration until it is
    /// [`Standing::Withdrawn`].
    pub fn withdraw(&mut self) {
        if std::mem::replace(&mut self.is_withdrawing, true) {
            return;
        }
        self.due = Instant::ZERO;
        // A renewal that applies late affects only our version, whereas a put could create the key after the deletion.
        self.in_flight.take_if(|request| matches!(request.step, Step::Renew | Step::Await));
        self.end_if_clean();
    }

    fn end_if_clean(&mut self) {
        let may_own =
            matches!(self.claim, Claim::Own(_)) || self.unknown.is_some() || self.in_flight.is_some();
        if self.is_withdrawing && !may_own {
            self.standing = Standing::Withdrawn(true);
        }
    }

    /// Takes the next request to submit.
    pub fn poll_request(&mut self, _map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        // A wait at a leader that has failed silently must not delay the renewal.
        self.in_flight.take_if(|request| request.step == Step::Await && self.due <= now);
        if self.poll_timeout().is_none_or(|due| now < due) || self.in_flight.is_some() {
            return None;
        }
        let (step, request) = self.next_step(now);
        let tag = self.next_tag;
        self.next_tag += 1;
        self.may_await = false;
        let is_downgraded = std::mem::take(&mut self.is_downgraded);
        self.in_flight = Some(InFlight { tag, step, sent: now, is_downgraded });
        Some((tag, request))
    }

    /// When to call [`poll_request`](Self::poll_request), unless an outcome arrives first.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let is_busy = self.in_flight.is_some_and(|request| request.step != Step::Await);
        let due = if self.may_await { Instant::ZERO } else { self.due };
        (!is_busy && !matches!(self.standing, Standing::Withdrawn(_))).then_some(due)
    }

    fn next_step(&self, now: Instant) -> (Step, Request) {
        let key = self.key.clone();
        if now < self.due {
            let left_ms = self.due.saturating_since(now).as_nanos().div_ceil(1_000_000);
            let wait_ms = left_ms.min(WATCH_WAIT_MAX_MS.into()) as u32;
            return (Step::Await, Request::Query(Query::AwaitRelease { key, wait_ms }));
        }
        if let Some(ticket) = &self.unknown {
            return (Step::Resolve, Request::Resolve(ticket.clone(), Form::Transaction));
        }
        let expiry = Expiry::After(self.ttl.as_millis() as u64);
        let put = Action::Put { value: self.value.clone(), expiry };
        // Test the value as well, since the version alone could recur after a forced recovery.
        let is_own = |version| vec![Test::Lease, Test::Version(version), Test::Value(self.value.clone())];
        let (step, tests, action) = match self.claim {
            Claim::Own(version) if self.is_withdrawing => (Step::Delete, is_own(version), Action::Delete),
            Claim::Own(version) => (Step::Renew, is_own(version), Action::Expire(expiry)),
            Claim::First => (Step::Put, vec![Test::Lease], put),
            Claim::Lost => (Step::Put, vec![Test::Lease, Test::Absent], put),
        };
        let conditions = tests.into_iter().map(|test| Condition { key: key.clone(), test }).collect();
        let transaction = Transaction { conditions, ..Transaction::single(key, action) };
        (step, if self.is_downgraded { without_lease(transaction) } else { transaction }.into())
    }

    /// Handles the outcome of a request.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        let Some(InFlight { step, sent, is_downgraded, .. }) = self.in_flight.take_if(|it| it.tag == tag)
        else {
            return;
        };
        let written = match &outcome {
            Ok(Answer::Executed { at, verdict: Verdict::Then(_) }) => Some(*at),
            _ => None,
        };
        match (step, outcome) {
            (Step::Await, Ok(Answer::Response(Response::Woken(keys)))) if keys.is_empty() => {
                self.may_await = true
            }
            (Step::Await, Ok(_)) => self.due = now,
            // The next renewal finds out what has happened.
            (Step::Await, Err(_)) => {}
            (_, Err(error)) if is_unsupported(&error) && !is_downgraded => self.is_downgraded = true,
            (Step::Resolve, Ok(_) | Err(Error::HistoryForked { .. })) => {
                // If the put did apply although its outcome is lost, the key expires and is created again.
                self.claim = written.map_or(Claim::Lost, Claim::Own);
                self.unknown = None;
            }
            (_, Err(_)) if self.is_withdrawing && step != Step::Put => {
                self.standing = Standing::Withdrawn(false)
            }
            (_, Err(error)) => self.on_error(step, error, sent),
            (Step::Delete, Ok(_)) => self.claim = Claim::Lost,
            (Step::Renew, Ok(_)) if written.is_none() => self.claim = Claim::Lost,
            (Step::Renew, Ok(_)) => self.rest(Standing::Registered, sent),
            (Step::Put, Ok(_)) => {
                self.claim = written.map_or(Claim::Lost, Claim::Own);
                self.rest(if written.is_some() { Standing::Registered } else { Standing::Replaced }, sent);
            }
        }
        self.end_if_clean();
    }

    fn rest(&mut self, standing: Standing, sent: Instant) {
        self.standing = standing;
        if !self.is_withdrawing {
            self.due = sent + self.ttl / 3;
            self.may_await = true;
        }
    }

    fn on_error(&mut self, step: Step, error: Error, sent: Instant) {
        self.end_takeover();
        if step == Step::Put {
            self.unknown = error.ticket().cloned();
        }
        self.standing = Standing::Failing(error);
        if !self.is_withdrawing {
            self.due = sent + RETRY_PERIOD.min(self.ttl / 3);
        }
    }
}
