//! Ends an optimistic transaction: commits its writes and messages, or validates its reads.
//!
//! A commit tests the version of each key that the optimistic transaction has read. `Touch` changes an expiry and the version
//! together, so that the version covers both. What has no version is covered by the commit's *guard*
//! (docs/internals/partitions.md#reservations): the [scopes](super::scopes) that it has listed, and the absent keys that it
//! watches, which may have been set and deleted again.
//!
//! A guard also fails for an unapplied entry that turns out to change nothing. The transaction therefore takes a latch and reads
//! again, and only that read decides whether `EXEC` aborts.

use bytes::Bytes;
use haystack_client_core::data::{Absences, Answer, Commit};
use haystack_commands::limits::DELIVERED_ENTRIES_WHEN_FULL;
use haystack_commands::protocol::Limit;
use haystack_commands::pubsub::{add_post, database_of_mailbox};
use haystack_instrument::{mutate, mutated};
use haystack_wire::level::Feature;
use haystack_wire::message::client::Decline;
use haystack_wire::message::data::{Op, Transaction, Verdict};
use haystack_wire::message::envelope::CommitOptions;

use super::bulk::fits_entry;
use super::receipts::receipts;
use super::{Context, Phase, Progress, Purpose, Txn, TxnResult, changed_keys};
use crate::execution::backend::{Failure, Outcome, Owner, Reader};
use crate::execution::snapshot::{Mode, Round, Seen, Wants};
use crate::execution::unit::{Done, Unit};

impl Txn {
    /// Ends a pass. Unless it has missed data, commits its writes, or validates its reads if it has no writes.
    pub(super) fn conclude(&mut self, cx: &mut Context<'_>) -> TxnResult {
        if self.policy().reserves_memory && self.evaluation.buffer.meter.is_void() {
            return self.restart_with_more();
        }
        if self.needs_decided_predecessors() {
            return self.await_predecessors(cx);
        }
        if !self.evaluation.buffer.misses.is_empty() {
            return self.supplement(cx);
        }
        if self.evaluation.undo_refused(&self.units, &self.inputs)? {
            return self.evaluate(cx);
        }
        self.refusal = self.evaluation.results.first().and_then(|result| result.as_ref().err().cloned());
        // The bulk lane reads the keys again, so this refusal needs no validation.
        if let Some(error) = &self.refusal
            && error.moves_to_bulk_lane(&self.inputs.limits)
            && !self.is_merged()
        {
            return Err(error.clone().into());
        }
        if self.policy().commits_in_parts && self.moves_between_partitions(cx) {
            return self.copy_instead(cx);
        }
        let buffer = &self.evaluation.buffer;
        if buffer.lacks_token && self.is_merged() {
            return Err(Failure::Unmergeable);
        }
        let known = &mut self.inputs.outbox;
        let audience = &mut cx.backend.audience;
        let were_receivers_wrong =
            known.count_receivers(&buffer.outbox, |message| audience.receivers(message));
        if known
            .count_subscribers(&buffer.outbox, |channel, publisher| audience.subscribers(channel, publisher))
            || were_receivers_wrong
        {
            return self.repeat_pass(cx);
        }
        self.record_reads();
        if !self.write_reports(cx) {
            return Ok(self.abandon());
        }
        if self.must_search_unacked(false) {
            return self.search_unacked(cx);
        }
        let then = self.take_changes();
        mutate!(cx.backend, DeliveryNotPending => let then = super::mutations::omit_pending(then, true));
        mutate!(cx.backend, AcknowledgedEntryKept => let then = super::mutations::omit_pending(then, false));
        if self.must_search_unacked(then.is_empty()) {
            return self.search_unacked(cx);
        }
        self.commit(cx, then)
    }

    /// The changes to commit. The bulk lane evaluates again before any further commit, so its write buffer need not
    /// keep them.
    pub(super) fn take_changes(&mut self) -> Vec<Op> {
        let mut ops = if self.policy().commits_in_parts {
            self.evaluation.buffer.take_changes(|key| self.inputs.seen[key].item.is_some())
        } else {
            self.changes()
        };
        if self.level.has(Feature::LinkedDeliveries) {
            self.evaluation
                .buffer
                .mark_deletions(&mut ops, |key| self.inputs.seen.get(key).is_some_and(|it| it.is_emptied));
        }
        ops
    }

    fn changes(&self) -> Vec<Op> {
        self.evaluation.buffer.changes(|key| self.inputs.seen[key].item.is_some())
    }

