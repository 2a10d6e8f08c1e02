//! Puts records into the blocks of one leaf, and removes them. Blocks are divided when they overflow, and merged when small.

use core::ops::Range;

use haystack_wire::ids::Version;

use super::block::{Address, Block};
use super::entry::{Header, Stamp, write_head};
use super::heap::Heap;
use super::leaf::Leaf;
use super::packed::{Packed, Position};
use super::{ByColumn, Contents, Name, Shape, Stored};

/// A slot of a leaf, and a position in its block.
pub(super) type Place = (usize, Position);

pub(super) struct Editor<'t> {
    pub(super) leaf: &'t mut Leaf,
    pub(super) heap: &'t mut Heap,
    /// The bytes that are about to be spliced into a block.
    pub(super) buffer: &'t mut Vec<u8>,
}

fn total(counts: ByColumn<u8>) -> usize {
    counts.into_iter().map(usize::from).sum()
}

impl Shape {
    /// Whether a packed block may have this size. The records of one key get more room, so that they stay together.
    pub(super) fn allows(self, len: usize, records: usize, has_one_key: impl FnOnce() -> bool) -> bool {
        len <= self.block && records <= self.records || len <= self.packed && has_one_key()
    }
}

/// Stores the packed records before and after the offset `at`, and divides them further until each part fits into a block.
fn store_halves(
    heap: &mut Heap,
    bytes: &[u8],
    at: usize,
    counts: ByColumn<u8>,
    add: &mut impl FnMut(&Heap, Address, ByColumn<u8>),
) {
    let whole = Packed { bytes, origin: heap.origin };
    let left = whole.counts_before(at);
    let right = core::array::from_fn(|column| counts[column] - left[column]);
    for (bytes, counts) in [(&bytes[..at], left), (&whole.tail(at)[..], right)] {
        let half = Packed { bytes, ..whole };
        if heap.shape.allows(bytes.len(), total(counts), || half.has_one_key()) {
            let address = heap.store(bytes);
            add(heap, address, counts);
        } else {
            store_halves(heap, bytes, half.divider(), counts, add);
        }
    }
}

