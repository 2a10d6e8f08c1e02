//! The history of client operations, and its JSON output.

use std::io::{self, Write};

use haystack_wire::ids::{GroupId, SessionId};
use serde_json::{Map, Value as Json, json};

use crate::check::linear::{Action, Answer, Call, Held};
use crate::check::witness;
use crate::value::{self, Value};

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// No answer has arrived yet. At the end of a run, this counts as an unknown outcome.
    Pending,
    /// The operation succeeded. For reads and deletes, holds the value found.
    Done(Held),
    /// A CAS found the given value instead of the expected one, and changed nothing.
    Mismatch(Held),
    /// The operation was not applied and never will be.
    Failed,
    /// The operation may have been applied.
    Unknown,
}

/// An operation on one key.
#[derive(Clone, Debug)]
pub(crate) struct Op {
    /// The logical client's number. A logical client runs one operation at a time, and its number is not used again
    /// after an unknown outcome.
    pub(crate) client: u32,
    pub(crate) key: u32,
    pub(crate) action: Action,
    /// The length of the written value, in bytes.
    pub(crate) length: usize,
    /// The time of submission.
    pub(crate) start: u64,
    /// The time at which the operation was answered or resolved.
    pub(crate) end: Option<u64>,
    pub(crate) status: Status,
    /// For a write with an unknown outcome, the time after which it can no longer be applied because its session has
    /// expired.
    pub(crate) settled: Option<u64>,
    /// The group that answered.
    pub(crate) group: Option<GroupId>,
    /// The operation's position in its group's order, according to the answer.
    pub(crate) position: Option<u64>,
    /// The session and sequence number of a write, if the client reported them.
    pub(crate) session: Option<(SessionId, u64)>,
}

impl Op {
    /// Converts the operation for the linearizability search. Returns `None` if it definitely failed.
    pub(crate) fn call(&self) -> Option<Call> {
        let (answer, end) = match self.status {
            Status::Failed => return None,
            Status::Pending | Status::Unknown => (Answer::Unknown, self.settled),
            Status::Done(held) => (Answer::Done(held), self.end),
            Status::Mismatch(held) => (Answer::Mismatch(held), self.end),
        };
        Some(Call { start: self.start, end, action: self.action, answer })
    }

    /// Whether the operation is pending or its outcome is unknown.
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.status, Status::Pending | Status::Unknown)
    }
}

/// The name, start time and end time of a fault, for the JSON output.
#[derive(Clone, Debug)]
pub(crate) struct Note {
    pub(crate) what: &'static str,
    pub(crate) start: u64,
    pub(crate) end: u64,
}

/// A run's history.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) ops: Vec<Op>,
    pub(crate) notes: Vec<Note>,
    clients: u32,
}

impl History {
    /// Records when a fault starts and ends.
    pub(crate) fn note(&mut self, what: &'static str, start: u64, end: u64) {
        self.notes.push(Note { what, start, end });
    }

    /// Allocates a new client number.
    pub(crate) const fn client(&mut self) -> u32 {
        self.clients += 1;
        self.clients
    }

    /// A unique value for the next operation: its index plus one.
    pub(crate) const fn next_value(&self) -> Value {
        self.ops.len() as Value + 1
    }

    /// Records the start of an operation, and returns its index.
    pub(crate) fn begin(
        &mut self,
        client: u32,
        key: u32,
        action: Action,
        length: usize,
        start: u64,
    ) -> usize {
        self.ops.push(Op {
            client,
            key,
            action,
            length,
            start,
            end: None,
            status: Status::Pending,
            settled: None,
            group: None,
            position: None,
            session: None,
        });
        self.ops.len() - 1
    }

    /// The numbers of answered, failed and open (pending or unknown) operations.
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        self.ops.iter().fold((0, 0, 0), |(done, failed, open), op| match op.status {
            Status::Done(_) | Status::Mismatch(_) => (done + 1, failed, open),
            Status::Failed => (done, failed + 1, open),
            Status::Pending | Status::Unknown => (done, failed, open + 1),
        })
    }

    fn text(&self, held: Held) -> Json {
        let name = |value: Value| {
            let length = self.ops.get(value as usize - 1).map_or(0, |op| op.length);
            Json::String(value::name(value, length))
        };
        held.map_or(Json::Null, name)
    }

    /// Writes the history as JSON lines.
    ///
    /// # Errors
    /// If writing to `out` fails.
    pub(crate) fn write(&self, keys: &[String], out: &mut impl Write) -> io::Result<()> {
        for op in &self.ops {
            let mut line = Map::new();
            line.insert("client".into(), json!(op.client));
            let (name, value) = match op.action {
                Action::Get => ("get", None),
                Action::Put(value) => ("put", Some(value)),
                Action::Delete => ("delete", None),
                Action::Cas { new, .. } => ("cas", Some(new)),
            };
            line.insert("op".into(), json!(name));
            line.insert("key".into(), json!(keys[op.key as usize]));
            if value.is_some() {
                line.insert("value".into(), self.text(value));
            }
            if let Action::Cas { expect, .. } = op.action {
                line.insert("expect".into(), self.text(expect));
            }
            line.insert("start_ns".into(), json!(op.start));
            line.insert("end_ns".into(), json!(op.end));
            let (status, result) = match op.status {
                Status::Pending | Status::Unknown => ("unknown", None),
                Status::Failed => ("fail", None),
                Status::Done(held) => {
                    let saw = matches!(op.action, Action::Get | Action::Delete).then_some(held);
                    ("ok", saw)
                }
                Status::Mismatch(held) => ("mismatch", Some(held)),
            };
            line.insert("status".into(), json!(status));
            if let Some(held) = result {
                line.insert("result".into(), self.text(held));
            }
            if let Some(group) = op.group {
                line.insert("group".into(), json!(group.0));
            }
            if let Some(position) = op.position {
                line.insert("position".into(), json!(position));
            }
            writeln!(out, "{}", Json::Object(line))?;
        }
        for note in &self.notes {
            let line = json!({ "note": note.what, "start_ns": note.start, "end_ns": note.end });
            writeln!(out, "{line}")?;
        }
        Ok(())
    }
}

/// Converts the log index in an answer to a position that orders both reads and writes.
pub(crate) const fn position(is_read: bool, index: u64) -> u64 {
    if is_read { witness::of_read(index) } else { witness::of_write(index) }
}
