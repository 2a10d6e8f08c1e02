//! A replica's estimate of its partition's clock, and the leader's time stamps (docs/internals/operations.md#time).

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::data::{Call, stamp};

use super::Group;
use crate::broadcast::ProposeError;
use crate::mutation::mutated;
use crate::store::Store;

/// The clock loses one part in this many, since a host's clock may run 500 ppm fast: the most that NTP adjusts it by.
const DRIFT_DIVISOR: u64 = 2000;
/// A leader stamps an entry at least this often while time matters, which bounds the time that a restart loses.
const TICK_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Clock {
    /// The partition's clock was at least `base` microseconds at the instant `at`.
    base: u64,
    at: Instant,
    /// The last stamp that this leader has appended.
    stamped: u64,
    /// The log index after this leader's last tick.
    tick_end: LogIndex,
    next_tick: Instant,
}

impl Clock {
    /// Continues from a state that was reached at or before `now`.
    pub(super) fn new(now: Instant, store: Option<&Store>) -> Self {
        let base = store.map_or(0, Store::clock);
        Self { base, at: now, stamped: 0, tick_end: LogIndex::ZERO, next_tick: now }
    }

    /// Forgets this leader's entries, which may never be decided.
    pub(super) const fn handle_role_change(&mut self) {
        (self.stamped, self.tick_end) = (0, LogIndex::ZERO);
    }

    fn time(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_since(self.at).as_micros() as u64;
        (self.base + elapsed - elapsed.div_ceil(DRIFT_DIVISOR)).max(1)
    }

    /// An instant at which the clock has reached `time`.
    fn instant_of(&self, time: u64) -> Instant {
        let ahead = time.saturating_sub(self.base);
        self.at + Duration::from_micros(ahead.saturating_add(ahead / (DRIFT_DIVISOR - 1) + 2))
    }
}

impl Group {
    /// Whether this replica leads, and has applied every entry of its predecessors. Only then does it know the last stamp.
    pub(super) fn is_settled(&self) -> bool {
        self.broadcast.read_floor().is_some_and(|floor| self.broadcast.applied() >= floor)
    }

    /// The partition's clock, in microseconds, as a settled leader knows it.
    pub(super) fn time(&self, now: Instant) -> u64 {
        if mutated!(self, ClockFromUptime) { now.as_nanos() / 1000 + 1 } else { self.clock.time(now) }
    }

    /// The stamped entry at `index` was applied. A leader's own stamps are skipped: each would cost its clock a round trip.
    pub(super) fn handle_stamp_applied(&mut self, now: Instant, index: LogIndex) {
        if self.broadcast.read_floor().is_none_or(|floor| index < floor) {
            self.clock = Clock::new(now, self.store());
        }
    }

    /// Appends a call or a write with the current time.
    pub(super) fn propose_stamped(&mut self, now: Instant, command: &[u8]) -> Result<LogIndex, ProposeError> {
        if !self.is_settled() {
            return Err(ProposeError::NotLeader);
        }
        let time = self.time(now);
        let index = self.broadcast.propose(Entry { kind: EntryKind::Command, body: stamp(time, command) })?;
        (self.clock.stamped, self.clock.next_tick) = (time, now + TICK_PERIOD);
        Ok(index)
    }

    /// Appends a call that the leader itself originates. If the log is full, a later timeout proposes it again.
    pub(super) fn propose_call(&mut self, now: Instant, call: &Call) -> Option<LogIndex> {
        self.propose_stamped(now, &encode_whole(call)).ok()
    }

    /// Makes sure that a stamp of at least `time` is on its way. Returns false if the log has no room for it.
    pub(super) fn advance_clock_to(&mut self, now: Instant, time: u64) -> bool {
        self.clock.stamped >= time || self.propose_call(now, &Call::Tick { free: 0 }).is_some()
    }

    /// Frees watch history for data, when memory is short. Returns whether some is about to be freed.
    pub(super) fn trim_history(&mut self, now: Instant) -> bool {
        if !self.timed_store().is_some_and(Store::can_trim_history) {
            return false;
        }
        if self.broadcast.applied() >= self.clock.tick_end
            && let Some(index) = self.propose_call(now, &Call::TrimHistory)
        {
            self.clock.tick_end = index + 1;
        }
        true
    }

    /// The store, if this replica must keep its clock going.
    pub(super) fn timed_store(&self) -> Option<&Store> {
        self.store().filter(|store| store.is_timed() && self.is_settled() && !self.broadcast.stopped())
    }

    pub(super) fn tick_deadline(&self) -> Option<Instant> {
        self.timed_store().map(|_| self.clock.next_tick)
    }

    pub(super) fn tick_timeout(&mut self, now: Instant) {
        if self.tick_deadline().is_some_and(|at| at <= now) {
            self.clock.next_tick = now + TICK_PERIOD;
            self.propose_call(now, &Call::Tick { free: 0 });
        }
    }

    /// When [`Self::reclaim`] has something to free.
    pub fn reclaim_deadline(&self) -> Option<Instant> {
        let store = self.timed_store().filter(|_| self.broadcast.applied() >= self.clock.tick_end)?;
        store.next_due().map(|time| self.clock.instant_of(time))
    }

    /// Proposes to free up to `budget` expired keys and outdated changes, and returns how many.
    pub fn reclaim(&mut self, now: Instant, budget: usize) -> usize {
        let due = self.timed_store().map_or(0, |store| store.due(self.time(now), budget));
        if due > 0
            && let Some(index) = self.propose_call(now, &Call::Tick { free: due as u32 })
        {
            self.clock.tick_end = index + 1;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_is_slower_than_real_time_and_reaches_a_deadline_at_its_instant() {
        let start = Instant::from_nanos(123_456_789);
        let clock = Clock { base: 777, ..Clock::new(start, None) };
        for ahead in [0, 1, 1998, 1999, 2000, 1_000_000, 86_400_000_000, 315_360_000_000_000] {
            let at = clock.instant_of(777 + ahead);
            assert!((ahead..=ahead + 2).contains(&(clock.time(at) - 777)), "{ahead}");
            assert!(at - start >= Duration::from_micros(ahead + ahead / DRIFT_DIVISOR));
        }
    }
}
