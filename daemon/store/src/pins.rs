//! Keeps versions of collections readable while they change, so that a long read holds up no writer.
//!
//! A *pin* holds the old value of each row that has changed since the pinned version. It ends when it is idle, at a
//! split, or if its old rows take too much memory. A stream with hidden rows is not pinned, and leaders before 0.5.0 pin
//! nothing.
//!
//! Pins are local to a leader, and may be dropped at any time. A reader that misses its pin sees a newer version, and
//! starts again.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::data::Item;

use crate::layout::Collection;
use crate::records::Records;
use crate::tree::{Key, Record, Stored};

/// The most pins of a store. Each change of a row checks all of them.
const PINS_MAX: usize = 32;
/// A pin ends after this many ticks without a read, which take about five seconds.
const IDLE_TICKS_MAX: u8 = 16;
/// The memory of a changed row, in addition to its key and its old value.
const CHANGE_BYTES: u64 = 96;

/// A row that has changed since its collection was pinned.
#[derive(Debug)]
struct Changed {
    old: Option<Bytes>,
    exists: bool,
}

/// One version of a collection, as the difference from the current rows.
#[derive(Debug)]
pub(super) struct Pin {
    key: Bytes,
    pub(super) item: Item,
    pub(super) collection: Collection,
    changes: BTreeMap<Box<[u8]>, Changed>,
    bytes: u64,
    idle_ticks: u8,
}

#[derive(Debug, Default)]
pub(super) struct Pins(Vec<Pin>);

impl Pin {
    fn is_of(&self, key: &[u8], index: LogIndex) -> bool {
        self.item.version.index == index && self.key == key
    }
}

impl Pins {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.iter().map(|pin| pin.bytes).sum()
    }

    pub(super) fn get(&self, key: &[u8], index: LogIndex) -> Option<&Pin> {
        self.0.iter().find(|pin| pin.is_of(key, index))
    }

    /// Notes a read of a pin, and returns whether it exists.
    pub(super) fn renew(&mut self, key: &[u8], index: LogIndex) -> bool {
        self.0.iter_mut().find(|pin| pin.is_of(key, index)).map(|pin| pin.idle_ticks = 0).is_some()
    }

    /// Pins the current state of a key. Readers do not say when they are done, so the pin that was read least recently
    /// makes room.
    pub(super) fn add(&mut self, key: &[u8], item: Item, collection: Collection) {
        if self.renew(key, item.version.index) {
            return;
        }
        if self.0.len() == PINS_MAX {
            self.drop_worst(|pin| pin.idle_ticks.into());
        }
        let key = Bytes::copy_from_slice(key);
        self.0.push(Pin { key, item, collection, changes: BTreeMap::new(), bytes: 0, idle_ticks: 0 });
    }

    /// Drops the oldest of the pins with the highest score.
    fn drop_worst(&mut self, score: impl Fn(&Pin) -> u64) {
        if let Some((at, _)) = self.0.iter().enumerate().rev().max_by_key(|(_, pin)| score(pin)) {
            self.0.remove(at);
        }
    }

    pub(super) fn handle_tick(&mut self) {
        self.0.retain_mut(|pin| {
            pin.idle_ticks += 1;
            pin.idle_ticks < IDLE_TICKS_MAX
        });
    }

    /// Notes that a row, whose `old` state is given, is about to be set or removed. Beyond `bytes_max`, the largest pins end.
    #[cold]
    pub(super) fn note_change<'a>(
        &mut self,
        key: &[u8],
        old: impl Fn() -> Option<Stored<'a>>,
        exists: bool,
        bytes_max: u64,
    ) {
        for pin in self.0.iter_mut().filter(|pin| pin.collection.id.owns(key)) {
            if let Some(changed) = pin.changes.get_mut(key) {
                changed.exists = exists;
            } else {
                let old = old().map(|row| row.share());
                pin.bytes += CHANGE_BYTES + (key.len() + old.as_ref().map_or(0, Bytes::len)) as u64;
                pin.changes.insert(key.into(), Changed { old, exists });
            }
        }
        while self.bytes() > bytes_max {
            self.drop_worst(|pin| pin.bytes);
        }
    }
}

/// The table of rows with one collection as it was pinned.
///
/// A *position* counts the current rows of the table, and a *rank* those of this view.
pub(super) struct PinnedRows<'a> {
    rows: Records<'a>,
    version: Version,
    /// The changed rows in order, each with its old value.
    changes: Vec<(&'a [u8], Option<&'a [u8]>)>,
    /// For each number of first changes, by how many rows they have grown the table.
    growth: Vec<i64>,
}

impl<'a> PinnedRows<'a> {
    pub(super) fn new(rows: Records<'a>, pin: &'a Pin) -> Self {
        let changes = pin.changes.iter().map(|(key, changed)| (&**key, changed.old.as_deref())).collect();
        let sums = pin.changes.values().scan(0, |sum, changed| {
            *sum += i64::from(changed.exists) - i64::from(changed.old.is_some());
            Some(*sum)
        });
        Self { rows, version: pin.item.version, changes, growth: std::iter::once(0).chain(sums).collect() }
    }

    fn old_row(&self, at: usize) -> Option<Stored<'a>> {
        self.changes[at].1.map(|value| Stored::borrowed(value, self.version))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Stored<'a>> {
        match self.changes.binary_search_by_key(&key, |(changed, _)| changed) {
            Ok(at) => self.old_row(at),
            Err(_) => self.rows.get(key),
        }
    }

    /// The number of rows below a key.
    pub(super) fn rank(&self, key: &[u8]) -> u64 {
        let passed = self.changes.partition_point(|(changed, _)| *changed < key);
        self.rows.rank(key).saturating_add_signed(-self.growth[passed])
    }

    /// The rows from this rank on.
    pub(super) fn iter_at(&self, rank: u64) -> impl Iterator<Item = Record<'a>> {
        // A change precedes the row of this rank if it and the rows below it are at most that many.
        let mut next =
            self.changes.partition_point(|(key, old)| self.rank(key) + u64::from(old.is_some()) <= rank);
        let mut current = self.rows.iter_at(rank.saturating_add_signed(self.growth[next])).peekable();
        std::iter::from_fn(move || {
            while let Some((key, _)) = self.changes.get(next)
                && current.peek().is_none_or(|row| *key <= &*row.key)
            {
                current.next_if(|row| *row.key == **key);
                next += 1;
                if let Some(stored) = self.old_row(next - 1) {
                    return Some(Record { key: Key::from_slice(key), stored });
                }
            }
            current.next()
        })
    }
}
