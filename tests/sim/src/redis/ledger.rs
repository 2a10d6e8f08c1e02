//! The Redis clients' writes and replies. This record survives gateway crashes.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::{Check, ensure};
use crate::coverage::Coverage;

/// The number of writes per counter or string. Each write increments its own two-bit field of a counter or appends its
/// own letter to a string, so a write that is applied twice shows in the value.
pub(super) const TALLY_WRITES: usize = 20;
/// The number of keys to which each connection writes its ascending sequence.
pub(super) const SEQUENCE_KEYS: usize = 4;

/// A write's outcome, as known to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    Unknown,
    Applied,
    Never,
}

/// The writes to one counter or string.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) fates: Vec<WriteOutcome>,
    /// The position of each acknowledged write among the key's applied writes, derived from its reply. No two writes
    /// may have the same position.
    pub(super) ranks: BTreeSet<i64>,
}

/// An atomic read of a sequence's keys.
#[derive(Debug)]
pub(super) struct SequenceRead {
    pub(super) sequence: usize,
    /// The number of the sequence's writes that preceded the read.
    pub(super) after: usize,
    pub(super) values: Vec<i64>,
}

/// The state of an unfinished `SCAN` iteration.
#[derive(Debug)]
pub(super) struct Scan {
    pub(super) cursor: String,
    pub(super) missing: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The number of writes to each of four series of keys. A series moves to its next key after `TALLY_WRITES` writes.
    /// Series 0 and 2 hold counters, and series 1 and 3 hold strings.
    pub(super) lanes: [usize; 4],
    /// The writes to each key, by series (an index into `lanes`) and the key's number within that series.
    pub(super) tallies: BTreeMap<(usize, usize), Tally>,
    /// Per connection, the key and outcome of each write. A write's value is its position, starting at 1.
    pub(super) sequences: Vec<Vec<(usize, WriteOutcome)>>,
    pub(super) looks: Vec<SequenceRead>,
    /// Keys that exist and are never deleted.
    pub(super) stable: BTreeSet<String>,
    pub(super) scans: Vec<Scan>,
    counts: BTreeMap<&'static str, u64>,
}

impl Tally {
    /// Checks each write's outcome against how often it appears in the key's value.
    pub(super) fn check(&self, key: &str, times: impl Fn(usize) -> usize) -> Check {
        for slot in 0..TALLY_WRITES {
            let (fate, times) = (self.fates.get(slot).copied().unwrap_or(WriteOutcome::Never), times(slot));
            ensure!(
                fate != WriteOutcome::Never || times == 0,
                Definite,
                "write {slot} to {key} failed, but was applied"
            );
            ensure!(
                times == 1 || times == 0 && fate != WriteOutcome::Applied,
                Counter,
                "write {slot} to {key} is {fate:?}, and was applied {times} times"
            );
        }
        Ok(())
    }
}

impl Ledger {
    pub(crate) const fn is_used(&self) -> bool {
        !self.sequences.is_empty()
    }

    pub(super) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(crate) fn report(&self, coverage: &mut Coverage) {
        coverage.add_all("redis", self.counts.iter().map(|(name, count)| (*name, *count)));
    }

    /// Checks that a read that sees a connection's write also sees that connection's earlier acknowledged writes, and
    /// that no read sees a failed write.
    pub(crate) fn check(&self) -> Check {
        for look @ SequenceRead { sequence, after, values } in &self.looks {
            let writes = &self.sequences[*sequence];
            let newest = values.iter().map(|value| *value as usize).fold(*after, usize::max);
            for (key, value) in values.iter().map(|value| *value as usize).enumerate() {
                let is_possible = value == 0
                    || writes
                        .get(value - 1)
                        .is_some_and(|(of, fate)| *of == key && *fate != WriteOutcome::Never);
                ensure!(is_possible, Definite, "{look:?} found the failed write {value}");
                let missed = writes
                    .iter()
                    .take(newest)
                    .skip(value)
                    .any(|write| *write == (key, WriteOutcome::Applied));
                ensure!(!missed, Linearizable, "{look:?} missed an earlier write to its key {key}");
            }
        }
        Ok(())
    }
}
