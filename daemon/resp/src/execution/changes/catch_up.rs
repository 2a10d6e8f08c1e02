//! One call's own requests, which take its bookmark towards the present.

use haystack_client_core::data::{Bookmark, Tag, TaskError, Update, Watcher, size_of_event};
use haystack_wire::Instant;
use haystack_wire::message::data::Pattern;
use haystack_wire::time::earliest;

use super::{REPLY_BYTES, as_native, failure_of, for_redis, next_request};
use crate::execution::backend::{Backend, ConnectionId, Failure, Outcome, Owner};

/// The most requests in flight. Each may return a megabyte.
const REQUESTS_MAX: usize = 16;
/// A page has this many bytes for each key that the call wants, within limits. The next call reads its unused keys again.
const KEY_BYTES: usize = 128;
const PAGE_BYTES_MAX: usize = 128 << 10;
/// A call that has something to show waits for further partitions only for its time limit divided by this.
const TIMEOUT_SHARE: u32 = 3;

#[derive(Debug)]
pub(crate) enum Ending {
    Reached(Vec<Update>, Bookmark),
    /// The changes after the bookmark can no longer be read.
    Lost,
    Failed(Failure),
}

#[derive(Debug)]
pub(crate) struct CatchUp {
    watcher: Watcher,
    start: Option<Bookmark>,
    /// The owner of the requests. The number tells them from those of the connection's earlier calls.
    pub(crate) owner: (ConnectionId, u64),
    in_flight: usize,
    updates: Vec<Update>,
    /// How many more events the call wants.
    wanted: usize,
    /// The memory of the updates.
    pub(crate) bytes: usize,
    late_from: Instant,
    deadline: Instant,
}

impl CatchUp {
    /// Reads about `count` events after a bookmark of this pattern. Without one, it begins with the existing keys.
    pub(crate) fn new(
        backend: &mut Backend,
        connection: ConnectionId,
        (pattern, start): (Pattern, Option<Bookmark>),
        count: usize,
        deadline: Instant,
    ) -> Self {
        let watcher = match &start {
            Some(bookmark) => Watcher::resume_at(pattern, bookmark).expect("the bookmark was checked"),
            None => Watcher::initial(pattern),
        };
        let page_bytes = count.saturating_mul(KEY_BYTES).min(PAGE_BYTES_MAX);
        Self {
            watcher: for_redis(watcher).with_page_bytes(page_bytes as u32).until_caught_up(),
            start,
            owner: (connection, backend.rng.u64()),
            in_flight: 0,
            updates: Vec::new(),
            wanted: count,
            bytes: 0,
            late_from: backend.now + deadline.saturating_since(backend.now) / TIMEOUT_SHARE,
            deadline,
        }
    }

    /// When to call [`Self::resume`] again, unless an answer arrives first.
    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        earliest([self.watcher.poll_timeout(), Some(self.late_from).filter(|at| now < *at)])
    }

    /// Takes an answer, if there is one, and sends the next requests. If memory is short, the first events end the call.
    pub(crate) fn resume(
        &mut self,
        backend: &mut Backend,
        answer: Option<(Tag, Outcome)>,
        is_memory_short: bool,
    ) -> Option<Ending> {
        self.in_flight -= usize::from(answer.is_some());
        match answer {
            Some((_, Err(failure))) if !matches!(failure, Failure::Split) => {
                return Some(if self.has_progress() { self.finish() } else { Ending::Failed(failure) });
            }
            Some((tag, outcome)) => self.watcher.handle_outcome(tag, as_native(outcome), backend.now),
            None => {}
        }
        self.collect();
        let is_hurried = is_memory_short || self.late_from <= backend.now;
        if self.is_full() || self.watcher.has_caught_up() || is_hurried && self.has_progress() {
            return Some(self.finish());
        }
        while self.in_flight < REQUESTS_MAX {
            if backend.client.map().is_none() {
                return Some(Ending::Failed(Failure::no_map()));
            }
            let Some((tag, request)) = next_request(&mut self.watcher, backend) else { break };
            self.in_flight += 1;
            backend.submit(Owner::CatchUp(self.owner.0, self.owner.1, tag), request, self.deadline);
        }
        self.watcher.error().map(ending_for)
    }

    const fn is_full(&self) -> bool {
        self.wanted == 0 || self.bytes >= REPLY_BYTES
    }

    fn collect(&mut self) {
        while !self.is_full()
            && let Ok(Some(update)) = self.watcher.poll_update(self.wanted)
        {
            if let Update::Changes(events) = &update {
                self.wanted = self.wanted.saturating_sub(events.len());
                self.bytes += events.iter().map(size_of_event).sum::<usize>();
            }
            self.updates.push(update);
        }
    }

    /// Whether a reply would help the client. Empty partitions count too, or a listing of very many might never end.
    fn has_progress(&self) -> bool {
        let lists_more = |bookmark: Bookmark| bookmark.lists_more_than(self.start.as_ref());
        !self.updates.is_empty() || self.watcher.bookmark().is_some_and(lists_more)
    }

    fn finish(&mut self) -> Ending {
        let bookmark = self.watcher.bookmark().expect("a watcher that has progressed has a position");
        Ending::Reached(std::mem::take(&mut self.updates), bookmark)
    }
}

fn ending_for(error: &TaskError) -> Ending {
    failure_of(error).map_or(Ending::Lost, Ending::Failed)
}
