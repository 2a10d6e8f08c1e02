//! The result of `verify`, as text and as JSON.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use haystack_client::Error;
use haystack_linear::{Action, Answer, Operation, Violation};
use haystack_status::events::time;
use haystack_status::names_of;
use schemars::JsonSchema;
use serde::Serialize;

use super::history::{History, KINDS, SLOW, Tally, Window};
use super::plan::Plan;
use crate::failure::Exit;
use crate::output::{self, Column, count};

/// Maximum outage windows, and maximum violations, in the text output. The JSON lists all.
const LISTED_MAX: usize = 10;

/// The operations of one kind: `get`, `put` or `cas`.
#[derive(Clone, Copy, Serialize, JsonSchema)]
struct Totals {
    /// The number that were answered.
    answered: u64,
    /// The number that failed without effect.
    failed: u64,
    /// The number whose outcome is unknown.
    unknown: u64,
    /// The median latency.
    p50_us: Option<u32>,
    /// The 99th percentile of the latency.
    p99_us: Option<u32>,
    /// The highest latency.
    max_us: Option<u32>,
}

fn totals(Tally { mut latencies_us, failed, unknown }: Tally) -> Totals {
    latencies_us.sort_unstable();
    let last = latencies_us.len().checked_sub(1);
    let quantile = |share: f64| Some(latencies_us[(last? as f64 * share).round() as usize]);
    let [p50_us, p99_us, max_us] = [0.5, 0.99, 1.0].map(quantile);
    Totals { answered: latencies_us.len() as u64, failed, unknown, p50_us, p99_us, max_us }
}

#[derive(Serialize, JsonSchema)]
struct WindowJson {
    /// When it began, in UTC.
    start: String,
    /// When it began, since the start of the run.
    at_ms: u64,
    /// How long it lasted.
    duration_ms: u64,
    /// The affected partitions.
    partitions: Vec<u32>,
}

#[derive(Serialize, JsonSchema)]
struct ViolationJson {
    /// The partition.
    partition: u32,
    /// The key.
    key: String,
    /// When the offending operation began, as in the file of `--history`.
    begin_ns: u64,
    /// The explanation.
    message: String,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct VerifyJson {
    /// `passed`, `violation` or `inconclusive`.
    result: &'static str,
    /// Whether no violation was found.
    linearizable: bool,
    /// The first violation of each key.
    violations: Vec<ViolationJson>,
    /// The partitions that acknowledged no write or no final read.
    untested: Vec<u32>,
    /// The number of tested partitions.
    partitions: usize,
    /// The length of the run.
    duration_ms: u64,
    /// Whether a signal ended the run.
    interrupted: bool,
    /// The counts and latencies of the operations.
    operations: BTreeMap<&'static str, Totals>,
    /// The periods in which partitions did not answer.
    unavailable: Vec<WindowJson>,
    /// The first error of an operation.
    first_error: Option<String>,
    /// The prefix of the test's keys.
    prefix: String,
    /// How many of those keys may remain.
    keys_left: usize,
}

pub(super) struct Report<'a> {
    plan: &'a Plan,
    started: SystemTime,
    duration: Duration,
    is_interrupted: bool,
    answered: u64,
    totals: [Totals; KINDS.len()],
    first_error: Option<Error>,
    windows: Vec<Window>,
    violations: Vec<(usize, Box<Violation>)>,
    /// The keys that had no acknowledged write, or whose final read failed.
    untested: Vec<usize>,
    /// How many keys may remain in the cluster.
    left: usize,
}

