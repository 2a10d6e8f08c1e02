//! Keeps a change that has timed out from taking effect after a later one (docs/internals/membership.md#orders).
//!
//! A request can wait for any time in a link or at a paused daemon. The coordinator therefore holds each change, and asks its
//! sender to confirm it. Deciding a change refuses all that are held since earlier. Suppose that A times out, and B is sent
//! afterwards:
//!
//! - If A was never confirmed, it is never decided.
//! - Otherwise A arrived before its timeout, and so before B. It is decided before B, or refused when B is decided.
//! - A coordinator decides A only in the ballot in which it has asked. If a successor has meanwhile committed B, that ballot
//!   can no longer commit A.

use std::collections::VecDeque;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, NodeId};
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::shared::Change;
use haystack_wire::message::splitting::ModeSetting;

use super::{Caller, PENDING_MAX, Request, TIMEOUT};

/// An owned [`Request`].
#[derive(Debug)]
enum Kept {
    Admin(AdminRequest),
    Maintain(NodeId, Maintenance),
    SetMode(ModeSetting),
    Configure(Box<Change>),
}

/// A change that awaits its confirmation.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    caller: Caller,
    ballot: Ballot,
    deadline: Instant,
    request: Kept,
}

impl Unconfirmed {
    /// The request, if it may still be decided by a coordinator with this ballot.
    pub(super) fn request(&self, now: Instant, ballot: Option<Ballot>) -> Option<Request<'_>> {
        (now < self.deadline && ballot == Some(self.ballot)).then_some(match &self.request {
            Kept::Admin(request) => Request::Admin(request),
            Kept::Maintain(client, request) => Request::Maintain(*client, *request),
            Kept::SetMode(setting) => Request::SetMode(*setting),
            Kept::Configure(change) => Request::Configure(change),
        })
    }
}

/// The held changes, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct Confirmations(VecDeque<Unconfirmed>);

impl Confirmations {
    /// Holds a change, and returns whether there was room for it.
    pub(super) fn hold(
        &mut self,
        now: Instant,
        ballot: Ballot,
        caller: Caller,
        request: Request<'_>,
    ) -> bool {
        if self.0.len() >= PENDING_MAX {
            return false;
        }
        let request = match request {
            Request::Admin(request) => Kept::Admin(request.clone()),
            Request::Maintain(client, request) => Kept::Maintain(client, request),
            Request::SetMode(setting) => Kept::SetMode(setting),
            Request::Configure(change) => Kept::Configure(Box::new(change.clone())),
        };
        self.0.push_back(Unconfirmed { caller, ballot, deadline: now + TIMEOUT, request });
        true
    }

    /// Takes a caller's change, and the callers of the changes that it overtakes.
    pub(super) fn confirm(&mut self, caller: Caller) -> Option<(Unconfirmed, Vec<Caller>)> {
        let at = self.0.iter().position(|held| held.caller == caller)?;
        let overtaken = self.0.drain(..at).map(|held| held.caller).collect();
        Some((self.0.pop_front()?, overtaken))
    }

    /// Drops the oldest change if it has waited too long, and returns its caller.
    pub(super) fn poll_expired(&mut self, now: Instant) -> Option<Caller> {
        self.0.pop_front_if(|held| held.deadline <= now).map(|held| held.caller)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.0.front().map(|held| held.deadline)
    }
}
