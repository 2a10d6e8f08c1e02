//! The wall clocks of this node and of its peers, and the dates that a majority of them supports.
//!
//! A peer's health probe carries its wall clock. That was read before the probe arrived, and after the peer had received the
//! probe that it echoes, so each probe bounds the clock from both sides.

#[cfg(test)]
mod tests;

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::history::{TIMED_MIN, position_at};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeRecord, NodeState};
use haystack_wire::message::health::Probe;
use haystack_wire::sorted::SortedMap;
use slog::warn;

use super::Worker;
use crate::group::{Dates, Group};
use crate::mutation::mutate;

/// How long a peer's reading counts. It outlasts a failover, so that the new leader need not wait for the failed one.
const READING_TTL: Duration = Duration::from_secs(5);
/// Two monotonic clocks drift apart by at most this fraction of the time.
const DRIFT_DIVISOR: u64 = 1000;
/// Correct wall clocks differ by at most this many milliseconds.
pub const CLOCK_SKEW_MAX_MS: u64 = 1000;
/// The same in microseconds.
const SKEW_MAX: i64 = CLOCK_SKEW_MAX_MS.cast_signed() * 1000;
/// The most microseconds between the earliest and the latest date from which a leader logs an origin.
const SPREAD_MAX: i64 = 2 * SKEW_MAX;
/// A correct clock is at most this many microseconds before a logged date: the spread, the skew and the origin's slack.
const LOGGED_LEAD_MAX: i64 = SPREAD_MAX + 2 * SKEW_MAX;
/// The microseconds that a reading loses, since it is twice rounded down to milliseconds.
const ROUNDING: i64 = 2000;
/// Later dates count as this one, which is in the year 10889, so that no sum overflows.
const UNIX_MS_MAX: u64 = 1 << 48;

/// Bounds on a wall clock, in microseconds since 1970 less this node's monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    least: i64,
    most: i64,
}

impl Reading {
    /// A clock that showed `unix_ms` at some time from `from_us` to `until_us` on the monotonic clock.
    fn new(unix_ms: u64, from_us: u64, until_us: u64) -> Self {
        let date = unix_ms.min(UNIX_MS_MAX).cast_signed() * 1000;
        Self { least: date - until_us.cast_signed(), most: date + ROUNDING - from_us.cast_signed() }
    }

    /// The bounds after this time.
    const fn aged(self, age: Duration) -> Self {
        let drift = (age.as_micros() as u64 / DRIFT_DIVISOR).cast_signed();
        Self { least: self.least - drift, most: self.most + drift }
    }

    /// Narrows the bounds by earlier ones, so that a slow probe costs no precision. Bounds that contradict each other show
    /// that the clock was set.
    fn narrowed(self, earlier: Self) -> Self {
        let both = Self { least: self.least.max(earlier.least), most: self.most.min(earlier.most) };
        if both.least <= both.most { both } else { self }
    }
}

/// The dates by `count` clocks, of which these were heard. A clock that is before `floor` is wrong.
fn dates_of(readings: &[Reading], count: usize, floor: Option<i64>) -> Dates {
    let majority = count / 2 + 1;
    let unheard = count - readings.len();
    let mut reached: Vec<i64> = readings.iter().map(|it| it.least).collect();
    let mut not_passed: Vec<i64> = readings.iter().map(|it| it.most).collect();
    reached.sort_unstable_by(|a, b| b.cmp(a));
    not_passed.sort_unstable();
    // Any majority has a correct clock, and the other correct ones are at most `SKEW_MAX` ahead of it. One of those may be
    // the one that later confirms an outage, so the bound covers all that are heard. An unheard one needs the help of a wrong
    // clock for that, and a new leader allows a second for one wrong clock anyway.
    let latest = not_passed.get(majority - 1).and_then(|date| {
        let limit = date + SKEW_MAX;
        readings.iter().filter(|it| it.least <= limit).map(|it| it.most.min(limit)).max()
    });
    // Each clock that is known to be wrong leaves room for one fewer among the others. If most seem to be, the floor is.
    let past = readings.iter().filter(|it| Some(it.most) < floor).count();
    let needed = if past < majority.min(readings.len()) { majority - past } else { majority };
    let attainable = (needed - 1).checked_sub(unheard).and_then(|rank| reached.get(rank).copied());
    Dates { earliest: reached.get(needed - 1).copied(), latest, attainable, best: None }
}

