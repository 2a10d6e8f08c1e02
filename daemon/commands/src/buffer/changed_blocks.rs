//! Tracks the changed parts of a string that was read whole, so that a small change needs only a small log entry.
//!
//! Strings of up to 16 KiB are always read whole. Among them are dense HyperLogLog counters, of which `PFADD` changes a few
//! bytes.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::patch::{Patch, WHOLE_BYTES_MAX};

const BLOCK_BYTES: usize = WHOLE_BYTES_MAX / u128::BITS as usize;
/// Replicas copy and hash all of a shorter string for a patch too.
const STORED_BYTES_MIN: usize = 4096;

#[derive(Clone, Copy, Debug)]
pub(super) struct ChangedBlocks {
    stored_len: usize,
    /// One bit for each block that was written.
    bits: u128,
}

impl ChangedBlocks {
    /// No changes to a stored string of this length. `None` if a patch would gain nothing.
    pub(super) fn of(stored_len: usize) -> Option<Self> {
        (STORED_BYTES_MIN..=WHOLE_BYTES_MAX).contains(&stored_len).then_some(Self { stored_len, bits: 0 })
    }

    /// Adds a write. `None` if the whole string should be written instead.
    pub(super) fn with(self, bytes: Range<usize>) -> Option<Self> {
        let blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        let bits =
            (bytes.end <= WHOLE_BYTES_MAX).then(|| blocks.fold(self.bits, |bits, at| bits | 1 << at))?;
        (2 * bits.count_ones() as usize * BLOCK_BYTES <= self.stored_len).then_some(Self { bits, ..self })
    }

    /// The patch that turns the stored string into `value`.
    pub(super) fn patch(self, value: &Bytes, expiry: Expiry) -> Patch {
        let mut runs = Vec::new();
        let mut rest = self.bits;
        while rest != 0 {
            let first = rest.trailing_zeros();
            let end = first + (rest >> first).trailing_ones();
            let [start, stop] = [first, end].map(|block| value.len().min(block as usize * BLOCK_BYTES));
            runs.push((start, value.slice(start..stop)));
            rest &= u128::MAX.unbounded_shl(end);
        }
        Patch { source: None, len: value.len(), growth: value.len() - self.stored_len, expiry, runs }
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::rng::Rng;

    use super::*;

    #[test]
    fn the_patch_has_all_writes_and_little_else() {
        let mut rng = Rng::from_u64(1);
        for len in [STORED_BYTES_MIN, 12_304, WHOLE_BYTES_MAX].repeat(50) {
            let mut stored = vec![1; len];
            let mut value = stored.clone();
            let mut changed = ChangedBlocks::of(len).unwrap();
            for byte in 2..6 {
                let end = WHOLE_BYTES_MAX.min(200 + rng.below(len as u64 + 500) as usize);
                let bytes = end - rng.below(200) as usize..end;
                value.resize(value.len().max(end), 0);
                value[bytes.clone()].fill(byte);
                changed = changed.with(bytes).unwrap();
            }
            let patch = changed.patch(&value.clone().into(), Expiry::Keep);
            assert!(patch.fits(len));
            assert!(patch.runs.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() <= 12 * BLOCK_BYTES);
            patch.apply(&mut stored);
            assert_eq!(stored, value);
            assert!(changed.with(0..len).is_none() && changed.with(len..WHOLE_BYTES_MAX + 1).is_none());
        }
    }
}
