//! Decides when costly work is repeated, and estimates what remains for the pause.
//!
//! Work that took the time `t` *rests* for a multiple of `t`. A large collection that changes all the time is thus not
//! copied in every round, which would delay the other keys and load the source.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Costly work takes at most one part in this many of the time.
const REST_FACTOR: u32 = 20;
/// A cheaper key does not rest. This also bounds the number of resting keys, since each has taken this much time.
const COST_MIN: Duration = Duration::from_millis(20);

/// When some work last ended, and what it cost.
#[derive(Clone, Copy)]
pub(super) struct Rest {
    pub(super) cost: Duration,
    until: Instant,
}

impl Rest {
    /// After work from `start` to `end`.
    pub(super) fn after(start: Instant, end: Instant) -> Self {
        Self::new(end - start, end)
    }

    fn new(cost: Duration, now: Instant) -> Self {
        Self { cost, until: now + cost * REST_FACTOR }
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.until <= now
    }
}

/// The keys that were costly to copy.
#[derive(Default)]
pub(super) struct Backlog {
    resting: HashMap<Bytes, Rest>,
    /// The resting keys that have changed since their copy.
    changed: HashSet<Bytes>,
}

impl Backlog {
    pub(super) fn note_copy(&mut self, name: &Bytes, cost: Duration, now: Instant) {
        if cost >= COST_MIN {
            self.resting.insert(Bytes::copy_from_slice(name), Rest::new(cost, now));
        }
    }

    /// Takes changed names, and returns those to copy now.
    pub(super) fn admit(&mut self, mut names: Vec<Bytes>, now: Instant) -> Vec<Bytes> {
        self.resting.retain(|_, rest| !rest.is_over(now));
        self.changed.extend(names.extract_if(.., |name| self.resting.contains_key(name)));
        names.extend(self.changed.extract_if(|name| !self.resting.contains_key(name)));
        names
    }

    /// Whether a changed name waits for its rest to end.
    pub(super) fn has(&self, name: &Bytes) -> bool {
        self.changed.contains(name)
    }

    /// Removes the changed names, whether or not they have rested.
    pub(super) fn take(&mut self) -> HashSet<Bytes> {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn len(&self) -> usize {
        self.changed.len()
    }

    /// The time to copy the changed keys.
    pub(super) fn cost(&self) -> Duration {
        self.changed.iter().filter_map(|name| self.resting.get(name)).map(|rest| rest.cost).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::now;

    #[test]
    fn a_costly_key_waits_and_counts_in_the_estimate_but_is_never_dropped() {
        let start = now();
        let second = Duration::from_secs(1);
        let [large, small] = ["large", "small"].map(Bytes::from);
        let mut backlog = Backlog::default();
        backlog.note_copy(&large, second, start);
        backlog.note_copy(&small, COST_MIN / 2, start);
        assert_eq!(backlog.cost(), Duration::ZERO);
        assert_eq!(backlog.admit(vec![large.clone(), small.clone()], start), [small]);
        assert!(backlog.admit(Vec::new(), start + second).is_empty());
        assert_eq!((backlog.len(), backlog.cost()), (1, second));
        assert_eq!(backlog.admit(Vec::new(), start + second * REST_FACTOR), [large]);
        assert!(backlog.take().is_empty());
    }
}
