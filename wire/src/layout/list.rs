//! A list has one row per element in [`Index::Order`](crate::message::rows::Index::Order), whose subkey is a *position*
//! and whose value is the element.
//!
//! A push takes the next 64-bit position outward from 2^63. An insertion uses any longer subkey between its neighbors.
//! Removals leave gaps, since elements are found by rank.

use bytes::Bytes;

use crate::message::rows::End;

const MIDDLE: u64 = 1 << 63;

/// A list's metadata: the number of pushes at each end. A push therefore reads no row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pushes {
    front: u64,
    back: u64,
}

impl Pushes {
    /// The metadata of a list that was built by `count` pushes at its back.
    pub const fn at_back(count: u64) -> Self {
        Self { front: 0, back: count }
    }

    /// Decodes a list's metadata.
    pub fn decode(metadata: &[u8]) -> Self {
        let both = metadata.first_chunk().map_or(0, |both| u128::from_be_bytes(*both));
        Self { front: (both >> 64) as u64, back: both as u64 }
    }

    /// Encodes the metadata.
    pub fn encode(self) -> Bytes {
        [self.front, self.back].map(u64::to_be_bytes).concat().into()
    }

    /// Counts a push, and returns its position.
    pub fn next(&mut self, end: End) -> Bytes {
        let (count, position) = match end {
            End::Front => (&mut self.front, u64::wrapping_sub as fn(u64, u64) -> u64),
            End::Back => (&mut self.back, u64::wrapping_add as fn(u64, u64) -> u64),
        };
        *count = count.wrapping_add(1);
        Bytes::copy_from_slice(&position(MIDDLE, *count).to_be_bytes())
    }
}
