//! What a component asks the client to do next with an operation.
//!
//! Components never call each other back. Each changes its own state and returns a step, which the client follows at once.

use haystack_wire::ids::{SessionId, Version};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::Decision;

use crate::completion::Answer;
use crate::error::Error;

#[derive(Debug)]
#[must_use]
pub(super) enum Step {
    /// Nothing: a reply or a timer moves the operation on.
    Wait,
    /// Count a reply that does not match the request. The attempt stays unanswered, so it is retried.
    Malformed,
    /// Count a reply that another one has overtaken.
    Late,
    Answer(Answer),
    Fail(Error),
    /// Send another attempt, with the same sequence number.
    Reroute,
    BackOff(Backoff),
    /// Give the write another sequence number. No attempt with the old one may have applied, or may still apply.
    Renumber,
    Opened(SessionId),
    /// Fail the writes that wait for this `Open`.
    OpenRefused(Refusal),
    /// Download the value that the reply could not hold, or else compare it in a large commit.
    LongValue,
    /// Send the transaction's next `Prepare` calls, or its `Execute`.
    Prepare,
    /// Pass the transaction's decision on to its participants.
    Decided(Version, Box<Decision>),
    /// Back off until a key is free, unless the waiting transaction must restart before its own locks time out.
    KeyBusy,
    /// Restart the transaction as a new operation. Its current try must be certain never to apply.
    TryAgain,
    /// Abort the large commit's attempt, and begin another one after a pause.
    RestartLarge,
}

/// The reason for a pause before the next attempt, which sets its length.
#[derive(Clone, Copy, Debug)]
pub(super) enum Backoff {
    Transient,
    Overloaded,
    /// The group changes its leader, replicas or slots.
    Reconfiguring,
}