impl Editor<'_> {
    fn block(&self, slot: usize) -> Block<'_> {
        self.heap.block(self.leaf.address(slot))
    }

    /// Sets a record. `place` is `None` in an empty leaf. Returns the record's place, unless blocks were rearranged.
    #[inline]
    pub(super) fn put(
        &mut self,
        name: Name<'_>,
        place: Option<Place>,
        version: Version,
        contents: Contents<'_>,
    ) -> Option<Place> {
        let value = contents.value();
        let Some(place @ (slot, position)) = place else { return self.add_block(0, name, version, contents) };
        let block = self.block(slot);
        let is_inside = position.is_found || block.surrounds(position);
        let following = slot + usize::from(position.at() > 0);
        let is_large = self.heap.is_large(name, version, value);
        if is_inside && (is_large || block.packed().is_none()) {
            self.make_room(name, place);
            self.put(name, self.leaf.locate(name, self.heap), version, contents);
            return None;
        }
        if is_inside {
            return self.put_packed(name, place, version, value);
        }
        match self.neighbor(name, place, following, value.len()) {
            Some(place) if !is_large => self.put_packed(name, place, version, value),
            _ => self.add_block(following, name, version, contents),
        }
    }

    /// Prepares a put that cannot change its block in place, because the old or the new record is large: removes the old record,
    /// or divides the block where the new one belongs.
    #[cold]
    fn make_room(&mut self, name: Name<'_>, place @ (slot, position): Place) {
        match self.block(slot).packed() {
            Some(packed) if !position.is_found => {
                let bytes = packed.bytes.to_vec();
                self.divide(slot, &bytes, position.at(), self.leaf.counts(slot));
            }
            _ => self.remove(name, place),
        }
    }

    /// The block that a record between two blocks should join: the one that shares more of its key. If that is full, the record
    /// starts a new block, so that ascending and descending keys leave full blocks behind.
    fn neighbor(&self, name: Name<'_>, left: Place, following: usize, value: usize) -> Option<Place> {
        let has_room = |slot: usize, shared: usize| {
            let len = self.block(slot).packed()?.bytes.len();
            let added = Header::new(name.column, shared, name.key.len() - shared, 0, value).len;
            let records = total(self.leaf.counts(slot)) + 1;
            Some(shared == name.key.len() || self.heap.shape.allows(len + added, records, || false))
        };
        let before = (left.0 < following).then_some(left.1.shared());
        let after = (following < self.leaf.len())
            .then(|| self.leaf.shared_with_first(following, name.key, self.heap));
        if before >= after && has_room(left.0, before?) == Some(true) {
            return Some(left);
        }
        (after >= before && has_room(following, after?)?).then_some((following, Position::default()))
    }

    fn put_packed(&mut self, name: Name<'_>, place: Place, version: Version, value: &[u8]) -> Option<Place> {
        let (slot, position) = place;
        let packed = self.heap.block(self.leaf.address(slot)).packed().expect("the caller has checked");
        self.buffer.clear();
        let range = packed.put(position, name, (version, value), self.buffer);
        let mut counts = self.leaf.counts(slot);
        counts[name.column as usize] += u8::from(!position.is_found);
        let len = packed.bytes.len();
        let has_one_key = || packed.has_one_key() && packed.first().key == name.key;
        if !self.heap.shape.allows(len - range.len() + self.buffer.len(), total(counts), has_one_key) {
            let bytes = [&packed.bytes[..range.start], self.buffer, &packed.bytes[range.end..]].concat();
            self.divide(slot, &bytes, Packed { bytes: &bytes, ..packed }.divider(), counts);
            return None;
        }
        let has_shrunk = self.buffer.len() < range.len();
        self.splice(slot, len, range, counts);
        if has_shrunk {
            self.merge_around(slot);
            return None;
        }
        Some(place)
    }

    /// Replaces a range of a packed block of `len` bytes by the buffer.
    fn splice(&mut self, slot: usize, len: usize, range: Range<usize>, counts: ByColumn<u8>) {
        let changes_first = range.start == 0;
        let address = self.heap.splice(self.leaf.address(slot), len, range, self.buffer);
        self.leaf.set(slot, address, counts);
        if changes_first {
            self.leaf.note_first_key(slot, self.heap);
        }
    }

    /// Inserts a block of one record. Returns that record's place.
    fn add_block(
        &mut self,
        slot: usize,
        name: Name<'_>,
        version: Version,
        contents: Contents<'_>,
    ) -> Option<Place> {
        let value = contents.value();
        let address = if self.heap.is_large(name, version, value) {
            self.heap.store_large(name, version, contents)
        } else {
            self.buffer.clear();
            let stamp = Stamp::new(version, self.heap.origin);
            write_head(self.buffer, name.column, (0, name.key), &stamp, value.len());
            self.buffer.extend_from_slice(value);
            self.heap.store(self.buffer)
        };
        let mut counts = [0; _];
        counts[name.column as usize] = 1;
        self.leaf.insert(slot, address, counts, self.heap);
        Some((slot, Position::default()))
    }

    /// Replaces a block by packed records, in as many blocks as they need. A new block begins at the offset `at`.
    fn divide(&mut self, slot: usize, bytes: &[u8], at: usize, counts: ByColumn<u8>) {
        self.heap.remove(self.leaf.address(slot));
        let mut next = slot;
        let leaf = &mut *self.leaf;
        store_halves(self.heap, bytes, at, counts, &mut |heap, address, counts| {
            if next == slot {
                leaf.set(slot, address, counts);
                leaf.note_first_key(slot, heap);
            } else {
                leaf.insert(next, address, counts, heap);
            }
            next += 1;
        });
    }

    fn drop_block(&mut self, slot: usize) {
        self.heap.remove(self.leaf.address(slot));
        self.leaf.remove(slot);
    }

    /// Removes the record at a place.
    pub(super) fn remove(&mut self, name: Name<'_>, place: Place) {
        let mut is_first = true;
        self.remove_in_block(name.key, place, |_, _| core::mem::take(&mut is_first));
        self.merge_around(place.0);
    }

    /// Removes the records from the place of `key` on, until `take` refuses one or the leaf ends. Returns whether it has ended.
    pub(super) fn remove_while(
        &mut self,
        key: &[u8],
        mut place: Place,
        mut take: impl FnMut(Name<'_>, Stored<'_>) -> bool,
    ) -> bool {
        let first = place.0;
        let mut is_refused = false;
        while !is_refused && place.0 < self.leaf.len() {
            self.leaf.prefetch_blocks(place.0 + 1..place.0 + 2, self.heap);
            let is_kept = self.remove_in_block(key, place, |name, stored| {
                is_refused = !take(name, stored);
                !is_refused
            });
            place = (place.0 + usize::from(is_kept), Position::default());
        }
        self.merge_around(first);
        !is_refused
    }

    /// Like [`Self::remove_while`], within one block. Returns whether the block still has records.
    fn remove_in_block(
        &mut self,
        key: &[u8],
        (slot, position): Place,
        mut take: impl FnMut(Name<'_>, Stored<'_>) -> bool,
    ) -> bool {
        let before = self.leaf.counts(slot);
        let mut counts = before;
        let mut take = |name: Name<'_>, stored: Stored<'_>| {
            let is_taken = take(name, stored);
            counts[name.column as usize] -= u8::from(is_taken);
            is_taken
        };
        match self.heap.block(self.leaf.address(slot)) {
            Block::Packed(packed) => {
                self.buffer.clear();
                let range = packed.remove_while(position, key, self.buffer, take);
                // The successor gains no more bytes than the removed records had, so the block cannot overflow.
                if counts != before && total(counts) > 0 {
                    self.splice(slot, packed.bytes.len(), range, counts);
                }
            }
            Block::Large(large) => drop(take(large.name(), Stored::of(large))),
        }
        let is_kept = total(counts) > 0;
        if !is_kept {
            self.drop_block(slot);
        }
        is_kept
    }

    /// Merges a block with its neighbors, if the result has room to grow.
    fn merge_around(&mut self, slot: usize) {
        let shape = self.heap.shape;
        for right in [slot + 1, slot] {
            if right == 0 || right >= self.leaf.len() {
                continue;
            }
            let addresses = [right - 1, right].map(|slot| self.leaf.address(slot));
            let [Some(first), Some(second)] = addresses.map(|address| self.heap.capacity(address)) else {
                continue;
            };
            let [mut counts, more] = [right - 1, right].map(|slot| self.leaf.counts(slot));
            // The second block will omit at least the common prefix of the leaf.
            let len = (first + second).saturating_sub(self.leaf.prefix());
            if len > shape.block / 8 * 7 || total(counts) + total(more) > shape.records * 3 / 4 {
                continue;
            }
            if let [Block::Packed(first), Block::Packed(second)] = addresses.map(|it| self.heap.block(it)) {
                self.buffer.clear();
                first.extend(second, self.buffer);
                let len = first.bytes.len();
                counts.iter_mut().zip(more).for_each(|(count, more)| *count += more);
                self.drop_block(right);
                self.splice(right - 1, len, len..len, counts);
            }
        }
    }
}
