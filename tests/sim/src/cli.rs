//! `haystack-sim` runs clusters in virtual time, one run per seed. On a violation it prints the command that reproduces
//! it, and exits with status 1.

mod combination;
mod mutants;
mod soak_command;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::check::Violation;
use crate::features::names;
use crate::{
    AtMost, Drill, Options, Report, Schedule, Soak, Views, faults, play_transcript, run, shrink, soak, views,
    views_soak,
};
use structopt::StructOpt;
use structopt::clap::AppSettings;

use combination::Combination;

/// Simulates whole clusters under faults, all drawn from a seed.
#[derive(Debug, StructOpt)]
#[structopt(name = "haystack-sim", setting = AppSettings::ArgsNegateSubcommands)]
struct Cli {
    /// Runs this seed.
    #[structopt(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Runs this many consecutive seeds.
    #[structopt(long)]
    seeds: Option<u64>,
    /// The first seed.
    #[structopt(long, default_value = "1")]
    from: u64,
    /// The number of threads.
    #[structopt(long, default_value = "2")]
    jobs: usize,
    /// Continues after a violation.
    #[structopt(long)]
    keep_going: bool,
    /// Ends the run after this many simulated seconds.
    #[structopt(long)]
    until: Option<f64>,
    /// Leaves a fault, workload or feature out; may be repeated.
    #[structopt(long, number_of_values = 1)]
    without: Vec<String>,
    /// Limits a size that the seed draws, as in founders=3; may be repeated.
    #[structopt(long, number_of_values = 1)]
    at_most: Vec<AtMost>,
    /// Runs every seed twice, and reports it if the traces differ.
    #[structopt(long)]
    twice: bool,
    /// Plays this directed schedule.
    #[structopt(long)]
    scenario: Option<String>,
    /// Plays all directed schedules.
    #[structopt(long)]
    scenarios: bool,
    /// Runs this transcript, and prints it with the current output.
    #[structopt(long, parse(from_os_str))]
    transcript: Option<PathBuf>,
    #[structopt(flatten)]
    combination: Combination,
    /// Minimizes a failing seed by removing faults, time, daemons, clients and keys.
    #[structopt(long, requires = "seed")]
    shrink: bool,
    /// Prints the scenario and the daemons' logs.
    #[structopt(long)]
    verbose: bool,
    /// Prints the coverage table.
    #[structopt(long)]
    coverage: bool,
    /// Enables each mutation (a deliberate bug) in turn, and prints the seed or scenario that catches it.
    #[structopt(long)]
    mutations: bool,
    /// Enables this mutation (a deliberate bug).
    #[structopt(long)]
    mutation: Option<String>,
    #[structopt(subcommand)]
    part: Option<Part>,
}

#[derive(Debug, StructOpt)]
enum Part {
    /// Runs new --combined seeds, and counts how often each pair of features was exercised.
    ///
    /// Flags restrict it to the combinations that have them. Ctrl-C stops early; a second Ctrl-C skips the summary.
    Soak(soak_command::SoakCommand),
}

impl Cli {
    /// Refuses options that the selected kind of run would ignore.
    fn check(&self) -> Result<(), String> {
        let modes = [
            ("--mutations", self.mutations),
            ("--transcript", self.transcript.is_some()),
            ("--scenarios", self.scenarios),
            ("--scenario", self.scenario.is_some()),
            ("--views", self.combination.views),
        ];
        let mut modes = modes.into_iter().filter(|(_, is_given)| *is_given).map(|(name, _)| name);
        let Some(mode) = modes.next() else { return Ok(()) };
        let ignored = [
            (
                "a flag that selects the kind of run",
                mode != "--views" && self.combination != Combination::default(),
            ),
            ("--seed", mode != "--views" && self.seed.is_some()),
            ("--until", self.until.is_some()),
            ("--without", !self.without.is_empty()),
            ("--at-most", !self.at_most.is_empty()),
            ("--twice", self.twice),
            ("--shrink", self.shrink),
        ];
        let ignored = ignored.into_iter().find(|(_, is_given)| *is_given).map(|(name, _)| name);
        match modes.next().or(ignored) {
            Some(other) => Err(format!("{mode} cannot be used with {other}; remove one of them")),
            None => Ok(()),
        }
    }

    fn options(&self) -> Result<Options, String> {
        self.check()?;
        if let Some(unknown) = self.without.iter().find(|name| !faults().any(|fault| fault == name.as_str()))
        {
            let known: Vec<_> = faults().collect();
            return Err(format!("unknown fault {unknown}; choose from: {}", known.join(", ")));
        }
        Ok(Options {
            until: self.until.map(Duration::from_secs_f64),
            without: self.without.clone(),
            at_most: self.at_most.clone(),
            twice: self.twice,
            mutations: self.broken_rules()?,
            safety_only: self.broken_rules()? != haystack_core::mutation::Mutations::none(),
            verbose: self.verbose,
            ..self.combination.options()?
        })
    }

