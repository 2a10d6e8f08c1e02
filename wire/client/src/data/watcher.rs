//! Follows the changes of a key or a prefix by long polls, one per partition.

use std::collections::VecDeque;

use haystack_wire::Instant;
use haystack_wire::ids::{HistoryId, LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Event, EventKind, Pattern, Response};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::rows::Type;
use haystack_wire::slot::slot_of;

use super::cursor::{Cursor, Range, Since, Step, slots_of};
use super::task::{RETRY_PAUSE, Tag, TaskError, is_transient};
use super::token::{Position, ResumeToken, fingerprint};
use super::{Answer, Request};
use crate::error::Error;

/// How long a leader may hold a long poll when a single partition is watched. This bounds how long a silently failed
/// leader goes unnoticed.
const WAIT_ONE_MS: u32 = 2000;
/// Like [`WAIT_ONE_MS`], for a watch of all partitions. Longer, because every partition is polled.
const WAIT_ALL_MS: u32 = 5000;

/// Yields every change of the matching keys once, in order per key. See the [module](super) for how to drive it.
///
/// It buffers at most one answer per partition, and retries transient errors without limit.
#[derive(Debug)]
pub struct Watcher {
    pattern: Pattern,
    wait_ms: u32,
    /// A range is due once its events have been handed out.
    cursor: Cursor<Since, Buffer>,
    /// The ranges that have events.
    ready: VecDeque<Tag>,
    is_established: bool,
    is_resumed: bool,
    needs_types: bool,
    retry_at: Option<Instant>,
    last_error: Option<Error>,
    error: Option<TaskError>,
}

/// What remains of a range's latest answer.
#[derive(Clone, Debug)]
struct Buffer {
    /// The position just after the events returned so far. Valid only after the first reply, unless the watch was
    /// resumed.
    position: Position,
    is_answered: bool,
    /// Whether the range's latest request failed and is being retried.
    is_failing: bool,
    /// Buffered events, ordered by log entry and then by slot. A split preserves this order.
    events: VecDeque<(Slot, Event, Option<Type>)>,
    /// The position after `events`.
    next: LogIndex,
    /// Whether an answer had an empty value, which may stand for a collection. The next request repeats it with types.
    lacks_types: bool,
}

impl Buffer {
    const fn new(position: Position) -> Self {
        Self {
            position,
            is_answered: false,
            is_failing: false,
            events: VecDeque::new(),
            next: position.index,
            lacks_types: false,
        }
    }

    /// Buffers a reply's events, skipping those that were already returned to the caller.
    fn fill(&mut self, (history, next): (HistoryId, LogIndex), events: Vec<Event>, types: Vec<Option<Type>>) {
        let mut types = types.into_iter();
        let mut events: Vec<_> =
            events.into_iter().map(|event| (slot_of(&event.key), event, types.next().flatten())).collect();
        // The sort is stable, so if one log entry expires a key and then sets it, the two events stay in that order.
        events.sort_by(|(slot, event, _), (other_slot, other, _)| {
            (event.version.index, slot, &event.key).cmp(&(other.version.index, other_slot, &other.key))
        });
        let (first_slot, mut seen) = self.position.within.unwrap_or_default();
        let start = (self.position.index, first_slot);
        events.retain(|(slot, event, _)| {
            let place = (event.version.index, *slot);
            let is_seen = place == start && seen > 0;
            seen -= u64::from(is_seen);
            place >= start && !is_seen
        });
        self.events = events.into();
        self.position.history = history;
        self.next = next;
        self.advance();
    }

    fn pop(&mut self) -> Option<(Event, Option<Type>)> {
        let (slot, event, kind) = self.events.pop_front()?;
        let before = self.position.within.filter(|(last, _)| *last == slot).map_or(0, |(_, count)| count);
        self.position.within = Some((slot, before + 1));
        self.advance();
        Some((event, kind))
    }

    /// Moves the position to the entry of the next event.
    fn advance(&mut self) {
        let index = self.events.front().map_or(self.next, |(_, event, _)| event.version.index);
        if index > self.position.index {
            self.position.index = index;
            self.position.within = None;
        }
    }
}

impl Watcher {
    /// Creates a watcher that reports all changes made after it [is established](Self::is_established).
    pub fn new(pattern: Pattern) -> Self {
        let start = Position { history: HistoryId(0), index: LogIndex::ZERO, within: None };
        let range = Range::new(slots_of(&pattern), None, Buffer::new(start));
        Self::with_cursor(pattern, Cursor::from_iter([range]))
    }

    /// Continues a watch after the events that `token` covers.
    ///
    /// # Errors
    /// [`TaskError::OtherPattern`] if the token is from a watch of other keys.
    pub fn resume(pattern: Pattern, token: &ResumeToken) -> Result<Self, TaskError> {
        let ends = token.parts.first().zip(token.parts.last());
        let slots = ends.map(|((low, _), (high, _))| SlotRange { first: low.first, last: high.last });
        if token.pattern != fingerprint(&pattern) || slots != Some(slots_of(&pattern)) {
            return Err(TaskError::OtherPattern);
        }
        let range = |&(slots, at): &(SlotRange, Position)| {
            Range::new(slots, Some((at.history, at.index)), Buffer::new(at))
        };
        let mut cursor: Cursor<_, _> = token.parts.iter().map(range).collect();
        cursor.cluster = Some(token.cluster);
        Ok(Self::with_cursor(pattern, cursor))
    }

