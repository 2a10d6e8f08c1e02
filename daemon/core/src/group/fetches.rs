//! Limits the rows that a leader reads at a time, so that many large ranges cannot delay its heartbeats.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Observed, Response, TRANSACTION_BYTES_MAX, Wanted};
use haystack_wire::message::fetch::Selector;
use haystack_wire::message::rows::{ROW_BYTES_MAX, Select, Selection};

use super::reads::Read;
use super::types::WAIT_MAX;
use crate::store::{FETCH_BYTES_MAX, FetchBudget, LongStrings, Store};

/// The budget is renewed at the end of a loop iteration, but at most this often.
const PERIOD: Duration = Duration::from_millis(1);
/// A period serves large reads until it has read this many bytes, which one full answer exceeds.
const PERIOD_BYTES: usize = FETCH_BYTES_MAX * 3 / 4;
/// After that, the period serves only reads up to this size, for as many bytes again.
const SMALL_BYTES_MAX: usize = 32 << 10;
const SMALL_ROWS_MAX: u64 = 256;
/// The most reads that wait for a later period, and the most bytes of their requests.
const DEFERRED_MAX: usize = 1024;
const DEFERRED_BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Fetches {
    /// The bytes of rows read in the current period.
    spent: usize,
    /// The bytes that small reads have added since `spent` reached its limit.
    spent_on_small: usize,
    period_end: Instant,
    /// The reads that exceeded the budget, each with the partition's clock when it was first tried.
    deferred: VecDeque<(Read, u64)>,
    deferred_bytes: usize,
}

impl Fetches {
    /// Adds the selected rows to the state of the keys. Returns `None` if the read must wait for a later period.
    pub(super) fn answer(
        &mut self,
        store: &Store,
        at: LogIndex,
        wanted: &[Wanted],
        mut keys: Vec<Observed>,
        selections: &[Selector],
        downloads: bool,
    ) -> Option<Response> {
        let strings = LongStrings::take(&mut keys, selections);
        let used: usize = keys.iter().map(Observed::encoded_len).sum();
        let is_busy = self.spent >= PERIOD_BYTES;
        // Trying a long range would only waste the budget of the small reads.
        let is_long = |it: &Selection| match it.select {
            Select::Range { count, .. } => count > SMALL_ROWS_MAX,
            Select::Search { .. } => true,
            _ => false,
        };
        let room = match is_busy {
            false => usize::MAX,
            true if self.spent_on_small >= PERIOD_BYTES
                || selections.iter().filter_map(Selector::rows).any(is_long) =>
            {
                0
            }
            true => SMALL_BYTES_MAX,
        };
        let left = if downloads { usize::MAX } else { TRANSACTION_BYTES_MAX.saturating_sub(used) };
        let mut budget = FetchBudget::new(room.min(left));
        let mut excerpts = Vec::new();
        if store.keys().has_collections() {
            excerpts = store.collections().excerpts(wanted, &mut keys, selections, &mut budget);
        }
        excerpts.extend(strings.excerpts(selections, &mut budget));
        // The client must download such a row. An answer without it would make the client ask again forever.
        if !is_busy && budget.spent == 0 && budget.refused > ROW_BYTES_MAX {
            return Some(Response::TooLarge);
        }
        if is_busy {
            self.spent_on_small += budget.spent;
        } else {
            self.spent += budget.spent;
        }
        if excerpts.is_empty() {
            return Some(Response::Observed { at, keys });
        }
        (!is_busy || !budget.is_exceeded).then_some(Response::Fetched { at, keys, excerpts })
    }

    /// Queues a read, and returns false if the queue is full.
    pub(super) fn defer(&mut self, read: Read, time: u64) -> bool {
        let bytes = self.deferred_bytes + read.target.bytes();
        let fits = self.deferred.len() < DEFERRED_MAX && bytes <= DEFERRED_BYTES_MAX;
        if fits {
            self.deferred_bytes = bytes;
            self.deferred.push_back((read, time));
        }
        fits
    }

    /// Starts a new period if one is due, and returns whether it did.
    #[inline]
    pub(super) fn renew(&mut self, now: Instant) -> bool {
        let is_due = self.spent > 0 && self.period_end <= now;
        if is_due {
            self.spent = 0;
            self.spent_on_small = 0;
            self.period_end = now + PERIOD;
        }
        is_due
    }

    /// The oldest deferred read, if the period can still serve a large one.
    pub(super) fn pop_ready(&mut self) -> Option<(Read, u64)> {
        if self.spent < PERIOD_BYTES { self.pop() } else { None }
    }

    /// The oldest deferred read, if it has waited too long.
    pub(super) fn pop_overdue(&mut self, now: Instant) -> Option<(Read, u64)> {
        if self.deferred.front()?.0.reply_to.received + WAIT_MAX <= now { self.pop() } else { None }
    }

    pub(super) fn pop(&mut self) -> Option<(Read, u64)> {
        self.deferred.pop_front().inspect(|(read, _)| self.deferred_bytes -= read.target.bytes())
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.deferred.is_empty()).then_some(self.period_end)
    }
}
