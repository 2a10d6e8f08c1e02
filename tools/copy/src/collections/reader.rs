//! Reads keys of any type. Each key is read as it was at one instant, even while it is being written. No read counts
//! as a use of a cached key.
//!
//! Small keys are fetched many at a time. A collection that exceeds one answer is read from a frozen state, and spooled
//! until it is complete. A failed attempt therefore leaves no output, and a slow consumer holds no memory of a daemon.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::time::Instant;

use bytes::Bytes;
use haystack_client::core::data::{Answer, BackupError, BackupOutput, Request};
use haystack_client::{Connection, Error, Usage, Version};
use haystack_wire::layout::hash;
use haystack_wire::layout::part::{PART_BYTES_MAX, PART_ROWS_MAX, Part, copied_indexes, copied_subkey};
use haystack_wire::message::data::{Item, Listed, Observed, Response, UNCOMMITTED, Wanted};
use haystack_wire::message::fetch::Times;
use haystack_wire::message::fetch::{Fetch, Selector};
use haystack_wire::message::rows::{End, Excerpt, Found, Head, Index, Row, Select, Selection, Type};
use haystack_wire::named_lock;
use haystack_wire::slot::slot_of;

use super::ask;
use super::frozen::Driver;
use super::spool::Spool;
use crate::clock::now;
use crate::context::Context;
use crate::failure::Failure;
use crate::lines::Record;
use crate::output;

/// The most keys whose heads are fetched at once.
const BATCH_KEYS: usize = 512;
/// The most bytes of keys, and separately of rows, that are fetched at once.
const BATCH_BYTES: usize = 2 * PART_BYTES_MAX;
/// A row counts this many extra bytes towards [`BATCH_BYTES`], so that a leader rarely shortens an answer.
const ROW_WEIGHT: u64 = 128;

/// Receives a string, or each part of a collection in order, with the key's version.
pub type Visit<'a> = &'a mut dyn FnMut(Record, Version) -> io::Result<()>;

/// Why a read ended early.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A request failed.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The visitor failed.
    #[error(transparent)]
    Output(#[from] io::Error),
}

impl ReadError {
    /// The failure of a command whose visitor writes to standard output.
    pub fn failure(&self, context: &Context) -> Failure {
        match self {
            Self::Cluster(error) => context.failure(error, false),
            Self::Output(error) => output::cannot_write(error),
        }
    }
}

/// What one fetch found out about a key.
#[derive(Clone, Debug)]
enum State {
    /// The key's partition split, or the answer would have been too large.
    Unread,
    Absent,
    String(Item),
    Collection(Item, Excerpt),
}

impl State {
    /// The head of a collection that one answer can hold.
    fn small_head(&self) -> Option<&Head> {
        let Self::Collection(_, Excerpt { head, .. }) = self else { return None };
        Some(head).filter(|head| length(head) <= PART_ROWS_MAX as u64 && head.bytes <= PART_BYTES_MAX as u64)
    }
}

/// The indexes that must be fetched for a collection. Only a leader that has deadlines knows their index.
const fn fetched_indexes(head: &Head) -> &'static [Index] {
    if has_deadlines(head) { &[Index::Names, Index::Deadlines] } else { copied_indexes(head.kind) }
}

const fn has_deadlines(head: &Head) -> bool {
    matches!(head.kind, Type::Hash) && head.rows(Index::Deadlines) > 0
}

/// The number of rows that must be fetched for a collection.
fn length(head: &Head) -> u64 {
    fetched_indexes(head).iter().map(|index| head.rows(*index)).sum()
}

/// Shows those of `keys` that exist to `visit`, in the given order.
pub fn read(connection: &mut Connection, keys: &[Bytes], visit: Visit<'_>) -> Result<(), ReadError> {
    for keys in batches(keys, Bytes::len) {
        let heads = fetch(connection, &Vec::from_iter(keys.iter().map(|key| (key, None))))?;
        let heads: Vec<_> = keys.iter().zip(heads).collect();
        let heads_at = now();
        let weight = |head: &Head| (head.bytes + length(head) * ROW_WEIGHT) as usize;
        for batch in batches(&heads, |(_, state)| state.small_head().map_or(0, weight)) {
            let small = batch.iter().map(|(key, state)| (*key, state.small_head()));
            let small: Vec<_> = small.filter(|(_, head)| head.is_some()).collect();
            let mut filled = fetch(connection, &small)?.into_iter();
            let filled_at = now();
            for (key, state) in batch {
                let filled = state.small_head().and_then(|_| filled.next()).map(|state| (state, filled_at));
                finish(connection, key, filled.unwrap_or_else(|| (state.clone(), heads_at)), visit)?;
            }
        }
    }
    Ok(())
}

/// Those of `keys` that do not exist.
pub(crate) fn absent(connection: &mut Connection, keys: &[Bytes]) -> Result<Vec<Bytes>, Error> {
    let found = keys.iter().zip(versions(connection, keys)?);
    Ok(found.filter(|(_, version)| version.is_none()).map(|(key, _)| key.clone()).collect())
}

