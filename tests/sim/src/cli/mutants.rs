//! The simulator's self-test: a seed or a directed schedule must catch every mutation, and every schedule must catch its
//! own.
//!
//! Each search runs in a child process, since a failed assertion may abort. LIVE violations do not count, because a
//! mutation must be caught by the check of the rule that it breaks.

use std::collections::VecDeque;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::{Feature, Schedule, redis_workloads, workloads};
use haystack_core::mutation::Mutation;

/// The default number of whole-cluster seeds per mutation. Half as many consensus storms run in addition.
const SEEDS: u64 = 20;

/// The number of `--views` seeds per mutation. A thousand take a few seconds.
const VIEWS: &str = "20000";

/// The number of seeds per mutation of durable mode, feature level 3 or the gateway. Most of these mutations are caught
/// within the first few seeds.
const TARGETED: &str = "100";

/// Explains why no random seed can catch `mutation`, or returns `None` if a seed can.
const fn out_of_reach(mutation: Mutation) -> Option<&'static str> {
    match mutation {
        Mutation::WithdrawalHidesWrite | Mutation::WithdrawalImpatient | Mutation::LossFailsPipeline => {
            Some("the workloads accept any close or error under faults")
        }
        Mutation::ResendInvited
        | Mutation::ResendApplied
        | Mutation::ResendOutrunsClose
        | Mutation::FailedExecMisread => Some("the workloads resend nothing by themselves"),
        Mutation::BlockedClientStays | Mutation::PusherStays => {
            Some("no workload checks the order of blocked clients")
        }
        Mutation::BallotReused => Some("an election always picks a ballot above all known ones"),
        Mutation::WatchUnguarded => Some("no workload orders `EXEC` against a key that comes and goes"),
        Mutation::SupplyOmitsWrites | Mutation::SupplyMixesVersions | Mutation::SupplyUnvalidated => {
            Some("no workload has undeclared reads in EVAL_RO, or after a write in MULTI")
        }
        Mutation::ParkedPopKept
        | Mutation::UnitNotForwarded
        | Mutation::UnitNotDelegated
        | Mutation::CommitsUnshared
        | Mutation::SharedCommitWaits
        | Mutation::SharedReadWaits
        | Mutation::ConnectionSerialized
        | Mutation::ChainUnused
        | Mutation::ChainOutlivesFailure => Some("random faults may delay any command"),
        Mutation::TurnNotTaken
        | Mutation::PartitionsNotProbed
        | Mutation::RetryLosesPlace
        | Mutation::TurnKeptWhileStalled => Some("random faults may make any command fail"),
        _ => None,
    }
}

/// Whether `--views` seeds are used to catch a mutation.
fn of_views(mutation: Mutation) -> bool {
    Mutation::VIEWS.contains(&mutation) || mutation == Mutation::AppendPastStop
}

/// For a feature level 3 mutation without a directed schedule, the workload whose checker must catch it.
const fn workload_for(mutation: Mutation) -> Option<&'static str> {
    match mutation {
        Mutation::RenewalIgnored => Some("locks"),
        Mutation::ExecutedTwice => Some("counters"),
        Mutation::WriteIgnoresLock => Some("bank"),
        _ => None,
    }
}

/// For a mutation of the gateway or of rows, the Redis workload under which it must be caught.
fn redis_workload_for(mutation: Mutation) -> &'static str {
    match mutation {
        Mutation::GuessCommitted => "models",
        Mutation::DiscoveredKeyUnchecked | Mutation::TurnReplacesValidation => "dependencies",
        Mutation::PopRepeated | Mutation::ClaimClearedEarly => "queues",
        Mutation::DeliveryNotPending | Mutation::AcknowledgedEntryKept => "groups",
        Mutation::WaitIgnoresState => "wakeups",
        Mutation::PublishBeforeCommit => "messages",
        Mutation::TrackedWithoutCheck | Mutation::TrackerLossIgnored | Mutation::PrefixGapIgnored => "caches",
        _ if Mutation::ROWS.contains(&mutation) => "models",
        _ => "strings",
    }
}

/// For a mutation that shows only where features meet, the features that its `--combined` seeds must have.
const fn features_for(mutation: Mutation) -> Option<[Feature; 2]> {
    match mutation {
        Mutation::LocksEvicted => Some([Feature::Locks, Feature::Eviction]),
        Mutation::FenceOnlySamePartition => Some([Feature::Redis, Feature::StalledDisks]),
        _ => None,
    }
}

/// The violation that caught a mutation.
#[derive(Clone, Debug)]
struct Report {
    /// The seed or the schedule.
    subject: String,
    property: String,
    /// The number of seeds run, including the failing one.
    seeds: u64,
    took: Duration,
}

/// The search results for one mutation.
#[derive(Debug)]
struct Row {
    mutation: Mutation,
    by_seed: Option<Report>,
    by_schedule: Option<Report>,
    /// The schedules that were written for this mutation, but do not catch it.
    missed_by: Vec<&'static str>,
}

