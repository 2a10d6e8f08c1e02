//! Reads the listings that an optimistic transaction's pass has missed, one request at a time.
//!
//! A listing is valid only while its [scopes](super::scopes) are reserved.

use std::collections::BTreeSet;

use haystack_commands::buffer::{Listed, Listing, Listings};
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Reply, SYNTAX, lowercase};
use haystack_wire::message::caches::Scope;
use haystack_wire::message::query::Query;
use haystack_wire::message::reservation::{Reserve, Reserved, SCOPES_MAX, contains};

use super::idle_time::read_idle_time;
use crate::execution::backend::{Backend, Failure};
use crate::execution::cursors::Cursors;
use crate::execution::keyspace::Keyspace;
use crate::execution::scan::{Goal, Status, Walk, lists_keys};
use crate::execution::scopes::{ask_all, plan};
use crate::execution::task::{Io, Task};

/// A page of `SCAN` examines at least this many keys, since all requests of a transaction share one timeout.
const PAGE_KEYS_MIN: usize = 256;
/// A script that asks for a second page is probably in a loop. It gets this many more pages for each one read so far.
const PAGES_AHEAD: usize = 3;

#[derive(Clone, Debug)]
pub(in crate::execution) struct Lister {
    /// The transaction's earlier listings, and the finished ones.
    pub(super) results: Locked<Listings>,
    /// The status of the unfinished listing.
    pub(super) status: Locked<Status>,
    /// Unless the transaction has a latch on its scopes, the reservations of those listings.
    pub(super) reserved: Option<Locked<Vec<Reserved>>>,
    cursors: Locked<Cursors>,
    may_have_unacked: bool,
    bytes_max: usize,
}

fn listed(reply: &Reply) -> Result<Listed, Failure> {
    let name = |item: &Reply| if let Reply::Bulk(name) = item { Some(name.clone()) } else { None };
    Ok(match reply {
        Reply::Error(text) => Listed::Error(text.to_string()),
        Reply::Refused(error) => Listed::Refused(error.clone()),
        Reply::Integer(count) => Listed::Count(*count),
        Reply::Array(items) => match &items[..] {
            [Reply::Bulk(cursor), Reply::Array(names)] => {
                Listed::Page { cursor: cursor.clone(), names: names.iter().filter_map(name).collect() }
            }
            names => Listed::Names(names.iter().filter_map(name).collect()),
        },
        _ => return Err(Failure::unexpected()),
    })
}

impl Lister {
    pub(super) fn start(
        backend: &Backend,
        missed: BTreeSet<Listing>,
        earlier: Listings,
        reserved: Option<Vec<Reserved>>,
        bytes_max: usize,
    ) -> (Self, Task<Result<(), Failure>>) {
        let lister = Self {
            results: Locked::new(earlier),
            status: Locked::default(),
            reserved: reserved.map(Locked::new),
            cursors: backend.cursors.clone(),
            may_have_unacked: backend.redelivers,
            bytes_max,
        };
        (lister.clone(), Task::new(|io| lister.read_all(io, missed)))
    }

    async fn read_all(self, io: Io, missed: BTreeSet<Listing>) -> Result<(), Failure> {
        for mut listing in missed {
            let mut pages_ahead = None;
            loop {
                let result = self.read(&io, &listing).await?;
                let mut results = self.results.write();
                let mut next = None;
                if let Listed::Page { cursor, .. } = &result
                    && cursor != "0"
                    && results.bytes < self.bytes_max / 2
                {
                    // Counting visits all results, so it must not happen for listings that end without a request.
                    let ahead = pages_ahead.unwrap_or_else(|| PAGES_AHEAD * results.pages_like(&listing));
                    pages_ahead = ahead.checked_sub(1);
                    next = pages_ahead.map(|_| cursor.clone());
                }
                results.insert(listing.clone(), result);
                let Some(cursor) = next else { break };
                listing.words[1] = cursor;
            }
        }
        Ok(())
    }

    async fn read(&self, io: &Io, listing: &Listing) -> Result<Listed, Failure> {
        if let Some(name) = listing.idle_name() {
            return read_idle_time(io, listing.database.key(name)).await;
        }
        let mut walk = match walk(listing, &self.cursors, self.may_have_unacked) {
            Ok(walk) => walk.with_bytes_max(self.bytes_max),
            Err(error) => return listed(&error),
        };
        if let Some(reserved) = &self.reserved {
            reserve(io, reserved, walk.keyspace.scopes()).await?;
        }
        walk.status = self.status.clone();
        walk.run(io).await?;
        self.status.write().bytes = 0;
        listed(&walk.finish(&mut self.cursors.write()))
    }
}

/// Reserves the scopes that lie outside the earlier ones.
async fn reserve(io: &Io, reserved: &Locked<Vec<Reserved>>, mut scopes: Vec<Scope>) -> Result<(), Failure> {
    scopes.retain(|scope| !reserved.read().iter().any(|it| contains(&it.scope, scope)));
    let requests = plan(&*io.map().await?, None, &scopes, Vec::new());
    if reserved.read().len() + requests.iter().map(|it| it.scopes.len()).sum::<usize>() > SCOPES_MAX {
        return Err(lists_keys());
    }
    let positions =
        ask_all(io, requests.iter().cloned().map(Query::Reserve).collect()).await?.ok_or_else(lists_keys)?;
    for (Reserve { slots, scopes, .. }, since) in requests.into_iter().zip(positions) {
        reserved.write().extend(scopes.into_iter().map(|scope| Reserved { slots, scope, since }));
    }
    Ok(())
}

/// The scopes that a listing reads. One with invalid words has none.
pub(super) fn scopes_of(backend: &Backend, listing: &Listing) -> Vec<Scope> {
    walk(listing, &backend.cursors, false).map(|walk| walk.keyspace.scopes()).unwrap_or_default()
}

/// The words are checked again, since they may come from an untrusted interpreter.
fn walk(listing: &Listing, cursors: &Locked<Cursors>, may_have_unacked: bool) -> Result<Walk, Reply> {
    let Listing { words, database, prefixes } = listing;
    let keyspace = Keyspace::new([*database].into_iter(), prefixes);
    let (name, arguments) = words.split_first().ok_or(SYNTAX)?;
    match (&*lowercase(name), arguments) {
        (b"dbsize", []) => Walk::new(Goal::Count, keyspace, None),
        (b"flushdb", []) => Walk::flush(Goal::List, keyspace, may_have_unacked),
        (b"keys", [pattern]) => Walk::new(Goal::List, keyspace, Some(pattern.clone())),
        (b"scan", [_, ..]) => Ok(Walk::scan(words, keyspace, &cursors.read())?.with_count_min(PAGE_KEYS_MIN)),
        _ => Err(SYNTAX),
    }
}
