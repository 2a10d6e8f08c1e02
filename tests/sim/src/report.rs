//! The result and the coverage table of a run.

use std::time::Duration;

use crate::admin::leases;
use crate::check::Violation;
use crate::cluster::Cluster;
use crate::coverage::Coverage;
use crate::features::Features;
use crate::scenario::faults::Fault;
use crate::verdict::SearchCounts;
use crate::world::World;
use crate::world::counters::count_process;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The features that a `--combined` seed drew.
    pub drawn: Features,
    /// Those of them that the run's counters show at work.
    pub exercised: Features,
    /// A hash of the run's events.
    pub trace: u64,
    /// The violated property, if any.
    pub violation: Option<Violation>,
    /// How often the run reached each counted state.
    pub coverage: Coverage,
    /// Simulated time.
    pub simulated: Duration,
    /// The numbers of operations that were answered, definitely failed, or have an unknown outcome.
    pub ops: (usize, usize, usize),
    /// Entries in all logs.
    pub entries: u64,
}

/// Adds the network's fault counters.
fn count_faults(world: &World, coverage: &mut Coverage) {
    let hits = world.net.counts;
    let network = [
        ("loss", hits.lost),
        ("burst", hits.lost_in_burst),
        ("duplication", hits.duplicated),
        ("reordering", hits.reordered),
        ("corruption", hits.flipped),
        ("truncation", hits.truncated),
        ("mtu", hits.over_mtu),
        ("bandwidth", hits.overflowed),
    ];
    let counted_elsewhere = ["early_wakeups", "joiners", "drift", "versions", "unknown_frames"];
    coverage.add_all("fault", network.into_iter());
    // Add a zero count for every fault, so that faults that never had an effect appear in the table too.
    let names = Fault::ALL.iter().map(|fault| fault.name()).chain(counted_elsewhere);
    names.for_each(|name| coverage.add("fault", name, 0));
    coverage.add("net", "lost_in_cuts", hits.cut);
    coverage.add("net", "lost_when_squeezed", hits.dropped_large);
}

/// Counts the changes of the read lease that the directory has applied.
fn count_lease_changes(world: &World, coverage: &mut Coverage) {
    let mut old = world.scenario.lease;
    let mut counts = [("enabled", 0), ("disabled", 0), ("lengthened", 0), ("shortened", 0)];
    for new in leases::settings(world.record.references.commands()).map(|it| world.scenario.lease_under(it)) {
        let kinds = [old.is_zero(), new.is_zero(), old < new, new < old];
        if let Some(kind) = kinds.iter().position(|applies| *applies && old != new) {
            counts[kind].1 += 1;
        }
        old = new;
    }
    coverage.add_all("leases", counts.into_iter());
    coverage.add("leases", "changed", counts.iter().map(|(_, count)| count).sum());
}

/// Counts the plans that moved replicas, and the splits that no administrator can have asked for.
fn count_plans(coverage: &mut Coverage) {
    let moves =
        ["repair", "drain", "replace", "degree", "balance"].map(|name| coverage.get("plans.done", name));
    coverage.add("scenario", "replicas_moved", moves.iter().sum());
    let requested = coverage.get("orders.sent", "split") - coverage.get("orders.refused", "split");
    coverage.add(
        "scenario",
        "unrequested_splits",
        coverage.get("plans.opened", "split").saturating_sub(requested),
    );
}

/// Collects all counters into the coverage table at the end of a run.
pub(crate) fn count_all(sim: &mut Cluster, searches: SearchCounts) {
    sim.injector.settle_all(&mut sim.world);
    let mut coverage = std::mem::take(&mut sim.world.coverage);
    sim.world.hosts.iter().for_each(|host| count_process(&mut coverage, &host.process));
    count_faults(&sim.world, &mut coverage);
    count_lease_changes(&sim.world, &mut coverage);
    coverage.add_all("answers", sim.world.record.seen.iter());
    sim.world.record.orders.iter().for_each(|((part, name), count)| coverage.add(part, name, *count));
    for (_, reference) in sim.world.record.references.iter() {
        let rare = reference.model.rare;
        let named = [
            ("duplicates", rare.duplicates),
            ("never_applies", rare.never_applies),
            ("resolved", rare.resolved),
            ("expired", rare.expired),
            ("below_window", rare.below_window),
            ("fenced", rare.fenced),
            ("sessions_ended", rare.sessions_ended),
            ("sessions_closed", rare.sessions_closed),
        ];
        coverage.add_all("log", named.into_iter());
        if sim.world.scenario.operations.is_some() {
            let named = [
                ("keys_expired", rare.keys_expired),
                ("fields_expired", rare.fields_expired),
                ("keys_evicted", rare.keys_evicted),
                ("keys_flushed", rare.keys_flushed),
                ("deliveries_changed", rare.deliveries_changed),
                ("listings_guarded", rare.listings_guarded),
                ("blind_writes", rare.blind_writes),
                ("adopted_collections", rare.adopted_collections),
                ("adopted_strings", rare.adopted_strings),
                ("prepares", rare.prepares),
                ("blocked_by_locks", rare.blocked),
                ("locks_split", rare.locks_split),
                ("duplicate_locks", rare.duplicate_locks),
                ("recovered_commits", rare.recovered_commits),
                ("recovered_aborts", rare.recovered_aborts),
                ("decisions_delivered", rare.decisions_delivered),
                ("large_commits", rare.large_commits),
                ("large_aborts", rare.large_aborts),
            ];
            coverage.add_all("operations", named.into_iter());
        }
    }
    if sim.world.scenario.operations.is_some() {
        sim.world.record.observed.borrow().report(&mut coverage);
    }
    sim.world.record.redis.borrow().report(&mut coverage);
    count_plans(&mut coverage);
    coverage.add("scenario", "churn", u64::from(sim.world.scenario.churn));
    coverage.add("scenario", "consensus_storm", u64::from(sim.world.scenario.consensus_storm));
    coverage.add("check", "keys_searched", searches.searched);
    coverage.add("check", "keys_too_large", searches.too_large);
    coverage.add("check", "unknown_that_applied", searches.unknown_applied);
    coverage.end_run();
    sim.world.coverage = coverage;
}
