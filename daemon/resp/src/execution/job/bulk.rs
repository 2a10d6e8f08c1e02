//! What a job does differently in the bulk lane: its turn, its commit and its memory
//! (docs/internals/bulk-lane.md).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Answer, LargeCommit, Request};
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::GroupId;
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{Action, Op, Response, Transaction, Wanted};
use haystack_wire::message::large::STAGED_BYTES_MAX;
use haystack_wire::message::rows::{Found, ROW_BYTES_MAX};
use haystack_wire::message::turn::{HOLD_RENEWABLE, TurnRequest};

use super::{Context, Job, Phase, Progress};
use crate::execution::backend::{Failure, Owner, Reader};
use crate::execution::evaluation::Evaluation;
use crate::execution::snapshot::Mode;
use crate::limits::Limits;
use crate::protocol::limit::Limit;

const RENEWAL_PERIOD: Duration = Duration::from_millis(500);
/// A job gives up its turn if a read gets no answer for this long. The read may wait for a writer that waits for the turn.
const STALLED_TIME: Duration = Duration::from_secs(1);
/// The memory of a key in a job's maps, rounds and commit, of a row, and of a request for rows, in addition to their bytes.
const KEY_BYTES: usize = 768;
const ROW_BYTES: usize = 128;
const SELECTION_BYTES: usize = 384;
pub(in crate::execution) const WRITTEN_ROW_BYTES: usize = 192;
/// A script's data exists this many times: in the job, in the pipe's frames, and in the interpreter.
const SCRIPT_COPIES: usize = 3;

/// The partitions that have granted a renewable turn.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    /// A key of the turn in each partition.
    keys: BTreeMap<Option<GroupId>, Bytes>,
    due: Instant,
    /// Since when the job has been reading without an answer.
    silent_since: Option<Instant>,
}

/// Whether one log entry may carry these writes. The native client checks their total size.
pub(super) fn fits_entry(ops: &[Op], limits: &Limits) -> bool {
    let mut rows = 0;
    let is_short = |op: &Op| match &op.action {
        Action::Put { value, .. } => value.len() <= VALUE_LIMIT,
        Action::Edit(edit) => {
            rows += edit.rows.len() as u64;
            edit.rows.iter().flat_map(|row| &row.value).all(|value| value.len() <= ROW_BYTES_MAX)
        }
        _ => true,
    };
    ops.iter().all(is_short) && rows <= limits.edited_rows
}

impl Job {
    pub(super) const fn is_bulk(&self) -> bool {
        self.inputs.limits.is_bulk
    }

    pub(super) fn prepare_bulk(&mut self) {
        // No leader checks a large commit for claims.
        self.searches_claims = true;
        self.selections = self.inputs.needs.values().map(|need| need.selects.len()).sum();
        self.written_rows = self.units[0].element_words();
        // The ordinary lane has run the script without guesses, so another timeout needs no second run to be final.
        self.is_suspect =
            self.units[0].cargo.as_ref().is_some_and(|it| it.exceeded == Some(Limit::ScriptTime));
    }

    /// Reads again, with a turn on all known keys. An earlier turn is kept, so that no writer gets in between.
    pub(super) fn take_renewable_turn(&mut self, cx: &mut Context<'_>) -> Progress {
        let turn = self.turn.unwrap_or_else(|| cx.backend.rng.below(u64::MAX));
        self.evaluation = Evaluation::default();
        self.read_rows = 0;
        self.turns += 1;
        self.read(cx, Mode::Renewable { turn })
    }

    pub(super) fn note_bulk_answer(
        &mut self,
        cx: &Context<'_>,
        part: usize,
        outcome: &Result<Answer, Failure>,
    ) {
        self.renewals.silent_since = None;
        if let Ok(Answer::Response(Response::Fetched { excerpts, .. })) = outcome {
            let rows = |found: &Found| if let Found::Rows { rows, .. } = found { rows.len() } else { 1 };
            self.read_rows += excerpts.iter().flat_map(|it| &it.found).map(rows).sum::<usize>();
        }
        if let (Phase::Reading(round), Ok(_)) = (&self.phase, outcome)
            && let Some(key) = round.key_of(part).filter(|_| self.turn.is_some())
        {
            self.renewals.keys.entry(cx.backend.partition(key)).or_insert_with(|| key.clone());
        }
    }

