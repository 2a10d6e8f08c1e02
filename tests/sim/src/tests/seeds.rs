//! Whole clusters under faults: the first few seeds of `haystack-sim --seeds N`.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::{Coverage, Feature, Features, Options, Profile, Schedule, Soak, first_seeds, run, views_soak};

#[track_caller]
fn passing_seeds(count: u64, options: &Options) -> Soak {
    let soak = first_seeds(count, options);
    assert!(soak.violations.is_empty(), "{:?}", soak.violations);
    soak
}

/// Runs workloads in memory, and on disks under churn. Returns the states that they have reached.
fn in_both_modes(workloads: &Options) -> Coverage {
    let memory = Options { twice: true, ..workloads.clone() };
    let durable = Options { durable: true, profile: Profile::Churn, ..workloads.clone() };
    let mut reached = passing_seeds(3, &memory).coverage;
    reached.merge(&passing_seeds(3, &durable).coverage);
    reached
}

#[test]
#[ignore = "tests/run simulations"]
fn safety_and_liveness_hold_under_random_faults() {
    let soak = passing_seeds(8, &Options::default());
    assert_eq!(soak.seeds, 8);
    assert!(soak.ops.0 > 5_000, "too few operations were answered: {:?}", soak.ops);
    for name in ["enabled", "disabled", "lengthened", "shortened"] {
        assert!(soak.coverage.get("leases", name) > 0, "leases were never {name}");
    }
}

#[test]
fn a_short_run_without_faults_has_no_error_reset_or_exit() {
    let with =
        vec![Feature::Steady, Feature::Durable, Feature::Changes, Feature::FieldExpiry, Feature::Expiry];
    // The gateways start after 3 s.
    let until = Some(Duration::from_millis(4_900));
    let soak = passing_seeds(1, &Options { combined: true, with, until, ..Options::default() });
    assert!(soak.coverage.get("redis", "commands") > 100);
}

#[test]
#[ignore = "tests/run simulations"]
fn runs_without_faults_have_no_error_reset_or_exit() {
    let with = vec![Feature::Steady, Feature::Redis];
    let soak = passing_seeds(12, &Options { combined: true, with, ..Options::default() });
    for name in ["settled", "mirrors_synced", "fields_found_expired"] {
        assert!(soak.coverage.get("redis", name) > 0, "never reached: {name}");
    }
    assert!(soak.coverage.get("operations", "keys_expired") > 0);
}

#[test]
#[ignore = "tests/run simulations"]
fn same_seed_gives_the_same_trace() {
    passing_seeds(2, &Options { twice: true, ..Options::default() });
    let trace = |seed| run(seed, &Options::default()).trace;
    assert_ne!(trace(1), trace(2), "different seeds must give different traces");
}

#[test]
#[ignore = "tests/run simulations"]
fn safety_and_liveness_hold_under_rapid_leader_changes() {
    let options = Options { profile: Profile::Storm, ..Options::default() };
    passing_seeds(2, &options);
}

#[test]
#[ignore = "tests/run simulations"]
fn safety_and_liveness_hold_under_membership_churn() {
    let options = Options { profile: Profile::Churn, ..Options::default() };
    let soak = passing_seeds(4, &options);
    assert!(soak.coverage.get("plans.done", "repair") > 0, "nothing was repaired");
}

#[test]
#[ignore = "tests/run simulations"]
fn the_last_order_holds_under_faults_and_restarts() {
    let with = vec![Feature::Reversals, Feature::LeaseChanges];
    let without = ["upgrade", "operations", "redis"].map(Into::into).into();
    let soak = passing_seeds(6, &Options { combined: true, with, without, ..Options::default() });
    for name in ["drain", "keep", "degree"] {
        assert!(soak.coverage.get("orders.done", name) > 0, "never acknowledged: {name}");
        assert!(soak.coverage.get("orders.unanswered", name) > 0, "never timed out: {name}");
    }
    assert!(soak.coverage.get("churn", "retired") > 0, "no drained node was stopped");
}

#[test]
#[ignore = "tests/run simulations"]
fn expiry_transaction_watch_and_lock_workloads_pass_their_checks_under_faults() {
    let reached = in_both_modes(&Options { operations: true, ..Options::default() });
    for name in [
        "settled",
        "keys_expired",
        "recovered_aborts",
        "listings",
        "watches_resumed",
        "locks_acquired",
        "backups",
        "distant_backups",
        "large_commits",
        "large_cuts",
    ] {
        assert!(reached.get("operations", name) > 0, "never reached: {name}");
    }
    assert!(reached.get("plans.done", "split") > 0, "nothing was split");
}

