//! Runs units in the bulk lane (docs/internals/redis.md#the-bulk-lane).
//!
//! Each unit runs alone, and in no queue of keys: a unit that waits for memory must not delay one that could free some.
//!
//! The unit runs as an optimistic transaction like any other:
//!
//! 1. It reads in pages, which must all find the same version of a collection. A transaction that only reads validates
//!    its keys afterwards, so its reply is from one instant.
//! 2. After a conflict it takes a renewable latch, which each further page extends to its keys. It gives the latch up if
//!    it must wait for memory or a read stalls, since that could be a deadlock. A transaction that only reads pins its
//!    collections (`optimistic/pins.rs`), and then lets the writers go on.
//! 3. It sends a large commit. Without a latch, a result of up to 16,000 keys and 2 MiB is an ordinary commit. A unit that only
//!    overwrites strings skips the read.
//!
//! The timeout applies to each request, and is at least 2.7 s. One step of the thread counts as 500 ms at most, so that a
//! long evaluation does not use up the timeouts of the lane's requests. A unit ends after 10 minutes unless it is
//! committing. If its client leaves, the unit is cancelled unless its commit is decided.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client_core::data::{LargeCommit, Request};
use haystack_commands::buffer::costs;
use haystack_wire::Instant;
use haystack_wire::message::data::{Action, Expiry, Op, Transaction};

use super::Executor;
use super::states::{State, WaitFor};
use crate::execution::backend::{Backend, ConnectionId, Failure, Outcome, Owner, too_much_data};
use crate::execution::optimistic::{check_key_count, fits_bulk_entry, unacked_filter};
use crate::execution::reservations::{RETRY_PERIOD, Wait, no_memory};
use crate::execution::unit::{Contention, Kind, Step, Unit};

/// The longest time for which a unit tries to commit, however many conflicts it has.
const UNIT_TIME_MAX: Duration = Duration::from_secs(600);
/// The memory of a key in a commit that reads nothing.
const WRITTEN_KEY_BYTES: usize = 320;

/// The least memory that a word of a write takes in the bulk lane, in addition to its request.
pub(crate) const WRITTEN_WORD_BYTES: usize = costs::WRITTEN_ROW / 2;

type Answers = Vec<(usize, Outcome)>;

#[derive(Debug, Default)]
pub(crate) struct Bulk {
    /// The most that one read may return.
    pub(crate) answer_bytes: usize,
    /// The transactions that wait for more memory, each with the answers that have arrived meanwhile.
    pub(super) paused: BTreeMap<u64, Answers>,
    /// When the units and transactions that wait for memory ask for it again.
    pub(super) retry_at: Option<Instant>,
}

/// How a unit that needs no read is committed.
enum Blind {
    /// As a native transaction, which costs a fifth as much for each key as a large commit.
    Entry,
    Large(Transaction),
}

/// `None` unless the unit only overwrites keys and posts messages, or deletes keys within one entry. It cannot conflict.
fn blind_writes(backend: &mut Backend, unit: &mut Unit) -> Result<Option<Blind>, Failure> {
    if !unit.is_direct() || !unit.writes() || !unit.steps.iter().all(Step::is_unconditional) {
        return Ok(None);
    }
    let mut transaction = unit.transaction(backend)?;
    let returns_no_value = |op: &Op| matches!(op.action, Action::Put { .. } | Action::Delete);
    if transaction.then.iter().all(returns_no_value) && fits_bulk_entry(&transaction, &backend.limits) {
        return Ok(Some(Blind::Entry));
    }
    let mut bytes = 0;
    let is_blind = |op: &Op| match &op.action {
        Action::Put { value, expiry } => {
            bytes += op.key.len() + value.len();
            *expiry != Expiry::Keep
        }
        action => matches!(action, Action::Post { .. }),
    };
    if !transaction.then.iter().all(is_blind) || unacked_filter(backend, &transaction).is_some() {
        return Ok(None);
    }
    // Only the last write to a key counts. The sort is stable, and a post stays last.
    transaction.then.reverse();
    transaction
        .then
        .sort_by(|a, b| (a.action.expiry().is_none(), &a.key).cmp(&(b.action.expiry().is_none(), &b.key)));
    transaction.then.dedup_by(|a, b| a.key == b.key);
    check_key_count(transaction.then.len(), backend.limits.keys)?;
    if bytes > backend.limits.commit_bytes {
        Err(too_much_data(&backend.limits).into())
    } else {
        Ok(Some(Blind::Large(transaction)))
    }
}

impl Executor {
    /// Takes a unit from another gateway, and returns its owner in this lane. It must have a reservation.
    pub(crate) fn accept(&mut self, backend: &Backend, old: Unit) -> ConnectionId {
        let now = backend.now;
        let owner = self.next_owner(backend);
        let unit = Unit {
            kind: if old.lingers_until().is_some() { Kind::Atomic(Vec::new()) } else { old.kind },
            route: old.route,
            submitted: now,
            uncertain_keys: old.uncertain_keys,
            footprint: old.footprint,
            contention: Contention { is_contested: old.contention.busy_keys != 0, ..Contention::default() },
            ..Unit::new(owner, old.steps, now + UNIT_TIME_MAX)
        };
        // Parsing about doubles the memory of short words.
        let bytes = unit.reservation().map_or(0, |(it, bulk)| (2 * bulk.request_bytes).min(it.limit() / 2));
        self.states.wait(unit, WaitFor::Memory(bytes));
        self.bulk.retry_at = Some(now);
        owner
    }

    /// Keeps a long step of the lane from being taken for a deadlock of its transactions.
    pub(crate) fn excuse_silence(&mut self, delay: Duration) {
        self.txns.running.values_mut().for_each(|txn| txn.latch.excuse_silence(delay));
    }

