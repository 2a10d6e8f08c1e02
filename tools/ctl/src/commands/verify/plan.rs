//! The test keys of a `verify` run, and the schedule on which the clients access them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::{GroupId, PartitionMap};
use haystack_wire::slot::{SLOTS, slot_of};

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

#[derive(Debug)]
pub(super) struct Key {
    pub(super) name: Bytes,
    pub(super) partition: GroupId,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// The prefix of the test keys. It includes the random run ID, so none of the keys exists yet.
    pub(super) prefix: String,
    pub(super) seed: u64,
    pub(super) keys: Vec<Key>,
    /// Time between two bursts on a key.
    pub(super) period: Duration,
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
    pub(super) fn new(asked: &Verify, rate: u32, map: &PartitionMap) -> Result<Self, Failure> {
        let seed = getrandom::u64()
            .map_err(|error| Failure::usage(format!("cannot get a random run ID: {error}")))?;
        let prefix = format!("{}{seed:016x}/", asked.prefix);
        let mut names = BTreeMap::new();
        // Find one key name for each partition. With 64 candidates per slot, even a partition of one slot is
        // practically certain to get one.
        for number in 0..u32::from(SLOTS) * 64 {
            let name = format!("{prefix}{number}");
            if let Some(partition) = map.group_of(slot_of(name.as_bytes())) {
                names.entry(partition).or_insert(name);
            }
            if names.len() == map.partitions.len() {
                break;
            }
        }
        let keys: Vec<Key> =
            names.into_iter().map(|(partition, name)| Key { name: name.into(), partition }).collect();
        let period = Duration::from_secs(keys.len().max(1) as u64) * CLIENTS * BURST / rate;
        // Run for at least one period, so that even a short run tests every partition.
        Ok(Self { prefix, seed, keys, period, duration: asked.duration.max(period) })
    }

    /// When the next burst on a key starts. It is the same for all clients, so that their operations overlap.
    pub(super) fn next_burst(&self, key: usize, now: Duration) -> Duration {
        let offset = self.period * key as u32 / self.keys.len() as u32;
        let periods = now.saturating_sub(offset).as_nanos().div_ceil(self.period.as_nanos());
        offset + self.period * periods as u32
    }
}
