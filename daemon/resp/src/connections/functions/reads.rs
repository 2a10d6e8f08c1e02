//! Reads registries. All lie in one slot, so one request reads several at one instant.

use std::sync::Arc;

use haystack_client_core::data::{Answer, Request};
use haystack_commands::functions::{Registry, registry_key};
use haystack_commands::protocol::Limit;
use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::message::data::{Item, Observed, Response, Wanted};
use haystack_wire::message::fetch::KeyRequest;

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
    Request::Keys(KeyRequest::Fetch { is_peek, keys, selections: Vec::new() })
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
    purpose: Purpose,
) -> Result<Found, Failure> {
    let is_peek = purpose == Purpose::Count;
    let asked = (!is_peek).then_some(io.read().now);
    let read = |needs_value| io.call(Call::Request(request(&owners, needs_value, is_peek)));
    let mut copies: Vec<Cached> = known.into_iter().collect::<Option<_>>().unwrap_or_default();
    if copies.is_empty() || !copies.iter().map(|copy| copy.version).eq(versions(read(false).await)?) {
        let copy = |item: Option<Item>| {
            let registry = Arc::new(decode(item.as_ref())?);
            let bytes = ENTRY_BYTES + registry.bytes();
            Ok(Cached { registry, version: item.map(|item| item.version), confirmed: None, bytes })
        };
        copies = items(read(true).await)?.into_iter().map(copy).collect::<Result<_, Failure>>()?;
    }
    let confirmed = copies.into_iter().map(|copy| Cached { confirmed: asked.or(copy.confirmed), ..copy });
    Ok(Found(owners.into_iter().zip(confirmed).collect()))
}
