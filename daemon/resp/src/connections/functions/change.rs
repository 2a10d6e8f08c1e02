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

/// The error for a `LOAD REPLACE` that would add a shared library, although it was probably meant for a database's.
async fn misdirected(io: &Io, library: &Library) -> Result<Option<Reply>, Failure> {
    for database in Database::all() {
        let stored = read(io, &Owner::Database(database).key()).await?;
        // A database's damaged libraries must not stop the other users.
        let registry = decode(stored.as_ref()).unwrap_or_default();
        if registry.library(library.name()).is_some_and(|own| own != library) {
            let number = database.number();
            return Ok(Some(Reply::error(format!(
                "ERR database {number} has its own library '{}'; send SELECT {number} to replace that one, or omit \
                 REPLACE to add a shared one for the other databases",
                echoed(library.name())
            ))));
        }
    }
    Ok(None)
}

impl Change {
    /// Changes a user's registries, of which `home` takes a new library, and returns the reply.
    ///
    /// A cluster client sends each change to every primary, and expects all to succeed. On its port, it is therefore no
    /// error if the change is in effect already.
    fn apply(&self, registries: &mut [Edited], home: usize, port: Port) -> Result<Reply, Reply> {
        let may_repeat = port == Port::Cluster;
        match self {
            Self::Load(Load { name, source, replaces }, library) => {
                let mut existing = registries.iter().enumerate();
                let old = existing.find_map(|(at, it)| Some((at, it.registry.library(name)?)));
                if old.is_some_and(|(_, old)| !replaces && (!may_repeat || old.source() != source)) {
                    return Err(Reply::error(format!("ERR Library '{}' already exists", echoed(name))));
                }
                let target = old.map_or(home, |(at, _)| at);
                let library = library.clone()?;
                // A function in an earlier registry would hide the new one.
                registries[..target].iter().try_for_each(|it| it.registry.check_names(&library))?;
                registries[target].is_changed = registries[target].registry.insert(library)?;
                Ok(Reply::Bulk(name.clone()))
            }
            Self::Delete(name) => {
                // Deleting a database's library must not delete a shared one of its name too.
                let found = registries.iter_mut().find_map(|it| it.registry.remove(name).then_some(it));
                match found {
                    Some(registry) => registry.is_changed = true,
                    None if may_repeat => {}
                    None => return Err(Reply::error("ERR Library not found")),
                }
                Ok(OK)
            }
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
            keys.extend(administered(io, layers).await?);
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
                && let Some(error) = misdirected(&io, library).await?
            {
                return Ok(error);
            }
            let reply = self.apply(&mut registries, layers.home(), port).unwrap_or_else(|error| error);
            if commit(&io, &registries).await? {
                previous::outlast_copies(&io, layers.level).await;
                return Ok(reply);
            }
        }
    }
}
