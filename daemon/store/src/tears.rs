//! Tracks where a flush or a large commit began to reach the watchers of a prefix in steps.
//!
//! A copy that follows the history past such a *tear* would be a state that the partition never had. A watch that begins
//! after it is safe: its listing omits flushed keys and waits for locked ones, so the later steps only repeat the listing.
//!
//! This is not replicated state. A replica restored from a snapshot knows no tears below the snapshot's index.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Pattern, TransactionId};

use crate::subscriptions::Subscriptions;

#[derive(Clone, Copy, Debug)]
struct Tear {
    /// The position after the first step.
    end: LogIndex,
    /// `None` for a flush.
    commit: Option<TransactionId>,
}

/// The latest tear of each watched prefix. A watcher that has yet to pass an earlier one has that one ahead too.
#[derive(Clone, Debug, Default)]
pub(super) struct Tears {
    /// This replica has no record of tears below this log index.
    pub(super) floor: LogIndex,
    by_prefix: BTreeMap<Bytes, Tear>,
}

impl Tears {
    /// Notes that the entry before `end` tears these prefixes.
    pub(super) fn note(
        &mut self,
        prefixes: Vec<Bytes>,
        end: LogIndex,
        commit: Option<TransactionId>,
        subscriptions: &Subscriptions,
    ) {
        if prefixes.is_empty() {
            return;
        }
        // A new subscription serves no earlier position, so it needs no earlier tear.
        self.by_prefix.retain(|prefix, _| subscriptions.get(&Pattern::Prefix(prefix.clone())).is_some());
        self.by_prefix.extend(prefixes.into_iter().map(|prefix| (prefix, Tear { end, commit })));
    }

    /// Whether no tear is known, and none can be unknown.
    pub(super) fn is_empty(&self) -> bool {
        self.floor == LogIndex::ZERO && self.by_prefix.is_empty()
    }

    /// Whether the prefix's latest tear is from this commit.
    pub(super) fn is_from(&self, prefix: &[u8], commit: TransactionId) -> bool {
        self.by_prefix.get(prefix).is_some_and(|tear| tear.commit == Some(commit))
    }

    /// Whether a known tear of the prefix is at or after `from`.
    pub(super) fn is_ahead(&self, prefix: &[u8], from: LogIndex) -> bool {
        self.by_prefix.get(prefix).is_some_and(|tear| from < tear.end)
    }
}