    /// Renews the turn when that is due, or gives it up if it may be part of a deadlock.
    pub(in crate::execution) fn tend_turn(&mut self, cx: &mut Context<'_>) {
        let Some(turn) = self.turn.filter(|_| !self.renewals.keys.is_empty()) else { return };
        if !self.is_reading() {
            self.renewals.silent_since = None;
        } else if *self.renewals.silent_since.get_or_insert(cx.now) + STALLED_TIME <= cx.now {
            return self.yield_turn(cx);
        }
        if self.renewals.due <= cx.now {
            self.renewals.due = cx.now + RENEWAL_PERIOD;
            for key in self.renewals.keys.values().cloned() {
                let keys = vec![Wanted { key, needs_value: false }];
                let take = TurnRequest::Take { turn, hold_ms: HOLD_RENEWABLE, keys, selections: Vec::new() };
                // A turn outlasts several lost renewals, and safety never depends on it.
                let _ = cx.backend.client.submit_data(cx.now, Request::Turn(take), self.renewals.due);
            }
        }
    }

    /// Whether the job waits for the answer to a read.
    pub(in crate::execution) const fn is_reading(&self) -> bool {
        !matches!(self.phase, Phase::Evaluating | Phase::Committing)
    }

    pub(super) fn moves_between_partitions(&self, cx: &Context<'_>) -> bool {
        self.evaluation.view.moves().any(|(from, to)| cx.backend.partition(from) != cx.backend.partition(to))
    }

    /// Evaluates the unit again, so that it copies the collections that it would have moved.
    pub(super) fn copy_instead(&mut self, cx: &mut Context<'_>) -> Result<Progress, Failure> {
        self.inputs.limits.allows_moves = false;
        self.evaluation.repeat(&self.inputs, false);
        self.evaluate(cx)
    }

    /// A renewable turn may share keys with another. Only large commits ignore turns, so that one of the two succeeds.
    pub(super) fn needs_large_commit(&self, transaction: &Transaction) -> bool {
        self.has_turn()
            || self.evaluation.view.needs_large_commit()
            || transaction.conditions.len() + transaction.then.len() > Limits::SMALL.keys
            || !fits_entry(&transaction.then, &Limits::SMALL)
            || transaction.encoded_len() > STAGED_BYTES_MAX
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
        let cuts = self.evaluation.view.cuts();
        let is_draining = !cuts.is_empty() || transaction.then.iter().any(|op| self.inputs.is_drained_by(op));
        let commit = LargeCommit { transaction, cuts, absences: self.absences(), is_draining };
        let owner = Owner::Part(Reader::Job(self.id), 0);
        cx.backend.submit(cx.now, owner, Request::Large(Box::new(commit)), self.deadline);
        self.phase = Phase::Committing;
        Progress::Waits
    }

    /// Ends the job without effect, and frees its memory. Its unit starts again once it has this much.
    pub(in crate::execution) fn restart(&mut self, bytes: usize) -> Progress {
        if let Some((reservation, _)) = self.units[0].reservation() {
            reservation.release_spare();
            // Doubling keeps the repeated work below the useful work.
            reservation.expect(2 * bytes);
        }
        self.units[0].cargo.iter_mut().for_each(|cargo| cargo.needed_bytes = bytes);
        self.abandon()
    }

    /// Reserves the memory of the commit and the reply, since neither can wait or fail once the writes are sent. Returns
    /// the job's progress if it cannot go on.
    pub(super) fn reserve_end(&mut self, writes: &[Op]) -> Result<Option<Progress>, Failure> {
        self.written_rows = writes.iter().map(|op| op.action.edited_rows()).sum();
        let Some((reservation, cargo)) = self.units[0].reservation() else { return Ok(None) };
        let bytes = self.final_bytes(cargo.request_bytes);
        reservation.check(bytes)?;
        let is_reserved = reservation.try_set(bytes.max(cargo.needed_bytes));
        Ok((!is_reserved).then(|| self.restart(bytes)))
    }

    /// The memory that an evaluated job needs until its reply is encoded.
    pub(in crate::execution) fn final_bytes(&self, request_bytes: usize) -> usize {
        self.footprint(request_bytes).max(self.evaluation.reply_bytes)
    }

    /// An estimate of the memory that the job needs in order to finish with the data that it has, and with its request.
    pub(in crate::execution) fn footprint(&self, request_bytes: usize) -> usize {
        let view = &self.evaluation.view;
        // Replies share the bytes that were read. The commit encodes the written bytes once more.
        let data = request_bytes + self.read_bytes + self.evaluation.reply_bytes / 4 + view.written_bytes();
        let copies = if self.units[0].calls().next().is_some() { SCRIPT_COPIES } else { 1 };
        data * copies
            + (self.inputs.needs.len() + view.misses.needs.len()) * KEY_BYTES
            + self.selections * SELECTION_BYTES
            + self.read_rows * ROW_BYTES
            + self.written_rows * WRITTEN_ROW_BYTES
    }
}
