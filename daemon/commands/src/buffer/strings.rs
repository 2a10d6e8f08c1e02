//! The interface through which commands use parts of a string (daemon/store/src/rows/patch.rs).
//!
//! An optimistic transaction reads a long string's length, and the bytes that its commands name. The write buffer holds
//! those bytes and the commands' writes (`sparse.rs`), and any other byte is a miss. The transaction reads the whole
//! value instead if a command needs it, if further parts would cost more, or in the bulk lane.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use haystack_wire::message::patch::WHOLE_BYTES_MAX;
use haystack_wire::message::rows::End;

use super::needs::PART_BYTES_MAX;
use super::sparse::RUN_BYTES;
use super::{Cell, ChangedBlocks, Entry, Meter, Write, WriteBuffer, costs};
use crate::protocol::{Reply, WRONG_TYPE};

impl Entry {
    /// The length of a string whose value or parts were read.
    pub(crate) fn string_len(&self) -> usize {
        self.sparse.as_ref().map_or(self.value.len(), |sparse| sparse.len)
    }
}

impl Cell {
    /// The key under which the replicas hold the string that is now under `key`.
    pub(super) fn string_origin<'a>(&'a self, key: &'a Bytes) -> &'a Bytes {
        self.entry.as_ref().and_then(|entry| entry.sparse.as_ref()?.origin.as_ref()).unwrap_or(key)
    }

    /// What differs from the stored string once `len` bytes are written at `offset`, if a patch is the best way to commit it.
    pub(super) fn blocks_after(&self, offset: usize, len: usize) -> Option<ChangedBlocks> {
        let before = if self.is_written {
            **self.changed_blocks.as_ref()?
        } else {
            ChangedBlocks::of(self.entry.as_ref()?.value.len())?
        };
        before.with(offset..offset.checked_add(len)?)
    }

    /// Applies [`Write::Patch`], and returns the number of bytes that it had to copy or add.
    pub(super) fn patch(&mut self, offset: usize, bytes: Bytes, meter: &mut Meter) -> usize {
        // Commands check the length beforehand, but an interpreter is not trusted.
        let Some(end) = offset.checked_add(bytes.len()).filter(|end| *end <= LARGE_VALUE_LIMIT) else {
            return 0;
        };
        if let Some(sparse) = self.entry.as_mut().and_then(|entry| entry.sparse.as_mut()) {
            let added = end.saturating_sub(sparse.len);
            meter.hold(RUN_BYTES + bytes.len());
            Arc::make_mut(sparse).write(offset, bytes);
            return added;
        }
        let old = self.entry.as_mut().map(|entry| std::mem::take(&mut entry.value)).unwrap_or_default();
        let len = end.max(old.len());
        let reused = if old.is_unique() { old.len() } else { 0 };
        // Even a value that nothing else refers to may be copied in order to grow.
        if len > reused && !meter.has_room(len) {
            return 0;
        }
        meter.hold(len - reused);
        let mut value = if reused > 0 {
            Vec::from(old)
        } else {
            let mut copy = Vec::with_capacity(len);
            copy.extend_from_slice(&old);
            copy
        };
        value.resize(len, 0);
        value[offset..end].copy_from_slice(&bytes);
        self.fill(value.into(), None);
        len - reused
    }
}

impl WriteBuffer {
    /// Like [`Self::require`] with the value, but the length of a long string is enough.
    pub(crate) fn require_parts(&mut self, key: &Bytes) -> Result<(), Reply> {
        let allows_parts = self.limits.allows_patches;
        let cell = self.cells.get_or_insert(key, || Cell::counted_guess(key, &mut self.meter));
        if cell.is_guess {
            self.misses.guess(key).read_value(allows_parts);
        } else if cell.lacks_value && !cell.is_sparse() {
            self.misses.of(key).read_value(allows_parts);
            return Err(self.interrupt());
        }
        Ok(())
    }

    /// The length of a key that must hold a string or nothing.
    pub(crate) fn string_len(&mut self, key: &Bytes) -> Result<Option<usize>, Reply> {
        self.require_parts(key)?;
        self.get(key)
            .map(|entry| if entry.kind.is_none() { Ok(entry.string_len()) } else { Err(WRONG_TYPE) })
            .transpose()
    }

    /// The bytes that a string has in a range, once [`Self::string_len`] has succeeded.
    ///
    /// A byte that was not read is a miss, and counts as `guess`. The command goes on, so that one read serves all the
    /// misses of a script, but its pass never stands.
    pub(crate) fn substring(&mut self, key: &Bytes, range: Range<usize>, guess: u8) -> Result<Bytes, Reply> {
        let Some(entry) = self.cells.get(key).and_then(|cell| cell.entry.as_ref()) else {
            return Ok(Bytes::new());
        };
        let range = range.start..range.end.min(entry.string_len());
        let sparse = match &entry.sparse {
            _ if range.is_empty() => return Ok(Bytes::new()),
            None => return Ok(entry.value.slice(range)),
            Some(sparse) => sparse,
        };
        match (range.len() <= PART_BYTES_MAX).then(|| sparse.read(range, guess)) {
            Some((bytes, None)) => self.spend(0, bytes.len() as u64).map(|()| bytes.into()),
            Some((bytes, Some(unknown))) if sparse.is_worth_reading(unknown.len()) => {
                let need = self.misses.of(sparse.origin.as_ref().unwrap_or(key));
                need.read_value(true);
                need.select_bytes(End::Front, unknown);
                self.meter.hold(costs::SELECTION);
                self.spend(0, bytes.len() as u64).map(|()| bytes.into())
            }
            _ => Err(self.miss_value(key)),
        }
    }

    /// Interrupts the command until the whole string is read.
    fn miss_value(&mut self, key: &Bytes) -> Reply {
        let origin = self.cells.get(key).map_or(key, |cell| cell.string_origin(key));
        self.misses.of(origin).read_value(false);
        self.interrupt()
    }

    /// Overwrites part of a string, and pads it with zeros up to `offset`, once [`Self::string_len`] has succeeded. A whole
    /// value is changed in place unless something else still refers to it.
    pub(crate) fn patch(&mut self, key: &Bytes, offset: usize, bytes: Bytes) -> Result<(), Reply> {
        let end = offset + bytes.len();
        match self.cells.get(key) {
            // Building a long string on a guess would take long, and the guess is probably wrong.
            Some(cell) if cell.is_guess && end > WHOLE_BYTES_MAX => return Err(self.interrupt()),
            // Replicas would pad the string in one step, whereas a large commit proceeds in slices.
            Some(Cell { entry: Some(Entry { sparse: Some(sparse), .. }), .. })
                if end > sparse.len + PART_BYTES_MAX =>
            {
                return Err(self.miss_value(key));
            }
            _ => self.apply(key, Write::Patch(offset, bytes)),
        }
        self.spend(0, 0)
    }
}
