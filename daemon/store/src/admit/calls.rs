//! Admission control for [`Call`]s.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::codec::{Encode as _, decode_whole};
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::ids::SessionId;
use haystack_wire::layout::size::Size;
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::client::{Decline, Refusal, VALUE_LIMIT};
use haystack_wire::message::data::{
    Action, Call, Change, KEYS_MAX, KeyChange, OPERATIONS_MAX, Op, Remote, Response, TRANSACTION_BYTES_MAX,
    Test, Transaction, Verdict, Wanted, parse_number,
};
use haystack_wire::message::flush::Flush;
use haystack_wire::message::forward::{RECEIPT_BYTES_MAX, Receipt};
use haystack_wire::message::rows::EDITED_ROWS_MAX;
use haystack_wire::slot::slot_of;

use super::balance::Amount;
use super::edits::move_sources;
use super::times::{check_level, needs_level_10};
use super::{Admitted, Admitter, Request, cached_len, check_len, record_bytes};
use crate::fields::Fields;
use crate::keyspace::{Remotes, local_keys, remotes};
use crate::limits::REPLY_OVERHEAD;
use crate::pending::{Admission, Pending};
use crate::sessions::{Window, window};

/// Maximum locked keys per partition. Large commits, and Prepares that are appended but not yet applied, are not counted.
const LOCKS_MAX: u64 = 2 * KEYS_MAX as u64;
/// Reading a value copies up to about this many bytes. Longer values are shared.
const COPY_BYTES: u64 = 2048;
/// The most bytes that a transaction's reads may copy. Applying it would only find out afterwards that it is too large.
const COPIED_BYTES_MAX: u64 = 32 << 20;
/// The maximum size of a `Finish` call: a transaction's updates, plus the keys that it unlocks unchanged.
const FINISH_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + 128 * 1024;
/// Larger edits are refused while this many rows are appended but not applied. A leader applies all decided entries
/// at once, and the log's limit in bytes would allow over a million short rows.
const PENDING_ROWS_MAX: u64 = 32 << 10;
/// An edit of up to this many rows is admitted however many rows are pending.
const SMALL_EDIT_ROWS_MAX: u32 = 128;
/// Bytes of an operation's result, excluding its value.
const RESULT_OVERHEAD: u64 = 24;
/// A transaction with more operations than this is large: even its results without values count towards its session's
/// reply limit.
const SMALL_OPERATIONS_MAX: u64 = 1000;
/// Replies up to this size are cached even at the memory limit, so that clients can still release locks and delete
/// keys.
const SMALL_REPLY_BYTES: u64 = 256;
/// The longest value that a counter can have, in decimal.
const NUMBER: &[u8; 20] = b"-9223372036854775808";

/// Bytes of the rows that give a key a deadline, or a lock.
const fn row_bytes(key: &[u8]) -> u64 {
    Size::of_expiry(key.len()).unpacked()
}

