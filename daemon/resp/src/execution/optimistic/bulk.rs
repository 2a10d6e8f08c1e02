//! What an optimistic transaction does differently in the bulk lane: its latch and its commit
//! (docs/internals/redis.md#the-bulk-lane).

use bytes::Bytes;
use haystack_client_core::data::{Absences, Answer, LargeCommit, Request};
use haystack_commands::limits::{Limits, Policy};
use haystack_commands::protocol::Limit;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::LogIndex;
use haystack_wire::level::Feature;
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{Action, Op, Response, Test, Transaction};
use haystack_wire::message::patch::PATCHED_BYTES_MAX;
use haystack_wire::message::rows::{Found, ROW_BYTES_MAX};

use super::evaluation::Evaluation;
use super::{Context, Phase, Progress, Purpose, Txn, TxnResult};
use crate::execution::backend::{Outcome, Owner, Reader};
use crate::execution::snapshot::Mode;

/// The most bytes in an ordinary commit of the bulk lane. The rest of a log entry is left for the states of other partitions' keys.
const ENTRY_BYTES_MAX: usize = 2 << 20;

/// Whether one log entry may carry these writes. The native client checks their total size.
pub(super) fn fits_entry(ops: &[Op], limits: &Limits) -> bool {
    let mut patched = Vec::new();
    let is_short = |op: &Op| match &op.action {
        Action::Put { value, .. } => value.len() <= VALUE_LIMIT,
        Action::Patch(patch) => {
            patched.push(patch.len);
            patch.runs.iter().all(|(_, bytes)| bytes.len() <= ROW_BYTES_MAX)
        }
        Action::Edit(edit) => {
            edit.rows.iter().flat_map(|row| &row.value).all(|value| value.len() <= ROW_BYTES_MAX)
        }
        _ => true,
    };
    ops.iter().all(is_short)
        && ops.iter().map(|op| op.action.edited_rows() as u64).sum::<u64>() <= limits.edited_rows
        && (patched.len() < 2 || patched.iter().sum::<usize>() <= PATCHED_BYTES_MAX)
}

/// Whether the bulk lane sends a transaction as one entry, which a leader applies without a pause.
pub(in crate::execution) fn fits_bulk_entry(transaction: &Transaction, limits: &Limits) -> bool {
    transaction.conditions.len().max(transaction.then.len()) <= limits.entry_keys
        && fits_entry(&transaction.then, &Limits::SMALL)
        && transaction.encoded_len() <= ENTRY_BYTES_MAX
}

impl Txn {
    pub(super) const fn policy(&self) -> Policy {
        self.inputs.limits.policy()
    }

    pub(super) fn prepare_bulk(&mut self) {
        self.estimate_memory();
        // The ordinary lane has run the script without guesses, so another timeout needs no second run to be final.
        self.fallbacks.is_suspect =
            self.units[0].bulk().is_some_and(|it| it.exceeded == Some(Limit::ScriptTime));
    }

    /// Reads again, with a latch on all known keys. An earlier latch is kept, so that no writer gets in between.
    pub(super) fn take_renewable_latch(&mut self, cx: &mut Context<'_>) -> Progress {
        let latch = self.latch.id.unwrap_or_else(|| cx.backend.rng.below(u64::MAX));
        self.evaluation = Evaluation::default();
        self.latch.count += 1;
        self.read(cx, Mode::Renewable { latch })
    }

    pub(super) fn note_bulk_answer(&mut self, cx: &Context<'_>, part: usize, outcome: &Outcome) {
        self.latch.silent_since = None;
        if let Ok(Answer::Response(Response::Fetched { excerpts, .. } | Response::Timed { excerpts, .. })) =
            outcome
        {
            let rows = |found: &Found| if let Found::Rows { rows, .. } = found { rows.len() } else { 1 };
            self.attempt.read_rows += excerpts.iter().flat_map(|it| &it.found).map(rows).sum::<usize>();
        }
        if let (Phase::Reading(round, Purpose::Start), Ok(_)) = (&self.phase, outcome)
            && let Some(key) = round.key_of(part).filter(|_| self.latch.is_held())
        {
            self.latch.granted.entry(cx.backend.partition(key)).or_insert_with(|| key.clone());
        }
    }

    pub(super) fn moves_between_partitions(&self, cx: &Context<'_>) -> bool {
        self.evaluation
            .buffer
            .moves()
            .any(|(from, to)| cx.backend.partition(from) != cx.backend.partition(to))
    }

    /// Evaluates the unit again, so that it copies the collections that it would have moved.
    pub(super) fn copy_instead(&mut self, cx: &mut Context<'_>) -> TxnResult {
        self.inputs.limits.allows_moves = false;
        self.repeat_pass(cx)
    }

    /// A renewable latch may share keys with another. Only large commits ignore latches, so that one of the two succeeds.
    pub(super) fn needs_large_commit(&self, transaction: &Transaction) -> bool {
        self.latch.is_held()
            || !self.scopes.is_empty()
            || self.evaluation.buffer.needs_large_commit()
            || !fits_bulk_entry(transaction, &self.inputs.limits)
    }

    pub(super) fn submit_large(&mut self, cx: &mut Context<'_>, mut transaction: Transaction) -> Progress {
        // A large commit has one operation per key. For a key that was created and deleted again, that is the deletion.
        transaction.then.dedup_by(|later, earlier| {
            let is_same = later.key == earlier.key;
            if is_same {
                std::mem::swap(later, earlier);
            }
            is_same
        });
        let cuts = self.evaluation.buffer.cuts();
        let is_draining = !cuts.is_empty() || transaction.then.iter().any(|op| self.inputs.is_drained_by(op));
        let latch = match self.latch.id {
            _ if self.scopes.is_empty() => None,
            Some(latch) => Some((latch, self.scopes.checks(latch))),
            None => return self.take_latch(cx),
        };
        let absences = self.absences();
        let unlocked = self.take_unlocked(&mut transaction, &absences);
        let commit = LargeCommit { transaction, cuts, absences, unlocked, is_draining, latch };
        let request = Request::Large(Box::new(commit));
        cx.backend.submit(Owner::Part(Reader::Txn(self.id), 0), request, self.deadline);
        self.phase = Phase::Committing;
        Progress::Waits
    }

    /// Removes the conditions on absent keys that are neither written nor watched, and returns those keys with the
    /// positions of their reads. A commit without writes keeps them, since it follows a read that has left doubt.
    fn take_unlocked(&self, transaction: &mut Transaction, watched: &Absences) -> Vec<(Bytes, LogIndex)> {
        if transaction.then.is_empty() || !self.level.has(Feature::Reservations) {
            return Vec::new();
        }
        // The conditions are in the order of their keys, so one walk finds all their reads.
        let mut seen = self.inputs.seen.iter();
        let mut unlocked = Vec::new();
        transaction.conditions.retain(|condition| {
            let key = &condition.key;
            let is_idle = condition.test == Test::Absent
                && !self.evaluation.buffer.is_written(key)
                && !watched.contains_key(key);
            let read = is_idle.then(|| seen.find(|(other, _)| *other == key)).flatten();
            // The deletion of an emptied queue is a write.
            let read = read.filter(|(_, seen)| !seen.is_emptied).and_then(|(_, seen)| seen.absent_at());
            unlocked.extend(read.map(|at| (key.clone(), at)));
            read.is_none()
        });
        unlocked
    }
}
