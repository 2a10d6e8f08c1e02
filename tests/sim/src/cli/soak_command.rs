//! The `soak` subcommand: runs new seeds of every combination for a set time.

use std::io::{IsTerminal, Write};
use std::num::NonZero;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::check::Violation;
use crate::{Coverage, Options, run, views};
use haystack_core::mutation::Mutations;
use signal_hook::consts::SIGINT;
use structopt::StructOpt;

use super::combination::Combination;

/// Of this many seeds of a combination, the last one runs with `--twice`.
const TWICE_EVERY: u64 = 20;
/// What a seed counts for until it ends, so that the threads spread over the combinations.
const ESTIMATE: Duration = Duration::from_secs(1);

#[derive(Debug, StructOpt)]
pub(crate) struct SoakCommand {
    /// The duration in hours. Each combination runs at least one seed.
    #[structopt(long, default_value = "1")]
    hours: f64,
    /// The number of threads [default: one per core]
    #[structopt(long)]
    jobs: Option<NonZero<usize>>,
    /// The first seed, to repeat an earlier soak [default: a new one]
    #[structopt(long)]
    from: Option<u64>,
    #[structopt(flatten)]
    required: Combination,
}

/// A combination, and what it has had so far.
struct Row {
    combination: Combination,
    flags: Vec<String>,
    next_seed: u64,
    seeds: u64,
    failures: u64,
    time: Duration,
}

/// Shares the time between the combinations.
struct Plan {
    rows: Vec<Row>,
    /// The distance between two seeds of a combination. No two combinations share a seed, and with it most of a scenario.
    stride: u64,
}

impl Plan {
    /// The combinations that have the `required` flags. Their seeds depend only on `from`.
    fn new(from: u64, required: Combination) -> Self {
        let all = Combination::all();
        let stride = all.len() as u64;
        let required = all.iter().find(|(it, _)| *it == required).map(|(_, flags)| flags.clone());
        let rows = all.into_iter().zip(0..).map(|((combination, flags), offset)| Row {
            combination,
            flags,
            next_seed: from.wrapping_add(offset),
            seeds: 0,
            failures: 0,
            time: Duration::ZERO,
        });
        let is_wanted = |row: &Row| required.iter().flatten().all(|flag| row.flags.contains(flag));
        Self { rows: rows.filter(is_wanted).collect(), stride }
    }

    fn half(&self, redis: bool) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.combination.redis == redis)
    }

    fn time_of_half(&self, redis: bool) -> Duration {
        self.half(redis).map(|row| row.time).sum()
    }

    /// Takes the next seed, with the index of its row. Half of the time goes to `--redis`, and the combinations of a half
    /// get equal shares. Once the time `is_over`, only those that never ran get a seed.
    fn begin(&mut self, is_over: bool) -> Option<(usize, u64)> {
        let halves = [false, true].map(|redis| self.time_of_half(redis));
        let candidates = self.rows.iter_mut().enumerate().filter(|(_, row)| !is_over || row.seeds == 0);
        let (at, row) =
            candidates.min_by_key(|(_, row)| (halves[usize::from(row.combination.redis)], row.time))?;
        let seed = row.next_seed;
        row.next_seed = seed.wrapping_add(self.stride);
        row.seeds += 1;
        row.time += ESTIMATE;
        Some((at, seed))
    }

    fn end(&mut self, at: usize, took: Duration, has_failed: bool) {
        let row = &mut self.rows[at];
        row.time = row.time + took - ESTIMATE;
        row.failures += u64::from(has_failed);
    }

    fn seeds(&self) -> u64 {
        self.rows.iter().map(|row| row.seeds).sum()
    }

    fn print(&self) {
        println!("{:>9} {:>7} {:>9}  combination", "seeds", "failed", "seconds");
        for Row { flags, seeds, failures, time, .. } in self.half(false).chain(self.half(true)) {
            let name = if flags.is_empty() { "(no flags)".to_owned() } else { flags.join(" ") };
            println!("{seeds:>9} {failures:>7} {:>9.1}  {name}", time.as_secs_f64());
        }
    }
}

/// The state that the threads share.
struct Progress {
    plan: Plan,
    coverage: Coverage,
    /// The command that reproduces each failure.
    failures: Vec<String>,
    /// The time since the start at which the last line was printed.
    printed_at: Duration,
}

