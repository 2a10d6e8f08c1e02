//! Lets a read of keys that keep changing finish without delaying their writers.
//!
//! A read of several rounds conflicts with every write between them, and a latch for all its rounds would stop the
//! writers. So after a conflict, it asks the leaders to *pin* the versions that its first round finds
//! (daemon/store/src/pins.rs), and reads further rows as of those versions. It takes effect in that first round. Every
//! answer states its version, so a lost pin is an ordinary conflict.
//!
//! Across partitions, the first round reads the changing partition last, and a second round checks the others. If their
//! keys are unchanged, they had these values when the last partition was read.
//!
//! If keys change in several partitions, the transaction takes a latch for those two rounds. If pins do not suffice, as for
//! a script that keeps discovering keys, or if time is short, it holds a latch until it ends.

use bytes::Bytes;
use haystack_commands::buffer::Needs;
use haystack_instrument::mutated;
use haystack_wire::Instant;

use super::contention::CONTENDED_TIME;
use super::evaluation::Evaluation;
use super::{Attempt, Context, Progress, Purpose, Txn, TxnResult, changed_keys};
use crate::execution::snapshot::{Mode, Round, Seen, Wants};
use crate::execution::unit::Kind;

/// A read takes a latch after this many failed attempts.
const UNLATCHED_FAILURES_MAX: u32 = 2;

impl Txn {
    /// Whether the transaction only reads, and has delayed no writer so far.
    pub(super) fn is_unlatched_read(&self) -> bool {
        let [unit] = &self.units[..] else { return false };
        !unit.contention.is_queued
            && !matches!(unit.kind, Kind::Watch)
            && self.latch.count == 0
            && self.scopes.is_empty()
            && !unit.writes()
    }

    /// The key that is most likely to change during a read, if any has done so of late.
    pub(super) fn hottest_key(&self, cx: &Context<'_>) -> Option<&Bytes> {
        // Most reads of one partition take one round, with which no write can conflict.
        let has_rounds = !cx.contended.is_empty() && self.inputs.spans_partitions(cx.backend);
        let until =
            |key| cx.changing.get(key).copied().max(has_rounds.then(|| cx.contended.until(key)).flatten());
        let marked = self.inputs.needs.keys().filter_map(|key| Some((until(key)?, key)));
        marked.max().filter(|(until, _)| cx.now < *until).map(|(_, key)| key)
    }

    /// Begins another attempt without a latch, unless that would probably fail too.
    pub(super) fn retry_with_pins(&mut self, cx: &mut Context<'_>, changed: &[Bytes]) -> Option<Progress> {
        self.fallbacks.unlatched_failures += 1;
        let partition = |key: &Bytes| cx.backend.partition(key);
        // A second attempt that may well fail too is left out if it would take long.
        let is_doubtful = !self.attempt.is_atomic || self.units[0].contention.outlasts_pins;
        let is_costly = self.is_slow(cx.now) || self.policy().reads_in_pages;
        let is_promising = self.is_unlatched_read()
            && self.fallbacks.unlatched_failures < UNLATCHED_FAILURES_MAX
            && changed.iter().all(|key| partition(key) == partition(&changed[0]))
            && !(is_doubtful && is_costly);
        if !is_promising {
            return None;
        }
        for key in changed {
            cx.changing.insert(Bytes::copy_from_slice(key), cx.now + CONTENDED_TIME, key.len());
        }
        Some(self.read_pinned(cx))
    }

    /// Whether the next latch may end as soon as the versions are pinned. That may cost a further attempt.
    pub(super) fn may_pin_under_latch(&self, now: Instant) -> bool {
        self.latch.count == 0
            && self.units.iter().all(|unit| !unit.writes() && !unit.contention.outlasts_pins)
            && (self.policy().times_each_request || !self.is_slow(now))
    }

    pub(super) fn read_pinned(&mut self, cx: &mut Context<'_>) -> Progress {
        self.attempt = Attempt { is_pinned: true, ..Attempt::default() };
        self.evaluation = Evaluation::default();
        self.read(cx, Mode::Confirmed)
    }

    /// What to request for data that an evaluation has missed.
    pub(super) fn wants_of_missed(&self, missed: &Needs) -> Wants {
        let mut wants = Wants::from(missed);
        wants.continue_from(&self.inputs.seen);
        if self.attempt.is_pinned {
            wants.pin(|key| self.inputs.pinning_of(key));
        }
        wants
    }

    /// Continues after the round that has asked for the pins. Its versions must have existed together, and only now can
    /// that be checked, since the writers go on.
    pub(super) fn on_pinned(&mut self, cx: &mut Context<'_>, round: Round) -> TxnResult {
        let (checked, keys): (Vec<_>, Vec<_>) =
            self.inputs.needs.keys().enumerate().filter(|(at, _)| !round.has_read_last(*at)).unzip();
        if round.is_atomic() || checked.is_empty() || mutated!(cx.backend, PinnedReadUnchecked) {
            return self.evaluate_pinned(cx, round.into_seen());
        }
        let wants = Wants::versions_of(keys);
        Ok(self.begin_round(cx, Mode::Confirmed, wants, Purpose::CheckPins(round.into_seen(), checked)))
    }

    pub(super) fn on_pins_checked(
        &mut self,
        cx: &mut Context<'_>,
        check: &Round,
        seen: Vec<Seen>,
        checked: &[usize],
    ) -> TxnResult {
        let keys = Vec::from_iter(self.inputs.needs.keys());
        let changed = changed_keys(checked.iter().map(|at| (keys[*at], &seen[*at])), check);
        if changed.is_empty() {
            return self.evaluate_pinned(cx, seen);
        }
        self.attempt.is_pinned = false;
        if self.latch.is_held() {
            // The transaction keeps its latch, and validates its reads at the end like any other.
            self.begin_evaluation(cx, seen, false)
        } else {
            self.on_changed(cx, &changed)
        }
    }

    fn evaluate_pinned(&mut self, cx: &mut Context<'_>, seen: Vec<Seen>) -> TxnResult {
        self.release(cx);
        self.begin_evaluation(cx, seen, true)
    }
}
