//! Looks up registries, and the stamps that vouch for them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use haystack_commands::functions::Registry;
use haystack_commands::locked::Locked;
use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::level::Level;
use haystack_wire::message::data::Item;

use super::stored::{administered, decode, fetch, read, versions};
use super::{Copies, Layers, View, previous};
use crate::execution::backend::Failure;
use crate::execution::task::Io;

/// The memory of a copy's entry, and of each of its stamps, with their keys.
const ENTRY_BYTES: usize = 256;
const STAMP_BYTES: usize = 128;

/// A registry as it was stored at one time.
#[derive(Clone, Debug)]
pub(super) struct Cached {
    pub(super) registry: Arc<Registry>,
    /// `None` if the key was absent.
    pub(super) version: Option<Version>,
    /// For some stamps, a version that the stamp had before a read found this copy current.
    pub(super) stamps: BTreeMap<Bytes, Option<Version>>,
    /// The feature level that was known before those reads.
    pub(super) level: Level,
    pub(super) read_at: Instant,
    registry_bytes: usize,
}

impl Cached {
    pub(super) fn bytes(&self) -> usize {
        ENTRY_BYTES + self.registry_bytes + STAMP_BYTES * self.stamps.len()
    }
}

/// Lets concurrent lookups of the same registries share one transfer. After a change, every connection may begin one.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// Lives while a lookup reads the values, however that lookup ends.
    turn: Locked<Weak<()>>,
    result: Locked<Option<Vec<Cached>>>,
}

impl Transfer {
    fn has_begun(&self) -> bool {
        self.turn.read().strong_count() > 0 || self.result.read().is_some()
    }

    fn result(&self) -> Option<Vec<Cached>> {
        self.result.read().clone()
    }

    fn take_turn(&self) -> Option<Arc<()>> {
        let mut current = self.turn.write();
        let turn = (current.strong_count() == 0).then(Arc::default)?;
        *current = Arc::downgrade(&turn);
        Some(turn)
    }
}

/// The result of a lookup.
#[derive(Debug)]
pub(crate) struct Found {
    pub(super) copies: Copies,
}

impl Found {
    pub(in crate::connections) fn into_view(self) -> View {
        View(self.copies.into_values().map(|copy| copy.registry).collect())
    }
}

/// Why a command needs registries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// It calls a function, and will test this stamp.
    Call(Bytes),
    List,
    /// It is `INFO`, which must work during an outage, and must not keep an idle partition's replicas busy.
    Count,
}

impl Purpose {
    pub(crate) const fn stamp(&self) -> Option<&Bytes> {
        if let Self::Call(stamp) = self { Some(stamp) } else { None }
    }

    /// The keys of the registries that the command needs.
    pub(crate) fn keys<'a>(&self, layers: &'a Layers) -> &'a [Bytes] {
        if let Self::Call(_) = self { &layers.keys } else { layers.own() }
    }
}

fn copy_of(io: &Io, item: Option<Item>) -> Result<Cached, Failure> {
    let registry = Arc::new(decode(item.as_ref())?);
    Ok(Cached {
        registry_bytes: registry.bytes(),
        registry,
        version: item.map(|item| item.version),
        stamps: BTreeMap::new(),
        level: Level::default(),
        read_at: io.read().now,
    })
}

/// Copies of these registries that were each current at some time after this has begun.
async fn current(
    io: &Io,
    keys: &[Bytes],
    known: Option<&Vec<Cached>>,
    transfer: &Transfer,
    is_peek: bool,
) -> Result<Vec<Cached>, Failure> {
    loop {
        // While another lookup transfers the registries, this read is also the pause before the next look at its result.
        if known.is_some() || transfer.has_begun() {
            let current = versions(io, keys, is_peek).await?;
            let is_current = |copies: &Vec<Cached>| copies.iter().map(|copy| &copy.version).eq(&current);
            if let Some(copies) = known.cloned().into_iter().chain(transfer.result()).find(is_current) {
                return Ok(copies);
            }
        }
        let Some(_turn) = transfer.take_turn() else { continue };
        let items = fetch(io, keys, true, is_peek).await?;
        let copies: Vec<_> = items.into_iter().map(|item| copy_of(io, item)).collect::<Result<_, _>>()?;
        *transfer.result.write() = Some(copies.clone());
        return Ok(copies);
    }
}

pub(super) async fn look_up(
    io: Io,
    layers: Layers,
    known: Option<Vec<Cached>>,
    transfer: Arc<Transfer>,
    purpose: Purpose,
) -> Result<Found, Failure> {
    let keys = purpose.keys(&layers);
    let mut stamps = BTreeMap::new();
    if let Some(stamp) = purpose.stamp() {
        // The stamp comes first. If a registry changes after this read, the stamp changes too, and the call fails.
        let version = versions(&io, std::slice::from_ref(stamp), false).await?.pop().flatten();
        stamps.insert(stamp.clone(), version);
    }
    let copies = current(&io, keys, known.as_ref(), &transfer, purpose == Purpose::Count).await?;
    if matches!(purpose, Purpose::Call(_)) && !copies[0].registry.libraries().is_empty() {
        // A move outdates these copies, and the call then looks its code up again.
        previous::migrate(&io, &layers).await;
    }
    let read_at = io.read().now;
    let vouched = |copy| Cached { stamps: stamps.clone(), level: layers.level, read_at, ..copy };
    let mut copies: Copies = keys.iter().cloned().zip(copies.into_iter().map(vouched)).collect();
    if purpose == Purpose::List {
        for key in administered(&io, &layers).await? {
            let item = read(&io, &key).await?;
            copies.insert(key, copy_of(&io, item)?);
        }
    }
    Ok(Found { copies })
}
