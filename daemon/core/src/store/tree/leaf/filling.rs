//! Builds leaves from sorted records.

use haystack_wire::ids::{GroupId, Version};

use super::{
    Big, Bigs, HEAD, Leaf, OUT_OF_LINE, OUT_OF_LINE_WEIGHT, PLACE, SLOT, packed_len, place_of, room_for,
    whole_of, write,
};
use crate::store::tree::{Contents, Fences, Shape};

/// A leaf under construction. Its buffers are reused for the next leaf.
#[derive(Debug, Default)]
pub(in crate::store::tree) struct Filling {
    records: Vec<u8>,
    places: Vec<u8>,
    bigs: Vec<Big>,
    /// The most recently added key.
    last: Vec<u8>,
}

impl Filling {
    fn weight(&self) -> usize {
        self.records.len() + self.places.len() / PLACE * SLOT + self.bigs.len() * OUT_OF_LINE_WEIGHT
    }

    /// The last key, if there is one.
    pub(in crate::store::tree) fn last(&self) -> Option<&[u8]> {
        (!self.places.is_empty()).then_some(&*self.last)
    }

    /// Whether a record of `size` bytes must start a new leaf.
    pub(in crate::store::tree) fn is_full(&self, size: usize, shape: Shape) -> bool {
        let more = if size > shape.packed() { OUT_OF_LINE_WEIGHT } else { size };
        !self.places.is_empty() && self.weight() + more + 2 * SLOT > shape.leaf
    }

    /// Appends a record, whose key is greater than the last.
    pub(in crate::store::tree) fn push(
        &mut self,
        key: &[u8],
        version: Version,
        contents: Contents<'_>,
        home: GroupId,
        shape: Shape,
    ) {
        let place = match contents {
            Contents::Copy(value) if packed_len(key, value, version, home) <= shape.packed() => {
                let at = self.records.len();
                self.records.resize(at + packed_len(key, value, version, home), 0);
                write(&mut self.records[at..], key, version, value, home);
                place_of(at)
            }
            contents => {
                let whole = match contents {
                    Contents::Whole(whole) => whole,
                    Contents::Copy(value) => whole_of(key, value),
                };
                self.bigs.push(Big { version, key_len: key.len() as u32, whole });
                OUT_OF_LINE | place_of(self.bigs.len() - 1)
            }
        };
        self.places.extend_from_slice(&place.to_le_bytes());
        self.last.clear();
        self.last.extend_from_slice(key);
    }

    /// Returns the tightly sized leaf and resets the builder.
    pub(in crate::store::tree) fn finish(&mut self, fences: Fences<'_>, home: GroupId) -> Leaf {
        let count = self.places.len() / PLACE;
        let slots = count * HEAD + self.places.len();
        let mut buffer = Vec::with_capacity(room_for(slots + self.records.len()));
        buffer.resize(count * HEAD, 0);
        buffer.extend_from_slice(&self.places);
        buffer.extend_from_slice(&self.records);
        let bigs = core::mem::take(&mut self.bigs);
        let mut leaf = Leaf {
            buffer,
            bigs: (!bigs.is_empty()).then(|| Box::new(Bigs(bigs))),
            count: count as u16,
            room: count as u16,
            fenced: false,
            prefix: 0,
            garbage: 0,
            guess: 0,
        };
        leaf.index(fences, home);
        self.records.clear();
        self.places.clear();
        leaf
    }
}
