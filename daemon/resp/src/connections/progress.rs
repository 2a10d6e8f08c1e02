//! Tells whether another thread may have yet to see that a client has given up (docs/internals/redis.md#pipelines-and-resends).
//!
//! A client closes its connection before it resends. One thread therefore sees the close first. With several, the thread of
//! a possible resend waits until those with old, unanswered writes have handled all that arrived before it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use haystack_wire::Instant;

use super::arrival::CLIENT_TIMEOUT_MIN;

/// How often a gateway with writes looks for the oldest.
const REVIEW_PERIOD: Duration = Duration::from_millis(100);
const NEVER: u64 = u64::MAX;

/// What one thread publishes, in nanoseconds. It fills a cache line, so that threads do not write to the same one.
#[derive(Debug)]
#[repr(align(64))]
pub(super) struct Marks {
    /// No pipeline that its client may still give up on was sent before this.
    oldest_write: AtomicU64,
    /// The thread has handled whatever arrived before this.
    handled_until: AtomicU64,
}

impl Default for Marks {
    fn default() -> Self {
        Self { oldest_write: NEVER.into(), handled_until: 0.into() }
    }
}

#[derive(Debug)]
pub(super) struct Progress {
    all: Arc<[Marks]>,
    index: usize,
    previous_iteration: Instant,
    review_at: Instant,
    /// The threads that must be woken, so that they report their progress.
    pub(super) lagging: BTreeSet<usize>,
}

impl Progress {
    pub(super) const fn new(all: Arc<[Marks]>, index: usize) -> Self {
        Self {
            all,
            index,
            previous_iteration: Instant::ZERO,
            review_at: Instant::ZERO,
            lagging: BTreeSet::new(),
        }
    }

    /// This thread's marks, if there are others to read them.
    fn own(&self) -> Option<&Marks> {
        self.all.get(self.index).filter(|_| self.all.len() > 1)
    }

    #[inline]
    pub(super) fn note_write(&self, sent_at: Instant) {
        if let Some(own) = self.own().filter(|own| sent_at.as_nanos() < own.oldest_write.load(SeqCst)) {
            own.oldest_write.store(sent_at.as_nanos(), SeqCst);
        }
    }

    /// Ends a loop iteration, which has asked the kernel for events after the previous one ran. Returns whether it is time to
    /// [set the oldest write](Self::set_oldest_write).
    pub(super) fn end_iteration(&mut self, now: Instant) -> bool {
        let handled_until = std::mem::replace(&mut self.previous_iteration, now);
        let Some(own) = self.own() else { return false };
        own.handled_until.store(handled_until.as_nanos(), SeqCst);
        let is_due = self.review_at <= now && own.oldest_write.load(SeqCst) != NEVER;
        if is_due {
            self.review_at = now + REVIEW_PERIOD;
        }
        is_due
    }

    pub(super) fn set_oldest_write(&self, sent_at: Option<Instant>) {
        self.own().inspect(|own| own.oldest_write.store(sent_at.map_or(NEVER, Instant::as_nanos), SeqCst));
    }

    /// Whether no other thread can have missed a client's timeout that happened before this time.
    pub(super) fn have_others_reached(&mut self, time: Instant) -> bool {
        let lags = |marks: &Marks| {
            marks.oldest_write.load(SeqCst).saturating_add(CLIENT_TIMEOUT_MIN.as_nanos() as u64)
                <= time.as_nanos()
                && marks.handled_until.load(SeqCst) < time.as_nanos()
        };
        let mut lagging =
            (0..self.all.len()).filter(|at| *at != self.index && lags(&self.all[*at])).peekable();
        let have_reached = lagging.peek().is_none();
        self.lagging.extend(lagging);
        have_reached
    }
}
