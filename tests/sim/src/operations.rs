//! Workloads and checkers for expiry, counters, transactions, prefixes, watches, named locks and backups
//! (docs/internals/testing.md#operations).

mod appends;
mod backups;
mod bank;
mod calls;
mod counters;
mod expiry;
mod io;
mod listings;
mod locks;
mod mixed;
mod reference;
mod scenario;
pub(crate) mod schedules;
#[cfg(test)]
mod tests;
mod user;
mod watches;

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use haystack_core::store::Store;
use haystack_wire::message::backup::IDLE_MAX;
use haystack_wire::message::data::PATIENCE_MAX_MS;

use crate::actor::Actor;
use crate::check::{Check, ensure};
use crate::cluster::{Cluster, Event};
use crate::coverage::Coverage;
use crate::faults::Fault;
use crate::redis::Ledger;
use crate::scenario::{MICROS, MILLIS, SECONDS};
use calls::{Call, Outcome};
pub use scenario::workloads;
pub(crate) use scenario::{Mix, Workload, add_operations, prepare_cluster};
pub(crate) use user::User;

/// The drift that the design tolerates, in parts per million.
const TOLERATED_DRIFT: u64 = 500;
/// In a healed cluster, tasks end and watchers catch up within this time.
const IDLE_WITHIN: u64 = 60 * SECONDS;
/// Extra time allowed for recovering a timed-out lock or freeing an expired key. It far exceeds a tick period.
const SLACK: u64 = 20 * SECONDS;

/// The workloads' recorded history, which survives client crashes.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    calls: Vec<Call>,
    backups: Vec<backups::File>,
    listings: Vec<listings::Listing>,
    watches: Vec<watches::Watch>,
    tenures: Vec<locks::Tenure>,
    /// The keys of the expiry workload, in the order of their creation.
    expiring: Vec<Bytes>,
    /// Attempts to append to a list.
    appends: u64,
    /// The last unique number.
    numbers: u64,
    /// When a daemon's monotonic clock jumped ahead, and by how much.
    pub(crate) jumps: Vec<(u64, u64)>,
    counts: BTreeMap<&'static str, u64>,
    pub(crate) redis: Ledger,
}

