//! The progress of a listing or a watch in every partition, across splits and recoveries.
//!
//! A [`Cursor`] divides its slots into [`Range`]s, each with a position. The caller chooses when to ask, and how much:
//!
//! 1. [`Cursor::take_due`] gives a range that lies within one partition. Send the range's `query`.
//! 2. Pass the outcome to the range's `read`, which advances the position and yields a [`Page`] or a [`Step`].
//! 3. Call the cursor's `resume` to make the range due again, or [`Cursor::remove`] if it is finished.
//!
//! A position is valid in both halves of a split, so both continue from it. A recovery can undo a split. The ranges then
//! stay apart, since their positions differ: each asks the whole partition, and keeps only the keys of its own slots.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use haystack_wire::ids::{ClusterId, HistoryId, LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Event, Pattern, Response, TypedEntry};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::{List, Query, Watch};
use haystack_wire::message::rows::Type;
use haystack_wire::slot::{SLOTS, slot_of};

use super::Answer;
use super::task::{Tag, contains, mismatch};
use crate::error::{Error, Usage};

/// The whole key space.
pub const ALL_SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(SLOTS - 1) };

/// The slots that can contain matching keys: a single one for an exact key or for a prefix with a complete `{tag}`.
pub fn slots_of(pattern: &Pattern) -> SlotRange {
    pattern.slot().map_or(ALL_SLOTS, |slot| SlotRange { first: slot, last: slot })
}

/// The position of a listing: the key after which it continues.
pub type After = Option<Bytes>;
/// The position of a watch: the log entry at which it continues. It has none until the partition records its changes.
pub type Since = Option<(HistoryId, LogIndex)>;

/// The error type of a caller's requests.
pub trait RequestError {
    /// Whether no partition has the request's slots any more.
    fn is_split(&self) -> bool;
    /// The error for an answer that does not match its request.
    fn unexpected_answer() -> Self;
}

impl RequestError for Error {
    fn is_split(&self) -> bool {
        matches!(self, Self::Usage(Usage::NoPartition { .. }))
    }

    fn unexpected_answer() -> Self {
        mismatch()
    }
}

/// Disjoint slot ranges, each with a position `P` and the caller's own state `S`.
#[derive(Clone, Debug, Default)]
pub struct Cursor<P, S = ()> {
    ranges: BTreeMap<Tag, Range<P, S>>,
    due: VecDeque<Tag>,
    /// The cluster that the positions belong to, once it is known.
    pub cluster: Option<ClusterId>,
}

/// Slots that share a position. A split copies the position and the state.
#[derive(Clone, Debug)]
pub struct Range<P, S = ()> {
    slots: SlotRange,
    /// The slots and the history of the range's partition, when the range was last taken.
    partition: SlotRange,
    history: HistoryId,
    /// Where the next query starts.
    pub position: P,
    /// What the caller keeps for these slots.
    pub state: S,
}

impl<P, S> FromIterator<Range<P, S>> for Cursor<P, S> {
    /// All of the ranges are due.
    fn from_iter<I: IntoIterator<Item = Range<P, S>>>(ranges: I) -> Self {
        let ranges = BTreeMap::from_iter(ranges.into_iter().map(|range| (range.tag(), range)));
        Self { due: ranges.keys().copied().collect(), ranges, cluster: None }
    }
}

impl<P: Clone + Default, S: Clone + Default> Cursor<P, S> {
    /// A cursor at the first key of these slots, or at their present.
    pub fn new(slots: SlotRange) -> Self {
        Self::from_iter([Range::new(slots, P::default(), S::default())])
    }

    /// Like [`Self::new`], for the partitions of a map.
    pub fn of(map: &PartitionMap) -> Self {
        map.partitions.iter().map(|it| Range::new(it.slots(), P::default(), S::default())).collect()
    }
}

impl<P: Clone, S: Clone> Cursor<P, S> {
    /// Takes the next range that needs a query. Its slots beyond its first partition become a new range, which is due next.
    pub fn take_due(&mut self, map: &PartitionMap) -> Option<&mut Range<P, S>> {
        let tag = *self.due.front()?;
        let range = self.ranges.get_mut(&tag)?;
        let partition = map.partition_of(range.slots.first)?;
        self.due.pop_front();
        range.partition = partition.slots();
        range.history = partition.history;
        if partition.last < range.slots.last {
            let mut rest = range.clone();
            rest.slots.first = Slot(partition.last.0 + 1);
            range.slots.last = partition.last;
            self.due.push_front(rest.tag());
            self.ranges.insert(rest.tag(), rest);
        }
        self.ranges.get_mut(&tag)
    }

