//! Follows the changes of a key or a prefix by long polls, one per partition. It can [list](super::coverage) the keys first.

mod buffer;
#[cfg(feature = "mutations")]
mod mutations;
mod pages;

use std::collections::VecDeque;

use haystack_wire::Instant;
use haystack_wire::ids::{HistoryId, LogIndex};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Event, EventKind, Pattern, Response};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::Query;

pub use self::buffer::TypedEvent;
use self::buffer::{Buffer, Goal, Need};
use self::pages::Pages;
use super::coverage::Coverage;
use super::cursor::{Cursor, Range, Since, Step, slots_of};
use super::task::{RETRY_PAUSE, Tag, TaskError, is_transient};
use super::token::{Bookmark, Position, ResumeToken, fingerprint};
use super::{Answer, Request};
use crate::error::Error;

/// How long a leader may hold a long poll. This bounds how long a silently failed leader goes unnoticed.
const WAIT_MS: u32 = 2000;
/// The most ranges that list their keys at once. This bounds the buffered pages, and the keys in a bookmark.
const LISTINGS_MAX: usize = 8;
/// The position of a range that has not begun.
const NOWHERE: Position = Position { history: HistoryId(0), index: LogIndex::ZERO, within: None };

/// What a watcher applies to its copy of the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// Listed keys, or the changes of whole log entries of one partition.
    Changes(Vec<TypedEvent>),
    /// The copy is complete. From now on, it is a state that each partition has had.
    Synced,
}

/// Yields every change of the matching keys once, in order per key. See the [module](super) for how to drive it.
///
/// It buffers at most one answer per partition, and retries transient errors without limit.
#[derive(Debug)]
pub struct Watcher {
    pattern: Pattern,
    wait_ms: u32,
    pages: Pages,
    /// A range is due once its events have been handed out.
    cursor: Cursor<Since, Buffer>,
    /// The ranges that have events.
    ready: VecDeque<Tag>,
    /// The ranges that wait to begin their listing, or to read its next page.
    held: VecDeque<Tag>,
    is_established: bool,
    is_resumed: bool,
    /// Whether [`Update::Synced`] is still to come.
    is_syncing: bool,
    needs_types: bool,
    keeps_copy: bool,
    retry_at: Option<Instant>,
    last_error: Option<Error>,
    error: Option<TaskError>,
    /// Whether the simulator has enabled the mutation `SyncedBeforeReplay`.
    #[cfg(feature = "mutations")]
    is_mutated: bool,
}

impl Watcher {
    /// Creates a watcher that reports all changes made after it [is established](Self::is_established).
    pub fn new(pattern: Pattern) -> Self {
        let range = Range::new(slots_of(&pattern), None, Buffer::new(NOWHERE, Coverage::Complete));
        Self::with_cursor(pattern, Cursor::from_iter([range]))
    }

    /// Creates a watcher that reports the existing keys as puts, and then all changes. Read it with [`Self::poll_update`].
    #[doc(hidden)]
    pub fn initial(pattern: Pattern) -> Self {
        let range = Range::new(slots_of(&pattern), None, Buffer::new(NOWHERE, Coverage::Pending));
        Self { is_syncing: true, keeps_copy: true, ..Self::with_cursor(pattern, Cursor::from_iter([range])) }
    }

    /// Continues a watch after the events that `token` covers.
    ///
    /// # Errors
    /// [`TaskError::OtherPattern`] if the token is from a watch of other keys.
    pub fn resume(pattern: Pattern, token: &ResumeToken) -> Result<Self, TaskError> {
        Self::resume_at(pattern, &Bookmark { token: token.clone(), coverage: Vec::new() })
    }

    /// Like [`Self::resume`], also in the middle of the listing.
    ///
    /// # Errors
    /// [`TaskError::OtherPattern`] if the bookmark is from a watch of other keys.
    #[doc(hidden)]
    pub fn resume_at(pattern: Pattern, bookmark: &Bookmark) -> Result<Self, TaskError> {
        if !bookmark.belongs_to(&pattern) {
            return Err(TaskError::OtherPattern);
        }
        let range = |(number, &(slots, at)): (usize, &(SlotRange, Position))| {
            let coverage = bookmark.coverage.get(number).cloned().unwrap_or(Coverage::Complete);
            let has_begun = coverage != Coverage::Pending;
            let buffer = Buffer::new(if has_begun { at } else { NOWHERE }, coverage);
            Range::new(slots, has_begun.then_some((at.history, at.index)), buffer)
        };
        let mut cursor: Cursor<_, _> = bookmark.token.parts.iter().enumerate().map(range).collect();
        cursor.cluster = Some(bookmark.token.cluster);
        Ok(Self { is_syncing: !bookmark.is_synced(), ..Self::with_cursor(pattern, cursor) })
    }

