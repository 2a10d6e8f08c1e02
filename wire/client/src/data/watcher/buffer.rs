//! What a watcher keeps for one range: the rest of its latest answer, and its place.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_wire::ids::{HistoryId, LogIndex, Slot};
use haystack_wire::message::data::{Event, EventKind, TypedEntry};
use haystack_wire::message::rows::Type;
use haystack_wire::slot::slot_of;

use crate::data::coverage::Coverage;
use crate::data::cursor::After;
use crate::data::token::Position;

/// A change, with the type of the collection that it wrote, if any.
pub type TypedEvent = (Event, Option<Type>);

/// How far a range follows its changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    Endless,
    /// Up to the partition's present position, which it has yet to tell.
    Present,
    At(LogIndex),
    Reached,
}

/// What a range asks for next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Changes,
    /// The same changes again, with their types.
    Types,
    /// The partition's present position.
    Present,
    /// Its turn to begin a listing.
    Turn,
    Page(After),
    Nothing,
}

/// The keys of a page that have not been handed out.
#[derive(Clone, Debug)]
pub(super) struct UnreadPage {
    pub(super) entries: VecDeque<TypedEntry>,
    /// See [`Coverage::Replaying`].
    pub(super) after: After,
    pub(super) end: Option<Bytes>,
    pub(super) at: LogIndex,
}

#[derive(Clone, Debug)]
pub(super) struct Buffer {
    /// The position just after the events returned so far. Valid only after the first reply, unless the watch was
    /// resumed.
    pub(super) position: Position,
    pub(super) coverage: Coverage,
    pub(super) goal: Goal,
    pub(super) is_answered: bool,
    /// Whether the range's latest request failed and is being retried.
    pub(super) is_failing: bool,
    /// Whether an answer had an empty value, which may stand for a collection. The next request repeats it with types.
    pub(super) lacks_types: bool,
    /// Buffered events, ordered by log entry and then by slot. A split preserves this order.
    events: VecDeque<(Slot, Event, Option<Type>)>,
    /// The position after `events`.
    next: LogIndex,
    page: Option<Box<UnreadPage>>,
}

impl Buffer {
    pub(super) const fn new(position: Position, coverage: Coverage) -> Self {
        Self {
            position,
            coverage,
            goal: Goal::Endless,
            is_answered: false,
            is_failing: false,
            lacks_types: false,
            events: VecDeque::new(),
            next: position.index,
            page: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty() && self.page.is_none()
    }

    pub(super) const fn is_behind(&self) -> bool {
        matches!(self.goal, Goal::Present | Goal::At(_))
    }

    /// The next request of a drained range. It stays the same until that request is answered.
    pub(super) fn need(&self, has_begun: bool) -> Need {
        match (&self.coverage, self.goal) {
            _ if self.lacks_types => Need::Types,
            (Coverage::Pending, _) => Need::Turn,
            // The partition must record its changes before a page is read.
            _ if !has_begun => Need::Changes,
            (_, Goal::Present) => Need::Present,
            (Coverage::Replaying { .. }, _) | (_, Goal::At(_)) | (Coverage::Complete, Goal::Endless) => {
                Need::Changes
            }
            (Coverage::Partial(after), _) => Need::Page(after.clone()),
            (Coverage::Complete, Goal::Reached) => Need::Nothing,
        }
    }

    /// Buffers a reply's events, skipping those that were already returned to the caller.
    pub(super) fn fill(
        &mut self,
        (history, next): (HistoryId, LogIndex),
        events: impl Iterator<Item = TypedEvent>,
    ) {
        let needed = events.filter(|(event, _)| self.coverage.needs(event));
        let mut events: Vec<_> = needed.map(|(event, kind)| (slot_of(&event.key), event, kind)).collect();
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

    pub(super) fn fill_page(&mut self, page: UnreadPage) {
        if page.entries.is_empty() {
            self.coverage = Coverage::Replaying { after: page.after, end: page.end, at: page.at };
        } else {
            self.page = Some(Box::new(page));
        }
    }

    /// Takes a key of the page, or else an event.
    pub(super) fn pop(&mut self) -> Option<TypedEvent> {
        if let Some(mut page) = self.page.take() {
            let TypedEntry { listed, kind } = page.entries.pop_front()?;
            // A watch that resumes here replays up to the page's position, and then lists the remaining keys again.
            let end = if page.entries.is_empty() { page.end.take() } else { Some(listed.key.clone()) };
            self.coverage = Coverage::Replaying { after: page.after.clone(), end, at: page.at };
            self.page = Some(page).filter(|page| !page.entries.is_empty());
            let put = EventKind::Put(listed.item.value);
            return Some((Event { key: listed.key, version: listed.item.version, kind: put }, kind));
        }
        let (slot, event, kind) = self.events.pop_front()?;
        let before = self.position.within.filter(|(last, _)| *last == slot).map_or(0, |(_, count)| count);
        self.position.within = Some((slot, before + 1));
        self.advance();
        Some((event, kind))
    }

    /// Moves the position to the entry of the next event.
    ///
    /// Only an answer with changes gets here. So even a page that was read at the watch's own position is followed by such
    /// an answer, which proves that no recovery has come between the pages.
    fn advance(&mut self) {
        let index = self.events.front().map_or(self.next, |(_, event, _)| event.version.index);
        if index > self.position.index {
            self.position.index = index;
            self.position.within = None;
        }
        self.coverage.reach(self.position.index);
        if matches!(self.goal, Goal::At(at) if at <= self.position.index) {
            self.goal = Goal::Reached;
        }
    }
}
