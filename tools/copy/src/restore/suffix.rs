//! The names under which `restore --suffix` writes the backup's version of conflicting keys.

use std::str::FromStr;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::internal::unacked_queue;
use haystack_wire::unacked::ownerless_key;

use super::conflicts::Conflicts;
use crate::lines::Record;
use crate::writer::unacked::holds_unacked;

/// The end of a copy's name. Unlike a prefix, it keeps the key's database, hash tag, access rights and cache rule.
#[derive(Clone, Debug)]
pub struct Suffix(pub(super) String);

impl FromStr for Suffix {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() || text.contains(['{', '}']) {
            return Err("expected text such as `:restored`, without braces, which could change a hash tag");
        }
        Ok(Self(text.to_owned()))
    }
}

impl Suffix {
    /// The name of a key's copy, if the key is a conflict.
    pub(super) fn name(&self, key: &[u8], conflicts: &Conflicts) -> Option<Bytes> {
        conflicts.contains(key).then(|| [key, self.0.as_bytes()].concat().into())
    }

    /// The copy of a record of a conflict, or of its unacknowledged deliveries. The error is a name that clients could
    /// not use.
    pub(super) fn copy(&self, record: Record, conflicts: &Conflicts) -> Option<Result<Record, Bytes>> {
        let queue = unacked_queue(&record.key).filter(|_| holds_unacked(&record));
        let name = self.name(queue.unwrap_or(&record.key), conflicts)?;
        if Database::showing(&name).is_none() {
            return Some(Err(name));
        }
        let key = if queue.is_some() { ownerless_key(&record.key, &name) } else { name };
        Some(Ok(Record { key, ..record }))
    }
}
