//! The `soak` subcommand: runs seeds for a set time, shows progress, and writes minimized failures to a file.

use std::fs::OpenOptions;
use std::io::{IsTerminal, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use haystack_core::mutation::Mutations;
use haystack_sim::{Options, Profile, Report, Soak, shrink, soak, views_soak};
use signal_hook::consts::SIGINT;
use structopt::StructOpt;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Clients {
    Plain,
    Operations,
    Redis,
}

/// The kinds of run in each round: the profile, whether daemons are durable, the kind of clients, and the number of
/// seeds.
const KINDS: [(Profile, bool, Clients, u64); 13] = [
    (Profile::Swarm, false, Clients::Plain, 100),
    (Profile::Swarm, false, Clients::Operations, 40),
    (Profile::Churn, false, Clients::Operations, 20),
    (Profile::Founding, false, Clients::Plain, 100),
    (Profile::Swarm, true, Clients::Plain, 60),
    (Profile::Swarm, true, Clients::Operations, 20),
    (Profile::Churn, true, Clients::Plain, 40),
    (Profile::Churn, true, Clients::Operations, 20),
    (Profile::Founding, true, Clients::Plain, 100),
    (Profile::Swarm, false, Clients::Redis, 40),
    (Profile::Churn, false, Clients::Redis, 20),
    (Profile::Swarm, true, Clients::Redis, 20),
    (Profile::Churn, true, Clients::Redis, 20),
];
/// The number of `--views` seeds per round.
const VIEWS: u64 = 1_000;
/// The most failing seeds to minimize. Each takes minutes, and many share a cause.
const SHRUNK_MAX: usize = 20;

/// Runs seeds for hours, and prints their coverage table. Ctrl-C stops early; a second Ctrl-C skips the table.
#[derive(Debug, StructOpt)]
pub(crate) struct SoakCommand {
    /// The duration in hours.
    #[structopt(long, default_value = "8")]
    hours: f64,
    /// Threads to run seeds on.
    #[structopt(long, default_value = "2")]
    jobs: usize,
    /// Runs only seeds with durable daemons.
    #[structopt(long)]
    durable: bool,
    /// The first seed.
    #[structopt(long, default_value = "1")]
    from: u64,
    /// The file to which minimized failing seeds are appended.
    #[structopt(long, parse(from_os_str), default_value = "haystack-sim-failures.txt")]
    failures: PathBuf,
}

/// The progress of a soak, shared by its threads.
struct Progress<'a> {
    command: &'a SoakCommand,
    began: Instant,
    interrupted: Arc<AtomicBool>,
    total: Mutex<Soak>,
    /// When the last line was printed.
    printed_at: Mutex<Instant>,
    failed: Mutex<usize>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SoakCommand {
    /// Runs the soak and returns the exit status.
    #[expect(clippy::disallowed_methods, reason = "the duration is in real time")]
    pub(crate) fn pass(&self) -> Result<u8, String> {
        let interrupted = Arc::new(AtomicBool::new(false));
        // The first SIGINT sets the flag, which makes the second one exit the program.
        signal_hook::flag::register_conditional_shutdown(SIGINT, 130, Arc::clone(&interrupted))
            .and_then(|_| signal_hook::flag::register(SIGINT, Arc::clone(&interrupted)))
            .map_err(|error| format!("cannot wait for Ctrl-C: {error}"))?;
        let now = Instant::now();
        let watch = Progress {
            command: self,
            began: now,
            interrupted,
            total: Mutex::default(),
            printed_at: Mutex::new(now),
            failed: Mutex::new(0),
        };
        let mut round = 0;
        while !watch.is_over() {
            for (profile, durable, clients, count) in
                KINDS.into_iter().filter(|(_, durable, ..)| *durable || !self.durable)
            {
                let (operations, redis) = (clients == Clients::Operations, clients == Clients::Redis);
                let options = Options { profile, durable, operations, redis, ..Options::default() };
                let from = self.from + round * count;
                soak((from, from + count), self.jobs, &options, &watch.total, |report| {
                    watch.on_report(&options, report)
                });
            }
            if !watch.is_over() && !self.durable {
                watch.change_views(self.from + round * VIEWS);
            }
            round += 1;
        }
        Ok(watch.end())
    }
}

impl Progress<'_> {
    fn is_over(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
            || self.began.elapsed().as_secs_f64() >= self.command.hours * 3600.0
    }

    fn on_report(&self, options: &Options, report: &Report) -> ControlFlow<()> {
        if let Some(violation) = &report.violation {
            let failed = {
                let mut failed = lock(&self.failed);
                *failed += 1;
                *failed
            };
            let (replay, what) = (options.replay(report.seed), violation.to_string());
            self.write(&replay, &what);
            if failed <= SHRUNK_MAX
                && !self.is_over()
                && let Some((options, violation)) = shrink(report.seed, options)
            {
                self.write(&options.replay(report.seed), &format!("cut down: {violation}"));
            }
        }
        self.print_progress();
        if self.is_over() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn change_views(&self, from: u64) {
        let print_progress = |run: &haystack_sim::Views| {
            if let Some(violation) = &run.violation {
                *lock(&self.failed) += 1;
                self.write(&format!("haystack-sim --views --seed {}", run.seed), &violation.to_string());
            }
        };
        let (_, _, coverage) =
            views_soak(from, VIEWS, self.command.jobs, false, Mutations::none(), print_progress);
        lock(&self.total).coverage.merge(&coverage);
    }

    /// Appends a violation to the failures file, and prints its first line.
    fn write(&self, replay: &str, what: &str) {
        println!("\rVIOLATION {}\n  replay: {replay}", what.lines().next().unwrap_or_default());
        let file = OpenOptions::new().create(true).append(true).open(&self.command.failures);
        if let Err(error) = file.and_then(|mut file| writeln!(file, "{replay}\n{what}\n")) {
            eprintln!("haystack-sim: cannot write {}: {error}", self.command.failures.display());
        }
    }

    /// Prints a progress line: every second on a terminal, otherwise every minute.
    #[expect(clippy::disallowed_methods, reason = "people read it in real time")]
    fn print_progress(&self) {
        let terminal = std::io::stdout().is_terminal();
        let mut printed_at = lock(&self.printed_at);
        if printed_at.elapsed() < Duration::from_secs(if terminal { 1 } else { 60 }) {
            return;
        }
        *printed_at = Instant::now();
        let line = self.line();
        if terminal {
            print!("\r{line}\x1b[K");
            // A failed flush only delays the progress line.
            let _ = std::io::stdout().flush();
        } else {
            println!("{line}");
        }
    }

    fn line(&self) -> String {
        let (soak, real) = (lock(&self.total), self.began.elapsed().as_secs());
        let simulated = soak.simulated.as_secs_f64();
        let of_faults = soak.coverage.never().filter(|(part, _)| *part == "fault").count();
        format!(
            "{}:{:02}:{:02}  {} seeds  {:.1} h simulated, {:.0} x real time  {} failed  still at zero: {of_faults} faults, \
             {} marks",
            real / 3600,
            real / 60 % 60,
            real % 60,
            soak.seeds,
            simulated / 3600.0,
            simulated / (real.max(1) as f64),
            lock(&self.failed),
            soak.coverage.never().count() - of_faults
        )
    }

    fn end(&self) -> u8 {
        println!("\r{}\n", self.line());
        let soak = lock(&self.total);
        print!("{}", soak.coverage);
        let never: Vec<_> = soak.coverage.never().map(|(part, name)| format!("{part}/{name}")).collect();
        println!(
            "\nstill at zero: {}",
            if never.is_empty() { "nothing".to_owned() } else { never.join(" ") }
        );
        let (done, failed, open) = soak.ops;
        println!(
            "{} seeds, {done} operations answered, {failed} failed, {open} of unknown outcome, {} entries",
            soak.seeds, soak.entries
        );
        let failed = *lock(&self.failed);
        if failed > 0 {
            println!("{failed} seeds failed; see {}", self.command.failures.display());
        }
        u8::from(failed > 0)
    }
}
