//! The number of keys that a partition holds in each [database](crate::database).

use super::admin::SlotRange;
use super::format::{Amount, Many, Plain, record};
use crate::database::Database;

/// The keys of one database in one partition. During a mass expiry, the counts include some keys that have expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCounts {
    /// The number of keys.
    pub keys: u64,
    /// The number of keys with a time to live.
    pub expiring: u64,
    /// The mean time to live in a small sample of the expiring keys, or 0 if the sample is empty.
    pub mean_ttl_ms: u64,
}

/// The keys of a partition that Redis clients can see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Census {
    /// The partition's slots.
    pub slots: SlotRange,
    /// The counts by database number. Any further databases are empty.
    pub databases: Vec<KeyCounts>,
}

impl Census {
    /// The counts of one database.
    pub fn of(&self, database: Database) -> KeyCounts {
        self.databases.get(usize::from(database.number())).copied().unwrap_or_default()
    }
}

record!(KeyCounts { keys: Amount, expiring: Amount, mean_ttl_ms: Amount });
record!(Census { slots: Plain, databases: Many::of(Database::COUNT as usize, 3, Plain) });
