//! Answers linearizable reads from the store, once their round has confirmed the leader.

use bytes::Bytes;
use haystack_wire::codec::Encode as _;
use haystack_wire::database::Database;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::backup::BackupReply;
use haystack_wire::message::client::{Outcome, Pair, Refusal, Versioned};
use haystack_wire::message::data::{
    Item, Listed, Observed, Response, TRANSACTION_BYTES_MAX, TypedEntry, Wanted,
};
use haystack_wire::message::fetch::{Fetch, Selector, Times};

use super::ReplyTo;
use super::clock::Clock;
use super::expirer::emptied;
use super::fetches::{Fetched, Fetches};
use super::reads::Target;
use crate::mutation::mutated;
use crate::store::{Listing, Obstacle, Page, Rows, Store};

/// Why a read has no result now.
pub(super) enum Unserved {
    Refused(Refusal),
    Blocked(Obstacle),
    /// The leader has read as many rows as it may for now.
    Busy,
}

impl From<Refusal> for Unserved {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Reads a key at `time`. A key of another group is refused instead of being reported as absent.
fn read_key(store: &Store, key: &Bytes, needs_value: bool, time: u64) -> Result<Option<Item>, Unserved> {
    store.rows().check_owned(key)?;
    store.keys().read(key, needs_value, time).map_err(Unserved::Blocked)
}

fn observe(
    store: &Store,
    keys: &[Wanted],
    times: Times,
    time: u64,
    measured_from: u64,
) -> Result<Vec<Observed>, Unserved> {
    store.keys().prefetch_keys(keys.iter().map(|wanted| &wanted.key));
    let mut observed = Vec::with_capacity(keys.len());
    for Wanted { key, needs_value } in keys {
        let mut item = read_key(store, key, *needs_value, time)?;
        // Only a client that asks for dates gets them.
        if let Some(Item { ttl_ms: Some(ttl_ms), date, .. }) = &mut item
            && times != Times::Remaining
            && let Some(remaining) = store.keys().remaining(key, measured_from)
        {
            (*ttl_ms, *date) = remaining;
        }
        observed.push(item.map_or_else(|| store.keys().absence(key), Observed::Present));
    }
    Ok(observed)
}

/// The positions of the absent keys that have unacknowledged deliveries.
fn emptied_queues(store: &Store, keys: &[Wanted], observed: &[Observed]) -> Vec<u32> {
    let states = (0..).zip(keys).zip(observed);
    let mut absent = states.filter(|(_, state)| matches!(state, Observed::Absent { .. })).peekable();
    if absent.peek().is_none() || !store.keys().has_any_deliveries() {
        return Vec::new();
    }
    absent
        .filter(|((_, wanted), _)| store.keys().has_deliveries(&wanted.key))
        .map(|((at, _), _)| at)
        .collect()
}

/// A page without its named locks.
fn without_locks(store: &Store, at: LogIndex, mut entries: Vec<Listed>, more: bool) -> Response {
    let last = entries.last().filter(|_| more).map(|last| last.key.clone());
    entries
        .retain(|it| !store.rows().is_named_lock(&it.key) || mutated!(store.limits(), LocksListedForFlush));
    match last {
        Some(key) if entries.is_empty() => Response::Skipped(key),
        _ => Response::Page { at, entries, more },
    }
}

/// Notes the keys that a read has found and used (daemon/resp/src/execution/uses.rs).
pub(super) fn note_found(rows: &mut Rows, target: &Target, outcome: &Outcome) {
    match (target, outcome) {
        (Target::Get(key), Outcome::Read { found: Some(_), .. }) => rows.note_read(key),
        (Target::Items(keys), Outcome::Response(response))
            if let Response::Items { items, .. } = &**response =>
        {
            let used = keys.iter().zip(items).filter(|(wanted, item)| wanted.needs_value && item.is_some());
            used.for_each(|(wanted, _)| rows.note_read(&wanted.key));
        }
        // A collection has no value to ask for, so a fetch must say when it only looks.
        (Target::Fetch(Fetch { keys, is_look: false, .. }), Outcome::Response(response))
            if let Response::Observed { keys: states, .. }
            | Response::Fetched { keys: states, .. }
            | Response::Timed { keys: states, .. } = &**response =>
        {
            let used = keys.iter().zip(states).filter(|(_, state)| matches!(state, Observed::Present(_)));
            used.for_each(|(wanted, _)| rows.note_read(&wanted.key));
        }
        _ => {}
    }
}

pub(super) fn evaluate(
    store: &Store,
    target: &Target,
    at: LogIndex,
    time: u64,
    clock: &mut Clock,
    ReplyTo { downloads, caller, .. }: ReplyTo,
    fetches: &mut Fetches,
) -> Result<Outcome, Unserved> {
    let bounded = |response: Response| -> Outcome {
        if !downloads && response.encoded_len() > TRANSACTION_BYTES_MAX {
            Response::TooLarge
        } else {
            response
        }
        .into()
    };
    Ok(match target {
        Target::Get(key) => {
            let item = read_key(store, key, true, time)?;
            Outcome::Read {
                at,
                found: item.map(|item| Versioned { value: item.value, version: item.version }),
            }
        }
        Target::Items(keys) => {
            store.keys().prefetch_keys(keys.iter().map(|wanted| &wanted.key));
            let mut items = Vec::with_capacity(keys.len());
            for Wanted { key, needs_value } in keys {
                items.push(read_key(store, key, *needs_value, time)?);
            }
            bounded(Response::Items { at, items })
        }
        Target::Fetch(Fetch { keys, selections, times, .. }) => {
            // A read that has waited may show keys that were written since it was first tried.
            let latest = time.max(store.clock());
            let moment = (*times == Times::Moment).then(|| clock.moment(latest));
            let from = moment.map_or(latest, |moment| moment.time);
            let mut observed = observe(store, keys, *times, time, from)?;
            let mut excerpts = Vec::new();
            if store.keys().has_collections() || selections.iter().any(|it| matches!(it, Selector::Parts(_)))
            {
                match fetches.excerpts(store, from, keys, &mut observed, selections, downloads) {
                    Fetched::Read(read) => excerpts = read,
                    Fetched::TooLarge => return Ok(Response::TooLarge.into()),
                    Fetched::Busy => return Err(Unserved::Busy),
                }
            }
            bounded(match moment {
                Some(moment) => Response::Timed {
                    moment,
                    at,
                    emptied: emptied_queues(store, keys, &observed),
                    keys: observed,
                    excerpts,
                },
                None if excerpts.is_empty() => Response::Observed { at, keys: observed },
                None => Response::Fetched { at, keys: observed, excerpts },
            })
        }
        Target::Leadership => BackupReply::Done.into(),
        Target::WaitTimeout => Response::Woken(Vec::new()).into(),
        Target::Latch(_) | Target::Check(_) => {
            unreachable!("the leader's reservations answer these")
        }
        Target::Count(slots, confirmed) => {
            store.rows().has_slots(*slots)?;
            store.keys().check_count(*confirmed, time, |_| true).map_err(Unserved::Blocked)?;
            Response::Count(store.keys().count(time)).into()
        }
        Target::Census(slot, confirmed) => {
            let census = store.keys().census(*slot, time)?;
            // A stuck transaction in one database must not keep another from being counted.
            let only = Database::all().find(|it| it.slot() == Some(*slot) && *slot != census.slots.first);
            let is_counted =
                |key: &[u8]| Database::showing(key).is_some_and(|it| only.is_none_or(|only| only == it));
            store.keys().check_count(*confirmed, time, is_counted).map_err(Unserved::Blocked)?;
            Response::Census(census).into()
        }
        Target::Page { slots, after, limit, list } => {
            if !mutated!(store.limits(), PageIgnoresSplit) {
                store.rows().has_slots(*slots)?;
            }
            let (prefix, values) = list.as_ref().map_or((&[][..], true), |list| (&list.prefix, list.values));
            let listing = Listing { prefix, after: after.as_deref(), limit: *limit as usize, values };
            if list.as_ref().is_some_and(|list| list.is_of_emptied) {
                let (entries, more) = store.keys().list_emptied(listing);
                return Ok(Response::Page { at, entries, more }.into());
            }
            let is_collection =
                |entry: &Listed| entry.item.value.is_empty() && store.collections().is_collection(&entry.key);
            // The keys of other databases are removed from the reply later.
            let is_shown =
                |entry: &Listed| caller.database.is_none_or(|it| Database::showing(&entry.key) == Some(it));
            let page = store.keys().read_page(listing, time).map_err(Unserved::Blocked)?;
            if let Page::Entries(entries, _) = &page
                && store.fields().next_due().is_some_and(|due| due <= time)
                && let hashes = emptied(store, entries.iter().map(|it| &it.key), time)
                && !hashes.is_empty()
            {
                return Err(Unserved::Blocked(Obstacle::Fields(hashes)));
            }
            match (page, list) {
                (Page::Entries(entries, more), Some(list)) if list.omits_locks => {
                    without_locks(store, at, entries, more).into()
                }
                (Page::Entries(entries, more), Some(list)) if list.is_typed => {
                    let typed = |listed: Listed| {
                        let head =
                            is_collection(&listed).then(|| store.collections().head(&listed.key)).flatten();
                        TypedEntry { listed, kind: head.map(|head| head.kind) }
                    };
                    Response::TypedPage { at, entries: entries.into_iter().map(typed).collect(), more }.into()
                }
                // These replies cannot hold rows, so a dump or backup would store the collection as an empty string.
                (Page::Entries(entries, _), _)
                    if values && entries.iter().any(|it| is_collection(it) && is_shown(it)) =>
                {
                    Outcome::Refused(Refusal::Collection)
                }
                (Page::Entries(entries, more), Some(_)) => Response::Page { at, entries, more }.into(),
                (Page::Entries(entries, more), None) => {
                    Outcome::Page { at, pairs: entries.into_iter().map(Pair::from).collect(), more }
                }
                (Page::Skipped(key), Some(_)) => Response::Skipped(key).into(),
                // A scan reply cannot express skipped keys, so the client retries until the expired keys are freed.
                (Page::Skipped(_), None) => Outcome::Refused(Refusal::Overloaded),
            }
        }
    })
}
