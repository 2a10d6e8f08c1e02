//! Follows one feed by long polls, in the partitions that can have entries for it.

use std::time::Duration;

use haystack_client_core::data::cursor::{ALL_SLOTS, Cursor, Since, Step};
use haystack_client_core::data::{Request, Tag};
use haystack_commands::pubsub::mailbox;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Event, Feed, Pattern};
use haystack_wire::slot::slot_of;
use haystack_wire::time::earliest;

use crate::execution::audience::Position;
use crate::execution::backend::{Backend, Failure, Outcome, Owner, PubSubRequest, map_request};

/// How long a leader may hold a poll. A leader that fails silently goes unnoticed for about this long.
const WAIT_MS: u32 = 1000;
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The number of a request that only fetches the partition map. Polls have higher numbers.
const MAP_REQUEST: u64 = 0;

pub(super) fn has_mailbox(slots: SlotRange, database: Database) -> bool {
    (slots.first..=slots.last).contains(&slot_of(mailbox(database)))
}

/// Whether these slots can have entries for a feed.
fn has_feed(slots: SlotRange, feed: Feed) -> bool {
    match feed {
        Feed::Messages => Database::all().any(|database| has_mailbox(slots, database)),
        Feed::Roster => has_mailbox(slots, Database::default()),
        Feed::Expiries => true,
    }
}

#[derive(Debug)]
pub(super) struct Page {
    pub(super) slots: SlotRange,
    pub(super) events: Vec<Event>,
    pub(super) next: Position,
    /// Whether the follower has only now begun in this partition.
    pub(super) is_first: bool,
}

/// Some entries can no longer be read. The follower has stopped.
#[derive(Debug)]
pub(super) struct Gap;

#[derive(Debug)]
pub(super) struct Follower {
    feed: Feed,
    /// Empty while the follower is stopped. Each range has the number of its poll in flight.
    cursor: Cursor<Since, Option<u64>>,
    /// The ranges whose polls have failed, each with the time of its next one.
    paused: Vec<(Tag, Instant)>,
    pub(super) started: Instant,
    last_request: u64,
    /// When the next range needs a request.
    pub(super) due: Option<Instant>,
}

impl Follower {
    pub(super) fn new(feed: Feed) -> Self {
        let cursor = Cursor::default();
        Self {
            feed,
            cursor,
            paused: Vec::new(),
            started: Instant::ZERO,
            last_request: MAP_REQUEST,
            due: None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.cursor.is_empty()
    }

    pub(super) fn set_running(&mut self, now: Instant, runs: bool) {
        if !runs {
            self.cursor = Cursor::default();
            self.paused.clear();
            self.due = None;
        } else if !self.is_running() {
            self.cursor = Cursor::new(ALL_SLOTS);
            self.started = now;
            self.due = Some(now);
        }
    }

    /// Whether some partition has not answered yet.
    pub(super) fn is_starting(&self) -> bool {
        self.cursor.ranges().any(|range| range.position.is_none())
    }

    /// Whether the follower will see every later post to a database's mailbox.
    pub(super) fn covers(&self, database: Database) -> bool {
        self.cursor.range_of(slot_of(mailbox(database))).is_some_and(|range| range.position.is_some())
    }

    /// Sends the polls that are due.
    pub(super) fn poll(&mut self, backend: &mut Backend) -> Result<(), Gap> {
        let now = backend.now;
        if self.due.is_none_or(|due| now < due) {
            return Ok(());
        }
        self.paused.extract_if(.., |(_, at)| *at <= now).for_each(|(tag, _)| self.cursor.resume(tag));
        self.due = self.paused.first().map(|(_, at)| *at);
        let feed = self.feed;
        let owner = |number| Owner::PubSub(PubSubRequest::Poll(feed, number));
        while let Some(map) = backend.client.map() {
            if !self.cursor.belongs_to(map) {
                self.set_running(now, false);
                return Err(Gap);
            }
            let Some(range) = self.cursor.take_due(map) else { return Ok(()) };
            if has_feed(range.slots(), feed) {
                self.last_request += 1;
                range.state = Some(self.last_request);
                let request = Request::Query(range.query(Pattern::Feed(feed), WAIT_MS));
                backend.submit(owner(self.last_request), request, now + POLL_TIMEOUT);
            } else {
                let tag = range.tag();
                self.cursor.remove(tag);
            }
        }
        backend.submit(owner(MAP_REQUEST), map_request(), now + POLL_TIMEOUT);
        Ok(())
    }

    pub(super) fn handle_answer(
        &mut self,
        now: Instant,
        request: u64,
        outcome: Outcome,
    ) -> Result<Option<Page>, Gap> {
        if request == MAP_REQUEST && self.is_running() {
            let has_map = matches!(outcome, Ok(_) | Err(Failure::Split));
            self.due = earliest([self.due, Some(if has_map { now } else { now + RETRY_PAUSE })]);
        }
        let cluster = self.cursor.cluster;
        let range = self.cursor.ranges_mut().find(|range| range.state == Some(request));
        let Some((range, cluster)) = range.zip(cluster) else { return Ok(None) };
        let tag = range.tag();
        range.state = None;
        let is_first = range.position.is_none();
        let page = match range.read(outcome) {
            Ok(Step::Changes { events, next: (history, index), .. }) => {
                let next = Position { lineage: (cluster, history), index };
                Some(Page { slots: range.slots(), events, next, is_first })
            }
            Ok(Step::Split) => None,
            Ok(Step::Gap) => {
                self.set_running(now, false);
                return Err(Gap);
            }
            Ok(Step::NotBegun) | Err(_) => {
                self.paused.push((tag, now + RETRY_PAUSE));
                self.due = earliest([self.due, Some(now + RETRY_PAUSE)]);
                return Ok(None);
            }
        };
        self.cursor.resume(tag);
        self.due = Some(now);
        Ok(page)
    }
}
