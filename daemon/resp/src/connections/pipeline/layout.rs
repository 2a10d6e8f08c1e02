//! Where the transactions, and the requests that have no step, lie among the steps of a run.
//!
//! Positions count from the first unanswered step. The layout outlasts the steps of a connection that closes, because
//! the units in flight are still answered.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use haystack_commands::protocol::Reply;
use haystack_commands::table::Local;

/// A request of a run that does not use the store. It is answered in its place among the others.
#[derive(Debug)]
pub(crate) enum Stepless {
    /// A command whose reply is known.
    Answered(Reply),
    /// A command that was queued in a transaction.
    Queued,
    /// A command that runs when it is answered, since its reply depends on the daemon's state.
    Local(Local, Vec<Bytes>),
}

#[derive(Debug, Default)]
pub(crate) struct Layout {
    /// The steps that were answered. The other fields count from the first step ever, so an answer need not change them.
    answered: usize,
    transactions: VecDeque<Range<usize>>,
    /// Each request, with the step that follows it.
    stepless: VecDeque<(usize, Stepless)>,
}

impl Layout {
    pub(super) fn push_transaction(&mut self, steps: Range<usize>) {
        self.transactions.push_back(self.answered + steps.start..self.answered + steps.end);
    }

    pub(super) fn push_stepless(&mut self, before: usize, request: Stepless) {
        self.stepless.push_back((self.answered + before, request));
    }

    /// Takes the next request, if it precedes this step.
    #[inline]
    pub(super) fn pop_stepless(&mut self, before: usize) -> Option<Stepless> {
        self.stepless.pop_front_if(|(at, _)| *at <= self.answered + before).map(|(_, request)| request)
    }

    /// Whether a request follows the first `count` steps.
    #[inline]
    pub(super) fn has_stepless_after(&self, count: usize) -> bool {
        self.stepless.back().is_some_and(|(at, _)| *at >= self.answered + count)
    }

    /// Notes that the first `count` steps are answered.
    #[inline]
    pub(super) fn advance(&mut self, count: usize) {
        self.answered += count;
        while self.transactions.pop_front_if(|it| it.end <= self.answered).is_some() {}
    }

    pub(super) fn shrink_to(&mut self, len: usize) {
        self.transactions.shrink_to(len);
        self.stepless.shrink_to(len);
    }

    /// The transactions that end behind this step or with it, in order.
    #[inline]
    pub(super) fn transactions_from(&self, step: usize) -> impl Iterator<Item = Range<usize>> {
        let first = self.transactions.partition_point(|it| it.end <= self.answered + step);
        let position = |at: usize| at.saturating_sub(self.answered);
        self.transactions.range(first..).map(move |it| position(it.start)..position(it.end))
    }

    /// The steps of the transaction to which a step belongs, if it belongs to one.
    #[inline]
    pub(crate) fn transaction_at(&self, step: usize) -> Option<Range<usize>> {
        self.transactions.front()?;
        self.transactions_from(step).next().filter(|it| it.start <= step)
    }

    /// The steps that share a reply with this one, and so must share its unit.
    #[inline]
    pub(crate) fn part_at(&self, step: usize) -> Range<usize> {
        self.transaction_at(step).unwrap_or(step..step + 1)
    }
}
