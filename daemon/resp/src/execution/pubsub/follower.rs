//! Follows one feed by long polls, in the partitions that can have entries for it.

use std::time::Duration;

use haystack_client_core::data::{Answer, Request};
use haystack_commands::pubsub::mailbox;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{ClusterId, HistoryId, LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Event, Feed, Pattern, Query, Response};
use haystack_wire::slot::{SLOTS, slot_of};
use haystack_wire::time::earliest;

use crate::execution::audience::Position;
use crate::execution::backend::{Backend, Failure, Outcome, Owner, PubSubRequest};

/// How long a leader may hold a poll. A leader that fails silently goes unnoticed for about this long.
const WAIT_MS: u32 = 1000;
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

pub(super) fn has_mailbox(slots: SlotRange, database: Database) -> bool {
    (slots.first..=slots.last).contains(&slot_of(mailbox(database)))
}

/// The progress in one partition.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    slots: SlotRange,
    lineage: Option<(ClusterId, HistoryId)>,
    /// Where the next page begins, once the partition records the feed.
    next: Option<LogIndex>,
    request: Option<u64>,
    due: Instant,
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
    /// Empty while the follower is stopped.
    cursors: Vec<Cursor>,
    pub(super) started: Instant,
    last_request: u64,
    /// When the next cursor needs a request.
    pub(super) due: Option<Instant>,
}

impl Follower {
    pub(super) const fn new(feed: Feed) -> Self {
        Self { feed, cursors: Vec::new(), started: Instant::ZERO, last_request: 0, due: None }
    }

    pub(super) const fn is_running(&self) -> bool {
        !self.cursors.is_empty()
    }

    pub(super) fn set_running(&mut self, now: Instant, runs: bool) {
        if !runs {
            self.cursors = Vec::new();
            self.due = None;
        } else if !self.is_running() {
            let slots = SlotRange { first: Slot(0), last: Slot(SLOTS - 1) };
            self.cursors.push(Cursor { slots, lineage: None, next: None, request: None, due: now });
            self.started = now;
            self.due = Some(now);
        }
    }

    /// Whether some partition has not answered yet.
    pub(super) fn is_starting(&self) -> bool {
        self.cursors.iter().any(|cursor| cursor.next.is_none())
    }

    /// Whether the follower will see every later post to a database's mailbox.
    pub(super) fn covers(&self, database: Database) -> bool {
        self.cursors.iter().any(|cursor| cursor.next.is_some() && has_mailbox(cursor.slots, database))
    }

    fn needs(&self, slots: SlotRange) -> bool {
        match self.feed {
            Feed::Messages => Database::all().any(|database| has_mailbox(slots, database)),
            Feed::Roster => has_mailbox(slots, Database::default()),
            Feed::Expiries => true,
        }
    }

    /// Sends the polls that are due.
    pub(super) fn poll(&mut self, backend: &mut Backend) -> Result<(), Gap> {
        let now = backend.now;
        if self.due.is_none_or(|due| now < due) {
            return Ok(());
        }
        let mut idle: Vec<Cursor> =
            self.cursors.extract_if(.., |it| it.request.is_none() && it.due <= now).collect();
        while let Some(mut cursor) = idle.pop() {
            // The native client fetches the partition map before any request, so without a map any query will do.
            let mut query = Query::Count { slots: cursor.slots };
            if let Some(map) = backend.client.map()
                && let Some(partition) = map.partition_of(cursor.slots.first)
            {
                // After a split, a position is valid in both halves.
                if partition.last < cursor.slots.last {
                    idle.push(Cursor {
                        slots: SlotRange { first: Slot(partition.last.0 + 1), ..cursor.slots },
                        ..cursor
                    });
                    cursor.slots.last = partition.last;
                }
                if !self.needs(cursor.slots) {
                    continue;
                }
                let lineage = (map.cluster, partition.history);
                if cursor.lineage.replace(lineage) != Some(lineage) && cursor.next.is_some() {
                    self.set_running(now, false);
                    return Err(Gap);
                }
                query = Query::Watch {
                    slots: cursor.slots,
                    history: partition.history,
                    pattern: Pattern::Feed(self.feed),
                    from: cursor.next,
                    wait_ms: cursor.next.map_or(0, |_| WAIT_MS),
                };
            }
            self.last_request += 1;
            self.cursors.push(Cursor { request: Some(self.last_request), ..cursor });
            let owner = Owner::PubSub(PubSubRequest::Poll(self.feed, self.last_request));
            backend.submit(owner, Request::Query(query), now + POLL_TIMEOUT);
        }
        self.due =
            self.cursors.iter().filter(|cursor| cursor.request.is_none()).map(|cursor| cursor.due).min();
        Ok(())
    }

    pub(super) fn handle_answer(
        &mut self,
        now: Instant,
        request: u64,
        outcome: Outcome,
    ) -> Result<Option<Page>, Gap> {
        let Some(cursor) = self.cursors.iter_mut().find(|cursor| cursor.request == Some(request)) else {
            return Ok(None);
        };
        let mut page = None;
        cursor.request = None;
        cursor.due = now;
        match (outcome, cursor.lineage) {
            (Ok(Answer::Response(Response::Changes { next, events })), Some(lineage)) => {
                let is_first = cursor.next.replace(next).is_none();
                page = Some(Page {
                    slots: cursor.slots,
                    events,
                    next: Position { lineage, index: next },
                    is_first,
                });
            }
            (Ok(Answer::Response(Response::HistoryLost)), _) if cursor.next.is_some() => {
                self.set_running(now, false);
                return Err(Gap);
            }
            (Ok(Answer::Response(Response::Count(_))) | Err(Failure::Split), _) => {}
            _ => cursor.due = now + RETRY_PAUSE,
        }
        self.due = earliest([self.due, Some(cursor.due)]);
        Ok(page)
    }
}
