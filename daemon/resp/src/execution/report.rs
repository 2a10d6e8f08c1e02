//! The terms of a forwarded unit, and the executor's report on it (docs/internals/redis.md#forwarding).
//!
//! A report is logged, but only the gateway that sent the unit ever reads it, so the format may change.

use bytes::Bytes;
use haystack_commands::blocking::Findings;
use haystack_commands::event_classes::EventClasses;
use haystack_commands::protocol::{LimitError, Reply};
use haystack_wire::ids::LogIndex;
use haystack_wire::message::rows::Type;
use serde::{Deserialize, Serialize};

use super::audience::Posted;
use super::lookups::Lookups;

/// How the origin wants a unit to be run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Terms {
    /// A key of the partition that has numbered the unit, and must decide its commit.
    pub(super) anchor: Bytes,
    pub(super) timeout_ms: u16,
    pub(super) redelivers: bool,
    /// Whether the unit's scripts may use undeclared keys outside the anchor's partition.
    pub(super) may_stray: bool,
    /// Whether the origin keeps its connection's later messages behind this unit, should its outcome be unknown.
    pub(super) may_publish: bool,
    /// Whether the roster has all subscriptions of the origin's daemon.
    pub(super) has_announced: bool,
    pub(super) classes: EventClasses,
    /// Whether the origin has blocked clients that the unit's writes may wake.
    pub(super) wants_lengths: bool,
}

/// Why a unit has returned to its origin without effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Decline {
    /// The executor has another release or other settings.
    Incompatible,
    NeedsSource,
    /// The commit has a key beyond the partition that numbered the unit, or a script has strayed unexpectedly.
    Spans,
    /// The unit publishes, and its origin has not expected that.
    Publishes,
    /// A script publishes, and the executor may not know all subscribers of its origin.
    Counts,
    Other,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Results {
    /// `None` if a watched key has changed.
    pub(super) replies: Option<Vec<Reply>>,
    pub(super) posted: Option<Posted>,
    /// The log position of the commit, if the report was sent [with it](with_position).
    #[serde(skip)]
    pub(super) position: Option<LogIndex>,
    pub(super) findings: Option<Findings>,
    pub(super) has_written: bool,
    pub(super) lookups: Lookups,
    /// The lengths of the queues that the commit has changed.
    pub(super) lengths: Vec<(Bytes, Type, u64)>,
    /// The unit's busy keys, if its optimistic transaction spanned partitions.
    pub(super) busy_keys: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    Done(Box<Results>),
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
            _ => postcard::to_vec(self).expect("a vector has room for any report").into(),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::Declined(Decline::Incompatible));
        }
        let (mut report, rest) = postcard::take_from_bytes(bytes).ok()?;
        if let Self::Done(results) = &mut report {
            results.position = rest.first_chunk().map(|index| LogIndex(u64::from_le_bytes(*index)));
        }
        Some(report)
    }
}

/// Adds the log position of its commit to an encoded report, which that commit has stored without it.
pub(super) fn with_position(report: &[u8], index: LogIndex) -> Bytes {
    [report, &index.0.to_le_bytes()].concat().into()
}

/// The findings in the logged report on a blocking command's attempt.
pub(crate) fn findings(report: &[u8]) -> Option<Findings> {
    if let Report::Done(results) = Report::decode(report)? { results.findings } else { None }
}
