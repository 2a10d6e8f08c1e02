//! Changes the cluster's function libraries over the native protocol.

use bytes::Bytes;
use haystack_client::core::data::Answer;
use haystack_client::{Connection, Error, Refusal, Version};
use haystack_commands::functions::{LEASE, REGISTRY_PREFIX, Registry, SHARED, registry_key};
use haystack_wire::message::data::Verdict;

use crate::clock::pause;
use crate::collections::ask;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::lines::Record;
use crate::output::quoted_key;

/// Whether the client's key is that of a confined user, which cannot use any registry.
pub(crate) fn is_confined(connection: &mut Connection) -> bool {
    matches!(connection.get(registry_key(SHARED)), Err(Error::Refused(Refusal::Denied(_))))
}

/// The shared registry, and its version if it is stored.
pub(crate) fn read(
    connection: &mut Connection,
    context: &Context,
) -> Result<(Registry, Option<Version>), Failure> {
    let stored = connection.get(registry_key(SHARED)).map_err(|error| context.failure(&error, false))?;
    let Some(stored) = stored else { return Ok((Registry::default(), None)) };
    let damaged =
        || Failure::new(Exit::No, "the cluster's function libraries are damaged: send FUNCTION FLUSH");
    Ok((Registry::decode(&stored.value).ok_or_else(damaged)?, Some(stored.version)))
}

/// Applies `edit` to the shared registry, again if that changes meanwhile. `edit` returns whether it has changed anything.
/// Afterward, no daemon runs code that was replaced.
pub(crate) fn change(
    connection: &mut Connection,
    context: &Context,
    mut edit: impl FnMut(&mut Registry) -> bool,
) -> Result<(), Failure> {
    loop {
        let (mut registry, version) = read(connection, context)?;
        if !edit(&mut registry) {
            return Ok(());
        }
        let transaction = registry
            .replacing(SHARED, version)
            .map_err(|_| Failure::new(Exit::No, "the function libraries are too large"))?;
        match ask(connection, transaction.into()).map_err(|error| context.failure(&error, true))? {
            Answer::Executed { verdict: Verdict::Then(_), .. } => {
                if registry.is_unsettled {
                    pause(LEASE);
                }
                return Ok(());
            }
            Answer::Executed { verdict: Verdict::Otherwise(_), .. } => {}
            _ => return Err(context.failure(&Error::Protocol("unexpected answer to a write".into()), true)),
        }
    }
}

/// Whether a record is a registry.
pub(crate) fn is_registry(record: &Record) -> bool {
    record.part.is_none() && record.key.starts_with(REGISTRY_PREFIX.as_bytes())
}

/// Adds the libraries of a stored registry to one that is about to replace it, except those with the same names. Returns
/// the value to write, and whether that withdraws code.
pub(crate) fn merge(stored: &Bytes, loaded: &Bytes) -> Result<(Bytes, bool), String> {
    let Some(mut registry) = Registry::decode(stored).filter(|_| stored != loaded) else {
        return Ok((loaded.clone(), false));
    };
    let incoming = Registry::decode(loaded).ok_or("its function libraries are damaged")?;
    // A function may have moved from one of these to another.
    for library in incoming.libraries() {
        if registry.library(library.name()) != Some(library) {
            registry.remove(library.name());
        }
    }
    for library in incoming.libraries() {
        registry.insert(library.clone()).map_err(|_| {
            format!(
                "another library has a function of the library {}. Remove that one with FUNCTION DELETE",
                quoted_key(library.name())
            )
        })?;
    }
    let value = registry.stored().map_err(|_| "the function libraries would be too large. Delete some")?;
    Ok((value.unwrap_or_else(|| loaded.clone()), registry.is_unsettled))
}

/// Whether libraries are stored under a user's name.
pub fn has_libraries(user: &str, context: &Context) -> bool {
    with_libraries(user, context, |_, _| Ok(()))
}

/// Deletes the libraries under a user's name, so that a later user of the same name does not run them.
pub fn delete_libraries(user: &str, context: &Context) {
    with_libraries(user, context, |connection, key| {
        connection.delete(key).map_err(|error| context.failure(&error, true))?;
        pause(LEASE);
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
    let key = registry_key(user);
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
    format!("`haystackctl delete '{}'`", String::from_utf8_lossy(&registry_key(user)))
}
