//! Whose libraries a registry holds, and its key.
//!
//! A function runs with the rights of its caller. So a user must not write code that others run on keys which that user
//! cannot write itself. Hence only users without `--db` or `--prefix` change the shared libraries, the functions of a
//! database can use only that database, and those of users with prefixes are called only by users with the same prefixes.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::grant::Grant;

use crate::digest::Hash;

/// The key of the shared registry, and the start of all others' names in their databases. Every release reserves it.
pub const REGISTRY_PREFIX: &str = "{haystack.db:functions}";
/// Follows the prefix in the name of a database's registry. No [user's name](super::previous) has it.
const SEPARATOR: u8 = b':';

/// Whose libraries a registry holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// All databases, as in Redis.
    Shared,
    /// One database.
    Database(Database),
    /// The keys with these prefixes in one database.
    Prefixes(Database, &'a [Bytes]),
}

/// Whether a stored key is that of a registry.
pub fn is_registry(key: &[u8]) -> bool {
    Database::split(key).1.starts_with(REGISTRY_PREFIX.as_bytes())
}

impl<'a> Owner<'a> {
    /// The owner of the new libraries that a user loads in a database.
    pub fn of_loads(grant: &'a Grant, database: Database) -> Self {
        match (grant.is_confined(), grant.has_all_names()) {
            (false, _) => Self::Shared,
            (true, true) => Self::Database(database),
            (true, false) => Self::Prefixes(database, &grant.prefixes),
        }
    }

    /// The key of the owner's registry. A database's keys lie in its slot, and count as its memory.
    pub fn key(self) -> Bytes {
        let key = |database: Database, rest: &[u8]| {
            [database.prefix(), REGISTRY_PREFIX.as_bytes(), &[SEPARATOR], rest].concat().into()
        };
        match self {
            Self::Shared => REGISTRY_PREFIX.into(),
            Self::Database(database) => key(database, b""),
            Self::Prefixes(database, prefixes) => {
                // The prefixes may be longer than a key, and may contain any separator.
                let digests: String = prefixes.iter().map(|prefix| Hash::of(prefix).to_string()).collect();
                key(database, Hash::of(digests.as_bytes()).to_string().as_bytes())
            }
        }
    }

    /// The database to which the registry with this key belongs, or `None` if it serves all.
    pub fn database_of(key: &[u8]) -> Option<Database> {
        let (database, name) = Database::split(key);
        name.strip_prefix(REGISTRY_PREFIX.as_bytes())?.starts_with(&[SEPARATOR]).then_some(database)
    }
}
