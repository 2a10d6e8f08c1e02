//! Counts the keys of each Redis database.

use core::ops::Range;
use haystack_wire::database::{Database, LEVEL_4_PREFIXES, SCRIPT_PREFIX};
use haystack_wire::ids::Slot;
use haystack_wire::message::census::{Census, KeyCounts};
use haystack_wire::message::client::Refusal;

use super::Keyspace;
use super::expiry::UNCOUNTED_MAX;
use crate::layout::remaining_ms;
use crate::records::Records;
use crate::tables::{Table, leading_number};
use crate::tree::View;

/// The number of evenly spaced deadlines from which a database's mean time to live is estimated.
const SAMPLED_DEADLINES: usize = 32;

/// The ranks of the records whose keys begin with `prefix`, which is text.
fn ranks(tree: View<'_>, prefix: &[u8]) -> Range<u64> {
    let Some((last, start)) = prefix.split_last() else { return 0..tree.len() };
    tree.rank(prefix)..tree.rank(&[start, &[last + 1]].concat())
}

/// The number of a database's visible keys, in logarithmic time.
fn count(records: Records<'_>, database: Database) -> u64 {
    let with_prefix = |name: &str| -> u64 {
        let prefix = [database.prefix(), name.as_bytes()].concat();
        records.views().map(|tree| ranks(tree, &prefix)).map(|ranks| ranks.end - ranks.start).sum()
    };
    match with_prefix("") {
        0 => 0,
        all => all - LEVEL_4_PREFIXES.iter().copied().chain([SCRIPT_PREFIX]).map(with_prefix).sum::<u64>(),
    }
}

impl Keyspace {
    /// Counts the keys that exist at `time`, with the same accuracy as [`Self::count`].
    ///
    /// # Errors
    /// If the group does not own `slot`.
    pub fn census(&self, slot: Slot, time: u64) -> Result<Census, Refusal> {
        self.rows.owned(slot)?;
        let counts = |database| KeyCounts {
            keys: count(self.rows.records(), database),
            expiring: count(self.rows.table(Table::Deadlines), database),
            mean_ttl_ms: self.mean_ttl_ms(database, time),
        };
        let mut databases: Vec<KeyCounts> = Database::all().map(counts).collect();
        let expired =
            self.rows.table(Table::Schedule).iter(None).take_while(|row| leading_number(&row.key) <= time);
        for row in expired.take(UNCOUNTED_MAX) {
            if let Some(database) = Database::showing(Table::Schedule.user_key(&row.key)) {
                let counts = &mut databases[usize::from(database.number())];
                counts.keys -= 1;
                counts.expiring -= 1;
            }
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
            .fold((0, 0), |(sum, count), row| {
                (sum + remaining_ms(leading_number(row.value), time), count + 1)
            });
        sum / count.max(1)
    }
}