    /// Whether a range needs a query.
    pub fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether the positions belong to this map's cluster. The first call decides which cluster that is.
    pub fn belongs_to(&mut self, map: &PartitionMap) -> bool {
        *self.cluster.get_or_insert(map.cluster) == map.cluster
    }

    /// The range with this tag, unless it was removed.
    pub fn get_mut(&mut self, tag: Tag) -> Option<&mut Range<P, S>> {
        self.ranges.get_mut(&tag)
    }

    /// The range that contains a slot.
    pub fn range_of(&self, slot: Slot) -> Option<&Range<P, S>> {
        let (_, range) = self.ranges.range(..=Tag::from(slot.0)).next_back()?;
        contains(range.slots, slot).then_some(range)
    }

    /// The ranges, in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = &Range<P, S>> {
        self.ranges.values()
    }

    /// Like [`Self::ranges`].
    pub fn ranges_mut(&mut self) -> impl Iterator<Item = &mut Range<P, S>> {
        self.ranges.values_mut()
    }

    /// Forgets a range that was taken.
    pub fn remove(&mut self, tag: Tag) {
        self.ranges.remove(&tag);
    }

    /// Whether no range is left.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

impl<S> Cursor<After, S> {
    /// Makes a range due before all others, so that a sequential reader finishes one partition before the next.
    pub fn resume(&mut self, tag: Tag) {
        self.due.push_front(tag);
    }
}

impl<S> Cursor<Since, S> {
    /// Makes a range due after all others, so that a busy partition cannot starve them.
    pub fn resume(&mut self, tag: Tag) {
        self.due.push_back(tag);
    }
}

impl<P, S> Range<P, S> {
    /// A range that may span several partitions.
    pub const fn new(slots: SlotRange, position: P, state: S) -> Self {
        Self { slots, partition: slots, history: HistoryId(0), position, state }
    }

    /// Names the range within its cursor. The lower half of a split keeps it.
    pub fn tag(&self) -> Tag {
        self.slots.first.0.into()
    }

    /// The slots whose keys the range yields.
    pub const fn slots(&self) -> SlotRange {
        self.slots
    }

    /// The slots that the range's query must name. They include [`Self::slots`].
    pub const fn partition(&self) -> SlotRange {
        self.partition
    }

    /// Whether a key from the range's partition is the range's own.
    fn owns(&self, key: &[u8]) -> bool {
        self.slots == self.partition || contains(self.slots, slot_of(key))
    }
}

/// Keys in order. A page can be empty even if more follow.
#[derive(Debug, Default)]
pub struct Page {
    /// Only a typed query tells collections from strings.
    pub entries: Vec<TypedEntry>,
    /// Whether more keys may follow.
    pub more: bool,
    /// If more may follow, the last key that the partition has examined.
    pub end: After,
    /// The page reflects all log entries below this index. A page that only skips keys does not tell.
    pub at: Option<LogIndex>,
}

impl Page {
    /// Returns `None` if the response is no valid answer to a listing.
    pub fn of(response: Response) -> Option<Self> {
        let (entries, more, at): (Vec<_>, _, _) = match response {
            Response::Page { entries, more, at } => {
                (entries.into_iter().map(TypedEntry::from).collect(), more, at)
            }
            Response::TypedPage { entries, more, at } => (entries, more, at),
            // The partition has met only expired or omitted keys. Live ones may follow.
            Response::Skipped(key) => return Some(Self { more: true, end: Some(key), ..Self::default() }),
            _ => return None,
        };
        // Without a last key, asking again would loop forever, and stopping would skip keys. The copy does not keep the
        // whole page in memory.
        let end = if more { Some(Bytes::copy_from_slice(&entries.last()?.listed.key)) } else { None };
        Some(Self { entries, more, end, at: Some(at) })
    }
}

impl<S> Range<After, S> {
    pub(super) fn list(&self, prefix: Bytes, limit: u32) -> List {
        List::of(self.partition, prefix, self.position.clone(), limit)
    }

    /// The query for about `limit` bytes of the next keys with a prefix.
    pub fn query(&self, prefix: Bytes, limit: u32, values: bool) -> Query {
        Query::List(List { values, ..self.list(prefix, limit) })
    }

