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
use haystack_client::{Answer, Effect, Error, Expect, Operation, Ticket, Versioned};

use crate::fate::{Fate, Settled, is_backpressure, is_lost, is_oversized};
use crate::lines::Record;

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
    /// Set while the unknown outcome of the stage's write is being resolved.
    resolving: Option<Ticket>,
    tries: u32,
}

/// The operation whose reply a line is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The first write, or a retry after the previous one was resolved as never applied.
    Put,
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
        (
            Self {
                number,
                key,
                value,
                ttl_ms,
                span,
                written_before: 0,
                stage: Stage::Put,
                resolving: None,
                tries: 0,
            },
            put,
        )
    }

    /// Handles the outcome of the line's latest operation.
    pub(crate) fn step(&mut self, outcome: Result<Answer, Error>) -> Step {
        if self.stage == Stage::Read {
            return match outcome {
                Ok(Answer::Read { found, .. }) => self.swap(found),
                other => Step::Unknown(None, error_of(other)),
            };
        }
        let is_swap = self.stage == Stage::Swap;
        let resolving = self.resolving.take();
        match Fate::of(outcome.map(Settled::from), resolving.clone()) {
            Fate::Applied(Answer::Applied { effect: Effect::Written, .. }) => Step::Done,
            Fate::Applied(Answer::Applied { effect: Effect::Mismatch { actual }, .. }) if is_swap => {
                self.swap(actual)
            }
            Fate::Applied(other) => Step::Unknown(resolving, error_of(Ok(other))),
            Fate::Unresolved(ticket) => {
                self.resolving = Some(ticket.clone());
                Step::Next(Next::Settle, Operation::Resolve(ticket))
            }
            Fate::Expired(..) => self.read(),
            // The put before this CAS may have been applied, so the line is neither missing nor safe to put again.
            Fate::Unapplied(_, error) if is_swap && is_lost(&error) => self.read(),
            Fate::Unapplied(_, error) if is_swap => Step::Unknown(None, error),
            Fate::Unapplied(_, error) if is_lost(&error) => self.put_again(error),
            Fate::Unapplied(_, error) if is_oversized(&error) => Step::Refused(error.to_string()),
            Fate::Unapplied(_, error) => Step::Missing(error),
            Fate::Unknown(ticket, error) => Step::Unknown(ticket, error),
        }
    }

    /// Like [`Self::step`], but retries a write that timed out under backpressure if other lines were written
    /// meanwhile, since the cluster is then merely busy. `written` is the number of lines that the load has written so
    /// far.
    pub(crate) fn step_or_retry(&mut self, outcome: Result<Answer, Error>, written: u64) -> Step {
        match self.step(outcome) {
            Step::Missing(error) if is_backpressure(&error) && written > self.written_before => {
                self.put_again(error)
            }
            step => step,
        }
    }

    fn put_again(&mut self, why: Error) -> Step {
        if self.is_last_try() {
            return Step::Missing(why);
        }
        self.stage = Stage::Put;
        Step::Next(Next::Again, Operation::put(self.key.clone(), self.value.clone()))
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
