//! Redis's numbered databases (daemon/resp/src/execution/keyspace.rs).
//!
//! Database 0 is the ordinary key space. Each other database is a reserved key prefix. The prefix is a hash tag, so the
//! database lies in one slot and its commands never span partitions.

use bytes::Bytes;

use crate::ids::Slot;
use crate::slot::slot_of;

/// The start of the prefixes of databases 1 to 15.
pub const COMMON_PREFIX: &str = "{haystack.db";
/// A loaded script is stored under this prefix plus its hash. The hash tag keeps all scripts in one partition.
pub const SCRIPT_PREFIX: &str = "{haystack}.script.";
/// The start of the keys that keep popped elements for redelivery (daemon/commands/src/unacked.rs).
pub const UNACKED_PREFIX: &str = "{haystack.claims.";
/// The start of the temporary keys under which `haystackctl` builds large collections.
pub const DRAFT_PREFIX: &str = "{haystack.draft.";
/// The prefixes that feature level 4 reserves for databases 1 to 15 and for the Redis port's own keys. Users of
/// earlier releases may have stored any other name, so a new prefix needs a new level.
pub const LEVEL_4_PREFIXES: &[&str] = &[UNACKED_PREFIX, COMMON_PREFIX, DRAFT_PREFIX, "{haystack.pubsub."];
/// The start of all reserved prefixes.
const RESERVED_START: &str = "{haystack";
/// The letters put each database into a different sixteenth of the slots. These prefixes are permanent.
const PREFIXES: [&str; Database::COUNT as usize] = [
    "",
    "{haystack.db01.fa}",
    "{haystack.db02.ab}",
    "{haystack.db03.bb}",
    "{haystack.db04.db}",
    "{haystack.db05.fa}",
    "{haystack.db06.ab}",
    "{haystack.db07.bb}",
    "{haystack.db08.db}",
    "{haystack.db09.fa}",
    "{haystack.db10.ab}",
    "{haystack.db11.bb}",
    "{haystack.db12.bd}",
    "{haystack.db13.ad}",
    "{haystack.db14.ab}",
    "{haystack.db15.bb}",
];

/// The reserved prefix with which a name begins, if any. Redis clients can neither see nor use such a name.
#[inline]
pub fn reserved_prefix(name: &[u8]) -> Option<&'static str> {
    if !name.starts_with(RESERVED_START.as_bytes()) {
        return None;
    }
    LEVEL_4_PREFIXES.iter().copied().chain([SCRIPT_PREFIX]).find(|prefix| name.starts_with(prefix.as_bytes()))
}

/// A database's number. The default is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Database(u8);

impl Database {
    /// The number of databases.
    pub const COUNT: u8 = 16;

    /// The database with this number, if there is one.
    pub fn new(number: impl TryInto<u8>) -> Option<Self> {
        number.try_into().ok().filter(|number| *number < Self::COUNT).map(Self)
    }

    /// All databases, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..Self::COUNT).map(Self)
    }

    /// The database's number.
    pub const fn number(self) -> u8 {
        self.0
    }

    /// The prefix of the database's stored keys, which is empty for database 0.
    pub const fn prefix(self) -> &'static [u8] {
        PREFIXES[(self.0 % Self::COUNT) as usize].as_bytes()
    }

    /// The stored key for a name in this database.
    #[inline]
    pub fn key(self, name: &Bytes) -> Bytes {
        if self.0 == 0 { name.clone() } else { [self.prefix(), name].concat().into() }
    }

    /// The slot of all the database's keys, or `None` for database 0.
    pub fn slot(self) -> Option<Slot> {
        (self.0 != 0).then(|| slot_of(self.prefix()))
    }

    /// The database in which Redis clients see a stored key at feature level 4, or `None` for an internal key.
    pub fn showing(key: &[u8]) -> Option<Self> {
        let (database, name) = Self::split(key);
        reserved_prefix(name).is_none().then_some(database)
    }

    /// Splits a stored key into its database and its name there.
    pub fn split(key: &[u8]) -> (Self, &[u8]) {
        let strip = |database: Self| Some((database, key.strip_prefix(database.prefix())?));
        let found = key.starts_with(COMMON_PREFIX.as_bytes()).then(|| Self::all().skip(1).find_map(strip));
        found.flatten().unwrap_or((Self(0), key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot::SLOTS;

    #[test]
    fn each_database_has_its_own_sixteenth_of_the_slots_whatever_the_tags_of_its_keys() {
        for database in Database::all().skip(1) {
            let key = database.key(&"{tag}name".into());
            assert_eq!(slot_of(&key).0 / (SLOTS / 16), u16::from(database.number().reverse_bits() >> 4));
            assert_eq!(Database::split(&key), (database, &b"{tag}name"[..]));
        }
    }
}
