//! Which keys a user's commands and scripts may use.

use bytes::Bytes;
use haystack_wire::database::reserved_prefix;
use haystack_wire::message::client::KEY_LIMIT;

use crate::context::Context;
use crate::protocol::{Limit, Reply, echoed};

/// Checks a key's name as a client gives it. A user's prefixes apply in every database.
#[inline]
pub fn check_key(user: &str, prefixes: &[Bytes], context: Context, name: &[u8]) -> Result<(), Reply> {
    let limit = KEY_LIMIT - context.database.prefix().len();
    if name.len() > limit {
        Err(Limit::NameSize.error(format!("ERR the key has {} bytes; the maximum is {limit}", name.len())))
    } else if let Some(reserved) = reserved_prefix(name) {
        Err(Limit::ReservedKey.error(format!("NOPERM keys that begin with {reserved} are reserved")))
    } else if !prefixes.iter().any(|prefix| prefix.is_empty() || name.starts_with(prefix)) {
        Err(Reply::error(format!(
            "NOPERM User {user} has no permissions to access the '{}' key",
            echoed(name)
        )))
    } else {
        Ok(())
    }
}
