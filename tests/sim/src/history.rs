//! The history of client operations.

use haystack_wire::ids::{GroupId, SessionId};

use crate::check::linear::{Action, Answer, Call, Held};
use crate::check::witness;
use crate::value::Value;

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

/// A run's history.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) ops: Vec<Op>,
    clients: u32,
}

impl History {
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
}

/// Converts the log index in an answer to a position that orders both reads and writes.
pub(crate) const fn position(is_read: bool, index: u64) -> u64 {
    if is_read { witness::of_read(index) } else { witness::of_write(index) }
}
