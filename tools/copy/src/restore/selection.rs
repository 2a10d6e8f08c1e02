//! Which records of a backup are restored, and with what time to live.

use std::time::{Duration, Instant};

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::internal::{is_listed, unacked_queue};
use schemars::JsonSchema;
use serde::Serialize;

use crate::archive::Header;
use crate::clock::{now, unix_ms};
use crate::code;
use crate::context::say;
use crate::failure::{Exit, Failure};
use crate::lines::Record;
use crate::output::{count, will_expire};
use crate::units::about_time;
use crate::wall_clocks::Clocks;

/// The records to restore.
pub struct Selection<'a> {
    pub(super) prefix: &'a [u8],
    pub(super) db: Option<Database>,
    /// The stored form of the prefix, or `None` to select all keys of all databases.
    scope: Option<Bytes>,
    pub(super) drops_expired: bool,
    /// The backup's age at `start`.
    age: Duration,
    start: Instant,
}

/// Counts of the records that have a time to live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiries {
    /// Records that were written with a time to live.
    pub(super) expiring: u64,
    /// Records past their original expiry time, whether they were dropped or restored.
    pub(super) expired: u64,
}

impl<'a> Selection<'a> {
    /// An empty `prefix` without a `db` selects all databases.
    pub fn new(prefix: &'a [u8], db: Option<Database>, drops_expired: bool, header: &Header) -> Self {
        Self {
            prefix,
            db,
            scope: (!prefix.is_empty() || db.is_some())
                .then(|| [db.unwrap_or_default().prefix(), prefix].concat().into()),
            drops_expired,
            age: Duration::from_millis(unix_ms().saturating_sub(header.created_ms)),
            start: now(),
        }
    }

    /// Measures the backup's age by the cluster's clocks instead of this host's. Call this before restoring any record with
    /// a time to live.
    ///
    /// # Errors
    /// If the age is doubtful. A wrong one would revive keys or drop live ones, so the operator must choose.
    pub fn measure_age(&mut self, clocks: &Clocks, header: &Header) -> Result<(), Failure> {
        if let Some(reason) = clocks.doubtful_age(header.created_ms).filter(|_| self.drops_expired) {
            let message = format!(
                "its age is unknown, as {reason}. Correct the wrong clock, or pass --keep-expired to restore each key \
                 with the time to live that it had in the backup"
            );
            return Err(Failure::new(Exit::Refused, message));
        }
        self.age = Duration::from_millis(clocks.unix_ms().saturating_sub(header.created_ms));
        self.start = now();
        Ok(())
    }

    pub(super) fn matches(&self, record: &Record) -> bool {
        // Elements that await their acknowledgement are restored with their queue.
        let key = unacked_queue(&record.key).unwrap_or(&record.key);
        self.scope.as_ref().is_none_or(|prefix| match code::database_of(key) {
            Some(database) => code::whole_database(prefix) == Some(database),
            None => is_listed(prefix, key),
        })
    }

    /// Whether the key would have expired by now in the original cluster.
    pub(super) fn has_expired(&self, record: &Record) -> bool {
        // All parts of a collection need the same answer, so they use the age at the start of the restore.
        let is_partial = record.part.as_ref().is_some_and(|part| !part.is_whole());
        record
            .ttl_ms
            .is_some_and(|ms| ms <= if is_partial { self.age.as_millis() as u64 } else { self.age_ms() })
    }

    /// Whether the record is left out as expired.
    pub fn drops(&self, record: &Record) -> bool {
        self.drops_expired && self.has_expired(record)
    }

    /// What a time to live in the backup becomes in a write that is sent now. It is at least 1 ms.
    pub(super) fn remaining_ms(&self, ttl_ms: u64) -> u64 {
        if self.drops_expired { ttl_ms.saturating_sub(self.age_ms()).max(1) } else { ttl_ms }
    }

    pub(super) fn age_ms(&self) -> u64 {
        (self.age + (now() - self.start)).as_millis() as u64
    }

    /// Reports the counts on standard error, and returns them for the JSON output.
    pub fn report(&self, Expiries { expiring, expired }: Expiries) -> ExpiryJson {
        let keys = count(expired, "key");
        let age = about_time(self.age);
        if self.drops_expired && expiring + expired > 0 {
            say(&format!(
                "dropped {keys} that expired in the {age} since the backup; {} will expire at the original time",
                count(expiring, "key")
            ));
        } else if expiring + expired > 0 {
            if expiring > 0 {
                say(&will_expire(expiring));
            }
            say(&format!("{keys} would have expired in the {age} since the backup"));
        }
        let dropped = if self.drops_expired { expired } else { 0 };
        ExpiryJson { age_seconds: self.age.as_secs_f64(), expiring, expired, dropped }
    }
}

/// What a restore did with the keys that have a time to live.
#[derive(Serialize, JsonSchema)]
pub struct ExpiryJson {
    /// The age of the backup.
    age_seconds: f64,
    /// The number of written keys that have a time to live.
    expiring: u64,
    /// The number of written or dropped keys that would have expired by now.
    expired: u64,
    /// The number of expired keys that were left out.
    dropped: u64,
}