impl Admitter<'_> {
    pub(super) fn admit_call(&self, bytes: &Bytes, pending: &mut Pending) -> Result<Admitted, Refusal> {
        let call = decode_whole(bytes, "call").map_err(|_| Refusal::Malformed)?;
        let limit =
            if matches!(call, Call::Finish { .. }) { FINISH_BYTES_MAX } else { TRANSACTION_BYTES_MAX };
        check_len(bytes.len(), limit)?;
        let mut rows = 0;
        let growth = match call {
            Call::Execute { session, seq, ack_below, transaction, remote } => {
                return self.admit_execute((session, seq), ack_below, &transaction, &remote, &[], pending);
            }
            Call::ExecuteFor { after, receipts, session, seq, ack_below, transaction, remote } => {
                check_len(receipts.iter().map(|receipt| receipt.reply.len()).sum(), RECEIPT_BYTES_MAX)?;
                let admitted =
                    self.admit_execute((session, seq), ack_below, &transaction, &remote, &receipts, pending)?;
                // Beyond the memory limit, admission relies on a trial evaluation, which the predecessors would falsify.
                if !after.is_empty()
                    && matches!(&admitted, Admitted::Append(it) if !self.fits(it.growth, 0, pending))
                    && !mutated!(self.keys.rows.limits, PipeliningExceedsLimit)
                {
                    return Err(Refusal::Declined(Decline::Predecessors));
                }
                return Ok(admitted);
            }
            Call::Flush { session, seq, ack_below, flush } => {
                return self.admit_flush(session, seq, ack_below, &flush);
            }
            Call::Add { session, seq, ack_below, write } => {
                return self.admit_blind_write((session, seq), ack_below, &write, pending);
            }
            Call::Prepare { id, growth, keys, .. } => {
                keys.iter().try_for_each(|wanted| self.check_sizes(&wanted.key, None))?;
                self.keys.rows.owns_all(keys.iter().map(|wanted| &wanted.key))?;
                // A client lets a `Prepare` wait only while it holds no lock in a later partition, so this cannot
                // deadlock.
                if let Some(key) = self.keys.locks().first_conflict(id, &keys) {
                    return Ok(Admitted::Wait(key.clone()));
                }
                if self.keys.locks().count() - self.keys.locker.large() + keys.len() as u64 > LOCKS_MAX
                    || self.keys.is_any_hiding(&keys)
                {
                    return Err(Refusal::Overloaded);
                }
                // This is the participant's only chance to refuse for memory, since it must accept the `Finish`.
                if !self.fits(growth.into(), 0, pending) && !self.may_replace(&keys, growth.into()) {
                    return Err(Refusal::Full);
                }
                u64::from(growth) + keys.iter().map(|wanted| row_bytes(&wanted.key)).sum::<u64>()
            }
            // A decided transaction must be applied, so no size or memory limit refuses it here.
            Call::Finish { updates, unchanged, .. } => {
                self.keys.rows.owns_all(updates.iter().map(|update| &update.key).chain(&unchanged))?;
                check_level(updates.iter().any(|update| needs_level_10(&update.change)), pending)?;
                rows = updates.iter().map(|update| update.change.edited_rows()).sum();
                let padded = updates.iter().filter_map(|update| match &update.change {
                    Change::Patch(patch) => Some(patch.growth),
                    _ => None,
                });
                // No primary partition decides on this many rows, or on this much padding.
                if rows > EDITED_ROWS_MAX || padded.sum::<usize>() > TRANSACTION_BYTES_MAX {
                    return Err(Refusal::Malformed);
                }
                bytes.len() as u64
            }
            // No limit refuses a recovery either: it is what releases the locks of a dead client.
            Call::Recover { id } => self.keys.rows.owned(id.primary).map(|_| REPLY_OVERHEAD)?,
            Call::Subscribe { slots, pattern, .. } => {
                self.keys.rows.has_slots(slots)?;
                if !self.keys.recorder.subscriptions.has_room_for(&pattern) {
                    return Ok(Admitted::Answer(Response::TooManyWatchers.into()));
                }
                0
            }
            // Only the leader proposes these. `EndSession`, for one, would drop decisions that are not delivered.
            Call::Tick { .. }
            | Call::SetOrigin { .. }
            | Call::Resume { .. }
            | Call::EndSession { .. }
            | Call::TrimHistory
            | Call::ExpireFields(_)
            | Call::Evict(_) => {
                return Err(Refusal::Forbidden);
            }
        };
        Ok(Admitted::Append(Admission { growth, rows: rows as u32, ..Admission::default() }))
    }

    /// No memory limit refuses a flush, since it frees memory.
    fn admit_flush(
        &self,
        id: SessionId,
        seq: u64,
        ack_below: u64,
        flush: &Flush,
    ) -> Result<Admitted, Refusal> {
        // The reply follows this slot in a split, so a partition without the slot has no reply either.
        let slot = Some(self.keys.rows.owned(flush.slot)?);
        if let Some(answer) = self.known_answer(id, seq, ack_below)? {
            return Ok(answer);
        }
        if let Some(key) = self.keys.blocks_flush(flush) {
            return Ok(Admitted::Wait(key));
        }
        let growth = REPLY_OVERHEAD + 2 * RESULT_OVERHEAD;
        Ok(Admitted::Append(Admission { slot, session: Some(id), growth, ..Admission::default() }))
    }

    /// Declines what would wait or might not fit. Admission can judge the equivalent transaction exactly.
    fn admit_blind_write(
        &self,
        (id, seq): (SessionId, u64),
        ack_below: u64,
        write: &BlindWrite,
        pending: &Pending,
    ) -> Result<Admitted, Refusal> {
        let key = &write.key;
        let slot = Some(self.keys.rows.owned_slot(key)?);
        if let Some(answer) = self.known_answer(id, seq, ack_below)? {
            return Ok(answer);
        }
        let longest =
            write.iter().flat_map(|(name, value)| value.into_iter().chain([name])).max_by_key(|it| it.len());
        self.check_sizes(key, longest.map(|word| &word[..]))?;
        let grown = Amount::of_blind_write(write).unpacked();
        let has_deadlines =
            Fields(&self.keys.rows).hash(key).is_some() && !mutated!(self.limits(), HsetKeepsDeadline);
        if has_deadlines || self.keys.locks().is_locked(key) || !self.fits(grown, 0, pending) {
            return Err(Refusal::Declined(Decline::BlindWrite));
        }
        Ok(Admitted::Append(Admission {
            slot,
            session: Some(id),
            growth: grown + REPLY_OVERHEAD + RESULT_OVERHEAD,
            sets: Some(0),
            rows: write.iter().count() as u32,
            ..Admission::default()
        }))
    }

    /// The answer to a call whose session has ended, or has cached its reply.
    fn known_answer(&self, id: SessionId, seq: u64, ack_below: u64) -> Result<Option<Admitted>, Refusal> {
        let session = match self.find_session(id) {
            Ok(session) => session,
            Err(outcome) => return Ok(Some(Admitted::Answer(outcome))),
        };
        if window(ack_below.max(session.map_or(1, |session| session.ack_below)), seq) != Window::Inside {
            return Err(Refusal::OutOfWindow);
        }
        Ok(session
            .and_then(|session| session.reply(seq))
            .map(|reply| Admitted::Answer(reply.answer.outcome())))
    }

    fn admit_execute(
        &self,
        (id, seq): (SessionId, u64),
        ack_below: u64,
        transaction: &Transaction,
        remote: &[Remote],
        receipts: &[Receipt],
        pending: &mut Pending,
    ) -> Result<Admitted, Refusal> {
        let is_allowed =
            transaction.keys().count() <= OPERATIONS_MAX && transaction.excessive_key_count().is_none();
        let (_, primary) = transaction.primary().filter(|_| is_allowed).ok_or(Refusal::Malformed)?;
        let session = match self.find_session(id) {
            Ok(session) => session,
            Err(outcome) => return self.keys.rows.owned(primary).map(|_| Admitted::Answer(outcome)),
        };
        let ack_below = ack_below.max(session.map_or(1, |session| session.ack_below));
        if window(ack_below, seq) != Window::Inside {
            return Err(Refusal::OutOfWindow);
        }
        // As for a write, the cached reply comes first: a transaction that has committed must never be refused.
        if let Some(reply) = session.and_then(|session| session.reply(seq)) {
            return Ok(Admitted::Answer(reply.answer.outcome()));
        }
        let remotes = remotes(remote);
        let slot =
            self.keys.rows.owns_all(local_keys(transaction, &remotes)).and(self.keys.rows.owned(primary))?;
        self.check_times(transaction, &remotes, pending)?;
        let mut rows = 0;
        if transaction.ops().any(|op| op.action.is_partial()) {
            self.check_edits(transaction)?;
            if !remote.is_empty() && transaction.adopts() {
                return Err(Refusal::Malformed);
            }
            pending.note_unacked(transaction);
            let local = transaction.ops().filter(|op| !remotes.contains_key(&op.key));
            rows = local.map(|op| op.action.edited_rows() as u32).sum();
            // A wait for hidden rows takes no place in the leader's queue, where it would hold up the other writers.
            if rows > SMALL_EDIT_ROWS_MAX && pending.rows >= PENDING_ROWS_MAX
                || transaction.ops().any(|op| self.keys.collections().awaits_cut(op))
            {
                return Err(Refusal::Overloaded);
            }
        }
        // Worst-case bytes of written records (`grown`) and of values in the cached reply (`pins`).
        let mut grown = 0;
        let mut pins = 0;
        let mut longest = 0;
        // Bytes of values that `Touch` rewrites. They count towards the session's reply limit, to bound how much data
        // its pending entries copy.
        let mut touched = 0;
        // Bytes of the keys and rows that are deleted in other partitions. The reply lists them, but they took more there.
        let mut deleted = 0;
        let mut copied = 0;
        let mut posts = 0;
        self.keys
            .prefetch_keys(transaction.then.iter().filter(|op| op.action.returns_value()).map(|op| &op.key));
        for Op { key, action } in transaction.ops() {
            let value = written_value(action);
            self.check_sizes(key, value)?;
            let len = value.map_or(0, <[u8]>::len) as u64;
            longest = longest.max(len);
            if let Action::Patch(patch) = action {
                // The cached reply of a later read may hold the patched value.
                longest = longest.max(patch.len.min(VALUE_LIMIT) as u64);
            }
            let stored = matches!(action, Action::Get | Action::GetNonEmpty | Action::Touch(_))
                .then(|| self.keys.rows.records().get(key));
            let stored = cached_len(stored.flatten());
            copied += stored.min(COPY_BYTES);
            // A `Get` may return what an earlier operation has written.
            pins += match (remotes.get(key), action) {
                (_, Action::Post { .. }) => {
                    posts = self.keys.watches().admit_post(transaction, pending.posts)?;
                    0
                }
                (Some(locked), Action::Get | Action::GetNonEmpty | Action::Touch(_)) => {
                    longest.max(locked.item.as_ref().map_or(0, |item| item.value.len() as u64))
                }
                (Some(_), Action::Delete | Action::Emptied(_)) => {
                    deleted += key.len() as u64;
                    0
                }
                (Some(_), Action::Edit(edit)) => {
                    let set: usize =
                        edit.rows.iter().filter(|row| row.value.is_some()).map(|row| row.encoded_len()).sum();
                    deleted += (key.len() + edit.encoded_len() - set) as u64;
                    set as u64
                }
                (Some(_), Action::Patch(patch)) => (key.len() + patch.encoded_len()) as u64,
                (Some(_), _) => key.len() as u64 + len,
                (None, Action::Get | Action::GetNonEmpty) => {
                    let coming = pending.index().writes(slot_of(key)).map_or(0, |writes| writes.longest);
                    longest.max(coming).max(stored)
                }
                (None, Action::Touch(_)) => {
                    touched += stored;
                    0
                }
                (None, _) => {
                    grown += self.growth_of(key, action, false);
                    0
                }
            };
        }
        if copied > COPIED_BYTES_MAX {
            return Err(Refusal::TooLarge { limit: TRANSACTION_BYTES_MAX as u64 });
        }
        // The client may hold locks while it waits here. That cannot deadlock, because the primary has the highest slot.
        if let Some(key) = local_keys(transaction, &remotes).find(|key| self.keys.locks().blocks_writes(key))
        {
            return Ok(Admitted::Wait(key.clone()));
        }
        let operations = transaction.ops().count() as u64;
        if operations * COPY_BYTES > COPIED_BYTES_MAX
            && self.copied_after_pending(transaction, pending) > COPIED_BYTES_MAX
        {
            return Err(Refusal::Overloaded);
        }
        let large_reply = if pins > SMALL_REPLY_BYTES { pins.min(TRANSACTION_BYTES_MAX as u64) } else { 0 };
        let large_receipts: u64 =
            receipts.iter().map(|it| it.reply.len() as u64).filter(|len| *len > SMALL_REPLY_BYTES).sum();
        let large_reply = large_reply + large_receipts;
        let pins = (pins + deleted).min(TRANSACTION_BYTES_MAX as u64);
        let results = RESULT_OVERHEAD * operations;
        let charged = pins + touched + if operations > SMALL_OPERATIONS_MAX { results } else { 0 };
        let request = Request { session, id, ack_below, slot };
        // The session's oldest operation is exempt from the reply limit: the client cannot acknowledge later replies
        // before it has this one. That operation may be a forwarded command that waits for this commit.
        if charged > SMALL_REPLY_BYTES
            && seq != ack_below
            && receipts.iter().all(|it| it.number.session != id)
        {
            self.check_pins(&request, charged, pending)?;
        }
        if !self.fits(grown + large_reply, 0, pending) {
            // Near the memory limit, refine the estimate by subtracting the records that the writes replace, and the
            // replies that the request acknowledges.
            let local = transaction.ops().filter(|op| !remotes.contains_key(&op.key));
            let sources = move_sources(transaction);
            grown = local.map(|op| self.growth_of(&op.key, &op.action, !sources.contains(&op.key))).sum();
            let freed = session.map_or(0, |session| session.freed(request.forgets_below(pending)));
            if !self.fits(grown + large_reply, freed, pending)
                && !self.may_exceed_limit(transaction, &remotes, grown, large_reply, large_receipts)
            {
                return Err(Refusal::Full);
            }
        }
        let receipts: u64 = receipts.iter().map(|it| it.encoded_len() as u64 + REPLY_OVERHEAD).sum();
        Ok(Admitted::Append(Admission {
            slot: Some(slot),
            session: Some(id),
            growth: grown + pins + REPLY_OVERHEAD + results + receipts,
            pins: charged,
            sets: Some(longest),
            opens: false,
            posts,
            rows,
        }))
    }

    /// Bytes that a transaction's reads may copy once the pending writes are applied.
    ///
    /// Pending values count only for repeated reads of a key. First reads copy no more than those writes contain, and
    /// counting them would let steady writes to a slot starve a transaction that reads many of the slot's keys.
    fn copied_after_pending(&self, transaction: &Transaction, pending: &mut Pending) -> u64 {
        let mut copied = 0;
        let mut seen = BTreeSet::new();
        for Op { key, action } in transaction.ops() {
            if matches!(action, Action::Get | Action::GetNonEmpty | Action::Touch(_)) {
                let stored = self.keys.rows.records().get(key).map_or(0, |record| record.value.len() as u64);
                let coming = pending.index().writes(slot_of(key)).map_or(0, |writes| writes.longest);
                let len = if coming > stored && !seen.insert(&key[..]) { coming } else { stored };
                copied += len.min(COPY_BYTES);
            }
        }
        copied
    }

    /// Bytes that an operation may add, minus what it replaces if `is_net`. Expiry changes and updates of existing
    /// counters count as 0, so a full partition can still renew locks and expire keys.
    fn growth_of(&self, key: &[u8], action: &Action, is_net: bool) -> u64 {
        match action {
            Action::Edit(edit) if is_net => return self.net_growth(key, edit),
            Action::Edit(edit) => return Amount::of_edit(key, edit).unpacked(),
            Action::Patch(patch) => {
                let record = patch.source.as_ref().map_or(0, |_| record_bytes(key, &[]));
                return self.growth(Amount::of_bytes(record + patch.growth as u64), Amount::default());
            }
            _ => {}
        }
        let Some(value) = written_value(action) else { return 0 };
        let old = is_net.then(|| self.keys.rows.records().get(key)).flatten();
        match action {
            Action::Increment(_) if old.is_some() => 0,
            Action::Put { .. } if old.is_some_and(|old| is_number(old.value)) && is_number(value) => 0,
            Action::Put { expiry, .. } if expiry.new_ttl_ms().is_some() && old.is_none() => {
                record_bytes(key, value) + row_bytes(key)
            }
            _ => record_bytes(key, value).saturating_sub(old.map_or(0, |_| self.freed_by(key))),
        }
    }

    /// Whether the memory limit allows a command that adds `grown` bytes and frees `freed` bytes.
    fn fits(&self, grown: u64, freed: u64, pending: &Pending) -> bool {
        let used = self.bytes().saturating_add(pending.growth);
        grown == 0 || used.saturating_add(grown) <= self.limits().memory.saturating_add(freed)
    }

    /// Whether a full partition admits a transaction that may add `grown` bytes of records and `reply` bytes of cached
    /// replies, of which `receipts` bytes are in receipts. A trial evaluation must leave the records no larger.
    fn may_exceed_limit(
        &self,
        transaction: &Transaction,
        remotes: &Remotes<'_>,
        grown: u64,
        reply: u64,
        receipts: u64,
    ) -> bool {
        let (verdict, changes) = self.keys.evaluate(transaction, remotes);
        let mut added = Amount::default();
        let mut removed = Amount::default();
        let mut cached = verdict.encoded_len() as u64 + receipts;
        let mut unacked_added = 0;
        let mut unacked_removed = 0;
        let mut overhead = Amount::default();
        for KeyChange { key, change, .. } in changes {
            match (remotes.get(key), &change) {
                (Some(locked), Change::Delete | Change::Emptied(_)) => {
                    let freed = locked.item.as_ref().map_or(0, |item| item.value.len() as u64);
                    cached = cached.saturating_sub(freed + RESULT_OVERHEAD);
                }
                (Some(_), _) => cached += (key.len() + change.encoded_len()) as u64,
                (None, Change::Delete | Change::Emptied(_)) => removed += self.held_by(key),
                (None, Change::Put { value, .. }) => {
                    added += Amount::of_bytes(record_bytes(key, value));
                    removed += self.held_by(key);
                }
                (None, Change::Edit(edit)) => {
                    let (more, less) = self.balance_of(key, edit);
                    added += more + self.moved_by(edit);
                    removed += less;
                    if key.starts_with(UNACKED_PREFIX.as_bytes()) {
                        unacked_added += more.unpacked();
                        unacked_removed += less.unpacked();
                        overhead += Amount::of_unacked_headers(key, edit);
                    }
                }
                (None, Change::Patch(patch)) => {
                    added += Amount::of_bytes(patch.growth as u64);
                    if let Some(source) = &patch.source {
                        let moved = self.keys.rows.records().get(source).map_or(&[][..], |it| it.value);
                        added += Amount::of_bytes(record_bytes(key, moved));
                        removed += self.held_by(key);
                    }
                }
                (None, Change::Expire(_) | Change::Touch(_)) => {}
            }
        }
        // Consumers must be able to drain a full partition, although an unacknowledged delivery is slightly larger than
        // its popped element.
        if added.unpacked() - unacked_added < removed.unpacked() - unacked_removed {
            removed += overhead;
        }
        let is_no_larger = self.growth(added, removed) == 0;
        if reply == 0 && is_no_larger && self.is_pinned_edit(transaction, matches!(verdict, Verdict::Then(_)))
        {
            return true;
        }
        // Pending entries can change the outcome, so the overdraft must cover the worst case. A transaction that only
        // moves values into its reply needs none, and therefore works however far the node is over its limit.
        let fits_overdraft = grown + reply <= self.limits().overdraft;
        if grown == 0 {
            fits_overdraft || added.unpacked() + cached <= removed.unpacked()
        } else {
            fits_overdraft && is_no_larger
        }
    }

    /// Whether a transaction edits collections, and can only do what its trial evaluation did, or nothing. `has_held`
    /// says whether its conditions held in that trial.
    fn is_pinned_edit(&self, transaction: &Transaction, has_held: bool) -> bool {
        let Transaction { conditions, then, otherwise } = transaction;
        if !otherwise.is_empty() || !then.iter().any(|op| op.action.is_partial()) {
            return false;
        }
        if !has_held {
            // A key never returns to an earlier version.
            return conditions.iter().any(|it| {
                matches!(it.test, Test::Version(version) if version.index < self.keys.rows.applied)
                    && self.keys.rows.owned_slot(&it.key).is_ok()
                    && !it.test.holds(self.keys.item(&it.key, false, self.keys.rows.clock).as_ref())
            });
        }
        let pinned: BTreeSet<_> = conditions
            .iter()
            .filter(|it| matches!(it.test, Test::Version(_) | Test::Absent))
            .map(|it| &it.key)
            .collect();
        then.iter().all(|op| pinned.contains(&op.key) || matches!(op.action, Action::Post { .. }))
    }

    /// Whether a full partition admits a `Prepare` whose `growth` may only replace the records that it locks. The call
    /// does not say which keys will be written, so the overdraft bounds the growth that a wrong guess allows.
    fn may_replace(&self, keys: &[Wanted], growth: u64) -> bool {
        let replaceable = |Wanted { key, .. }: &Wanted| {
            let value = self.keys.rows.records().get(key)?.value;
            // Clients announce the longest number for an increment.
            Some((key.len() + if is_number(value) { NUMBER.len() } else { value.len() }) as u64)
        };
        growth <= self.limits().overdraft && growth <= keys.iter().filter_map(replaceable).sum()
    }
}

fn is_number(value: &[u8]) -> bool {
    parse_number(value).is_some()
}

/// The longest value that an operation may write.
fn written_value(action: &Action) -> Option<&[u8]> {
    match action {
        Action::Put { value, .. } => Some(value),
        Action::Increment(_) => Some(NUMBER),
        Action::Edit(_)
        | Action::Patch(_)
        | Action::GetNonEmpty
        | Action::Get
        | Action::Post { .. }
        | Action::Inspect
        | Action::Delete
        | Action::Emptied(_)
        | Action::Expire(_)
        | Action::Touch(_) => None,
    }
}
