//! Computes the write rate at which a backup finishes before its old values exceed the node's budget.
//!
//! As for a [replica's copy](crate::group::pacer), the rate spreads the unused budget over the time that the reader still
//! needs, and never falls below a minimum. A reader that is too slow even for that minimum loses its backup.
//!
//! Only a leader can slow writes, so a backup whose source has handed over its leadership is not paced.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::backup::Step;

use super::State;
use crate::group::Group;
use crate::group::pacer::{COPY_MAX, PHASE_GUESS, per_second};
use crate::mutation::mutated;

/// A client that has been silent for this long has missed two renewals, and no longer limits writes.
const SILENCE_MAX: Duration = Duration::from_secs(11);
/// Writes that save next to no old values may be this many times as fast as old values may grow.
const SPEEDUP_MAX: u64 = 64;

/// How far a client has read a frozen partition.
#[derive(Debug)]
pub(super) struct Reading {
    began: Instant,
    /// The partition's approximate size at the freeze.
    size: u64,
    done: u64,
}

impl Reading {
    pub(super) const fn new(now: Instant, size: u64) -> Self {
        Self { began: now, size, done: 0 }
    }

    /// A request that continues after a page shows that this page was full, and has arrived.
    pub(super) fn advance(&mut self, step: &Step) {
        if let Step::Read { after: Some(_), limit } | Step::Rows { after: Some(_), limit, .. } = step {
            self.done += u64::from(*limit);
        }
    }

    /// How long the rest will take. `None` after [`COPY_MAX`], so that a slow reader cannot limit writes for longer.
    fn time_left(&self, now: Instant) -> Option<Duration> {
        let elapsed = Some(now.saturating_since(self.began)).filter(|elapsed| *elapsed <= COPY_MAX)?;
        // The size is an estimate, so some work is always assumed to remain.
        let left = self.size.saturating_sub(self.done).max(self.size / 16);
        let millis = (elapsed.as_millis() as u64).saturating_mul(left).checked_div(self.done);
        Some(millis.map_or(elapsed.max(PHASE_GUESS), Duration::from_millis).min(COPY_MAX))
    }
}

/// Relates the growth of old values to the log. A short write may save a long value, whereas a key that was already saved
/// or read saves nothing.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Recent growth of old values, and recently applied log, in bytes. Each review halves both.
    grown: u64,
    logged: u64,
    /// The cumulative bytes of applied log at the last review.
    applied: Option<u64>,
    pub(super) rate: Option<u64>,
}

impl Pace {
    pub(super) const fn add_growth(&mut self, bytes: u64) {
        self.grown += bytes;
    }

    /// Ends a sample, and returns the bytes of log that make the old values grow by `growth`.
    fn log_for(&mut self, growth: u64, applied: u64) -> u64 {
        // The log of the first sample is unknown, and is assumed to equal the growth.
        self.logged += self.applied.replace(applied).map_or(self.grown, |last| applied.saturating_sub(last));
        let log = u128::from(growth) * u128::from(self.logged + 1) / u128::from(self.grown + 1);
        self.grown /= 2;
        self.logged /= 2;
        log.min(u128::from(growth.saturating_mul(SPEEDUP_MAX))) as u64
    }
}

impl Group {
    /// Limits writes so that the old values of backups grow by at most `room` bytes, or lifts the limit.
    pub(crate) fn pace_backups(&mut self, now: Instant, room: Option<u64>) {
        let Some(backups) = &mut self.backups else { return };
        let log = &self.replica.broadcast;
        let applied = log.appended_bytes().saturating_sub(log.unapplied_bytes());
        let log_room = backups.pace.log_for(room.unwrap_or(0), applied);
        let active = backups
            .attempts
            .iter()
            .filter(|attempt| !matches!(attempt.state, State::Ended(_)) && now < attempt.used + SILENCE_MAX);
        let time_left = active.filter_map(|attempt| attempt.reading.as_ref()?.time_left(now)).max();
        // The lowest rate does not shrink with the free memory, as a copy's does. Writes would time out on a full node.
        let rate_min = per_second(log.limits().tail_transfer, COPY_MAX).max(1);
        let is_paced = room.is_some() && self.replica.leads() && !mutated!(self.replica, BackupUnpaced);
        backups.pace.rate =
            time_left.filter(|_| is_paced).map(|time| per_second(log_room, time).max(rate_min));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_allowance_follows_the_old_values_that_each_byte_saves() {
        let allowance = |grown, logged| {
            let mut pace = Pace { applied: Some(0), grown, ..Pace::default() };
            pace.log_for(1000, logged)
        };
        assert_eq!([allowance(999, 999), allowance(9999, 99), allowance(0, 9999)], [1000, 10, 64_000]);
    }

    #[test]
    fn time_left_extrapolates_the_pages_read() {
        let now = Instant::ZERO + Duration::from_secs(2);
        let mut reading = Reading::new(Instant::ZERO, 1000);
        assert_eq!(reading.time_left(now), Some(PHASE_GUESS));
        reading.advance(&Step::Read { after: Some("k".into()), limit: 100 });
        assert_eq!(reading.time_left(now), Some(Duration::from_secs(18)));
        assert_eq!(reading.time_left(now + COPY_MAX), None);
    }
}
