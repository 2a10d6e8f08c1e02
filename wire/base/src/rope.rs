//! An encoding that refers to its long byte strings instead of copying them.

use core::ops::Range;

use bytes::Bytes;

/// A string of this many bytes is shared. Copying a shorter one costs less than keeping track of it.
pub const SHARED_MIN: usize = 16 << 10;

/// A sequence of bytes that consists of a buffer of its own, and of shared strings at places within that buffer.
#[derive(Clone, Debug, Default)]
pub struct Rope {
    own: Vec<u8>,
    /// Each shared string, and the number of own bytes that precede it.
    shared: Vec<(usize, Bytes)>,
    shared_len: usize,
}

impl From<Vec<u8>> for Rope {
    fn from(own: Vec<u8>) -> Self {
        Self { own, ..Self::default() }
    }
}

impl Rope {
    /// The length in bytes.
    #[inline]
    pub const fn len(&self) -> usize {
        self.own.len() + self.shared_len
    }

    /// Whether the length is 0.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The rope's own buffer. Appending to it appends to the rope.
    #[inline]
    pub const fn own(&mut self) -> &mut Vec<u8> {
        &mut self.own
    }

    /// Appends `bytes`. If they are long, the rope keeps their whole buffer alive.
    #[inline]
    pub fn push(&mut self, bytes: &Bytes) {
        if bytes.len() < SHARED_MIN {
            self.own.extend_from_slice(bytes);
        } else {
            self.shared.push((self.own.len(), bytes.clone()));
            self.shared_len += bytes.len();
        }
    }

    /// The bytes of `range`, in order. No slice is empty.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let mut own_start = 0;
        let pairs = self.shared.iter().flat_map(move |(at, bytes)| {
            [&self.own[core::mem::replace(&mut own_start, *at)..*at], &bytes[..]]
        });
        let last = &self.own[self.shared.last().map_or(0, |(at, _)| *at)..];
        let clipped = pairs.chain([last]).scan(0, move |next, slice| {
            let start = *next;
            *next += slice.len();
            let end = range.end.checked_sub(start)?.min(slice.len());
            slice.get(range.start.saturating_sub(start).min(end)..end)
        });
        clipped.filter(|slice| !slice.is_empty())
    }

    /// Appends the bytes of `range` to `out`.
    pub fn copy_to(&self, range: Range<usize>, out: &mut Vec<u8>) {
        self.slices(range).for_each(|slice| out.extend_from_slice(slice));
    }

    /// All bytes, in order and without copying. No part is empty.
    pub fn into_parts(self) -> Vec<Bytes> {
        let own = Bytes::from(self.own);
        let mut parts = Vec::with_capacity(2 * self.shared.len() + 1);
        let mut start = 0;
        for (at, bytes) in self.shared {
            parts.extend([own.slice(start..at), bytes]);
            start = at;
        }
        parts.push(own.slice(start..));
        parts.retain(|part| !part.is_empty());
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    #[test]
    fn any_range_equals_that_of_a_plain_buffer_and_long_strings_are_not_copied() {
        let mut rng = Rng::from_u64(0);
        for _ in 0..200 {
            let mut rope = Rope::default();
            let mut plain = Vec::new();
            for _ in 0..rng.below(6) {
                let len = [0, 3, SHARED_MIN - 1, SHARED_MIN, 40_000][rng.below(5) as usize];
                let bytes = Bytes::from(rng.bytes::<7>().repeat(len)).slice(..len);
                rope.push(&bytes);
                plain.extend_from_slice(&bytes);
                let is_shared = rope.slices(0..rope.len()).any(|slice| core::ptr::eq(slice, &*bytes));
                assert_eq!(is_shared, len >= SHARED_MIN);
            }
            assert_eq!(rope.len(), plain.len());
            let end = rng.below(plain.len() as u64 + 1) as usize;
            for range in [0..plain.len(), end..plain.len(), rng.below(end as u64 + 1) as usize..end] {
                let mut out = Vec::new();
                rope.copy_to(range.clone(), &mut out);
                assert!(out == plain[range]);
            }
            assert!(rope.into_parts().concat() == plain);
        }
    }
}