#[test]
#[ignore = "tests/run simulations"]
fn redis_gateway_workloads_pass_their_checks_under_faults() {
    let reached = in_both_modes(&Options { redis: true, ..Options::default() });
    for name in [
        "settled",
        "unavailable",
        "uncertain",
        "conflicts",
        "scripts_aborted",
        "scans",
        "watch_events",
        "model_writes",
        "fields_found_expired",
        "model_large_reads",
        "dependent_units",
        "rings_read",
        "jobs_delivered",
        "waiters_woken",
        "messages_received",
        "bulk_units",
        "stale_keys_invalidated",
    ] {
        assert!(reached.get("redis", name) > 0, "never reached: {name}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn combined_seeds_pass_their_checks_and_exercise_every_feature() {
    let mut exercised = Features::new();
    for feature in Feature::ALL {
        let options = Options { combined: true, with: vec![*feature], ..Options::default() };
        let mut seeds = 1..=10;
        while !exercised.contains(feature) {
            let seed = seeds.next().unwrap_or_else(|| panic!("no seed shows {feature:?} at work"));
            let report = run(seed, &options);
            assert_eq!(report.violation, None, "{}", options.replay(seed));
            exercised.extend(report.exercised);
        }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn consumer_groups_lose_no_job_under_faults() {
    let others = crate::redis_workloads().filter(|name| *name != "groups");
    let redis = true;
    let without = others.map(Into::into).collect();
    let soak = passing_seeds(3, &Options { redis, durable: true, without, ..Options::default() });
    for name in ["entries_delivered", "entries_redelivered"] {
        assert!(soak.coverage.get("redis", name) > 0, "never reached: {name}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn safety_holds_at_the_memory_limit() {
    let soak = passing_seeds(3, &Options { profile: Profile::Memory, ..Options::default() });
    assert!(soak.coverage.get("node", "writes_refused_full") > 0, "no limit was reached");
}

#[test]
#[ignore = "tests/run simulations"]
fn initial_members_bootstrap_exactly_one_cluster_under_faults() {
    let options = Options { profile: Profile::Founding, ..Options::default() };
    passing_seeds(100, &options);
}

#[test]
#[ignore = "tests/run simulations"]
fn safety_and_liveness_hold_across_random_view_changes() {
    let none = haystack_core::mutation::Mutations::none();
    let (seeds, violations, coverage) = views_soak(1, 1_000, 2, false, none, |run| println!("{run:?}"));
    assert_eq!((seeds, violations), (1_000, 0));
    let never: Vec<_> = coverage.never().filter(|(part, _)| *part == "views").collect();
    assert!(never.is_empty(), "never reached: {never:?}");
}

/// `haystack-sim --mutations` requires each schedule to fail with its mutation.
#[test]
#[ignore = "tests/run simulations"]
fn directed_schedules_pass_without_mutations() {
    let next = AtomicUsize::new(0);
    // On one core, they would outlast the other simulations by minutes.
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(|| {
                while let Some(schedule) = Schedule::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let violation = schedule.play(haystack_core::mutation::Mutations::none());
                    assert!(violation.is_none(), "{}: {violation:?}", schedule.name);
                }
            });
        }
    });
}

/// Covers the mutations that a few seeds catch. `haystack-sim --mutations` covers all.
#[test]
#[ignore = "tests/run simulations"]
fn mutations_are_caught_within_a_bounded_number_of_seeds() {
    use haystack_core::mutation::{Mutation, Mutations};
    let planted = [
        (Mutation::OverlapTruncates, 40),
        (Mutation::AckAcrossGap, 40),
        (Mutation::LeaderSkipsPromise, 10),
        (Mutation::DuplicateApplied, 40),
        (Mutation::AppendedToldFailed, 40),
        (Mutation::ReadBeforeFloor, 40),
    ];
    for (mutation, most) in planted {
        let options = Options { mutations: Mutations::only(mutation), ..Options::default() };
        let soak = first_seeds(most, &options);
        assert!(!soak.violations.is_empty(), "{mutation:?} went unnoticed in {most} seeds");
        println!("{mutation:?}: noticed within {} seeds", soak.seeds);
    }
}