/// Searches for every mutation, prints the results, and returns whether all were caught. Seeds are tried where no
/// schedule catches the mutation, or everywhere if the search `is_exhaustive`.
pub(crate) fn all_are_found(from: u64, seeds: Option<u64>, jobs: usize, is_exhaustive: bool) -> bool {
    let seeds = seeds.unwrap_or(SEEDS);
    let todo: Mutex<VecDeque<Mutation>> = Mutex::new(Mutation::all().collect());
    let rows = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let next = todo.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
                    let Some(mutation) = next else { return };
                    let row = look_for(mutation, from, seeds, is_exhaustive);
                    rows.lock().unwrap_or_else(PoisonError::into_inner).push(row);
                }
            });
        }
    });
    let mut rows = rows.into_inner().unwrap_or_else(PoisonError::into_inner);
    rows.sort_by_key(|row| row.mutation);
    print(&rows, seeds);
    rows.iter().all(|row| (row.by_seed.is_some() || row.by_schedule.is_some()) && row.missed_by.is_empty())
}

fn look_for(mutation: Mutation, from: u64, seeds: u64, is_exhaustive: bool) -> Row {
    let name = format!("{mutation:?}");
    let mut by_schedule = None;
    let mut missed_by = Vec::new();
    for schedule in Schedule::ALL.iter().filter(|schedule| schedule.shows == mutation) {
        match run(&name, &["--scenario", schedule.name]) {
            Some(report) => by_schedule = by_schedule.or(Some(report)),
            None => missed_by.push(schedule.name),
        }
    }
    let from = from.to_string();
    let count = seeds.to_string();
    let storms = (seeds / 2).to_string();
    let by_seed = match out_of_reach(mutation) {
        Some(_) => None,
        None if let Some(features) = features_for(mutation) => {
            let mut args = vec!["--from", &from, "--seeds", TARGETED, "--jobs", "1"];
            args.extend(features.into_iter().flat_map(|feature| ["--with", feature.name()]));
            run(&name, &args).map(|found| Report { subject: format!("combined {}", found.subject), ..found })
        }
        None if by_schedule.is_some() && !is_exhaustive => None,
        None if of_views(mutation) => {
            run(&name, &["--views", "--from", &from, "--seeds", VIEWS, "--jobs", "1"])
        }
        None if Mutation::OPERATIONS.contains(&mutation) => workload_for(mutation).and_then(|workload| {
            let mut args = vec!["--operations", "--from", &from, "--seeds", TARGETED, "--jobs", "1"];
            let others = workloads().filter(|other| *other != workload).chain(["reference"]);
            args.extend(others.flat_map(|other| ["--without", other]));
            run(&name, &args)
                .map(|found| Report { subject: format!("{workload} {}", found.subject), ..found })
        }),
        // Few seeds delay an executor at the right moment.
        None if matches!(
            mutation,
            Mutation::UncertainUnitDeclined | Mutation::FencedCommitReported | Mutation::ForwardOvertaken
        ) =>
        {
            None
        }
        None if Mutation::PLACEMENT.contains(&mutation) || Mutation::HEALTH.contains(&mutation) => None,
        None if Mutation::GATEWAY.contains(&mutation) || Mutation::ROWS.contains(&mutation) => {
            let workload = redis_workload_for(mutation);
            let mut args = vec!["--redis", "--from", &from, "--seeds", TARGETED, "--jobs", "1"];
            args.extend(
                redis_workloads().filter(|other| *other != workload).flat_map(|other| ["--without", other]),
            );
            run(&name, &args)
                .map(|found| Report { subject: format!("{workload} {}", found.subject), ..found })
        }
        None if Mutation::SPLITS.contains(&mutation) || Mutation::FORWARDING.contains(&mutation) => None,
        None if Mutation::STAGING.contains(&mutation) || Mutation::CACHES.contains(&mutation) => None,
        None if Mutation::BACKUPS.contains(&mutation) || Mutation::LARGE.contains(&mutation) => None,
        None if Mutation::DURABILITY.contains(&mutation) && by_schedule.is_some() => None,
        None if Mutation::DURABILITY.contains(&mutation) => {
            let search = |kind: &[&str]| {
                run(
                    &name,
                    &[kind, &["--durable", "--from", &from, "--seeds", TARGETED, "--jobs", "1"]].concat(),
                )
            };
            let of_views = matches!(mutation, Mutation::ViewUnlogged | Mutation::TombstoneUnlogged);
            let (kind, flags): (_, &[&str]) = match mutation {
                _ if of_views => ("churn", &["--churn"]),
                Mutation::SyncNotAtomic | Mutation::SnapshotUnsynced | Mutation::StaleCompletion => {
                    ("storm", &["--storms"])
                }
                _ => ("durable", &[]),
            };
            search(flags).map(|found| Report { subject: format!("{kind} {}", found.subject), ..found })
        }
        // Try consensus storms first, since most of the remaining mutations break consensus.
        None => run(&name, &["--storms", "--from", &from, "--seeds", &storms, "--jobs", "1"])
            .map(|found| Report { subject: format!("storm {}", found.subject), ..found })
            .or_else(|| {
                let found = run(&name, &["--from", &from, "--seeds", &count, "--jobs", "1"])?;
                Some(Report { seeds: found.seeds + seeds / 2, ..found })
            }),
    };
    Row { mutation, by_seed, by_schedule, missed_by }
}

