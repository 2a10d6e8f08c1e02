//! The upgrade from 0.7.0, in which confined users owned libraries, and daemons trusted their copies for a time.
//!
//! A gateway moves a user's libraries to its databases when the user first calls a function. Until then they are stored under
//! its name, also after the restore of an old backup.

use bytes::Bytes;
use haystack_client::{Connection, ListOptions};
use haystack_commands::functions::previous::{LEASE, user_key};
use haystack_commands::functions::{Owner, REGISTRY_PREFIX};

use super::outdate_copies;
use crate::clock::pause;
use crate::context::{Context, say};
use crate::failure::Failure;

/// Waits until no daemon of 0.7.0 trusts a copy of libraries that were replaced.
pub(crate) fn outlast_copies() {
    pause(LEASE);
}

/// Writes the stamps that a restored backup of 0.7.0 lacks. A daemon that has looked for a function in the empty cluster
/// would otherwise go on finding none. The restore is complete without this, so a failure is only reported.
pub fn stamp_restored_libraries(context: &Context) {
    let stamp = || {
        let client = context.client()?;
        let first = client.list_with(ListOptions::prefix(REGISTRY_PREFIX).keys_only()).next().transpose();
        if first.map_err(|error| context.client_failure(&error, false))?.is_none() {
            return Ok(());
        }
        let mut connection = context.open()?;
        outdate_copies(&mut connection, [&Owner::Shared.key()]).map_err(|error| context.failure(&error, true))
    };
    if let Err(Failure { message, .. }) = stamp() {
        say(&format!(
            "warning: daemons may not see the function libraries: {message}. If FCALL fails, restart them"
        ));
    }
}

/// Whether libraries are stored under a user's name.
pub fn has_libraries(user: &str, context: &Context) -> bool {
    with_libraries(user, context, |_, _| Ok(()))
}

/// Deletes the libraries under a user's name, so that a later user of the same name does not run them.
pub fn delete_libraries(user: &str, context: &Context) {
    with_libraries(user, context, |connection, key| {
        connection.delete(key).map_err(|error| context.failure(&error, true))?;
        outdate_copies(connection, [key]).map_err(|error| context.failure(&error, true))?;
        outlast_copies();
        Ok(())
    });
}

/// Calls `act` with the key of a user's registry if that is stored, and returns whether it is. Users can be changed during
/// an outage too, so a failure is only reported.
fn with_libraries(
    user: &str,
    context: &Context,
    act: impl FnOnce(&mut Connection, &Bytes) -> Result<(), Failure>,
) -> bool {
    let key = user_key(user);
    let is_stored = context.open().and_then(|mut connection| {
        match connection.get(&key).map_err(|error| context.failure(&error, false))? {
            Some(_) => act(&mut connection, &key).map(|()| true),
            None => Ok(false),
        }
    });
    is_stored.unwrap_or_else(|failure| {
        say(&format!(
            "warning: function libraries of {user} may remain: {}. Unless the next user of this name should run them, run {}",
            failure.message,
            libraries_remedy(user)
        ));
        false
    })
}

/// The command by which an operator deletes the libraries under a user's name.
pub fn libraries_remedy(user: &str) -> String {
    format!("`haystackctl delete '{}'`", String::from_utf8_lossy(&user_key(user)))
}
