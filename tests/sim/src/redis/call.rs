//! The timing and outcome of a call, as its client knows them.

use crate::check::{Check, ensure};

/// A write's outcome, as known to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    Unknown,
    Applied,
    Never,
}

/// What a client knows about one of its calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) start: u64,
    /// The time of the reply, or `u64::MAX` if the call may still take effect.
    pub(super) end: u64,
    pub(super) outcome: WriteOutcome,
}

impl Call {
    pub(super) const fn new(start: u64) -> Self {
        Self { start, end: u64::MAX, outcome: WriteOutcome::Unknown }
    }

    pub(super) fn finish(&mut self, now: u64, outcome: WriteOutcome) {
        if outcome != WriteOutcome::Unknown {
            self.end = now;
            self.outcome = outcome;
        }
    }

    pub(super) fn is_acknowledged(self) -> bool {
        self.outcome == WriteOutcome::Applied
    }

    pub(super) const fn precedes(self, other: Self) -> bool {
        self.end < other.start
    }

    /// Checks the outcome of a write against how often it took effect.
    pub(super) fn check_effects(self, write: &impl std::fmt::Debug, times: usize) -> Check {
        ensure!(
            self.outcome != WriteOutcome::Never || times == 0,
            Definite,
            "the failed {write:?} took effect"
        );
        ensure!(
            times == 1 || times == 0 && !self.is_acknowledged(),
            Once,
            "{write:?} took effect {times} times"
        );
        Ok(())
    }
}

/// Checks that no call took effect after one that started only when it had ended.
pub(super) fn check_real_time(what: &str, order: impl Iterator<Item = Call>) -> Check {
    let mut latest_start = 0;
    for call in order {
        ensure!(
            latest_start <= call.end,
            Linearizable,
            "in {what}, {call:?} follows a call from {latest_start}"
        );
        latest_start = latest_start.max(call.start);
    }
    Ok(())
}
