//! The recent changes to watched keys.

use core::ops::Deref;

use bytes::Bytes;
use haystack_instrument::mutation::mutate;
use haystack_wire::codec::{Decode as _, Reader, encode_whole};
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Event, EventKind, Pattern, Response};
use haystack_wire::message::rows::Type;
use haystack_wire::slot::SLOTS;

use super::feeds::{feed_event, feed_of};
use super::payloads::Payloads;
use super::{Coverage, Recorder, Watches};
use crate::limits::PAGE_LIMIT;
use crate::rows::Rows;
use crate::tables::{Table, leading_number};
use crate::tree::{Key, Record};

/// Total history budget in bytes, shared among partitions in proportion to their slots.
const SHARED_BYTES: u64 = 64 << 20;
/// Bytes of history that any partition may keep.
const PARTITION_BYTES_MIN: u64 = 4 << 20;
/// Bytes of history that a partition keeps even when memory is short.
const TRIMMED_BYTES: u64 = 64 << 10;
/// Maximum changes that one trim drops.
const TRIM_LIMIT: usize = 1024;
/// How long the history keeps a change, in microseconds, unless a size limit evicts it earlier.
const AGE_MAX: u64 = 300_000_000;
/// The times at which changes are dropped are rounded up to a multiple of this many microseconds, so that steady writes
/// do not need a constant stream of tick entries.
const AGE_STEP: u64 = 10_000_000;
/// One request looks at about this many changes: a few hundred microseconds of work.
const WALK_LIMIT: usize = 4096;
/// Bytes of time and kind that precede the user's value in a history row.
const HEADER_BYTES: usize = 9;
/// The kind of a row that has a collection's type in place of a value.
const EDITED: u8 = 3;

/// A change to record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Happened<'v> {
    Put(&'v [u8]),
    /// A put of a value that exceeds a message.
    Long(&'v Bytes),
    Deleted,
    Expired,
    Edited(Type),
}

fn index_of(row: &Record<'_>) -> LogIndex {
    LogIndex(leading_number(&row.key))
}

fn event(row: &Record<'_>, long: Option<Bytes>) -> Event {
    let kind = match row.value.get(HEADER_BYTES - 1) {
        Some(0) => EventKind::Put(long.unwrap_or_else(|| row.share().slice(HEADER_BYTES..))),
        Some(1) => EventKind::Deleted,
        Some(&EDITED) => EventKind::Put(Bytes::new()),
        _ => EventKind::Expired,
    };
    Event { key: Table::History.user_key(&row.key).to_vec().into(), version: row.version, kind }
}

impl Watches<'_> {
    /// Bytes of the recorded changes, without long values. They decide what is dropped, so they are equal on all replicas.
    pub fn history_bytes(self) -> u64 {
        self.rows.table(Table::History).size().unpacked()
    }

    /// A page of the matching changes from index `from` on, and the start of the next page, if any. One entry's changes
    /// never span pages.
    pub fn changes(self, pattern: &Pattern, from: LogIndex) -> (Vec<Event>, Option<LogIndex>) {
        let mut events = Vec::new();
        let mut bytes = 0;
        // The entry that is being read, and how many events precede it.
        let mut entry = from;
        let mut before = 0;
        let (feed, table, payloads) = match pattern {
            Pattern::Feed(feed) => (Some(*feed), Table::Feeds, Payloads::POSTS),
            _ => (None, Table::History, Payloads::CHANGES),
        };
        for (walked, row) in self.rows.table(table).iter_from(&from.0.to_be_bytes()).enumerate() {
            if index_of(&row) != entry {
                entry = index_of(&row);
                before = events.len();
                if walked >= WALK_LIMIT {
                    return (events, Some(entry));
                }
            }
            if pattern.matches(table.user_key(&row.key)) || feed.is_some() && feed_of(&row.key) == feed {
                let long = payloads.get(self.rows, &row.key);
                bytes += row.size() + long.as_ref().map_or(0, Bytes::len);
                if bytes > PAGE_LIMIT && before > 0 {
                    events.truncate(before);
                    return (events, Some(entry));
                }
                events.push(if feed.is_some() { feed_event(&row, long) } else { event(&row, long) });
            }
        }
        (events, None)
    }

    /// For each of the [changes](Self::changes) to keys, the type of the collection that it wrote, if any.
    pub fn changed_types(self, pattern: &Pattern, from: LogIndex) -> impl Iterator<Item = Option<Type>> {
        let rows = self.rows.table(Table::History).iter_from(&from.0.to_be_bytes());
        rows.filter(|row| pattern.matches(Table::History.user_key(&row.key))).map(|row| {
            let encoded = row.value.get(HEADER_BYTES - 1..)?.strip_prefix(&[EDITED])?;
            Type::decode(&mut Reader::new(encoded)).ok()
        })
    }

    /// The keys of the recorded changes from `from` on.
    pub fn changed_keys(self, from: LogIndex) -> impl Iterator<Item = impl Deref<Target = [u8]> + use<>> {
        let rows = self.rows.table(Table::History).iter_from(&from.0.to_be_bytes());
        rows.map(|row| Key::from(Table::History.user_key(&row.key)))
    }

    /// The most that trims can free.
    pub fn trimmable_bytes(self) -> u64 {
        (self.history_bytes() + Payloads::CHANGES.bytes(self.rows)).saturating_sub(TRIMMED_BYTES)
    }

    /// What [`Self::trimmable_bytes`] count towards the memory limit. It differs between replicas.
    pub fn trimmable_memory(self) -> u64 {
        let trimmable @ 1.. = self.trimmable_bytes() else { return 0 };
        let memory = self.rows.memory_of_tables([Table::History, Table::LongChanges]);
        (u128::from(memory) * u128::from(trimmable) / u128::from(trimmable + TRIMMED_BYTES)) as u64
    }

    /// Whether a trim would free anything.
    pub fn can_trim_history(self) -> bool {
        self.trimmable_bytes() > 0
    }

    fn history_limit(self) -> u64 {
        let slots = u64::from(self.rows.last.0 - self.rows.first.0) + 1;
        (SHARED_BYTES * slots / u64::from(SLOTS)).max(PARTITION_BYTES_MIN)
    }

    /// The time at which each recorded change may be dropped, oldest first.
    pub(crate) fn history_deadlines(self) -> impl Iterator<Item = u64> {
        let times = self.rows.table(Table::History).iter(None).map(|row| leading_number(row.value));
        times
            .map(|time| (time / AGE_STEP + 2).saturating_mul(AGE_STEP).saturating_add(AGE_MAX))
            .map(move |deadline| self.rows.partition_time(deadline))
    }
}

