//! The history of `verify` as JSON lines.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write as _};
use std::path::{Path, PathBuf};

use haystack_linear::{Action, Answer};
use haystack_status::json::to_value;
use schemars::JsonSchema;
use serde::Serialize;

use super::history::{KINDS, Record, kind};
use super::plan::Plan;
use crate::failure::Failure;

/// The prefix of every line, by which an existing history file is recognized. `begin_ns` comes first because fields are
/// sorted by name.
const LINE_START: &[u8] = b"{\"begin_ns\":";

#[derive(Serialize, JsonSchema)]
pub(crate) struct HistoryLine {
    /// When the operation began, since the start of the run.
    begin_ns: u64,
    /// When it ended, since the start of the run.
    end_ns: u64,
    /// The client, from 1 to 4, or 0 for the final reads.
    client: u32,
    /// The key.
    key: String,
    /// Its partition.
    partition: u32,
    /// `get`, `put` or `cas`.
    op: &'static str,
    /// For `put` and `cas`: the value to write.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// For `cas`: the expected value, or null for an absent key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    expect: Option<Option<String>>,
    /// The value that was seen, or null for an absent key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    found: Option<Option<String>>,
    /// With the outcomes `failed` and `unknown`: the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// `ok`, `mismatch`, `failed` (no effect) or `unknown` (may take effect at any later time).
    outcome: &'static str,
}

pub(super) struct HistoryFile {
    path: PathBuf,
    writer: BufWriter<File>,
}

impl HistoryFile {
    /// Creates the history file. Overwrites an existing file only if that file is empty or an earlier history.
    pub(super) fn create(path: &Path) -> Result<Self, Failure> {
        if path.as_os_str() == "-" {
            return Err(Failure::usage("--history: standard output has the report; name a file"));
        }
        let failed = |error| cannot_write(path, &error);
        let mut start = Vec::new();
        if path.is_file() {
            File::open(path)
                .and_then(|file| file.take(LINE_START.len() as u64).read_to_end(&mut start))
                .map_err(failed)?;
        }
        if !LINE_START.starts_with(&start) {
            let path = path.display();
            return Err(Failure::usage(format!(
                "{path} exists and is not a history: remove it, or name another file"
            )));
        }
        Ok(Self { path: path.to_owned(), writer: BufWriter::new(File::create(path).map_err(failed)?) })
    }

    pub(super) fn write(&mut self, plan: &Plan, record: &Record) -> Result<(), Failure> {
        let text = |value: Option<u64>| value.map(|value| value.to_string());
        let (expect, value) = match record.action {
            Action::Put(new) => (None, Some(new)),
            Action::Cas { expect, new } => (Some(expect), Some(new)),
            Action::Get | Action::Delete => (None, None),
        };
        let (outcome, found) = match record.outcome {
            Ok(Answer::Kept(found)) => ("mismatch", Some(found)),
            Ok(Answer::Found(found)) => ("ok", Some(found)),
            Ok(_) => ("ok", None),
            Err(_) if record.is_unknown() => ("unknown", None),
            Err(_) => ("failed", None),
        };
        let line = HistoryLine {
            begin_ns: record.begun.as_nanos() as u64,
            end_ns: record.ended.as_nanos() as u64,
            client: record.client,
            key: String::from_utf8_lossy(&plan.key(record.key).name).into_owned(),
            partition: record.partition.0,
            op: KINDS[kind(record.action)],
            value: text(value),
            expect: expect.map(text),
            found: found.map(text),
            error: record.outcome.as_ref().err().map(ToString::to_string),
            outcome,
        };
        writeln!(self.writer, "{}", to_value(&line)).map_err(|error| cannot_write(&self.path, &error))
    }

    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.writer.flush().map_err(|error| cannot_write(&self.path, &error))
    }
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot write the history to {}: {error}", path.display()))
}
