//! Changes parts of a string in place.
//!
//! Commands such as `SETBIT` and `APPEND` read and write only parts of a string above 16 KiB. Their
//! commit carries a *patch*: the new length, and bytes at offsets (`wire/src/message/patch.rs`). The string remains one
//! record with one buffer, so every other reader sees an ordinary value. A full store admits a patch that does not
//! lengthen its string.
//!
//! A patched value of 4 KiB or more enters the digest as the sum of the hashes of its 128-byte blocks. The first patch
//! hashes all blocks, and later ones only those that they change. Whether a value is patched is therefore replicated
//! state: a put clears it, and snapshots and checkpoints carry it as a bit of the value's length. Other values keep the
//! hashes of earlier releases.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_instrument::mutation::mutate;
use haystack_wire::message::patch::Patch;

use super::{Rows, mutations};
use crate::digest::{BLOCK_BYTES, BlockSum};
use crate::tree::{Contents, Large, PATCHED_MIN, size_class};

/// A buffer with the value's bytes and room for `len`. It is the value's own unless that is shared or too small.
fn writable(value: Bytes, len: usize) -> Vec<u8> {
    let copy = |bytes: &[u8]| {
        // The allocator rounds up to this size anyway. The sizes grow geometrically, so appends copy each byte a few times.
        let mut buffer = Vec::with_capacity(size_class(len));
        buffer.extend_from_slice(bytes);
        buffer
    };
    match value.try_into_mut() {
        Ok(own) if own.capacity() >= len => own.into(),
        Ok(own) => copy(&own),
        Err(shared) => copy(&shared),
    }
}

impl Rows {
    /// The value of a user's record and the sum of its blocks, if the patch fits it.
    pub(crate) fn patchable(&self, key: &[u8], patch: &Patch) -> Option<(Bytes, BlockSum)> {
        let old = self.records().get(key).filter(|old| patch.fits(old.value.len()))?;
        Some((old.share(), old.block_sum().unwrap_or_else(|| BlockSum::of(old.value))))
    }

    /// Sets a user's record to a value with this sum. A long value is neither copied nor hashed.
    pub(crate) fn set_patched(&mut self, key: &[u8], value: &Bytes, sum: BlockSum) {
        if value.len() < PATCHED_MIN {
            self.set(None, key, Some(value));
        } else {
            self.replace(None, key, Some(Contents::Shared(&Large::patched(key, value, sum))));
        }
    }

    /// Applies a patch to a user's record, and returns the new value. `None` if it has no effect.
    pub(crate) fn patch(&mut self, key: &[u8], patch: &Patch) -> Option<Bytes> {
        let (value, mut sum) = self.patchable(key, patch)?;
        let old_version = self.records().get(key)?.version;
        // No byte changes, so the buffer may stay shared, as it is with the source of a move.
        if patch.runs.is_empty() && patch.len <= value.len() {
            self.set_patched(key, &value, sum);
            return Some(value);
        }
        // This drops the record's reference to the buffer, after the frozen states have taken theirs. They and all readers
        // thus keep the old bytes, because a shared buffer is copied.
        self.replace(None, key, Some(Contents::Copy(&[])));
        let len = patch.len.max(value.len());
        let written = patch.runs.iter().map(|(offset, bytes)| *offset..offset + bytes.len());
        let blocks: BTreeSet<usize> = written
            .chain(core::iter::once(value.len()..len))
            .flat_map(|bytes| bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES))
            .collect();
        let mut value = writable(value, len);
        blocks.iter().for_each(|block| sum.remove(&value, *block));
        patch.apply(&mut value);
        blocks.iter().for_each(|block| sum.add(&value, *block));
        let value = Bytes::from(value);
        self.set_patched(key, &value, sum);
        mutate!(self.limits, PatchKeepsVersion => mutations::set_version(self, key, old_version));
        Some(value)
    }
}
