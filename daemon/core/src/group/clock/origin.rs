//! Lets time pass while a partition has no running replica.
//!
//! The partition stores its *origin*: the date at which its clock would have read zero. Wall clocks are used only as
//! [`Dates`], which a minority of them cannot move.
//!
//! 1. Before each time stamp, the log has an origin of at least the latest possible date less that stamp, or else none.
//!    The leader logs a new origin whenever its clock has lost time, or the wall clocks have been set. It never changes its
//!    own clock for them.
//! 2. A new leader advances the clock to the earliest possible date less the origin and the [`longest_pause`], before it serves.
//!    By rule 1, the clock then lies no further beyond any stamp than the real time since that stamp, so no key expires early.
//! 3. It waits up to [`WAIT_MAX`] for the wall clocks of a majority, and for those of all voters if only they could
//!    confirm an outage. It then serves with what it has, and the rest of the outage is lost.
//! 4. A gap above [`OUTAGE_MAX`] adds nothing.
//! 5. A wall clock that shows a date before the last time stamp's is wrong. If a minority does, the others decide alone.
//!
//! A date on each replica's disk would not do. A lagging replica does not know of time that the clock has lost since, so it
//! would confirm a wrong peer. The origin also passes through snapshots and splits.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::message::data::Call;

use super::Clock;
use crate::broadcast::ProposeError;
use crate::election::Election;
use crate::group::Group;
use crate::group::replica::Replica;
use crate::mutation::{mutate, mutated};

/// How long a new leader waits for wall clocks. A peer's arrives within 0.2 s of its link.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How often it looks at them meanwhile.
const WAIT_STEP: Duration = Duration::from_millis(10);
/// The microseconds of an unconfirmed outage for which waiting is worthwhile. Correct wall clocks may differ by that much.
const DOUBT_MIN: u64 = 1_000_000;
/// The least that [`longest_pause`] assumes. It covers the usual election timeout, and the time to notice a missing leader.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest outage, in microseconds. A longer gap more likely comes from a clock that was unset, or shows nonsense.
const OUTAGE_MAX: u64 = 365 * 24 * 3600 * 1_000_000;
/// A logged origin is this many microseconds later than it must be. It is then rarely logged again.
const ORIGIN_SLACK: u64 = 50_000;
/// A leader that gets no dates for this long has been stalled, and could not renew leases either.
const STALL_MIN: Duration = Duration::from_millis(750);
/// A leader ignores smaller changes of the date, in microseconds, so that the dates of deadlines stay constant.
const DATE_STEP_MIN: u64 = 500;

/// Bounds on the date, each in microseconds since 1970 less this node's monotonic clock. They hold while the wall clocks
/// of a majority are correct.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dates {
    /// A date that a majority has reached. `None` if too few were heard.
    pub(crate) earliest: Option<i64>,
    /// A date that no correct clock has passed. `None` if too few were heard, or they disagree.
    pub(crate) latest: Option<i64>,
    /// The most that [`Self::earliest`] can become once all voters are heard. `None` if there is no limit.
    pub(crate) attainable: Option<i64>,
    /// The date for converting deadlines. `None` while it is unconfirmed.
    pub(crate) best: Option<i64>,
}

/// The date at `now`, in microseconds since 1970, for one of the [`Dates`].
fn date_at(now: Instant, offset: i64) -> u64 {
    (now.as_nanos() / 1000).saturating_add_signed(offset)
}

/// The microseconds for which a leader's host may stop with its clocks before this replica replaces it. Its next stamps break
/// rule 1 by that much, until it hears the other wall clocks again.
fn longest_pause(replica: &Replica) -> u64 {
    let timeout = replica.election().map(Election::election_timeout);
    timeout.unwrap_or_default().max(PAUSE_MIN).as_micros() as u64
}

/// What a leader knows about the origin. A change of roles resets it, since that leader's entries may never be decided.
#[derive(Debug, Default)]
pub(super) struct Term {
    /// The origin at the end of this leader's log, or 0 if there is none.
    origin: u64,
    /// The time that this leader has added to the clock, until its first stamp is applied.
    pub(super) outage: u64,
    /// The last known [`Dates::latest`].
    latest_date: Option<i64>,
    /// The last known [`Dates::best`].
    pub(super) date: Option<i64>,
    /// The clock when this leader first served.
    pub(super) start: Option<u64>,
    /// When this leader was last known to run.
    ran_at: Option<Instant>,
    /// While the leader waits for wall clocks: when it gives up, and when it looks again.
    wait: Option<(Instant, Instant)>,
}

impl Term {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.wait.map(|(_, next)| next)
    }
}

impl Clock {
    /// Lets a new leader serve at once if the partition has no origin, from which it could measure an outage.
    #[inline]
    pub(in crate::group) fn begin_without_origin(replica: &mut Replica) {
        if replica.awaits_dates
            && replica.has_applied_inherited()
            && replica.store().is_none_or(|store| store.origin() == 0)
        {
            replica.awaits_dates = false;
        }
    }

