//! Tells whether another thread may have yet to see that a client has given up (docs/internals/redis.md#pipelines-and-resends).
//!
//! A client closes its connection before it resends. One thread therefore sees the close first. With several, each thread
//! publishes its unanswered writes. A pipeline that may repeat one waits until that write's thread has handled all that
//! arrived before it. It is refused if that thread stays stalled for two thirds of the command's time. No other
//! pipeline waits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use haystack_commands::locked::Locked;
use haystack_wire::Instant;

use super::overdue::{Entry, Key, Overdue};

/// How often a gateway with writes looks for the oldest.
const REVIEW_PERIOD: Duration = Duration::from_millis(100);
const NEVER: u64 = u64::MAX;

/// A pipeline that would be listed as overdue if its client closed the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpenWrite {
    /// The thread that would see the close.
    pub(super) thread: usize,
    pub(super) key: Key,
    pub(super) entry: Entry,
}

/// What one thread publishes, with times in nanoseconds. No two threads write to the same cache line.
#[derive(Debug)]
#[repr(align(64))]
pub(crate) struct Marks {
    open_writes: Locked<Overdue>,
    /// None of those is resent before this, so other threads rarely need their lock. It changes only under that lock.
    first_due: AtomicU64,
    /// The thread has handled whatever arrived before this.
    handled_until: AtomicU64,
}

impl Default for Marks {
    fn default() -> Self {
        Self { open_writes: Locked::default(), first_due: NEVER.into(), handled_until: 0.into() }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    all: Arc<[Marks]>,
    index: usize,
    previous_iteration: Instant,
    review_at: Instant,
    /// The threads that must be woken, so that they report their progress.
    pub(crate) lagging: BTreeSet<usize>,
}

impl Progress {
    pub(crate) fn new(all: Arc<[Marks]>, index: usize) -> Self {
        Self { all, index, ..Self::default() }
    }

    /// Replaces what a connection has published.
    pub(super) fn publish(&self, now: Instant, old: Option<OpenWrite>, new: Option<OpenWrite>) {
        // The new entry comes first, so that the write is visible throughout.
        if let Some(OpenWrite { thread, key, entry }) = new {
            let Marks { open_writes, first_due, .. } = &self.all[thread];
            let mut open_writes = open_writes.write();
            open_writes.insert(now, key, entry);
            if key.due.as_nanos() < first_due.load(SeqCst) {
                first_due.store(key.due.as_nanos(), SeqCst);
            }
        }
        if let Some(old) =
            old.filter(|old| new.is_none_or(|new| (new.thread, new.key) != (old.thread, old.key)))
        {
            self.all[old.thread].open_writes.write().remove(old.key);
        }
    }

    /// Ends a loop iteration, which has asked the kernel for events after the previous one ran.
    pub(crate) fn end_iteration(&mut self, now: Instant) {
        let handled_until = std::mem::replace(&mut self.previous_iteration, now);
        let Some(own) = self.all.get(self.index).filter(|_| self.all.len() > 1) else { return };
        own.handled_until.store(handled_until.as_nanos(), SeqCst);
        if self.review_at <= now && own.first_due.load(SeqCst) != NEVER {
            self.review_at = now + REVIEW_PERIOD;
            let mut open_writes = own.open_writes.write();
            own.first_due.store(open_writes.first_due(now).map_or(NEVER, Instant::as_nanos), SeqCst);
        }
    }

    /// Searches the open writes of the other threads that may have missed a close before this time. The thread of the
    /// result is woken.
    pub(super) fn find_unsettled(
        &mut self,
        time: Instant,
        find: impl Fn(&Overdue) -> Option<Entry>,
    ) -> Option<Entry> {
        let lags = |marks: &Marks| {
            marks.first_due.load(SeqCst) <= time.as_nanos()
                && marks.handled_until.load(SeqCst) < time.as_nanos()
        };
        let mut lagging = self.all.iter().enumerate().filter(|(at, marks)| *at != self.index && lags(marks));
        let (thread, entry) = lagging.find_map(|(at, marks)| Some((at, find(&marks.open_writes.read())?)))?;
        self.lagging.insert(thread);
        Some(entry)
    }

    pub(super) fn is_alone(&self) -> bool {
        self.all.len() == 1
    }
}
