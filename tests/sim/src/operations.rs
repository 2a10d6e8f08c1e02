//! Workloads and checkers for expiry, counters, transactions, prefixes, watches, named locks, backups and large
//! commits.
//!
//! `--operations` runs them. Each workload has its own checker, and every answer is also compared with the reference log.
//! Most seeds split partitions, and crash, stall or cut off clients in the middle of transactions. The reference log does
//! not model the slices of a large commit. It requires the commit's outcome from the entry that unlocks each key.
//!
//! No seed loses a majority for good, because forced recovery voids these guarantees. The checks of expiry and named locks
//! allow for the drift and the jumps that are injected into a daemon's monotonic clock.

pub(crate) mod appends;
pub(crate) mod backups;
pub(crate) mod bank;
pub(crate) mod calls;
pub(crate) mod counters;
pub(crate) mod expiry;
pub(crate) mod io;
pub(crate) mod large;
pub(crate) mod listings;
pub(crate) mod locks;
pub(crate) mod mirrors;
mod mixed;
mod overflow;
mod reference;
pub(crate) mod registrations;
#[cfg(test)]
mod tests;
mod user;
pub(crate) mod watches;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::check::Check;
use crate::check::excuses::Excuses;
use crate::check::mirrors::Mirror;
use crate::check::references::ReferenceLogs;
use crate::coverage::Coverage;
use crate::scenario::operations::{Mix, Workload};
use crate::scenario::{MICROS, SECONDS, Scenario};
use calls::{Call, Outcome};
pub(crate) use user::User;

/// For how long a daemon continues a peer's wall clock on its own monotonic clock.
const READING_AGE_MAX: u64 = 5 * SECONDS;

/// The workloads' recorded history, which survives client crashes.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    pub(crate) calls: Vec<Call>,
    pub(crate) backups: Vec<backups::File>,
    listings: Vec<listings::Listing>,
    pub(crate) watches: Vec<watches::Watch>,
    mirrors: Vec<Mirror>,
    tenures: Vec<locks::Tenure>,
    /// Whether the run has had leases, fair queues and exact deadlines from its start.
    pub(crate) began_finalized: bool,
    /// Whether the run has no faults.
    pub(crate) is_steady: bool,
    /// The times in which a living service was found unregistered.
    absences: Vec<Range<u64>>,
    /// The keys of the expiry workload, in the order of their creation.
    expiring: Vec<Bytes>,
    /// The number of attempted appends, across all lists.
    pub(crate) appends: u64,
    /// The last number that `Io::unique` returned.
    numbers: u64,
    /// When a daemon's monotonic clock jumped ahead, and by how much.
    pub(crate) jumps: Vec<(u64, u64)>,
    counts: BTreeMap<&'static str, u64>,
}

impl Observed {
    /// Runs the checker of every workload.
    pub(crate) fn check(&self, scenario: &Scenario, references: &ReferenceLogs, excuses: &Excuses) -> Check {
        let Some(mix) = scenario.operations else { return Ok(()) };
        let of = |workload| self.calls.iter().filter(|call| call.workload == workload).collect::<Vec<_>>();
        let clocks = self.clocks(scenario);
        counters::check(&of(Workload::Counters))?;
        bank::check(&of(Workload::Bank))?;
        backups::check(&self.backups, &references.commits)?;
        large::check(&self.calls, &references.commits)?;
        appends::check(&of(Workload::Appends))?;
        expiry::check(&of(Workload::Expiry), &clocks, &references.evictions)?;
        expiry::check_lateness(&of(Workload::Expiry), excuses)?;
        listings::check(&of(Workload::Listings), &self.listings)?;
        locks::check(&self.tenures, &clocks)?;
        if self.began_finalized {
            locks::check_order(&self.tenures, excuses)?;
        }
        registrations::check(&self.absences, excuses)?;
        // Directed schedules set their own rules, and check their own evictions.
        if !scenario.features.is_empty() {
            overflow::check(&references.evictions, &scenario.caches)?;
        }
        watches::check(&self.watches, references, false)?;
        crate::check::mirrors::check(&self.mirrors, references, excuses)?;
        if mix.has_reference { reference::check_once(&self.calls, references) } else { Ok(()) }
    }

