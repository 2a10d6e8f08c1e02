//! The watches that a gateway's waiting calls share, one for each prefix.
//!
//! A watch begins at the present, so that no client's cursor affects another client. It keeps its latest changes, and
//! outlasts its last call for a while. A client that comes back with its next cursor is thus served without any request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Bookmark, Tag, Tail, TypedEvent, Update, Watcher};
use haystack_commands::protocol::Limit;
use haystack_wire::Instant;
use haystack_wire::message::data::{EventKind, Pattern};

use super::{REPLY_BYTES, as_native, failure_of, for_redis, next_request};
use crate::execution::backend::{Backend, ConnectionId, Failure, Outcome, Owner};
use crate::execution::reservations::Reservations;

/// How long a leader may hold a poll. A leader that fails silently goes unnoticed for about this long.
const WAIT_MS: u32 = 1000;
/// How long a watch outlasts its last call.
const LINGER_TIME: Duration = Duration::from_secs(10);
/// The most watches of a daemon. Several daemons together then stay within a partition's limit of watchers.
const WATCHES_MAX: usize = 2000;
/// An estimate of the memory of one poll, here and in the native client.
const POLL_BYTES: usize = 1024;
/// The most memory of one watch's latest changes.
const TAIL_BYTES_MAX: usize = 1 << 20;
/// How often a tail follows its watcher without any visible change. That takes time for each partition.
const ADVANCE_PERIOD: Duration = Duration::from_secs(1);

/// Whether a value is too long to stay in a tail. Only the waiters' replies then keep it, so it has its own reservation.
const fn is_charged(value: &Bytes) -> bool {
    value.len() > TAIL_BYTES_MAX
}

/// The bytes of a shared watch's events that have their own reservations.
pub(crate) fn charged_bytes(events: &[TypedEvent]) -> usize {
    let charged = events.iter().filter_map(|(event, _)| match &event.kind {
        EventKind::Put(value) if is_charged(value) => Some(value.len()),
        _ => None,
    });
    charged.sum()
}

#[derive(Debug)]
struct Watch {
    /// Names the watcher's requests.
    id: u64,
    watcher: Watcher,
    /// `None` until the watcher is established.
    tail: Option<Tail>,
    advanced_at: Instant,
    waiters: BTreeSet<ConnectionId>,
    used_at: Instant,
    /// The estimated memory of the polls, and that of the tail after its latest trim.
    poll_bytes: usize,
    tail_bytes: usize,
}

fn new_watcher(prefix: &Bytes) -> Watcher {
    for_redis(Watcher::new(Pattern::Prefix(prefix.clone()))).with_wait(WAIT_MS)
}

impl Watch {
    /// Moves the watcher's changes to the tail. Returns whether the waiters can read more than before.
    fn collect(&mut self, now: Instant, reservations: &Reservations) -> bool {
        let was_starting = self.tail.is_none();
        if was_starting {
            self.tail = self.watcher.resume_token().as_ref().map(Tail::new);
        }
        let Some(tail) = &mut self.tail else { return false };
        let mut events = Vec::new();
        while let Ok(Some(Update::Changes(more))) = self.watcher.poll_update(usize::MAX) {
            events.extend(more);
        }
        for (event, _) in &mut events {
            if let EventKind::Put(value) = &mut event.kind
                && is_charged(value)
            {
                reservations.open().attach(std::slice::from_mut(value));
            }
        }
        let has_events = !events.is_empty();
        // Hidden changes leave a partition's history too, so a cursor that stayed before them would be lost in time.
        let is_due = has_events || self.advanced_at + ADVANCE_PERIOD <= now;
        if is_due && let Some(end) = self.watcher.resume_token() {
            tail.extend(events, &end);
            self.advanced_at = now;
        }
        was_starting || has_events
    }
}

#[derive(Debug, Default)]
pub(crate) struct PrefixWatches {
    by_prefix: BTreeMap<Bytes, Watch>,
    prefixes: BTreeMap<u64, Bytes>,
    last_id: u64,
    /// When each watcher that pauses after a failure goes on.
    retries: BTreeSet<(Instant, u64)>,
    poll_bytes: usize,
    tail_bytes: usize,
}

impl PrefixWatches {
    pub(crate) const fn bytes(&self) -> usize {
        self.poll_bytes + self.tail_bytes
    }

    /// Adds a waiter for the changes of a prefix. The daemon has this many gateways, whose watches may take `bytes_max`.
    pub(crate) fn join(
        &mut self,
        backend: &mut Backend,
        prefix: &Bytes,
        waiter: ConnectionId,
        (gateways, bytes_max): (usize, usize),
    ) -> Result<(), Failure> {
        if !self.by_prefix.contains_key(prefix) {
            let partitions = backend.client.map().ok_or_else(Failure::no_map)?.partitions.len();
            let polls = Pattern::Prefix(prefix.clone()).slot().map_or(partitions, |_| 1);
            let poll_bytes = polls * (POLL_BYTES + prefix.len());
            // The tails get the other half.
            let room = bytes_max / gateways / 2;
            self.make_room(WATCHES_MAX / gateways, room.saturating_sub(poll_bytes))?;
            self.start(backend, Bytes::copy_from_slice(prefix), BTreeSet::new(), poll_bytes);
        }
        let watch = self.by_prefix.get_mut(prefix).expect("it exists or was just started");
        watch.waiters.insert(waiter);
        Ok(())
    }

