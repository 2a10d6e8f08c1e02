//! Gives a call of a function its code, which a gateway does just before the call runs, and again if that was outdated.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::grant::Databases;
use haystack_wire::ids::{GroupId, LogIndex, Version};
use serde::{Deserialize, Serialize};

use super::{Action, Call, Hash};
use crate::functions::{Function, Library};
use crate::protocol::Reply;

/// A key, and the version that it has for as long as some code is current.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The key, which is usually a [stamp](crate::functions::stamps).
    pub key: Bytes,
    /// The group and the index, or `None` if the key is absent.
    version: Option<(u32, u64)>,
}

impl Proof {
    /// The proof that a key has this version, or is absent.
    pub fn new(key: Bytes, version: Option<Version>) -> Self {
        Self { key, version: version.map(|it| (it.group.0, it.index.0)) }
    }

    /// The version, or `None` if the key must be absent.
    pub fn version(&self) -> Option<Version> {
        self.version.map(|(group, index)| Version { group: GroupId(group), index: LogIndex(index) })
    }
}

/// What an `FCALL` has asked for, and what was found for it. Only its origin binds it, so what that needs does not travel.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Binding {
    /// The function's name, in any case.
    pub name: Bytes,
    /// Whether the command is `FCALL_RO`.
    #[serde(skip)]
    is_read_only: bool,
    /// The error in the number of keys. As in Redis, an unknown function is reported instead.
    #[serde(skip)]
    syntax_error: Option<Reply>,
    /// The caller's databases.
    #[serde(skip)]
    databases: Databases,
    /// The reply, if the call must not run.
    pub error: Option<Reply>,
    /// What must hold for the code or the error to be current. It is empty until the call is bound.
    pub proofs: Vec<Proof>,
}

impl Binding {
    /// The binding of a call that has no code yet.
    pub const fn new(
        name: Bytes,
        is_read_only: bool,
        syntax_error: Option<Reply>,
        databases: Databases,
    ) -> Self {
        Self { name, is_read_only, syntax_error, databases, error: None, proofs: Vec::new() }
    }
}

impl Call {
    /// Whether this is a call of a function that has yet to be [bound](Self::bind).
    pub fn is_unbound(&self) -> bool {
        self.binding.as_ref().is_some_and(|binding| binding.proofs.is_empty())
    }

    /// The reply of a call that must not run.
    pub fn error(&self) -> Option<&Reply> {
        self.binding.as_ref()?.error.as_ref()
    }

    /// What must hold when the call takes effect.
    pub fn proofs(&self) -> &[Proof] {
        self.binding.as_ref().map_or(&[], |binding| &binding.proofs)
    }

    /// Gives a call of a function the code that its name has, if any, with the database to which that belongs.
    pub fn bind(&mut self, found: Option<(&Library, &Function, Option<Database>)>, proofs: Vec<Proof>) {
        let Some(binding) = &mut self.binding else { return };
        binding.proofs = proofs;
        binding.error = match found {
            None => Some(Reply::error("ERR Function not found")),
            Some(_) if binding.syntax_error.is_some() => binding.syntax_error.clone(),
            Some((_, function, _)) if binding.is_read_only && !function.flags.is_read_only() => {
                Some(Reply::error("ERR Can not execute a script with write flag using *_ro command."))
            }
            Some(_) => None,
        };
        let Some((library, function, database)) = found.filter(|_| binding.error.is_none()) else {
            self.source = Bytes::new();
            self.hash = Hash::of(b"");
            self.scope.is_read_only = true;
            return;
        };
        self.source = library.source().clone();
        self.hash = library.hash();
        self.action = Action::CallFunction(function.name.clone());
        self.scope.is_read_only = function.flags.is_read_only();
        self.scope.set_databases(database.map_or(binding.databases, Databases::only));
    }
}
