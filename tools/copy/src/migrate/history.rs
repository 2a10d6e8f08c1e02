//! Reads the cluster's changes and sizes up to the present. Unlike the client's watcher, it knows when it has seen all.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{Connection, Error, SlotRange, Usage, Version, Wait};
use haystack_wire::database::{DRAFT_PREFIX, Database};
use haystack_wire::ids::{HistoryId, LogIndex, Slot};
use haystack_wire::message::data::{Event, Pattern, Query, Response};
use haystack_wire::message::directory::Partition;
use haystack_wire::slot::slot_of;

use super::databases::Size;
use crate::clock::Limit;

/// A position in the log of a partition.
type Position = (HistoryId, LogIndex);

#[derive(Clone)]
struct Watch {
    pattern: Pattern,
    /// Where the changes that have not been read begin. An entry holds from its slot up to the next entry's, since a
    /// position is valid in both halves of a split.
    positions: BTreeMap<Slot, Position>,
}

impl Watch {
    fn position(&self, slot: Slot) -> Option<Position> {
        self.positions.range(..=slot).next_back().map(|(_, position)| *position)
    }
}

/// The progress of one watch in one partition. It has no position until the partition records its changes.
struct Cursor<'a> {
    watch: usize,
    partition: &'a Partition,
    position: Option<Position>,
}

impl Cursor<'_> {
    fn history(&self) -> HistoryId {
        self.position.map_or(self.partition.history, |(history, _)| history)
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
        let watch = |prefix| Watch { pattern: Pattern::Prefix(prefix), positions: BTreeMap::new() };
        let mut history = Self(prefixes.into_iter().map(watch).collect());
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
            let mut positions = watch.positions.iter();
            positions.all(|(slot, (history, _))| earlier.position(*slot).is_none_or(|it| it.0 == *history))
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
        let partitions = connection.map()?.partitions;
        let mut cursors = self.cursors(&partitions);
        // A deposed leader may answer a watch, so only a linearizable read tells where the present is.
        let ends = log_ends(connection, cursors.iter().map(|cursor| cursor.partition))?;
        let mut limit = Limit::of(connection.timeout());
        while !cursors.is_empty() {
            let queries = cursors.iter().map(|cursor| Query::Watch {
                slots: cursor.partition.slots(),
                history: cursor.history(),
                pattern: self.0[cursor.watch].pattern.clone(),
                from: cursor.position.map(|(_, index)| index),
                wait_ms: 0,
            });
            let responses = ask_all(connection, queries)?;
            for (cursor, response) in cursors.iter_mut().zip(responses) {
                match response {
                    Response::Changes { next, events } => {
                        let is_own = |event: &Event| contains(cursor.partition.slots(), slot_of(&event.key));
                        events.into_iter().filter(is_own).for_each(&mut *visit);
                        let advanced = (cursor.history(), next);
                        if cursor.position.replace(advanced) != Some(advanced) {
                            limit = Limit::of(connection.timeout());
                        }
                        self.0[cursor.watch].positions.insert(cursor.partition.first, advanced);
                    }
                    Response::HistoryLost => *is_complete &= cursor.position.take().is_none(),
                    other => return Err(unexpected(&other)),
                }
            }
            cursors.retain(|it| it.position.is_none_or(|(_, index)| index < ends[&it.partition.first]));
            if limit.left().is_zero() {
                return Err(Error::Timeout(Wait::Daemon));
            }
        }
        Ok(())
    }

    /// A cursor for each watch in each partition that can have its keys.
    fn cursors<'a>(&mut self, partitions: &'a [Partition]) -> Vec<Cursor<'a>> {
        let mut cursors = Vec::new();
        for (index, watch) in self.0.iter_mut().enumerate() {
            let slot = watch.pattern.slot();
            for partition in partitions.iter().filter(|it| slot.is_none_or(|slot| contains(it.slots(), slot)))
            {
                let position = watch.position(partition.first);
                // The upper half of a split must take its position before the lower half advances.
                watch.positions.extend(position.map(|position| (partition.first, position)));
                cursors.push(Cursor { watch: index, partition, position });
            }
        }
        cursors
    }
}

/// How far each partition has applied its log, by its first slot.
fn log_ends<'a>(
    connection: &mut Connection,
    partitions: impl Iterator<Item = &'a Partition>,
) -> Result<BTreeMap<Slot, LogIndex>, Error> {
    let ranges = BTreeMap::from_iter(partitions.map(|it| (it.first, it.slots())));
    // No key has this prefix.
    let prefix = Bytes::from(format!("{DRAFT_PREFIX}-"));
    let list = |&slots| Query::List { slots, prefix: prefix.clone(), after: None, limit: 1, values: false };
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

fn contains(slots: SlotRange, slot: Slot) -> bool {
    (slots.first..=slots.last).contains(&slot)
}

fn unexpected(answer: &impl std::fmt::Debug) -> Error {
    Error::Protocol(format!("{answer:?}"))
}
