//! The origin's side of a forwarded command (docs/internals/forwarding.md).
//!
//! The payload is sent again only if every earlier attempt was refused, so it reaches at most one executor.

use bytes::Bytes;
use haystack_wire::arena::detached;
use haystack_wire::ids::SessionId;
use haystack_wire::message::forward::{ForwardRequest, reply_in};

use crate::data::Answer;

#[derive(Debug)]
pub(super) struct Forward {
    pub(super) key: Bytes,
    pub(super) payload: Bytes,
    /// Whether the latest attempt lacked the payload. A leader answers such an attempt without waiting for its executor.
    pub(super) is_inquiring: bool,
    /// The mutation `PayloadResent`, which only the simulator can enable.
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
