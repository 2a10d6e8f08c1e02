//! Leaves: records packed into one buffer, found through slots in key order.
//!
//! The buffer is `[head; room] [place; room] record*`. Each record has a slot, sorted by key: a *head* (four key bytes)
//! and a *place* (its offset). The records follow in insertion order. Heads are contiguous, so a search reads two or
//! three cache lines.

mod filling;

use bytes::Bytes;
use haystack_wire::cache::{prefetch, prefetch_bytes};
use haystack_wire::ids::{GroupId, LogIndex, Version};

use super::{Change, Contents, Context, Fences, Record, Shape, below, common, head};
pub(super) use filling::Filling;

/// Bytes per slot: the key head and the record offset.
const SLOT: usize = HEAD + PLACE;
const HEAD: usize = 4;
const PLACE: usize = 2;
/// The slot array grows by this many slots at a time.
const SLOT_GROWTH: usize = 16;
/// Marks an offset as an index into the out-of-line records.
const OUT_OF_LINE: u16 = 1 << 15;
/// Set in a packed version if a group follows. Log positions stay below 2^60, so the bit is free.
const FOREIGN: u64 = 1 << 63;
/// Version (8 B), length of the key (2 B), length of the value (2 B).
const HEADER: usize = 12;
/// Bytes of the group ID in a version from another group.
const GROUP: usize = 4;
/// The approximate bytes that an out-of-line record occupies in its leaf.
const OUT_OF_LINE_WEIGHT: usize = 64;
/// Buffer sizes are multiples of this, so the allocator can reuse freed buffers.
const STEP: usize = 256;
/// A leaf is compacted on growth or removal if more than one in this many of its record bytes is unused.
const GARBAGE: usize = 8;

/// A large record, stored out of line.
#[derive(Debug)]
struct Big {
    version: Version,
    key_len: u32,
    /// Key and value.
    whole: Bytes,
}

/// A leaf's out-of-line records, unordered. Boxed because most leaves have none.
#[derive(Debug, Default)]
struct Bigs(Vec<Big>);

/// A leaf.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    buffer: Vec<u8>,
    bigs: Option<Box<Bigs>>,
    /// How many records there are.
    count: u16,
    /// Capacity of the slot array.
    room: u16,
    /// Whether the key range is bounded on both sides. False at the edges of the tree.
    fenced: bool,
    /// Length of the prefix shared by the leaf's key range or, at the tree's edges, by its current keys.
    prefix: u16,
    /// How many bytes after the slots belong to no record.
    garbage: u16,
    /// The slot after the last one written: a search hint for sequential keys.
    guess: u16,
}

/// Bytes that a record takes if it is packed.
fn packed_len(key: &[u8], value: &[u8], version: Version, home: GroupId) -> usize {
    let group = if version.group == home { 0 } else { GROUP };
    HEADER + group + key.len() + value.len()
}

impl Leaf {
    /// How many records there are.
    pub(super) fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// The number of out-of-line records.
    pub(super) fn out_of_line(&self) -> usize {
        self.bigs.as_ref().map_or(0, |bigs| bigs.0.len())
    }

    pub(super) fn prefetch_slots(&self) {
        prefetch(&self.buffer[..self.start()]);
    }

    /// Prefetches the record that probably holds `key`, or the space where a new record would go.
    pub(super) fn prefetch_record(&self, key: &[u8], value_len: usize) {
        let heads = self.buffer[..self.len() * HEAD].as_chunks::<HEAD>().0;
        let (low, high) = below(heads, |bytes| u32::from_le_bytes(*bytes), &head(key, self.prefix.into()));
        let at = match (low < high).then(|| self.place(low)) {
            None => self.buffer.len(),
            Some(place) if place & OUT_OF_LINE == 0 => self.start() + usize::from(place),
            Some(_) => return,
        };
        prefetch_bytes(self.buffer[at..].as_ptr(), (HEADER + key.len() + value_len).min(STEP));
    }

