//! Chooses the memory of a bulk unit's interpreter (daemon/commands/src/script/allowance.rs).

use haystack_commands::script::Allowance;
use haystack_memory::{Budget, Use};

/// The first allowance of a script without data.
const FIRST_BYTES_MIN: usize = 16 << 20;
/// A first run gets this part of the free memory if that is more, so that a large host rarely needs a second.
const FIRST_DIVISOR: usize = 8;
/// Memory is short while more than one part in this many of the attainable memory is borrowed.
const SHORTAGE_DIVISOR: usize = 4;

/// The latest allowance of a unit's scripts. Later passes and attempts start from it.
#[derive(Debug, Default)]
pub(crate) struct Sizing {
    allowance: Allowance,
    /// Whether a script has exceeded that allowance.
    is_exceeded: bool,
    /// Whether that allowance was all that the budget could grant.
    is_final: bool,
    /// Whether much memory was missing only for the moment, so that a later attempt may get more.
    pub(super) is_shortage: bool,
}

impl Sizing {
    /// The allowance for an optimistic transaction that has this much data for its scripts, and can get this much
    /// memory for them at best.
    pub(super) fn next(&mut self, memory: &Budget, data_bytes: usize, attainable: usize) -> Allowance {
        let free = memory.available(Use::Commands) as usize;
        // Waiting frees only what commands hold. It is futile to wait for the last eighth, since the other uses vary.
        let lost = (memory.attainable() as usize).saturating_sub(free + memory.held(Use::Commands) as usize);
        let most = (attainable - lost.min(attainable / 2)) / 8 * 7;
        let wanted = if std::mem::take(&mut self.is_exceeded) {
            (2 * self.allowance.0).max(free / 2)
        } else {
            self.allowance.0.max(free / FIRST_DIVISOR)
        };
        let wanted = wanted.max(FIRST_BYTES_MIN + Allowance::for_frame(data_bytes).0);
        self.allowance = Allowance(wanted.min(most));
        self.is_final = wanted >= most;
        self.is_shortage = memory.borrowed() as usize > attainable / SHORTAGE_DIVISOR;
        self.allowance
    }

    /// Notes that a script has exceeded the allowance. Returns whether the next one can be larger.
    pub(super) const fn raise(&mut self) -> bool {
        self.is_exceeded = !self.is_final;
        self.is_exceeded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// The allowances in MiB that a script gets if it exceeds each.
    fn attempts(memory: &Budget, data_bytes: usize) -> Vec<usize> {
        let mut sizing = Sizing::default();
        let mut attempts = Vec::new();
        loop {
            let allowance = sizing.next(memory, data_bytes, memory.attainable() as usize - data_bytes);
            assert!(allowance.0 + data_bytes <= memory.attainable() as usize);
            attempts.push(allowance.0 / MIB);
            if !sizing.raise() {
                return attempts;
            }
        }
    }

    #[test]
    fn an_allowance_grows_in_few_steps_to_what_the_records_leave() {
        let memory = Budget::new(256 << 20);
        let mut records = memory.share(Use::Records);
        records.set(memory.attainable() - (64 << 20));
        assert_eq!(attempts(&memory, 0), [16, 32, 56]);
        assert_eq!(attempts(&memory, 4 * MIB), [32, 52]);
    }

    #[test]
    fn a_copy_is_a_shortage_and_stored_records_are_none() {
        let memory = Budget::new(256 << 20);
        for (mut share, is_shortage) in [(memory.passing_share(), true), (memory.share(Use::Records), false)]
        {
            share.set(100 << 20);
            let mut sizing = Sizing::default();
            sizing.next(&memory, 0, memory.attainable() as usize);
            assert_eq!(sizing.is_shortage, is_shortage);
        }
    }

    #[test]
    fn other_commands_do_not_lower_the_last_allowance() {
        let memory = Budget::new(1 << 30);
        let alone = attempts(&memory, 0);
        assert_eq!(alone.len(), 3);
        let mut other = memory.share(Use::Commands);
        other.set(memory.attainable());
        let crowded = attempts(&memory, 0);
        assert_eq!((crowded[0], crowded.last()), (16, alone.last()));
    }
}