    fn with_cursor(pattern: Pattern, cursor: Cursor<Since, Buffer>) -> Self {
        Self {
            pattern,
            wait_ms: WAIT_MS,
            pages: Pages::default(),
            is_resumed: cursor.cluster.is_some(),
            cursor,
            ready: VecDeque::new(),
            held: VecDeque::new(),
            is_established: false,
            is_syncing: false,
            needs_types: false,
            keeps_copy: false,
            retry_at: None,
            last_error: None,
            error: None,
            #[cfg(feature = "mutations")]
            is_mutated: false,
        }
    }

    /// Makes [`Self::poll_typed_event`] tell collections from empty strings.
    #[doc(hidden)]
    pub fn with_types(self) -> Self {
        Self { needs_types: true, ..self }
    }

    /// Sets whether the watch ends with [`TaskError::HistoryLost`] before a flush or a commit that arrives in steps.
    #[doc(hidden)]
    pub const fn set_keeps_copy(&mut self, keeps_copy: bool) {
        self.keeps_copy = keeps_copy;
    }

    /// Sets how long a leader may hold a long poll.
    #[doc(hidden)]
    pub fn with_wait(self, wait_ms: u32) -> Self {
        Self { wait_ms, ..self }
    }

    /// Sets the approximate size of the listing's pages.
    #[doc(hidden)]
    pub const fn with_page_bytes(mut self, bytes: u32) -> Self {
        self.pages.bytes = bytes;
        self
    }

    /// Omits the keys with a reserved prefix that the pattern lacks, such as those of other databases. No bookmark names them.
    #[doc(hidden)]
    pub fn without_reserved_keys(mut self) -> Self {
        self.pages.hide_reserved(&self.pattern);
        self
    }

    /// Makes no long polls, and ends once the watcher [has caught up](Self::has_caught_up).
    #[doc(hidden)]
    pub fn until_caught_up(mut self) -> Self {
        for range in self.cursor.ranges_mut() {
            // The first page of a range is read at the present anyway.
            range.state.goal = if range.position.is_some() { Goal::Present } else { Goal::Reached };
        }
        self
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
        let tag = loop {
            let Some(range) = self.cursor.take_due(map) else { break self.release()? };
            match range.state.need(range.position.is_some()) {
                Need::Turn => self.held.push_back(range.tag()),
                Need::Page(_) => self.held.push_front(range.tag()),
                Need::Nothing => {}
                Need::Changes | Need::Types | Need::Present => break range.tag(),
            }
        };
        Some((tag, Request::Query(self.query(tag)?)))
    }

    /// Takes a range whose listing may go on.
    fn release(&mut self) -> Option<Tag> {
        let tag = *self.held.front()?;
        // Changes come before further keys. A caller that takes little at a time could otherwise neglect a range until its
        // changes are gone.
        if self.cursor.ranges().any(|range| range.state.is_behind()) {
            return None;
        }
        let listings = self.cursor.ranges().filter(|range| range.state.coverage.is_listing()).count();
        let buffer = &mut self.cursor.get_mut(tag)?.state;
        if buffer.coverage == Coverage::Pending {
            if listings >= LISTINGS_MAX {
                return None;
            }
            buffer.coverage = Coverage::Partial(None);
        }
        self.held.pop_front()
    }

    fn query(&mut self, tag: Tag) -> Option<Query> {
        let range = self.cursor.get_mut(tag)?;
        let is_whole = self.keeps_copy && range.position.is_some();
        let buffer = &range.state;
        match buffer.need(range.position.is_some()) {
            Need::Changes => {
                let may_wait = buffer.is_answered
                    && buffer.coverage == Coverage::Complete
                    && buffer.goal == Goal::Endless;
                let wait_ms = if may_wait { self.wait_ms } else { 0 };
                let pattern = self.pattern.clone();
                if is_whole {
                    range.whole_query(pattern, wait_ms, false)
                } else {
                    Some(range.query(pattern, wait_ms))
                }
            }
            Need::Types if is_whole => range.whole_query(self.pattern.clone(), 0, true),
            Need::Types => range.typed_query(self.pattern.clone()),
            Need::Present => Some(pages::position_query(range)),
            Need::Page(after) => Some(self.pages.query(range, &self.pattern, after)),
            Need::Turn | Need::Nothing => None,
        }
    }