/// Runs this program with a mutation enabled, and parses its output.
#[expect(clippy::disallowed_methods, reason = "how long the search takes is measured in real time")]
fn run(mutation: &str, args: &[&str]) -> Option<Report> {
    let began = Instant::now();
    let program = std::env::current_exe().expect("cannot locate the simulator's executable");
    let output = Command::new(program).args(["--mutation", mutation]).args(args).output();
    let output = output.expect("cannot start a child simulator");
    let said = String::from_utf8_lossy(&output.stdout);
    let found = reported(&said, args.contains(&"--views"))?;
    Some(Report { took: began.elapsed(), ..found })
}

/// Parses the first safety violation of the form `VIOLATION <subject>: <property>: <message>`. With `live`, liveness
/// violations count too, since a group that can never serve again has lost its data.
fn reported(said: &str, live: bool) -> Option<Report> {
    said.lines().find_map(|line| {
        let mut parts = line.strip_prefix("VIOLATION ")?.splitn(3, ": ");
        let subject = parts.next()?;
        let property = parts.next()?;
        let seed = subject.strip_prefix("seed ").and_then(|seed| seed.parse::<u64>().ok());
        let first =
            said.lines().find_map(|line| line.strip_prefix("seeds ")?.split(' ').next()?.parse().ok());
        (live || property != "LIVE").then(|| Report {
            subject: subject.to_owned(),
            property: property.to_owned(),
            seeds: seed.zip(first).map_or(0, |(seed, first): (u64, u64)| seed - first + 1),
            took: Duration::ZERO,
        })
    })
}

fn print(rows: &[Row], seeds: u64) {
    println!(
        "{:<24} {:<22} {:<10} {:>6} {:>8}  {:<48} {:<10}",
        "mutation", "by", "property", "seeds", "time", "by", "property"
    );
    for row in rows {
        let (seed, first) = told(row.by_seed.as_ref());
        let (schedule, second) = told(row.by_schedule.as_ref());
        let name = format!("{:?}", row.mutation);
        let (seeds, took) =
            row.by_seed.as_ref().map_or((0, Duration::ZERO), |found| (found.seeds, found.took));
        let took = took.as_secs_f64();
        println!("{name:<24} {seed:<22} {first:<10} {seeds:>6} {took:>6.1} s  {schedule:<48} {second:<10}");
    }
    for row in rows {
        for schedule in &row.missed_by {
            println!("{:?} WENT UNNOTICED in its scenario {schedule}", row.mutation);
        }
        if row.by_seed.is_none() && row.by_schedule.is_none() {
            println!(
                "{:?} WENT UNNOTICED in {seeds} seeds, {} storms and all scenarios",
                row.mutation,
                seeds / 2
            );
        } else if let Some(why) = out_of_reach(row.mutation) {
            println!("{:?} is out of reach of seeds: {why}", row.mutation);
        }
    }
    let found = rows.iter().filter(|row| row.by_seed.is_some() || row.by_schedule.is_some()).count();
    println!("{found} of {} mutations found", rows.len());
    for (of, is_of_views) in [("whole clusters", false), ("changing views", true)] {
        let by_seed = rows.iter().filter_map(|row| row.by_seed.as_ref().map(|found| (row.mutation, found)));
        let found = by_seed.filter(|(mutation, _)| of_views(*mutation) == is_of_views);
        let (mut seeds, mut times): (Vec<u64>, Vec<Duration>) =
            found.map(|(_, found)| (found.seeds, found.took)).unzip();
        seeds.sort_unstable();
        times.sort_unstable();
        let (Some(most), Some(longest)) = (seeds.last(), times.last()) else { continue };
        println!(
            "{} found by seeds of {of}: {} seeds and {:.1} s in the median, {most} seeds and {:.1} s at worst",
            seeds.len(),
            seeds[seeds.len() / 2],
            times[times.len() / 2].as_secs_f64(),
            longest.as_secs_f64()
        );
    }
}

fn told(report: Option<&Report>) -> (&str, &str) {
    report.map_or(("-", "-"), |report| (&report.subject, &report.property))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn liveness_violation_does_not_count_as_catching_a_mutation() {
        assert!(reported("seeds 1 to 9\nVIOLATION seed 4: LIVE: no leader: really\n", false).is_none());
        let report = reported("VIOLATION seed 4: LIVE: x\nVIOLATION scenario some: LOG: at 3: y\n", false);
        let report = report.expect("the second line is a safety violation");
        assert_eq!((&*report.subject, &*report.property, report.seeds), ("scenario some", "LOG", 0));
    }

    #[test]
    fn reported_seed_count_is_relative_to_the_first_seed() {
        let report = reported("seeds 5 to 9\nVIOLATION seed 7: LOG: x\n", false);
        assert_eq!(report.map(|report| report.seeds), Some(3));
    }
}
