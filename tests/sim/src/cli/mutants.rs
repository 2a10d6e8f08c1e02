//! The simulator's self-test: each mutation must be caught by each schedule and workload that it has in `directed.rs`.
//!
//! Each search runs in a child process, since a failed assertion may abort. LIVE violations do not count, because a
//! mutation must be caught by the check of the rule that it breaks.

use std::collections::VecDeque;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::directed::Workload;
use crate::{Schedule, redis_workloads, workloads};
use haystack_core::mutation::Mutation;

/// The default number of whole-cluster seeds per mutation. Half as many consensus storms run in addition.
const SEEDS: u64 = 20;

/// The number of `--views` seeds per mutation. A thousand take a few seconds.
const VIEWS: u64 = 20_000;

/// The number of seeds per mutation of durable mode, feature level 3 or the gateway. Most of these mutations are caught
/// within the first few seeds.
const TARGETED: u64 = 100;

/// The flags of [`Workload::Reversals`]. They leave out costly workloads, what voids the rule or keeps orders from being
/// acknowledged, and durable mode, in which a node rarely has a successor.
const REVERSALS: &str = "--with reversals --with lease_changes --without operations --without redis \
                         --without upgrade --without recovery --without storms --without durable";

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

impl Row {
    /// Whether the mutation is caught, and by everything that the table names for it.
    fn is_caught(&self) -> bool {
        let needs_seed = Workload::of(self.mutation).is_some() || self.by_schedule.is_none();
        self.missed_by.is_empty() && (self.by_seed.is_some() || !needs_seed)
    }
}

/// Searches for every mutation, prints the results, and returns whether all were caught.
pub(crate) fn all_are_found(from: u64, seeds: Option<u64>, jobs: usize) -> bool {
    let seeds = seeds.unwrap_or(SEEDS);
    let todo: Mutex<VecDeque<Mutation>> = Mutex::new(Mutation::all().collect());
    let rows = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let next = todo.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
                    let Some(mutation) = next else { return };
                    let row = look_for(mutation, from, seeds);
                    rows.lock().unwrap_or_else(PoisonError::into_inner).push(row);
                }
            });
        }
    });
    let mut rows = rows.into_inner().unwrap_or_else(PoisonError::into_inner);
    rows.sort_by_key(|row| row.mutation);
    print(&rows);
    rows.iter().all(Row::is_caught)
}

fn look_for(mutation: Mutation, from: u64, seeds: u64) -> Row {
    let name = format!("{mutation:?}");
    let mut by_schedule = None;
    let mut missed_by = Vec::new();
    for schedule in Schedule::ALL.iter().filter(|schedule| schedule.shows == Some(mutation)) {
        match run(&name, &["--scenario", schedule.name]) {
            Some(report) => by_schedule = by_schedule.or(Some(report)),
            None => missed_by.push(schedule.name),
        }
    }
    let by_seed = Workload::of(mutation).and_then(|workload| search(&name, workload, from, seeds));
    Row { mutation, by_seed, by_schedule, missed_by }
}

/// Runs seeds of a workload until one catches the mutation.
fn search(mutation: &str, workload: Workload, from: u64, seeds: u64) -> Option<Report> {
    let run_seeds = |label: &str, count: u64, flags: &str| {
        let args = format!("{flags} --from {from} --seeds {count} --jobs 1");
        let found = run(mutation, &Vec::from_iter(args.split_whitespace()))?;
        Some(Report { subject: format!("{label} {}", found.subject).trim_start().to_owned(), ..found })
    };
    match workload {
        Workload::Consensus => run_seeds("storm", seeds / 2, "--storms").or_else(|| {
            let found = run_seeds("", seeds, "")?;
            Some(Report { seeds: found.seeds + seeds / 2, ..found })
        }),
        Workload::Views => run_seeds("", VIEWS, "--views"),
        Workload::Durable => run_seeds("durable", TARGETED, "--durable"),
        Workload::DurableStorms => run_seeds("storm", TARGETED, "--storms --durable"),
        Workload::DurableChurn => run_seeds("churn", TARGETED, "--churn --durable"),
        Workload::Reversals => run_seeds("reversals", seeds, REVERSALS),
        Workload::Operations(name) => {
            run_seeds(name, TARGETED, &only("--operations", name, workloads().chain(["reference"])))
        }
        Workload::Redis(name) => run_seeds(name, TARGETED, &only("--redis", name, redis_workloads())),
        Workload::Combined([first, second]) => {
            run_seeds("combined", TARGETED, &format!("--with {} --with {}", first.name(), second.name()))
        }
    }
}

/// The flags that select a mode, and leave out all of its workloads but one.
fn only(mode: &str, kept: &str, all: impl Iterator<Item = &'static str>) -> String {
    all.filter(|other| *other != kept).fold(mode.to_owned(), |flags, other| flags + " --without " + other)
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

fn print(rows: &[Row]) {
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
        if let (Some(workload), None) = (Workload::of(row.mutation), &row.by_seed) {
            println!("{:?} WENT UNNOTICED in its workload {workload:?}", row.mutation);
        }
    }
    let found = rows.iter().filter(|row| row.by_seed.is_some() || row.by_schedule.is_some()).count();
    println!("{found} of {} mutations found", rows.len());
    for (of, is_of_views) in [("whole clusters", false), ("changing views", true)] {
        let by_seed = rows.iter().filter_map(|row| row.by_seed.as_ref().map(|found| (row.mutation, found)));
        let found =
            by_seed.filter(|(mutation, _)| (Workload::of(*mutation) == Some(Workload::Views)) == is_of_views);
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
    fn each_mutation_has_a_schedule_or_a_workload() {
        for mutation in Mutation::all() {
            let has_schedule = Schedule::ALL.iter().any(|schedule| schedule.shows == Some(mutation));
            assert!(has_schedule || Workload::of(mutation).is_some(), "{mutation:?} in directed.rs");
        }
    }

    #[test]
    fn schedule_does_not_stand_in_for_a_workload() {
        let report = reported("VIOLATION seed 1: LOG: x\n", false);
        let is_caught = |mutation, by_seed| {
            Row { mutation, by_seed, by_schedule: report.clone(), missed_by: Vec::new() }.is_caught()
        };
        assert!(is_caught(Mutation::DecideUnsynced, None));
        assert!(!is_caught(Mutation::DrainForgotten, None));
        assert!(is_caught(Mutation::DrainForgotten, report.clone()));
    }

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
