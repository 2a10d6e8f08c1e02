//! Reads the cluster's changes and sizes up to the present. Unlike the client's watcher, it knows when it has seen all.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use haystack_client::core::data::cursor::{Cursor, Since, Step, slots_of};
use haystack_client::core::data::{Answer, Request};
use haystack_client::{Connection, Error, SlotRange, Usage, Version, Wait};
use haystack_wire::database::{DRAFT_PREFIX, Database};
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::data::{Event, Feed, Pattern, Response};
use haystack_wire::message::query::List;
use haystack_wire::message::query::Query;
use haystack_wire::slot::slot_of;

use super::databases::Size;
use crate::clock::Limit;

#[derive(Clone)]
struct Watch {
    pattern: Pattern,
    /// Where the changes that have not been read begin.
    cursor: Cursor<Since>,
}

impl Watch {
    fn position(&self, slot: Slot) -> Since {
        self.cursor.range_of(slot)?.position
    }
}

/// No key matches two of the watches.
#[derive(Clone)]
pub(super) struct History(Vec<Watch>);

impl History {
    /// Makes the cluster record the changes of the stored keys that have one of these prefixes.
    pub(super) fn begin(connection: &mut Connection, prefixes: BTreeSet<Bytes>) -> Result<Self, Error> {
        let mut prefixes = Vec::from_iter(prefixes);
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        Self::watch(connection, prefixes.into_iter().map(Pattern::Prefix))
    }

    /// Makes the cluster record what expires, in all databases.
    pub(super) fn of_expiries(connection: &mut Connection) -> Result<Self, Error> {
        Self::watch(connection, [Pattern::Feed(Feed::Expiries)])
    }

    fn watch(
        connection: &mut Connection,
        patterns: impl IntoIterator<Item = Pattern>,
    ) -> Result<Self, Error> {
        let watch = |pattern| Watch { cursor: Cursor::new(slots_of(&pattern)), pattern };
        let mut history = Self(patterns.into_iter().map(watch).collect());
        history.read(connection, drop)?;
        Ok(history)
    }

    /// Whether the write that gave `key` this version precedes the changes that have not been read.
    pub(super) fn has_passed(&self, key: &[u8], version: Version) -> bool {
        let watch = self.0.iter().find(|watch| watch.pattern.matches(key));
        watch.and_then(|it| it.position(slot_of(key))).is_some_and(|(_, index)| version.index < index)
    }

    /// Whether every partition still has the log that it had at the `earlier` positions.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        self.0.iter().zip(&earlier.0).all(|(watch, earlier)| {
            let mut pairs =
                watch.cursor.ranges().filter_map(|it| it.position.zip(earlier.position(it.slots().first)));
            pairs.all(|((history, _), (earlier, _))| history == earlier)
        })
    }

    /// Shows the changes that were applied before this call to `visit`, each once. Returns false if the cluster no longer
    /// has all of them.
    pub(super) fn read(
        &mut self,
        connection: &mut Connection,
        mut visit: impl FnMut(Event),
    ) -> Result<bool, Error> {
        let mut is_complete = true;
        across_splits(connection, |connection| self.catch_up(connection, &mut visit, &mut is_complete))?;
        Ok(is_complete)
    }

    fn catch_up(
        &mut self,
        connection: &mut Connection,
        visit: &mut impl FnMut(Event),
        is_complete: &mut bool,
    ) -> Result<(), Error> {
        let map = connection.map()?;
        let mut behind = Vec::new();
        for Watch { pattern, cursor } in &mut self.0 {
            // Makes all ranges due, and divides them by the map.
            *cursor = cursor.ranges().cloned().collect();
            while cursor.take_due(&map).is_some() {}
            behind.extend(cursor.ranges_mut().map(|range| (&*pattern, range)));
        }
        // A deposed leader may answer a watch, so only a linearizable read tells where the present is.
        let ends = log_ends(connection, behind.iter().map(|(_, range)| range.partition()))?;
        let mut limit = Limit::of(connection.timeout());
        while !behind.is_empty() {
            let queries = behind.iter().map(|(pattern, range)| range.query((*pattern).clone(), 0));
            let responses = ask_all(connection, queries)?;
            for ((_, range), response) in behind.iter_mut().zip(responses) {
                let before = range.position;
                match range.read::<Error>(Ok(Answer::Response(response)))? {
                    Step::Changes { events, next, .. } => {
                        events.into_iter().for_each(&mut *visit);
                        if before != Some(next) {
                            limit = Limit::of(connection.timeout());
                        }
                    }
                    Step::Gap => *is_complete = false,
                    Step::Split | Step::NotBegun => {}
                }
            }
            behind.retain(|(_, it)| it.position.is_none_or(|(_, index)| index < ends[&it.partition().first]));
            if limit.left().is_zero() {
                return Err(Error::Timeout(Wait::Daemon));
            }
        }
        Ok(())
    }
}

