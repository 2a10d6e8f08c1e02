//! What a write buffer knows of a long string: its length, the bytes that were read, and those that commands have written.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::patch::{Parts, Patch};
use serde::{Deserialize, Serialize};

/// The memory of a run apart from its bytes. Reading one costs about as much as reading this many bytes of a whole value.
pub(super) const RUN_BYTES: usize = 128;
/// Likewise for a further read, with the pass that follows it.
const READ_BYTES: usize = 16 << 10;
/// After this many reads the whole string is read, since an optimistic transaction has a limited number of passes.
const READS_MAX: usize = 64;
/// Adjacent writes are joined into runs of up to this length.
const JOINED_BYTES_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    bytes: Bytes,
    is_written: bool,
}

/// The known parts of a long string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sparse {
    /// The key that holds the stored string, if a command has renamed it.
    pub(super) origin: Option<Bytes>,
    stored_len: usize,
    /// The length after the writes. Bytes from `stored_len` on are zero unless a run has them.
    pub(super) len: usize,
    /// By offset. They are not empty, and do not overlap.
    runs: BTreeMap<usize, Run>,
    reads: usize,
    /// The size of the parts that were read.
    pub read_bytes: usize,
}

impl From<Parts> for Sparse {
    fn from(Parts { len, runs }: Parts) -> Self {
        let mut sparse =
            Self { origin: None, stored_len: len, len, runs: BTreeMap::new(), reads: 1, read_bytes: 0 };
        for (offset, bytes) in runs {
            sparse.read_bytes += RUN_BYTES + bytes.len();
            sparse.insert(offset, Run { bytes, is_written: false });
        }
        sparse
    }
}

impl Sparse {
    /// Adds another read of the same version. Nothing may have been written.
    pub fn merge(&mut self, other: &Self) {
        self.reads += other.reads;
        self.read_bytes += other.read_bytes;
        other.runs.iter().for_each(|(offset, run)| self.insert(*offset, run.clone()));
    }

    /// Whether reading this many further bytes as a part is cheaper than reading the whole string.
    pub(super) const fn is_worth_reading(&self, bytes: usize) -> bool {
        self.reads < READS_MAX && (self.reads - 1) * READ_BYTES + self.read_bytes + bytes < self.stored_len
    }

    /// Divides the run that has bytes on both sides of this offset, if any.
    fn split_at(&mut self, offset: usize) {
        if let Some((start, run)) = self.runs.range_mut(..offset).next_back()
            && start + run.bytes.len() > offset
        {
            let rest = Run { bytes: run.bytes.split_off(offset - start), is_written: run.is_written };
            self.runs.insert(offset, rest);
        }
    }

    fn insert(&mut self, offset: usize, run: Run) {
        if run.bytes.is_empty() {
            return;
        }
        let end = offset + run.bytes.len();
        self.split_at(offset);
        self.split_at(end);
        self.runs.extract_if(offset..end, |_, _| true).for_each(drop);
        self.runs.insert(offset, run);
    }

    pub(super) fn write(&mut self, offset: usize, bytes: Bytes) {
        self.len = self.len.max(offset + bytes.len());
        self.insert(offset, Run { bytes, is_written: true });
    }

    /// The bytes of a range within the string, with `guess` in place of each unknown one. Also returns the range from the
    /// first to the last unknown byte, if there is one.
    pub(super) fn read(&self, range: Range<usize>, guess: u8) -> (Vec<u8>, Option<Range<usize>>) {
        let mut bytes = vec![0; range.len()];
        let mut unknown: Option<Range<usize>> = None;
        let mut at = range.start;
        let first = self.runs.range(..=range.start).next_back().map_or(range.start, |(start, _)| *start);
        let runs = self.runs.range(first..range.end).map(|(start, run)| (*start, &run.bytes[..]));
        for (start, run) in runs.chain([(range.end, &[][..])]) {
            let gap = at..start.min(self.stored_len);
            if !gap.is_empty() {
                bytes[gap.start - range.start..][..gap.len()].fill(guess);
                unknown.get_or_insert(gap.clone()).end = gap.end;
            }
            let known = at.max(start)..range.end.min(start + run.len());
            if !known.is_empty() {
                bytes[known.start - range.start..][..known.len()]
                    .copy_from_slice(&run[known.start - start..][..known.len()]);
                at = known.end;
            }
        }
        (bytes, unknown)
    }

    /// The net effect of the writes, and of the renames that have ended at `key`.
    pub(super) fn patch(&self, key: &[u8], expiry: Expiry) -> Patch {
        let mut runs: Vec<(usize, Vec<u8>)> = Vec::new();
        for (offset, Run { bytes, .. }) in self.runs.iter().filter(|(_, run)| run.is_written) {
            match runs.last_mut() {
                Some((start, last))
                    if *start + last.len() == *offset && last.len() + bytes.len() <= JOINED_BYTES_MAX =>
                {
                    last.extend_from_slice(bytes)
                }
                _ => runs.push((*offset, bytes.to_vec())),
            }
        }
        let runs = runs.into_iter().map(|(offset, bytes)| (offset, bytes.into())).collect();
        let source = self.origin.clone().filter(|origin| origin != key);
        Patch { source, len: self.len, growth: self.len - self.stored_len, expiry, runs }
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::rng::Rng;

    use super::*;

    #[test]
    fn reads_and_the_patch_agree_with_a_plain_buffer() {
        let mut rng = Rng::from_u64(1);
        let mut draw = |len: usize| {
            let start = rng.below(len as u64 + 1) as usize;
            start..len.min(start + rng.below(12) as usize)
        };
        let stored: Vec<u8> = (1..=50).collect();
        for _ in 0..500 {
            let ranges = [(); 4].map(|()| draw(stored.len()));
            let part = |range: &Range<usize>| {
                let runs = vec![(range.start, stored[range.clone()].to_vec().into())];
                Sparse::from(Parts { len: stored.len(), runs })
            };
            let mut sparse = part(&ranges[0]);
            ranges[1..].iter().for_each(|range| sparse.merge(&part(range)));
            let known = |at| ranges.iter().any(|range| range.contains(&at)).then_some(stored[at]);
            let mut model: Vec<Option<u8>> = (0..stored.len()).map(known).collect();
            for byte in 100..105 {
                let range = draw(70);
                sparse.write(range.start, vec![byte; range.len()].into());
                model.resize(model.len().max(range.end), Some(0));
                model[range].fill(Some(byte));

                let range = draw(model.len());
                let unknown: Vec<_> = range.clone().filter(|at| model[*at].is_none()).collect();
                let expected = model[range.clone()].iter().map(|byte| byte.unwrap_or(255)).collect();
                let missed = unknown.first().map(|first| *first..unknown[unknown.len() - 1] + 1);
                assert_eq!(sparse.read(range, 255), (expected, missed));
            }
            let mut patched = stored.clone();
            sparse.patch(b"key", Expiry::Keep).apply(&mut patched);
            let expected = model.iter().enumerate().map(|(at, byte)| byte.unwrap_or_else(|| stored[at]));
            assert_eq!(patched, expected.collect::<Vec<_>>());
        }
    }
}