/// The version of each key, or `None` if it does not exist.
pub(crate) fn versions(connection: &mut Connection, keys: &[Bytes]) -> Result<Vec<Option<Version>>, Error> {
    let mut versions = Vec::new();
    for keys in batches(keys, Bytes::len) {
        for (key, state) in keys.iter().zip(fetch_heads(connection, keys)?) {
            versions.push(
                match if matches!(state, State::Unread) { inspect(connection, key)? } else { state } {
                    State::Absent => None,
                    State::String(item) | State::Collection(item, _) => Some(item.version),
                    // No key has this version, so a write that depends on it fails.
                    State::Unread => Some(UNCOMMITTED),
                },
            );
        }
    }
    Ok(versions)
}

/// Whether each key is a named lock, or `None` if it does not exist.
pub(crate) fn find_locks(connection: &mut Connection, keys: &[Bytes]) -> Result<Vec<Option<bool>>, Error> {
    let mut found = Vec::new();
    for keys in batches(keys, Bytes::len) {
        let states = fetch(connection, &Vec::from_iter(keys.iter().map(|key| (key, None))))?;
        for (key, state) in keys.iter().zip(states) {
            found.push(
                match if matches!(state, State::Unread) { inspect(connection, key)? } else { state } {
                    State::Absent => None,
                    State::String(item) => Some(named_lock::is_owner(&item.value)),
                    State::Collection(..) | State::Unread => Some(false),
                },
            );
        }
    }
    Ok(found)
}

/// Fetches keys without their values and rows.
fn fetch_heads(connection: &mut Connection, keys: &[Bytes]) -> Result<Vec<State>, Error> {
    fetch_with(connection, keys.iter(), |positions| {
        let keys = positions.iter().map(|at| Wanted { key: keys[*at].clone(), needs_value: false }).collect();
        Fetch { is_look: true, ..Fetch::of(keys) }.into()
    })
}

/// The type of the collection that a key holds now, or `None` if it holds none.
pub fn type_of(connection: &mut Connection, key: &Bytes) -> Result<Option<Type>, Error> {
    match inspect(connection, key) {
        Ok(State::Collection(_, excerpt)) => Ok(Some(excerpt.head.kind)),
        Ok(_) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads a string, or only the head of a collection.
fn inspect(connection: &mut Connection, key: &Bytes) -> Result<State, Error> {
    Ok(states(ask(connection, request([(key, None)].into_iter())))?.pop().unwrap_or(State::Unread))
}

/// Divides `items` into runs within [`BATCH_KEYS`] and [`BATCH_BYTES`].
pub(crate) fn batches<T>(items: &[T], size: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    let mut rest = items;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take(BATCH_KEYS).take_while(|item| {
            bytes += size(item);
            bytes <= BATCH_BYTES
        });
        let count = fitting.count().max(1);
        rest.split_off(..count)
    })
}

/// Shows a key to `visit`, after reading it again if its state is incomplete.
fn finish(
    connection: &mut Connection,
    key: &Bytes,
    fetched: (State, Instant),
    visit: Visit<'_>,
) -> Result<(), ReadError> {
    let (state, at) =
        if matches!(fetched.0, State::Unread) { (inspect(connection, key)?, now()) } else { fetched };
    let (item, parts) = match state {
        State::Absent => return Ok(()),
        State::String(item) => (item, vec![None]),
        State::Collection(item, excerpt) => match whole(excerpt) {
            Some(part) => (item, part.split().into_iter().map(Some).collect()),
            None => return read_frozen(connection, key, Some(&item), visit),
        },
        State::Unread => return read_frozen(connection, key, None, visit),
    };
    let version = item.version;
    let listed = Listed { key: key.clone(), item };
    Ok(parts
        .into_iter()
        .try_for_each(|part| visit(aged(Record::stored(listed.clone(), part), at), version))?)
}

/// Shortens the times to live by the time since they were read. A large collection delays the keys that follow it.
fn aged(record: Record, read_at: Instant) -> Record {
    record.retimed(|ms, _| ms.saturating_sub((now() - read_at).as_millis() as u64).max(1))
}

/// The whole collection, if the excerpt has all its elements.
fn whole(Excerpt { head, found, .. }: Excerpt) -> Option<Part> {
    let all_of = |wanted: Index| {
        found.iter().find_map(|found| match found {
            Found::Rows { index, rows, .. } if *index == wanted && rows.len() as u64 == head.rows(wanted) => {
                Some(rows)
            }
            _ => None,
        })
    };
    let mut rows = Vec::new();
    for &wanted in copied_indexes(head.kind).iter().filter(|index| head.rows(**index) > 0) {
        let copied =
            |row: &Row| Some(Row { subkey: copied_subkey(head.kind, wanted, &row.subkey)?, ..row.clone() });
        rows.extend(all_of(wanted)?.iter().filter_map(copied));
    }
    let deadlines = if has_deadlines(&head) { &all_of(Index::Deadlines)?[..] } else { &[] };
    let deadlines =
        deadlines.iter().map(|row| (row.subkey.clone(), hash::expiry_of(Some(&row.value)))).collect();
    Some(Part { kind: head.kind, metadata: head.metadata, offset: 0, rows, deadlines, is_last: true })
}

