//! Which registries a user calls, lists and changes in a database.

use bytes::Bytes;
use haystack_commands::functions::Owner;
use haystack_commands::functions::previous::user_key;
use haystack_wire::database::Database;
use haystack_wire::grant::Grant;
use haystack_wire::level::{Feature, Level};

use crate::connections::clients::User;

/// The registries of a user in a database.
#[derive(Debug)]
pub(crate) struct Layers {
    pub(super) database: Database,
    /// The feature level that the gateway knew before it read any of them.
    pub(super) level: Level,
    pub(super) grant: Grant,
    /// The keys, in the order in which a call searches them. The user lists and changes the first two.
    pub(crate) keys: Vec<Bytes>,
}

/// The database whose code a connection uses. A user that lacks database 0 need not select another to load code.
pub(crate) fn code_database(grant: &Grant, selected: Database) -> Database {
    if grant.databases.contains(selected) {
        selected
    } else {
        grant.databases.iter().next().unwrap_or(selected)
    }
}

impl Layers {
    pub(crate) fn new(user: &User, selected: Database, level: Level) -> Self {
        let database = code_database(user, selected);
        let [whole, shared] = [Owner::Database(database), Owner::Shared].map(Owner::key);
        let keys = match Owner::of_loads(user, database) {
            Owner::Shared => vec![whole, shared],
            Owner::Database(_) => vec![user_key(&user.name), whole, shared],
            prefixes @ Owner::Prefixes(..) => vec![user_key(&user.name), prefixes.key(), whole, shared],
        };
        Self { database, level, grant: user.grant.clone(), keys }
    }

    /// The keys of the registries that the user lists and changes.
    pub(crate) fn own(&self) -> &[Bytes] {
        &self.keys[..2]
    }

    /// The index of the registry that takes the user's new libraries. Daemons of 0.7.0 know none of a database.
    pub(super) fn home(&self) -> usize {
        usize::from(self.level.has(Feature::DatabaseCode) || !self.grant.is_confined())
    }

    /// Whether the user also lists and deletes the libraries of the database's users with prefixes.
    pub(super) fn is_administrator(&self) -> bool {
        self.grant.rights.admin && !self.grant.is_confined()
    }
}