    /// Handles the outcome of a request.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        let Some(range) = self.cursor.get_mut(tag).filter(|_| self.error.is_none()) else { return };
        let is_answer = outcome.is_ok();
        let read = match range.state.need(range.position.is_some()) {
            Need::Present => pages::read_position(range, outcome).map_err(TaskError::from),
            Need::Page(after) => {
                self.pages.read(range, &self.pattern, after, outcome).map_err(TaskError::from)
            }
            _ => self.read_changes(tag, outcome, now),
        };
        let Some(range) = self.cursor.get_mut(tag) else { return };
        match read {
            Ok(()) if is_answer => {
                range.state.is_failing = false;
                self.last_error = None;
            }
            Ok(()) => {}
            Err(TaskError::Request(error)) if is_transient(&error) => {
                range.state.is_failing = true;
                self.last_error = Some(error);
                self.retry_at.get_or_insert(now + RETRY_PAUSE);
            }
            Err(error) => return self.error = Some(error),
        }
        if range.state.is_empty() { self.cursor.resume(tag) } else { self.ready.push_back(tag) }
    }

    fn read_changes(
        &mut self,
        tag: Tag,
        outcome: Result<Answer, Error>,
        now: Instant,
    ) -> Result<(), TaskError> {
        if matches!(outcome, Ok(Answer::Response(Response::TooManyWatchers))) {
            return Err(TaskError::TooManyWatchers);
        }
        let Some(range) = self.cursor.get_mut(tag) else { return Ok(()) };
        let start = range.position;
        let is_empty_put = |event: &Event| matches!(&event.kind, EventKind::Put(value) if value.is_empty());
        let may_ask_types = self.needs_types && !range.state.lacks_types && start.is_some();
        match range.read(outcome)? {
            Step::Changes { events, .. } if may_ask_types && events.iter().any(is_empty_put) => {
                range.position = start;
                range.state.lacks_types = true;
            }
            Step::Changes { events, types, next } => {
                let events = events.into_iter().zip(types.into_iter().chain(std::iter::repeat(None)));
                range.state.fill(next, events.filter(|(event, _)| !self.pages.hides(&event.key)));
                range.state.is_answered = true;
                range.state.lacks_types = false;
                // A listing goes on only as its keys are taken, so its ranges cannot all answer before that.
                self.is_established = self.is_established
                    || self.is_syncing
                    || self.cursor.ranges().all(|it| it.state.is_answered);
            }
            Step::Split => {}
            Step::NotBegun => _ = self.retry_at.get_or_insert(now + RETRY_PAUSE),
            Step::Gap => return Err(TaskError::HistoryLost),
        }
        Ok(())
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
    pub fn poll_typed_event(&mut self) -> Result<Option<TypedEvent>, TaskError> {
        self.take(Buffer::pop).map(Option::flatten)
    }

    /// Takes the next update. It has at most `count` events, unless its last log entry has more.
    ///
    /// # Errors
    /// If the watch has failed. Buffered events are returned before the error.
    #[doc(hidden)]
    pub fn poll_update(&mut self, count: usize) -> Result<Option<Update>, TaskError> {
        let is_complete = |range: &Range<Since, Buffer>| range.state.coverage == Coverage::Complete;
        #[cfg(feature = "mutations")]
        let is_complete = |range| is_complete(range) || self.is_mutated && mutations::has_last_page(range);
        if self.is_syncing && self.cursor.ranges().all(is_complete) {
            self.is_syncing = false;
            return Ok(Some(Update::Synced));
        }
        self.take(|buffer| {
            let mut events = Vec::new();
            while let Some(event) = buffer.pop() {
                events.push(event);
                if events.len() >= count && buffer.position.within.is_none() {
                    break;
                }
            }
            Update::Changes(events)
        })
    }

    /// Whether any events wait to be taken.
    #[doc(hidden)]
    pub fn has_events(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Reads from the first range that has events.
    fn take<T>(&mut self, read: impl FnOnce(&mut Buffer) -> T) -> Result<Option<T>, TaskError> {
        let tag = self.ready.front().copied().filter(|_| self.has_position());
        let Some(range) = tag.and_then(|tag| self.cursor.get_mut(tag)) else {
            return self.error.clone().map_or(Ok(None), Err);
        };
        let taken = read(&mut range.state);
        if range.state.is_empty()
            && let Some(tag) = self.ready.pop_front()
        {
            self.cursor.resume(tag);
        }
        Ok(Some(taken))
    }

    /// Whether every partition has answered. From then on, every change that a subsequent read does not see is reported
    /// as an event. A watch that lists the keys first is established by its first answer.
    pub const fn is_established(&self) -> bool {
        self.is_established
    }

    /// Whether the updates that were handed out include every write that was acknowledged before
    /// [`Self::until_caught_up`].
    #[doc(hidden)]
    pub fn has_caught_up(&self) -> bool {
        !self.is_syncing && self.cursor.ranges().all(|range| range.state.goal == Goal::Reached)
    }

    /// The position after the events that were handed out. A new watch has none before it is established.
    pub fn resume_token(&self) -> Option<ResumeToken> {
        self.bookmark().filter(Bookmark::is_synced).map(|bookmark| bookmark.token)
    }

    /// Like [`Self::resume_token`], also in the middle of the listing.
    #[doc(hidden)]
    pub fn bookmark(&self) -> Option<Bookmark> {
        let cluster = self.cursor.cluster.filter(|_| self.has_position())?;
        let parts = self.cursor.ranges().map(|range| (range.slots(), range.state.position)).collect();
        let syncing = self.cursor.ranges().take_while(|_| self.is_syncing);
        Some(Bookmark {
            token: ResumeToken { cluster, pattern: fingerprint(&self.pattern), parts },
            coverage: syncing.map(|range| range.state.coverage.clone()).collect(),
        })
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
}
