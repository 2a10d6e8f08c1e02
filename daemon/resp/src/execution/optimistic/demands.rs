//! Reads local data for a suspended script.
//!
//! When `redis.call` misses data, the interpreter writes a *demand* to its pipe, and blocks until the optimistic
//! transaction answers with a *supply*. The command then runs again. A write cannot be undone, so its unknown keys are
//! demanded beforehand. Supplied keys are validated like any others, further rows must have the version that the
//! transaction read first, and a supply never replaces a key that the transaction has written.
//!
//! A demand costs up to four context switches, whereas guessing costs one round trip and one run of the script for all
//! misses of a pass. The transaction therefore declines a demand if another daemon leads the key's partition, or after
//! many demands. It also declines one that waits for a locked key, since the batch's other scripts would wait with it.
//! A marker (`executor/markers.rs`) tells such a read from one that a busy host delays.
//!
//! Whatever is unusual about a demand, the transaction declines it. The script then guesses, and the end of the pass handles
//! the miss.

use bytes::Bytes;
use haystack_commands::buffer::{Misses, Needs};
use haystack_commands::script::{Demand, Supply};
use haystack_instrument::mutated;

use super::passes::read_rows_ahead;
use super::read_ahead::keys_ahead;
use super::{Context, Phase, Txn};
use crate::execution::backend::{Backend, Outcome, Reader};
use crate::execution::snapshot::{Mode, Round, Seen};

/// The demands of one script in the first pass. Each pass doubles them.
const DEMANDS_MIN: u32 = 16;
const DOUBLINGS_MAX: u32 = 6;
/// A larger key is left to the next pass, since a script's limits grow only with the input that it starts with.
const KEY_BYTES_MAX: usize = 128 << 10;

fn is_local(backend: &Backend, key: &[u8]) -> bool {
    backend.partition(key).is_some_and(|group| backend.leads(group))
}

impl Txn {
    /// How many demands a script of this pass may make.
    pub(super) fn demands_allowed(&self) -> u32 {
        // A listing must not show a key that the script then finds deleted, so its keys are read between passes.
        let is_allowed = !self.fallbacks.is_suspect
            && self.inputs.listings.is_empty()
            && self.units.iter().all(|unit| unit.uncertain_keys.is_empty() && unit.guessed_failure.is_none());
        if is_allowed { DEMANDS_MIN << self.attempt.passes.min(DOUBLINGS_MAX) } else { 0 }
    }

    /// Starts the read for a demand, unless the transaction declines it.
    pub(in crate::execution) fn handle_demand(&mut self, cx: &mut Context<'_>, demand: Demand) {
        if let Some(needs) = self.plan_demand(cx, demand) {
            let wants = self.wants_of_missed(&needs);
            self.phase = Phase::Supplying(self.round(cx, Mode::Peek, wants), needs);
        }
    }

    fn plan_demand(&self, cx: &Context<'_>, Demand { script, mut needs, .. }: Demand) -> Option<Needs> {
        let buffer = &self.evaluation.buffer;
        let mut calls = self.evaluation.scripts(&self.units).map(|(call, _)| call);
        let call = calls.nth(script)?;
        let is_hot = |key: &Bytes| !buffer.has(key) && cx.contended.has(cx.now, key);
        let is_readable = |key: &Bytes| {
            call.may_use(key)
                && is_local(cx.backend, key)
                && !(self.may_requeue() && is_hot(key))
                && !self.would_stall(cx, key)
        };
        let is_sound = buffer.can_supply(&needs) || mutated!(cx.backend, SupplyOmitsWrites);
        if !is_sound || !needs.keys().all(is_readable) {
            return None;
        }
        let later: Vec<_> = calls.filter(|it| it.hash == call.hash && it.action == call.action).collect();
        let mut ahead = keys_ahead(&self.inputs, &needs, (script, call), &later);
        ahead.retain(|key, _| !buffer.has(key) && !is_hot(key) && is_local(cx.backend, key));
        read_rows_ahead(&mut needs, self.attempt.passes + self.attempt.supplies + 1, later.len() as u32);
        ahead.append(&mut needs);
        (self.inputs.needs.len() + ahead.len() <= self.inputs.limits.probed_keys).then_some(ahead)
    }

    pub(super) fn on_demand_read(
        &mut self,
        cx: &mut Context<'_>,
        (mut round, needs): (Round, Needs),
        part: usize,
        outcome: Outcome,
    ) {
        if round.handle_answer(cx.backend, part, outcome).is_err()
            || self.read_bytes + round.bytes > self.inputs.limits.result_bytes
        {
            return cx.backend.cancel_reads(Reader::Txn(self.id));
        }
        if round.is_complete() {
            self.measure(cx.now, &mut round.seen);
            self.follow(cx, needs.keys().zip(&mut round.seen));
        }
        let is_usable = |(key, new): (&Bytes, &Seen)| {
            new.bytes() <= KEY_BYTES_MAX
                && (self.inputs.seen.get(key).is_none_or(|old| old.version() == new.version())
                    || mutated!(cx.backend, SupplyMixesVersions))
        };
        if !round.is_complete() {
            self.phase = Phase::Supplying(round, needs);
        } else if needs.keys().zip(&round.seen).all(is_usable) {
            self.add_demanded(cx, needs, round);
        }
    }

    /// Adds a read to the transaction's inputs, so that the commit or the validation covers it.
    fn add_demanded(&mut self, cx: &Context<'_>, needs: Needs, round: Round) {
        let mut supply = Supply::default();
        for ((key, need), seen) in needs.iter().zip(&round.seen) {
            supply.add(key, seen.clone().into_entry(), seen.collection.as_ref(), need.value);
            self.read_bytes += key.len() + seen.bytes();
        }
        self.attempt.is_atomic &= needs.keys().all(|key| self.inputs.needs.contains_key(key))
            || mutated!(cx.backend, SupplyUnvalidated);
        self.note_first_missed(&needs);
        self.inputs
            .supplement(&Misses { needs, ..Misses::default() }, round.seen, |key| self.scopes.covers(key));
        self.evaluation.buffer.take_supply(supply.clone());
        self.phase = Phase::Supplied(supply);
        self.attempt.supplies += 1;
    }

    /// Ends a suspension. A read that is still in flight is given up.
    pub(in crate::execution) fn take_supply(&mut self, backend: &mut Backend) -> Supply {
        if self.phase.is_supplying() {
            backend.cancel_reads(Reader::Txn(self.id));
        }
        // The first scripts read for the later ones. If that used up the transaction's time, the next transaction would
        // repeat the reads.
        if self.evaluation.position() == (0, 0) {
            self.attempt.pass_start = backend.now;
        }
        if let Phase::Supplied(supply) = std::mem::take(&mut self.phase) { supply } else { Supply::default() }
    }
}
