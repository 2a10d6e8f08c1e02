//! Admission control for the calls of large commits.
//!
//! Parts and locks count towards `memory_limit`. Each `Stage` announces the commit's whole growth in its partition. A
//! commit that does not fit therefore usually gets `Full` early, at its first piece that is larger than what it replaces.
//! Cuts and small deletions always work, and a commit that shrinks a collection may use eight overdrafts, up to 256 MiB.
//!
//! Parts may exceed the limit by 256 MiB, or by a quarter of the leader's ceiling if that is less. If the parts of
//! several commits do not fit together, only the commit with the lowest ID proceeds.

use bytes::Bytes;
use haystack_wire::ids::SessionId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Action, Change, Transaction, TransactionId};
use haystack_wire::message::large::{
    FIRST_PLAIN_PART, LARGE_ROW_LIMIT, LARGE_SEQ, LargeCall, LargeReply, Part, Piece, STAGED_BYTES_MAX,
    STAGED_WORK_MAX, Step, Target,
};
use haystack_wire::message::rows::{Base, Index};
use haystack_wire::slot::slot_of;

use super::edits::has_valid_indexes;
use super::times::{check_level, needs_level_10};
use super::{Admitted, Admitter, check_len, record_bytes};
use crate::limits::{RECORD_OVERHEAD, REPLY_OVERHEAD};
use crate::pending::{Admission, Pending};
use crate::sessions::{Window, window};
use crate::tables::Table;

/// The most records in a primary partition, which its leader reviews after every batch of entries. Reports may add as
/// many again.
const RECORDS_MAX: usize = 64;
/// While a partition's parts and locks are smaller than this, a commit that adds nothing is admitted however full the node is.
const STAGED_BYTES_MIN: u64 = 4 << 20;
/// Beyond this size, only the commit with the lowest ID may stage more.
const CROWDED_BYTES: u64 = 256 << 20;
/// The most bytes of parts and locks in a partition.
const PARTITION_BYTES_MAX: u64 = 1 << 30;
/// The memory of a lock apart from its key.
const LOCK_BYTES: u64 = RECORD_OVERHEAD + 32;
/// The framing of a hash's field and value in a row.
const ROW_FRAMING: usize = 64;

/// Whether a part has the form that slices expect.
fn is_well_formed(Part { number, pieces }: &Part) -> bool {
    let Some(slot) = pieces.first().map(|piece| slot_of(&piece.key)) else { return false };
    pieces.iter().all(|Piece { key, step, is_last, .. }| {
        let is_valid = match step {
            Step::Change(Change::Edit(edit)) => edit.base.source().is_none() && has_valid_indexes(edit),
            Step::Change(Change::Patch(_)) => false,
            Step::Keep | Step::Change(_) => *is_last,
            Step::Fragment { len, bytes, target } => {
                bytes.len() <= *len as usize && !(*is_last && matches!(target, Target::Row { .. }))
            }
            Step::Cut(cut) => !is_last && cut.index != Index::Deadlines,
            Step::Move(source) => !is_last && source != key && *number < FIRST_PLAIN_PART,
        };
        is_valid && slot_of(key) == slot && (pieces.len() == 1 || !step.is_alone())
    })
}

fn check_form(id: TransactionId, mut ranges: impl Iterator<Item = SlotRange>) -> Result<(), Refusal> {
    (id.seq == LARGE_SEQ && ranges.all(|slots| slots.first <= slots.last))
        .then_some(())
        .ok_or(Refusal::Malformed)
}

