//! The test keys of a `verify` run, and the schedule on which the clients access them.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use haystack_client::GroupId;
use haystack_wire::slot::{SLOTS, slot_of};

use super::layout::Layout;
use crate::cli::Verify;
use crate::failure::Failure;

pub(super) const CLIENTS: u32 = 4;
/// The client that only reads.
pub(super) const READER: u32 = CLIENTS;
/// Operations that a client runs back to back on one key.
pub(super) const BURST: u32 = 3;
const DEFAULT_RATE: u32 = 5000;
/// The maximum number of operations per run. The history is checked in memory, at about 100 bytes per operation.
const OPERATIONS_MAX: f64 = 1e7;
const PREFIX_MAX: usize = 200;

#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) name: Bytes,
    /// The partition that has the key now. A split may change it.
    pub(super) partition: GroupId,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// The prefix of the test keys. It includes the random run ID, so none of the keys exists yet.
    pub(super) prefix: String,
    pub(super) seed: u64,
    /// One key for each partition. A split appends one, so an index stays valid.
    keys: Mutex<Vec<Key>>,
    /// Operations per second, on all keys together.
    rate: u32,
    pub(super) duration: Duration,
}

/// Checks the arguments, and returns the operations per second.
pub(super) fn rate(asked: &Verify) -> Result<u32, Failure> {
    if asked.prefix.contains('{') || asked.prefix.len() > PREFIX_MAX {
        return Err(Failure::usage(format!(
            "--prefix: use at most {PREFIX_MAX} bytes and no `{{`, since a hash tag would put all keys into one partition"
        )));
    }
    let most = (OPERATIONS_MAX / asked.duration.as_secs_f64()) as u32;
    match asked.rate {
        Some(rate) if rate > most => Err(Failure::usage(format!(
            "--rate {rate}: the history would exceed 10 million operations; use at most {most}, or a shorter --duration"
        ))),
        rate => Ok(rate.unwrap_or(DEFAULT_RATE.min(most))),
    }
}

impl Plan {
    pub(super) fn new(asked: &Verify, rate: u32, layout: &Layout) -> Result<Self, Failure> {
        let seed = getrandom::u64()
            .map_err(|error| Failure::usage(format!("cannot get a random run ID: {error}")))?;
        let prefix = format!("{}{seed:016x}/", asked.prefix);
        let mut plan = Self { prefix, seed, keys: Mutex::default(), rate, duration: asked.duration };
        plan.cover(layout);
        // Run for at least one period, so that even a short run tests every partition.
        plan.duration = plan.duration.max(plan.period());
        Ok(plan)
    }

    /// Notes the partition of each key, and adds a key for every partition that has none.
    pub(super) fn cover(&self, layout: &Layout) {
        // Search in a copy, since a client that waited for the lock would measure that as latency.
        let mut keys = self.keys().clone();
        let mut uncovered: BTreeSet<GroupId> = layout.partitions().collect();
        for key in &mut keys {
            key.partition = layout.partition_of(slot_of(&key.name)).unwrap_or(key.partition);
            uncovered.remove(&key.partition);
        }
        let known = keys.len();
        // With 64 candidates per slot, even a partition of one slot is practically certain to get a key.
        for number in 0..u32::from(SLOTS) * 64 {
            if uncovered.is_empty() {
                break;
            }
            let name = Bytes::from(format!("{}{number}", self.prefix));
            if let Some(partition) = layout.partition_of(slot_of(&name))
                && uncovered.remove(&partition)
            {
                keys.push(Key { name, partition });
            }
        }
        keys[known..].sort_by_key(|key| key.partition);
        *self.keys() = keys;
    }

    fn keys(&self) -> MutexGuard<'_, Vec<Key>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn key(&self, index: usize) -> Key {
        self.keys()[index].clone()
    }

    pub(super) fn key_count(&self) -> usize {
        self.keys().len()
    }

    /// The time between two bursts on a key. It grows with the number of keys, so that the rate holds.
    pub(super) fn period(&self) -> Duration {
        Duration::from_secs(self.key_count().max(1) as u64) * CLIENTS * BURST / self.rate
    }

    /// When the next burst on a key starts. It is the same for all clients, so that their operations overlap.
    pub(super) fn next_burst(&self, key: usize, now: Duration) -> Duration {
        let period = self.period();
        let offset = period * key as u32 / self.key_count() as u32;
        let periods = now.saturating_sub(offset).as_nanos().div_ceil(period.as_nanos());
        offset + period * periods as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{group, status_of};

    #[test]
    fn a_split_keeps_the_old_keys_and_the_rate_and_gives_every_partition_a_key() {
        let asked =
            Verify { duration: Duration::from_secs(9), rate: None, prefix: String::new(), history: None };
        let mut status = status_of(1);
        let plan = Plan::new(&asked, 240, &Layout::of_status(&status)).unwrap();
        let before = [0, 1].map(|index| plan.key(index));
        assert_eq!((plan.key_count(), plan.period()), (2, Duration::from_millis(100)));

        // The key of partition 1 stays there, and that of partition 2 moves to the new partition 4.
        let [stays, moves] = before.each_ref().map(|key| slot_of(&key.name).0);
        let halves = |slot: u16| [slot & !4095, (slot & !4095) ^ 4096].map(|first| (first, first + 4095));
        status.groups.truncate(1);
        for (number, (first, last)) in [1, 3, 4, 2].into_iter().zip([halves(stays), halves(moves)].concat()) {
            status.groups.push(group(number, 1, Some((first, last))));
        }
        let layout = Layout::of_status(&status);
        plan.cover(&layout);
        plan.cover(&layout);
        let after = Vec::from_iter((0..plan.key_count()).map(|index| plan.key(index)));
        assert_eq!(Vec::from_iter(after.iter().map(|key| key.partition.0)), [1, 4, 2, 3]);
        assert!(before.iter().zip(&after).all(|(old, new)| old.name == new.name));
        assert!(after.iter().all(|key| layout.partition_of(slot_of(&key.name)) == Some(key.partition)));
        assert_eq!(plan.period(), Duration::from_millis(200));
    }
}
