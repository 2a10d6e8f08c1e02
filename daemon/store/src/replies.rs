//! The replies that sessions cache.

use bytes::Bytes;
use haystack_wire::ids::{GroupId, LogIndex, Slot, Version};
use haystack_wire::message::client::{Effect, Outcome};

/// The content of a cached reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The operation was fenced and can never apply.
    NeverApplies,
    /// A value was written at this group and position. The common case, so it avoids an allocation and the padding of
    /// [`Version`].
    Written(GroupId, LogIndex),
    /// A delete or a failed CAS.
    Saw(Box<(Version, Effect)>),
    /// A transaction, and its encoded decision; or a forwarded command, and its wrapped reply.
    Executed(Box<(Version, Bytes)>),
}

impl Answer {
    pub(super) fn new(at: Version, effect: Effect) -> Self {
        match effect {
            Effect::Written => Self::Written(at.group, at.index),
            effect => Self::Saw(Box::new((at, effect))),
        }
    }

    #[inline(always)]
    pub(super) fn outcome(&self) -> Outcome {
        match self {
            Self::NeverApplies => Outcome::NeverApplies,
            Self::Written(group, index) => {
                Outcome::Applied { at: Version { group: *group, index: *index }, effect: Effect::Written }
            }
            Self::Saw(saw) => Outcome::Applied { at: saw.0, effect: saw.1.clone() },
            Self::Executed(executed) => Outcome::Executed { at: executed.0, decision: executed.1.clone() },
        }
    }

    /// Bytes of values that the answer keeps in memory.
    pub(super) fn pinned(&self) -> u64 {
        match self {
            Self::Saw(saw) => match &saw.1 {
                Effect::Mismatch { actual: Some(actual) } => actual.value.len() as u64,
                _ => 0,
            },
            Self::Executed(executed) => executed.1.len() as u64,
            Self::NeverApplies | Self::Written(..) => 0,
        }
    }
}

/// The reply to one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CachedReply {
    /// The operation's sequence number.
    pub(super) seq: u64,
    /// The slot of the operation's key. It determines which group keeps the reply after a split.
    pub(super) slot: Slot,
    /// The reply.
    pub(super) answer: Answer,
}
