//! A replica's estimate of its partition's clock, and the leader's time stamps (docs/internals/partitions.md#time).

mod origin;

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::data::{Call, stamp};

use super::replica::Replica;
use crate::broadcast::ProposeError;
use crate::mutation::mutate;
use crate::store::Store;
pub(crate) use origin::Dates;
use origin::Term;

/// The partition's clock is slowed by 1/2000 (500 ppm), so that it never runs ahead of real time. NTP speeds up a
/// host's clock by at most that much.
const DRIFT_DIVISOR: u64 = 2000;
/// While any state depends on the clock, a leader appends a time stamp at least this often. This bounds how far a
/// restart sets the clock estimate back if the wall clocks cannot be used.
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
    term: Term,
}

impl Clock {
    /// Starts the estimate from the store's clock, which must have reached its value at or before `now`.
    pub(super) fn new(now: Instant, store: Option<&Store>) -> Self {
        let base = store.map_or(0, Store::clock);
        Self { base, at: now, stamped: 0, tick_end: LogIndex::ZERO, next_tick: now, term: Term::default() }
    }

    /// Forgets the time stamps and ticks that this replica appended as leader, since they may never be decided.
    pub(super) fn handle_role_change(&mut self, replica: &mut Replica) {
        replica.awaits_dates = replica.store().is_some();
        self.term = Term::default();
        self.stamped = 0;
        self.tick_end = LogIndex::ZERO;
    }

    fn estimate(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_since(self.at).as_micros() as u64;
        (self.base + self.term.outage + elapsed - elapsed.div_ceil(DRIFT_DIVISOR)).max(1)
    }

    /// A local instant by which the partition's clock will have reached `time`.
    pub(super) fn instant_of(&self, time: u64) -> Instant {
        let ahead = time.saturating_sub(self.base + self.term.outage);
        self.at + Duration::from_micros(ahead.saturating_add(ahead / (DRIFT_DIVISOR - 1) + 2))
    }

    /// The partition's clock in microseconds. Valid on a [settled](Replica::is_settled) leader.
    pub(super) fn time(&self, now: Instant, replica: &Replica) -> u64 {
        mutate!(replica, ClockFromUptime => return now.as_nanos() / 1000 + 1);
        self.estimate(now)
    }

    /// Resets the estimate to the time stamp just applied at `index`. A leader skips its own stamps, since each would
    /// set its clock back by a round trip.
    pub(super) fn handle_stamp_applied(&mut self, now: Instant, replica: &Replica, index: LogIndex) {
        if replica.broadcast.read_floor().is_none_or(|floor| index < floor) {
            *self = Self::new(now, replica.store());
        } else {
            // This leader's first stamp included the outage, which a change of roles can no longer undo.
            self.base += std::mem::take(&mut self.term.outage);
        }
    }

    /// Appends a call or a write with the current time.
    pub(super) fn propose_stamped(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        command: &[u8],
    ) -> Result<LogIndex, ProposeError> {
        if !replica.is_settled() {
            return Err(ProposeError::NotLeader);
        }
        self.log_origin(now, replica)?;
        self.append(now, replica, command)
    }

    fn append(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        command: &[u8],
    ) -> Result<LogIndex, ProposeError> {
        let time = self.time(now, replica);
        let index =
            replica.broadcast.propose(Entry { kind: EntryKind::Command, body: stamp(time, command) })?;
        self.stamped = time;
        self.next_tick = now + TICK_PERIOD;
        Ok(index)
    }

    /// Appends a call that the leader itself originates. If the log is full, a later timeout proposes it again.
    pub(super) fn propose_call(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        call: &Call,
    ) -> Option<LogIndex> {
        self.propose_stamped(now, replica, &encode_whole(call)).ok()
    }

    /// Appends a tick unless this leader has already appended a stamp of at least `time`. Returns false if the log is
    /// full.
    pub(super) fn advance_clock_to(&mut self, now: Instant, replica: &mut Replica, time: u64) -> bool {
        self.stamped >= time || self.propose_call(now, replica, &Call::Tick { free: 0 }).is_some()
    }

    /// Proposes to trim the watch history. Called when memory is short. Returns whether any history is about to be
    /// freed.
    pub(super) fn trim_history(&mut self, now: Instant, replica: &mut Replica) -> bool {
        if !replica.timed_store().is_some_and(|store| store.watches().can_trim_history()) {
            return false;
        }
        if replica.broadcast.applied() >= self.tick_end
            && let Some(index) = self.propose_call(now, replica, &Call::TrimHistory)
        {
            self.tick_end = index + 1;
        }
        true
    }

    pub(super) fn poll_timeout(&self, replica: &Replica) -> Option<Instant> {
        self.term.poll_timeout().or_else(|| replica.timed_store().map(|_| self.next_tick))
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, replica: &mut Replica) {
        if replica.timed_store().is_some() && self.next_tick <= now {
            self.next_tick = now + TICK_PERIOD;
            self.propose_call(now, replica, &Call::Tick { free: 0 });
        }
    }

    pub(super) fn reclaim_deadline(&self, replica: &Replica) -> Option<Instant> {
        let store = replica.timed_store().filter(|_| replica.broadcast.applied() >= self.tick_end)?;
        store.keys().next_due().map(|time| self.instant_of(time))
    }

    pub(super) fn reclaim(&mut self, now: Instant, replica: &mut Replica, budget: usize) -> usize {
        let due = replica.timed_store().map_or(0, |store| store.keys().due(self.time(now, replica), budget));
        if due > 0
            && let Some(index) = self.propose_call(now, replica, &Call::Tick { free: due as u32 })
        {
            self.tick_end = index + 1;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_runs_slower_than_real_time_and_instant_of_is_the_inverse_of_estimate() {
        let start = Instant::from_nanos(123_456_789);
        let clock = Clock { base: 777, ..Clock::new(start, None) };
        for ahead in [0, 1, 1998, 1999, 2000, 1_000_000, 86_400_000_000, 315_360_000_000_000] {
            let at = clock.instant_of(777 + ahead);
            assert!((ahead..=ahead + 2).contains(&(clock.estimate(at) - 777)), "{ahead}");
            assert!(at - start >= Duration::from_micros(ahead + ahead / DRIFT_DIVISOR));
        }
    }
}
