//! The latest changes of one watch, from which any number of other watchers of its pattern can be served.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_wire::ids::{ClusterId, HistoryId, LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::EventKind;
use haystack_wire::slot::slot_of;

use super::task::contains;
use super::token::{Bookmark, Position, ResumeToken};
use super::watcher::TypedEvent;

/// Shorter values are copied, so that they do not keep a receive buffer alive.
const SHARED_BYTES_MIN: usize = 64 * 1024;

/// The memory of an event, which also bounds its size in a reply.
pub fn size_of_event((event, _): &TypedEvent) -> usize {
    let value = if let EventKind::Put(value) = &event.kind { value.len() } else { 0 };
    size_of::<(Slot, TypedEvent)>() + event.key.len() + value
}

/// All changes of some slots from one position to another.
#[derive(Debug)]
struct Part {
    slots: SlotRange,
    history: HistoryId,
    from: LogIndex,
    next: LogIndex,
    /// In log order. Those below `from` are the rest of an entry that is being dropped.
    events: VecDeque<(Slot, TypedEvent)>,
}

/// The latest changes of a watch. Its owner feeds it from a [`Watcher`](super::Watcher), and limits its size.
#[derive(Debug)]
pub struct Tail {
    cluster: ClusterId,
    /// Adjacent and ascending.
    parts: Vec<Part>,
    /// The slot of each event, oldest first.
    arrivals: VecDeque<Slot>,
    event_bytes: usize,
}

impl Tail {
    /// An empty tail at a watcher's position.
    pub fn new(start: &ResumeToken) -> Self {
        let part = |&(slots, Position { history, index, .. }): &(SlotRange, Position)| Part {
            slots,
            history,
            from: index,
            next: index,
            events: VecDeque::new(),
        };
        let parts = start.parts.iter().map(part).collect();
        Self { cluster: start.cluster, parts, arrivals: VecDeque::new(), event_bytes: 0 }
    }

    /// Adds the watcher's next events, which consist of whole log entries and end at `end`.
    pub fn extend(&mut self, events: Vec<TypedEvent>, end: &ResumeToken) {
        for (number, (slots, position)) in end.parts.iter().enumerate() {
            self.divide(number, slots.last);
            self.parts[number].next = position.index;
        }
        for (mut event, kind) in events {
            event.key = Bytes::copy_from_slice(&event.key);
            if let EventKind::Put(value) = &mut event.kind
                && value.len() < SHARED_BYTES_MIN
            {
                *value = Bytes::copy_from_slice(value);
            }
            let slot = slot_of(&event.key);
            let event = (event, kind);
            self.event_bytes += size_of_event(&event);
            self.arrivals.push_back(slot);
            let number = self.part_of(slot);
            self.parts[number].events.push_back((slot, event));
        }
    }

    /// Ends a part at `last`, if its partition has split there. A watcher never joins its ranges.
    fn divide(&mut self, number: usize, last: Slot) {
        let part = &mut self.parts[number];
        if last < part.slots.last {
            let (low, high) = part.events.drain(..).partition(|(slot, _)| *slot <= last);
            let slots = SlotRange { first: Slot(last.0 + 1), last: part.slots.last };
            let rest = Part { slots, events: high, ..*part };
            part.slots.last = last;
            part.events = low;
            self.parts.insert(number + 1, rest);
        }
    }

    fn part_of(&self, slot: Slot) -> usize {
        self.parts.partition_point(|part| part.slots.last < slot)
    }

    /// The approximate memory of the tail.
    pub const fn bytes(&self) -> usize {
        self.event_bytes + self.parts.len() * size_of::<Part>()
    }

    /// Drops the oldest events until they take at most this many bytes.
    pub fn trim(&mut self, bytes_max: usize) {
        while self.event_bytes > bytes_max
            && let Some(slot) = self.arrivals.pop_front()
        {
            let number = self.part_of(slot);
            let part = &mut self.parts[number];
            if let Some((_, event)) = part.events.pop_front() {
                self.event_bytes -= size_of_event(&event);
                part.from = event.0.version.index + 1;
            }
            if part.events.len() < part.events.capacity() / 4 {
                part.events.shrink_to(2 * part.events.len());
            }
        }
    }

    /// The changes after a bookmark of the same pattern, and the bookmark after them. They end with the log entry that
    /// reaches `count` events or `bytes_max`. Returns `None` if the tail may lack some of them.
    pub fn read(
        &self,
        bookmark: &Bookmark,
        count: usize,
        bytes_max: usize,
    ) -> Option<(Vec<TypedEvent>, Bookmark)> {
        let token = &bookmark.token;
        if !bookmark.is_synced() || token.cluster != self.cluster {
            return None;
        }
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut parts = Vec::with_capacity(self.parts.len());
        // Either side may know of splits that the other does not. A position is valid in both halves.
        for &(wanted, start) in &token.parts {
            let overlapping = self.parts[self.part_of(wanted.first)..].iter();
            for part in overlapping.take_while(|part| part.slots.first <= wanted.last) {
                if start.history != part.history || start.index < part.from || start.within.is_some() {
                    return None;
                }
                let first = wanted.first.max(part.slots.first);
                let slots = SlotRange { first, last: wanted.last.min(part.slots.last) };
                let unseen = part.events.partition_point(|(_, (event, _))| event.version.index < start.index);
                let mut next = part.next.max(start.index);
                let mut entry = None;
                for (_, event) in part.events.range(unseen..).filter(|(slot, _)| contains(slots, *slot)) {
                    let index = event.0.version.index;
                    if entry.replace(index) != Some(index) && (events.len() >= count || bytes >= bytes_max) {
                        next = index;
                        break;
                    }
                    bytes += size_of_event(event);
                    events.push(event.clone());
                }
                parts.push((slots, Position { index: next, ..start }));
            }
        }
        Some((events, Bookmark { token: ResumeToken { parts, ..*token }, coverage: Vec::new() }))
    }
}
