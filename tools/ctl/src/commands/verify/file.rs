//! The history of `verify` as JSON lines.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write as _};
use std::path::{Path, PathBuf};

use haystack_linear::{Action, Answer};
use serde_json::{Value, json};

use super::history::{KINDS, Record, kind};
use super::plan::Plan;
use crate::failure::Failure;

/// The prefix of every line, by which an existing history file is recognized. `begin_ns` comes first because fields are
/// sorted by name.
const LINE_START: &[u8] = b"{\"begin_ns\":";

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
        let key = &plan.keys[record.key];
        // JSON of `verify --history`. The file has one object for each operation, in about the order of their ends.
        let mut line = json!({
            // (integer) When the operation began, since the start of the run.
            "begin_ns": record.begun.as_nanos() as u64,
            // (integer) When it ended, since the start of the run.
            "end_ns": record.ended.as_nanos() as u64,
            // (integer) The client, from 1 to 4, or 0 for the final reads.
            "client": record.client,
            // (string) The key.
            "key": String::from_utf8_lossy(&key.name),
            // (integer) Its partition.
            "partition": key.partition.0,
            // (string) `get`, `put` or `cas`.
            "op": KINDS[kind(record.action)],
        });
        let text = |value: Option<u64>| Value::from(value.map(|value| value.to_string()));
        match record.action {
            // (string) For `put` and `cas`: the value to write.
            Action::Put(new) => line["value"] = text(Some(new)),
            Action::Cas { expect, new } => {
                // (string or null) For `cas`: the expected value, or null for an absent key.
                line["expect"] = text(expect);
                line["value"] = text(Some(new));
            }
            Action::Get | Action::Delete => {}
        }
        match &record.outcome {
            // (string or null) The value that was seen, or null for an absent key.
            Ok(Answer::Found(value) | Answer::Kept(value)) => line["found"] = text(*value),
            Ok(_) => {}
            // (string) With the outcomes `failed` and `unknown`: the error.
            Err(error) => line["error"] = error.to_string().into(),
        }
        // (string) `ok`, `mismatch`, `failed` (no effect) or `unknown` (may take effect at any later time).
        line["outcome"] = Value::from(match &record.outcome {
            Ok(Answer::Kept(_)) => "mismatch",
            Ok(_) => "ok",
            Err(_) if record.is_unknown() => "unknown",
            Err(_) => "failed",
        });
        writeln!(self.writer, "{line}").map_err(|error| cannot_write(&self.path, &error))
    }

    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.writer.flush().map_err(|error| cannot_write(&self.path, &error))
    }
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot write the history to {}: {error}", path.display()))
}