    /// Where the records start in the buffer.
    fn start(&self) -> usize {
        usize::from(self.room) * SLOT
    }

    /// Bytes of the records, garbage included.
    fn extent(&self) -> usize {
        self.buffer.len() - self.start()
    }

    /// The size in bytes that decides splits and merges.
    pub(super) fn weight(&self) -> usize {
        self.extent() - usize::from(self.garbage)
            + self.len() * SLOT
            + self.out_of_line() * OUT_OF_LINE_WEIGHT
    }

    /// Whether the leaf should be merged with a sibling.
    pub(super) fn small(&self, shape: Shape) -> bool {
        self.weight() < shape.leaf / 4
    }

    /// The buffer position of a slot's offset field.
    fn place_at(&self, index: usize) -> usize {
        usize::from(self.room) * HEAD + index * PLACE
    }

    fn place(&self, index: usize) -> u16 {
        assert!(index < self.len(), "a slot of this leaf");
        let at = self.place_at(index);
        u16::from_le_bytes([self.buffer[at], self.buffer[at + 1]])
    }

    fn set_head(&mut self, index: usize, head: u32) {
        self.buffer[index * HEAD..][..HEAD].copy_from_slice(&head.to_le_bytes());
    }

    fn set_place(&mut self, index: usize, place: u16) {
        let at = self.place_at(index);
        self.buffer[at..at + PLACE].copy_from_slice(&place.to_le_bytes());
    }