impl Admitter<'_> {
    #[cold]
    pub(super) fn admit_large(&self, command: &Bytes, pending: &Pending) -> Result<Admitted, Refusal> {
        check_len(command.len(), STAGED_BYTES_MAX)?;
        let rows = &self.keys.rows;
        let commits = self.keys.large_commits();
        let check_room =
            |limit| commits.recorded().nth(limit - 1).map_or(Ok(()), |_| Err(Refusal::Overloaded));
        let admission = Admission { growth: command.len() as u64 + RECORD_OVERHEAD, ..Admission::default() };
        let is_needed = match LargeCall::of(command).ok_or(Refusal::Malformed)? {
            // No slice would be admitted for an invalid range, so its record would never be removed.
            LargeCall::Open { slots, .. } | LargeCall::OpenAs { slots, .. }
                if slots.iter().any(|slots| slots.first > slots.last) =>
            {
                return Err(Refusal::Malformed);
            }
            LargeCall::Open { primary, .. } => {
                rows.owned(primary).and(check_room(RECORDS_MAX)).map(|()| true)?
            }
            LargeCall::OpenAs { primary, .. } => {
                rows.owned(primary).and(check_room(RECORDS_MAX))?;
                let session = self.admit_session(pending)?;
                return Ok(Admitted::Append(Admission {
                    growth: admission.growth + session.growth,
                    ..session
                }));
            }
            LargeCall::Renew { id } => rows.owned(id.primary).map(|_| false)?,
            LargeCall::Stage { id, growth, parts, .. } => {
                return self.admit_stage(id, growth, &parts, admission, pending);
            }
            LargeCall::Decide { session, seq, ack_below, id, shares } => {
                check_form(id, shares.iter().map(|share| share.slots))?;
                return self.admit_decision(id, (session, seq), ack_below, admission);
            }
            LargeCall::Abort { id } => {
                rows.owned(id.primary).and(check_form(id, [].into_iter())).map(|()| true)?
            }
            LargeCall::Report { id, slots } => {
                rows.owned(id.primary).and(check_form(id, [slots].into_iter()))?;
                commits.record(id).is_none() && check_room(2 * RECORDS_MAX).is_ok()
            }
            // A closed commit must be applied or discarded, so no limit refuses its slices.
            LargeCall::Slice { id, share, .. } | LargeCall::HidingSlice { id, share, .. } => {
                rows.owned(share.slots.first).and(check_form(id, [share.slots].into_iter())).map(|()| true)?
            }
            // Only the primary's leader knows when all parts are applied. Without the record, the rest would count as
            // aborted.
            LargeCall::Forget { .. } => return Err(Refusal::Forbidden),
        };
        Ok(if is_needed { Admitted::Append(admission) } else { Admitted::Answer(LargeReply::Done.into()) })
    }

    fn admit_decision(
        &self,
        id: TransactionId,
        (session, seq): (SessionId, u64),
        ack_below: u64,
        admission: Admission,
    ) -> Result<Admitted, Refusal> {
        let primary = self.keys.rows.owned(id.primary);
        let known = match self.find_session(session) {
            Ok(known) => known,
            Err(outcome) => return primary.map(|_| Admitted::Answer(outcome)),
        };
        if window(ack_below.max(known.map_or(1, |known| known.ack_below)), seq) != Window::Inside {
            return Err(Refusal::OutOfWindow);
        }
        if let Some(reply) = known.and_then(|known| known.reply(seq)) {
            return Ok(Admitted::Answer(reply.answer.outcome()));
        }
        let growth = admission.growth + REPLY_OVERHEAD;
        Ok(Admitted::Append(Admission { slot: Some(primary?), session: Some(session), growth, ..admission }))
    }

    fn admit_stage(
        &self,
        id: TransactionId,
        mut growth: u64,
        parts: &[Part],
        mut admission: Admission,
        pending: &Pending,
    ) -> Result<Admitted, Refusal> {
        let pieces = parts.iter().flat_map(|part| &part.pieces);
        let work: usize = pieces.clone().map(Piece::work).sum();
        if id.seq != LARGE_SEQ || work > STAGED_WORK_MAX || !parts.iter().all(is_well_formed) {
            return Err(Refusal::Malformed);
        }
        self.keys.owns_parts(parts)?;
        let is_new = |piece: &Piece| match &piece.step {
            Step::Change(change) => needs_level_10(change),
            Step::Fragment { target: Target::Value(expiry), .. } => expiry.start().is_some(),
            _ => false,
        };
        check_level(pieces.clone().any(is_new), pending)?;
        for Piece { key, step, .. } in pieces {
            self.check_step(key, step)?;
            admission.growth += key.len() as u64 + LOCK_BYTES;
            match step {
                Step::Fragment { target: Target::Post(feed), bytes, .. } => {
                    let post = Transaction::single(
                        key.clone(),
                        Action::Post { feed: *feed, payload: bytes.clone() },
                    );
                    self.keys.watches().admit_post(&post, pending.posts)?;
                }
                Step::Fragment { target: Target::Value(_), .. } if parts.len() == 1 => {
                    growth = growth.saturating_sub(self.freed_by(key));
                }
                _ => {}
            }
        }
        // Parts become the growth or vanish, so they must not be counted as well. The announced growth ignores what the
        // commit replaces, so it refuses only a call that adds something itself.
        let is_too_large = growth > 0
            && self.bytes().saturating_sub(self.staged_bytes()).saturating_add(growth) > self.limits().memory
            && parts.iter().flat_map(|part| &part.pieces).any(|piece| self.may_grow(piece));
        let ahead = match self.keys.foreign_lock(id, parts) {
            // Two large commits may each hold keys that the other needs. The client learns the holder's ID, so that the
            // higher one can give way.
            Some(key) if let Some(holder) = self.keys.large_commits().holder_of(key) => Some(holder),
            // An ordinary transaction ends soon or is recovered, so its lock is worth waiting for.
            Some(key) => return Ok(Admitted::Wait(key.clone())),
            None if self.keys.meets_hidden(parts) => {
                return Ok(Admitted::Answer(LargeReply::Locked(None).into()));
            }
            None if is_too_large => return Err(Refusal::Full),
            None => self.check_staging(id, admission.growth, pending)?,
        };
        Ok(if ahead.is_some() {
            Admitted::Answer(LargeReply::Locked(ahead).into())
        } else {
            Admitted::Append(admission)
        })
    }

    fn check_step(&self, key: &[u8], step: &Step) -> Result<(), Refusal> {
        let value_limit = self.limits().value;
        let row_limit = 2 * self.limits().value + ROW_FRAMING;
        self.check_sizes(key, None)?;
        match step {
            Step::Change(Change::Put { value, .. }) => check_len(value.len(), value_limit),
            Step::Change(Change::Edit(edit)) => edit
                .rows
                .iter()
                .filter_map(|row| row.value.as_ref())
                .try_for_each(|it| check_len(it.len(), row_limit)),
            Step::Fragment { target: Target::Value(_), len, .. } => check_len(*len as usize, value_limit),
            Step::Fragment { target: Target::Row { .. }, len, .. } => check_len(*len as usize, row_limit),
            Step::Fragment { target: Target::Post(_), len, .. } => check_len(*len as usize, LARGE_ROW_LIMIT),
            _ => Ok(()),
        }
    }

    /// Whether a piece may take more memory than what it replaces.
    fn may_grow(&self, Piece { key, step, is_last, .. }: &Piece) -> bool {
        match step {
            Step::Change(Change::Put { value, .. }) => record_bytes(key, value) > self.freed_by(key),
            Step::Fragment { target: Target::Value(_), len, .. } => {
                record_bytes(key, &[]) + u64::from(*len) > self.freed_by(key)
            }
            Step::Fragment { target: Target::Row { index, subkey }, len, .. } => {
                let rows = self.keys.rows.table(Table::Rows);
                let old =
                    self.keys.collections().get(key).and_then(|it| rows.get(&it.id.row_key(*index, subkey)));
                old.is_none_or(|old| old.value.len() < *len as usize)
            }
            // The key's later pieces would count the replaced rows a second time.
            Step::Change(Change::Edit(edit)) if edit.base != Base::Own && !is_last => true,
            Step::Change(Change::Edit(edit)) => self.net_growth(key, edit) > 0,
            _ => false,
        }
    }

    /// The memory of the parts and locks of large commits.
    fn staged_bytes(&self) -> u64 {
        let rows = &self.keys.rows;
        let locks = if self.keys.locker.large() > 0 { rows.memory_of_tables([Table::Locks]) } else { 0 };
        rows.memory_of_tables([Table::Parts]) + locks
    }

    /// Checks that there is memory for staging `bytes` more. Returns the commit to which this one must give way, if any.
    fn check_staging(
        &self,
        id: TransactionId,
        bytes: u64,
        pending: &Pending,
    ) -> Result<Option<TransactionId>, Refusal> {
        let limits = self.limits();
        let staged = self.staged_bytes();
        let fits = self.bytes().saturating_add(pending.growth + bytes) <= limits.memory;
        // Waiting for memory follows the order of waiting for locks, so the two cannot form a cycle.
        if (!fits || staged > CROWDED_BYTES)
            && let Some(lowest) = self.keys.large_commits().staged().next().filter(|lowest| *lowest < id)
        {
            return Ok(Some(lowest));
        }
        if !fits && staged > STAGED_BYTES_MIN && bytes > limits.overdraft {
            return Err(Refusal::Full);
        }
        if staged > PARTITION_BYTES_MAX {
            Err(Refusal::TooLarge { limit: PARTITION_BYTES_MAX })
        } else {
            Ok(None)
        }
    }
}