fn lock(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a seed. A violation comes with the command that reproduces it.
fn run_seed(combination: Combination, seed: u64, twice: bool) -> (Coverage, Option<(Violation, String)>) {
    if combination.views {
        let run = views(seed, Mutations::none(), false);
        return (run.coverage, run.violation.map(|it| (it, format!("haystack-sim --views --seed {seed}"))));
    }
    let options = Options { twice, ..combination.options() };
    let report = run(seed, &options);
    (report.coverage, report.violation.map(|it| (it, options.replay(seed))))
}

#[expect(clippy::disallowed_methods, reason = "a soak lasts a real time, and differs from all earlier ones")]
impl SoakCommand {
    /// Runs the soak and returns the exit status.
    pub(crate) fn pass(&self) -> Result<u8, String> {
        let duration = Duration::try_from_secs_f64(self.hours * 3600.0)
            .map_err(|_| format!("--hours {} is not a duration; give a number such as 0.5", self.hours))?;
        let interrupted = Arc::new(AtomicBool::new(false));
        // The first SIGINT sets the flag, which makes the second one exit the program.
        signal_hook::flag::register_conditional_shutdown(SIGINT, 130, Arc::clone(&interrupted))
            .and_then(|_| signal_hook::flag::register(SIGINT, Arc::clone(&interrupted)))
            .map_err(|error| format!("cannot wait for Ctrl-C: {error}"))?;
        // A soak uses far less than a seed per microsecond, so the next one starts beyond its seeds.
        let micros = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
        let from = self.from.unwrap_or(micros as u64);
        let jobs = self.jobs.or(std::thread::available_parallelism().ok()).map_or(1, NonZero::get);
        let plan = Plan::new(from, self.required);
        println!("first seed {from} (--from repeats it), {} combinations, {jobs} jobs", plan.rows.len());
        let progress = Mutex::new(Progress {
            plan,
            coverage: Coverage::default(),
            failures: Vec::new(),
            printed_at: Duration::ZERO,
        });
        let began = Instant::now();
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| Self::work(&progress, began, duration, &interrupted));
            }
        });
        let progress = lock(&progress);
        progress.print_summary(from, began.elapsed());
        Ok(u8::from(!progress.failures.is_empty()))
    }

    fn work(shared: &Mutex<Progress>, began: Instant, duration: Duration, interrupted: &AtomicBool) {
        while !interrupted.load(Ordering::Relaxed) {
            let mut progress = lock(shared);
            let Some((at, seed)) = progress.plan.begin(began.elapsed() >= duration) else { return };
            let Row { combination, seeds, .. } = progress.plan.rows[at];
            drop(progress);

            let started = Instant::now();
            let (coverage, failure) = run_seed(combination, seed, seeds.is_multiple_of(TWICE_EVERY));

            let mut progress = lock(shared);
            progress.plan.end(at, started.elapsed(), failure.is_some());
            progress.coverage.merge(&coverage);
            if let Some((violation, replay)) = failure {
                let violation = violation.to_string();
                let first_line = violation.lines().next().unwrap_or_default();
                println!("{}VIOLATION seed {seed}: {first_line}\n  replay: {replay}", erase_line());
                progress.failures.push(replay);
            }
            progress.print_line(began.elapsed());
        }
    }
}

/// What removes the progress line from a terminal.
fn erase_line() -> &'static str {
    if std::io::stdout().is_terminal() { "\r\x1b[K" } else { "" }
}

impl Progress {
    /// Prints a progress line: every second on a terminal, otherwise every minute.
    fn print_line(&mut self, elapsed: Duration) {
        let (period, end) = if std::io::stdout().is_terminal() { (1, "") } else { (60, "\n") };
        if elapsed < self.printed_at + Duration::from_secs(period) {
            return;
        }
        self.printed_at = elapsed;
        let seconds = elapsed.as_secs();
        let seeds = self.plan.seeds();
        let failed = self.failures.len();
        let clock = format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
        print!("{}{clock}  {seeds} seeds  {failed} failed{end}", erase_line());
        // A failed flush only delays the progress line.
        let _ = std::io::stdout().flush();
    }

    fn print_summary(&self, from: u64, elapsed: Duration) {
        print!("{}{}", erase_line(), self.coverage);
        let never: Vec<_> = self.coverage.never().map(|(part, name)| format!("{part}/{name}")).collect();
        let never = if never.is_empty() { "nothing".to_owned() } else { never.join(" ") };
        println!("\nstill at zero: {never}\n");
        self.failures.iter().for_each(|replay| println!("failed: {replay}"));
        self.plan.print();
        let [others, redis] = [false, true].map(|redis| self.plan.time_of_half(redis).as_secs_f64());
        println!(
            "{} seeds from {from} in {} s, {} failed; {} seeds and {:.0} % of the time with --redis",
            self.plan.seeds(),
            elapsed.as_secs(),
            self.failures.len(),
            self.plan.half(true).map(|row| row.seeds).sum::<u64>(),
            100.0 * redis / (redis + others).max(f64::MIN_POSITIVE),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn half_of_the_time_goes_to_redis_and_no_seed_repeats() {
        let mut plan = Plan::new(1_000, Combination::default());
        let mut seeds = BTreeSet::new();
        for _ in 0..10_000 {
            let (at, seed) = plan.begin(false).unwrap();
            assert!(seeds.insert(seed));
            plan.end(at, Duration::from_millis(10 + 30 * at as u64), false);
        }
        assert_eq!((seeds.first(), plan.seeds()), (Some(&1_000), 10_000));
        assert!(plan.time_of_half(true).abs_diff(plan.time_of_half(false)) < Duration::from_secs(5));
        assert!(plan.rows.iter().all(|row| row.time > Duration::from_secs(10)));
        assert_eq!(plan.begin(true), None);
    }

    #[test]
    fn a_soak_without_time_runs_each_selected_combination_once_with_the_same_seeds() {
        let seeds = |required| {
            let mut plan = Plan::new(1, required);
            BTreeSet::from_iter(std::iter::from_fn(|| plan.begin(true)).map(|(_, seed)| seed))
        };
        let all = Combination::all();
        assert_eq!(seeds(Combination::default()), (1..=all.len() as u64).collect());
        let with_redis = all.iter().zip(1..).filter(|((it, _), _)| it.redis).map(|(_, seed)| seed);
        assert_eq!(seeds(Combination::from_iter(["soak", "--redis"])), with_redis.collect());
    }
}