    fn with_cursor(pattern: Pattern, cursor: Cursor<Since, Buffer>) -> Self {
        let slots = slots_of(&pattern);
        Self {
            pattern,
            wait_ms: if slots.first == slots.last { WAIT_ONE_MS } else { WAIT_ALL_MS },
            is_resumed: cursor.cluster.is_some(),
            cursor,
            ready: VecDeque::new(),
            is_established: false,
            needs_types: false,
            retry_at: None,
            last_error: None,
            error: None,
        }
    }

    /// Makes [`Self::poll_typed_event`] tell collections from empty strings.
    #[doc(hidden)]
    pub fn with_types(self) -> Self {
        Self { needs_types: true, ..self }
    }

    /// Takes the next request to submit.
    pub fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.retry_at = self.retry_at.filter(|at| now < *at);
        if !self.cursor.belongs_to(map) {
            self.error = Some(TaskError::OtherCluster);
        }
        if self.error.is_some() || self.retry_at.is_some() {
            return None;
        }
        // A resume token can reflect a split that the map does not show yet. The partition then refuses the outdated
        // slot range, which makes the client refresh its map.
        let range = self.cursor.take_due(map)?;
        let query = if range.state.lacks_types {
            range.typed_query(self.pattern.clone())?
        } else {
            range.query(self.pattern.clone(), if range.state.is_answered { self.wait_ms } else { 0 })
        };
        Some((range.tag(), Request::Query(query)))
    }

    /// Handles the outcome of a request.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        let Some(range) = self.cursor.get_mut(tag).filter(|_| self.error.is_none()) else { return };
        if matches!(outcome, Ok(Answer::Response(Response::TooManyWatchers))) {
            return self.error = Some(TaskError::TooManyWatchers);
        }
        let start = range.position;
        let is_empty_put = |event: &Event| matches!(&event.kind, EventKind::Put(value) if value.is_empty());
        let may_ask_types = self.needs_types && !range.state.lacks_types && start.is_some();
        match range.read(outcome) {
            Ok(Step::Changes { events, .. }) if may_ask_types && events.iter().any(is_empty_put) => {
                range.position = start;
                range.state.lacks_types = true;
                self.cursor.resume(tag);
            }
            Ok(Step::Changes { events, types, next }) => {
                let buffer = &mut range.state;
                buffer.is_answered = true;
                buffer.is_failing = false;
                buffer.lacks_types = false;
                buffer.fill(next, events, types);
                if buffer.events.is_empty() {
                    self.cursor.resume(tag)
                } else {
                    self.ready.push_back(tag)
                }
                self.is_established =
                    self.is_established || self.cursor.ranges().all(|it| it.state.is_answered);
                self.last_error = None;
            }
            Ok(Step::Split) => self.cursor.resume(tag),
            Ok(Step::NotBegun) => self.retry(tag, now),
            Ok(Step::Gap) => self.error = Some(TaskError::HistoryLost),
            Err(error) if is_transient(&error) => {
                self.last_error = Some(error);
                range.state.is_failing = true;
                self.retry(tag, now);
            }
            Err(error) => self.error = Some(error.into()),
        }
    }

    /// When to call [`poll_request`](Self::poll_request) again, unless an outcome arrives first.
    pub const fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Takes the next event. A new watch has none before it is established.
    ///
    /// # Errors
    /// If the watch has failed. Buffered events are returned before the error.
    pub fn poll_event(&mut self) -> Result<Option<Event>, TaskError> {
        Ok(self.poll_typed_event()?.map(|(event, _)| event))
    }

    /// Like [`Self::poll_event`], with the type of the collection that the event wrote.
    #[doc(hidden)]
    pub fn poll_typed_event(&mut self) -> Result<Option<(Event, Option<Type>)>, TaskError> {
        let tag = self.ready.front().copied().filter(|_| self.has_position());
        let Some(range) = tag.and_then(|tag| self.cursor.get_mut(tag)) else {
            return self.error.clone().map_or(Ok(None), Err);
        };
        let event = range.state.pop();
        if range.state.events.is_empty()
            && let Some(tag) = self.ready.pop_front()
        {
            self.cursor.resume(tag);
        }
        Ok(event)
    }

    /// Whether every partition has answered. From then on, every change that a subsequent read does not see is reported
    /// as an event.
    pub const fn is_established(&self) -> bool {
        self.is_established
    }

    /// The position after the events that were handed out. A new watch has none before it is established.
    pub fn resume_token(&self) -> Option<ResumeToken> {
        let cluster = self.cursor.cluster.filter(|_| self.has_position())?;
        let parts = self.cursor.ranges().map(|range| (range.slots(), range.state.position)).collect();
        Some(ResumeToken { cluster, pattern: fingerprint(&self.pattern), parts })
    }

    /// Why the watch has ended, if it has. Events may remain to be taken.
    pub const fn error(&self) -> Option<&TaskError> {
        self.error.as_ref()
    }

    /// The latest transient error, cleared by the next successful reply. A driver can report it when it stops waiting.
    pub const fn last_error(&self) -> Option<&Error> {
        self.last_error.as_ref()
    }

    /// Whether all partitions are responding. False while the request to any partition is being retried after an error.
    pub fn has_contact(&self) -> bool {
        !self.cursor.ranges().any(|range| range.state.is_failing)
    }

    const fn has_position(&self) -> bool {
        self.is_resumed || self.is_established()
    }

    fn retry(&mut self, tag: Tag, now: Instant) {
        self.cursor.resume(tag);
        self.retry_at.get_or_insert(now + RETRY_PAUSE);
    }
}
