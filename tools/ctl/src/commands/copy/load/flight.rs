//! The state machine that writes one line exactly once.
//!
//! If the outcome of a `put` is unknown, a `Resolve` request determines it. If the write was applied, the line is done.
//! If it can never be applied, it is sent again with a new sequence number. Either way, the line is written exactly
//! once.
//!
//! If the session expires with the write in flight, as after a long suspend, the write can no longer apply, but it is
//! unknown whether it did. The key is then read linearizably. If it has the line's value, the line is done. Otherwise a
//! CAS on the state just read sets it, so that no unseen write is overwritten. This is exactly-once too, unless another
//! client overwrote the key after the first write: then the line is applied again.

use bytes::Bytes;
use haystack_client::{Answer, Effect, Error, Expect, Operation, Refusal, Ticket, Usage, Versioned, Wait};

use crate::commands::copy::lines::Record;

/// The maximum number of attempts per line. Reaching it requires a separate fault for every attempt.
const TRIES: u32 = 16;

/// A line that is being written.
#[derive(Clone, Debug)]
pub(crate) struct Flight {
    /// The line number, from 1.
    pub(crate) number: u64,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) ttl_ms: Option<u64>,
    /// The line's length in the input, in bytes.
    pub(crate) span: u64,
    /// The number of lines that the load had written when this line was last submitted.
    pub(crate) written_before: u64,
    stage: Stage,
    tries: u32,
}

/// The operation whose reply a line is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The first write, or a retry after the previous one was resolved as never applied.
    Put,
    /// The `Resolve` of an unknown write. The flag says whether that write was the CAS.
    Resolve(Ticket, bool),
    /// A read of the key, after the write's session expired.
    Read,
    /// A CAS against the state that was read.
    Swap,
}

/// The next step for a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The line is written.
    Done,
    /// Submit this operation.
    Next(Next, Operation),
    /// The line can never be written.
    Refused(String),
    /// The line was definitely not written.
    Missing(Error),
    /// The line may have been written.
    Unknown(Option<Ticket>, Error),
}

/// The reason for a follow-up operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// The previous write can never apply, so it is sent again.
    Again,
    /// The write's outcome is unknown.
    Settle,
}

impl Flight {
    /// Returns the state of a new line, and its first write.
    pub(crate) fn new(
        number: u64,
        Record { key, value, ttl_ms, .. }: Record,
        span: u64,
    ) -> (Self, Operation) {
        let put = Operation::put(key.clone(), value.clone());
        (Self { number, key, value, ttl_ms, span, written_before: 0, stage: Stage::Put, tries: 0 }, put)
    }

    /// Handles the outcome of the line's latest operation.
    pub(crate) fn step(&mut self, outcome: Result<Answer, Error>) -> Step {
        match self.stage.clone() {
            Stage::Put => self.on_put(outcome),
            Stage::Resolve(ticket, is_swap) => self.on_resolved(ticket, is_swap, outcome),
            Stage::Read => match outcome {
                Ok(Answer::Read { found, .. }) => self.swap(found),
                other => Step::Unknown(None, error_of(other)),
            },
            Stage::Swap => self.on_swapped(outcome),
        }
    }

    /// Like [`Self::step`], but retries a write that timed out under backpressure if other lines were written
    /// meanwhile, since the cluster is then merely busy. `written` is the number of lines that the load has written so
    /// far.
    pub(crate) fn step_or_retry(&mut self, outcome: Result<Answer, Error>, written: u64) -> Step {
        match self.step(outcome) {
            Step::Missing(
                error @ (Error::Refused(Refusal::Overloaded)
                | Error::Unreachable(Wait::Window(_) | Wait::Link)),
            ) if written > self.written_before => self.put_again(error),
            step => step,
        }
    }

    fn on_put(&mut self, outcome: Result<Answer, Error>) -> Step {
        match outcome {
            Ok(Answer::Applied { effect: Effect::Written, .. }) => Step::Done,
            Err(Error::Unknown(ticket)) => self.resolve(ticket, false),
            Err(error @ (Error::SessionExpired { maybe_applied: false, .. } | Error::NeverApplied)) => {
                self.put_again(error)
            }
            Err(Error::SessionExpired { maybe_applied: true, .. }) => self.read(),
            Err(error @ Error::Usage(Usage::KeyTooLong { .. } | Usage::ValueTooLong { .. }))
            | Err(error @ Error::Refused(Refusal::TooLarge { .. })) => Step::Refused(error.to_string()),
            Err(error) if error.is_definite() => Step::Missing(error),
            other => Step::Unknown(None, error_of(other)),
        }
    }

    fn on_resolved(&mut self, ticket: Ticket, is_swap: bool, outcome: Result<Answer, Error>) -> Step {
        match outcome {
            Ok(Answer::Applied { effect: Effect::Written, .. }) => Step::Done,
            Ok(Answer::Applied { effect: Effect::Mismatch { actual }, .. }) if is_swap => self.swap(actual),
            Ok(Answer::NeverApplies) if is_swap => self.read(),
            Ok(Answer::NeverApplies) => self.put_again(Error::NeverApplied),
            Ok(Answer::Expired) => self.read(),
            other => Step::Unknown(Some(ticket), error_of(other)),
        }
    }

    fn on_swapped(&mut self, outcome: Result<Answer, Error>) -> Step {
        match outcome {
            Ok(Answer::Applied { effect: Effect::Written, .. }) => Step::Done,
            Ok(Answer::Applied { effect: Effect::Mismatch { actual }, .. }) => self.swap(actual),
            Err(Error::Unknown(ticket)) => self.resolve(ticket, true),
            Err(Error::SessionExpired { .. } | Error::NeverApplied) => self.read(),
            other => Step::Unknown(None, error_of(other)),
        }
    }

    fn put_again(&mut self, why: Error) -> Step {
        if self.is_last_try() {
            return Step::Missing(why);
        }
        self.stage = Stage::Put;
        Step::Next(Next::Again, Operation::put(self.key.clone(), self.value.clone()))
    }

    fn resolve(&mut self, ticket: Ticket, is_swap: bool) -> Step {
        self.stage = Stage::Resolve(ticket.clone(), is_swap);
        Step::Next(Next::Settle, Operation::Resolve(ticket))
    }

    fn read(&mut self) -> Step {
        if self.is_last_try() {
            return Step::Unknown(None, Error::NeverApplied);
        }
        self.stage = Stage::Read;
        Step::Next(Next::Settle, Operation::get(self.key.clone()))
    }

    fn swap(&mut self, found: Option<Versioned>) -> Step {
        // Finding the line's value completes the line only if it has no time to live: the read does not show whether
        // the expiry was set.
        if self.ttl_ms.is_none() && found.as_ref().is_some_and(|found| found.value == self.value) {
            return Step::Done;
        }
        if self.is_last_try() {
            return Step::Unknown(None, Error::NeverApplied);
        }
        self.stage = Stage::Swap;
        let expect = found.map_or(Expect::Absent, |found| Expect::Version(found.version));
        Step::Next(Next::Settle, Operation::cas(self.key.clone(), expect, self.value.clone()))
    }

    fn is_last_try(&mut self) -> bool {
        self.tries += 1;
        self.tries >= TRIES
    }
}

/// The outcome's error, or a protocol error for an unexpected answer.
fn error_of(outcome: Result<Answer, Error>) -> Error {
    outcome.map_or_else(|error| error, |answer| Error::Protocol(format!("{answer:?}")))
}
