//! The libraries of Redis functions (docs/internals/redis.md#functions).
//!
//! A [`Registry`] is a set of libraries, and is stored as one string under a [reserved key](Owner). It is therefore
//! replicated and copied like any other key, while flushes, eviction and listings pass over it.

mod encoding;
mod metadata;
mod owners;
pub mod previous;
mod request;
pub mod stamps;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::ids::Version;
use haystack_wire::message::data::{Action, Condition, Expiry, Op, Test, Transaction};
use indexmap::IndexMap;
use rustc_hash::FxBuildHasher;

use crate::digest::Hash;
use crate::limits::REGISTRY_BYTES_MAX;
use crate::protocol::{Limit, Reply, echoed};
pub use encoding::{decode_functions, encode_functions};
pub use metadata::{Flags, Header};
pub use owners::{Owner, REGISTRY_PREFIX, is_registry};
pub use request::{Filter, Request};

/// What a library has registered under one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    /// The name, in the case in which it was registered.
    pub name: Bytes,
    /// The text that `FUNCTION LIST` shows.
    pub description: Option<Bytes>,
    /// The flags.
    pub flags: Flags,
}

/// A library with valid names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Library {
    name: Bytes,
    source: Bytes,
    hash: Hash,
    /// Sorted by name.
    functions: Vec<Function>,
}

fn check_name(name: &[u8], kind: &str) -> Result<(), Reply> {
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err(Reply::error(format!(
            "ERR {kind} names can only contain letters, numbers, or underscores(_) and must be at least one \
             character long"
        )));
    }
    Ok(())
}

impl Library {
    /// The library whose source has registered these functions.
    ///
    /// # Errors
    /// If the first line of the source or a name is invalid, or there is no function.
    pub fn new(source: Bytes, mut functions: Vec<Function>) -> Result<Self, Reply> {
        let name = Header::parse(&source)?.name;
        if functions.is_empty() {
            return Err(Reply::error("ERR No functions registered"));
        }
        functions.iter().try_for_each(|function| check_name(&function.name, "Function"))?;
        functions.sort_by_cached_key(|function| function.name.to_ascii_lowercase());
        if functions.array_windows().any(|[first, second]| first.name.eq_ignore_ascii_case(&second.name)) {
            return Err(Reply::error("ERR Function already exists in the library"));
        }
        Ok(Self { name, hash: Hash::of(&source), source, functions })
    }

    /// The name in the first line.
    pub const fn name(&self) -> &Bytes {
        &self.name
    }

    /// The whole source.
    pub const fn source(&self) -> &Bytes {
        &self.source
    }

    /// The hash of the source.
    pub const fn hash(&self) -> Hash {
        self.hash
    }
}

/// The libraries of one [`Owner`]. No two of their functions have the same name.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    /// Sorted by name.
    libraries: Vec<Library>,
    /// The indexes of each function's library and of the function in it, by the function's name in lowercase.
    index: IndexMap<Vec<u8>, (usize, usize), FxBuildHasher>,
}

impl Registry {
    /// The libraries, in the order of their names.
    pub fn libraries(&self) -> &[Library] {
        &self.libraries
    }

    /// The number of functions in all libraries.
    pub fn function_count(&self) -> usize {
        self.index.len()
    }

    /// The library with exactly this name.
    pub fn library(&self, name: &[u8]) -> Option<&Library> {
        self.position(name).ok().map(|at| &self.libraries[at])
    }

    /// The function with this name, in any case, and its library.
    #[inline]
    pub fn find(&self, name: &[u8]) -> Option<(&Library, &Function)> {
        let found = match name.iter().any(u8::is_ascii_uppercase) {
            true => self.index.get(&name.to_ascii_lowercase()),
            false => self.index.get(name),
        };
        found.map(|&(library, function)| {
            (&self.libraries[library], &self.libraries[library].functions[function])
        })
    }

