//! Counts the caller's operations against the limits, and keeps their results until they are collected.

use std::collections::VecDeque;

use haystack_wire::queue::Queue as _;

use crate::completion::{Completion, OpId};
use crate::config::{Limits, OPERATIONS_LIMIT};
use crate::error::Error;
use crate::key::Key;
use crate::ops::{Op, Ops};
use crate::stats::Stats;

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) limits: Limits,
    /// The number of submitted operations whose completion has not been collected.
    held: usize,
    /// Bytes of keys and values in the caller's pending operations.
    held_bytes: usize,
    completions: VecDeque<Completion>,
    /// See [`Client::poll_decided`](crate::Client::poll_decided).
    pub(super) decided: VecDeque<OpId>,
}

impl Ledger {
    pub(super) fn new(limits: Limits) -> Self {
        let operations = limits.operations.clamp(1, OPERATIONS_LIMIT);
        Self { limits: Limits { operations, ..limits }, ..Self::default() }
    }

    pub(super) const fn outstanding(&self) -> usize {
        self.held
    }

    pub(super) fn is_awaiting(&self) -> bool {
        self.held > self.completions.len()
    }

    pub(super) const fn has_room_for(&self, bytes: usize) -> bool {
        let is_alone = self.held_bytes == 0;
        self.held < self.limits.operations
            && (is_alone || self.held_bytes.saturating_add(bytes) <= self.limits.bytes)
    }

    /// Counts a submitted operation against the limits, and adds it to the table.
    #[inline]
    pub(super) fn register(&mut self, op: Op, ops: &mut Ops, stats: &mut Stats) -> Result<Key, Error> {
        if !self.has_room_for(op.bytes) {
            stats.busy += 1;
            return Err(Error::Busy);
        }
        self.held += 1;
        self.held_bytes += op.bytes;
        stats.submitted += 1;
        Ok(ops.insert(op))
    }

    #[inline]
    pub(super) fn complete(&mut self, completion: Completion, bytes: usize) {
        self.held_bytes -= bytes;
        self.completions.push_back(completion);
    }

    #[inline]
    pub(super) fn poll(&mut self) -> Option<Completion> {
        let completion = self.completions.pop_oldest()?;
        self.held -= 1;
        if !self.decided.is_empty() {
            self.decided.retain(|op| *op != completion.op);
        }
        Some(completion)
    }
}