    /// Commits these writes and the transaction's messages, or validates its reads if there are none.
    pub(super) fn commit(&mut self, cx: &mut Context<'_>, mut then: Vec<Op>) -> TxnResult {
        self.anchor(cx, &mut then);
        if self.policy().reserves_memory
            && let Some(progress) = self.reserve_end()?
        {
            return Ok(progress);
        }
        let publishes = !self.evaluation.buffer.outbox.publications.is_empty();
        // A parked pop answers nobody, and runs again if its keys are not empty after all.
        let is_silent =
            self.units.iter().all(Unit::must_park) && self.evaluation.results.len() == self.units.len();
        if then.is_empty() && !publishes {
            if !self.scopes.is_empty() && self.unisolated().next().is_none() {
                return self.prove_code(cx);
            }
            if self.scopes.is_empty() && (self.attempt.is_atomic || is_silent) {
                return self.prove_code(cx);
            }
            // Behind predecessors, a commit of the conditions alone validates the reads, and lets the next transaction start.
            if !self.attempt.link.has_predecessors() {
                let wants = Wants::versions_of(self.unisolated().map(|(key, _)| key));
                return Ok(self.begin_round(cx, Mode::Confirmed, wants, Purpose::Validate));
            }
            mutate!(cx.backend, PipeliningAnswersEarly => return Ok(Progress::Done));
        }
        if !self.policy().commits_in_parts && !fits_entry(&then, &self.inputs.limits) {
            return Err(Failure::too_large(&self.inputs.limits));
        }
        let conditions = self.conditions(&then);
        mutate!(cx.backend, CommitOmitsStamps => let conditions = self.omit_stamps(conditions));
        mutate!(cx.backend, LatchReplacesValidation => let conditions = self.omit_under_latch(conditions));
        mutate!(cx.backend, DiscoveredKeyUnchecked => let conditions = self.omit_discovered(conditions));
        mutate!(cx.backend, PipeliningIgnoresVersion => let conditions = Self::omit_pipelined(conditions));
        let transaction = Transaction { conditions, then, otherwise: Vec::new() };
        if publishes { self.commit_and_post(cx, transaction) } else { self.submit(cx, transaction) }
    }

    /// The keys that were read outside the transaction's scopes.
    fn unisolated(&self) -> impl Iterator<Item = (&Bytes, &Seen)> {
        self.inputs.seen.iter().filter(|(key, _)| !self.scopes.covers(key))
    }

    fn commit_and_post(&mut self, cx: &mut Context<'_>, mut transaction: Transaction) -> TxnResult {
        add_post(
            &mut transaction,
            &self.evaluation.buffer.outbox.publications,
            self.inputs.limits.message_bytes,
            self.level,
        )?;
        // A database's messages stay in order only if another command's keys do not divert them to another mailbox.
        let chosen = transaction.post().and_then(|(mailbox, ..)| database_of_mailbox(mailbox));
        if self.is_merged()
            && self
                .evaluation
                .buffer
                .outbox
                .publications
                .iter()
                .any(|(database, _)| Some(*database) != chosen)
        {
            return Err(Failure::Unmergeable);
        }
        mutate!(cx.backend, PublishBeforeCommit => self.post_separately(cx, &mut transaction));
        let group = |key: &Bytes| cx.backend.partition(key);
        if let Some((mailbox, ..)) = transaction.post()
            && let Some(primary) = cx.backend.silent_partition(mailbox)
            && self.inputs.needs.keys().any(|key| group(key) != Some(primary))
        {
            if self.attempt.link.has_predecessors() {
                return self.await_predecessors(cx);
            }
            let wants = Wants::versions_of([mailbox]);
            return Ok(self.begin_round(cx, Mode::Confirmed, wants, Purpose::Probe(transaction)));
        }
        self.submit(cx, transaction)
    }

    /// The absent keys that the evaluated transactions watch. They have no version that a condition could test.
    pub(super) fn absences(&self) -> Absences {
        let evaluated = self.units.iter().zip(&self.evaluation.results);
        evaluated
            .filter(|(_, done)| !matches!(done, Ok(Done::Aborted)))
            .flat_map(|(unit, _)| unit.watches())
            .filter_map(|watch| self.inputs.seen[&watch.key].absent_at().map(|at| (watch.key.clone(), at)))
            .collect()
    }

