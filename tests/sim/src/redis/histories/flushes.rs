//! The flushes that clients have sent.

use crate::check::{Check, ensure};
use crate::redis::call::WriteOutcome;

/// The time within which a command can have taken effect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) start: u64,
    pub(crate) end: u64,
}

#[derive(Debug)]
struct Flush {
    /// `None` for `FLUSHALL`.
    database: Option<u8>,
    span: Span,
    outcome: WriteOutcome,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    flushes: Vec<Flush>,
    /// How many of them have had a reply.
    replies: usize,
    /// For each read that has found only some keys of a write, the time from that write to the read.
    tears: Vec<Span>,
}

impl History {
    /// Adds a flush of unknown outcome, and returns its ID.
    pub(crate) fn begin(&mut self, database: Option<u8>, start: u64) -> usize {
        self.flushes.push(Flush {
            database,
            span: Span { start, end: u64::MAX },
            outcome: WriteOutcome::Unknown,
        });
        self.flushes.len() - 1
    }

    pub(crate) fn end(&mut self, id: usize, outcome: WriteOutcome, now: u64) {
        self.flushes[id].outcome = outcome;
        self.settle(id, now);
    }

    /// Notes that a flush can no longer take effect.
    pub(crate) fn settle(&mut self, id: usize, now: u64) {
        self.flushes[id].span.end = now;
    }

    pub(crate) const fn note_reply(&mut self) {
        self.replies += 1;
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.replies < self.flushes.len()
    }

    pub(crate) fn note_tear(&mut self, span: Span) {
        self.tears.push(span);
    }

    /// Only a flush that is reported as unknown may have reached just some partitions.
    pub(crate) fn check_tears(&self) -> Check {
        for tear in &self.tears {
            let is_cause = |flush: &Flush| {
                flush.outcome == WriteOutcome::Unknown
                    && flush.span.start <= tear.end
                    && tear.start <= flush.span.end
            };
            ensure!(
                self.of(0).any(is_cause),
                Atomic,
                "a flush has deleted only some keys of an MSET within {tear:?}"
            );
        }
        Ok(())
    }

    fn of(&self, database: u8) -> impl Iterator<Item = &Flush> {
        self.flushes.iter().filter(move |flush| flush.database.is_none_or(|own| own == database))
    }

    pub(crate) fn has_deleted(&self, database: u8, write: Span) -> bool {
        self.of(database).any(|flush| flush.outcome == WriteOutcome::Applied && write.end < flush.span.start)
    }

    pub(crate) fn may_have_deleted(&self, database: u8, write: Span) -> bool {
        self.of(database).any(|flush| flush.outcome != WriteOutcome::Never && write.start < flush.span.end)
    }
}
