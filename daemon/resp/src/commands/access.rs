//! Which keys a user's commands and scripts may use.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::client::KEY_LIMIT;

use crate::protocol::reply::{Reply, echoed};

/// A loaded script is stored under this prefix plus its hash. The hash tag keeps all scripts in one partition.
pub(crate) const SCRIPT_PREFIX: &str = "{haystack}.script.";
/// The start of the gateway's other stored keys, such as those of databases 1 to 15.
pub(crate) const INTERNAL_PREFIX: &str = "{haystack.";

/// Checks a key's name as a client gives it. A user's prefixes apply in every database.
pub(crate) fn check_key(
    user: &str,
    prefixes: &[Bytes],
    database: Database,
    name: &[u8],
) -> Result<(), Reply> {
    let limit = KEY_LIMIT - database.prefix().len();
    let refusal = if name.len() > limit {
        format!("ERR the key has {} bytes; the maximum is {limit}", name.len())
    } else if let Some(reserved) =
        [SCRIPT_PREFIX, INTERNAL_PREFIX].into_iter().find(|it| name.starts_with(it.as_bytes()))
    {
        format!("NOPERM keys that begin with {reserved} are reserved")
    } else if !prefixes.iter().any(|prefix| name.starts_with(prefix)) {
        format!("NOPERM User {user} has no permissions to access the '{}' key", echoed(name))
    } else {
        return Ok(());
    };
    Err(Reply::error(refusal))
}
