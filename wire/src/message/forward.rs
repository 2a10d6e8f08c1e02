//! Commands that a gateway, their *origin*, forwards to an *executor* in the daemon of a partition's leader
//! (docs/internals/redis.md#forwarding). Payloads and replies are opaque here.

use bytes::Bytes;

use super::command::Command;
use super::format::{Blob, Counter, Many, Maybe, Plain, record};
use super::limits::{KEY_LIMIT, TRANSACTION_BYTES_MAX};
use crate::codec::{Encode as _, decode_whole, encode_whole};
use crate::ids::{GroupId, SessionId, Slot};
use crate::slot::slot_of;

/// Maximum bytes of a payload, and of an executor's answer.
pub const PAYLOAD_BYTES_MAX: usize = TRANSACTION_BYTES_MAX - REPLY_PREFIX.len();
/// Maximum receipts of one commit.
pub const RECEIPTS_MAX: usize = 256;
/// Maximum bytes of the replies in one commit's receipts together.
pub const RECEIPT_BYTES_MAX: usize = 1024 * 1024;
/// How long a leader waits for its executor's answer.
pub const FORWARD_HOLD_MAX_MS: u32 = 10_000;

/// An empty list of updates, and a tag that no verdict has.
const REPLY_PREFIX: [u8; 2] = [0, 0];
pub(super) const RECEIPTS: Many<Plain> = Many::of(RECEIPTS_MAX, 7, Plain);

/// Identifies a forwarded command in its origin's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Number {
    /// The origin's session.
    pub session: SessionId,
    /// The sequence number in that session.
    pub seq: u64,
    /// Acknowledges the replies below this sequence number.
    pub ack_below: u64,
    /// The slot of the command's key. Only the partition that owns it can use or fence the number.
    pub slot: Slot,
}

/// The reply to a forwarded command, which is cached atomically with the command's effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The command's number.
    pub number: Number,
    /// The reply for the origin.
    pub reply: Bytes,
}

/// A command that a leader hands to its executor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forwarded {
    /// Identifies the command to the node when the executor answers.
    pub handle: u64,
    /// The partition that received the command.
    pub group: GroupId,
    /// The number for the command's [`Receipt`].
    pub number: Number,
    /// The command.
    pub payload: Bytes,
}

/// An origin's request. It travels like a [`Query`](super::query::Query), and needs all rights.
///
/// It is encoded behind the byte 56. An inquiry does not need feature level 5. The answer is one of the outcomes `Executed`,
/// `NeverApplies`, `SessionExpired`, `Held` and `Abandoned`. `Executed` holds two zero bytes and the reply in place of a
/// decision, also in answer to a `Command::Resolve`. Its version is zero if the reply comes directly from the executor.
///
/// The executor commits with `Call::ExecuteFor`, which needs all rights too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardRequest {
    /// See [`Number::session`].
    pub session: SessionId,
    /// See [`Number::seq`].
    pub seq: u64,
    /// See [`Number::ack_below`].
    pub ack_below: u64,
    /// The key that selects the partition.
    pub key: Bytes,
    /// The command, if every earlier attempt was refused. Without it, the request is an *inquiry*.
    pub payload: Option<Bytes>,
}

impl ForwardRequest {
    const TAG: u8 = 56;

    /// Whether the bytes of a command are an encoded forward request, judged by their tag.
    pub const fn matches(command: &[u8]) -> bool {
        matches!(command, [Self::TAG, ..])
    }

    /// Encodes the request as the bytes of a command.
    pub fn to_command(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(1 + self.encoded_len());
        bytes.push(Self::TAG);
        self.encode(&mut bytes);
        bytes.into()
    }

    /// Decodes the bytes of a command, if they are a valid forward request.
    pub fn of(command: &Bytes) -> Option<Self> {
        Self::matches(command).then(|| decode_whole(&command.slice(1..), "forward").ok())?
    }

    /// The request's number.
    pub fn number(&self) -> Number {
        Number { session: self.session, seq: self.seq, ack_below: self.ack_below, slot: slot_of(&self.key) }
    }

    /// The encoded command that fences the request's number.
    pub fn fence(&self) -> Bytes {
        encode_whole(&Command::Resolve { session: self.session, seq: self.seq, key: self.key.clone() })
    }
}

/// Encodes a reply in place of a [`Decision`](super::data::Decision), which is how it is cached and sent.
pub fn wrap_reply(reply: &[u8]) -> Bytes {
    [&REPLY_PREFIX, reply].concat().into()
}

/// The inverse of [`wrap_reply`]. `None` for a transaction's decision.
pub fn reply_in(decision: &Bytes) -> Option<Bytes> {
    decision.starts_with(&REPLY_PREFIX).then(|| decision.slice(REPLY_PREFIX.len()..))
}

record!(Number { session: Plain, seq: Counter, ack_below: Counter, slot: Plain });
record!(Receipt { number: Plain, reply: Blob(RECEIPT_BYTES_MAX) });
record!(ForwardRequest {
    session: Plain,
    seq: Counter,
    ack_below: Counter,
    key: Blob(KEY_LIMIT),
    payload: Maybe(Blob(PAYLOAD_BYTES_MAX)),
});
