//! Follows the changes of a key or a prefix by long polls, one per partition.

use std::collections::VecDeque;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, HistoryId, LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Event, EventKind, Pattern, Query, Response};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::rows::Type;
use haystack_wire::slot::slot_of;

use super::task::{RETRY_PAUSE, Tag, TaskError, contains, is_transient, slots_of, split_above};
use super::token::{Position, ResumeToken, fingerprint};
use super::{Answer, Request};
use crate::error::{Error, Usage};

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
    cluster: Option<ClusterId>,
    /// One cursor per slot range. A cursor's index is the tag of its request.
    cursors: Vec<Cursor>,
    /// Cursors that need a request.
    idle: VecDeque<usize>,
    /// Cursors that have events.
    ready: VecDeque<usize>,
    /// The number of cursors that have not received their first reply.
    unanswered: usize,
    is_resumed: bool,
    needs_types: bool,
    retry_at: Option<Instant>,
    last_error: Option<Error>,
    error: Option<TaskError>,
}

/// The watch's progress in one slot range. If the range spans several partitions, the cursor is split at its next
/// request.
#[derive(Clone, Debug)]
struct Cursor {
    slots: SlotRange,
    /// The position just after the events returned so far. Valid only after the first reply, unless the watch was
    /// resumed.
    position: Position,
    is_answered: bool,
    /// Whether the cursor's latest request failed and is being retried.
    is_failing: bool,
    /// Buffered events, ordered by log entry and then by slot. A split preserves this order.
    events: VecDeque<(Slot, Event, Option<Type>)>,
    /// The position after `events`.
    next: LogIndex,
    /// Whether an answer had an empty value, which may stand for a collection. The next request repeats it with types.
    lacks_types: bool,
}

impl Cursor {
    const fn new(slots: SlotRange, position: Position) -> Self {
        Self {
            slots,
            position,
            is_answered: false,
            is_failing: false,
            events: VecDeque::new(),
            next: position.index,
            lacks_types: false,
        }
    }