/// The bound below which a clock is wrong, given the date of a time stamp.
fn floor_of(now: Instant, last_date: Option<u64>) -> Option<i64> {
    last_date.map(|date| date.cast_signed() - (now.as_nanos() / 1000).cast_signed() - LOGGED_LEAD_MAX)
}

#[derive(Debug, Default)]
pub(in crate::node) struct WallClock {
    /// The driver's latest reading: when it was taken, and the milliseconds since 1970.
    own: Option<(Instant, u64)>,
    /// Each peer's clock, and when its latest probe arrived.
    peers: SortedMap<NodeId, (Instant, Reading)>,
    /// When several clocks last agreed, and on which milliseconds since 1970.
    agreed: Option<(Instant, u64)>,
    /// The latest date in the logs of this node's replicas, in microseconds since 1970.
    last_date: Option<u64>,
}

impl WallClock {
    pub(in crate::node) const fn set(&mut self, now: Instant, unix_ms: u64) {
        self.own = Some((now, unix_ms));
    }

    /// Milliseconds since 1970, if the driver has a wall clock.
    pub(in crate::node) fn unix_ms(&self, now: Instant) -> Option<u64> {
        self.own.map(|(read, unix_ms)| unix_ms + now.saturating_since(read).as_millis() as u64)
    }

    pub(in crate::node) fn handle_probe(&mut self, now: Instant, from: NodeId, probe: &Probe) {
        let (Some(unix_ms), Some(echo)) = (probe.unix_ms, probe.echo) else { return };
        let held = Duration::from_micros(echo.held_us);
        let from_us = echo.sent_us.saturating_add(echo.held_us);
        let until_us = now.as_nanos() / 1000;
        // An old echo bounds the clock only loosely, and one from the future is that of an earlier process.
        if held > READING_TTL || echo.sent_us > until_us {
            return;
        }
        // The bounds cross if a node has stalled between reading its monotonic clock and receiving a probe. Either may then
        // be wrong, so both count. The peer has measured `held` on its own monotonic clock, which drifts.
        let reading = Reading::new(unix_ms, from_us.min(until_us), until_us.max(from_us)).aged(held);
        let narrowed = self.of_peer(now, from).map_or(reading, |earlier| reading.narrowed(earlier));
        self.peers.insert(from, (now, narrowed));
    }

    fn of_self(&self) -> Option<Reading> {
        self.own.map(|(read, unix_ms)| Reading::new(unix_ms, read.as_nanos() / 1000, read.as_nanos() / 1000))
    }

    fn of_peer(&self, now: Instant, node: NodeId) -> Option<Reading> {
        let (arrival, reading) = self.peers.get(&node)?;
        let age = now.saturating_since(*arrival);
        (age <= READING_TTL).then(|| reading.aged(age))
    }

    /// The clocks of this node and of all peers that it hears.
    fn heard(&self, now: Instant) -> Vec<Reading> {
        self.peers.keys().filter_map(|node| self.of_peer(now, *node)).chain(self.of_self()).collect()
    }

    /// The lower bounds of the clocks that this node hears, but no less than the date last agreed on, if they allow it.
    ///
    /// A probe that has waited out a stall bounds its clock only loosely, and would otherwise set the date back. The agreed
    /// date is safe: a majority had reached it, and it loses as much as the monotonic clock can have gained since.
    fn reached(&self, now: Instant) -> Vec<i64> {
        let agreed = self.agreed.map(|(at, unix_ms)| {
            let at_us = at.as_nanos() / 1000;
            Reading::new(unix_ms, at_us, at_us).aged(now.saturating_since(at)).least
        });
        let reached =
            |it: Reading| agreed.filter(|date| (it.least..=it.most).contains(date)).unwrap_or(it.least);
        self.heard(now).into_iter().map(reached).collect()
    }

