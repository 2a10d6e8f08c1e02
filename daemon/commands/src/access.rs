//! Which keys a user's commands and scripts may use.

use haystack_wire::database::{Database, reserved_prefix};
use haystack_wire::grant::{Denial, Grant};
use haystack_wire::message::client::KEY_LIMIT;

use crate::context::{Context, no_database};
use crate::protocol::{Limit, Reply, echoed};

/// The most bytes of a key's name in a database.
pub(crate) const fn name_limit(database: Database) -> usize {
    KEY_LIMIT - database.prefix().len()
}

/// Checks a key's name as a client gives it, in the context's database.
#[inline]
pub fn check_key(user: &str, grant: &Grant, context: Context, name: &[u8]) -> Result<(), Reply> {
    let limit = name_limit(context.database);
    if name.len() > limit {
        return Err(
            Limit::NameSize.error(format!("ERR the key has {} bytes; the maximum is {limit}", name.len()))
        );
    }
    grant.check_name(context.database, name).map_err(|denial| refusal(user, grant, name, &denial))
}

#[cold]
fn refusal(user: &str, grant: &Grant, name: &[u8], denial: &Denial) -> Reply {
    match (reserved_prefix(name), denial) {
        (Some(reserved), _) => {
            Limit::ReservedKey.error(format!("NOPERM keys that begin with {reserved} are reserved"))
        }
        (None, Denial::Database(database)) => no_database(*database, grant.databases),
        (None, _) => Reply::error(format!(
            "NOPERM User {user} has no permissions to access the '{}' key",
            echoed(name)
        )),
    }
}
