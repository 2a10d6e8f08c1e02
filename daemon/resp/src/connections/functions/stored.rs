//! Reads and writes the keys of registries.

use bytes::Bytes;
use haystack_client_core::data::cursor::Page;
use haystack_client_core::data::{Answer, Request};
use haystack_commands::functions::{REGISTRY_PREFIX, Registry, change, unchanged};
use haystack_commands::protocol::{Limit, Reply};
use haystack_wire::ids::Version;
use haystack_wire::message::data::{Item, Observed, Response, Verdict, Wanted};
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::query::{List, Query};
use haystack_wire::slot::slot_of;

use super::Layers;
use crate::execution::backend::Failure;
use crate::execution::task::{Call, Io};

/// The bytes of a page of registries' keys.
const PAGE_BYTES: u32 = 64 << 10;

/// Reads keys, with one request for each run of them that lies in one slot.
pub(super) async fn fetch(
    io: &Io,
    keys: &[Bytes],
    needs_value: bool,
    is_peek: bool,
) -> Result<Vec<Option<Item>>, Failure> {
    let mut items = Vec::new();
    for run in keys.chunk_by(|a, b| slot_of(a) == slot_of(b)) {
        let wanted = run.iter().map(|key| Wanted { key: key.clone(), needs_value }).collect();
        let request = Fetch { is_peek, ..Fetch::of(wanted) }.into();
        let Answer::Response(Response::Observed { keys, .. }) = io.call(Call::Request(request)).await? else {
            return Err(Failure::unexpected());
        };
        items.extend(
            keys.into_iter().map(|key| if let Observed::Present(it) = key { Some(it) } else { None }),
        );
    }
    Ok(items)
}

/// Reads one registry's key. Its value is large enough for a request of its own.
pub(super) async fn read(io: &Io, key: &Bytes) -> Result<Option<Item>, Failure> {
    Ok(fetch(io, std::slice::from_ref(key), true, false).await?.pop().flatten())
}

pub(super) async fn versions(
    io: &Io,
    keys: &[Bytes],
    is_peek: bool,
) -> Result<Vec<Option<Version>>, Failure> {
    Ok(fetch(io, keys, false, is_peek).await?.into_iter().map(|item| Some(item?.version)).collect())
}

/// The keys of the further registries that an administrator lists and deletes: all others that the database stores.
pub(super) async fn administered(io: &Io, layers: &Layers) -> Result<Vec<Bytes>, Failure> {
    let prefix = layers.database.key(&REGISTRY_PREFIX.into());
    let mut keys = Vec::new();
    let mut after = None;
    let mut has_more = layers.is_administrator();
    while has_more {
        let slots = io.map().await?.partition_of(slot_of(&prefix)).ok_or_else(Failure::no_map)?.slots();
        let query = Query::List(List::of(slots, prefix.clone(), after.clone(), PAGE_BYTES));
        let page = match io.call(Call::Request(Request::Query(query))).await {
            Ok(Answer::Response(response)) => Page::of(response).ok_or_else(Failure::unexpected)?,
            Ok(_) => return Err(Failure::unexpected()),
            Err(Failure::Split) => continue,
            Err(failure) => return Err(failure),
        };
        keys.extend(page.entries.into_iter().map(|it| it.listed.key).filter(|it| !layers.own().contains(it)));
        after = page.end;
        has_more = page.more;
    }
    Ok(keys)
}

/// Native clients can write anything to the key.
pub(super) fn decode(item: Option<&Item>) -> Result<Registry, Failure> {
    item.map_or(Some(Registry::default()), |item| Registry::decode(&item.value)).ok_or_else(|| {
        Limit::Internal
            .error("ERR the stored function libraries are damaged; send FUNCTION FLUSH, and load them again")
    })
}

/// A registry that was read in order to be changed.
#[derive(Debug)]
pub(super) struct Edited {
    key: Bytes,
    version: Option<Version>,
    pub(super) registry: Registry,
    pub(super) is_changed: bool,
}

impl Edited {
    pub(super) async fn read(io: &Io, key: &Bytes) -> Result<Self, Failure> {
        let item = read(io, key).await?;
        let registry = decode(item.as_ref())?;
        Ok(Self { key: key.clone(), version: item.map(|it| it.version), registry, is_changed: false })
    }

    /// The empty registry in place of a stored one, even if that is damaged.
    pub(super) async fn emptied(io: &Io, key: &Bytes) -> Result<Self, Failure> {
        let version = read(io, key).await?.map(|item| item.version);
        Ok(Self { key: key.clone(), version, registry: Registry::default(), is_changed: version.is_some() })
    }
}

/// Stores the changed registries. Returns false, without effect, if any of them all has changed since it was read.
pub(super) async fn commit<'a>(
    io: &Io,
    registries: impl IntoIterator<Item = &'a Edited>,
) -> Result<bool, Failure> {
    let mut conditions = Vec::new();
    let mut writes = Vec::new();
    for Edited { key, version, registry, is_changed } in registries {
        conditions.push(unchanged(key, *version));
        match is_changed.then(|| registry.write(key)).transpose() {
            Ok(write) => writes.extend(write),
            Err(Reply::Refused(error)) => return Err(error.into()),
            Err(_) => return Err(Failure::unexpected()),
        }
    }
    if writes.is_empty() {
        return Ok(true);
    }
    match io.call(Call::Request(change(conditions, writes).into())).await? {
        Answer::Executed { verdict: Verdict::Then(_), .. } => Ok(true),
        Answer::Executed { verdict: Verdict::Otherwise(_), .. } | Answer::NeverApplies => Ok(false),
        _ => Err(Failure::unexpected()),
    }
}