    /// Milliseconds since 1970 by most of the clocks that this node hears, if they agree.
    pub(in crate::node) fn majority_unix_ms(&self, now: Instant) -> Option<u64> {
        let mut heard = self.reached(now);
        heard.sort_unstable();
        let median = *heard.get(heard.len() / 2)?;
        let agreeing = heard.iter().filter(|date| (*date - median).abs() <= SKEW_MAX).count();
        (2 * agreeing > heard.len()).then(|| (now.as_nanos() / 1000).saturating_add_signed(median) / 1000)
    }

    /// Milliseconds since 1970 by which no date is taken to have passed early: those of the majority, or else of the earliest
    /// clock. If only one of two clocks is correct, the earlier one is not ahead of it.
    fn cautious_unix_ms(&self, now: Instant) -> Option<u64> {
        let date_of = |reached: i64| (now.as_nanos() / 1000).saturating_add_signed(reached) / 1000;
        // A clock that shows a date before the first release was never set, and so is not the correct one.
        let is_set = |unix_ms: &u64| position_at(*unix_ms) > TIMED_MIN;
        // Nor is one that a majority has contradicted by more than the monotonic clock can have drifted since.
        let is_plausible = |unix_ms: &u64| {
            self.agreed.is_none_or(|(at, agreed_ms)| {
                let age_ms = now.saturating_since(at).as_millis() as u64;
                unix_ms.abs_diff(agreed_ms + age_ms) <= 2 * CLOCK_SKEW_MAX_MS + age_ms / DRIFT_DIVISOR
            })
        };
        // Nor is one that shows a date before a logged one.
        let is_past = |unix_ms: &u64| floor_of(now, self.last_date).is_some_and(|it| *unix_ms < date_of(it));
        self.majority_unix_ms(now).or_else(|| {
            let dates = self.reached(now).into_iter().map(date_of).filter(is_set);
            dates.min_by_key(|unix_ms| (!is_plausible(unix_ms), is_past(unix_ms), *unix_ms))
        })
    }

    /// Forgets old readings, and remembers the date if several clocks agree on it.
    fn review(&mut self, now: Instant) {
        self.peers.retain(|_, (arrival, _)| now.saturating_since(*arrival) <= READING_TTL);
        if !self.peers.is_empty()
            && let Some(unix_ms) = self.majority_unix_ms(now)
        {
            self.agreed = Some((now, unix_ms));
        }
    }

    /// The dates by the clocks of a group's voters.
    fn dates_of_voters(&self, now: Instant, me: NodeId, voters: &[NodeId], floor: Option<i64>) -> Dates {
        let reading = |node: &NodeId| if *node == me { self.of_self() } else { self.of_peer(now, *node) };
        dates_of(&Vec::from_iter(voters.iter().filter_map(reading)), voters.len(), floor)
    }
}

impl Worker {
    /// Tells the leaders the dates, so that they notice when the wall clocks are set.
    pub(super) fn review_dates(&mut self, now: Instant) {
        self.wall_clock.review(now);
        self.wall_clock.last_date = self.groups().filter_map(Group::last_date).max();
        let best = self.best_date(now);
        for id in Vec::from_iter(self.groups().filter(|group| group.leads()).map(Group::id)) {
            self.set_dates(now, id, best);
        }
    }

    /// Tells a leader the dates if it cannot wait for the next review.
    #[inline]
    pub(super) fn supply_dates(&mut self, now: Instant, id: GroupId) {
        let may_log = self.wall_clock.own.is_some();
        if self.group(id).is_some_and(|group| group.awaits_dates() || may_log && group.lacks_dates()) {
            self.set_dates(now, id, self.best_date(now));
            // A leader that still waits must look again soon.
            self.timers.set(id, self.groups.get(&id).and_then(Group::poll_timeout));
        }
    }