    /// The record of a slot.
    pub(super) fn record(&self, index: usize, home: GroupId) -> Record<'_> {
        self.record_at(self.place(index), home)
    }

    fn record_at(&self, place: u16, home: GroupId) -> Record<'_> {
        if place & OUT_OF_LINE != 0 {
            let bigs = &self.bigs.as_ref().expect("a slot points to an out-of-line record").0;
            let big = &bigs[usize::from(place & !OUT_OF_LINE)];
            let (key, value) = big.whole.split_at(big.key_len as usize);
            return Record { key, value, version: big.version, whole: Some(&big.whole) };
        }
        let packed = &self.buffer[self.start() + usize::from(place)..];
        let (header, mut rest) = packed.split_first_chunk::<HEADER>().expect("a packed record has a header");
        let index = u64::from_le_bytes(*header.first_chunk().expect("a version is within the header"));
        let key_len = usize::from(u16::from_le_bytes([header[8], header[9]]));
        let value_len = usize::from(u16::from_le_bytes([header[10], header[11]]));
        let mut group = home;
        if index & FOREIGN != 0 {
            let (foreign, after) = rest.split_first_chunk::<GROUP>().expect("a foreign version has a group");
            (group, rest) = (GroupId(u32::from_le_bytes(*foreign)), after);
        }
        let (key, rest) = rest.split_at(key_len);
        let version = Version { group, index: LogIndex(index & !FOREIGN) };
        Record { key, value: &rest[..value_len], version, whole: None }
    }

    /// Buffer bytes of the record at `place`; 0 if it is out of line.
    fn packed_len(&self, place: u16, home: GroupId) -> usize {
        if place & OUT_OF_LINE != 0 {
            return 0;
        }
        let record = self.record_at(place, home);
        packed_len(record.key, record.value, record.version, home)
    }

    /// The slot and the record of `key`, or the slot before which it belongs.
    pub(super) fn find(&self, key: &[u8], home: GroupId) -> Result<(usize, Record<'_>), usize> {
        if !self.fenced
            && let Some(end) = self.beside(key, home)
        {
            return Err(end);
        }
        let head = head(key, usize::from(self.prefix));
        let heads = self.buffer[..self.len() * HEAD].as_chunks::<HEAD>().0;
        let guess = usize::from(self.guess);
        if heads.get(guess) == Some(&head.to_le_bytes())
            && let record = self.record(guess, home)
            && record.key == key
        {
            return Ok((guess, record));
        }
        let (mut low, mut high) = below(heads, |bytes| u32::from_le_bytes(*bytes), &head);
        while low < high {
            let middle = low.midpoint(high);
            let record = self.record(middle, home);
            match record.key.cmp(key) {
                core::cmp::Ordering::Less => low = middle + 1,
                core::cmp::Ordering::Greater => high = middle,
                core::cmp::Ordering::Equal => return Ok((middle, record)),
            }
        }
        Err(low)
    }

    /// If `key` lacks the leaf's common prefix, its insertion point: the first or last position.
    fn beside(&self, key: &[u8], home: GroupId) -> Option<usize> {
        if self.count == 0 || self.prefix == 0 {
            return None;
        }
        let prefix = &self.record(0, home).key[..usize::from(self.prefix)];
        match key[..key.len().min(prefix.len())].cmp(prefix) {
            core::cmp::Ordering::Less => Some(0),
            core::cmp::Ordering::Equal => None,
            core::cmp::Ordering::Greater => Some(self.len()),
        }
    }

    /// Recomputes the common prefix and the key heads.
    fn index(&mut self, fences: Fences<'_>, home: GroupId) {
        let Some(last) = self.len().checked_sub(1) else { return };
        let (low, high) = match fences {
            (Some(low), Some(high)) => (low, high),
            _ => (self.record(0, home).key, self.record(last, home).key),
        };
        (self.prefix, self.fenced) = (common(low, high) as u16, fences.0.is_some() && fences.1.is_some());
        for index in 0..=last {
            self.set_head(index, head(self.record(index, home).key, usize::from(self.prefix)));
        }
    }

    /// Applies the change that `decide` returns for the record under `key`.
    pub(super) fn update<'v, R>(
        &mut self,
        key: &[u8],
        context: &mut Context,
        decide: impl FnOnce(Option<Record<'_>>) -> (Change<'v>, R),
    ) -> R {
        let (found, old) = match self.find(key, context.home) {
            Ok((index, old)) => (Ok(index), Some(old)),
            Err(index) => (Err(index), None),
        };
        let old_size = old.as_ref().map_or(0, Record::size) as u64;
        let plain = old.filter(|old| old.whole.is_none() && old.version.group == context.home);
        let plain_len = plain.map(|old| old.value.len());
        let (change, answer) = decide(old);
        let (Ok(index) | Err(index)) = found;
        let is_next = index == self.len() || index.abs_diff(self.guess.into()) <= 1;
        context.sequential_run = if is_next { context.sequential_run.saturating_add(1) } else { 0 };
        self.guess = found.map_or(0, |index| index as u16 + 1);
        match (change, found) {
            (Change::Keep, _) | (Change::Remove, Err(_)) => {}
            (Change::Remove, Ok(index)) => {
                let place = self.place(index);
                self.remove_slot(index);
                self.discard(place, context.home);
                context.len -= 1;
                context.bytes -= old_size;
                context.shrunk = true;
            }
            (Change::Put(version, Contents::Copy(value)), Ok(index))
                if plain_len == Some(value.len()) && version.group == context.home =>
            {
                self.overwrite(index, key, version.index, value);
            }
            (Change::Put(version, contents), found) => {
                let new_size = contents.size(key) as u64;
                match found {
                    Ok(index) => self.replace(index, key, version, contents, context),
                    Err(index) => {
                        let place = self.store(key, version, contents, context);
                        let begins_anew =
                            !self.fenced && (self.count == 0 || self.beside(key, context.home).is_some());
                        self.insert_slot(index, key, place);
                        if begins_anew {
                            self.index((None, None), context.home);
                        }
                        context.len += 1;
                    }
                }
                context.bytes = context.bytes - old_size + new_size;
                context.shrunk = new_size < old_size;
            }
        }
        if context.shrunk && usize::from(self.garbage) * GARBAGE > self.extent() {
            self.compact(context);
        }
        answer
    }

    fn insert_slot(&mut self, index: usize, key: &[u8], place: u16) {
        let len = self.len();
        if len == usize::from(self.room) {
            self.add_room(SLOT_GROWTH);
        }
        let head = head(key, usize::from(self.prefix));
        self.buffer.copy_within(index * HEAD..len * HEAD, (index + 1) * HEAD);
        self.set_head(index, head);
        let (at, end) = (self.place_at(index), self.place_at(len));
        self.buffer.copy_within(at..end, at + PLACE);
        self.count += 1;
        self.set_place(index, place);
    }

    fn remove_slot(&mut self, index: usize) {
        let len = self.len();
        self.buffer.copy_within((index + 1) * HEAD..len * HEAD, index * HEAD);
        let (at, end) = (self.place_at(index), self.place_at(len));
        self.buffer.copy_within(at + PLACE..end, at);
        self.count -= 1;
    }

    /// Grows the slot array, shifting the offsets and records.
    fn add_room(&mut self, slots: usize) {
        let (old_len, records) = (self.buffer.len(), self.start());
        let (places, places_end) = (self.place_at(0), self.place_at(self.len()));
        self.grow(slots * SLOT);
        self.buffer.resize(old_len + slots * SLOT, 0);
        self.buffer.copy_within(records..old_len, records + slots * SLOT);
        self.buffer.copy_within(places..places_end, places + slots * HEAD);
        self.room += slots as u16;
    }

    /// Overwrites the version and value of a packed record with the same layout.
    fn overwrite(&mut self, index: usize, key: &[u8], at: LogIndex, value: &[u8]) {
        assert!(at.0 & FOREIGN == 0, "log positions stay below 2^60");
        let start = self.start() + usize::from(self.place(index));
        let record = &mut self.buffer[start..][..HEADER + key.len() + value.len()];
        record[..8].copy_from_slice(&at.0.to_le_bytes());
        record[HEADER + key.len()..].copy_from_slice(value);
    }

    /// Replaces a record, in place if the new one is not larger.
    fn replace(
        &mut self,
        index: usize,
        key: &[u8],
        version: Version,
        contents: Contents<'_>,
        context: &mut Context,
    ) {
        let place = self.place(index);
        if place & OUT_OF_LINE == 0
            && let Contents::Copy(value) = contents
        {
            let old_len = self.packed_len(place, context.home);
            let new_len = packed_len(key, value, version, context.home);
            if new_len <= old_len {
                let at = self.start() + usize::from(place);
                write(&mut self.buffer[at..], key, version, value, context.home);
                self.garbage += (old_len - new_len) as u16;
                return;
            }
        }
        // Remove the slot first, since storing may compact the buffer.
        self.remove_slot(index);
        self.discard(place, context.home);
        let place = self.store(key, version, contents, context);
        self.insert_slot(index, key, place);
    }

    /// Stores a record and returns its offset.
    fn store(&mut self, key: &[u8], version: Version, contents: Contents<'_>, context: &mut Context) -> u16 {
        let whole = match contents {
            Contents::Whole(whole) => whole,
            Contents::Copy(value) => {
                let need = packed_len(key, value, version, context.home);
                if need <= context.shape.packed() {
                    if self.buffer.len() + need > self.buffer.capacity() {
                        self.reserve(need, context);
                    }
                    let at = self.buffer.len();
                    self.buffer.resize(at + need, 0);
                    write(&mut self.buffer[at..], key, version, value, context.home);
                    return place_of(at - self.start());
                }
                whole_of(key, value)
            }
        };
        let bigs = &mut self.bigs.get_or_insert_default().0;
        bigs.push(Big { version, key_len: key.len() as u32, whole });
        OUT_OF_LINE | place_of(bigs.len() - 1)
    }

    /// Releases the record at `place`, to which no slot points any more.
    fn discard(&mut self, place: u16, home: GroupId) {
        if place & OUT_OF_LINE == 0 {
            self.garbage += self.packed_len(place, home) as u16;
            return;
        }
        let bigs = &mut self.bigs.as_mut().expect("a slot pointed to an out-of-line record").0;
        bigs.swap_remove(usize::from(place & !OUT_OF_LINE));
        let moved = OUT_OF_LINE | place_of(bigs.len());
        if bigs.is_empty() {
            self.bigs = None;
        } else if let Some(index) = (0..self.len()).find(|index| self.place(*index) == moved) {
            self.set_place(index, place);
        }
    }

    /// Makes room for `need` more bytes of records.
    fn reserve(&mut self, need: usize, context: &mut Context) {
        if usize::from(self.garbage) * GARBAGE > self.extent() {
            self.compact(context);
        }
        self.grow(need);
    }

    /// Makes room for `need` more bytes.
    fn grow(&mut self, need: usize) {
        if self.buffer.len() + need > self.buffer.capacity() {
            self.buffer.reserve_exact(room_for(self.buffer.len() + need) - self.buffer.len());
        }
    }

    /// Removes garbage, sorts the records by key, and releases large excess capacity.
    fn compact(&mut self, context: &mut Context) {
        let mut scratch = core::mem::take(&mut context.scratch);
        scratch.clear();
        scratch.extend_from_slice(&self.buffer[..self.len() * HEAD]);
        scratch.resize(self.len() * SLOT, 0);
        for index in 0..self.len() {
            let mut place = self.place(index);
            if place & OUT_OF_LINE == 0 {
                let from = self.start() + usize::from(place);
                let len = self.packed_len(place, context.home);
                place = place_of(scratch.len() - self.len() * SLOT);
                scratch.extend_from_slice(&self.buffer[from..from + len]);
            }
            let at = self.len() * HEAD + index * PLACE;
            scratch[at..at + PLACE].copy_from_slice(&place.to_le_bytes());
        }
        self.buffer.clear();
        self.buffer.extend_from_slice(&scratch);
        self.room = self.count;
        self.garbage = 0;
        self.buffer.shrink_to(room_for(scratch.len()));
        context.scratch = scratch;
    }

    /// Splits a leaf that `key` has overfilled. Returns the separator and the right leaf.
    pub(super) fn split(
        &mut self,
        key: &[u8],
        fences: Fences<'_>,
        context: &Context,
    ) -> Option<(Box<[u8]>, Self)> {
        let (shape, home, len) = (context.shape, context.home, self.len());
        if self.weight() <= shape.leaf || len < 2 {
            return None;
        }
        // At the right edge inserts are usually sequential, so keep the left leaf full.
        let cut = if fences.1.is_none() { len - 1 } else { self.middle(key, context) };
        let mut old = core::mem::take(self);
        let (last, first) = (old.record(cut - 1, home), old.record(cut, home));
        // The shortest key that tells the two halves apart.
        let separator: Box<[u8]> = first.key[..=common(last.key, first.key)].into();
        let mut right = Self::default();
        self.fill(&mut old, 0..cut, (fences.0, Some(&separator)), home);
        right.fill(&mut old, cut..len, (Some(&separator), fences.1), home);
        Some((separator, right))
    }

    /// The index at which to split, near the middle by weight, leaving both halves non-empty. With sequential inserts,
    /// the half without `key` never grows again, so it gets at most half the maximum leaf size. That matches an
    /// allocator size class, and the next class is 25% larger.
    fn middle(&self, key: &[u8], context: &Context) -> usize {
        let (len, home, mut sum) = (self.len(), context.home, 0);
        let fits = |index: &usize| {
            let place = self.place(*index);
            sum += SLOT
                + if place & OUT_OF_LINE == 0 { self.packed_len(place, home) } else { OUT_OF_LINE_WEIGHT };
            sum <= context.shape.leaf / 2
        };
        let cut = if key < self.record(len / 2, home).key {
            len - (0..len).rev().take_while(fits).count()
        } else {
            (0..len).take_while(fits).count()
        };
        cut.clamp(1, len - 1)
    }

    /// Merges the right sibling into this leaf. `fences` bounds the combined range.
    pub(super) fn absorb(&mut self, mut right: Self, fences: Fences<'_>, home: GroupId) {
        let mut left = core::mem::take(self);
        let (left_len, right_len) = (left.len(), right.len());
        self.fill(&mut left, 0..left_len, fences, home);
        self.fill(&mut right, 0..right_len, fences, home);
    }

    /// Moves the records in `range` from `other` to this leaf, and sizes the buffer tightly. They must not be read from
    /// `other` afterwards.
    fn fill(&mut self, other: &mut Self, range: core::ops::Range<usize>, fences: Fences<'_>, home: GroupId) {
        let records: usize = range.clone().map(|index| other.packed_len(other.place(index), home)).sum();
        self.grow(range.len() * SLOT + records);
        self.add_room(range.len());
        for index in range {
            let old = other.place(index);
            let place = if old & OUT_OF_LINE == 0 {
                let from = other.start() + usize::from(old);
                let place = place_of(self.extent());
                self.buffer.extend_from_slice(&other.buffer[from..from + other.packed_len(old, home)]);
                place
            } else {
                let theirs = &mut other.bigs.as_mut().expect("a slot points to it").0;
                let big = &mut theirs[usize::from(old & !OUT_OF_LINE)];
                let bigs = &mut self.bigs.get_or_insert_default().0;
                bigs.push(Big { whole: core::mem::take(&mut big.whole), ..*big });
                OUT_OF_LINE | place_of(bigs.len() - 1)
            };
            let at = self.count;
            self.count += 1;
            self.set_place(usize::from(at), place);
        }
        self.index(fences, home);
    }
}

