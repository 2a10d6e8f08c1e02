//! A workload that lists prefixes while keys are created and deleted. Each key is created once and deleted at most
//! once.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::core::data::{Lister, TaskError};
use haystack_wire::message::data::Action;

use super::Workload::Listings;
use super::calls::{self, Call, op};
use super::io::{Driver, Io};
use crate::check::{Check, ensure};
use crate::scenario::MILLIS;

pub(crate) const PREFIX: &str = "p/";
/// The number of live keys per task, enough to fill several pages.
const KEPT: usize = 24;
const VALUE_BYTES: u64 = 1_500;

/// The result of one prefix listing.
#[derive(Debug)]
pub(crate) struct Listing {
    prefix: Bytes,
    start: u64,
    end: u64,
    keys: Vec<Bytes>,
}

/// Creates a few keys in one transaction, and returns them if that is known to have succeeded.
pub(crate) async fn create(io: &mut Io) -> Result<Vec<Bytes>, crate::check::Violation> {
    let count = io.dice.range(1, 3);
    let key = |_| Bytes::from(format!("{PREFIX}{:03x}.{}", io.dice.below(0x300), io.unique()));
    let keys: Vec<Bytes> = (0..count).map(key).collect();
    let value = crate::value::encode(1, io.dice.magnitude(100, VALUE_BYTES) as usize);
    let outcome =
        io.run(Listings, calls::all(keys.iter().map(|key| op(key, calls::put(value.clone()))))).await?;
    Ok(if outcome.then().is_some() { keys } else { Vec::new() })
}

pub(crate) async fn populate(mut io: Io) -> Check {
    let mut keys = Vec::new();
    while io.think().await {
        if keys.len() < KEPT {
            keys.extend(create(&mut io).await?);
        } else {
            let key = keys.swap_remove(io.dice.index(KEPT));
            io.run(Listings, calls::all([op(&key, Action::Delete)])).await?;
        }
    }
    Ok(())
}

pub(crate) async fn work(mut io: Io) -> Check {
    while io.think().await {
        let prefix = io.dice.pick(&[PREFIX, PREFIX, "p/1"]).unwrap_or(PREFIX);
        let pause = io.dice.magnitude(MILLIS, 100 * MILLIS);
        list(&mut io, prefix.into(), pause).await?;
        io.sleep(500 * MILLIS).await;
    }
    Ok(())
}

/// Lists a prefix with a pause after each key. If a request fails, resumes the listing after the last key received.
pub(crate) async fn list(io: &mut Io, prefix: Bytes, pause: u64) -> Check {
    let start = io.now();
    let values = io.dice.chance(800_000);
    let mut keys: Vec<Bytes> = Vec::new();
    let mut driver = Driver::new(Lister::new(prefix.clone(), None, values));
    let partitions = io.map().await.partitions.len();
    while !driver.machine.is_finished() {
        match driver.machine.poll_entry() {
            Ok(Some(entry)) => {
                keys.push(entry.key);
                io.sleep(if io.is_active() { pause } else { 0 }).await;
            }
            Ok(None) => driver.step(io, u64::MAX).await,
            Err(error) => {
                ensure!(matches!(error, TaskError::Request(_)), Listing, "a listing failed: {error}");
                io.count("listings_continued");
                io.sleep(20 * MILLIS).await;
                driver = Driver::new(Lister::new(prefix.clone(), keys.last().cloned(), values));
            }
        }
    }
    let has_split = io.map().await.partitions.len() > partitions;
    let mut observed = io.observed();
    observed.count("listings", 1);
    observed.count("listings_across_splits", u64::from(has_split));
    observed.listings.push(Listing { prefix, start, end: io.now(), keys });
    Ok(())
}

/// Checks that each listing is sorted, includes every key that existed for its whole duration, and includes no key that
/// was absent for its whole duration.
pub(super) fn check(calls: &[&Call], listings: &[Listing]) -> Check {
    let mut created = BTreeMap::new();
    let mut deleted = BTreeMap::new();
    for call in calls.iter().filter(|call| call.may_apply()) {
        for op in &call.transaction.then {
            if op.action == Action::Delete { &mut deleted } else { &mut created }.insert(&op.key, *call);
        }
    }
    for Listing { prefix, start, end, keys } in listings {
        let what = format!("the listing of {prefix:?} from {start} to {end} ns");
        ensure!(keys.is_sorted_by(|a, b| a < b), Listing, "{what} is not strictly ascending: {keys:?}");
        for key in keys {
            let may_exist = key.starts_with(prefix)
                && created.get(key).is_some_and(|call| call.start <= *end)
                && deleted.get(key).is_none_or(|call| call.end >= *start);
            ensure!(may_exist, Listing, "{what} has {key:?}, which did not exist");
        }
        for (key, call) in created.iter().filter(|(key, _)| key.starts_with(prefix)) {
            let exists = call.end < *start && deleted.get(key).is_none_or(|call| call.start > *end);
            ensure!(!exists || keys.binary_search(key).is_ok(), Listing, "{what} misses {key:?}");
        }
    }
    Ok(())
}
