//! Limits the prefixes that a daemon's Redis clients watch.
//!
//! Any call may begin or renew a subscription, which takes a place in each partition for minutes. Native watchers need
//! the same places, so all daemons together give Redis clients only half of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::protocol::Limit;
use haystack_wire::Instant;
use haystack_wire::message::data::{PATTERN_BYTES_MAX, WATCHERS_MAX};

use crate::execution::backend::Failure;

/// A shorter prefix counts as this long, so that one sum stays within a partition's limits on both number and bytes.
const WEIGHT_MIN: usize = PATTERN_BYTES_MAX.div_ceil(WATCHERS_MAX);
/// A subscription lasts six minutes after its last use, and a shared watch outlasts its last call.
const KEEP_TIME: Duration = Duration::from_secs(390);
/// How often the places are searched for those that have ended.
const SWEEP_PERIOD: Duration = Duration::from_secs(5);

/// Keeps a prefix's place while a call runs or waits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Claim(Arc<()>);

#[derive(Debug)]
struct Place {
    claim: Claim,
    used_at: Instant,
}

/// The prefixes that a daemon's calls have used recently.
#[derive(Debug, Default)]
pub(crate) struct Places {
    by_prefix: BTreeMap<Bytes, Place>,
    weight: usize,
    sweep_at: Option<Instant>,
}

fn weight_of(prefix: &[u8]) -> usize {
    prefix.len().max(WEIGHT_MIN)
}

impl Places {
    /// Gives a call the place of its prefix, in a cluster of this many nodes.
    pub(crate) fn claim(&mut self, now: Instant, prefix: &[u8], nodes: usize) -> Result<Claim, Failure> {
        if let Some(claim) = self.renew(now, prefix) {
            return Ok(claim);
        }
        self.sweep(now);
        let weight = self.weight + weight_of(prefix);
        if weight > PATTERN_BYTES_MAX / 2 / nodes.max(1) {
            return Err(Limit::Connections.error(
                "ERR the clients of this daemon have watched too many prefixes in the last 7 minutes; watch a common \
                 prefix, or use another daemon",
            ));
        }
        self.weight = weight;
        let claim = Claim::default();
        self.by_prefix.insert(Bytes::copy_from_slice(prefix), Place { claim: claim.clone(), used_at: now });
        Ok(claim)
    }

    /// Notes a use of a prefix, if it has a place.
    pub(crate) fn renew(&mut self, now: Instant, prefix: &[u8]) -> Option<Claim> {
        let place = self.by_prefix.get_mut(prefix)?;
        place.used_at = place.used_at.max(now);
        Some(place.claim.clone())
    }

    fn sweep(&mut self, now: Instant) {
        if self.sweep_at.is_some_and(|at| now < at) {
            return;
        }
        self.sweep_at = Some(now + SWEEP_PERIOD);
        self.by_prefix.retain(|_, it| Arc::strong_count(&it.claim.0) > 1 || now < it.used_at + KEEP_TIME);
        self.weight = self.by_prefix.keys().map(|prefix| weight_of(prefix)).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claims new prefixes of this length until one is refused, and returns their number.
    fn fill(places: &mut Places, now: Instant, len: usize, nodes: usize) -> usize {
        (0..)
            .take_while(|number| places.claim(now, format!("{number:0len$}").as_bytes(), nodes).is_ok())
            .count()
    }

    #[test]
    fn all_daemons_together_take_at_most_half_of_a_partitions_places() {
        for (len, nodes, expected) in [(4, 1, 4993), (4, 3, 1664), (512, 1, 1024), (512, 1024, 1)] {
            let count = fill(&mut Places::default(), Instant::ZERO, len, nodes);
            assert_eq!(count, expected);
            assert!(count * nodes <= WATCHERS_MAX / 2 && count * nodes * len <= PATTERN_BYTES_MAX / 2);
        }
    }

    #[test]
    fn a_place_is_free_again_some_minutes_after_its_last_call_has_ended() {
        let mut places = Places::default();
        let waiting = places.claim(Instant::ZERO, b"waiting", 100).unwrap();
        let others = fill(&mut places, Instant::ZERO, 4, 100);
        assert_eq!(fill(&mut places, Instant::ZERO + KEEP_TIME / 2, 5, 100), 0);
        let later = Instant::ZERO + KEEP_TIME;
        assert_eq!(fill(&mut places, later, 5, 100), others);
        assert!(places.claim(later, b"waiting", 100).is_ok());
        drop(waiting);
        assert_eq!(fill(&mut places, later + KEEP_TIME, 6, 100), others + 1);
    }
}
