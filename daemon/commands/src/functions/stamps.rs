//! The keys by which a call proves that its code is current (docs/internals/redis.md#functions).
//!
//! A *stamp* is an empty string. Every change of a registry writes all stamps of the databases that it serves, and no stamp
//! is ever deleted. So if a stamp is read before a registry, the registry is unchanged for as long as the stamp has that
//! version. Any stamp of the call's database will do, so the choice affects only speed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::ids::Slot;
use haystack_wire::message::data::{Action, Expiry, Op};
use haystack_wire::slot::{SLOTS, slot_of};

use super::Owner;

/// The start of a stamp's name in its database. Every release reserves it. It is short, since each commit has it.
const PREFIX: &str = "{haystack.db:v";
/// Database 0 has a stamp in each range of this many slots. A narrower partition may have to use a neighbor's.
const RANGE_SLOTS: u16 = 64;

/// The stamps of database 0, by slot. These names are permanent.
static SPREAD: LazyLock<BTreeMap<Slot, Bytes>> = LazyLock::new(|| {
    let mut by_range = BTreeMap::new();
    let mut number = 0_u32;
    while by_range.len() < usize::from(SLOTS / RANGE_SLOTS) {
        let key = Bytes::from(format!("{PREFIX}{number}}}"));
        by_range.entry(slot_of(&key).0 / RANGE_SLOTS).or_insert(key);
        number += 1;
    }
    by_range.into_values().map(|key| (slot_of(&key), key)).collect()
});

/// The only stamp of another database, in the slot of all its keys.
fn only_stamp(database: Database) -> Bytes {
    [database.prefix(), PREFIX.as_bytes(), b"}"].concat().into()
}

/// Whether a stored key is a stamp.
pub fn is_stamp(key: &[u8]) -> bool {
    Database::split(key).1.starts_with(PREFIX.as_bytes())
}

/// The stamp of a database that lies closest to the start of a partition, and if possible not before it.
pub fn near(database: Database, first_slot: Slot) -> Bytes {
    if database.slot().is_some() {
        return only_stamp(database);
    }
    let found = SPREAD.range(first_slot..).next().or_else(|| SPREAD.last_key_value());
    found.expect("database 0 has stamps").1.clone()
}

/// The writes that outdate all copies of the registries with these keys.
pub fn writes<'a>(registries: impl Iterator<Item = &'a Bytes>) -> Vec<Op> {
    let mut databases = BTreeSet::new();
    for key in registries {
        let own = Owner::database_of(key);
        databases.extend(Database::all().filter(|database| own.is_none_or(|own| own == *database)));
    }
    let stamps = |database: Database| match database.slot() {
        Some(_) => vec![only_stamp(database)],
        None => SPREAD.values().cloned().collect(),
    };
    let write = |key| Op { key, action: Action::Put { value: Bytes::new(), expiry: Expiry::Never } };
    databases.into_iter().flat_map(stamps).map(write).collect()
}
