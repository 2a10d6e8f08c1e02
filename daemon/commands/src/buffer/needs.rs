//! The keys and rows that an optimistic transaction must read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::rows::{End, Index, Select};
use serde::{Deserialize, Serialize};

use super::Listing;

/// The most rows by which one repeated read extends the read-ahead.
const POP_ROWS_MAX: u64 = 16;
/// The approximate memory of one miss, including its copy in the round that reads it.
const MISS_BYTES: usize = 128;
/// The most bytes that a command reads as a part of a string, or adds to it. That many fit one answer.
pub(super) const PART_BYTES_MAX: usize = 1 << 20;

/// The parts of one key to read. Its version, expiry and type are always read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Need {
    /// Whether to read the value, if the key holds a string. Only [`Self::read_value`] may set it.
    pub value: bool,
    /// Whether the length and the selected ranges are enough of a long value.
    pub allows_parts: bool,
    /// For a miss, whether the whole key was guessed to be absent.
    pub(super) is_guess: bool,
    /// The rows to read if the key holds a collection, each with the number of rows to read ahead.
    pub selects: BTreeMap<Select, u32>,
}

/// What to read, by key.
pub type Needs = BTreeMap<Bytes, Need>;

impl Need {
    /// Adds a use of the value. One use that needs all of it outweighs the others.
    pub const fn read_value(&mut self, allows_parts: bool) {
        self.allows_parts = allows_parts && (self.allows_parts || !self.value);
        self.value = true;
    }

    /// Adds another need's use of the value.
    pub const fn merge_value(&mut self, other: &Self) {
        if other.value {
            self.read_value(other.allows_parts);
        }
    }

    /// Adds the bytes of a long string at these distances from one of its ends.
    pub(crate) fn select_bytes(&mut self, from: End, bytes: Range<usize>) {
        if self.allows_parts && (1..=PART_BYTES_MAX).contains(&bytes.len()) {
            let skip = bytes.start as u64;
            let count = bytes.len() as u64;
            self.select(Select::Range { index: Index::Order, from, skip, count }, 0);
        }
    }

    /// Adds the bytes of a long string between two inclusive offsets, which count from the end if negative. Offsets of
    /// different signs leave the range unknown until the length is read.
    pub(crate) fn select_between(&mut self, first: i64, last: i64) {
        let bytes = |near: i64, far: i64| near as usize..far as usize + 1;
        match (first, last) {
            (0.., 0..) => self.select_bytes(End::Front, bytes(first, last)),
            (..0, ..0) => self.select_bytes(End::Back, bytes(!last, !first)),
            _ => {}
        }
    }

    /// Adds a read. A repeated one reads further ahead, since commands that ask for the same rows are probably pops.
    pub fn select(&mut self, select: Select, ahead: u32) {
        self.select_rest(select, 0, ahead);
    }

    /// Adds the read that completes a range of `total_rows`. A further pop will need as many, even if this one lacks fewer.
    pub(super) fn select_rest(&mut self, select: Select, total_rows: u64, mut ahead: u32) {
        let Select::Range { index, from, skip, mut count } = select else {
            let further = |total: &mut u32| *total = total.saturating_add(ahead.min(1)).max(ahead);
            self.selects.entry(select).and_modify(further).or_insert(ahead);
            return;
        };
        // Of the ranges with the same start, the longest contains the others.
        let range = |count| Select::Range { index, from, skip, count };
        let earlier = self.selects.extract_if(range(0)..=range(u64::MAX), |_, _| true).next();
        if let Some((Select::Range { count: other, .. }, total)) = earlier {
            // A batch of pushes and trims asks for ever longer ranges, and needs nothing beyond the longest.
            let step = if count > other { 0 } else { count.max(total_rows).min(POP_ROWS_MAX) };
            ahead = total.saturating_add(step as u32).max(ahead);
            count = count.max(other);
        }
        self.selects.insert(range(count), ahead);
    }

    /// The same read for another key: the value and the preview, but no particular rows.
    pub fn without_rows(&self) -> Self {
        let preview = self.selects.get(&Select::Preview).map(|ahead| (Select::Preview, *ahead));
        Self { selects: preview.into_iter().collect(), ..*self }
    }

    /// Extends this need to cover another of the same key.
    pub fn merge(&mut self, other: Self) {
        self.merge_value(&other);
        self.is_guess |= other.is_guess;
        other.selects.into_iter().for_each(|(select, ahead)| self.select(select, ahead));
    }
}

/// The data that commands asked for and the write buffer lacked. Results are provisional while there are misses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Misses {
    /// The missing keys and rows.
    pub needs: Needs,
    /// The missing listings.
    pub listings: BTreeSet<Listing>,
    /// How often anything was missed, including repeats.
    #[serde(skip)]
    pub count: u64,
    /// How many commands wait for a leader to search a list.
    #[serde(skip)]
    pub searches: u32,
    /// Whether a command could not finish. Otherwise every missed key and row was guessed to be absent, and the results
    /// stand if that proves true.
    pub has_interrupted: bool,
}

impl Misses {
    /// Whether the commands have found all their data.
    pub fn is_empty(&self) -> bool {
        self.needs.is_empty() && self.listings.is_empty()
    }

    /// An estimate of the memory of the misses.
    pub const fn bytes(&self) -> usize {
        self.count as usize * MISS_BYTES
    }

    pub(super) fn merge(&mut self, other: Self) {
        other.needs.into_iter().for_each(|(key, need)| self.needs.entry(key).or_default().merge(need));
        self.listings.extend(other.listings);
        self.count += other.count;
        self.searches += other.searches;
        self.has_interrupted |= other.has_interrupted;
    }

    pub(super) fn list(&mut self, listing: Listing) {
        self.count += 1;
        self.listings.insert(listing);
    }

    /// Records that a key was guessed to be absent.
    pub(super) fn guess(&mut self, key: &Bytes) -> &mut Need {
        let need = self.of(key);
        need.is_guess = true;
        need
    }

    pub(super) fn of(&mut self, key: &Bytes) -> &mut Need {
        self.count += 1;
        self.needs.entry(key.clone()).or_default()
    }
}
