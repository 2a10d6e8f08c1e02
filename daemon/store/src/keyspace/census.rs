//! Counts the keys of each Redis database.

use haystack_wire::database::Database;
use haystack_wire::ids::Slot;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::census::{Census, KeyCounts};
use haystack_wire::message::client::Refusal;

use super::Keyspace;
use crate::layout::remaining_ms;
use crate::scopes::{count, ranks};
use crate::tables::{Table, leading_number};

/// The number of evenly spaced deadlines from which a database's mean time to live is estimated.
const SAMPLED_DEADLINES: usize = 32;

impl Keyspace {
    /// Counts the keys that exist at `time`, in bounded time. While thousands of expired keys wait to be freed, a
    /// database's count can be too high by the number of live keys with a deadline outside it.
    ///
    /// # Errors
    /// If the group does not own `slot`.
    pub fn census(&self, slot: Slot, time: u64) -> Result<Census, Refusal> {
        self.rows.owned(slot)?;
        let counts = |database| KeyCounts {
            keys: count(self.rows.records(), &Scope::of(database)),
            expiring: count(self.rows.table(Table::Deadlines), &Scope::of(database)),
            mean_ttl_ms: self.mean_ttl_ms(database, time),
        };
        let mut databases: Vec<KeyCounts> = Database::all().map(counts).collect();
        for tombstone in self.rows.tombstones.iter() {
            let counts = &mut databases[usize::from(tombstone.scope.database.number())];
            counts.keys -= tombstone.keys;
            counts.expiring -= tombstone.expiring;
        }
        let mut examined = [0; Database::COUNT as usize];
        for database in self.uncounted(time).filter_map(|key| Database::showing(&key)) {
            examined[usize::from(database.number())] += 1;
        }
        for (counts, examined) in databases.iter_mut().zip(examined) {
            // Both are lower bounds on the database's expired keys.
            let expired = self.expired_among(counts.expiring, time).max(examined);
            counts.keys -= expired;
            counts.expiring -= expired;
        }
        while databases.pop_if(|counts| counts.keys == 0).is_some() {}
        Ok(Census { slots: self.rows.slots(), databases })
    }

    fn mean_ttl_ms(&self, database: Database, time: u64) -> u64 {
        let rows = self.rows.table(Table::Deadlines).views().flat_map(|tree| {
            let ranks = ranks(tree, database.prefix());
            let step = (ranks.end - ranks.start) as usize / SAMPLED_DEADLINES + 1;
            ranks.step_by(step).filter_map(move |rank| tree.select(rank))
        });
        let (sum, count) = rows
            .filter(|row| Database::showing(&row.key) == Some(database) && leading_number(row.value) > time)
            .filter(|row| !self.rows.tombstones.hide(&row.key, row.version))
            .fold((0, 0), |(sum, count), row| {
                (sum + remaining_ms(leading_number(row.value), time), count + 1)
            });
        sum / count.max(1)
    }
}
