//! Remembers the keys that have caused conflicts, and decides which transactions begin with a latch.
//!
//! A transaction that has lost takes a latch, so none loses for ever. Beginning with one spares it the first attempt, but
//! nothing is [pipelined](crate::execution::pipelining) behind a latch. Where commits can be pipelined, one conflict therefore
//! changes nothing for later transactions. They begin with a latch only if a key loses again right after one.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;

use super::{Context, Txn};
use crate::cache::Cache;
use crate::execution::unit::Unit;

/// How long a conflict counts.
pub(super) const CONTENDED_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    until: Instant,
    /// Whether the key's last commit had a latch.
    was_latched: bool,
    /// The end of the mark of the last conflict that followed such a commit.
    keeps_losing_until: Instant,
}

#[derive(Debug, Default)]
pub(in crate::execution) struct Contended(Cache<Bytes, Mark>);

impl Contended {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// See [`Cache::trim`].
    pub(in crate::execution) fn trim(&mut self, capacity: usize) -> usize {
        self.0.trim(capacity)
    }

    /// Until when a key counts as contended, if it has ever caused a conflict.
    pub(super) fn until(&self, key: &Bytes) -> Option<Instant> {
        self.0.get(key).map(|mark| mark.until)
    }

    pub(in crate::execution) fn has(&self, now: Instant, key: &Bytes) -> bool {
        self.until(key).is_some_and(|until| now < until)
    }

    pub(super) fn note_conflict(&mut self, now: Instant, key: &[u8]) {
        self.mark(now, key, |mark| {
            if mark.was_latched {
                mark.keeps_losing_until = mark.until;
            }
        });
    }

    /// Keeps a key contended without a new conflict.
    pub(super) fn renew(&mut self, now: Instant, key: &[u8]) {
        self.mark(now, key, |_| ());
    }

    fn mark(&mut self, now: Instant, key: &[u8], change: impl FnOnce(&mut Mark)) {
        let key = Bytes::copy_from_slice(key);
        let mut mark = self.0.get(&key).filter(|mark| now < mark.until).copied().unwrap_or_default();
        mark.until = now + CONTENDED_TIME;
        change(&mut mark);
        let bytes = key.len();
        self.0.insert(key, mark, bytes);
    }

    /// Notes that a transaction has committed with these keys.
    pub(super) fn note_commit<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>, has_latch: bool) {
        if self.is_empty() {
            return;
        }
        for key in keys {
            self.0.get_mut(key).into_iter().for_each(|mark| mark.was_latched = has_latch);
        }
    }
}

impl Txn {
    /// Whether the transaction should begin with a latch.
    pub(super) fn expects_conflict(&self, cx: &Context<'_>) -> bool {
        let keys = || self.inputs.needs.keys();
        let keeps_losing = |key| cx.contended.0.get(key).is_some_and(|it| cx.now < it.keeps_losing_until);
        let may_pipeline = || {
            self.units[0].contention.is_queued
                && self.units.iter().any(Unit::writes)
                && self.is_in_led_partition(cx, keys())
        };
        keys().any(|key| cx.contended.has(cx.now, key)) && (keys().any(keeps_losing) || !may_pipeline())
    }
}
