//! Lists the keys with a prefix by merging the pages of all partitions.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::ClusterId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Listed, Pattern, Query, Response, TypedEntry};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::slot::slot_of;

use super::task::{RETRY_PAUSE, Tag, TaskError, contains, slots_of, split_above};
use super::{Answer, Request};
use crate::error::{Error, Usage};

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
    cluster: Option<ClusterId>,
    /// One cursor per slot range. A cursor's index is the tag of its request.
    cursors: Vec<Cursor>,
    /// Cursors that need a page before the merge can continue.
    empty: VecDeque<usize>,
    in_flight: usize,
    /// The next key and the index of each unfinished cursor that is not waiting for a page.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The last key that was handed out.
    last: Option<Bytes>,
    buffered: usize,
    retry_at: Option<Instant>,
    error: Option<TaskError>,
}

/// The listing's progress in one slot range. If the range spans several partitions, the cursor is split at its next
/// request.
#[derive(Clone, Debug)]
struct Cursor {
    slots: SlotRange,
    after: Option<Bytes>,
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
        let cursor = Cursor {
            slots,
            after,
            entries: VecDeque::new(),
            more: true,
            limit: PAGE_MIN,
            was_dropped: false,
        };
        Self {
            prefix,
            values,
            is_typed: false,
            cluster: None,
            cursors: vec![cursor],
            empty: VecDeque::from([0]),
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

    /// Takes the next request to submit.
    pub fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.retry_at = self.retry_at.filter(|at| now < *at);
        if self.error.is_some() || self.retry_at.is_some() || self.in_flight >= REQUESTS_MAX {
            return None;
        }
        let index = *self.empty.front()?;
        if *self.cluster.get_or_insert(map.cluster) != map.cluster {
            self.error = Some(TaskError::OtherCluster);
            return None;
        }
        let cursor = &mut self.cursors[index];
        let slots = map.partition_of(cursor.slots.first)?.slots();
        // Skip keys up to the last one returned, so that a newly written key cannot break the order.
        cursor.after = cursor.after.take().max(self.last.clone());
        cursor.limit = cursor.limit.min(PAGES_MAX / map.partitions.len()).clamp(PAGE_MIN, PAGE_MAX);
        let after = cursor.after.clone();
        let limit = cursor.limit as u32;
        if let Some(slots) = split_above(&mut cursor.slots, slots.last) {
            let rest = Cursor { slots, ..cursor.clone() };
            self.empty.push_back(self.cursors.len());
            self.cursors.push(rest);
        }
        self.empty.pop_front();
        self.in_flight += 1;
        let prefix = self.prefix.clone();
        let values = self.values;
        let query = if self.is_typed {
            Query::ListTyped { slots, prefix, after, limit, values }
        } else {
            Query::List { slots, prefix, after, limit, values }
        };
        Some((index as Tag, Request::Query(query)))
    }

    /// Handles the outcome of a request. The request is retried if the partition has split or the client was busy. Any
    /// other error ends the listing.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        let index = tag as usize;
        self.in_flight -= 1;
        match outcome {
            Ok(Answer::Response(Response::Page { entries, more, .. })) => {
                self.on_page(index, entries.into_iter().map(TypedEntry::from).collect(), more)
            }
            Ok(Answer::Response(Response::TypedPage { entries, more, .. })) => {
                self.on_page(index, entries, more)
            }
            Ok(Answer::Response(Response::Skipped(key))) => {
                let cursor = &mut self.cursors[index];
                cursor.after = Some(Bytes::copy_from_slice(&key));
                cursor.limit *= 4;
                self.empty.push_back(index);
            }
            Ok(_) => self.error = Some(TaskError::unexpected_answer()),
            Err(Error::Usage(Usage::NoPartition { .. })) => self.empty.push_back(index),
            Err(Error::Busy) => {
                self.empty.push_back(index);
                self.retry_at = Some(now + RETRY_PAUSE);
            }
            Err(error) => self.error = Some(error.into()),
        }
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
        let Some(Reverse((_, index))) = self.heads.pop() else { return Ok(None) };
        let entry = self.cursors[index].entries.pop_front();
        if let Some(entry) = &entry {
            self.buffered -= size(entry);
            self.last = Some(entry.listed.key.clone());
        }
        self.schedule(index);
        Ok(entry)
    }

    /// Whether all entries have been handed out.
    pub fn is_finished(&self) -> bool {
        self.error.is_none() && !self.is_waiting() && self.heads.is_empty()
    }

    /// Whether a page must arrive before the next entry.
    pub fn is_waiting(&self) -> bool {
        self.in_flight > 0 || !self.empty.is_empty()
    }

    fn on_page(&mut self, index: usize, mut entries: Vec<TypedEntry>, more: bool) {
        let cursor = &mut self.cursors[index];
        let last = entries.last().map(|entry| Bytes::copy_from_slice(&entry.listed.key));
        entries.retain(|entry| contains(cursor.slots, slot_of(&entry.listed.key)));
        let bytes: usize = entries.iter().map(size).sum();
        let must_keep = core::mem::take(&mut cursor.was_dropped);
        if !must_keep && bytes > 2 * cursor.limit && self.buffered + bytes > BUFFER_MAX {
            cursor.was_dropped = true;
            return self.heads.push(Reverse((Bytes::copy_from_slice(&entries[0].listed.key), index)));
        }
        self.buffered += bytes;
        cursor.more = more && last.is_some();
        cursor.after = last;
        cursor.limit *= 4;
        cursor.entries = entries.into();
        self.schedule(index);
    }

    /// Pushes the cursor's next key onto the merge heap or, if the cursor has run out of entries, queues a request for
    /// its next page.
    fn schedule(&mut self, index: usize) {
        let cursor = &self.cursors[index];
        match cursor.entries.front() {
            Some(entry) => self.heads.push(Reverse((entry.listed.key.clone(), index))),
            None if cursor.more => self.empty.push_back(index),
            None => {}
        }
    }
}
