//! `FUNCTION LOAD`, `DELETE` and `FLUSH`, which replace registries on condition that they have not changed.

use bytes::Bytes;
use haystack_commands::functions::{Library, Owner, decode_functions};
use haystack_commands::protocol::{Limit, OK, Reply, echoed};
use haystack_wire::database::Database;

use super::stored::{Edited, administered, commit, decode, read};
use super::{Layers, previous};
use crate::connections::config::Port;
use crate::execution::backend::Failure;
use crate::execution::task::{Io, Task};

/// A `FUNCTION LOAD` whose source an interpreter is examining.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) name: Bytes,
    pub(crate) source: Bytes,
    pub(crate) replaces: bool,
}

#[derive(Debug)]
pub(crate) enum Change {
    /// As in Redis, a library that exists is reported before any error of the source.
    Load(Load, Result<Library, Reply>),
    Delete(Bytes),
    Flush,
}

impl Load {
    /// Takes the interpreter's reply: an error, or the functions that the library registers.
    pub(crate) fn into_change(self, reply: Reply) -> Change {
        let library = match reply {
            Reply::Encoded(bytes) if !bytes.starts_with(b"-") => decode_functions(bytes)
                .ok_or_else(|| Limit::Internal.abort("its interpreter sent an invalid reply").into())
                .and_then(|functions| Library::new(self.source.clone(), functions)),
            error => Err(error),
        };
        Change::Load(self, library)
    }
}

/// The error for a `LOAD REPLACE` that would add a shared library, although it was probably meant for another owner's.
async fn misdirected(io: &Io, layers: &Layers, library: &Library) -> Result<Option<Reply>, Failure> {
    let name = echoed(library.name());
    let has_other = async |key: &Bytes| {
        // An owner's damaged libraries must not stop the other users.
        let registry = decode(read(io, key).await?.as_ref()).unwrap_or_default();
        Ok::<_, Failure>(registry.library(library.name()).is_some_and(|own| own != library))
    };
    for database in Database::all() {
        if has_other(&Owner::Database(database).key()).await? {
            let number = database.number();
            return Ok(Some(Reply::error(format!(
                "ERR database {number} has its own library '{name}'; send SELECT {number} to replace that one, or omit \
                 REPLACE to add a shared one for the other databases"
            ))));
        }
    }
    for key in administered(io, layers).await? {
        if has_other(&key).await? {
            return Ok(Some(Reply::error(format!(
                "ERR a confined user has its own library '{name}'; replace that one as that user, or omit REPLACE to \
                 add a shared one for the other users"
            ))));
        }
    }
    Ok(None)
}

/// Deletes a library of one owner, even if other owners have one of its name.
fn delete(name: &[u8], registries: &mut [Edited], layers: &Layers, may_repeat: bool) -> Result<Reply, Reply> {
    let found = |(at, it): (usize, &Edited)| Some((at, it.registry.library(name)?.clone()));
    let Some((at, library)) = registries.iter().enumerate().find_map(found) else {
        return if may_repeat { Ok(OK) } else { Err(Reply::error("ERR Library not found")) };
    };
    let targets = if layers.grant.is_confined() {
        // A library that is moving to its database is in both of the user's registries.
        let is_copy = |it: &&mut Edited| it.registry.library(name) == Some(&library);
        Vec::from_iter(registries.iter_mut().filter(is_copy))
    } else {
        // Each repetition would otherwise delete the library of one more owner.
        vec![&mut registries[if may_repeat { layers.home() } else { at }]]
    };
    let mut is_deleted = false;
    for target in targets {
        target.is_changed = target.registry.remove(name);
        is_deleted |= target.is_changed;
    }
    if is_deleted {
        Ok(OK)
    } else {
        Err(Reply::error("ERR only confined users have this library; delete it on the `resp` port"))
    }
}

impl Change {
    /// Changes a user's registries, and returns the reply.
    ///
    /// A cluster client sends each change to every primary, and expects all to succeed. On its port, it is therefore no
    /// error if the change is in effect already.
    fn apply(&self, registries: &mut [Edited], layers: &Layers, port: Port) -> Result<Reply, Reply> {
        let may_repeat = port == Port::Cluster;
        match self {
            Self::Load(Load { name, source, replaces }, library) => {
                let mut existing = registries.iter().enumerate();
                let old = existing.find_map(|(at, it)| Some((at, it.registry.library(name)?)));
                if old.is_some_and(|(_, old)| !replaces && (!may_repeat || old.source() != source)) {
                    return Err(Reply::error(format!("ERR Library '{}' already exists", echoed(name))));
                }
                let target = old.map_or(layers.home(), |(at, _)| at);
                let library = library.clone()?;
                // A function in an earlier registry would hide the new one.
                registries[..target].iter().try_for_each(|it| it.registry.check_names(&library))?;
                registries[target].is_changed = registries[target].registry.insert(library)?;
                Ok(Reply::Bulk(name.clone()))
            }
            Self::Delete(name) => delete(name, registries, layers, may_repeat),
            Self::Flush => Ok(OK),
        }
    }

    /// The task that changes a user's registries.
    pub(crate) fn into_task(self, layers: Layers, port: Port) -> Task<Result<Reply, Failure>> {
        Task::new(move |io| self.run(io, layers, port))
    }

    async fn read_registries(&self, io: &Io, layers: &Layers) -> Result<Vec<Edited>, Failure> {
        let mut keys = layers.own().to_vec();
        if !matches!(self, Self::Load(..)) {
            // The libraries that a user has kept from 0.7.0 are stored in database 0, but may serve another.
            let further = administered(io, layers).await?;
            keys.extend(further.into_iter().filter(|key| Owner::database_of(key).is_some()));
        }
        let mut registries = Vec::new();
        for key in &keys {
            registries.push(match self {
                Self::Flush => Edited::emptied(io, key).await?,
                _ => Edited::read(io, key).await?,
            });
        }
        Ok(registries)
    }

    async fn run(self, io: Io, layers: Layers, port: Port) -> Result<Reply, Failure> {
        loop {
            let mut registries = self.read_registries(&io, &layers).await?;
            if let Self::Load(Load { name, replaces: true, .. }, Ok(library)) = &self
                && !layers.grant.is_confined()
                && registries.iter().all(|it| it.registry.library(name).is_none())
                && let Some(error) = misdirected(&io, &layers, library).await?
            {
                return Ok(error);
            }
            let reply = self.apply(&mut registries, &layers, port).unwrap_or_else(|error| error);
            if commit(&io, &registries).await? {
                previous::outlast_copies(&io, layers.level).await;
                return Ok(reply);
            }
        }
    }
}
