//! The table of scenario results.

use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use serde::{Deserialize, Serialize};

/// The result of checking the clients' histories, from best to worst.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum History {
    Linearizable,
    /// The check was skipped for some key, and found no violation in the others.
    Unchecked,
    Violated,
}

/// The result of one fault. Times are in seconds.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Row {
    /// The name of the fault.
    pub(crate) fault: String,
    /// A description of the required behavior.
    pub(crate) expected: String,
    /// The time from the injection until the cluster was healthy again.
    pub(crate) seconds: f64,
    /// The longest interval in which some key had no successful operation.
    pub(crate) silence: f64,
    /// The 99th percentile of latency.
    pub(crate) p99: f64,
    /// Operations that were answered.
    pub(crate) operations: usize,
    /// Whether no key's pause exceeded the expected one, and no operation of the whole scenario failed.
    pub(crate) is_served: bool,
    /// The result for the whole scenario.
    pub(crate) history: History,
    /// The violated requirements. Empty if the test passed.
    pub(crate) problems: Vec<String>,
}

impl Row {
    /// The result of a scenario that crashed or timed out.
    pub(crate) fn broken(scenario: &str, problem: String) -> Self {
        Self {
            fault: scenario.to_owned(),
            expected: "runs to completion".to_owned(),
            seconds: 0.0,
            silence: 0.0,
            p99: 0.0,
            operations: 0,
            is_served: false,
            history: History::Unchecked,
            problems: vec![problem],
        }
    }

    /// The answered operations per second.
    pub(crate) fn rate(&self) -> f64 {
        self.operations as f64 / self.seconds.max(1e-9)
    }
}

/// The `share` quantile (0 to 1) of `values`, or zero if there are none.
pub(crate) fn percentile(mut values: Vec<Duration>, share: f64) -> Duration {
    values.sort_unstable();
    let at = (values.len() as f64 * share) as usize;
    values.get(at.min(values.len().saturating_sub(1))).copied().unwrap_or_default()
}

/// Formats the results as a Markdown table.
pub(crate) fn table(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "fault",
        "expected",
        "lasted",
        "longest without success",
        "p99",
        "operations",
        "per second",
        "verdict",
    ]);
    for row in rows {
        let verdict = if row.problems.is_empty() { "holds" } else { "FAILS" };
        table.add_row([
            row.fault.clone(),
            row.expected.clone(),
            format!("{:.1} s", row.seconds),
            format!("{:.0} ms", row.silence * 1e3),
            format!("{:.0} ms", row.p99 * 1e3),
            row.operations.to_string(),
            format!("{:.0}", row.rate()),
            verdict.to_owned(),
        ]);
    }
    for column in 2..=6 {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_picks_a_sample_by_rank_and_is_zero_without_samples() {
        let values = |count| (1..=count).map(Duration::from_secs).collect::<Vec<_>>();
        assert_eq!(percentile(Vec::new(), 0.99), Duration::ZERO);
        assert_eq!(percentile(values(1), 0.99), Duration::from_secs(1));
        assert_eq!(percentile(values(200), 0.99), Duration::from_secs(199));
    }
}
