//! The final report of a load.

use std::time::Duration;

use haystack_client::{Error, Ticket};
use schemars::JsonSchema;
use serde::Serialize;

use crate::failure::{Exit, Failure, session_of};
use crate::output::{count, shell_word, will_expire};

/// The maximum number of bad lines that are listed. The rest are only counted.
pub(crate) const BAD_LINES_LISTED: usize = 100;

/// The counts and failures of a load.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub(crate) struct Report {
    /// The number of records written.
    pub(crate) lines: u64,
    /// The written keys that clients see.
    #[serde(skip)]
    pub(crate) keys: u64,
    /// The number of those that have a time to live.
    pub(crate) expiring: u64,
    /// The size of their keys and values.
    pub(crate) bytes: u64,
    /// Bytes of input processed.
    #[serde(skip)]
    pub(crate) input_bytes: u64,
    /// The number of skipped blank lines.
    #[serde(rename = "blank_lines")]
    pub(crate) blank: u64,
    /// The first 100 invalid lines.
    #[serde(rename = "problems")]
    pub(crate) bad: Vec<BadLine>,
    /// Lines that could not be parsed.
    #[serde(skip)]
    pub(crate) malformed: u64,
    /// Lines that the cluster refused.
    #[serde(skip)]
    pub(crate) refused: u64,
    /// The number of repeated attempts.
    pub(crate) retries: u64,
    /// The number of requests that resolved an unknown outcome.
    pub(crate) settled: u64,
    /// The number of lines that were in flight, and definitely not written.
    #[serde(rename = "missing_lines")]
    pub(crate) missing: u64,
    /// The lines that may have been written.
    #[serde(rename = "unknown_lines")]
    pub(crate) unknown: Vec<UnknownLine>,
    /// The line at which to resume. All earlier valid lines are loaded.
    pub(crate) first_missing: Option<u64>,
    /// Why the load stopped early.
    #[serde(skip)]
    pub(crate) stop: Option<Stop>,
    /// Whether a signal ended the load.
    #[serde(skip)]
    pub(crate) is_interrupted: bool,
    /// The error that ended the input.
    pub(crate) unreadable: Option<String>,
    /// The flags for resuming with `tail`, if the input is a plain file of lines.
    #[serde(skip)]
    pub(crate) resume_flags: Option<String>,
    /// The longest time in which writes were pending and none succeeded.
    #[serde(skip)]
    pub(crate) longest_silence: Duration,
    #[serde(skip)]
    pub(crate) elapsed: Duration,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct BadLine {
    /// The number of the line.
    line: u64,
    /// What is wrong with it.
    pub(crate) message: String,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct UnknownLine {
    /// The number of the line.
    pub(crate) line: u64,
    /// The session of its write.
    session: Option<String>,
    /// The number of its write in that session.
    pub(crate) number: Option<u64>,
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
            self.bad.push(BadLine { line: number, message: problem.to_owned() });
        }
    }

    /// Notes a line whose outcome is unknown.
    pub(crate) fn note_unknown(&mut self, line: u64, ticket: Option<&Ticket>) {
        let session = ticket.map(session_of);
        self.unknown.push(UnknownLine { line, session, number: ticket.map(|ticket| ticket.seq) });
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
        if let Some(UnknownLine { line, session, number }) = self.unknown.iter().min_by_key(|it| it.line) {
            let write =
                session.as_ref().zip(*number).map(|(id, number)| format!(" (session {id}, number {number})"));
            let write = write.unwrap_or_default();
            let lines = count(self.unknown.len() as u64, "line");
            text.push_str(&format!("\n{lines} may have been written, starting with line {line}{write}"));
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
    pub(crate) fn to_json<'a>(&'a self, stop: Option<&'a Failure>, exit: Exit) -> LoadJson<'a> {
        let stopped = stop.zip(self.stop.as_ref()).map(|(stop, at)| LoadStop {
            line: Some(at.number),
            kind: stop.exit.word(),
            message: &stop.message,
        });
        let interrupted =
            LoadStop { line: self.first_missing, kind: Exit::No.word(), message: "interrupted" };
        LoadJson {
            result: exit.word(),
            report: self,
            seconds: self.elapsed.as_secs_f64(),
            longest_silence_ms: self.longest_silence.as_millis() as u64,
            bad_lines: self.malformed + self.refused,
            stopped: stopped.or(self.is_interrupted.then_some(interrupted)),
        }
    }
}

/// The output of a load.
#[derive(Serialize, JsonSchema)]
pub struct LoadJson<'a> {
    /// `done`, `no`, `usage`, `refused`, `unknown` or `unreachable`, matching the exit status.
    result: &'static str,
    #[serde(flatten)]
    report: &'a Report,
    /// The time that the command took.
    seconds: f64,
    /// The longest wait without an acknowledgement.
    longest_silence_ms: u64,
    /// The number of invalid lines.
    bad_lines: u64,
    /// The reason for an early stop.
    stopped: Option<LoadStop<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct LoadStop<'a> {
    /// The line at which the command stopped.
    line: Option<u64>,
    /// The kind of failure, named as in `result`.
    kind: &'static str,
    /// The cause.
    message: &'a str,
}
