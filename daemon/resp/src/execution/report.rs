//! The terms of a forwarded unit, and the executor's report on it (docs/internals/forwarding.md).
//!
//! A report is logged, but only the gateway that sent the unit ever reads it, so the format may change.

use bytes::Bytes;
use haystack_wire::message::rows::Type;
use serde::{Deserialize, Serialize};

use super::lookups::Lookups;
use crate::commands::blocking::Findings;
use crate::protocol::limit::LimitError;
use crate::protocol::reply::Reply;

/// How the origin wants a unit to be run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Terms {
    /// A key of the partition that has numbered the unit, and must decide its commit.
    pub(super) anchor: Bytes,
    pub(super) timeout_ms: u16,
    pub(super) redelivers: bool,
    /// Whether the unit's scripts may use undeclared keys outside the anchor's partition.
    pub(super) may_stray: bool,
    /// Whether the origin has blocked clients that the unit's writes may wake.
    pub(super) wants_lengths: bool,
}

/// Why a unit has returned to its origin without effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Decline {
    /// The executor has another release or other settings.
    Incompatible,
    NeedsSource,
    /// The commit has a key beyond the partition that numbered the unit, or a script has strayed unexpectedly.
    Spans,
    /// The unit publishes. Its origin must count the receivers, and order the message with its own subscriptions.
    Publishes,
    Other,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) replies: Vec<Reply>,
    pub(super) findings: Option<Findings>,
    pub(super) has_written: bool,
    pub(super) lookups: Lookups,
    /// The lengths of the queues that the commit has changed.
    pub(super) lengths: Vec<(Bytes, Type, u64)>,
    /// The unit's busy keys, if its job spanned partitions.
    pub(super) busy_keys: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    Done(Results),
    Refused(LimitError),
    Unavailable(String),
    Unmergeable,
    Declined(Decline),
}

impl Report {
    /// Every release encodes [`Decline::Incompatible`] as no bytes.
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::Declined(Decline::Incompatible) => Bytes::new(),
            _ => postcard::to_allocvec(self).expect("a vector has room for any report").into(),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            Some(Self::Declined(Decline::Incompatible))
        } else {
            postcard::from_bytes(bytes).ok()
        }
    }
}

/// The findings in the logged report on a blocking command's attempt.
pub(crate) fn findings(report: &[u8]) -> Option<Findings> {
    if let Report::Done(results) = Report::decode(report)? { results.findings } else { None }
}
