//! The origin's side of a forwarded command (docs/internals/forwarding.md).
//!
//! The payload is sent again only if every earlier attempt was refused, so it reaches at most one executor.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::arena::detached;
use haystack_wire::ids::SessionId;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::forward::{ForwardRequest, reply_in};

use super::Client;
use super::data::Answer;
use super::ops::{Key, State};
use crate::error::Error;

#[derive(Debug)]
pub(super) struct Forward {
    pub(super) key: Bytes,
    pub(super) payload: Bytes,
    /// Whether the latest attempt lacked the payload. A leader answers such an attempt without waiting for its executor.
    pub(super) is_inquiring: bool,
    /// See [`Client::resends_payloads`].
    pub(super) is_resent: bool,
}

impl Forward {
    /// Encodes the next attempt. `may_be_held` says whether any earlier attempt was not refused.
    pub(super) fn encode(
        &mut self,
        (session, seq): (SessionId, u64),
        ack_below: u64,
        may_be_held: bool,
    ) -> Bytes {
        self.is_inquiring = may_be_held;
        let payload = (!self.is_inquiring || self.is_resent).then(|| self.payload.clone());
        ForwardRequest { session, seq, ack_below, key: self.key.clone(), payload }.to_command()
    }
}

/// The answer in a decision's bytes, if they are the reply to a forwarded command.
pub(super) fn answer_in(decision: &Bytes) -> Option<Answer> {
    reply_in(decision).map(|reply| Answer::Forwarded(detached(&reply)))
}

impl Client {
    /// Enables the mutation `PayloadResent` (docs/internals/testing.md#mutations).
    #[cfg(feature = "mutations")]
    #[doc(hidden)]
    pub const fn mutate_to_resend_payloads(&mut self) {
        self.resends_payloads = true;
    }

    /// Handles an answer other than a refusal.
    pub(super) fn on_forward_outcome(&mut self, now: Instant, key: Key, attempt: u32, outcome: &Outcome) {
        let Some(op) = self.ops.get_mut(key) else { return };
        match outcome {
            Outcome::Executed { decision, .. } => match answer_in(decision) {
                Some(answer) => self.complete_data(now, key, Ok(answer)),
                None => self.stats.malformed += 1,
            },
            Outcome::NeverApplies => self.complete_data(now, key, Ok(Answer::NeverApplies)),
            // Inquiries continue at the initial rate, so a failover is noticed as quickly however long the wait was.
            Outcome::Held if op.is_last(attempt) && matches!(op.state, State::Sent(_)) => {
                (op.silences, op.turns, op.immediate_retries, op.refusal) = (0, 0, 0, None);
                op.retry = self.config.timeouts.retry;
                (op.state, op.wake) = (State::BackingOff, now + op.retry);
                self.wheel.arm(key.place, op.wake.min(op.deadline));
            }
            Outcome::Held => self.stats.late += 1,
            Outcome::Abandoned => self.route_again(now, key),
            Outcome::SessionExpired => {
                op.end_attempt(attempt);
                let (Some(ticket), may_be_held) = (op.ticket(), op.may_be_appended()) else { return };
                // A split-off group may never have known a session that is still open in its own group.
                if ticket.session.group == op.group {
                    self.stats.sessions_expired += 1;
                    self.drop_session(ticket.session);
                }
                if may_be_held {
                    self.complete_data(now, key, Err(Error::Unknown(ticket)));
                } else {
                    self.renumber(now, key);
                }
            }
            _ => self.stats.malformed += 1,
        }
    }
}
