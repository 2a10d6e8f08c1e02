//! Reads registries. All lie in one slot, so one request reads several at one instant.

use std::sync::{Arc, Weak};

use haystack_client_core::data::{Answer, Request};
use haystack_commands::functions::{Registry, registry_key};
use haystack_commands::locked::Locked;
use haystack_commands::protocol::Limit;
use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::message::data::{Item, Observed, Response, Wanted};
use haystack_wire::message::fetch::Fetch;

use crate::execution::backend::{Failure, Outcome};
use crate::execution::task::{Call, Io};

/// The memory of a copy's entry, with its owner's name.
const ENTRY_BYTES: usize = 256;

/// A registry as it was stored at one time.
#[derive(Clone, Debug)]
pub(super) struct Cached {
    pub(super) registry: Arc<Registry>,
    /// `None` if the key was absent.
    pub(super) version: Option<Version>,
    /// The start of the latest read that has found this version current, if a majority vouched for one.
    pub(super) confirmed: Option<Instant>,
    pub(super) bytes: usize,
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

/// The result of a lookup, by owner.
#[derive(Debug)]
pub(crate) struct Found(pub(super) Vec<(String, Cached)>);

/// Why a command needs registries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// It calls or lists functions, and fails without them.
    Use,
    /// It is `INFO`, which must work during an outage, and must not keep an idle partition's replicas busy.
    Count,
}

pub(super) fn request(owners: &[String], needs_value: bool, is_peek: bool) -> Request {
    let keys = owners.iter().map(|owner| Wanted { key: registry_key(owner), needs_value }).collect();
    Fetch { is_peek, ..Fetch::of(keys) }.into()
}

pub(super) fn items(outcome: Outcome) -> Result<Vec<Option<Item>>, Failure> {
    let Answer::Response(Response::Observed { keys, .. }) = outcome? else {
        return Err(Failure::unexpected());
    };
    Ok(keys
        .into_iter()
        .map(|key| if let Observed::Present(item) = key { Some(item) } else { None })
        .collect())
}

pub(super) fn versions(outcome: Outcome) -> Result<Vec<Option<Version>>, Failure> {
    Ok(items(outcome)?.into_iter().map(|item| Some(item?.version)).collect())
}

/// Native clients can write anything to the key.
pub(super) fn decode(item: Option<&Item>) -> Result<Registry, Failure> {
    item.map_or(Some(Registry::default()), |item| Registry::decode(&item.value)).ok_or_else(|| {
        Limit::Internal
            .error("ERR the stored function libraries are damaged; send FUNCTION FLUSH, and load them again")
    })
}

pub(super) async fn look_up(
    io: Io,
    owners: Vec<String>,
    known: Vec<Option<Cached>>,
    transfer: Arc<Transfer>,
    purpose: Purpose,
) -> Result<Found, Failure> {
    let is_peek = purpose == Purpose::Count;
    let asked = (!is_peek).then_some(io.read().now);
    let read = |needs_value| io.call(Call::Request(request(&owners, needs_value, is_peek)));
    let known: Option<Vec<Cached>> = known.into_iter().collect();
    let copies = loop {
        // While another lookup transfers the registries, this read is also the pause before the next look at its result.
        if known.is_some() || transfer.has_begun() {
            let current = versions(read(false).await)?;
            let is_current = |copies: &Vec<Cached>| copies.iter().map(|copy| &copy.version).eq(&current);
            if let Some(copies) = known.clone().into_iter().chain(transfer.result()).find(is_current) {
                break copies;
            }
        }
        let Some(_turn) = transfer.take_turn() else { continue };
        let copy = |item: Option<Item>| {
            let registry = Arc::new(decode(item.as_ref())?);
            let bytes = ENTRY_BYTES + registry.bytes();
            Ok(Cached { registry, version: item.map(|item| item.version), confirmed: None, bytes })
        };
        let copies: Vec<_> =
            items(read(true).await)?.into_iter().map(copy).collect::<Result<_, Failure>>()?;
        *transfer.result.write() = Some(copies.clone());
        break copies;
    };
    let confirmed = copies.into_iter().map(|copy| Cached { confirmed: asked.or(copy.confirmed), ..copy });
    Ok(Found(owners.into_iter().zip(confirmed).collect()))
}
