//! An optimistic transaction's latch on its keys (docs/internals/partitions.md#reservations). Safety depends on it only for
//! [scopes](super::scopes).
//!
//! A transaction commits on condition that the keys which it has read are unchanged, so it could lose to other writers
//! forever. A *latch* reserves the keys at their leaders from the read to the commit. Latches are not logged, and a
//! change of leader or view drops them. A lost latch costs only a retry.
//!
//! A read with a latch reserves its keys, and other writes to them wait. Reads, fences, `Finish`, `Recover`, large commits and
//! expiry ignore latches on keys. A *renewable* latch, which the bulk lane uses, lasts longer and can gain keys.
//!
//! At the leader, writes and latches share one queue (`daemon/core/src/group/latches.rs`), and get each key in order of
//! arrival. A request that is refused as `Overloaded` keeps its place for its keys if it is retried within 1 s.
//!
//! A transaction takes its latches in slot order, like locks. If it needs a busy key outside its latch, it gives
//! the latch up, so waiting cannot deadlock.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::GroupId;

use super::Context;
use crate::execution::scopes::{RENEWAL_PERIOD, renewal};

#[derive(Debug, Default)]
pub(in crate::execution) struct Latch {
    /// The latch that the transaction holds or waits for.
    pub(super) id: Option<u64>,
    /// The number of latches taken so far. Each is held longer than the one before.
    pub(super) count: u32,
    /// If the latch is renewable, one of its keys in each partition that has granted it.
    pub(super) granted: BTreeMap<Option<GroupId>, Bytes>,
    renew_at: Instant,
    /// Since when the transaction has been reading without an answer.
    pub(super) silent_since: Option<Instant>,
}

impl Latch {
    pub(in crate::execution) const fn is_held(&self) -> bool {
        self.id.is_some()
    }

    /// Forgets the current latch, and returns it.
    pub(super) fn end(&mut self) -> Option<u64> {
        self.id.take().inspect(|_| *self = Self { count: self.count, ..Self::default() })
    }

    /// Whether a renewable latch may be part of a deadlock.
    pub(super) fn has_stalled(&mut self, now: Instant, is_reading: bool, timeout: Duration) -> bool {
        let is_waiting = is_reading && self.is_held() && !self.granted.is_empty();
        self.silent_since = self.silent_since.or(Some(now)).filter(|_| is_waiting);
        self.silent_since.is_some_and(|since| since + timeout <= now)
    }

    /// Discounts time in which the gateway's own work has kept it from reading answers.
    pub(in crate::execution) fn excuse_silence(&mut self, delay: Duration) {
        self.silent_since = self.silent_since.map(|since| since + delay);
    }

    /// Renews a renewable latch if that is due. A latch outlasts several lost renewals.
    pub(super) fn renew(&mut self, cx: &mut Context<'_>) {
        let Some(latch) = self.id.filter(|_| !self.granted.is_empty() && self.renew_at <= cx.now) else {
            return;
        };
        self.renew_at = cx.now + RENEWAL_PERIOD;
        self.granted.values().for_each(|key| cx.backend.notify(renewal(latch, key.clone()), RENEWAL_PERIOD));
    }
}
