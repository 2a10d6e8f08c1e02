//! Keeps versions of collections readable while they change, so that a long read holds up no writer.
//!
//! A *pin* holds the old value of each row that has changed between its version and the collection's next pin. A write
//! thus costs one copy, however many pins there are, and a reader combines its pin with the later ones. A pin ends when it
//! is idle, at a split, or if the pins take too much memory. A stream with hidden rows is not pinned.
//!
//! Pins are local to a leader, and may be dropped at any time. A reader that misses its pin sees a newer version, and
//! starts again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::data::Item;

use crate::layout::{Collection, CollectionId};
use crate::records::Records;
use crate::tree::{Key, Record, Stored};

/// A pin ends after this many ticks without a read, which take about five seconds.
const IDLE_TICKS_MAX: u8 = 16;
/// It ends sooner while an earlier pin is read, since each such read must sort the changes of all later pins.
const SHADOWED_IDLE_TICKS_MAX: u8 = 4;
/// The memory of a pin, in addition to its key, its metadata and its changes.
const PIN_BYTES: u64 = 1024;
/// The memory of a changed row, in addition to its key and its old value.
const CHANGE_BYTES: u64 = 96;

/// A row that has changed since its collection was pinned.
#[derive(Debug)]
struct Changed {
    old: Option<Bytes>,
    /// Whether the row existed when the next pin was made, or else exists now.
    exists: bool,
}

impl Changed {
    fn bytes(&self, key: &[u8]) -> u64 {
        CHANGE_BYTES + (key.len() + self.old.as_ref().map_or(0, Bytes::len)) as u64
    }
}

/// One version of a collection, as the difference from its next pin, or from the current rows.
#[derive(Debug)]
struct Pin {
    key: Bytes,
    item: Item,
    collection: Collection,
    changes: BTreeMap<Box<[u8]>, Changed>,
    change_bytes: u64,
    idle_ticks: u8,
}

impl Pin {
    fn bytes(&self) -> u64 {
        PIN_BYTES + (self.key.len() + self.collection.head.metadata.len()) as u64 + self.change_bytes
    }

    /// Takes over the changes of the next pin.
    fn absorb(&mut self, mut next: Self) {
        // Moving the smaller map into the larger keeps a row from being moved over and over.
        let is_swapped = next.changes.len() > self.changes.len();
        if is_swapped {
            std::mem::swap(&mut self.changes, &mut next.changes);
        }
        self.change_bytes += next.change_bytes;
        for (key, mut moved) in next.changes {
            let Some(kept) = self.changes.get_mut(&key) else {
                self.changes.insert(key, moved);
                continue;
            };
            if is_swapped {
                std::mem::swap(kept, &mut moved);
            }
            kept.exists = moved.exists;
            self.change_bytes -= moved.bytes(&key);
        }
    }
}

/// A pin's collection, and its number. Later pins have higher numbers.
type Place = (CollectionId, u64);

/// The places of a pin and of its collection's later ones.
const fn onward(place: Place) -> RangeInclusive<Place> {
    place..=(place.0, u64::MAX)
}

#[derive(Debug, Default)]
pub(super) struct Pins {
    all: BTreeMap<Place, Pin>,
    /// The place of each pinned version of a key.
    places: BTreeMap<(LogIndex, Bytes), Place>,
    last_number: u64,
    bytes: u64,
}

