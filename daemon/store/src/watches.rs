//! What watchers read: the subscriptions, the history of watched keys, and the feeds.
//!
//! A watch first logs its pattern. From then on, every replica records the matching changes in its state, so the history
//! survives failovers, moves, splits and power cuts. Unwatched keys cost nothing.
//!
//! A watcher holds one log position per partition, and asks for the changes from there. The leader answers at once, or
//! when a change is applied. Decided entries are final, so the leader need not confirm its leadership first. It keeps
//! nothing per watcher but the waiting request, and a slow watcher merely asks later. After a split, a position is valid
//! in both halves.
//!
//! The history is limited in age and size, and a leader trims it before it refuses a write as `Full`. Dropping a change
//! raises the oldest valid position of exactly the patterns that it matches, and older positions get `HistoryLost`. A
//! pattern is dropped once its watchers have stopped asking. Ages count on the watch clock, which leaves out outages.

mod feeds;
mod history;
mod payloads;

use bytes::Bytes;
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::data::{Event, EventKind, PATTERN_BYTES_MAX, Pattern, WATCHERS_MAX};

use crate::rows::Rows;
use crate::subscriptions::Subscriptions;

pub(crate) use feeds::EVICTED;

pub(super) use history::Happened;

/// The pattern length at which the limits on the number and on the bytes of subscriptions are reached together.
const PATTERN_SHARE: usize = PATTERN_BYTES_MAX / WATCHERS_MAX;

/// Whether a watcher can be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// The history has every change that the watcher needs.
    Complete,
    /// All changes are recorded, but the subscription needs renewal.
    Ending,
    /// Some changes are no longer recorded.
    Lost,
}

/// Reads the subscriptions, the history and the feeds.
#[derive(Clone, Copy, Debug)]
pub struct Watches<'a> {
    rows: &'a Rows,
    subscriptions: &'a Subscriptions,
}

impl Watches<'_> {
    /// How many distinct patterns are watched.
    pub const fn subscriptions(self) -> u64 {
        self.subscriptions.len()
    }

    /// Whether changes to the key are recorded for a watcher.
    #[inline]
    pub fn is_watched(self, key: &[u8]) -> bool {
        self.subscriptions.matches(key)
    }

    /// Whether the history can serve a watcher of `pattern` at `time`. `from` must not exceed the applied index.
    pub fn coverage(self, pattern: &Pattern, from: LogIndex, time: u64) -> Coverage {
        match self.subscriptions.get(pattern).filter(|subscription| subscription.since <= from) {
            Some(subscription) if subscription.needs_renewal(self.rows.watch_time(time)) => Coverage::Ending,
            Some(_) => Coverage::Complete,
            None => Coverage::Lost,
        }
    }

    /// Whether a change that arrives in steps may begin at or after `from`, which the history must cover.
    pub fn may_be_torn(self, pattern: &Pattern, from: LogIndex) -> bool {
        let Pattern::Prefix(prefix) = pattern else { return false };
        let floor = self.rows.tears.floor;
        // A tear below the floor has left a trace. That of a commit is a change in the same entry. That of a flush is a
        // deletion, or a key that has yet to be freed.
        let has_trace = || {
            let (events, next) = self.changes(pattern, from);
            let is_trace = |event: &Event| event.version.index < floor || event.kind == EventKind::Deleted;
            next.is_some() || events.iter().any(is_trace) || !self.rows.tombstones.is_empty()
        };
        self.rows.tears.is_ahead(prefix, from) || from < floor && has_trace()
    }

    /// Whether [`Self::may_be_torn`] can hold for any watcher.
    pub fn may_have_tears(self) -> bool {
        !self.rows.tears.is_empty()
    }

    /// The prefixes that have a subscription.
    pub(super) fn prefixes(self) -> impl Iterator<Item = Bytes> {
        self.subscriptions
            .patterns()
            .filter_map(|it| if let Pattern::Prefix(prefix) = it { Some(prefix) } else { None })
    }

    /// How close the subscriptions are to the nearer of their two limits, on a scale up to [`WATCHERS_MAX`].
    pub fn subscription_usage(self) -> usize {
        (self.subscriptions.len() as usize).max(self.subscriptions.pattern_bytes() / PATTERN_SHARE)
    }

    /// The slots of the subscriptions that match only one slot, each with its part of [`Self::subscription_usage`].
    pub fn subscribed_slots(self) -> Vec<(Slot, u64)> {
        let slots = self.subscriptions.patterns().filter_map(|pattern| {
            let weight = pattern.bytes().len().div_ceil(PATTERN_SHARE);
            Some((self.rows.owned(pattern.slot()?).ok()?, weight as u64))
        });
        slots.collect()
    }
}

/// Records the changes and posts that have subscribers, and drops the old ones.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// Empty while the clock is 0.
    pub(super) subscriptions: Box<Subscriptions>,
    /// The log index of the last change in the history, and its ordinal within that entry. Only used while that entry is
    /// applied.
    last_change: (LogIndex, u16),
}

impl Recorder {
    pub(super) fn watches<'a>(&'a self, rows: &'a Rows) -> Watches<'a> {
        Watches { rows, subscriptions: &self.subscriptions }
    }

    /// The recorder for the new half of a split, which takes the slots from `at` on.
    pub(super) fn divide(&mut self, at: Slot) -> Self {
        Self { subscriptions: Box::new(self.subscriptions.split(at)), last_change: (LogIndex::ZERO, 0) }
    }
}