    /// Checks that no library of another name has one of this library's functions.
    ///
    /// # Errors
    /// That of Redis.
    pub fn check_names(&self, library: &Library) -> Result<(), Reply> {
        let is_taken =
            |it: &&Function| self.find(&it.name).is_some_and(|(other, _)| other.name != library.name);
        let taken = library.functions.iter().find(is_taken);
        taken.map_or(Ok(()), |it| {
            Err(Reply::error(format!("ERR Function {} already exists", echoed(&it.name))))
        })
    }

    /// Adds a library, or replaces the one with its name. Returns whether that has changed anything.
    ///
    /// # Errors
    /// If another library has a function of the same name. Nothing has changed then.
    pub fn insert(&mut self, library: Library) -> Result<bool, Reply> {
        self.check_names(&library)?;
        match self.position(&library.name) {
            Ok(at) if self.libraries[at] == library => return Ok(false),
            Ok(at) => self.libraries[at] = library,
            Err(at) => self.libraries.insert(at, library),
        }
        self.reindex();
        Ok(true)
    }

    /// Removes a library, and returns whether it existed.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        let Ok(at) = self.position(name) else { return false };
        self.libraries.remove(at);
        self.reindex();
        true
    }

    /// The write that stores this under a key.
    ///
    /// # Errors
    /// If the registry exceeds its limit.
    pub fn write(&self, key: &Bytes) -> Result<Op, Reply> {
        let action =
            self.stored()?.map_or(Action::Delete, |value| Action::Put { value, expiry: Expiry::Never });
        Ok(Op { key: key.clone(), action })
    }

    /// The value to store, or `None` if the key is to be deleted.
    ///
    /// # Errors
    /// If the registry exceeds its limit.
    pub fn stored(&self) -> Result<Option<Bytes>, Reply> {
        let value = encoding::encode(self);
        if value.len() > REGISTRY_BYTES_MAX {
            return Err(too_large());
        }
        Ok((!self.libraries.is_empty()).then(|| value.into()))
    }

    /// Reads a stored value.
    pub fn decode(value: &Bytes) -> Option<Self> {
        let libraries = encoding::decode(value)?;
        let count = libraries.iter().map(|library| library.functions.len()).sum::<usize>();
        let by_name = BTreeMap::from_iter(libraries.into_iter().map(|it| (it.name.clone(), it)));
        let mut registry = Self { libraries: by_name.into_values().collect(), ..Self::default() };
        registry.reindex();
        // A repeated name has displaced a library or a function.
        (registry.function_count() == count).then_some(registry)
    }

    /// An estimate of the memory that the registry takes.
    pub fn bytes(&self) -> usize {
        let function_bytes = |it: &Function| {
            2 * (size_of::<Function>() + it.name.len()) + it.description.as_ref().map_or(0, Bytes::len)
        };
        let library_bytes = |it: &Library| {
            size_of::<Library>() + it.source.len() + it.functions.iter().map(function_bytes).sum::<usize>()
        };
        size_of::<Self>() + self.libraries.iter().map(library_bytes).sum::<usize>()
    }

    fn position(&self, name: &[u8]) -> Result<usize, usize> {
        self.libraries.binary_search_by(|library| library.name[..].cmp(name))
    }

    fn reindex(&mut self) {
        self.index.clear();
        for (library_at, library) in self.libraries.iter().enumerate() {
            for (at, function) in library.functions.iter().enumerate() {
                self.index.insert(function.name.to_ascii_lowercase(), (library_at, at));
            }
        }
    }
}

/// The condition that a key still has a version, or is still absent.
pub fn unchanged(key: &Bytes, version: Option<Version>) -> Condition {
    Condition { key: key.clone(), test: version.map_or(Test::Absent, Test::Version) }
}

/// The transaction that [writes](Registry::write) registries under these conditions, together with their [stamps].
pub fn change(conditions: Vec<Condition>, mut writes: Vec<Op>) -> Transaction {
    writes.extend(stamps::writes(writes.iter().map(|write| &write.key)));
    Transaction { conditions, then: writes, otherwise: Vec::new() }
}

fn too_large() -> Reply {
    Limit::ValueSize.final_error(format!(
        "ERR the function libraries would exceed {REGISTRY_BYTES_MAX} bytes in all; shorten or delete some"
    ))
}