    fn broken_rules(&self) -> Result<haystack_core::mutation::Mutations, String> {
        use haystack_core::mutation::{Mutation, Mutations};
        let Some(name) = &self.mutation else { return Ok(Mutations::none()) };
        let found = Mutation::all().find(|mutation| format!("{mutation:?}") == *name);
        let known: Vec<_> = Mutation::all().map(|mutation| format!("{mutation:?}")).collect();
        found
            .map(Mutations::only)
            .ok_or(format!("unknown mutation {name}; choose from: {}", known.join(", ")))
    }

    /// The command line that reproduces a seed.
    fn replay(&self, seed: u64, options: &Options) -> String {
        let line = options.replay(seed);
        if let Some(mutation) = &self.mutation {
            return format!("{line} --mutation {mutation}");
        }
        line
    }
}

/// Parses the command line and runs what it selects.
#[expect(clippy::disallowed_methods, reason = "how fast simulated time passes is measured in real time")]
pub fn main() -> ExitCode {
    let cli = Cli::from_args();
    let usage = |problem: String| {
        eprintln!("haystack-sim: {problem}");
        ExitCode::from(2)
    };
    if let Some(Part::Soak(command)) = &cli.part {
        return command.pass().map_or_else(usage, ExitCode::from);
    }
    let options = match cli.options() {
        Ok(options) => options,
        Err(problem) => return usage(problem),
    };
    let began = Instant::now();
    if cli.mutations {
        let found = mutants::all_are_found(cli.from, cli.seeds, cli.jobs);
        return if found { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if let Some(path) = &cli.transcript {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
        return match text.and_then(|text| play_transcript(&text)) {
            Ok(text) => {
                print!("{text}");
                ExitCode::SUCCESS
            }
            Err(problem) => usage(format!("{}: {problem}", path.display())),
        };
    }
    if cli.scenarios || cli.scenario.is_some() {
        return scenarios(&cli, &options);
    }
    if cli.combination.views {
        return change_views(&cli, &options, began);
    }
    match cli.seed {
        Some(seed) => one(&cli, seed, &options),
        None => many(&cli, &options, began),
    }
}

/// Plays one directed schedule or drill, or all of them.
fn scenarios(cli: &Cli, options: &Options) -> ExitCode {
    let wanted = |name: &str| cli.scenario.as_ref().is_none_or(|asked| asked == name);
    let schedules: Vec<&Schedule> = Schedule::ALL.iter().filter(|schedule| wanted(schedule.name)).collect();
    let drills: Vec<&Drill> = Drill::ALL.iter().filter(|drill| wanted(drill.name)).collect();
    if schedules.is_empty() && drills.is_empty() {
        let known = Schedule::ALL.iter().map(|schedule| schedule.name);
        let known: Vec<_> = known.chain(Drill::ALL.iter().map(|drill| drill.name)).collect();
        eprintln!("haystack-sim: unknown scenario; choose from: {}", known.join(", "));
        return ExitCode::from(2);
    }
    let mut code = ExitCode::SUCCESS;
    let mut report = |name: &str, told: Vec<String>, violation: Option<Violation>| {
        match &violation {
            None => println!("scenario {name}: holds"),
            Some(violation) => {
                println!("VIOLATION scenario {name}: {violation}\n  replay: haystack-sim --scenario {name}");
                code = ExitCode::FAILURE;
            }
        }
        told.iter().for_each(|line| println!("  {line}"));
    };
    schedules.iter().for_each(|schedule| {
        report(schedule.name, Vec::new(), schedule.play(options.mutations));
    });
    for drill in drills {
        let (told, violation) = drill.play();
        report(drill.name, told, violation);
    }
    code
}

fn one(cli: &Cli, seed: u64, options: &Options) -> ExitCode {
    println!("seed {seed}");
    if cli.shrink {
        return match shrink(seed, options) {
            None => {
                println!("no violation");
                ExitCode::SUCCESS
            }
            Some((options, violation)) => {
                println!("{violation}\n  replay: {}", cli.replay(seed, &options));
                ExitCode::FAILURE
            }
        };
    }
    let report = run(seed, options);
    if cli.coverage {
        print!("{}", report.coverage);
    }
    if options.combined {
        println!("exercised: {}", names(&report.exercised));
        println!("drawn without effect: {}", names(&(&report.drawn - &report.exercised)));
    }
    let (done, failed, open) = report.ops;
    println!(
        "trace {:016x}, {:.3} s simulated, {done} operations answered, {failed} failed, {open} of unknown outcome, {} \
         entries",
        report.trace,
        report.simulated.as_secs_f64(),
        report.entries
    );
    print_violation(cli, options, &report)
}

/// Runs `--views` seeds.
fn change_views(cli: &Cli, options: &Options, began: Instant) -> ExitCode {
    let print_violation = |run: &Views| {
        let Some(violation) = &run.violation else { return };
        let replay = format!("haystack-sim --views --seed {}", run.seed);
        println!("VIOLATION seed {}: {violation}\n  replay: {replay}", run.seed);
    };
    if let Some(seed) = cli.seed {
        let run = views(seed, options.mutations, cli.verbose);
        print_violation(&run);
        if cli.coverage {
            print!("{}", run.coverage);
        }
        println!(
            "{} views, {} operations answered, {:.3} s simulated",
            run.views,
            run.answered,
            run.simulated as f64 / 1e9
        );
        return if run.violation.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let count = cli.seeds.unwrap_or(1_000);
    println!("seeds {} to {}", cli.from, cli.from + count.saturating_sub(1));
    let (seeds, violations, coverage) =
        views_soak(cli.from, count, cli.jobs, !cli.keep_going, options.mutations, print_violation);
    print!("{coverage}");
    println!("{seeds} seeds, {violations} violations in {:.1} s", began.elapsed().as_secs_f64());
    if violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_violation(cli: &Cli, options: &Options, report: &Report) -> ExitCode {
    match &report.violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            let violation = violation.to_string();
            let lines = if cli.verbose || cli.seed.is_some() { usize::MAX } else { 1 };
            let shown: Vec<&str> = violation.lines().take(lines).collect();
            println!(
                "VIOLATION seed {}: {}\n  replay: {}",
                report.seed,
                shown.join("\n"),
                cli.replay(report.seed, options)
            );
            ExitCode::FAILURE
        }
    }
}

fn many(cli: &Cli, options: &Options, began: Instant) -> ExitCode {
    let count = cli.seeds.unwrap_or(100);
    println!("seeds {} to {}", cli.from, cli.from + count.saturating_sub(1));
    let total = Mutex::<Soak>::default();
    soak((cli.from, cli.from + count), cli.jobs, options, &total, |report| {
        if print_violation(cli, options, report) == ExitCode::FAILURE && !cli.keep_going {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    let soak = total.into_inner().unwrap_or_else(PoisonError::into_inner);
    let real = began.elapsed().as_secs_f64();
    let simulated = soak.simulated.as_secs_f64();
    if cli.coverage || soak.violations.is_empty() {
        print!("{}", soak.coverage);
    }
    let (done, failed, open) = soak.ops;
    println!(
        "{} seeds, {} violations, {done} operations answered, {failed} failed, {open} of unknown outcome, {} \
         entries; {simulated:.0} s simulated in {real:.1} s: {:.0} simulated seconds per real second",
        soak.seeds,
        soak.violations.len(),
        soak.entries,
        simulated / real.max(1e-9)
    );
    if soak.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;
    use combination::flags_of;

    /// The options that select, restrict or report runs, and add no behavior to them.
    const CONTROLS: &str = "--at-most --coverage --from --jobs --keep-going --mutation --mutations \
        --scenario --scenarios --seed --seeds --shrink --transcript --twice --until --verbose --without";

    #[test]
    fn the_soak_covers_every_option_that_adds_behavior() {
        let mut others = flags_of::<Cli>();
        others.retain(|flag| !flags_of::<Combination>().contains(flag));
        others.sort();
        assert_eq!(others.join(" "), CONTROLS, "a new kind of run belongs in `Combination`");
    }

    #[test]
    fn options_that_would_be_ignored_are_refused() {
        let is_accepted = |line: &str| {
            let words = std::iter::once("haystack-sim").chain(line.split(' '));
            Cli::from_iter_safe(words).is_ok_and(|cli| cli.options().is_ok())
        };
        for line in [
            "--views --churn",
            "--views --twice",
            "--scenarios --redis",
            "--scenarios --views",
            "--mutations --durable",
            "--seeds 3 --shrink",
            "--redis soak",
            "soak --redis --founding",
        ] {
            assert!(!is_accepted(line), "{line}");
        }
        for line in ["--views --seed 3", "--mutations --seeds 3", "--seed 3 --redis --shrink", "soak --redis"]
        {
            assert!(is_accepted(line), "{line}");
        }
    }
}
