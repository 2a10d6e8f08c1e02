//! Tests real daemons on a faulty network. Hosts are network namespaces, `tc netem` shapes their traffic, and clients
//! record their histories. Start it with `tests/netem/run`.
//!
//! # Contract
//!
//! Each fault of a scenario gives one row of the report, and a problem in any row fails the run.
//!
//! # Invariants
//!
//! Each scenario runs in namespaces of its own, which end with it.
//!
//! # Where to start
//!
//! `scenarios.rs`, then `stage.rs`.
//!
//! # Scenarios
//!
//! Each daemon runs with encryption. `tc netem` shapes both directions of every host, including the clients', so "20 %
//! loss" drops 36 % end to end. Every scenario requires linearizable histories, no client errors, a bounded outage per key,
//! and unaided recovery. `--list` describes the scenarios, and the logs of failed runs are in `target/netem/`. If the
//! kernel lacks `sch_netem` or namespaces, the script runs in User Mode Linux.
//!
//! The `sick-*` scenarios make one host slow or lossy. Within 15 s, its roles must have moved, and native and Sentinel
//! clients must have 0.8 of their former rate. Each takes half a minute, so all but `sick-loss` run only by name or with
//! `--all`.
//!
//! In place of scenarios, the command line may hold any netem expression: see `expression.rs`.
//!
//! `cargo test --workspace --bin haystack-netem -- --ignored` tests such command lines. It also uses the same hosts
//! without netem, to test dead neighbors, firewalls, several addresses and a kernel without IPv6. It needs user and
//! network namespaces.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod expression;
mod kernel;
mod network;
mod report;
mod scenarios;
mod sentinel;
mod stage;
mod suite;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use structopt::StructOpt;
use structopt::clap::AppSettings;

/// Inject network faults between real daemons, and check the clients' histories
#[derive(Debug, StructOpt)]
#[structopt(name = "tests/netem/run", setting = AppSettings::AllowNegativeNumbers)]
struct Cli {
    /// Scenarios to run, or a netem expression for every host's outgoing packets, such as `delay 20ms 5ms loss 10%`
    /// [default: all scenarios, but of `sick-*` only the first]
    #[structopt(name = "SCENARIO | EXPRESSION")]
    words: Vec<String>,
    /// List the scenarios and exit
    #[structopt(long)]
    list: bool,
    /// Seed for the random combinations of faults
    #[structopt(long, default_value = "1")]
    seed: u64,
    /// Run every scenario, and use ten seeds
    #[structopt(long)]
    all: bool,
    /// Succeed without running anything if no kernel with netem is available
    #[structopt(long)]
    allow_missing: bool,
    /// Run the scenarios in the current namespaces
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
        cli.words.iter().for_each(|what| suite::run_here(what, cli.seed));
        return ExitCode::SUCCESS;
    }
    let draws = if cli.all { 10 } else { 1 };
    let seeds: Vec<u64> = (cli.seed..).take(draws).collect();
    match kernel::find() {
        // `loss` and `delay` are both scenarios and words of netem, but no expression consists of scenarios alone.
        Ok(kernel::Kernel::Native) => match scenarios::choose(&cli.words, cli.all) {
            Some(chosen) => suite::run(&chosen, &seeds),
            None => match expression::parse(&cli.words) {
                Ok(expression) => suite::run_expression(&expression),
                Err(why) => fail(&why),
            },
        },
        Ok(kernel::Kernel::Guest) => fail(&kernel::run_in_guest()),
        Err(why) if cli.allow_missing => {
            println!("skipped: {why}");
            ExitCode::SUCCESS
        }
        Err(why) => fail(&why),
    }
}

fn fail(why: &str) -> ExitCode {
    eprintln!("tests/netem/run: {why}");
    ExitCode::FAILURE
}
