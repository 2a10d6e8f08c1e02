//! Reads the listings that a job's pass has missed, one request at a time (docs/internals/scripts.md#listings).

use std::collections::BTreeSet;

use haystack_client_core::data::{Answer, Request};
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::Query;
use haystack_wire::slot::SLOTS;

use super::backend::{Backend, Failure};
use super::keyspace::Keyspace;
use super::scan::{Goal, Walk};
use crate::commands::view::{Listed, Listing, Listings};
use crate::protocol::reply::{Reply, SYNTAX};
use crate::protocol::words::lowercase;

/// A page of `SCAN` examines at least this many keys, since all requests of a job share one timeout.
const PAGE_KEYS_MIN: usize = 256;
/// A script that asks for a second page is probably in a loop. It gets this many more pages for each one read so far.
const PAGES_AHEAD: usize = 3;

#[derive(Debug)]
pub(super) struct Lister {
    waiting: BTreeSet<Listing>,
    current: Option<(Listing, Walk)>,
    /// How many pages to read after the current one, once the scan is known to have more.
    pages_ahead: Option<usize>,
    bytes_max: usize,
}

/// The words are checked again, since they may come from an untrusted interpreter.
fn walk(Listing { words, database, prefixes }: &Listing, backend: &Backend) -> Result<Walk, Reply> {
    let keyspace = Keyspace::new(backend.has_collections, [*database].into_iter(), prefixes);
    let (name, arguments) = words.split_first().ok_or(SYNTAX)?;
    match (&*lowercase(name), arguments) {
        (b"dbsize", []) => Walk::new(Goal::Count, keyspace, None),
        (b"flushdb", []) => Walk::flush(Goal::List, keyspace, backend),
        (b"keys", [pattern]) => Walk::new(Goal::List, keyspace, Some(pattern.clone())),
        (b"scan", [_, ..]) => {
            Ok(Walk::scan(words, keyspace, &backend.cursors.read())?.with_count_min(PAGE_KEYS_MIN))
        }
        _ => Err(SYNTAX),
    }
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
    pub(super) const fn new(waiting: BTreeSet<Listing>, bytes_max: usize) -> Self {
        Self { waiting, current: None, pages_ahead: None, bytes_max }
    }

    /// The memory of the unfinished listing.
    pub(super) const fn bytes(&self) -> usize {
        if let Some((_, walk)) = &self.current { walk.bytes } else { 0 }
    }

    /// Adds the finished listings to `results`. Returns the next request, or `None` if all are finished.
    pub(super) fn next_request(
        &mut self,
        backend: &Backend,
        results: &mut Listings,
    ) -> Result<Option<Request>, Failure> {
        let Some(map) = backend.client.map() else {
            // The native client fetches the partition map before any request, so an arbitrary one will do.
            self.waiting.extend(self.current.take().map(|(listing, _)| listing));
            return Ok(Some(Request::Query(Query::Count {
                slots: SlotRange { first: Slot(0), last: Slot(SLOTS - 1) },
            })));
        };
        loop {
            if let Some(request) =
                self.current.as_mut().and_then(|(_, walk)| walk.next_request(map, |_| true))
            {
                return Ok(Some(request));
            }
            let next = match self.finish_current(backend, results)? {
                Some(next_page) => next_page,
                None => {
                    let Some(listing) = self.waiting.pop_first() else { return Ok(None) };
                    self.pages_ahead = None;
                    listing
                }
            };
            match walk(&next, backend) {
                Ok(walk) => self.current = Some((next, walk.with_bytes_max(self.bytes_max))),
                Err(error) => results.insert(next, listed(&error)?),
            }
        }
    }

    /// Stores the result of the finished walk, and returns the following page if that should be read ahead.
    fn finish_current(
        &mut self,
        backend: &Backend,
        results: &mut Listings,
    ) -> Result<Option<Listing>, Failure> {
        let Some((listing, walk)) = self.current.take() else { return Ok(None) };
        let result = listed(&walk.finish(&mut backend.cursors.write()))?;
        let next = match &result {
            Listed::Page { cursor, .. } if cursor != "0" && results.bytes < self.bytes_max / 2 => {
                // Counting visits all results, so it must not happen for listings that end without a request.
                let ahead = self.pages_ahead.unwrap_or_else(|| PAGES_AHEAD * results.pages_like(&listing));
                self.pages_ahead = ahead.checked_sub(1);
                let mut next = listing.clone();
                next.words[1] = cursor.clone();
                (ahead > 0).then_some(next)
            }
            _ => None,
        };
        results.insert(listing, result);
        Ok(next)
    }

    pub(super) fn handle_answer(&mut self, outcome: Result<Answer, Failure>) -> Result<(), Failure> {
        match (&mut self.current, outcome) {
            (Some((_, walk)), outcome) => walk.handle_answer(outcome),
            (None, Ok(_) | Err(Failure::Split)) => Ok(()),
            (None, Err(failure)) => Err(failure),
        }
    }
}