    /// The date for converting a client's absolute times. `None` while this node hears none of its peers.
    pub(in crate::node) fn confirmed_unix_ms(&self, now: Instant) -> Option<u64> {
        let is_confirmed = self.wall_clock.heard(now).len() > 1 || self.map.is_some() && !self.has_peers();
        self.wall_clock.cautious_unix_ms(now).filter(|_| is_confirmed)
    }

    /// This node's clock, which is the most precise, unless the others contradict it. See [`Dates::best`].
    fn best_date(&self, now: Instant) -> Option<i64> {
        let error_ms =
            self.wall_clock.unix_ms(now)?.cast_signed() - self.confirmed_unix_ms(now)?.cast_signed();
        let own = self.wall_clock.of_self()?.least;
        Some(if error_ms.unsigned_abs() > CLOCK_SKEW_MAX_MS { own - error_ms * 1000 } else { own })
    }

    pub(in crate::node) fn handle_stamp_age(
        &mut self,
        now: Instant,
        from: NodeId,
        id: GroupId,
        stamp: u64,
        age: u64,
    ) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.on_stamp_age(now, from, stamp, age);
        }
    }

    pub(in crate::node) fn tell_stamp_ages(&mut self, now: Instant, to: NodeId) {
        self.groups.values().for_each(|group| group.tell_stamp_age(now, to, &mut self.outputs));
    }

    fn has_peers(&self) -> bool {
        let is_peer = |record: &NodeRecord| record.info.node != self.me && record.state != NodeState::Gone;
        self.map.as_ref().is_some_and(|map| map.nodes.iter().any(is_peer))
    }

    /// The dates by all clocks that this node hears. Its own suffices only if the cluster has no other.
    fn dates_of_heard(&self, now: Instant, floor: Option<i64>) -> Dates {
        let heard = self.wall_clock.heard(now);
        let has_peers = self.has_peers();
        mutate!(self.config, LoneClockTrusted => let has_peers = false);
        dates_of(&heard, heard.len().max(1 + usize::from(has_peers)), floor)
    }

    fn set_dates(&mut self, now: Instant, id: GroupId, best: Option<i64>) {
        let floor = floor_of(now, self.group(id).and_then(Group::last_date));
        mutate!(self.config, PastClockVotes => let floor = None);
        let heard = self.dates_of_heard(now, floor);
        let Some(group) = self.groups.get_mut(&id).filter(|group| group.store().is_some()) else { return };
        let voters = self.wall_clock.dates_of_voters(now, self.me, group.replicas(), floor);
        mutate!(self.config, OtherClocksIgnored => let heard = voters);
        // The other nodes must agree too, so that one wrong clock does not rule a group with a single voter.
        let earliest = voters.earliest.min(heard.earliest);
        let latest = voters.latest.zip(heard.latest).map(|(a, b)| a.max(b));
        // Logged dates disqualify earlier clocks, so a majority must have nearly reached them. One clock that is ahead could
        // otherwise outvote a correct one while the third host is down.
        let latest = latest.filter(|latest| heard.earliest.is_some_and(|date| latest - date <= SPREAD_MAX));
        mutate!(self.config, OwnClockEndsOutage => let earliest = self.wall_clock.of_self().map(|own| own.least));
        mutate!(self.config, OwnClockSetsOrigin => let latest = self.wall_clock.of_self().map(|own| own.most));
        let (is_dirty, ignored) = group.set_dates(now, Dates { earliest, latest, best, ..voters });
        if is_dirty {
            self.dirty.insert(id);
        }
        if let Some(gap) = ignored {
            warn!(self.log, "the wall clocks show an outage of over a year, which does not count towards expiry; check the clocks";
                "group" => id.0, "days" => gap.as_secs() / 86_400);
        }
    }
}
