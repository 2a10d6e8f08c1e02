//! A replica's estimate of its partition's clock, and the leader's time stamps (docs/internals/partitions.md#time).

mod origin;
mod sightings;

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::LogIndex;
use haystack_wire::level::Feature;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::data::{Call, Date, Moment, stamp_with};

use super::replica::Replica;
use crate::broadcast::ProposeError;
use crate::mutation::{mutate, mutated};
use crate::store::Store;
pub(crate) use origin::Dates;
use origin::Term;
use sightings::Sightings;

/// While any state depends on the clock, a leader appends a time stamp at least this often. This bounds how far a
/// restart sets the clock estimate back if the wall clocks cannot be used.
const TICK_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Clock {
    /// The partition's clock less this node's monotonic clock, in microseconds, by the last applied time stamp.
    offset: i64,
    sightings: Sightings,
    /// The last stamp that this leader has appended.
    stamped: u64,
    /// The log index after this leader's last tick.
    tick_end: LogIndex,
    next_tick: Instant,
    term: Term,
}

const fn micros(now: Instant) -> u64 {
    now.as_nanos() / 1000
}

/// The offset of a clock that shows `time` at `now`.
const fn offset_of(time: u64, now: Instant) -> i64 {
    time.cast_signed() - micros(now).cast_signed()
}

impl Clock {
    /// Starts the estimate from the store's clock, which must have reached its value at or before `now`.
    pub(super) fn new(now: Instant, store: Option<&Store>) -> Self {
        Self {
            offset: offset_of(store.map_or(0, Store::clock), now),
            sightings: Sightings::default(),
            stamped: 0,
            tick_end: LogIndex::ZERO,
            next_tick: now,
            term: Term::default(),
        }
    }

    /// Continues the estimate of the partition from which this one has split off.
    pub(super) fn inherit(&mut self, parent: &Self) {
        self.offset = self.offset.max(parent.offset);
    }

    /// Forgets the time stamps and ticks that this replica appended as leader, since they may never be decided.
    pub(super) fn handle_role_change(&mut self, replica: &mut Replica) {
        replica.awaits_dates = replica.store().is_some();
        self.term = Term::default();
        self.stamped = 0;
        self.tick_end = LogIndex::ZERO;
    }

    /// The offset, with any outage that this leader has added.
    const fn term_offset(&self) -> i64 {
        self.offset + self.term.outage.cast_signed()
    }

    fn estimate(&self, now: Instant) -> u64 {
        micros(now).saturating_add_signed(self.term_offset()).max(1)
    }

    /// The local instant at which the partition's clock reaches `time`.
    pub(super) const fn instant_of(&self, time: u64) -> Instant {
        Instant::from_nanos(time.saturating_add_signed(-self.term_offset()).saturating_mul(1000))
    }

    /// The partition's clock in microseconds. Valid on a [settled](Replica::is_settled) leader.
    pub(super) fn time(&self, now: Instant, replica: &Replica) -> u64 {
        mutate!(replica, ClockFromUptime => return now.as_nanos() / 1000 + 1);
        self.estimate(now)
    }

    /// The start of the millisecond that `time` lies in. Milliseconds are those of the date, if that is known, so that
    /// deadlines convert to dates and back without rounding.
    pub(super) fn moment(&mut self, time: u64) -> Moment {
        self.term.start.get_or_insert(time);
        let date = self.term.date.map(|date| time.saturating_add_signed(date - self.term_offset()));
        Moment {
            time: time.saturating_sub(date.unwrap_or(time) % 1000),
            date: date.and_then(|date| Date::new(date / 1000)),
        }
    }

    /// A time that is at most a millisecond after that of any [moment](Self::moment) of this leader.
    pub(super) fn term_start(&mut self, now: Instant, replica: &Replica) -> u64 {
        if self.term.start.is_none() && replica.is_settled() {
            self.term.start = Some(self.time(now, replica));
        }
        self.term.start.unwrap_or(0)
    }

    /// Resets the estimate to the time stamp just applied at `index`. A leader skips its own stamps, which follow from its
    /// estimate.
    pub(super) fn handle_stamp_applied(&mut self, now: Instant, replica: &Replica, index: LogIndex) {
        if replica.broadcast.read_floor().is_none_or(|floor| index < floor) {
            self.restart(now, replica);
        } else {
            // This leader's first stamp included the outage, which a change of roles can no longer undo.
            self.offset += std::mem::take(&mut self.term.outage).cast_signed();
        }
    }

    /// Continues from the store's clock. The old estimate is dropped even if it is higher: the leader's host may have been
    /// paused since, and the keys that it then wrote would expire early.
    pub(super) fn restart(&mut self, now: Instant, replica: &Replica) {
        let stamp = replica.store().map_or(0, Store::clock);
        let sighted = self.sightings.offset_by(stamp).filter(|_| !mutated!(replica, StampAgedFromApply));
        self.offset = offset_of(stamp, now).max(sighted.unwrap_or(i64::MIN));
        self.stamped = 0;
        self.tick_end = LogIndex::ZERO;
        self.next_tick = now;
        self.term = Term::default();
    }

    /// Appends a call or a write with the current time.
    pub(super) fn propose_stamped(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        command: &[u8],
    ) -> Result<LogIndex, ProposeError> {
        self.propose_stamped_with(now, replica, command, true)
    }

    /// Like [`Self::propose_stamped`]. Unless the entry `may_pass_on` its changes, it leaves unacknowledged deliveries alone.
    pub(super) fn propose_stamped_with(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        command: &[u8],
        may_pass_on: bool,
    ) -> Result<LogIndex, ProposeError> {
        if !replica.is_settled() {
            return Err(ProposeError::NotLeader);
        }
        self.log_origin(now, replica)?;
        self.append(now, replica, command, may_pass_on && replica.level.has(Feature::LinkedDeliveries))
    }

    fn append(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        command: &[u8],
        passes_on: bool,
    ) -> Result<LogIndex, ProposeError> {
        let time = self.time(now, replica);
        let index = replica
            .broadcast
            .propose(Entry { kind: EntryKind::Command, body: stamp_with(time, command, passes_on) })?;
        self.stamped = time;
        self.sightings.note_own(time, now);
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
    fn clock_runs_as_fast_as_the_host_and_instant_of_is_the_inverse_of_estimate() {
        let start = Instant::from_nanos(123_456_000);
        let clock = Clock { offset: offset_of(777, start), ..Clock::new(start, None) };
        for ahead in [0, 1, 2000, 86_400_000_000, 315_360_000_000_000] {
            let at = clock.instant_of(777 + ahead);
            assert_eq!((clock.estimate(at), at - start), (777 + ahead, Duration::from_micros(ahead)));
        }
    }
}
