//! Finds the code of `FCALL` (docs/internals/redis.md#functions).
//!
//! Each gateway keeps copies of registries, with the versions that [stamps] had before each was read. A call takes its code
//! from the copies, however old they are, and its transaction tests one stamp. If that has changed, the call has had no
//! effect, and gets its code again after a [read](reads).

mod change;
mod layers;
mod previous;
mod reads;
mod stored;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use haystack_commands::functions::{Filter, Owner, Registry, stamps};
use haystack_commands::limits::CACHE_BYTES_MAX;
use haystack_commands::protocol::Reply;
use haystack_commands::script::{Call, Proof};
use haystack_commands::table::{Code, Command, Kind};
use haystack_wire::database::Database;
use haystack_wire::ids::Slot;
use haystack_wire::level::Level;

pub(super) use self::change::{Change, Load};
pub(super) use self::layers::{Layers, code_database};
use self::reads::{Cached, Transfer};
pub(super) use self::reads::{Found, Purpose};
use super::clients::User;
use crate::execution::backend::Failure;
use crate::execution::task::Task;

/// The registries that a command lists or counts. They were current at some time after its arrival.
#[derive(Debug)]
pub(super) struct View(pub(super) Vec<Arc<Registry>>);

/// Copies of registries, by key.
type Copies = BTreeMap<Bytes, Cached>;

/// A gateway's copies of registries.
#[derive(Debug, Default)]
pub(super) struct Functions {
    copies: Copies,
    /// What the running lookups share, by their keys.
    transfers: BTreeMap<Vec<Bytes>, Weak<Transfer>>,
}

/// What a call needs before it can be bound.
#[derive(Debug)]
pub(super) struct Lack {
    pub(super) database: Database,
    pub(super) stamp: Bytes,
}

pub(super) const fn is_call(command: &Command) -> bool {
    matches!(command.kind, Kind::Eval { code: Code::Function, .. })
}

/// `FUNCTION LIST`.
pub(super) fn list(user: &User, view: Option<&View>, filter: &Filter) -> Result<Reply, Reply> {
    // A source may contain data.
    user.check_right(user.rights.read || !filter.with_code, "function|list")?;
    filter.list(view.map_or(&[], |view| &view.0))
}

/// Gives a call the first function of its name in these copies, if there is a proof for all of them.
fn bind(copies: &Copies, layers: &Layers, stamp: &Bytes, level: Level, call: &mut Call) -> Option<()> {
    let name = &call.binding.as_ref()?.name;
    let mut version = None;
    let mut found = None;
    let mut proofs = Vec::new();
    for key in &layers.keys {
        let copy = copies.get(key).filter(|copy| copy.level == level)?;
        // Copies that were read after different versions of the stamp may never have existed together.
        let own = *copy.stamps.get(stamp)?;
        (*version.get_or_insert(own) == own).then_some(())?;
        proofs.extend(previous::proof(level, key, copy.version));
        let find = || copy.registry.find(name).map(|(library, it)| (library, it, Owner::database_of(key)));
        found = found.or_else(find);
    }
    proofs.push(Proof::new(stamp.clone(), version?));
    call.bind(found, proofs);
    Some(())
}

impl Functions {
    /// Gives a call its code, from the result of a lookup or else from the copies. `slot` starts the partition whose stamp it
    /// should test.
    pub(super) fn bind(
        &self,
        found: Option<&Found>,
        (user, level): (&User, Level),
        slot: Slot,
        call: &mut Call,
    ) -> Result<(), Lack> {
        let database = code_database(user, call.scope.context.database);
        let layers = Layers::new(user, database, level);
        let stamp = stamps::near(database, slot);
        let mut sources = found.map(|found| &found.copies).into_iter().chain([&self.copies]);
        let bound = sources.find_map(|copies| bind(copies, &layers, &stamp, level, call));
        bound.ok_or(Lack { database, stamp })
    }

    /// Takes the code from a call whose transaction has found it outdated, and forgets what has vouched for it.
    pub(super) fn unbind(&mut self, call: &mut Call) {
        let Some(binding) = &mut call.binding else { return };
        for proof in binding.proofs.drain(..) {
            for copy in self.copies.values_mut() {
                if copy.stamps.get(&proof.key) == Some(&proof.version()) {
                    copy.stamps.remove(&proof.key);
                }
            }
        }
    }

    /// The task that reads a user's registries. It transfers only those that differ from the copies.
    pub(super) fn look_up(&mut self, layers: Layers, purpose: Purpose) -> Task<Result<Found, Failure>> {
        let keys = purpose.keys(&layers);
        let known = keys.iter().map(|key| self.copies.get(key).cloned()).collect();
        let transfer = self.transfers.get(keys).and_then(Weak::upgrade).unwrap_or_else(|| {
            let transfer = Arc::default();
            self.transfers.retain(|_, it| it.strong_count() > 0);
            self.transfers.insert(keys.to_vec(), Arc::downgrade(&transfer));
            transfer
        });
        Task::new(move |io| reads::look_up(io, layers, known, transfer, purpose))
    }

    /// Keeps the result of a lookup. A slow one may replace a later copy, whose calls then find it outdated.
    pub(super) fn keep(&mut self, found: &Found) {
        for (key, new) in &found.copies {
            match self.copies.get_mut(key).filter(|old| (old.version, old.level) == (new.version, new.level))
            {
                Some(old) => old.stamps.extend(new.stamps.clone()),
                None => drop(self.copies.insert(key.clone(), new.clone())),
            }
        }
        self.trim(CACHE_BYTES_MAX);
    }

    /// The numbers of a user's libraries and functions: from a view, or else as last known.
    pub(super) fn counts(&self, layers: Option<Layers>, view: Option<&View>) -> (usize, usize) {
        let known = || {
            let keys = layers.iter().flat_map(Layers::own);
            keys.filter_map(|key| Some(Arc::clone(&self.copies.get(key)?.registry))).collect()
        };
        let registries = view.map_or_else(known, |view| view.0.clone());
        let libraries = registries.iter().map(|it| it.libraries().len()).sum();
        (libraries, registries.iter().map(|it| it.function_count()).sum())
    }

    /// Forgets the least recently read copies until at most this many bytes remain, and returns how many do.
    pub(super) fn trim(&mut self, capacity: usize) -> usize {
        let mut bytes: usize = self.copies.values().map(Cached::bytes).sum();
        while bytes > capacity
            && let Some((key, copy)) = self.copies.iter().min_by_key(|(_, copy)| copy.read_at)
        {
            bytes -= copy.bytes();
            self.copies.remove(&key.clone());
        }
        bytes
    }
}
