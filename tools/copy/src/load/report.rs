//! The final report of a load.

use std::time::Duration;

use haystack_client::{Error, Ticket};
use serde_json::{Value, json};

use crate::failure::{Exit, Failure};
use crate::output::{count, shell_word, will_expire};

/// The maximum number of bad lines that are listed. The rest are only counted.
pub(crate) const BAD_LINES_LISTED: usize = 100;

/// The counts and failures of a load.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// Lines written.
    pub(crate) lines: u64,
    /// Written lines that continue a collection, and so add no key.
    pub(crate) continuations: u64,
    /// Written lines that have a time to live.
    pub(crate) expiring: u64,
    /// Bytes of keys and values written.
    pub(crate) bytes: u64,
    /// Bytes of input processed.
    pub(crate) input_bytes: u64,
    pub(crate) blank: u64,
    /// The first lines that cannot be loaded, with the reasons.
    pub(crate) bad: Vec<(u64, String)>,
    /// Lines that could not be parsed.
    pub(crate) malformed: u64,
    /// Lines that the cluster refused.
    pub(crate) refused: u64,
    /// The number of retries, both those within the client library and writes that the load submitted again.
    pub(crate) retries: u64,
    /// The number of follow-up operations, such as `Resolve`, sent for writes of unknown outcome.
    pub(crate) settled: u64,
    /// Lines that were submitted but definitely not written.
    pub(crate) missing: u64,
    /// Lines whose outcome is unknown.
    pub(crate) unknown: Vec<UnknownLine>,
    /// The first line that is not known to be written. All earlier valid lines are written.
    pub(crate) first_missing: Option<u64>,
    /// Why the load stopped early.
    pub(crate) stop: Option<Stop>,
    /// Whether the load stopped because the cluster did not take a collection.
    pub(crate) stopped_at_collection: bool,
    /// Whether a signal ended the load.
    pub(crate) is_interrupted: bool,
    /// Why the input could not be read to its end.
    pub(crate) unreadable: Option<String>,
    /// The flags for resuming with `tail`, if the input is a plain file of lines.
    pub(crate) resume_flags: Option<String>,
    /// The longest time in which writes were pending and none succeeded.
    pub(crate) longest_silence: Duration,
    pub(crate) elapsed: Duration,
}

/// A line whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnknownLine {
    pub(crate) number: u64,
    /// Identifies the write, if it had a sequence number.
    pub(crate) ticket: Option<Ticket>,
}

/// The error that stopped a load early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stop {
    /// The number of the line that failed.
    pub(crate) number: u64,
    pub(crate) error: Error,
}

impl Report {
    /// Notes a line that cannot be loaded.
    pub(crate) fn note_bad(&mut self, number: u64, problem: &str, by_cluster: bool) {
        let count = if by_cluster { &mut self.refused } else { &mut self.malformed };
        *count += 1;
        if self.bad.len() < BAD_LINES_LISTED {
            self.bad.push((number, problem.to_owned()));
        }
    }

    /// The exit status of the most severe problem.
    pub(crate) fn exit(&self, stop: Option<&Failure>) -> Exit {
        if !self.unknown.is_empty() {
            return Exit::Unknown;
        }
        match stop {
            Some(stop) => stop.exit,
            None if self.is_interrupted => Exit::No,
            None if self.refused > 0 => Exit::Refused,
            None if self.malformed > 0 || self.unreadable.is_some() => Exit::Usage,
            None => Exit::Done,
        }
    }

