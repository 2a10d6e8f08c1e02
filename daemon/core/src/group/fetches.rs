//! Limits the rows that a leader reads at a time, so that many large ranges cannot delay its heartbeats.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::message::data::{Observed, TRANSACTION_BYTES_MAX, Wanted};
use haystack_wire::message::fetch::Selector;
use haystack_wire::message::rows::{Excerpt, ROW_BYTES_MAX, Select, Selection};

use crate::store::{FETCH_BYTES_MAX, FetchBudget, LongStrings, Store};

/// The budget is renewed at the end of a loop iteration, but at most this often.
const PERIOD: Duration = Duration::from_millis(1);
/// A period serves large reads until it has read this many bytes, which one full answer exceeds.
const PERIOD_BYTES: usize = FETCH_BYTES_MAX * 3 / 4;
/// After that, the period serves only reads up to this size, for as many bytes again.
const SMALL_BYTES_MAX: usize = 32 << 10;
const SMALL_ROWS_MAX: u64 = 256;

#[derive(Debug, Default)]
pub(super) struct Fetches {
    /// The bytes of rows read in the current period.
    spent: usize,
    /// The bytes that small reads have added since `spent` reached its limit.
    spent_on_small: usize,
    pub(super) period_end: Instant,
}

/// The result of reading rows.
pub(super) enum Fetched {
    Read(Vec<Excerpt>),
    /// The client must download a row. An answer without it would make the client ask again forever.
    TooLarge,
    /// The read must wait for a later period.
    Busy,
}

impl Fetches {
    /// Reads the selected rows of keys with these states. The times to live of fields are measured from `time`.
    pub(super) fn excerpts(
        &mut self,
        store: &Store,
        time: u64,
        wanted: &[Wanted],
        keys: &mut [Observed],
        selections: &[Selector],
        downloads: bool,
    ) -> Fetched {
        let strings = LongStrings::take(keys, selections);
        let used: usize = keys.iter().map(Observed::encoded_len).sum();
        let is_busy = self.is_busy();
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
            excerpts = store.collections().excerpts(wanted, keys, selections, time, &mut budget);
        }
        excerpts.extend(strings.excerpts(selections, &mut budget));
        if !is_busy && budget.spent == 0 && budget.refused > ROW_BYTES_MAX {
            return Fetched::TooLarge;
        }
        if is_busy {
            self.spent_on_small += budget.spent;
        } else {
            self.spent += budget.spent;
        }
        if is_busy && budget.is_exceeded && !excerpts.is_empty() {
            Fetched::Busy
        } else {
            Fetched::Read(excerpts)
        }
    }

    /// Whether the period serves no more large reads.
    pub(super) const fn is_busy(&self) -> bool {
        self.spent >= PERIOD_BYTES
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
}
