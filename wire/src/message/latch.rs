//! The options of clients that read keys, compute, and then commit on condition that the keys are unchanged
//! (docs/internals/partitions.md#latches).
//!
//! None of this enters the log.

use bytes::Bytes;

use super::data::{Call, KEYS_MAX};
use super::format::{Amount, Fixed, Flag, Many, Maybe, Plain, record};
use super::large::LargeCall;
use crate::codec::{Decode as _, Encode as _, Reader, encode_whole};
use crate::ids::LogIndex;
use crate::key_filter::KeyFilter;

/// The longest time for which a leader reserves keys for a silent client.
pub const HOLD_MAX_MS: u32 = 2000;

/// Options for a leader's admission of a transaction's `Prepare` and `Execute` calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitOptions {
    /// The latch that this commit uses and ends.
    pub latch: Option<u64>,
    /// Whether the transaction merges independent writes of one key. If any of its keys is watched, it is declined,
    /// because the watcher might see only the net change.
    pub is_merged: bool,
    /// Whether the call is refused as `Overloaded` instead of waiting for a lock or for another client's latch. A call
    /// that never waits cannot deadlock, so it may be sent out of slot order.
    ///
    /// An `Execute` is declined instead, and also if a version that it tests has changed, or is about to.
    pub is_immediate: bool,
    /// Whether an immediate `Decide` aborts its commit instead of following a backup that may have begun after the commit's
    /// `Open`.
    pub precedes_backups: bool,
    /// Whether the transaction takes elements out of a collection. It may then use up to half of a full node's overdraft, so
    /// that consumers can move or record what they take.
    pub is_draining: bool,
    /// The call is declined if one of its keys matches this filter and may have [unacknowledged deliveries](crate::unacked).
    pub no_unacked: KeyFilter,
}

/// The options that every envelope has.
struct Header {
    latch: Option<u64>,
    is_merged: bool,
    is_immediate: bool,
    is_draining: bool,
}

/// Asks a leader to decline a call unless some of its keys have been absent ever since a read
/// (daemon/resp/src/execution/optimistic/commit.rs).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// No entry at or after this index may have set the keys.
    pub since: LogIndex,
    /// The keys, as positions in the keys of a `Prepare` or in the conditions of an `Execute`.
    pub keys: Vec<u32>,
}

impl Guard {
    /// The tag of an envelope that begins with a guard.
    const TAG: u8 = 30;

    /// The guard in the bytes of an envelope, if it has one.
    pub fn of(envelope: &[u8]) -> Option<Self> {
        Self::decode(&mut Reader::new(envelope.strip_prefix(&[Self::TAG])?)).ok()
    }
}

/// A call with options. The leader appends only the call.
///
/// An envelope has the rights and the answer of its call. It consists of these parts:
///
/// - the byte 31, or the byte 30 and a `Guard`, whose positions ascend;
/// - an optional `latch` of 8 bytes, and the flags `is_merged`, `is_immediate` and `is_draining`;
/// - unless `no_unacked` is empty, the byte 29 and that filter as 8 bytes, in which each key sets two bits, whose
///   positions are the lowest and the highest six bits of the key's XXH3-64;
/// - the byte 28, if `precedes_backups` is set;
/// - a `Prepare`, an `Execute` or an `ExecuteFor`, or from feature level 9 on a `Stage`. That enters the
///   [scopes](super::scope) of its `latch` without ending it, and is answered `Locked` instead of waiting. From that
///   level on, it may also be a `Decide`, which alone has `precedes_backups`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The options for admitting the call.
    pub options: CommitOptions,
    /// The encoded call.
    pub call: Bytes,
}

impl Envelope {
    /// A tag in the range of calls that no call has.
    const TAG: u8 = 31;
    /// Another such tag. It precedes [`CommitOptions::no_unacked`], which is left out if it is empty.
    const FILTER_TAG: u8 = 29;
    /// The tag of a call that never has an envelope. It stands for [`CommitOptions::precedes_backups`].
    const BACKUPS_TAG: u8 = 28;