    /// Ends unused watches until there are fewer than `count`, and their polls take at most these bytes.
    fn make_room(&mut self, count: usize, poll_bytes: usize) -> Result<(), Failure> {
        while self.by_prefix.len() >= count || self.poll_bytes > poll_bytes {
            let unused = self.by_prefix.values().filter(|watch| watch.waiters.is_empty());
            let Some(id) = unused.min_by_key(|watch| watch.used_at).map(|watch| watch.id) else {
                return Err(Limit::Connections.error(
                    "ERR the clients of this daemon wait for the changes of too many prefixes; watch a common prefix, \
                     give each prefix a {hash tag}, or use another daemon",
                ));
            };
            self.remove(id);
        }
        Ok(())
    }

    fn start(
        &mut self,
        backend: &mut Backend,
        prefix: Bytes,
        waiters: BTreeSet<ConnectionId>,
        poll_bytes: usize,
    ) {
        self.last_id += 1;
        let id = self.last_id;
        let watcher = new_watcher(&prefix);
        let watch = Watch {
            id,
            watcher,
            tail: None,
            advanced_at: backend.now,
            waiters,
            used_at: backend.now,
            poll_bytes,
            tail_bytes: 0,
        };
        self.poll_bytes += poll_bytes;
        self.by_prefix.insert(prefix.clone(), watch);
        self.prefixes.insert(id, prefix);
        self.send_polls(backend, id);
    }

    /// Forgets a watch. Its polls end by themselves.
    fn remove(&mut self, id: u64) -> Option<(Bytes, Watch)> {
        let (prefix, watch) = self.by_prefix.remove_entry(&self.prefixes.remove(&id)?)?;
        self.poll_bytes -= watch.poll_bytes;
        self.tail_bytes -= watch.tail_bytes;
        Some((prefix, watch))
    }

    fn get_mut(&mut self, id: u64) -> Option<&mut Watch> {
        self.by_prefix.get_mut(self.prefixes.get(&id)?)
    }

    pub(crate) fn leave(&mut self, now: Instant, prefix: &Bytes, waiter: ConnectionId) {
        let Some(watch) = self.by_prefix.get_mut(prefix) else { return };
        watch.waiters.remove(&waiter);
        watch.used_at = now;
        if watch.waiters.is_empty() && watch.watcher.error().is_some() {
            let id = watch.id;
            self.remove(id);
        }
    }

    /// About `count` changes after a waiter's bookmark, and the bookmark after them. `None` if the watch may lack some.
    pub(crate) fn read(
        &self,
        prefix: &Bytes,
        bookmark: &Bookmark,
        count: usize,
    ) -> Result<Option<(Vec<TypedEvent>, Bookmark)>, Failure> {
        let Some(watch) = self.by_prefix.get(prefix) else { return Ok(None) };
        match watch.watcher.error().and_then(failure_of) {
            Some(failure) => Err(failure),
            None => Ok(watch.tail.as_ref().and_then(|tail| tail.read(bookmark, count, REPLY_BYTES))),
        }
    }

    /// Whether all partitions of a prefix answer its polls.
    pub(crate) fn has_contact(&self, prefix: &Bytes) -> bool {
        self.by_prefix.get(prefix).is_some_and(|watch| watch.watcher.has_contact())
    }

    /// When to call [`Self::pop_due`].
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.retries.first().map(|(at, _)| *at)
    }

    /// A watch that must be [resumed](Self::resume) without an answer.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<u64> {
        self.retries.first().filter(|(at, _)| *at <= now)?;
        self.retries.pop_first().map(|(_, id)| id)
    }

    /// Takes an answer, if there is one, and polls again. Returns the waiters that should read. Call [`Self::trim`] after they have.
    pub(crate) fn resume(
        &mut self,
        backend: &mut Backend,
        reservations: &Reservations,
        id: u64,
        answer: Option<(Tag, Outcome)>,
    ) -> Vec<ConnectionId> {
        let now = backend.now;
        let Some(watch) = self.get_mut(id) else { return Vec::new() };
        if let Some((tag, outcome)) = answer {
            watch.watcher.handle_outcome(tag, as_native(outcome), now);
        }
        let has_news = watch.collect(now, reservations);
        let has_lingered = watch.waiters.is_empty() && watch.used_at + LINGER_TIME <= now;
        if !has_lingered {
            self.send_polls(backend, id);
        }
        let Some(watch) = self.get_mut(id) else { return Vec::new() };
        let error = watch.watcher.error();
        let woken = watch.waiters.iter().copied().take_while(|_| has_news || error.is_some()).collect();
        if watch.waiters.is_empty() && (has_lingered || error.is_some()) {
            self.remove(id);
        } else if error.is_some_and(|error| failure_of(error).is_none())
            && let Some((prefix, lost)) = self.remove(id)
        {
            // Each waiter finds out by itself whether it has missed changes.
            self.start(backend, prefix, lost.waiters, lost.poll_bytes);
        }
        woken
    }

    fn send_polls(&mut self, backend: &mut Backend, id: u64) {
        let Some(Watch { watcher, .. }) = self.get_mut(id) else { return };
        let now = backend.now;
        while let Some((tag, request)) = next_request(watcher, backend) {
            let deadline = now + request.wait() + backend.timeout;
            backend.submit(Owner::SharedWatch(id, tag), request, deadline);
        }
        let retry = watcher.poll_timeout().filter(|at| now < *at);
        self.retries.extend(retry.map(|at| (at, id)));
    }

    /// Limits a watch's tail to its part of the memory. See [`Self::join`].
    pub(crate) fn trim(&mut self, id: u64, (gateways, bytes_max): (usize, usize)) {
        let part = bytes_max / gateways / 2 / self.by_prefix.len().max(1);
        let Some(Watch { tail: Some(tail), tail_bytes, .. }) = self.get_mut(id) else { return };
        tail.trim(part.min(TAIL_BYTES_MAX));
        let after = tail.bytes();
        let before = std::mem::replace(tail_bytes, after);
        self.tail_bytes = self.tail_bytes + after - before;
    }
}