/// How far each partition has applied its log, by its first slot.
fn log_ends(
    connection: &mut Connection,
    partitions: impl Iterator<Item = SlotRange>,
) -> Result<BTreeMap<Slot, LogIndex>, Error> {
    let ranges = BTreeMap::from_iter(partitions.map(|slots| (slots.first, slots)));
    // No key has this prefix.
    let prefix = Bytes::from(format!("{DRAFT_PREFIX}-"));
    let list = |&slots| Query::List(List::of(slots, prefix.clone(), None, 1));
    let end = |(first, response): (&Slot, Response)| match response {
        Response::Page { at, .. } => Ok((*first, at)),
        other => Err(unexpected(&other)),
    };
    ranges.keys().zip(ask_all(connection, ranges.values().map(list))?).map(end).collect()
}

/// The present size of each database.
pub(super) fn sizes(connection: &mut Connection) -> Result<BTreeMap<Database, Size>, Error> {
    across_splits(connection, |connection| {
        let partitions = connection.map()?.partitions;
        let responses = ask_all(connection, partitions.iter().map(|it| Query::Census { slot: it.first }))?;
        let mut counts = BTreeMap::<_, Size>::new();
        for (partition, response) in partitions.iter().zip(responses) {
            let Response::Census(census) = response else { return Err(unexpected(&response)) };
            if census.slots != partition.slots() {
                // A census needs only one slot, so it does not renew an outdated map. A count does.
                ask_all(connection, [Query::Count { slots: partition.slots() }])?;
                return Err(Error::Timeout(Wait::Daemon));
            }
            for (database, keys) in Database::all().map(|it| (it, census.of(it))) {
                let size = counts.entry(database).or_default();
                size.keys += keys.keys;
                size.expiring += keys.expiring;
            }
        }
        Ok(counts)
    })
}

/// Repeats `attempt` with the new map if a partition has split.
fn across_splits<T>(
    connection: &mut Connection,
    mut attempt: impl FnMut(&mut Connection) -> Result<T, Error>,
) -> Result<T, Error> {
    let limit = Limit::of(connection.timeout());
    loop {
        match attempt(connection) {
            Err(Error::Usage(Usage::NoPartition { .. })) if !limit.left().is_zero() => {}
            result => return result,
        }
    }
}

/// Sends all queries at once, and returns their responses in the same order.
fn ask_all(
    connection: &mut Connection,
    queries: impl IntoIterator<Item = Query>,
) -> Result<Vec<Response>, Error> {
    let mut pending = HashMap::new();
    for (position, query) in queries.into_iter().enumerate() {
        pending.insert(connection.submit_request(Request::Query(query))?, position);
    }
    let mut responses = BTreeMap::new();
    while !pending.is_empty() {
        if let Some(done) = connection.completion(connection.timeout())?
            && let Some(position) = pending.remove(&done.op)
        {
            match done.outcome? {
                Answer::Response(response) => responses.insert(position, response),
                other => return Err(unexpected(&other)),
            };
        }
    }
    Ok(responses.into_values().collect())
}

fn unexpected(answer: &impl std::fmt::Debug) -> Error {
    Error::Protocol(format!("{answer:?}"))
}