    /// Starts the units, and continues the transactions, whose memory is available. Ends the waits that must end.
    pub(super) fn retry_reservations(&mut self, backend: &mut Backend) {
        if self.bulk.retry_at.take_if(|at| *at <= backend.now).is_none() {
            return;
        }
        for id in self.bulk.paused.keys().copied().collect::<Vec<_>>() {
            let answers = self.bulk.paused.remove(&id).unwrap_or_default();
            self.reserve_for_txn(backend, id);
            answers.into_iter().for_each(|(part, outcome)| self.handle_txn(backend, (id, part), outcome));
        }
        for owner in self.states.owners(|state| matches!(state, State::Waiting(_, WaitFor::Memory(_)))) {
            if let Some(State::Waiting(unit, WaitFor::Memory(bytes))) = self.states.take(owner)
                && let Some(unit) = self.reserve_for_unit(backend, unit, bytes)
            {
                self.admit_bulk(backend, unit);
            }
        }
    }

    /// Returns a unit that has not started, if it has got this much memory. Otherwise it waits or fails.
    fn reserve_for_unit(&mut self, backend: &Backend, unit: Unit, bytes: usize) -> Option<Unit> {
        let now = backend.now;
        let Some((reservation, bulk)) = unit.reservation() else { return Some(unit) };
        reservation.keep(bulk.request_bytes);
        if let Err(failure) = reservation.check(bytes) {
            self.finish(backend, unit, Err(failure));
            return None;
        }
        if reservation.try_set(bytes) {
            return Some(unit);
        }
        match reservation.review(now) {
            Wait::Continues => {}
            Wait::Yields => reservation.release_spare(),
            Wait::Ends => {
                self.finish(backend, unit, Err(no_memory()));
                return None;
            }
        }
        self.states.wait(unit, WaitFor::Memory(bytes));
        self.bulk.retry_at.get_or_insert(now + RETRY_PERIOD);
        None
    }

    pub(super) fn admit_bulk(&mut self, backend: &mut Backend, mut unit: Unit) {
        if let Some(deferred) = unit.make_bulk().steps.take() {
            match deferred.0(std::mem::take(&mut unit.steps)) {
                Ok(steps) => unit.steps = steps,
                Err(error) => return self.finish(backend, unit, Err(error.into())),
            }
        }
        unit.review_method(backend);
        let mut bytes = 0;
        if let Some((reservation, bulk)) = unit.reservation() {
            if unit.calls().next().is_some() {
                // The interpreter needs the memory that the unit would reserve ahead.
                reservation.expect(0);
            }
            let answer_bytes = if unit.is_direct() && unit.writes() { 0 } else { self.bulk.answer_bytes };
            // The maps of a transaction with too many keys could exhaust the memory unnoticed.
            bytes = unit.parsed_bytes()
                + unit.key_uses().min(backend.limits.keys) * WRITTEN_KEY_BYTES
                + unit.expected_write_bytes().max(answer_bytes);
            bytes = bytes.max(bulk.needed_bytes);
        }
        let Some(mut unit) = self.reserve_for_unit(backend, unit, bytes) else { return };
        match blind_writes(backend, &mut unit) {
            Ok(Some(Blind::Entry)) => {
                unit.reservation().inspect(|(it, _)| it.commit(bytes));
                self.start_direct(backend, unit);
            }
            Ok(Some(Blind::Large(transaction))) => {
                unit.reservation().inspect(|(it, _)| it.commit(bytes));
                let request = Request::Large(Box::new(LargeCommit { transaction, ..LargeCommit::default() }));
                backend.submit(Owner::Direct(unit.owner), request, unit.deadline);
                self.states.set(unit.owner, State::Direct(unit, None));
            }
            Ok(None) => self.start_txn(backend, vec![unit]),
            Err(failure) => self.finish(backend, unit, Err(failure)),
        }
    }

    /// Reserves the memory for a transaction's next step, if its unit has a reservation. If that must wait, the transaction is
    /// paused, or starts again later.
    pub(super) fn reserve_for_txn(&mut self, backend: &mut Backend, id: u64) {
        let Some((txn, mut cx)) = self.txns.enter(backend, id) else { return };
        let Some((reservation, bulk)) = txn.units[0].reservation() else { return };
        if !txn.phase.may_abandon() {
            return reservation.commit(txn.final_bytes());
        }
        let answer_bytes = if txn.phase.is_reading() { self.bulk.answer_bytes } else { 0 };
        let bytes = txn.footprint(answer_bytes);
        reservation.keep(bulk.request_bytes);
        let failure = match reservation.check(bytes) {
            Err(failure) => failure,
            Ok(()) if reservation.try_set(bytes) => return,
            Ok(()) => match reservation.review(cx.now) {
                // A read is in flight already, so its transaction may pause only with room for the answer.
                Wait::Continues
                    if !txn.phase.is_reading() || txn.footprint(answer_bytes / 2) <= reservation.bytes() =>
                {
                    // The unit that will free memory may be waiting for this transaction's keys.
                    txn.yield_latch(&mut cx);
                    self.bulk.retry_at.get_or_insert(cx.now + RETRY_PERIOD);
                    self.bulk.paused.entry(id).or_default();
                    return;
                }
                Wait::Continues | Wait::Yields => {
                    return self.advance(backend, id, |txn, _| Ok(txn.restart(bytes)));
                }
                Wait::Ends => no_memory(),
            },
        };
        // Bulk work that makes progress must not extend a wait for memory.
        self.states.cancelled.insert(txn.units[0].owner);
        self.end_txn(backend, id, Some(failure));
    }
}
