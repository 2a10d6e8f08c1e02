//! Lists the keys with a prefix by merging the pages of all partitions.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::message::data::{Listed, Pattern, TypedEntry};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::{List, Query};

use super::cursor::{After, Cursor, Range, slots_of};
use super::task::{RETRY_PAUSE, Tag, TaskError};
use super::{Answer, Request};
use crate::error::Error;

/// The size in bytes of a partition's first page. Each further page is four times larger, so the cost is proportional
/// to what the caller reads.
const PAGE_MIN: usize = 4 * 1024;
const PAGE_MAX: usize = 512 * 1024;
/// The limit on the sum of all partitions' page sizes, in bytes.
const PAGES_MAX: usize = 16 * 1024 * 1024;
/// A soft limit on buffered bytes. Above it, a page of more than twice the requested size (due to a large value) is
/// dropped, and is requested again when the merge reaches its first key.
const BUFFER_MAX: usize = 2 * PAGES_MAX;
const REQUESTS_MAX: usize = 16;

/// Yields the entries with a prefix in key order. See the [module](super) for how to drive it.
///
/// Each page is read atomically, but the listing as a whole is not. It includes every key that exists for its whole
/// duration, and no key twice. It buffers up to about 64 MiB, whatever the number of partitions.
#[derive(Debug)]
pub struct Lister {
    prefix: Bytes,
    values: bool,
    is_typed: bool,
    is_of_emptied: bool,
    /// A range is due when the merge needs its next page.
    cursor: Cursor<After, Buffer>,
    in_flight: usize,
    /// The next key and the tag of each unfinished range that is not waiting for a page.
    heads: BinaryHeap<Reverse<(Bytes, Tag)>>,
    /// The last key that was handed out.
    last: Option<Bytes>,
    buffered: usize,
    retry_at: Option<Instant>,
    error: Option<TaskError>,
}

/// What remains of a range's latest page.
#[derive(Clone, Debug, Default)]
struct Buffer {
    entries: VecDeque<TypedEntry>,
    more: bool,
    limit: usize,
    /// Whether the last page was dropped to save memory. The next page is then always kept.
    was_dropped: bool,
}

fn size(entry: &TypedEntry) -> usize {
    entry.listed.key.len() + entry.listed.item.value.len()
}

impl Lister {
    /// Lists the keys that start with `prefix` and follow `after`. Without `values`, the entries' values are empty.
    pub fn new(prefix: Bytes, after: Option<Bytes>, values: bool) -> Self {
        let slots = slots_of(&Pattern::Prefix(prefix.clone()));
        Self {
            prefix,
            values,
            is_typed: false,
            is_of_emptied: false,
            cursor: Cursor::from_iter([Range::new(slots, after, Buffer::default())]),
            in_flight: 0,
            heads: BinaryHeap::new(),
            last: None,
            buffered: 0,
            retry_at: None,
            error: None,
        }
    }

    /// Like [`new`](Self::new), but the listing does not fail at a collection, and
    /// [`poll_typed_entry`](Self::poll_typed_entry) tells each key's type.
    pub fn typed(prefix: Bytes, after: Option<Bytes>, values: bool) -> Self {
        Self { is_typed: true, ..Self::new(prefix, after, values) }
    }

    /// Lists the queues that are absent, because all their elements are [unacknowledged](haystack_wire::unacked). Earlier
    /// releases refuse it.
    pub fn of_emptied(prefix: Bytes) -> Self {
        Self { is_of_emptied: true, ..Self::new(prefix, None, false) }
    }

    /// Takes the next request to submit.
    pub fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.retry_at = self.retry_at.filter(|at| now < *at);
        if self.error.is_some() || self.retry_at.is_some() || self.in_flight >= REQUESTS_MAX {
            return None;
        }
        if self.cursor.is_due() && !self.cursor.belongs_to(map) {
            self.error = Some(TaskError::OtherCluster);
            return None;
        }
        let range = self.cursor.take_due(map)?;
        self.in_flight += 1;
        // Skip keys up to the last one returned, so that a newly written key cannot break the order.
        range.position = range.position.take().max(self.last.clone());
        range.state.limit = range.state.limit.min(PAGES_MAX / map.partitions.len()).clamp(PAGE_MIN, PAGE_MAX);
        let limit = range.state.limit as u32;
        let Self { values, is_typed, is_of_emptied, .. } = *self;
        let query =
            Query::List(List { values, is_typed, is_of_emptied, ..range.list(self.prefix.clone(), limit) });
        Some((range.tag(), Request::Query(query)))
    }

    /// Handles the outcome of a request. The request is retried if the partition has split or the client was busy. Any
    /// other error ends the listing.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        self.in_flight -= 1;
        let Some(range) = self.cursor.get_mut(tag) else { return };
        let start = range.position.clone();
        let page = match range.read(outcome) {
            Ok(page) => page,
            Err(Error::Busy) => {
                self.retry_at = Some(now + RETRY_PAUSE);
                return self.cursor.resume(tag);
            }
            Err(error) => return self.error = Some(error.into()),
        };
        let buffer = &mut range.state;
        let bytes: usize = page.entries.iter().map(size).sum();
        if !buffer.was_dropped && bytes > 2 * buffer.limit && self.buffered + bytes > BUFFER_MAX {
            range.position = start;
            buffer.more = true;
            buffer.was_dropped = true;
            return self.heads.push(Reverse((Bytes::copy_from_slice(&page.entries[0].listed.key), tag)));
        }
        self.buffered += bytes;
        buffer.was_dropped &= page.entries.is_empty();
        buffer.more = page.more;
        buffer.limit *= 4;
        buffer.entries = page.entries.into();
        self.schedule(tag);
    }

    /// When to call [`poll_request`](Self::poll_request) again, unless an outcome arrives first.
    pub const fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Takes the next entry. `None` means that requests must run first, or that the listing [is finished](Self::is_finished).
    ///
    /// # Errors
    /// If the listing has failed. A new `Lister` can continue after the last key returned.
    pub fn poll_entry(&mut self) -> Result<Option<Listed>, TaskError> {
        Ok(self.poll_typed_entry()?.map(|entry| entry.listed))
    }

    /// Like [`poll_entry`](Self::poll_entry). Only a [typed](Self::typed) listing tells collections from strings.
    ///
    /// # Errors
    /// If the listing has failed.
    pub fn poll_typed_entry(&mut self) -> Result<Option<TypedEntry>, TaskError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        if self.is_waiting() {
            return Ok(None);
        }
        let Some(Reverse((_, tag))) = self.heads.pop() else { return Ok(None) };
        let entry = self.cursor.get_mut(tag).and_then(|range| range.state.entries.pop_front());
        if let Some(entry) = &entry {
            self.buffered -= size(entry);
            self.last = Some(entry.listed.key.clone());
        }
        self.schedule(tag);
        Ok(entry)
    }

    /// Whether all entries have been handed out.
    pub fn is_finished(&self) -> bool {
        self.error.is_none() && !self.is_waiting() && self.heads.is_empty()
    }

    /// Whether a page must arrive before the next entry.
    pub fn is_waiting(&self) -> bool {
        self.in_flight > 0 || self.cursor.is_due()
    }

    /// Pushes a range's next key onto the merge heap or, if it has run out of entries, queues a request for its next page.
    fn schedule(&mut self, tag: Tag) {
        let Some(range) = self.cursor.get_mut(tag) else { return };
        match range.state.entries.front() {
            Some(entry) => self.heads.push(Reverse((entry.listed.key.clone(), tag))),
            None if range.state.more => self.cursor.resume(tag),
            None => self.cursor.remove(tag),
        }
    }
}