    /// Like [`Self::query`], with the keys' types.
    pub fn typed_query(&self, prefix: Bytes, limit: u32, values: bool) -> Query {
        Query::List(List { values, is_typed: true, ..self.list(prefix, limit) })
    }

    /// Moves past the page in an outcome. A split yields an empty page.
    ///
    /// # Errors
    /// If the request has failed otherwise. The position is then unchanged.
    pub fn read<E: RequestError>(&mut self, outcome: Result<Answer, E>) -> Result<Page, E> {
        let page = match outcome {
            Ok(Answer::Response(response)) => Page::of(response),
            Ok(_) => None,
            Err(error) if error.is_split() => return Ok(Page { more: true, ..Page::default() }),
            Err(error) => return Err(error),
        };
        let mut page = page.ok_or_else(E::unexpected_answer)?;
        page.entries.retain(|entry| self.owns(&entry.listed.key));
        self.position.clone_from(&page.end);
        Ok(page)
    }
}

/// What the outcome of a watch's query means.
#[derive(Debug)]
pub enum Step {
    /// All changes up to the new position. The first answer has none.
    Changes {
        /// The changes, in log order.
        events: Vec<Event>,
        /// After a typed query, the type of the collection that each event wrote. Empty if none wrote one.
        types: Vec<Option<Type>>,
        /// The new position.
        next: (HistoryId, LogIndex),
    },
    /// The partition has split, and the client's map shows it. Resume at once.
    Split,
    /// The map's history is out of date, but a watch that has not begun has missed nothing. Resume after a pause.
    NotBegun,
    /// Some changes can no longer be read. If the range is resumed, it begins again at the present.
    Gap,
}

impl<S> Range<Since, S> {
    /// The query for the next changes, which the leader may hold for `wait_ms` unless it begins the watch.
    pub fn query(&self, pattern: Pattern, wait_ms: u32) -> Query {
        let from = self.position.map(|(_, index)| index);
        let wait_ms = from.map_or(0, |_| wait_ms);
        Query::Watch(Watch { wait_ms, ..Watch::of(self.partition, self.watched_history(), pattern, from) })
    }

    /// The query for the next changes with their types, if the watch has begun. It does not wait.
    pub fn typed_query(&self, pattern: Pattern) -> Option<Query> {
        let (history, from) = self.position?;
        Some(Query::Watch(Watch {
            is_typed: true,
            ..Watch::of(self.partition, history, pattern, Some(from))
        }))
    }

    /// Like [`Self::query`] or [`Self::typed_query`], but a change that arrives in steps is a gap.
    pub(super) fn whole_query(&self, pattern: Pattern, wait_ms: u32, is_typed: bool) -> Option<Query> {
        let (history, from) = self.position?;
        Some(Query::Watch(Watch {
            wait_ms,
            is_typed,
            is_whole: true,
            ..Watch::of(self.partition, history, pattern, Some(from))
        }))
    }

    /// A listing of the same slots.
    pub(super) const fn listing(&self, after: After) -> Range<After> {
        Range {
            slots: self.slots,
            partition: self.partition,
            history: self.history,
            position: after,
            state: (),
        }
    }

    /// A position keeps its history, whatever the map says. The leader thus notices a recovery, and an outdated map is
    /// not mistaken for one.
    fn watched_history(&self) -> HistoryId {
        self.position.map_or(self.history, |(history, _)| history)
    }

    /// Moves past the changes in an outcome.
    ///
    /// # Errors
    /// If the request has failed, other than by a split. The position is then unchanged.
    pub fn read<E: RequestError>(&mut self, outcome: Result<Answer, E>) -> Result<Step, E> {
        let (next, mut events, mut types) = match outcome {
            Ok(Answer::Response(Response::Changes { next, events })) => (next, events, Vec::new()),
            Ok(Answer::Response(Response::TypedChanges { next, events, types })) => (next, events, types),
            Ok(Answer::Response(Response::HistoryLost)) => {
                return Ok(self.position.take().map_or(Step::NotBegun, |_| Step::Gap));
            }
            Ok(_) => return Err(E::unexpected_answer()),
            Err(error) if error.is_split() => return Ok(Step::Split),
            Err(error) => return Err(error),
        };
        let mut keys = events.iter().map(|event| &event.key);
        types.retain(|_| keys.next().is_some_and(|key| self.owns(key)));
        events.retain(|event| self.owns(&event.key));
        let next = (self.watched_history(), next);
        self.position = Some(next);
        Ok(Step::Changes { events, types, next })
    }
}

#[cfg(test)]
mod tests;
