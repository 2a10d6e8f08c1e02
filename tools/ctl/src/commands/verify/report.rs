//! The result of `verify`, as text and as JSON.

use std::cmp::Reverse;
use std::time::{Duration, SystemTime};

use haystack_client::Error;
use haystack_linear::{Action, Answer, Operation, Violation};
use haystack_status::events::time;
use haystack_status::names_of;
use serde_json::{Map, Value, json};

use super::history::{History, KINDS, SLOW, Tally, Window};
use super::plan::Plan;
use crate::failure::Exit;
use crate::output::{self, Column, count};

/// Maximum outage windows, and maximum violations, in the text output. The JSON lists all.
const LISTED_MAX: usize = 10;
const QUANTILES: [(&str, f64); 3] = [("p50", 0.5), ("p99", 0.99), ("max", 1.0)];

pub(super) struct Report<'a> {
    plan: &'a Plan,
    started: SystemTime,
    duration: Duration,
    is_interrupted: bool,
    answered: u64,
    /// Totals per kind of operation, with sorted latencies.
    tallies: [Tally; KINDS.len()],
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
        let answered = history.answered();
        let mut tallies = std::mem::take(&mut history.tallies);
        tallies.iter_mut().for_each(|tally| tally.latencies_us.sort_unstable());
        Self {
            plan,
            started,
            duration,
            is_interrupted,
            answered,
            tallies,
            first_error: history.first_error.take(),
            windows: history.windows(),
            untested: (0..plan.keys.len()).filter(|key| !history.is_tested(*key)).collect(),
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
            count(self.plan.keys.len() as u64, "partition"),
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
        names_of(keys.into_iter().map(|key| self.plan.keys[*key].partition)).unwrap_or_default()
    }

    fn latency_table(&self) -> String {
        let mut columns = vec![Column::left("operation")];
        columns.extend(["answered", "failed", "unknown"].map(Column::right));
        columns.extend(QUANTILES.map(|(name, _)| Column::right(name)));
        let millis =
            |us: Option<u32>| us.map_or("-".to_owned(), |us| format!("{:.2} ms", f64::from(us) / 1e3));
        let rows = KINDS.iter().zip(&self.tallies).map(|(kind, tally)| {
            let mut cells = vec![(*kind).to_owned()];
            cells.extend(
                [tally.latencies_us.len() as u64, tally.failed, tally.unknown].map(|n| n.to_string()),
            );
            cells.extend(QUANTILES.map(|(_, share)| millis(quantile(tally, share))));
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
                && self.untested.iter().any(|key| window.keys.contains(key));
            let length = if is_open { format!("over {length}") } else { length };
            vec![time(self.started + window.begun, 0), at, length, self.names(&window.keys)]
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

    pub(super) fn json(&self) -> Value {
        let partition = |key: &usize| self.plan.keys[*key].partition.0;
        let tally = |(kind, tally): (&&str, &Tally)| {
            let mut fields = json!({
                // JSON of Tally.
                // (integer) The number that were answered.
                "answered": tally.latencies_us.len(),
                // (integer) The number that failed without effect.
                "failed": tally.failed,
                // (integer) The number whose outcome is unknown.
                "unknown": tally.unknown,
            });
            // JSON of Tally.
            // (p50_us: integer or null) The median latency.
            // (p99_us: integer or null) The 99th percentile of the latency.
            // (max_us: integer or null) The highest latency.
            for (name, share) in QUANTILES {
                fields[format!("{name}_us")] = quantile(tally, share).into();
            }
            // JSON of Tallies.
            // (NAME: Tally) The operations of one kind: `get`, `put` or `cas`.
            ((*kind).to_owned(), fields)
        };
        let window = |window: &Window| {
            json!({
                // JSON of Window.
                // (string) When it began, in UTC.
                "start": time(self.started + window.begun, 0),
                // (integer) When it began, since the start of the run.
                "at_ms": window.begun.as_millis() as u64,
                // (integer) How long it lasted.
                "duration_ms": (window.ended - window.begun).as_millis() as u64,
                // (array of integer) The affected partitions.
                "partitions": window.keys.iter().map(partition).collect::<Vec<_>>(),
            })
        };
        let violation = |(key, violation): &(usize, Box<Violation>)| {
            json!({
                // JSON of Violation.
                // (integer) The partition.
                "partition": partition(key),
                // (string) The key.
                "key": String::from_utf8_lossy(&self.plan.keys[*key].name),
                // (integer) When the offending operation began, as in the file of `--history`.
                "begin_ns": violation.operation.begun.as_nanos() as u64,
                // (string) The explanation.
                "message": explain(violation),
            })
        };
        json!({
            // JSON of `verify`.
            // (string) `passed`, `violation` or `inconclusive`.
            "result": match self.exit() {
                Exit::No => "violation",
                Exit::Unreachable => "inconclusive",
                _ => "passed",
            },
            // (boolean) Whether no violation was found.
            "linearizable": self.violations.is_empty(),
            // (array of Violation) The first violation of each key.
            "violations": self.violations.iter().map(violation).collect::<Vec<_>>(),
            // (array of integer) The partitions that acknowledged no write or no final read.
            "untested": self.untested.iter().map(partition).collect::<Vec<_>>(),
            // (integer) The number of tested partitions.
            "partitions": self.plan.keys.len(),
            // (integer) The length of the run.
            "duration_ms": self.duration.as_millis() as u64,
            // (boolean) Whether a signal ended the run.
            "interrupted": self.is_interrupted,
            // (Tallies) The counts and latencies of the operations.
            "operations": KINDS.iter().zip(&self.tallies).map(tally).collect::<Map<_, _>>(),
            // (array of Window) The periods in which partitions did not answer.
            "unavailable": self.windows.iter().map(window).collect::<Vec<_>>(),
            // (string or null) The first error of an operation.
            "first_error": self.first_error.as_ref().map(Error::to_string),
            // (string) The prefix of the test's keys.
            "prefix": self.plan.prefix,
            // (integer) How many of those keys may remain.
            "keys_left": self.left,
        })
    }
}

fn quantile(tally: &Tally, share: f64) -> Option<u32> {
    let last = tally.latencies_us.len().checked_sub(1)?;
    Some(tally.latencies_us[(last as f64 * share).round() as usize])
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
