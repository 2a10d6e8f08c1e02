//! Runs a cluster under a netem expression from the command line, and gives a verdict.
//!
//! Unlike the scenarios, this shapes only what each host sends, so `loss 10%` loses 10 % from end to end, and
//! `delay 20ms` adds 40 ms to a round trip. The clients run unoptimized, so compare the throughput with that of the same
//! run without netem, and not with a benchmark's.

use crate::kernel::try_netem;
use crate::report::{History, Row};
use crate::stage::{Expected, Stage};

const EXAMPLE: &str = "tests/netem/run delay 20ms 5ms loss 10%";
const HOSTS: usize = 3;
/// Two per key: they race with each other, and the linearizability check stays fast at any throughput.
const CLIENTS: u64 = 8;
/// A longer pause exceeds the client library's default timeout, so the cluster does not count as serving.
const SERVED: Expected = Expected::silence(5);
/// Unmeasured seconds in which the clients open their sessions and find the leaders.
const WARM_UP: f64 = 1.0;
/// Seconds without netem, which give the throughput to compare with.
const BASELINE: f64 = 2.0;
/// Seconds under the expression. They must exceed the pause of [`SERVED`], or even a dead network would pass.
const IMPAIRED: f64 = 10.0;

/// Joins the words of a command line to an expression that this kernel accepts.
///
/// # Errors
/// The message of `tc`, and an example.
pub(crate) fn parse(words: &[String]) -> Result<String, String> {
    // A line break within a word would end the command in a batch of `tc`.
    let expression = Vec::from_iter(words.iter().flat_map(|word| word.split_whitespace())).join(" ");
    match try_netem(&expression) {
        Ok(()) => Ok(expression),
        Err(message) => Err(format!(
            "`{expression}` is neither a list of scenarios nor a netem expression. tc says:\n{}\n\
             --list shows the scenarios, and `man tc-netem` describes the expressions. For example:\n  {EXAMPLE}",
            message.trim_end()
        )),
    }
}

/// Describes the run of an expression.
pub(crate) fn about(expression: &str) -> String {
    format!(
        "{HOSTS} daemons in memory mode and {CLIENTS} clients, for {IMPAIRED} s with `netem {expression}` on each \
         host's outgoing packets"
    )
}

/// Returns one row without netem, and one under the expression. The cluster must then recover by itself.
pub(crate) fn run(expression: &str) -> Vec<Row> {
    let mut stage = Stage::with_closed_loop(HOSTS, CLIENTS);
    stage.hold(WARM_UP);
    stage.measure("none", SERVED, |stage| stage.hold(BASELINE));
    // The row leaves out shaping and healing, in which the clients run at full speed and would inflate the throughput.
    stage.network.shape_all_sent(expression);
    stage.measure(expression, SERVED, |stage| stage.hold(IMPAIRED));
    stage.recover();
    stage.end()
}

/// Sums up the rows of [`run`] in one line.
pub(crate) fn verdict(rows: &[Row]) -> String {
    let [baseline, impaired] = rows else {
        return "no verdict: the run did not complete".to_owned();
    };
    let history = match impaired.history {
        History::Linearizable => "linearizable",
        History::Unchecked => "too many unknown outcomes to check linearizability",
        History::Violated => "NOT linearizable",
    };
    let service = if impaired.is_served { "served" } else { "NOT served" };
    format!(
        "verdict: {history}, {service}; {:.0} operations per second ({:.0} without netem); longest pause {:.0} ms",
        impaired.rate(),
        baseline.rate(),
        impaired.silence * 1e3
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_reports_linearizability_and_service_separately() {
        let row = |operations, history, is_served| Row {
            seconds: 10.0,
            silence: 0.25,
            operations,
            history,
            is_served,
            ..Row::broken("any", String::new())
        };
        let of = |history, is_served| verdict(&[row(9_000, history, true), row(700, history, is_served)]);
        assert_eq!(
            of(History::Linearizable, true),
            "verdict: linearizable, served; 70 operations per second (900 without netem); longest pause 250 ms"
        );
        assert!(of(History::Violated, true).starts_with("verdict: NOT linearizable, served;"));
        assert!(of(History::Unchecked, false).contains("to check linearizability, NOT served;"));
    }

    #[test]
    fn a_run_that_crashes_has_no_verdict() {
        assert!(verdict(&[Row::broken("expression", String::new())]).starts_with("no verdict"));
    }
}
