//! Remembers when keys were last read, in a table of fixed size beside the records.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use haystack_wire::ids::LogIndex;
use xxhash_rust::xxh3::xxh3_64;

/// The slots that a key may use. They lie in one cache line, or in two.
const WAYS: usize = 4;
/// A slot has this many low bits of a log index, below a tag from the key's hash.
const INDEX_BITS: u32 = 40;
const INDEX_MASK: u64 = (1 << INDEX_BITS) - 1;
const SLOTS_MIN: u64 = 64;
const SLOTS_MAX: u64 = 32 << 20;
/// A key that was never read ages this many times as fast. A scan thus displaces its own keys rather than popular ones.
const UNREAD_FACTOR: u64 = 3;

#[derive(Debug)]
pub(crate) struct Recency {
    /// An empty slot is 0, which no tag is.
    slots: Vec<u64>,
    /// The table that this one has replaced, until this one has noted as many reads as it has slots. Slots cannot be moved,
    /// since they hold only part of a hash.
    previous: Option<(Box<Self>, usize)>,
}

impl Recency {
    /// A table with a quarter more slots than there are keys. With fewer slots than keys, reads would be forgotten too early.
    pub(crate) fn new(keys: u64, previous: Option<Self>) -> Self {
        let slots = (keys + keys / 4).clamp(SLOTS_MIN, SLOTS_MAX) as usize;
        let previous = previous.map(|old| (Box::new(Self { previous: None, ..old }), slots));
        Self { slots: vec![0; slots.next_multiple_of(WAYS)], previous }
    }

    /// Whether the table can stay.
    pub(crate) fn suits(&self, keys: u64) -> bool {
        let slots = self.slots.len() as u64;
        (slots / 3..=slots).contains(&keys.clamp(SLOTS_MIN, SLOTS_MAX))
    }

    pub(crate) fn bytes(&self) -> u64 {
        size_of_val(&self.slots[..]) as u64 + self.previous.as_ref().map_or(0, |(table, _)| table.bytes())
    }

    /// The first of a key's slots, and its tag.
    fn locate(&self, key: &[u8]) -> (usize, u64) {
        let hash = xxh3_64(key);
        let bucket = (u64::from(hash as u32) * (self.slots.len() / WAYS) as u64) >> u32::BITS;
        (bucket as usize * WAYS, (hash >> INDEX_BITS).max(1))
    }

    /// Notes a read. A new key takes the slot of the least recently read one.
    pub(crate) fn note(&mut self, key: &[u8], now: LogIndex) {
        self.previous.take_if(|(_, reads_left)| {
            *reads_left -= 1;
            *reads_left == 0
        });
        let (first, tag) = self.locate(key);
        let bucket = &mut self.slots[first..first + WAYS];
        let claim = |slot: &u64| (*slot >> INDEX_BITS == tag, *slot == 0, since(*slot, now));
        if let Some(slot) = bucket.iter_mut().max_by_key(|slot| claim(slot)) {
            *slot = tag << INDEX_BITS | now.0 & INDEX_MASK;
        }
    }

    fn find(&self, key: &[u8]) -> Option<u64> {
        let (first, tag) = self.locate(key);
        let own = self.slots[first..first + WAYS].iter().find(|slot| **slot >> INDEX_BITS == tag);
        own.copied().or_else(|| self.previous.as_ref()?.0.find(key))
    }

    /// Orders numbered candidates, each given with its last write, by how long they have been unused.
    pub(crate) fn oldest_first<'k>(
        table: Option<&Self>,
        now: LogIndex,
        candidates: impl Iterator<Item = (usize, LogIndex)>,
        key_of: impl Fn(usize) -> &'k [u8],
    ) -> impl Iterator<Item = usize> {
        // A read only lowers an age. So each starts as if unread, and is looked up only once it would be the oldest.
        let as_unread = |(at, written): (usize, LogIndex)| {
            (now.0.saturating_sub(written.0).saturating_mul(UNREAD_FACTOR), true, Reverse(at))
        };
        let mut heap = BinaryHeap::from_iter(candidates.map(as_unread));
        std::iter::from_fn(move || {
            loop {
                let (age, is_bound, Reverse(at)) = heap.pop()?;
                match table.filter(|_| is_bound).and_then(|table| table.find(key_of(at))) {
                    Some(slot) => heap.push((since(slot, now).min(age / UNREAD_FACTOR), false, Reverse(at))),
                    None => return Some(at),
                }
            }
        })
    }
}

/// The log entries since a slot was written.
const fn since(slot: u64, now: LogIndex) -> u64 {
    now.0.wrapping_sub(slot) & INDEX_MASK
}