impl Recorder {
    /// Starts a watch after the current entry or, if `from` is given, renews the subscription of a watcher at that
    /// position.
    pub(crate) fn subscribe(&mut self, rows: &Rows, pattern: &Pattern, from: Option<LogIndex>) -> Response {
        match from {
            Some(from) if self.watches(rows).coverage(pattern, from, rows.clock) == Coverage::Lost => {
                Response::HistoryLost
            }
            _ if !self.subscriptions.has_room_for(pattern) => Response::TooManyWatchers,
            _ => {
                self.subscriptions.renew(pattern, rows.applied, rows.watch_clock());
                Response::Changes { next: from.unwrap_or(rows.applied), events: Vec::new() }
            }
        }
    }

    /// Records a change by the current entry, if the key is watched.
    #[inline]
    pub(crate) fn record(&mut self, rows: &mut Rows, key: &[u8], happened: Happened<'_>) {
        if self.watches(rows).is_watched(key) {
            self.append_change(rows, key, happened);
        }
    }

    fn append_change(&mut self, rows: &mut Rows, key: &[u8], happened: Happened<'_>) {
        let index = rows.current_version().index;
        let ordinal = if self.last_change.0 == index { self.last_change.1 + 1 } else { 0 };
        self.last_change = (index, ordinal);
        let encoded;
        let (kind, value) = match happened {
            Happened::Put(value) => (0, value),
            Happened::Long(_) => (0, &[][..]),
            Happened::Deleted => (1, &[][..]),
            Happened::Expired => (2, &[][..]),
            Happened::Edited(kind) => {
                encoded = encode_whole(&kind);
                (EDITED, &encoded[..])
            }
        };
        let row_key = [&index.0.to_be_bytes()[..], &ordinal.to_be_bytes(), key].concat();
        let row_value = [&rows.watch_clock().to_be_bytes()[..], &[kind], value].concat();
        let before = self.watches(rows).history_bytes();
        rows.set_row(Table::History, &row_key, Some(&row_value));
        // A split can leave the history far above its limit. To bound the work per entry, shrink it only by the size of
        // the new change.
        let target = self
            .watches(rows)
            .history_limit()
            .max((2 * before).saturating_sub(self.watches(rows).history_bytes()));
        while self.watches(rows).history_bytes() > target {
            self.drop_oldest_change(rows);
        }
        if let Happened::Long(value) = happened
            && rows.row(Table::History, &row_key).is_some()
        {
            self.add_payload(rows, Payloads::CHANGES, &row_key, value);
        }
    }

    pub(crate) fn trim_history(&mut self, rows: &mut Rows) {
        // One long value frees as much as many short changes. Watchers may still be waiting for the newer ones.
        if Payloads::CHANGES.bytes(rows) > 0 {
            return self.drop_oldest_payload(rows, Payloads::CHANGES);
        }
        for _ in 0..TRIM_LIMIT {
            if self.watches(rows).can_trim_history() {
                self.drop_oldest_change(rows);
            }
        }
    }

    pub(crate) fn drop_oldest_change(&mut self, rows: &mut Rows) {
        let Some(row_key) = rows.table(Table::History).first_key() else { return };
        self.drop_change(rows, &row_key);
    }

    pub(super) fn drop_change(&mut self, rows: &mut Rows, row_key: &[u8]) {
        let index = LogIndex(leading_number(row_key));
        Payloads::CHANGES.remove_event(rows, row_key);
        mutate!(rows.limits, HistoryDroppedSilently => return);
        for subscription in self.subscriptions.matching(Table::History.user_key(row_key)) {
            subscription.since = subscription.since.max(index + 1);
        }
    }
}
