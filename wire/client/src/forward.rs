//! The origin's side of a forwarded command (docs/internals/redis.md#forwarding).
//!
//! The payload is sent again only if every earlier attempt was refused, so it reaches at most one executor.
//!
//! The leader's node *holds* the command while its executor runs it, and never refuses an attempt that it has held. An
//! answer that changes nothing therefore needs no log entry. The node sends the executor's answer even if it no longer
//! leads. A node without a Redis port answers `NeverApplies`.
//!
//! Every other retry is an *inquiry*, which has no payload:
//!
//! | Receiver of an inquiry | Action |
//! |---|---|
//! | A node that does not lead | Passes it on or refuses it, like a write |
//! | A leader that holds the number | Answers `Held`, or with the cached reply. The origin inquires again after 100 ms |
//! | Any other leader | Treats it as `Resolve`: returns the reply that was committed for the number, or fences the number |
//!
//! A slow executor thus causes no fence and no change of route, while a dead leader is noticed as for any write. If an
//! answer that was not logged is lost, the result is `NeverApplies`. After 10 s, or if the executor cannot tell the
//! outcome, the node proposes a fence and answers `Abandoned`.

use bytes::Bytes;
use haystack_wire::ids::SessionId;
use haystack_wire::message::forward::ForwardRequest;

#[derive(Debug, Default)]
pub(super) struct Forward {
    pub(super) key: Bytes,
    pub(super) payload: Bytes,
    /// Whether the latest attempt lacked the payload. A leader answers such an attempt without waiting for its executor.
    pub(super) is_inquiring: bool,
    /// Whether the simulator has enabled the mutation `PayloadResent`.
    #[cfg(feature = "mutations")]
    pub(super) is_mutated: bool,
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
        #[cfg(feature = "mutations")]
        let may_be_held = may_be_held && !self.is_mutated;
        let payload = (!may_be_held).then(|| self.payload.clone());
        ForwardRequest { session, seq, ack_below, key: self.key.clone(), payload }.to_command()
    }
}
