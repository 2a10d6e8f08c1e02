//! Lets an interpreter keep the sources that it was sent, so that they travel only once.
//!
//! The gateway's driver and the interpreter each have a [`Sources`]. Both get the same lists in the same order, so the
//! driver knows what the interpreter has.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Allowance, Batch, Hash};

/// A source that needs more than one part in this many of the room travels with each batch.
const SOURCE_DIVISOR: usize = 4;
/// The memory of an entry, in addition to its source.
const ENTRY_BYTES: usize = 128;

/// The hashes and the lengths of a batch's sources, and its standing allowance.
#[derive(Debug)]
pub struct SourceList(Vec<(Hash, usize)>, Allowance);

/// The sources that one interpreter keeps. The driver's copy has only their hashes.
#[derive(Debug, Default)]
pub struct Sources {
    kept: BTreeMap<Hash, Bytes>,
    bytes: usize,
}

impl Sources {
    /// Forgets all other sources if there is no room.
    fn keep(&mut self, hash: Hash, len: usize, source: Bytes, standing: Allowance) {
        let bytes_max = standing.retained_source_bytes();
        if len > bytes_max / SOURCE_DIVISOR || self.kept.contains_key(&hash) {
            return;
        }
        if self.bytes + ENTRY_BYTES + len > bytes_max {
            *self = Self::default();
        }
        self.bytes += ENTRY_BYTES + len;
        self.kept.insert(hash, source);
    }

    /// In the driver, removes what the interpreter has from a batch. If the batch is sent, [`Self::note_sent`] must follow.
    pub fn omit_from(&self, batch: &mut Batch) -> SourceList {
        let list = batch.sources.iter().map(|(hash, source)| (*hash, source.len())).collect();
        batch.sources.retain(|hash, _| !self.kept.contains_key(hash));
        SourceList(list, batch.standing)
    }

    /// In the driver, notes what the interpreter will keep of a batch.
    pub fn note_sent(&mut self, SourceList(list, standing): SourceList) {
        list.into_iter().for_each(|(hash, len)| self.keep(hash, len, Bytes::new(), standing));
    }

    /// In the interpreter, adds the omitted sources to a batch, and keeps the others.
    pub fn restore(&mut self, batch: &mut Batch) {
        for call in batch.sequences.iter().flat_map(|(_, calls)| calls) {
            if let Some(source) = self.kept.get(&call.hash) {
                batch.sources.entry(call.hash).or_insert_with(|| source.clone());
            }
        }
        for (hash, source) in &batch.sources {
            self.keep(*hash, source.len(), source.clone(), batch.standing);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::call;
    use super::*;
    use crate::buffer::WriteBuffer;
    use crate::script::Call;

    #[test]
    fn every_call_gets_its_source_and_a_kept_one_travels_once() {
        const BYTES_MAX: usize = 2 << 20;
        let (mut driver, mut interpreter): (Sources, Sources) = Default::default();
        let mut send = |numbers: &[u8], len: usize| {
            let sources = numbers.iter().map(|number| Bytes::from(vec![*number; len]));
            let calls = sources.map(|source| Call { hash: Hash::of(&source), source, ..call(0) });
            let mut batch = Batch { standing: Allowance(8 * BYTES_MAX), ..Batch::default() };
            batch.add(&WriteBuffer::default(), std::iter::empty(), calls);
            let all = batch.sources.clone();
            let list = driver.omit_from(&mut batch);
            driver.note_sent(list);
            let travelled = batch.sources.len();
            interpreter.restore(&mut batch);
            assert_eq!(batch.sources, all);
            assert!(interpreter.bytes <= BYTES_MAX);
            travelled
        };
        assert_eq!([send(&[1, 2], 100), send(&[2, 3, 3], 100), send(&[1, 3], 100)], [2, 1, 0]);
        assert_eq!([(); 2].map(|()| send(&[1], BYTES_MAX / SOURCE_DIVISOR)), [1, 0]);
        assert_eq!([(); 2].map(|()| send(&[1], BYTES_MAX / SOURCE_DIVISOR + 1)), [1, 1]);
        for number in 0..40 {
            send(&[number, number / 2, 0], 100_000);
        }
    }
}
