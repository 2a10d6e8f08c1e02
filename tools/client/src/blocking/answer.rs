//! Result types of the blocking calls.

use haystack_client_core::Error;
use haystack_wire::ids::{LogIndex, Version, ViewId};
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::client::{Effect, Pair, Versioned};

use crate::core::Answer;

/// The result of a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// The log position of the delete.
    pub at: Version,
    /// The version of the deleted value, or `None` if the key did not exist.
    pub previous: Option<Version>,
}

/// The result of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasOutcome {
    /// The value was written with this version.
    Written(Version),
    /// The comparison failed, and nothing was changed.
    Mismatch {
        /// The current value, or `None` if the key does not exist.
        actual: Option<Versioned>,
    },
}

/// A page of a partition's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The page reflects all log entries below this index.
    pub at: LogIndex,
    /// The pairs in key order. They share the page's buffer, so copy any that you keep for long.
    pub pairs: Vec<Pair>,
    /// Whether more keys follow.
    pub more: bool,
}

/// A read from any replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleRead {
    /// The replica's view; none if the leader answered.
    pub view: Option<ViewId>,
    /// The read reflects all log entries below this index.
    pub at: LogIndex,
    /// Milliseconds since the replica last heard from a leader; 0 if the leader answered.
    pub age_ms: u64,
    /// The value, or `None` if the key does not exist.
    pub found: Option<Versioned>,
}

/// The resolved outcome of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolved {
    /// The write was applied.
    Applied {
        /// The position of the write.
        at: Version,
        /// The effect of the write.
        effect: Effect,
    },
    /// The write was not applied and never will be.
    NeverApplies,
    /// The session has expired: the write may have been applied, but cannot be applied later.
    Expired,
}

pub(crate) fn read(answer: Answer) -> Result<Option<Versioned>, Error> {
    match answer {
        Answer::Read { found, .. } => Ok(found),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

pub(crate) fn stale(answer: Answer) -> Result<StaleRead, Error> {
    match answer {
        Answer::Read { at, found } => Ok(StaleRead { view: None, at, age_ms: 0, found }),
        Answer::Stale { view, at, age_ms, found } => Ok(StaleRead { view: Some(view), at, age_ms, found }),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

pub(crate) fn written(answer: Answer) -> Result<Version, Error> {
    match answer {
        Answer::Applied { at, effect: Effect::Written } => Ok(at),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

pub(crate) fn deleted(answer: Answer) -> Result<Deleted, Error> {
    match answer {
        Answer::Applied { at, effect: Effect::Deleted { previous } } => Ok(Deleted { at, previous }),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

pub(crate) fn compared(answer: Answer) -> Result<CasOutcome, Error> {
    match answer {
        Answer::Applied { at, effect: Effect::Written } => Ok(CasOutcome::Written(at)),
        Answer::Applied { effect: Effect::Mismatch { actual }, .. } => Ok(CasOutcome::Mismatch { actual }),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

pub(crate) fn page(answer: Answer) -> Result<Page, Error> {
    match answer {
        Answer::Page { at, pairs, more } => Ok(Page { at, pairs, more }),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

pub(crate) fn admin(answer: Answer) -> Result<AdminReply, Error> {
    match answer {
        Answer::Admin(reply) => Ok(*reply),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

pub(crate) fn resolved(answer: Answer) -> Result<Resolved, Error> {
    match answer {
        Answer::Applied { at, effect } => Ok(Resolved::Applied { at, effect }),
        Answer::NeverApplies => Ok(Resolved::NeverApplies),
        Answer::Expired => Ok(Resolved::Expired),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

/// The protocol error for an answer whose type does not match the request.
pub(crate) fn unexpected(said: String) -> Error {
    Error::Protocol(said)
}
