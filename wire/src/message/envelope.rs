//! The options with which a leader admits a commit. None of them enters the log.

use bytes::Bytes;

use super::data::Call;
use super::format::{Fixed, Flag, Maybe, Plain, request};
use super::large::LargeCall;
use super::reservation::Guard;
use crate::codec::{Decode as _, DecodeError, Encode as _, Reader};
use crate::ids::LogIndex;

/// Options for a leader's admission of a call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitOptions {
    /// The latch that this commit uses. The commit ends a latch on keys, but not one on scopes. A `Stage` with a latch is
    /// answered `Locked` instead of waiting, and a `Flush` is declined unless its latch is held.
    pub latch: Option<u64>,
    /// The call is declined unless these reservations are intact.
    pub guard: Guard,
    /// Whether the transaction merges independent writes of one key. If any of its keys is watched, it is declined,
    /// because the watcher might see only the net change.
    pub is_merged: bool,
    /// Whether the call never waits for a lock or for another client's latch. It then cannot deadlock, so it may be sent out
    /// of slot order. An `Execute` is declined instead, and any other call is refused as `Overloaded`.
    pub is_immediate: bool,
    /// Whether a `Decide` aborts its commit instead of following a backup that may have begun after the commit's `Open`.
    pub precedes_backups: bool,
    /// Whether the transaction takes elements out of a collection. It may then use up to half of a full node's overdraft, so
    /// that consumers can move or record what they take.
    pub is_draining: bool,
    /// Set by clients below feature level 10, which delete unacknowledged deliveries themselves. The call is declined if a
    /// key that matches this [filter](super::previous::KeyFilter) has any.
    pub no_unacked: Option<u64>,
}

impl CommitOptions {
    /// The options of a call without an envelope.
    pub const NONE: &Self = &Self {
        latch: None,
        guard: Guard { since: LogIndex::ZERO, keys: Vec::new(), scopes: Vec::new() },
        is_merged: false,
        is_immediate: false,
        precedes_backups: false,
        is_draining: false,
        no_unacked: None,
    };
}

/// A call with options. The leader appends only the call.
///
/// An envelope has the rights and the answer of its call. It consists of the byte 80, the options, and the call. That is a
/// `Prepare`, an `Execute` or an `ExecuteFor`, a `Stage` or a `Flush` with a latch, or a `Decide` that precedes backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The options for admitting the call.
    pub options: CommitOptions,
    /// The encoded call.
    pub call: Bytes,
}

impl Envelope {
    pub(super) const TAG: u8 = 80;

    /// Encodes everything before the call, and reserves room for the call.
    pub(super) fn begin(options: &CommitOptions, call_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1 + options.encoded_len() + call_bytes);
        bytes.push(Self::TAG);
        options.encode(&mut bytes);
        bytes
    }

    /// Decodes the bytes of a command that begins with the envelope's tag.
    ///
    /// # Errors
    /// If an option is unknown or invalid, or the call may not have these options.
    pub fn decode(command: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::shared(command);
        if reader.u8("Envelope")? != Self::TAG {
            return Err(DecodeError::Invalid("Envelope"));
        }
        let options = CommitOptions::decode(&mut reader)?;
        Self::checked(options, command.slice_ref(reader.rest()))
    }

    pub(super) fn checked(options: CommitOptions, call: Bytes) -> Result<Self, DecodeError> {
        let is_valid = if options.precedes_backups {
            LargeCall::is_decision(&call)
        } else {
            Call::is_prepare(&call)
                || Call::is_execute(&call)
                || options.latch.is_some() && (LargeCall::is_stage(&call) || Call::is_flush(&call))
        };
        if is_valid { Ok(Self { options, call }) } else { Err(DecodeError::Invalid("Envelope.call")) }
    }
}

request!(CommitOptions {
    ;
    1 => latch: Maybe(Fixed),
    2 => guard: Plain,
    3 => is_merged: Flag,
    4 => is_immediate: Flag,
    5 => precedes_backups: Flag,
    6 => is_draining: Flag,
} without no_unacked);
