//! Changes the cluster's function libraries over the native protocol.

pub(crate) mod previous;

use bytes::Bytes;
use haystack_client::core::data::Answer;
use haystack_client::{Connection, Error, Refusal, Version};
use haystack_commands::functions::{self, Owner, Registry, stamps, unchanged};
use haystack_wire::message::data::{Transaction, Verdict};

use crate::collections::ask;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::lines::Record;
use crate::output::quoted_key;

/// Whether the client's key is that of a confined user, which cannot use any registry.
pub(crate) fn is_confined(connection: &mut Connection) -> bool {
    matches!(connection.get(Owner::Shared.key()), Err(Error::Refused(Refusal::Denied(_))))
}

pub(crate) fn damaged() -> Failure {
    Failure::new(Exit::No, "the cluster's function libraries are damaged: send FUNCTION FLUSH")
}

/// A registry, and its version if it is stored.
fn read(
    connection: &mut Connection,
    key: &Bytes,
    context: &Context,
) -> Result<(Registry, Option<Version>), Failure> {
    let stored = connection.get(key).map_err(|error| context.failure(&error, false))?;
    let Some(stored) = stored else { return Ok((Registry::default(), None)) };
    Ok((Registry::decode(&stored.value).ok_or_else(damaged)?, Some(stored.version)))
}

/// Applies `edit` to an owner's registry, again if that changes meanwhile. `edit` returns whether it has changed anything.
/// Afterward, no daemon runs code that was replaced.
pub(crate) fn change(
    connection: &mut Connection,
    owner: Owner<'_>,
    context: &Context,
    mut edit: impl FnMut(&mut Registry) -> bool,
) -> Result<(), Failure> {
    let key = owner.key();
    loop {
        let (mut registry, version) = read(connection, &key, context)?;
        if !edit(&mut registry) {
            return Ok(());
        }
        let write = registry
            .write(&key)
            .map_err(|_| Failure::new(Exit::No, "the function libraries are too large"))?;
        let transaction = functions::change(vec![unchanged(&key, version)], vec![write]);
        match ask(connection, transaction.into()).map_err(|error| context.failure(&error, true))? {
            Answer::Executed { verdict: Verdict::Then(_), .. } => {
                if version.is_some() {
                    previous::outlast_copies();
                }
                return Ok(());
            }
            Answer::Executed { verdict: Verdict::Otherwise(_), .. } => {}
            _ => return Err(context.failure(&Error::Protocol("unexpected answer to a write".into()), true)),
        }
    }
}

/// Makes the daemons read registries again that were written like other keys.
pub(crate) fn outdate_copies<'a>(
    connection: &mut Connection,
    registries: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), Error> {
    let then = stamps::writes(registries.into_iter());
    if then.is_empty() {
        return Ok(());
    }
    match ask(connection, Transaction { then, ..Transaction::default() }.into())? {
        Answer::Executed { verdict: Verdict::Then(_), .. } => Ok(()),
        _ => Err(Error::Protocol("unexpected answer to a write".into())),
    }
}

/// Whether a record is a registry.
pub(crate) fn is_registry(record: &Record) -> bool {
    record.part.is_none() && functions::is_registry(&record.key)
}

/// Adds the libraries of a stored registry to one that is about to replace it, except those with the same names. Returns
/// the value to write.
pub(crate) fn merge(stored: &Bytes, loaded: &Bytes) -> Result<Bytes, String> {
    let Some(mut registry) = Registry::decode(stored).filter(|_| stored != loaded) else {
        return Ok(loaded.clone());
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
    Ok(value.unwrap_or_else(|| loaded.clone()))
}
