//! The flushes that clients have sent.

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
pub(crate) struct History(Vec<Flush>);

impl History {
    /// Adds a flush of unknown outcome, and returns its ID.
    pub(crate) fn begin(&mut self, database: Option<u8>, start: u64) -> usize {
        self.0.push(Flush { database, span: Span { start, end: u64::MAX }, outcome: WriteOutcome::Unknown });
        self.0.len() - 1
    }

    pub(crate) fn end(&mut self, id: usize, outcome: WriteOutcome, now: u64) {
        self.0[id].outcome = outcome;
        self.settle(id, now);
    }

    /// Notes that a flush can no longer take effect.
    pub(crate) fn settle(&mut self, id: usize, now: u64) {
        self.0[id].span.end = now;
    }

    fn of(&self, database: u8) -> impl Iterator<Item = &Flush> {
        self.0.iter().filter(move |flush| flush.database.is_none_or(|own| own == database))
    }

    pub(crate) fn has_deleted(&self, database: u8, write: Span) -> bool {
        self.of(database).any(|flush| flush.outcome == WriteOutcome::Applied && write.end < flush.span.start)
    }

    pub(crate) fn may_have_deleted(&self, database: u8, write: Span) -> bool {
        self.of(database).any(|flush| flush.outcome != WriteOutcome::Never && write.start < flush.span.end)
    }
}