/// Fetches keys from all their partitions in parallel, with the rows of those keys whose head is given.
fn fetch(connection: &mut Connection, keys: &[(&Bytes, Option<&Head>)]) -> Result<Vec<State>, Error> {
    fetch_with(connection, keys.iter().map(|(key, _)| *key), |positions| {
        request(positions.iter().map(|at| keys[*at]))
    })
}

/// Like [`fetch`], with the request that `request` makes for the positions of one partition's keys.
fn fetch_with<'a>(
    connection: &mut Connection,
    keys: impl ExactSizeIterator<Item = &'a Bytes>,
    request: impl Fn(&[usize]) -> Request,
) -> Result<Vec<State>, Error> {
    let map = connection.map()?;
    let mut partitions = BTreeMap::<_, Vec<usize>>::new();
    let mut all = vec![State::Unread; keys.len()];
    for (position, key) in keys.enumerate() {
        partitions.entry(map.group_of(slot_of(key))).or_default().push(position);
    }
    let mut pending = HashMap::new();
    for positions in partitions.into_values() {
        pending.insert(connection.submit_request(request(&positions))?, positions);
    }
    while !pending.is_empty() {
        if let Some(done) = connection.completion(connection.timeout())?
            && let Some(positions) = pending.remove(&done.op)
        {
            positions.into_iter().zip(states(done.outcome)?).for_each(|(at, state)| all[at] = state);
        }
    }
    Ok(all)
}

fn request<'a>(wanted: impl Iterator<Item = (&'a Bytes, Option<&'a Head>)>) -> Request {
    let mut keys = Vec::new();
    let mut selections = Vec::new();
    for (key, head) in wanted {
        for &index in head.map_or(&[][..], fetched_indexes) {
            let select = Select::Range { index, from: End::Front, skip: 0, count: PART_ROWS_MAX as u64 };
            selections.push(Selector::Rows(Selection { key: keys.len() as u32, select, ahead: 0 }));
        }
        keys.push(Wanted { key: key.clone(), needs_value: true });
    }
    Fetch { selections, is_look: true, times: Times::Dates, ..Fetch::of(keys) }.into()
}

/// The states of the keys of one fetch. There are none if the keys must be read one at a time.
fn states(outcome: Result<Answer, Error>) -> Result<Vec<State>, Error> {
    let (keys, excerpts) = match outcome {
        Ok(Answer::Response(Response::Observed { keys, .. })) => (keys, Vec::new()),
        Ok(Answer::Response(Response::Fetched { keys, excerpts, .. })) => (keys, excerpts),
        Ok(Answer::Response(Response::TooLarge)) | Err(Error::Usage(Usage::NoPartition { .. })) => {
            return Ok(Vec::new());
        }
        other => return Err(Error::Protocol(format!("{:?}", other?))),
    };
    let mut excerpts: HashMap<_, _> = excerpts.into_iter().map(|excerpt| (excerpt.key, excerpt)).collect();
    let state = |(observed, position)| match (observed, excerpts.remove(&position)) {
        (Observed::Absent { .. }, _) => State::Absent,
        (Observed::Present(item), None) => State::String(item),
        (Observed::Present(item), Some(excerpt)) => State::Collection(item, excerpt),
    };
    Ok(keys.into_iter().zip(0..).map(state).collect())
}

/// A frozen state does not tell its date, so it gets that of the key's `head` if the key has not changed since.
fn read_frozen(
    connection: &mut Connection,
    key: &Bytes,
    head: Option<&Item>,
    visit: Visit<'_>,
) -> Result<(), ReadError> {
    let timeout = connection.timeout();
    let mut spool = Spool::new();
    let mut version = UNCOMMITTED;
    let mut driver = Driver::new(connection, |task| task.only(key.clone()), timeout)?;
    let mut frozen_at = now();
    let mut record = |listed: Listed, part| {
        version = listed.item.version;
        Record::stored(listed, part)
    };
    loop {
        match driver.task.poll_output() {
            None => driver.step()?,
            Some(BackupOutput::Begin) => {
                spool = Spool::new();
                frozen_at = now();
            }
            Some(BackupOutput::Entries(all)) => spool.push(all.into_iter().map(|it| record(it, None)))?,
            Some(BackupOutput::Parts(all)) => {
                spool.push(all.into_iter().map(|(listed, part)| record(listed, Some(part))))?;
            }
            Some(BackupOutput::Complete(_)) => break,
            Some(BackupOutput::Failed(BackupError::Request(_, error))) => return Err(error.into()),
            Some(BackupOutput::Failed(error)) => {
                let reason = format!("{}: {error}", output::quoted_key(key));
                return Err(Error::Io {
                    doing: "cannot read a collection",
                    kind: io::ErrorKind::Other,
                    reason,
                }
                .into());
            }
        }
    }
    drop(driver);
    let date = head.filter(|head| head.version == version).and_then(|head| head.date);
    for batch in spool.batches()? {
        for record in batch? {
            let date = record.ttl_ms.and(date);
            visit(aged(Record { date, ..record }, frozen_at), version)?;
        }
    }
    Ok(())
}
