//! `WAIT` and `WAITAOF`, which ask how many copies of a connection's writes exist.
//!
//! A majority of its partition has each acknowledged write. So both commands reply at once, with what is certain of any
//! majority. One of its members counts as the primary, whichever daemon the client uses.

use bytes::Bytes;
use haystack_wire::message::directory::{Partition, PartitionMap};
use serde::{Deserialize, Serialize};

use crate::context::integer;
use crate::protocol::Reply;

/// The least numbers of replicas that hold an acknowledged write.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Copies {
    in_memory: usize,
    on_disk: usize,
}

impl Copies {
    /// The copies in a cluster with this map. Without a map, only the daemon's own mode is known.
    pub fn of(map: Option<&PartitionMap>, is_durable: bool) -> Self {
        let least = |count: fn(&Partition) -> usize| map?.partitions.iter().map(count).min();
        Self {
            in_memory: least(majority).unwrap_or(1),
            on_disk: least(disks_in_majority).unwrap_or(is_durable.into()),
        }
    }

    /// Answers `WAIT`.
    pub fn wait(self, words: &[Bytes]) -> Result<Reply, Reply> {
        match integer(&words[1]).and(integer(&words[2]))? {
            ..0 => Err(Reply::error("ERR timeout is negative")),
            _ => Ok(Reply::count(self.in_memory.saturating_sub(1))),
        }
    }

    /// Answers `WAITAOF`.
    pub fn wait_for_disks(self, words: &[Bytes], unix_ms: u64) -> Result<Reply, Reply> {
        let local = integer(&words[1])?;
        if !(0..=1).contains(&local) {
            return Err(Reply::error("ERR value is out of range, value must between 0 and 1"));
        }
        if !matches!(integer(&words[2]), Ok(0..)) {
            return Err(Reply::error("ERR value is out of range, must be positive"));
        }
        match integer(&words[3]) {
            Err(_) => Err(Reply::error("ERR timeout is not an integer or out of range")),
            Ok(..0) => Err(Reply::error("ERR timeout is negative")),
            Ok(ms) if ms.checked_add_unsigned(unix_ms).is_none() => {
                Err(Reply::error("ERR timeout is out of range"))
            }
            Ok(_) if local == 1 && self.on_disk == 0 => Err(Reply::error(
                "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
            )),
            Ok(_) => {
                let counts = [self.on_disk.min(1), self.on_disk.saturating_sub(1)];
                Ok(Reply::Array(counts.map(Reply::count).into()))
            }
        }
    }
}

fn majority(partition: &Partition) -> usize {
    partition.replicas.len() / 2 + 1
}

/// While a cluster is converted, a majority may include all the replicas that are still in memory mode.
fn disks_in_majority(partition: &Partition) -> usize {
    majority(partition).saturating_sub(partition.replicas.iter().filter(|node| !node.is_durable()).count())
}
