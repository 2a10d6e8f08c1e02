//! Lets a long read give up its latch at once, and read pinned versions of its collections
//! (daemon/store/src/pins.rs).
//!
//! A long read of a collection that keeps changing would conflict forever, and a latch for all its pages would stop the
//! writers. So after its first conflict, an optimistic transaction that only reads holds its latch for one round of
//! reads. In that round it asks the leaders to pin the versions that it finds, and it reads the further pages as of
//! those versions. Every page states its version, so a lost pin is an ordinary conflict, after which the transaction
//! keeps its latch until it ends.

use super::{Context, Purpose, Txn, TxnResult};
use crate::execution::snapshot::{Mode, Round, Seen, Wants};

impl Txn {
    /// Continues after the round that has asked for the pins. Its versions must have existed together, and only now can
    /// that be checked, since the writers are about to go on.
    pub(super) fn on_pinned(&mut self, cx: &mut Context<'_>, round: Round) -> TxnResult {
        if round.is_atomic() {
            return self.evaluate_pinned(cx, round.into_seen());
        }
        let wants = Wants::versions_of(self.inputs.needs.keys());
        Ok(self.begin_round(cx, Mode::Confirmed, wants, Purpose::CheckPins(round.into_seen())))
    }

    pub(super) fn on_pins_checked(
        &mut self,
        cx: &mut Context<'_>,
        check: &Round,
        seen: Vec<Seen>,
    ) -> TxnResult {
        if check.seen.iter().zip(&seen).all(|(new, old)| new.is_unchanged_since(old)) {
            self.evaluate_pinned(cx, seen)
        } else {
            // The transaction keeps its latch, and validates its reads at the end like any other.
            self.attempt.is_pinned = false;
            self.begin_evaluation(cx, seen, false)
        }
    }

    /// Every further answer states its version, so a lost pin is a conflict like any other.
    fn evaluate_pinned(&mut self, cx: &mut Context<'_>, seen: Vec<Seen>) -> TxnResult {
        self.release(cx);
        self.begin_evaluation(cx, seen, true)
    }
}