impl<'a> Report<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        mut history: History,
        started: SystemTime,
        duration: Duration,
        left: usize,
        is_interrupted: bool,
    ) -> Self {
        Self {
            plan,
            started,
            duration,
            is_interrupted,
            answered: history.answered(),
            totals: std::mem::take(&mut history.tallies).map(totals),
            first_error: history.first_error.take(),
            windows: history.windows(plan.period()),
            untested: (0..plan.key_count()).filter(|key| !history.is_tested(*key)).collect(),
            violations: history.into_violations(),
            left,
        }
    }

    pub(super) fn exit(&self) -> Exit {
        if !self.violations.is_empty() {
            Exit::No
        } else if !self.untested.is_empty() {
            Exit::Unreachable
        } else if self.left > 0 {
            Exit::Unknown
        } else {
            Exit::Done
        }
    }

    pub(super) fn text(&self) -> String {
        let mut lines = vec![self.latency_table(), String::new(), self.window_table()];
        lines.extend(self.first_error.iter().map(|error| format!("first error: {error}")));
        for (key, violation) in self.violations.iter().take(LISTED_MAX) {
            lines.push(format!("violation in {}: {}", self.names([key]), explain(violation)));
        }
        lines.extend([self.cleanup(), self.verdict()]);
        lines.join("\n")
    }

    pub(super) fn cleanup(&self) -> String {
        if self.left == 0 {
            return "the test keys are removed".to_owned();
        }
        format!(
            "{} could not be removed. When the cluster is available, run: haystackctl delete --prefix='{}'",
            count(self.left as u64, "test key"),
            self.plan.prefix.replace('\'', r"'\''")
        )
    }

    fn verdict(&self) -> String {
        let run = format!(
            "{} on {} in {:.1} s{}",
            count(self.answered, "operation"),
            count(self.plan.key_count() as u64, "partition"),
            self.duration.as_secs_f64(),
            if self.is_interrupted { " (interrupted)" } else { "" }
        );
        if !self.violations.is_empty() {
            format!("NOT linearizable: {}; {run}", self.names(self.violations.iter().map(|(key, _)| key)))
        } else if !self.untested.is_empty() {
            format!(
                "inconclusive: {} acknowledged no write or no final read; no violation in {run}",
                self.names(&self.untested)
            )
        } else {
            format!("linearizable: {run}")
        }
    }

    fn names<'k>(&self, keys: impl IntoIterator<Item = &'k usize>) -> String {
        names_of(keys.into_iter().map(|key| self.plan.key(*key).partition)).unwrap_or_default()
    }

    fn latency_table(&self) -> String {
        let mut columns = vec![Column::left("operation")];
        columns.extend(["answered", "failed", "unknown", "p50", "p99", "max"].map(Column::right));
        let millis =
            |us: Option<u32>| us.map_or("-".to_owned(), |us| format!("{:.2} ms", f64::from(us) / 1e3));
        let rows = KINDS.into_iter().zip(self.totals).map(|(kind, totals)| {
            let mut cells = vec![kind.to_owned()];
            cells.extend([totals.answered, totals.failed, totals.unknown].map(|n| n.to_string()));
            cells.extend([totals.p50_us, totals.p99_us, totals.max_us].map(millis));
            cells
        });
        output::table(&columns, rows)
    }

    fn window_table(&self) -> String {
        if self.windows.is_empty() {
            return format!("always available: no write failed or took over {SLOW:?}");
        }
        let mut longest: Vec<&Window> = self.windows.iter().collect();
        longest.sort_by_key(|window| Reverse(window.ended - window.begun));
        longest.truncate(LISTED_MAX);
        longest.sort_by_key(|window| window.begun);
        let seconds = |time: Duration| format!("{:.2} s", time.as_secs_f64());
        let rows = longest.iter().map(|window| {
            let at = seconds(window.begun);
            let length = seconds(window.ended - window.begun);
            let is_open = self.windows.last() == Some(window)
                && self.untested.iter().any(|key| window.partitions.contains(&self.plan.key(*key).partition));
            let length = if is_open { format!("over {length}") } else { length };
            let affected = names_of(window.partitions.iter().copied()).unwrap_or_default();
            vec![time(self.started + window.begun, 0), at, length, affected]
        });
        let columns =
            [Column::left("start"), Column::right("at"), Column::right("for"), Column::left("affected")];
        format!(
            "{}, in which operations failed or took over {SLOW:?}{}:\n{}\n",
            count(self.windows.len() as u64, "unavailable window"),
            if self.windows.len() > LISTED_MAX { "; the longest" } else { "" },
            output::table(&columns, rows)
        )
    }

    pub(super) fn json(&self) -> VerifyJson {
        let partition = |key: &usize| self.plan.key(*key).partition.0;
        let window = |window: &Window| WindowJson {
            start: time(self.started + window.begun, 0),
            at_ms: window.begun.as_millis() as u64,
            duration_ms: (window.ended - window.begun).as_millis() as u64,
            partitions: window.partitions.iter().map(|partition| partition.0).collect(),
        };
        let violation = |(key, violation): &(usize, Box<Violation>)| ViolationJson {
            partition: partition(key),
            key: String::from_utf8_lossy(&self.plan.key(*key).name).into_owned(),
            begin_ns: violation.operation.begun.as_nanos() as u64,
            message: explain(violation),
        };
        VerifyJson {
            result: match self.exit() {
                Exit::No => "violation",
                Exit::Unreachable => "inconclusive",
                _ => "passed",
            },
            linearizable: self.violations.is_empty(),
            violations: self.violations.iter().map(violation).collect(),
            untested: self.untested.iter().map(partition).collect(),
            partitions: self.plan.key_count(),
            duration_ms: self.duration.as_millis() as u64,
            interrupted: self.is_interrupted,
            operations: KINDS.into_iter().zip(self.totals).collect(),
            unavailable: self.windows.iter().map(window).collect(),
            first_error: self.first_error.as_ref().map(Error::to_string),
            prefix: self.plan.prefix.clone(),
            keys_left: self.left,
        }
    }
}

fn explain(Violation { operation, possible, concurrent }: &Violation) -> String {
    let value = |value: Option<u64>| value.map_or_else(|| "nothing".to_owned(), |value| value.to_string());
    let Operation { begun, action, ended } = *operation;
    let asked = match action {
        Action::Cas { expect, new } => format!("a CAS from {} to {new}", value(expect)),
        Action::Get => "a read".to_owned(),
        Action::Put(_) | Action::Delete => "a write".to_owned(),
    };
    let answered = match ended {
        Some((_, Answer::Found(found) | Answer::Kept(found))) => format!("found {}", value(found)),
        _ => "succeeded".to_owned(),
    };
    format!(
        "{asked} at {:.6} s {answered}, but the key held {}, and none of {} explains that",
        begun.as_secs_f64(),
        possible.iter().copied().map(value).collect::<Vec<_>>().join(" or "),
        count(concurrent.len() as u64, "concurrent operation")
    )
}
