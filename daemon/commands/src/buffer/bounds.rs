//! Applies the [`Limits`] of a lane to the commands on a write buffer.

use std::time::Duration;

use haystack_wire::message::rows::Type;

use super::{Collection, WriteBuffer};
use crate::limits::{BULK_READ_ROWS_MAX, Limits};
use crate::protocol::{Limit, Reply};

/// The bytes of all writes to a buffer outside the bulk lane.
const WRITTEN_BYTES_MAX: usize = 64 << 20;
/// Even a lane that reads few rows at once allows this much work.
const WORK_MIN: u64 = 100_000;

/// The error of a command that exceeds a limit on rows.
pub(crate) fn over_limit(excess: &str) -> Reply {
    Limit::Elements.error(format!("ERR the command would {excess}"))
}

impl Limits {
    /// The bytes of all writes to one buffer, including those that later ones replace. This bounds the buffer's memory,
    /// and the time of repeated appends.
    pub const fn written_bytes(&self) -> usize {
        if !self.policy().commits_in_parts {
            return WRITTEN_BYTES_MAX;
        }
        // A write takes about 100 bytes beyond its data. The memory of scripts shows how much the node can spare for that.
        let overhead =
            if self.script_bytes < 2 * self.commit_bytes { self.script_bytes } else { 2 * self.commit_bytes };
        self.commit_bytes + overhead
    }

    /// How often rows may be read or written in one buffer. This bounds the time of an evaluation.
    pub(super) const fn work(&self) -> u64 {
        let work = self.read_rows * if self.policy().reads_in_pages { 20 } else { 5 };
        if work < WORK_MIN { WORK_MIN } else { work }
    }
}

impl WriteBuffer {
    /// The error of a buffer that [is exhausted](Self::is_exhausted).
    pub(super) fn exhausted(&self) -> Reply {
        if self.meter.is_short() {
            return Limit::DataSize.error(format!(
                "ERR the command, transaction or script needs over {} MiB of memory, which is more than it can get; split it",
                self.meter.used() >> 20
            ));
        }
        Limit::DataSize.error(format!(
            "ERR the transaction or script reads or writes too much data: it may use elements {} times and write {} \
             bytes in all; split it",
            self.limits.work(),
            self.limits.written_bytes()
        ))
    }

    /// Refuses a command that would add or remove this many elements, before it reads or changes any.
    pub(crate) fn check_edited(&self, kind: Type, elements: u64) -> Result<(), Reply> {
        let rows_each = if kind == Type::SortedSet && !self.limits.policy().commits_in_parts { 2 } else { 1 };
        let limit = self.limits.edited_rows / rows_each;
        if elements <= limit {
            return Ok(());
        }
        Err(over_limit(&format!(
            "change too many elements ({elements}): the maximum is {limit}; change them in parts, or delete the whole key"
        )))
    }

    /// Refuses a command that would read this many rows.
    pub(crate) fn check_read(&self, count: u64) -> Result<(), Reply> {
        let refusal = |Limits { read_rows, result_bytes, .. }| {
            format!(
                "ERR the command would read {count} elements: the maximum is {read_rows}, or {result_bytes} bytes; use \
                 smaller ranges or counts, or scan a hash, set or sorted set"
            )
        };
        if count <= self.limits.read_rows {
            Ok(())
        } else if self.limits.policy().escalates && count > BULK_READ_ROWS_MAX {
            Err(Limit::Elements.final_error(refusal(Limits::large(Duration::ZERO, 0))))
        } else {
            Err(Limit::Elements.error(refusal(self.limits)))
        }
    }
}

impl Collection<'_> {
    pub(crate) const fn limits(&self) -> &Limits {
        &self.buffer.limits
    }

    /// As [`WriteBuffer::check_edited`].
    pub(crate) fn check_edited(&self, elements: u64) -> Result<(), Reply> {
        self.buffer.check_edited(self.kind, elements)
    }

    /// As [`WriteBuffer::check_read`].
    pub(crate) fn check_read(&self, count: u64) -> Result<(), Reply> {
        self.buffer.check_read(count)
    }
}