    pub(crate) fn clocks(&self, scenario: &Scenario) -> Clocks {
        let memory = if scenario.wall_clocks.is_some() { READING_AGE_MAX } else { 0 };
        Clocks { drift: scenario.drift.into(), jumps: self.jumps.clone(), memory }
    }

    pub(crate) const fn is_used(&self) -> bool {
        !self.calls.is_empty()
    }

    fn count(&mut self, name: &'static str, count: u64) {
        *self.counts.entry(name).or_default() += count;
    }

    pub(crate) fn report(&self, coverage: &mut Coverage) {
        let calls = |outcome: Outcome| self.calls.iter().filter(|call| call.outcome == outcome).count();
        let totals = [
            ("failed", calls(Outcome::Failed)),
            ("unknown", calls(Outcome::Unknown)),
            ("watch_events", self.watches.iter().map(|watch| watch.events.len()).sum()),
            ("watches_lost", self.watches.iter().filter(|watch| watch.is_lost).count()),
            ("locks_acquired", self.tenures.len()),
            ("locks_fenced_off", self.tenures.iter().filter(|tenure| tenure.was_fenced_off()).count()),
        ];
        coverage.add_all("operations", totals.into_iter().map(|(name, count)| (name, count as u64)));
        coverage.add_all("operations", self.counts.iter().map(|(name, count)| (*name, *count)));
    }
}

/// The injected drift and jumps of the monotonic clocks.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    /// Parts per million.
    drift: u64,
    jumps: Vec<(u64, u64)>,
    /// For how long a fault of a monotonic clock affects later keys.
    memory: u64,
}

impl Clocks {
    pub(crate) const fn are_exact(&self) -> bool {
        self.drift == 0 && self.jumps.is_empty()
    }

    /// How far clock faults may put a partition's clock ahead of true time between `from` and `to`.
    fn excess(&self, from: u64, to: u64) -> u64 {
        let from = from.saturating_sub(self.memory);
        let jumps = self.jumps.iter().filter(|(at, _)| (from..=to).contains(at));
        to.saturating_sub(from) * self.drift / 1_000_000 + jumps.map(|(_, nanos)| nanos).sum::<u64>()
    }

    /// The most that a partition's clock may advance between `from` and `to`. Timestamps are whole microseconds.
    pub(crate) fn may_count(&self, from: u64, to: u64) -> u64 {
        to.saturating_sub(from) + self.excess(from, to) + MICROS
    }
}

/// Starts the enabled workloads on a client. Only the first client writes bulk values.
pub(crate) fn spawn_workloads(user: &mut User, mix: Mix, host: usize, is_first: bool) {
    if mix.overflows {
        user.spawn(false, overflow::work);
    }
    for ((workload, _), is_on) in Workload::ALL.into_iter().zip(mix.workloads) {
        match workload {
            _ if !is_on => {}
            Workload::Counters => user.spawn(false, counters::work),
            Workload::Bank => user.spawn(false, bank::work),
            Workload::Appends => user.spawn(false, appends::work),
            Workload::Locks => {
                user.spawn(false, locks::work);
                user.spawn(false, move |io| registrations::serve(io, host));
                if is_first {
                    user.spawn(false, locks::delete);
                    user.spawn(false, move |io| registrations::start_again(io, host));
                }
            }
            Workload::Backups => user.spawn(false, backups::work),
            Workload::Large => user.spawn(false, large::work),
            Workload::Mixed => user.spawn(false, mixed::work),
            Workload::Watches => {
                user.spawn(true, |io| watches::work(io, host));
                if mix.has_bulk && is_first {
                    user.spawn(false, watches::flood);
                }
            }
            Workload::Expiry => {
                (0..3).for_each(|_| user.spawn(false, expiry::work));
                user.spawn(false, expiry::observe);
            }
            Workload::Listings => {
                user.spawn(false, listings::populate);
                user.spawn(false, listings::work);
            }
        }
    }
}
