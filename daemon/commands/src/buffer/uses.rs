//! Records which keys the commands use, for an optimistic transaction that cannot know this when it reads them.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::caches::CacheRules;
use serde::{Deserialize, Serialize};

use super::WriteBuffer;

/// The used keys of the databases that have cache rules. The default records nothing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Uses {
    /// One bit for each such database.
    databases: u16,
    /// The keys so far.
    pub keys: BTreeSet<Bytes>,
}

impl Uses {
    /// An empty record for a cluster with these rules.
    pub fn under(rules: &CacheRules) -> Self {
        let databases = rules.iter().fold(0, |bits, rule| bits | 1 << rule.scope.database.number());
        Self { databases, keys: BTreeSet::new() }
    }

    /// An empty record of the same databases.
    #[must_use]
    pub const fn emptied(&self) -> Self {
        Self { databases: self.databases, keys: BTreeSet::new() }
    }

    /// Whether any use would be recorded.
    pub const fn is_recording(&self) -> bool {
        self.databases != 0
    }
}

impl WriteBuffer {
    /// Only keys that exist are recorded, so the write buffer's limits bound the record too.
    pub fn note_use(&mut self, key: &Bytes) {
        if self.uses.databases & 1 << Database::split(key).0.number() != 0 && self.get(key).is_some() {
            self.uses.keys.insert(key.clone());
        }
    }
}
