//! The upgrade from 0.7.0, whose daemons write no stamps, trust their copies for a time, and keep libraries by user.
//!
//! Only a gateway knows the databases of every user, so it moves a user's libraries there when that user calls a function.
//! Until then, and for a library that clashes with one of a database, the user's old registry is searched first.

use bytes::Bytes;
use haystack_commands::functions::Owner;
use haystack_commands::functions::previous::LEASE;
use haystack_commands::script::Proof;
use haystack_wire::ids::Version;
use haystack_wire::level::{Feature, Level};

use super::Layers;
use super::stored::{Edited, commit};
use crate::execution::backend::Failure;
use crate::execution::task::Io;

/// Below feature level 10, a call tests the keys of the registries that a daemon of 0.7.0 could change.
pub(super) fn proof(level: Level, key: &Bytes, version: Option<Version>) -> Option<Proof> {
    let is_needed = !level.has(Feature::DatabaseCode) && Owner::database_of(key).is_none();
    is_needed.then(|| Proof::new(key.clone(), version))
}

/// Below feature level 10, waits until no daemon of 0.7.0 trusts a copy that a change has outdated.
pub(super) async fn outlast_copies(io: &Io, level: Level) {
    if !level.has(Feature::DatabaseCode) {
        io.sleep(LEASE).await;
    }
}

/// Moves a confined user's libraries to its databases. A read-only user must not give others code to run.
pub(super) async fn migrate(io: &Io, layers: &Layers) {
    if layers.level.has(Feature::DatabaseCode) && layers.grant.is_confined() && layers.grant.rights.write {
        // The user finds its libraries after any part of the move, and the next lookup tries again.
        drop(try_to_migrate(io, layers).await);
    }
}

async fn try_to_migrate(io: &Io, layers: &Layers) -> Result<(), Failure> {
    let mut old = Edited::read(io, &layers.keys[0]).await?;
    if old.registry.libraries().is_empty() {
        return Ok(());
    }
    let mut targets = Vec::new();
    for database in layers.grant.databases.iter() {
        targets.push(Edited::read(io, &Owner::of_loads(&layers.grant, database).key()).await?);
    }
    let mut moved = Vec::new();
    for library in old.registry.libraries() {
        // A library moves to all databases or to none. A copy that stayed hidden would return when the user deletes the original.
        let with_library = |target: &Edited| {
            let mut registry = target.registry.clone();
            let is_free = registry.library(library.name()).is_none_or(|existing| existing == library);
            (is_free && registry.insert(library.clone()).is_ok()).then_some(registry)
        };
        if let Some(registries) = targets.iter().map(with_library).collect::<Option<Vec<_>>>() {
            for (target, registry) in targets.iter_mut().zip(registries) {
                target.is_changed |= target.registry.library(library.name()).is_none();
                target.registry = registry;
            }
            moved.push(library.clone());
        }
    }
    let last = targets.pop();
    for target in &targets {
        // This tests the old registry too, so it cannot bring back a library that the user has just deleted.
        if !commit(io, [&old, target]).await? {
            return Ok(());
        }
    }
    moved.iter().for_each(|library| old.is_changed |= old.registry.remove(library.name()));
    commit(io, last.iter().chain([&old])).await.map(drop)
}
