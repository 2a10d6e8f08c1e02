//! The `soak` subcommand: runs new seeds, each with its own combination of features, for a set time.

use std::io::{IsTerminal, Write};
use std::num::NonZero;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::check::Violation;
use crate::pairs::Pairs;
use crate::{Coverage, Options, run, views};
use haystack_core::mutation::Mutations;
use signal_hook::consts::SIGINT;
use structopt::StructOpt;

use super::combination::Combination;

/// One in this many seeds runs with `--twice`.
const TWICE_EVERY: u64 = 20;
/// The `--views` runs that accompany each seed. They take milliseconds, and have no nodes and therefore no features.
const VIEWS_PER_SEED: u64 = 8;

#[derive(Debug, StructOpt)]
pub(crate) struct SoakCommand {
    /// The duration in hours. Each thread runs at least one seed.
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

/// The state that the threads share.
#[derive(Default)]
struct Progress {
    seeds: u64,
    pairs: Pairs,
    coverage: Coverage,
    /// The command that reproduces each failure.
    failures: Vec<String>,
    /// The time since the start at which the last line was printed.
    printed_at: Duration,
}

fn lock(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().unwrap_or_else(PoisonError::into_inner)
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
        let options = Options { combined: true, ..self.required.options()? };
        println!("first seed {from} (--from repeats it), {jobs} jobs");
        let progress = Mutex::new(Progress { pairs: Pairs::new(options.required()), ..Progress::default() });
        let next = AtomicU64::new(from);
        let began = Instant::now();
        let work = || loop {
            self.run_seed(next.fetch_add(1, Ordering::Relaxed), &options, &progress);
            lock(&progress).print_line(began.elapsed());
            if began.elapsed() >= duration || interrupted.load(Ordering::Relaxed) {
                break;
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(work);
            }
        });
        let progress = lock(&progress);
        progress.print_summary(from, began.elapsed(), !self.required.views);
        Ok(u8::from(!progress.failures.is_empty()))
    }

    fn run_seed(&self, seed: u64, options: &Options, progress: &Mutex<Progress>) {
        if !self.required.views {
            let options = Options { twice: seed.is_multiple_of(TWICE_EVERY), ..options.clone() };
            let report = run(seed, &options);
            let mut progress = lock(progress);
            progress.pairs.add(&report.exercised);
            progress.add(seed, &report.coverage, report.violation, options.replay(seed));
        }
        if options.required().is_empty() {
            for seed in (0..VIEWS_PER_SEED).map(|at| seed.wrapping_mul(VIEWS_PER_SEED).wrapping_add(at)) {
                let run = views(seed, Mutations::none(), false);
                lock(progress).add(
                    seed,
                    &run.coverage,
                    run.violation,
                    format!("haystack-sim --views --seed {seed}"),
                );
            }
        }
        lock(progress).seeds += 1;
    }
}

/// What removes the progress line from a terminal.
fn erase_line() -> &'static str {
    if std::io::stdout().is_terminal() { "\r\x1b[K" } else { "" }
}

impl Progress {
    /// Records a run, and prints its violation at once.
    fn add(&mut self, seed: u64, coverage: &Coverage, violation: Option<Violation>, replay: String) {
        self.coverage.merge(coverage);
        if let Some(violation) = violation {
            let violation = violation.to_string();
            let first_line = violation.lines().next().unwrap_or_default();
            println!("{}VIOLATION seed {seed}: {first_line}\n  replay: {replay}", erase_line());
            self.failures.push(replay);
        }
    }

    /// Prints a progress line: every second on a terminal, otherwise every minute.
    fn print_line(&mut self, elapsed: Duration) {
        let (period, end) = if std::io::stdout().is_terminal() { (1, "") } else { (60, "\n") };
        if elapsed < self.printed_at + Duration::from_secs(period) {
            return;
        }
        self.printed_at = elapsed;
        let seconds = elapsed.as_secs();
        let seeds = self.seeds;
        let missing = self.pairs.missing().count();
        let failed = self.failures.len();
        let clock = format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
        print!("{}{clock}  {seeds} seeds  {failed} failed  {missing} pairs not exercised{end}", erase_line());
        // A failed flush only delays the progress line.
        let _ = std::io::stdout().flush();
    }

    fn print_summary(&self, from: u64, elapsed: Duration, has_features: bool) {
        print!("{}{}", erase_line(), self.coverage);
        let never: Vec<_> = self.coverage.never().map(|(part, name)| format!("{part}/{name}")).collect();
        let never = if never.is_empty() { "nothing".to_owned() } else { never.join(" ") };
        println!("\nstill at zero: {never}\n");
        if has_features {
            println!("{}", self.pairs);
        }
        self.failures.iter().for_each(|replay| println!("failed: {replay}"));
        println!(
            "{} seeds from {from} in {} s, {} failed",
            self.seeds,
            elapsed.as_secs(),
            self.failures.len()
        );
    }
}