/// Builds the key-and-value buffer of an out-of-line record.
fn whole_of(key: &[u8], value: &[u8]) -> Bytes {
    // Exactly sized, so that it becomes a `Bytes` without another copy.
    let mut whole = Vec::with_capacity(key.len() + value.len());
    whole.extend_from_slice(key);
    whole.extend_from_slice(value);
    Bytes::from(whole)
}

/// Rounds a buffer size up to the allocation step.
const fn room_for(bytes: usize) -> usize {
    bytes.next_multiple_of(STEP)
}

/// Converts an offset to its 15-bit slot form.
fn place_of(at: usize) -> u16 {
    u16::try_from(at)
        .ok()
        .filter(|place| place & OUT_OF_LINE == 0)
        .expect("a leaf is far smaller than 32 KiB")
}

/// Writes a record over the start of `place`.
fn write(place: &mut [u8], key: &[u8], version: Version, value: &[u8], home: GroupId) {
    let Version { group, index: LogIndex(index) } = version;
    assert!(index & FOREIGN == 0, "log positions stay below 2^60");
    let (header, mut rest) = place.split_first_chunk_mut::<HEADER>().expect("room was made");
    let foreign = group != home;
    header[..8].copy_from_slice(&(index | if foreign { FOREIGN } else { 0 }).to_le_bytes());
    // Packed records are far shorter than 64 KiB.
    header[8..10].copy_from_slice(&(key.len() as u16).to_le_bytes());
    header[10..].copy_from_slice(&(value.len() as u16).to_le_bytes());
    if foreign {
        let (place, after) = rest.split_first_chunk_mut::<GROUP>().expect("room was made");
        *place = group.0.to_le_bytes();
        rest = after;
    }
    let (place, rest) = rest.split_at_mut(key.len());
    place.copy_from_slice(key);
    rest[..value.len()].copy_from_slice(value);
}

#[cfg(test)]
impl Leaf {
    /// The heap bytes that the leaf has allocated.
    pub(super) fn footprint(&self) -> usize {
        let bigs = self.bigs.iter().flat_map(|bigs| &bigs.0);
        self.buffer.capacity() + bigs.map(|big| size_of::<Big>() + big.whole.len()).sum::<usize>()
    }
}
