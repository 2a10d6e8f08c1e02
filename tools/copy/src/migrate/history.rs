//! Reads the cluster's changes and sizes up to the present. Unlike the client's watcher, it knows when it has seen all.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{Connection, Error, SlotRange, Usage, Version, Wait};
use haystack_wire::database::{DRAFT_PREFIX, Database};
use haystack_wire::ids::{HistoryId, LogIndex, Slot};
use haystack_wire::message::data::{Event, Pattern, Query, Response};
use haystack_wire::slot::slot_of;

use super::databases::Size;
use crate::clock::Limit;

/// A position in the log of each partition. An entry holds from its slot up to the next entry's, since a position is
/// valid in both halves of a split.
#[derive(Clone, Default)]
pub(super) struct Positions(BTreeMap<Slot, (HistoryId, LogIndex)>);

impl Positions {
    fn of(&self, slot: Slot) -> Option<(HistoryId, LogIndex)> {
        self.0.range(..=slot).next_back().map(|(_, position)| *position)
    }

    /// Whether the write that gave `key` this version lies before the position.
    pub(super) fn follows(&self, key: &[u8], version: Version) -> bool {
        self.of(slot_of(key)).is_some_and(|(_, index)| version.index < index)
    }
}

pub(super) struct History {
    pattern: Pattern,
    /// Where the changes that have not been read begin.
    pub(super) positions: Positions,
}

impl History {
    /// Makes the cluster record the changes of the stored keys with this prefix.
    pub(super) fn begin(connection: &mut Connection, prefix: Bytes) -> Result<Self, Error> {
        let mut history = Self { pattern: Pattern::Prefix(prefix), positions: Positions::default() };
        history.read(connection, drop)?;
        Ok(history)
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
        let mut partitions = connection.map()?.partitions;
        partitions.retain(|it| self.pattern.slot().is_none_or(|slot| contains(it.slots(), slot)));
        // The upper half of a split must take its position before the lower half advances.
        let mut cursors = Vec::from_iter(partitions.iter().map(|it| (it, self.positions.of(it.first))));
        self.positions.0.extend(cursors.iter().filter_map(|(it, position)| Some((it.first, (*position)?))));
        // A deposed leader may answer a watch. A linearizable read, here of no key, tells how far the log has come.
        let prefix = Bytes::from(format!("{DRAFT_PREFIX}-"));
        let list =
            |slots| Query::List { slots, prefix: prefix.clone(), after: None, limit: 1, values: false };
        let mut ends = HashMap::new();
        for (it, response) in
            partitions.iter().zip(ask_all(connection, partitions.iter().map(|it| list(it.slots())))?)
        {
            let Response::Page { at, .. } = response else { return Err(unexpected(&response)) };
            ends.insert(it.first, at);
        }
        let mut limit = Limit::of(connection.timeout());
        while !cursors.is_empty() {
            let watches = cursors.iter().map(|(partition, position)| Query::Watch {
                slots: partition.slots(),
                history: position.map_or(partition.history, |(history, _)| history),
                pattern: self.pattern.clone(),
                from: position.map(|(_, index)| index),
                wait_ms: 0,
            });
            let responses = ask_all(connection, watches)?;
            for ((partition, position), response) in cursors.iter_mut().zip(responses) {
                match response {
                    Response::Changes { next, events } => {
                        let is_own = |event: &Event| contains(partition.slots(), slot_of(&event.key));
                        events.into_iter().filter(is_own).for_each(&mut *visit);
                        let advanced = (position.map_or(partition.history, |(history, _)| history), next);
                        if position.replace(advanced) != Some(advanced) {
                            limit = Limit::of(connection.timeout());
                        }
                        self.positions.0.insert(partition.first, advanced);
                    }
                    Response::HistoryLost => *is_complete &= position.take().is_none(),
                    other => return Err(unexpected(&other)),
                }
            }
            cursors.retain(|(it, position)| position.is_none_or(|(_, index)| index < ends[&it.first]));
            if limit.left().is_zero() {
                return Err(Error::Timeout(Wait::Daemon));
            }
        }
        Ok(())
    }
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
        pending.insert(connection.submit_data(Request::Query(query))?, position);
    }
    let mut responses = BTreeMap::new();
    while !pending.is_empty() {
        if let Some(done) = connection.data_completion(connection.timeout())?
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