    /// Encodes everything before the call, and reserves room for the call.
    fn begin(guard: Option<&Guard>, options: CommitOptions, call_bytes: usize) -> Vec<u8> {
        let CommitOptions { latch, is_merged, is_immediate, precedes_backups, is_draining, no_unacked } =
            options;
        let header = Header { latch, is_merged, is_immediate, is_draining };
        let filter_bytes = if no_unacked.is_empty() { 0 } else { 1 + size_of::<KeyFilter>() };
        let mut bytes = Vec::with_capacity(
            1 + guard.map_or(0, Guard::encoded_len)
                + header.encoded_len()
                + filter_bytes
                + usize::from(precedes_backups)
                + call_bytes,
        );
        bytes.push(if guard.is_some() { Guard::TAG } else { Self::TAG });
        if let Some(guard) = guard {
            guard.encode(&mut bytes);
        }
        header.encode(&mut bytes);
        if !no_unacked.is_empty() {
            bytes.push(Self::FILTER_TAG);
            bytes.extend(no_unacked.0.to_be_bytes());
        }
        bytes.extend(precedes_backups.then_some(Self::BACKUPS_TAG));
        bytes
    }

    /// Encodes a call, in an envelope unless the options are the default.
    pub fn encode_call(options: CommitOptions, call: &Call) -> Bytes {
        Self::encode_guarded(None, options, call)
    }

    /// Like [`Self::encode_call`], for a call that may have a guard.
    pub fn encode_guarded(guard: Option<&Guard>, options: CommitOptions, call: &Call) -> Bytes {
        if guard.is_none() && options == CommitOptions::default() {
            return encode_whole(call);
        }
        let mut bytes = Self::begin(guard, options, call.encoded_len());
        call.encode(&mut bytes);
        bytes.into()
    }

    /// Like [`Self::encode_call`], for a command that is already encoded.
    pub fn wrap(options: CommitOptions, command: &[u8]) -> Bytes {
        if options == CommitOptions::default() {
            return Bytes::copy_from_slice(command);
        }
        let mut bytes = Self::begin(None, options, command.len());
        bytes.extend_from_slice(command);
        bytes.into()
    }

    /// Whether the bytes of a command are a [`Call::ExecuteFor`], with or without an envelope.
    pub fn has_receipts(command: &Bytes) -> bool {
        Call::is_execute_for(command) || Self::open(command).is_some_and(|it| Call::is_execute_for(&it.call))
    }

    /// Decodes the bytes of a command, if they are an envelope around a call that may have one.
    #[inline]
    pub fn open(command: &Bytes) -> Option<Self> {
        let [tag @ (Self::TAG | Guard::TAG), rest @ ..] = &command[..] else { return None };
        let mut reader = Reader::new(rest);
        if *tag == Guard::TAG {
            Guard::decode(&mut reader).ok()?;
        }
        let Header { latch, is_merged, is_immediate, is_draining } = Header::decode(&mut reader).ok()?;
        let (no_unacked, call) = match reader.rest() {
            [Self::FILTER_TAG, rest @ ..] => {
                rest.split_first_chunk().map(|(bits, call)| (KeyFilter(u64::from_be_bytes(*bits)), call))?
            }
            call => (KeyFilter::default(), call),
        };
        let decision = call.strip_prefix(&[Self::BACKUPS_TAG]);
        let precedes_backups = decision.is_some();
        let options =
            CommitOptions { latch, is_merged, is_immediate, precedes_backups, is_draining, no_unacked };
        let call = command.slice_ref(decision.unwrap_or(call));
        let is_valid = if precedes_backups {
            is_immediate && LargeCall::is_decision(&call)
        } else {
            Call::is_prepare(&call)
                || Call::is_execute(&call)
                || latch.is_some() && LargeCall::is_stage(&call)
        };
        is_valid.then_some(Self { options, call })
    }
}

record!(Guard { since: Plain, keys: Many::of(KEYS_MAX, 1, Amount) });
record!(Header { latch: Maybe(Fixed), is_merged: Flag, is_immediate: Flag, is_draining: Flag });