    /// The final summary: what was loaded, what was not, and how to continue.
    pub(crate) fn text(&self, stop: Option<&Failure>, file: &str) -> String {
        let seconds = self.elapsed.as_secs_f64();
        let rate = self.lines as f64 / seconds.max(0.001);
        let mut text = format!(
            "loaded {} ({} bytes of keys and values) in {seconds:.2} s, {rate:.0} lines/s; {}, {} queried; longest \
             time without a success: {} ms",
            count(self.lines, "line"),
            self.bytes,
            if self.retries == 1 { "1 retry".to_owned() } else { format!("{} retries", self.retries) },
            count(self.settled, "unknown outcome"),
            self.longest_silence.as_millis(),
        );
        if self.expiring > 0 {
            text.push_str(&format!("\n{}", will_expire(self.expiring)));
        }
        if self.blank > 0 {
            text.push_str(&format!("\n{} skipped", count(self.blank, "blank line")));
        }
        if self.malformed + self.refused > 0 {
            text.push_str(&format!("\n{} NOT loaded", count(self.malformed + self.refused, "bad line")));
        }
        if let Some(problem) = &self.unreadable {
            text.push_str(&format!("\ncannot read all of {file}: {problem}"));
        }
        if let (Some(stop), Some(at)) = (stop, &self.stop) {
            text.push_str(&format!("\nSTOPPED at line {}: {}", at.number, stop.message));
        }
        if self.is_interrupted {
            text.push_str("\nINTERRUPTED by a signal");
        }
        if (stop.is_some() || self.is_interrupted) && self.malformed + self.refused > 0 {
            text.push_str(
                "\nThe exit status reflects only the stop. Resuming does not load the bad lines: correct them",
            );
        }
        if let Some(UnknownLine { number, ticket }) = self.unknown.iter().min_by_key(|line| line.number) {
            let write = ticket.as_ref().map_or_else(String::new, |ticket| {
                format!(" (session {}.{}, number {})", ticket.session.group, ticket.session.index, ticket.seq)
            });
            let lines = count(self.unknown.len() as u64, "line");
            text.push_str(&format!("\n{lines} may have been written, starting with line {number}{write}"));
        }
        if matches!(&self.stop, Some(Stop { error: Error::HistoryForked { .. }, .. })) {
            text.push_str("\nloaded data may have been lost in a recovery or a new bootstrap: load the whole file again");
        } else if let Some(first) = self.first_missing {
            let before = match first {
                1 if self.lines == 0 && self.unknown.is_empty() => "no line is loaded".to_owned(),
                1 => "some lines may be loaded".to_owned(),
                _ => format!("all valid lines before {first} are loaded, and possibly some later ones"),
            };
            let resume = self.resume_flags.as_ref().map_or_else(
                || "load the same input again".to_owned(),
                |flags| format!("tail -n +{first} {} | haystackctl load - {flags}", shell_word(file)),
            );
            text.push_str(&format!("\n{before}. To resume: {resume}"));
        }
        text
    }

    /// The report as JSON (docs/reference/json.md).
    pub(crate) fn to_json(&self, stop: Option<&Failure>, exit: Exit) -> Value {
        let stopped = stop.zip(self.stop.as_ref()).map(|(stop, at)| {
            json!({
                // JSON of LoadStop.
                // (integer or null) The line at which the command stopped.
                "line": at.number,
                // (string) The kind of failure, named as in `result`.
                "kind": stop.exit.word(),
                // (string) The cause.
                "message": stop.message,
            })
        });
        let interrupted = self.is_interrupted.then(
            || json!({ "line": self.first_missing, "kind": Exit::No.word(), "message": "interrupted" }),
        );
        json!({
            // JSON of `load`.
            // (string) `done`, `no`, `usage`, `refused`, `unknown` or `unreachable`, matching the exit status.
            "result": exit.word(),
            // (integer) The number of records written.
            "lines": self.lines,
            // (integer) The number of those that have a time to live.
            "expiring": self.expiring,
            // (integer) The size of their keys and values.
            "bytes": self.bytes,
            // (number) The time that the command took.
            "seconds": self.elapsed.as_secs_f64(),
            // (integer) The number of repeated attempts.
            "retries": self.retries,
            // (integer) The number of requests that resolved an unknown outcome.
            "settled": self.settled,
            // (integer) The longest wait without an acknowledgement.
            "longest_silence_ms": self.longest_silence.as_millis() as u64,
            // (integer) The number of skipped blank lines.
            "blank_lines": self.blank,
            // (integer) The number of invalid lines.
            "bad_lines": self.malformed + self.refused,
            // (array of BadLine) The first 100 invalid lines.
            "problems": self.bad.iter().map(|(line, problem)| json!({
                // JSON of BadLine.
                // (integer) The number of the line.
                "line": line,
                // (string) What is wrong with it.
                "message": problem,
            }))
                .collect::<Vec<_>>(),
            // (integer) The number of lines that were in flight, and definitely not written.
            "missing_lines": self.missing,
            // (array of UnknownLine) The lines that may have been written.
            "unknown_lines": self.unknown.iter().map(unknown_json).collect::<Vec<_>>(),
            // (integer or null) The line at which to resume. All earlier valid lines are loaded.
            "first_missing": self.first_missing,
            // (LoadStop or null) The reason for an early stop.
            "stopped": stopped.or(interrupted),
            // (string or null) The error that ended the input.
            "unreadable": self.unreadable,
        })
    }
}

fn unknown_json(unknown: &UnknownLine) -> Value {
    let session = |ticket: &Ticket| format!("{}.{}", ticket.session.group, ticket.session.index);
    json!({
        // JSON of UnknownLine.
        // (integer) The number of the line.
        "line": unknown.number,
        // (string or null) The session of its write.
        "session": unknown.ticket.as_ref().map(session),
        // (integer or null) The number of its write in that session.
        "number": unknown.ticket.as_ref().map(|ticket| ticket.seq),
    })
}
