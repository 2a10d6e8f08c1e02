//! Reservations of scopes: of all keys with a prefix, whether or not they exist.
//!
//! A latch reserves scopes to isolate listings (daemon/resp/src/execution/optimistic/scopes.rs). **Safety depends on a
//! held scope**: it stops every other write of its keys, so their versions stay for as long as the latch has its place.
//!
//! Waiting is only a matter of fairness. A request waits for a scope until it has no locks, and meanwhile stops the later
//! requests that could starve it:
//!
//! | Later request | Behind a latch | Behind a flush |
//! |---|---|---|
//! | A plain write, an `Execute` or a latch on keys | Waits, unless the latch yields | Passes |
//! | A `Prepare` | Waits, unless the latch yields | Waits, unless the flush yields |
//! | A `Stage` | Waits, unless the latch may be waiting for its commit | The same |
//! | A latch on scopes | Waits | Waits |
//! | A flush | Waits | Passes |
//!
//! A waiter *yields* while a large commit or an old lock keeps it waiting anyway, so that small writes go on.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::flush::covers;
use haystack_wire::message::reservation::contains;

use super::writer::{Rank, Writer, WriterId};
use crate::mutation::mutate;
use crate::store::Store;

/// How long a waiter does not yield to old locks, at first and after each such lock. Their holders may merely be slow.
const INSIST_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Yields,
    Waits,
    Holds,
}

#[derive(Debug)]
struct Reservation {
    scopes: Vec<Scope>,
    is_flush: bool,
    priority: Priority,
    /// Whether the holder is flushing several partitions, so that a read could find only some of them flushed.
    excludes_readers: bool,
}

impl Reservation {
    fn overlaps(&self, store: &Store, writer: &Writer) -> bool {
        // Keys expire under a latch, so a long listing would otherwise cost living holders their locks and registrations.
        if writer.only_renews {
            return false;
        }
        // The holder of a lock must be able to repeat its request. No key of a held scope has another's lock.
        writer.keys.iter().any(|key| covers(&self.scopes, key) && !writer.has_locked(store, key))
            || writer.scopes.iter().any(|a| self.scopes.iter().any(|b| contains(a, b) || contains(b, a)))
    }

    /// Whether a later request of this kind waits behind a waiter.
    fn stops(&self, writer: &Writer, is_awaited: impl FnOnce() -> bool) -> bool {
        match writer.id {
            WriterId::Stage(..) => !is_awaited(),
            WriterId::Flush(..) => !self.is_flush,
            WriterId::Latch(_) if !writer.scopes.is_empty() => true,
            WriterId::Prepare(_) => self.priority != Priority::Yields,
            WriterId::Latch(_) | WriterId::Write(..) => self.priority != Priority::Yields && !self.is_flush,
        }
    }
}

/// The reservations of the places that have scopes.
#[derive(Debug, Default)]
pub(super) struct ScopeReservations {
    by_rank: BTreeMap<Rank, Reservation>,
    /// Whether a renewable latch holds only keys. A waiter may wait for it, and its commit does not name it.
    pub(super) has_latch_on_keys: bool,
}

impl ScopeReservations {
    pub(super) fn is_empty(&self) -> bool {
        self.by_rank.is_empty()
    }

    pub(super) fn set(&mut self, rank: Rank, writer: &Writer, priority: Priority) {
        let is_flush = writer.is_flush();
        let new =
            || Reservation { scopes: writer.scopes.clone(), is_flush, priority, excludes_readers: false };
        self.by_rank.entry(rank).or_insert_with(new).priority = priority;
    }

    pub(super) fn remove(&mut self, rank: Rank) {
        self.by_rank.remove(&rank);
    }

    pub(super) fn has_flush(&self) -> bool {
        self.by_rank.values().any(|it| it.is_flush)
    }

    pub(super) fn exclude_readers(&mut self, rank: Rank) {
        self.by_rank.entry(rank).and_modify(|it| it.excludes_readers = true);
    }

    pub(super) fn excludes_readers(&self, rank: Rank) -> bool {
        self.by_rank.get(&rank).is_some_and(|it| it.excludes_readers)
    }

    pub(super) fn excluding_readers(&self) -> impl Iterator<Item = &[Scope]> {
        self.by_rank.values().filter(|it| it.excludes_readers).map(|it| &it.scopes[..])
    }

    /// Whether a latch holds a scope with this key.
    pub(super) fn holds(&self, key: &[u8]) -> bool {
        self.by_rank.values().any(|it| it.priority == Priority::Holds && covers(&it.scopes, key))
    }

    /// Whether `writer` needs a scope of the place at `rank`.
    pub(super) fn overlaps(&self, store: &Store, writer: &Writer, rank: Rank) -> bool {
        self.by_rank.get(&rank).is_some_and(|it| it.overlaps(store, writer))
    }

    /// Whether the request at `rank` must wait for a holder or an earlier waiter. With `has_latch`, it is the commit of a
    /// latch.
    #[inline]
    pub(super) fn blocks(&self, store: &Store, writer: &Writer, rank: Rank, has_latch: bool) -> bool {
        // A waiter needs the locks of a commit that has begun here to be released, so stopping that could deadlock.
        let is_awaited = || {
            has_latch
                || self.has_latch_on_keys
                || matches!(writer.id, WriterId::Stage(commit, _)
                    if store.large_commits().staged().any(|id| id.session == commit))
        };
        self.by_rank.iter().any(|(own, it)| {
            mutate!(store.limits(), WriteIgnoresScope if matches!(writer.id, WriterId::Write(..)) => return false);
            mutate!(store.limits(), StageIgnoresScope if matches!(writer.id, WriterId::Stage(..)) => return false);
            *own != rank
                && (it.priority == Priority::Holds || *own < rank && it.stops(writer, is_awaited))
                && it.overlaps(store, writer)
        })
    }
}

/// What a request that waits for scopes knows of their locks.
#[derive(Debug, Default)]
pub(super) struct ScopeWait {
    pub(super) yields: bool,
    /// Whether a holder or an earlier waiter has reserved a key in the scopes.
    pub(super) is_behind_keys: bool,
    /// The old lock to which the request yields.
    old_lock: Option<Bytes>,
    insists_since: Option<Instant>,
}

impl ScopeWait {
    /// Decides whether to yield. The first lock suffices: unless the request yields, only lasting locks remain.
    pub(super) fn review(&mut self, now: Instant, store: &Store, scopes: &[Scope], old_below: LogIndex) {
        let is_old = |key: &Bytes| store.locks().is_locked_before(key, old_below);
        if self.old_lock.take_if(|key| !is_old(key)).is_some() {
            self.insists_since = None;
        }
        let insists = now < *self.insists_since.get_or_insert(now) + INSIST_TIME;
        let first = store.locks().first_in(scopes);
        let is_large = first.as_ref().is_some_and(|key| store.large_commits().holder_of(key).is_some());
        if self.old_lock.is_none() && !insists && !is_large {
            self.old_lock = first.filter(is_old);
        }
        self.yields = is_large || self.old_lock.is_some();
    }
}