    pub(super) fn submit(&mut self, cx: &mut Context<'_>, mut transaction: Transaction) -> TxnResult {
        if self.policy().commits_in_parts && self.needs_large_commit(&transaction) {
            return Ok(self.submit_large(cx, transaction));
        }
        let may_pipeline = self.may_pipeline(cx, &transaction);
        if self.is_grouped && (!may_pipeline || self.attempt.link.has_predecessors()) {
            return Ok(self.abandon());
        }
        let Some(after) = self.attempt.link.name_predecessors(cx, may_pipeline) else {
            return self.await_predecessors(cx);
        };
        let options = CommitOptions {
            latch: self.latch.id,
            guard: self.scopes.guard(&transaction)?,
            is_merged: self.evaluation.buffer.has_merged,
            // A full store refuses a merged commit that grows. Its commands then run alone, and only consumers succeed.
            is_draining: self.evaluation.writers.len() == 1
                && transaction
                    .then
                    .iter()
                    .any(|op| self.inputs.is_drained_by(op) || self.inputs.is_of_groups(op)),
            no_unacked: self.assumed_no_unacked(),
            is_immediate: self.is_grouped && !mutated!(cx.backend, GroupedCommitWaits),
            precedes_backups: false,
        };
        let Some(receipts) = receipts(&mut self.units, cx, &mut transaction) else {
            return Ok(self.abandon());
        };
        let mut absences = Absences::new();
        if !mutated!(cx.backend, WatchUnguarded) {
            absences = self.absences();
        }
        // An optimistic commit does not wait for other partitions' keys, and the transaction takes a latch instead.
        let is_optimistic = cx.backend.forwards() && absences.is_empty() || !receipts.is_empty();
        let is_overwrite = self.fallbacks.found_store_full && self.inputs.only_overwrites(&transaction.then);
        let commit = Commit { transaction, options, absences, receipts, after, is_optimistic, is_overwrite };
        let op = cx.backend.commit(Owner::Part(Reader::Txn(self.id), 0), commit, self.deadline);
        self.phase = Phase::Committing;
        self.lead(cx, op.filter(|_| may_pipeline));
        Ok(Progress::Waits)
    }

    pub(super) fn on_committed(&mut self, cx: &mut Context<'_>, outcome: Outcome) -> TxnResult {
        // The commit has a move, and spans partitions that it may not span.
        if matches!(outcome, Err(Failure::Split)) && self.inputs.limits.allows_moves {
            return self.copy_instead(cx);
        }
        if matches!(&outcome, Err(Failure::Refused(error)) if error.limit == Limit::StoreFull)
            && !self.fallbacks.found_store_full
            && !self.is_merged()
            && let changes = self.changes()
            && (changes.iter().any(|op| self.inputs.is_of_groups(op))
                || self.inputs.only_overwrites(&changes))
        {
            // A refusal has no effect, so the commands can run again, with shorter deliveries and their exact growth.
            self.fallbacks.found_store_full = true;
            let delivered = &mut self.inputs.limits.delivered_entries;
            *delivered = DELIVERED_ENTRIES_WHEN_FULL.min(*delivered);
            return self.repeat_pass(cx);
        }
        if let Ok(Answer::NeverApplies) | Err(Failure::Declined(Decline::Guard | Decline::Predecessors)) =
            outcome
        {
            return self.on_guard_failed(cx);
        }
        match outcome? {
            Answer::Executed { verdict: Verdict::Failed(_), .. } => {
                Err(Failure::too_large(&self.inputs.limits))
            }
            Answer::Unusable(fenced) => {
                mutate!(cx.backend, FencedCommitReported => return Ok(Progress::Done));
                Ok(self.on_fenced(&fenced))
            }
            Answer::Executed { at, verdict } => {
                if matches!(verdict, Verdict::Then(_)) {
                    cx.contended.note_commit(self.inputs.needs.keys(), self.latch.count > 0);
                }
                // The commit has ended the latch in every partition, unless it was a large one.
                self.latch.id = self.latch.id.filter(|_| self.policy().renews_latches);
                if matches!(verdict, Verdict::Then(_)) {
                    self.position_reports(at.index);
                    // A commit without writes runs as a read, whose position is that of another client's next write.
                    self.evaluation.writers.iter().for_each(|unit| self.units[*unit].record_commit(at));
                    return Ok(Progress::Done);
                }
                self.conflicts += 1;
                Ok(self.on_conflict(cx))
            }
            _ => Err(Failure::Uncertain(None)),
        }
    }

    pub(super) fn on_validated(&mut self, cx: &mut Context<'_>, round: &Round) -> TxnResult {
        let changed = changed_keys(self.unisolated(), round);
        if changed.is_empty() {
            self.prove_code(cx)
        } else if (self.policy().commits_in_parts || self.latch.is_held() && self.absences().is_empty())
            && self.unisolated().map(|(_, seen)| seen.version()).eq(round.seen.iter().map(Seen::version))
        {
            // An absent key appears changed if it shares a bucket with a deleted one, even under a latch. A commit tests
            // it under a lock, but cannot tell whether a watched key was set and deleted again.
            changed.iter().for_each(|key| cx.mark_contended(key));
            let test = Transaction { conditions: self.conditions(&[]), ..Transaction::default() };
            if self.policy().commits_in_parts {
                Ok(self.submit_large(cx, test))
            } else {
                self.submit(cx, test)
            }
        } else {
            self.on_changed(cx, &changed)
        }
    }
}