    /// Follows rules 2 to 4. Returns a gap that was too long to count.
    fn begin(&mut self, now: Instant, replica: &mut Replica, dates: Dates) -> Option<Duration> {
        let store = replica.store()?;
        let estimate = self.estimate(now);
        let last_date = store.origin() + store.clock() + longest_pause(replica);
        mutate!(replica, PausesCountAsOutage => let last_date = last_date - longest_pause(replica));
        let outage_until = |offset| {
            let gap = date_at(now, offset).saturating_sub(last_date);
            (store.clock() + gap).saturating_sub(estimate)
        };
        let outage = dates.earliest.map_or(0, outage_until);
        let may_be_longer = dates.attainable.is_none_or(|date| outage_until(date) > outage + DOUBT_MIN);
        let is_in_doubt = dates.latest.is_none() || may_be_longer && store.keys().is_timed();
        let until = self.term.wait.map_or(now + WAIT_MAX, |(until, _)| until);
        if is_in_doubt && now < until && !mutated!(replica, WallClocksUnawaited) {
            self.term.wait = Some((until, now + WAIT_STEP));
            return None;
        }
        let is_credible = outage <= OUTAGE_MAX || mutated!(replica, OutageUnlimited);
        let added = if is_credible && !mutated!(replica, OutageIgnored) { outage } else { 0 };
        self.term = Term {
            origin: store.origin(),
            outage: added,
            latest_date: dates.latest,
            wait: None,
            ..self.term
        };
        replica.awaits_dates = false;
        (!is_credible).then(|| Duration::from_micros(outage))
    }

    /// Follows rule 1, and logs the outage with this leader's first stamp. That stamp, and the first after a stall, also give
    /// leases their grace. Returns whether it appended an entry.
    #[inline]
    pub(super) fn log_origin(&mut self, now: Instant, replica: &mut Replica) -> Result<bool, ProposeError> {
        let logged = self.term.origin;
        // An origin that is too late only delays expiry, so one before 1970 can be rounded up.
        let least = self
            .term
            .latest_date
            .map(|date| date_at(now, date).saturating_sub(self.time(now, replica)).max(1));
        let is_current =
            least.map_or(logged == 0, |least| (least..=least + 2 * ORIGIN_SLACK).contains(&logged));
        let outage = if self.stamped == 0 { self.term.outage } else { 0 };
        let has_paused = self.stamped == 0 || self.term.ran_at.is_some_and(|at| at + STALL_MIN <= now);
        let resumes = has_paused && replica.store().is_some_and(|store| store.leases().exist());
        if is_current && outage == 0 && !resumes {
            return Ok(false);
        }
        let origin = least.map_or(0, |least| least + ORIGIN_SLACK);
        mutate!(replica, OriginKept if logged != 0 && self.stamped != 0 => return Ok(false));
        mutate!(replica, OriginKept if logged != 0 => let origin = logged);
        let call = if resumes { Call::Resume { origin, outage } } else { Call::SetOrigin { origin, outage } };
        self.append(now, replica, &encode_whole(&call), false)?;
        self.term.origin = origin;
        self.term.ran_at = self.term.ran_at.and(Some(now));
        Ok(true)
    }
}

impl Group {
    /// Whether this replica is a new leader that cannot serve before [`Self::set_dates`].
    #[inline]
    pub(crate) fn awaits_dates(&self) -> bool {
        self.replica.awaits_dates && self.replica.has_applied_inherited()
    }

    /// Whether this replica leads a partition, and could not give a time stamp an origin.
    #[inline]
    pub(crate) fn lacks_dates(&self) -> bool {
        self.clock.term.latest_date.is_none() && self.replica.is_settled() && self.store().is_some()
    }

    /// The date of the last applied time stamp, in microseconds since 1970, if the partition has an origin.
    pub(crate) fn last_date(&self) -> Option<u64> {
        self.store().filter(|store| store.origin() != 0).map(|store| store.origin() + store.clock())
    }

    /// Tells a leader the dates. Returns whether the replica must be flushed, and a gap that was too long to count as an
    /// outage.
    pub(crate) fn set_dates(&mut self, now: Instant, dates: Dates) -> (bool, Option<Duration>) {
        // A leader that hears too few wall clocks continues the last ones on its monotonic clock, which also makes its
        // stamps. Dropping the origin would lose an outage that follows a stall.
        self.clock.term.latest_date = dates.latest.or(self.clock.term.latest_date);
        let is_step = |new: &i64| self.clock.term.date.is_none_or(|old| old.abs_diff(*new) >= DATE_STEP_MIN);
        self.clock.term.date = dates.best.filter(is_step).or(self.clock.term.date);
        let was_waiting = self.awaits_dates();
        let ignored = if was_waiting { self.clock.begin(now, &mut self.replica, dates) } else { None };
        // Without deadlines, the origin can wait for the next stamp. If the log is full, the next call tries again.
        let has_logged =
            self.replica.timed_store().is_some() && self.clock.log_origin(now, &mut self.replica) == Ok(true);
        self.clock.term.ran_at = Some(now);
        (has_logged || was_waiting && !self.awaits_dates(), ignored)
    }
}