impl Pins {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A pinned version of a key, given the current table of rows.
    pub(super) fn get<'a>(
        &'a self,
        rows: Records<'a>,
        key: &Bytes,
        index: LogIndex,
    ) -> Option<(&'a Item, &'a Collection, PinnedRows<'a>)> {
        let place = *self.places.get(&(index, key.clone()))?;
        let Pin { item, collection, .. } = &self.all[&place];
        let pins = self.all.range(onward(place)).map(|(_, pin)| pin);
        Some((item, collection, PinnedRows::new(rows, item.version, pins)))
    }

    pub(super) fn has(&self, key: &Bytes, index: LogIndex) -> bool {
        self.places.contains_key(&(index, key.clone()))
    }

    /// Notes a read of a pin, and returns whether it exists.
    pub(super) fn renew(&mut self, key: &Bytes, index: LogIndex) -> bool {
        let pin = self.places.get(&(index, key.clone())).and_then(|place| self.all.get_mut(place));
        pin.map(|pin| pin.idle_ticks = 0).is_some()
    }

    /// Pins the current state of a key.
    pub(super) fn add(&mut self, key: &Bytes, item: Item, collection: Collection, bytes_max: u64) {
        if self.renew(key, item.version.index) {
            return;
        }
        self.last_number += 1;
        let place = (collection.id, self.last_number);
        // Copy the key, since the pin outlives the request's buffer.
        let key = Bytes::copy_from_slice(key);
        self.places.insert((item.version.index, key.clone()), place);
        let pin = Pin { key, item, collection, changes: BTreeMap::new(), change_bytes: 0, idle_ticks: 0 };
        self.bytes += pin.bytes();
        self.all.insert(place, pin);
        self.shrink(bytes_max);
    }

    fn remove(&mut self, place: Place) {
        let Some(pin) = self.all.remove(&place) else { return };
        self.places.remove(&(pin.item.version.index, pin.key.clone()));
        self.bytes -= pin.bytes();
        if let Some((_, earlier)) = self.all.range_mut((place.0, 0)..place).next_back() {
            self.bytes -= earlier.bytes();
            earlier.absorb(pin);
            self.bytes += earlier.bytes();
        }
    }

    /// Ends pins if they exceed their limit. It frees a quarter at once, so that it rarely has to look at them all.
    ///
    /// Readers do not say when they are done, and most need their pins only for a moment. So the pins that were not read
    /// for longest end first, and of those the oldest, which keep the most changes. But a collection with one very large
    /// pin precedes all others.
    fn shrink(&mut self, bytes_max: u64) {
        if self.bytes <= bytes_max {
            return;
        }
        let large = self.all.iter().find(|(_, pin)| pin.bytes() > bytes_max / 2).map(|((id, _), _)| *id);
        let mut order = Vec::from_iter(self.all.iter().map(|(place, pin)| (pin.idle_ticks, *place)));
        order.sort_by_key(|(idle_ticks, (id, number))| (Some(*id) != large, Reverse(*idle_ticks), *number));
        for (_, place) in order {
            if self.bytes <= bytes_max - bytes_max / 4 {
                break;
            }
            self.remove(place);
        }
    }

    pub(super) fn handle_tick(&mut self) {
        let mut in_use = None;
        let mut ended = Vec::new();
        for (&place, pin) in &mut self.all {
            let (id, _) = place;
            pin.idle_ticks += 1;
            let ticks_max = if in_use == Some(id) { SHADOWED_IDLE_TICKS_MAX } else { IDLE_TICKS_MAX };
            if pin.idle_ticks >= ticks_max {
                ended.push(place);
            } else if pin.idle_ticks == 1 {
                in_use = Some(id);
            }
        }
        ended.into_iter().for_each(|place| self.remove(place));
    }

    /// Notes that a row, whose `old` state is given, is about to be set or removed.
    #[cold]
    pub(super) fn note_change<'a>(
        &mut self,
        key: &[u8],
        old: impl Fn() -> Option<Stored<'a>>,
        exists: bool,
        bytes_max: u64,
    ) {
        let Some((id, ..)) = CollectionId::split_row_key(key) else { return };
        let Some((_, pin)) = self.all.range_mut(onward((id, 0))).next_back() else { return };
        if let Some(changed) = pin.changes.get_mut(key) {
            changed.exists = exists;
            return;
        }
        let changed = Changed { old: old().map(|row| row.share()), exists };
        pin.change_bytes += changed.bytes(key);
        self.bytes += changed.bytes(key);
        pin.changes.insert(key.into(), changed);
        self.shrink(bytes_max);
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
    /// Combines the changes of a pin and its later ones, in that order.
    fn new(rows: Records<'a>, version: Version, pins: impl Iterator<Item = &'a Pin>) -> Self {
        let mut all = Vec::from_iter(pins.flat_map(|pin| &pin.changes));
        // The sort is stable, so a row's first change has its pinned value, and its last one its present state.
        all.sort_by_key(|(key, _)| *key);
        let mut changes = Vec::with_capacity(all.len());
        let mut growth = vec![0];
        for same in all.chunk_by(|(a, _), (b, _)| a == b) {
            let (key, Changed { old, .. }) = same[0];
            let (_, Changed { exists, .. }) = same[same.len() - 1];
            growth.push(growth[changes.len()] + i64::from(*exists) - i64::from(old.is_some()));
            changes.push((&**key, old.as_deref()));
        }
        Self { rows, version, changes, growth }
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
                    return Some(Record { key: Key::from(*key), stored });
                }
            }
            current.next()
        })
    }
}
