//! Which function libraries and loaded scripts belong to a database, and so travel with its keys.

use bytes::Bytes;
use haystack_commands::functions::Owner;
use haystack_commands::script::ScriptStore;
use haystack_wire::database::Database;

/// The database to which a stored key of libraries or scripts belongs, unless all share it.
pub(crate) fn database_of(key: &[u8]) -> Option<Database> {
    match ScriptStore::of_key(key) {
        Some(ScriptStore::Database(database)) => Some(database),
        _ => Owner::database_of(key),
    }
}

/// The database of which a stored prefix selects all keys, if there is one.
pub(crate) fn whole_database(prefix: &[u8]) -> Option<Database> {
    let (database, name) = Database::split(prefix);
    name.is_empty().then_some(database)
}

/// The stored prefixes of a database's libraries and scripts.
pub(crate) fn prefixes(database: Database) -> [Bytes; 2] {
    [Owner::Database(database).key(), ScriptStore::Database(database).prefix()]
}
