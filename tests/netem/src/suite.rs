//! Runs the scenarios in sequence, each in its own process and namespaces, so that a failure leaves nothing behind.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use haystack_launcher::netns;

use crate::expression;
use crate::kernel::{namespaces, output};
use crate::report::{Row, table};
use crate::scenarios::{Scenario, named};

/// The timeout of a scenario in seconds, long enough for a busy host.
const LIMIT: &str = "300";

/// Runs each scenario with these seeds, and prints the results.
pub(crate) fn run(scenarios: &[&Scenario], seeds: &[u64]) -> ExitCode {
    let mut rows = Vec::new();
    for scenario in scenarios {
        println!("{}: {}", scenario.name, scenario.about);
        // A scenario that ignores the seed runs only once.
        let seeds = if scenario.draws { seeds } else { &seeds[..1] };
        for seed in seeds {
            rows.extend(run_isolated(scenario.name, &[scenario.name, "--seed", &seed.to_string()]));
        }
    }
    let failed = rows.iter().filter(|row| !row.problems.is_empty()).count();
    conclude(&rows, &format!("{} passed, {failed} failed", rows.len() - failed))
}

/// Runs a cluster under a netem expression that `tc` accepts, and prints the results.
pub(crate) fn run_expression(netem: &str) -> ExitCode {
    println!("{}", expression::about(netem));
    let rows = run_isolated("expression", &[netem]);
    conclude(&rows, &expression::verdict(&rows))
}

/// Prints the table, the problems and a last line. Any problem fails the run.
fn conclude(rows: &[Row], summary: &str) -> ExitCode {
    println!("\n{}\n", table(rows));
    for row in rows {
        row.problems.iter().for_each(|problem| println!("{}: {problem}", row.fault));
    }
    println!("{summary}");
    if rows.iter().all(|row| row.problems.is_empty()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs this program with `args` in new namespaces, and collects its results. `name` is that of its directories.
fn run_isolated(name: &str, args: &[&str]) -> Vec<Row> {
    let files = std::env::temp_dir().join(format!("haystack-netem-{name}"));
    fs::create_dir_all(&files).unwrap();
    let mut command = namespaces();
    command.args(["timeout", "--signal", "KILL", LIMIT]).arg(std::env::current_exe().unwrap());
    command.arg("--here").args(args).stdin(Stdio::null());
    let mut process = command.env("TMPDIR", &files).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut rows: Vec<Row> = lines.map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
    let status = process.wait().unwrap();
    if !status.success() || rows.is_empty() {
        rows.push(Row::broken(name, format!("the scenario ended by {status}")));
    }
    if rows.iter().any(|row| !row.problems.is_empty()) {
        keep(&files, &output().join(name));
    }
    fs::remove_dir_all(&files).unwrap();
    rows
}

/// Saves the logs and state directories of a failed scenario.
fn keep(files: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let copied = Command::new("cp").arg("-r").args([files, to]).status();
    if copied.is_ok_and(|status| status.success()) {
        println!("  the logs of the daemons are in {}", to.display());
    }
}

/// Runs a scenario or a netem expression in the current namespaces, and prints one JSON line per fault.
pub(crate) fn run_here(what: &str, seed: u64) {
    netns::make_names_private().unwrap();
    let rows = named(what).map_or_else(|| expression::run(what), |scenario| (scenario.run)(seed));
    for row in rows {
        println!("{}", serde_json::to_string(&row).unwrap());
    }
}