    /// Buffers a reply's events, skipping those that were already returned to the caller or lie outside the cursor's
    /// slots.
    fn fill(&mut self, next: LogIndex, events: Vec<Event>, types: Vec<Option<Type>>) {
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
            place >= start && !is_seen && contains(self.slots, *slot)
        });
        self.events = events.into();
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
        let cursor = Cursor::new(slots_of(&pattern), start);
        Self::with_cursors(pattern, None, vec![cursor])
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
        let cursors = token.parts.iter().map(|(slots, position)| Cursor::new(*slots, *position)).collect();
        Ok(Self::with_cursors(pattern, Some(token.cluster), cursors))
    }

    fn with_cursors(pattern: Pattern, cluster: Option<ClusterId>, cursors: Vec<Cursor>) -> Self {
        let slots = slots_of(&pattern);
        Self {
            pattern,
            wait_ms: if slots.first == slots.last { WAIT_ONE_MS } else { WAIT_ALL_MS },
            cluster,
            idle: (0..cursors.len()).collect(),
            ready: VecDeque::new(),
            unanswered: cursors.len(),
            cursors,
            is_resumed: cluster.is_some(),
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
        if *self.cluster.get_or_insert(map.cluster) != map.cluster {
            self.error = Some(TaskError::OtherCluster);
        }
        if self.error.is_some() || self.retry_at.is_some() {
            return None;
        }
        let index = *self.idle.front()?;
        let cursor = &mut self.cursors[index];
        // A resume token can reflect a split that the map does not show yet. The partition then refuses the outdated
        // slot range, which makes the client refresh its map.
        let partition = map.partition_of(cursor.slots.first)?;
        let from = (cursor.is_answered || self.is_resumed).then_some(cursor.position.index);
        if from.is_none() {
            cursor.position.history = partition.history;
        }
        let slots = partition.slots();
        let history = cursor.position.history;
        let pattern = self.pattern.clone();
        let query = if cursor.lacks_types {
            Query::ChangesTyped { slots, history, pattern, from: cursor.position.index }
        } else {
            let wait_ms = if cursor.is_answered { self.wait_ms } else { 0 };
            Query::Watch { slots, history, pattern, from, wait_ms }
        };
        if let Some(slots) = split_above(&mut cursor.slots, partition.last) {
            let rest = Cursor { slots, ..cursor.clone() };
            self.unanswered += usize::from(!rest.is_answered);
            self.idle.push_back(self.cursors.len());
            self.cursors.push(rest);
        }
        self.idle.pop_front();
        Some((index as Tag, Request::Query(query)))
    }

    /// Handles the outcome of a request.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        if self.error.is_some() {
            return;
        }
        let index = tag as usize;
        let cursor = &mut self.cursors[index];
        match outcome {
            Ok(Answer::Response(Response::Changes { next, events })) => {
                let is_empty_put =
                    |event: &Event| matches!(&event.kind, EventKind::Put(value) if value.is_empty());
                if self.needs_types && !cursor.lacks_types && events.iter().any(is_empty_put) {
                    cursor.lacks_types = true;
                    self.idle.push_back(index);
                } else {
                    self.accept(index, next, events, Vec::new());
                }
            }
            Ok(Answer::Response(Response::TypedChanges { next, events, types })) => {
                self.accept(index, next, events, types)
            }
            // A watch that has not started cannot have missed events. The map's history ID was out of date, so retry.
            Ok(Answer::Response(Response::HistoryLost)) if !cursor.is_answered && !self.is_resumed => {
                self.retry(index, now);
            }
            Ok(Answer::Response(Response::HistoryLost)) => self.error = Some(TaskError::HistoryLost),
            Ok(Answer::Response(Response::TooManyWatchers)) => self.error = Some(TaskError::TooManyWatchers),
            Ok(_) => self.error = Some(TaskError::unexpected_answer()),
            Err(Error::Usage(Usage::NoPartition { .. })) => self.idle.push_back(index),
            Err(error) if is_transient(&error) => {
                self.last_error = Some(error);
                cursor.is_failing = true;
                self.retry(index, now);
            }
            Err(error) => self.error = Some(error.into()),
        }
    }

    fn accept(&mut self, index: usize, next: LogIndex, events: Vec<Event>, types: Vec<Option<Type>>) {
        let cursor = &mut self.cursors[index];
        self.unanswered -= usize::from(!core::mem::replace(&mut cursor.is_answered, true));
        self.last_error = None;
        cursor.is_failing = false;
        cursor.lacks_types = false;
        cursor.fill(next, events, types);
        if cursor.events.is_empty() { self.idle.push_back(index) } else { self.ready.push_back(index) }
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
        let Some(&index) = self.ready.front().filter(|_| self.has_position()) else {
            return self.error.clone().map_or(Ok(None), Err);
        };
        let cursor = &mut self.cursors[index];
        let event = cursor.pop();
        if cursor.events.is_empty() {
            self.ready.pop_front();
            self.idle.push_back(index);
        }
        Ok(event)
    }

    /// Whether every partition has answered. From then on, every change that a subsequent read does not see is reported
    /// as an event.
    pub const fn is_established(&self) -> bool {
        self.unanswered == 0
    }

    /// The position after the events that were handed out. A new watch has none before it is established.
    pub fn resume_token(&self) -> Option<ResumeToken> {
        let cluster = self.cluster.filter(|_| self.has_position())?;
        let mut parts: Vec<_> = self.cursors.iter().map(|cursor| (cursor.slots, cursor.position)).collect();
        parts.sort_unstable_by_key(|(slots, _)| slots.first);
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
        !self.cursors.iter().any(|cursor| cursor.is_failing)
    }

    const fn has_position(&self) -> bool {
        self.is_resumed || self.is_established()
    }

    fn retry(&mut self, index: usize, now: Instant) {
        self.idle.push_back(index);
        self.retry_at.get_or_insert(now + RETRY_PAUSE);
    }
}
