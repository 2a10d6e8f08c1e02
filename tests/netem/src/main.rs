//! Real daemons in a real network that misbehaves: hosts are network namespaces, and `tc netem` shapes what each of them
//! sends and receives, while clients write down what they see. `tests/netem/run` runs it.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod goodput;
mod kernel;
mod network;
mod report;
mod scenarios;
mod stage;
mod suite;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use structopt::StructOpt;

/// Plays faults of real networks to real daemons, and judges what their clients saw
#[derive(Debug, StructOpt)]
#[structopt(name = "tests/netem/run")]
struct Cli {
    /// Scenarios to play, by name [default: all]
    scenarios: Vec<String>,
    /// Shows the scenarios, and plays none
    #[structopt(long)]
    list: bool,
    /// What the combinations of faults are drawn from
    #[structopt(long, default_value = "1")]
    seed: u64,
    /// Draws ten times as many combinations, and measures goodput beside TCP's
    #[structopt(long)]
    all: bool,
    /// Succeeds without playing anything where the kernel can do nothing of this
    #[structopt(long)]
    allow_missing: bool,
    /// Plays one of them in the namespaces of this process
    #[structopt(long, hidden = true)]
    here: bool,
}

fn main() -> ExitCode {
    let cli = Cli::from_args();
    if cli.list {
        scenarios::ALL.iter().for_each(|scenario| println!("{:<16}{}", scenario.name, scenario.about));
        return ExitCode::SUCCESS;
    }
    if cli.here {
        cli.scenarios.iter().for_each(|what| suite::play_here(what, cli.seed));
        return ExitCode::SUCCESS;
    }
    let chosen = match scenarios::choose(&cli.scenarios) {
        Ok(chosen) => chosen,
        Err(why) => return fail(&why),
    };
    match kernel::find() {
        Ok(kernel::Way::Native) => play(&chosen, &cli),
        Ok(kernel::Way::Guest) => fail(&kernel::run_in_guest()),
        Err(why) if cli.allow_missing => {
            println!("nothing is played: {why}");
            ExitCode::SUCCESS
        }
        Err(why) => fail(&why),
    }
}

fn play(chosen: &[&scenarios::Scenario], cli: &Cli) -> ExitCode {
    let draws = if cli.all { 10 } else { 1 };
    let seeds: Vec<u64> = (cli.seed..).take(draws).collect();
    let measured = if cli.all { suite::measure_goodput() } else { ExitCode::SUCCESS };
    let played = suite::play(chosen, &seeds);
    if measured == ExitCode::SUCCESS { played } else { measured }
}

fn fail(why: &str) -> ExitCode {
    eprintln!("tests/netem/run: {why}");
    ExitCode::FAILURE
}