impl Observed {
    pub(crate) const fn is_used(&self) -> bool {
        !self.calls.is_empty() || self.redis.is_used()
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

/// How far the daemons' clocks break the design's assumptions.
#[derive(Debug, Default)]
struct Clocks {
    /// Parts per million beyond the tolerated drift.
    drift: u64,
    jumps: Vec<(u64, u64)>,
}

impl Clocks {
    /// How far a partition's clock may gain on true time between `from` and `to` through clock faults.
    fn excess(&self, from: u64, to: u64) -> u64 {
        let jumps = self.jumps.iter().filter(|(at, _)| (from..=to).contains(at));
        to.saturating_sub(from) * self.drift / 1_000_000 + jumps.map(|(_, nanos)| nanos).sum::<u64>()
    }

    /// The most that a partition's clock may advance between `from` and `to`. Timestamps are whole microseconds.
    fn may_count(&self, from: u64, to: u64) -> u64 {
        to.saturating_sub(from) + self.excess(from, to) + MICROS
    }
}

impl Cluster {
    /// The tasks of a client process that starts now, if the scenario has these workloads.
    pub(crate) fn new_user(&mut self, host: usize) -> Option<User> {
        let mix = self.scenario.operations?;
        let mut user = User::new(self.dice.fork(), mix, Rc::clone(&self.record.observed));
        if host == self.auditor() {
            return Some(user);
        }
        for ((workload, _), is_on) in Workload::ALL.into_iter().zip(mix.workloads) {
            match workload {
                _ if !is_on => {}
                Workload::Counters => user.spawn(false, counters::work),
                Workload::Bank => user.spawn(false, bank::work),
                Workload::Appends => user.spawn(false, appends::work),
                Workload::Locks => user.spawn(false, locks::work),
                Workload::Backups => user.spawn(false, backups::work),
                Workload::Mixed => user.spawn(false, mixed::work),
                Workload::Watches => {
                    user.spawn(true, |io| watches::work(io, host));
                    if mix.has_bulk && host == self.clients().start {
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
        Some(user)
    }

    /// Runs a client's tasks. If one begins a transaction, a fault may be scheduled to interrupt it.
    pub(crate) fn user_turn(&mut self, at: usize, actor: &mut Actor) -> Check {
        let (Some(mix), Some(user)) = (self.scenario.operations, &mut actor.user) else { return Ok(()) };
        let (host, now) = (&self.hosts[at], self.queue.now());
        user.turn(&host.name, (now, host.clock), actor.active, &mut actor.core, &mut self.record)?;
        if std::mem::take(&mut user.has_begun_transaction) && self.dice.chance(mix.interrupts) {
            let delay = self.scenario.network.link_delay.1.as_nanos() as u64;
            let disk = self.scenario.storage.map_or(0, |_| self.scenario.disk.1);
            let when = now + self.dice.range(1, 8 * delay + 2 * disk);
            let faults = [Fault::CrashClient, Fault::PauseClient, Fault::CutClient];
            self.queue
                .push(when, Event::Ambush { host: at as u16, fault: faults[self.dice.index(faults.len())] });
        }
        Ok(())
    }

    fn user(&mut self, at: usize) -> &mut User {
        self.schedule_turn(at);
        self.hosts[at].actor_mut().and_then(|actor| actor.user.as_mut()).expect("the client runs")
    }

    fn are_users_idle(&self) -> bool {
        self.clients().filter_map(|at| self.hosts[at].actor()?.user.as_ref()).all(User::is_idle)
    }

    /// The stores of all running replicas.
    fn stores(&self) -> impl Iterator<Item = &Store> {
        self.nodes().flat_map(|(_, node)| node.groups().filter_map(|group| group.store()))
    }

    fn has_backups(&self) -> bool {
        self.stores().any(|store| store.backups().next().is_some())
    }

    pub(crate) fn await_unlocked(&mut self) -> Check {
        let patience = u64::from(PATIENCE_MAX_MS) * MILLIS;
        let is_unlocked = self.reach(patience + SLACK, |sim| sim.stores().all(|store| store.locks() == 0))?;
        ensure!(is_unlocked, Unlocked, "keys stay locked in a healed cluster: {}", self.scene());
        Ok(())
    }

    /// After everything has healed: locks and expired keys disappear unaided, and the final state is read.
    pub(crate) fn settle_operations(&mut self) -> Check {
        if self.scenario.operations.is_none()
            || self.parts().is_empty()
            || self.lively().len() < self.parts().len()
        {
            return Ok(());
        }
        ensure!(self.reach(IDLE_WITHIN, Self::are_users_idle)?, Live, "tasks do not end: {}", self.scene());
        self.await_unlocked()?;
        let ttl = expiry::TTL_MAX_MS * MILLIS;
        let is_freed = self.reach(ttl + SLACK, |sim| sim.stores().all(|store| store.expiring() == 0))?;
        ensure!(is_freed, Expiry, "expired keys are not freed: {}", self.scene());
        let is_thawed = self.reach(IDLE_MAX.as_nanos() as u64 + SLACK, |sim| !sim.has_backups())?;
        ensure!(is_thawed, Memory, "the states of abandoned backups are not freed: {}", self.scene());

        self.user(self.auditor()).spawn(false, |mut io| async move {
            let appends = io.observed().appends;
            io.mix.patience = (10 * SECONDS, 10 * SECONDS);
            io.insist(Workload::Counters, counters::audit()).await?;
            io.insist(Workload::Bank, bank::audit()).await?;
            io.insist(Workload::Appends, appends::audit(appends)).await?;
            let backup = backups::take(&mut io, 16 << 10, 0, Rc::default()).await?;
            ensure!(backup.is_ok(), Live, "a backup of the healed cluster fails: {backup:?}");
            listings::list(&mut io, listings::PREFIX.into(), 0).await
        });
        ensure!(
            self.reach(IDLE_WITHIN, Self::are_users_idle)?,
            Live,
            "the audit does not end: {}",
            self.scene()
        );

        let check_watches =
            |sim: &Self| watches::check(&sim.record.observed.borrow().watches, &sim.record.canons, true);
        let until = self.queue.now() + IDLE_WITHIN;
        while check_watches(self).is_err() && self.queue.now() < until {
            self.run(self.queue.now() + SECONDS)?;
        }
        self.coverage.add("operations", "settled", 1);
        check_watches(self)
    }

    /// Checks what the workloads have seen so far.
    pub(crate) fn check_operations(&self) -> Check {
        let Some(mix) = self.scenario.operations else { return Ok(()) };
        let observed = self.record.observed.borrow();
        let of =
            |workload| observed.calls.iter().filter(|call| call.workload == workload).collect::<Vec<_>>();
        let drift = u64::from(self.scenario.drift).saturating_sub(TOLERATED_DRIFT);
        let clocks = Clocks { drift, jumps: observed.jumps.clone() };
        counters::check(&of(Workload::Counters))?;
        bank::check(&of(Workload::Bank))?;
        backups::check(&observed.backups, &self.record.canons.commits)?;
        appends::check(&of(Workload::Appends))?;
        expiry::check(&of(Workload::Expiry), &clocks)?;
        listings::check(&of(Workload::Listings), &observed.listings)?;
        locks::check(&observed.tenures, &clocks)?;
        watches::check(&observed.watches, &self.record.canons, false)?;
        if mix.has_reference { reference::check_once(&observed.calls, &self.record.canons) } else { Ok(()) }
    }
}
