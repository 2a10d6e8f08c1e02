//! The writing end of the log: cuts transactions into batches, and places them in segments.
//!
//! One write is in progress at a time. A segment is listed in the manifest before its first batch, and unlisted before reuse.
//!
//! A reused segment keeps its old sectors until they are overwritten, which on a quiet node is never. Segments are therefore
//! declared *aged* from time to time, and then replaced by new files instead of being reused.
//!
//! A starting node infers the age of its files from its boot numbers.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_wire::rng::Rng;
use haystack_wire::rope::Rope;
use haystack_wire::storage::{Extent, Manifest};

use super::job::Work;
use super::sector::{self, Batch, Header};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writing {
    Batch,
    Manifest,
}

#[derive(Debug)]
pub(super) struct Wal {
    manifest: Manifest,
    manifest_changed: bool,
    /// Where the next batch goes in the last extent's segment.
    offset: u64,
    next_batch: u64,
    batch_bytes: u64,
    /// The unwritten rest of the current transaction. `begins` is set if none of it has been written yet.
    unwritten: VecDeque<Bytes>,
    unwritten_bytes: usize,
    begins: bool,
    writing: Option<Writing>,
    /// The batch that is not synced yet, with its segment and offset.
    unsynced: Option<(u64, u64, Batch)>,
    /// Segments that are ready for use.
    spares: Vec<u64>,
    /// Segments that become spares once the manifest is written.
    released: Vec<u64>,
    /// Segments with lower numbers are aged.
    aged_below: u64,
    rng: Rng,
}

/// Generates a nonzero salt, since zero marks blank sectors.
pub(super) fn salt(rng: &mut Rng) -> u64 {
    rng.u64().max(1)
}

impl Wal {
    pub(super) const fn new(
        manifest: Manifest,
        offset: u64,
        next_batch: u64,
        batch_bytes: u64,
        rng: Rng,
    ) -> Self {
        Self {
            manifest,
            manifest_changed: false,
            offset,
            next_batch,
            batch_bytes,
            unwritten: VecDeque::new(),
            unwritten_bytes: 0,
            begins: false,
            writing: None,
            unsynced: None,
            spares: Vec::new(),
            released: Vec::new(),
            aged_below: 0,
            rng,
        }
    }

    /// Keeps batches within `bytes`, a multiple of 4 KiB.
    pub(super) fn limit_batches(&mut self, bytes: u64) {
        self.batch_bytes = self.batch_bytes.min(bytes);
    }

    /// Starts to write a transaction. The log must be [idle](Self::is_idle).
    pub(super) fn submit(&mut self, transaction: Rope) {
        assert!(self.is_idle(), "one transaction is written at a time");
        self.unwritten_bytes = transaction.len();
        self.unwritten = transaction.into_parts().into();
        self.begins = true;
    }

    pub(super) fn poll_work(&mut self) -> Option<Work> {
        if self.writing.is_some() {
            return None;
        }
        // Retry a failed batch before writing the manifest: a new extent in the manifest would imply that the batch is
        // synced.
        if let Some((file, offset, batch)) = self.unsynced.clone() {
            self.writing = Some(Writing::Batch);
            return Some(Work::Append { file, offset, batch });
        }
        if self.needs_segment() {
            self.rotate();
        }
        if std::mem::take(&mut self.manifest_changed) {
            self.writing = Some(Writing::Manifest);
            return Some(Work::Manifest(self.manifest.clone()));
        }
        let len = self.unwritten_bytes.min(sector::capacity(self.room().min(self.batch_bytes)));
        let Extent { file, salt, .. } = *self.manifest.extents.last().filter(|_| len > 0)?;
        let payload = self.take_unwritten(len);
        let header = Header {
            salt,
            number: self.next_batch,
            len,
            begins: std::mem::take(&mut self.begins),
            ends: self.unwritten.is_empty(),
        };
        let offset = self.offset;
        self.offset = offset + sector::padded(len);
        self.next_batch += 1;
        self.writing = Some(Writing::Batch);
        let batch = Batch { header, payload };
        self.unsynced = Some((file, offset, batch.clone()));
        Some(Work::Append { file, offset, batch })
    }

    /// Takes the next `len` bytes of the transaction.
    fn take_unwritten(&mut self, mut len: usize) -> Vec<Bytes> {
        self.unwritten_bytes -= len;
        let mut parts = Vec::new();
        while let Some(first) = self.unwritten.front_mut().filter(|_| len > 0) {
            let part = first.split_to(len.min(first.len()));
            len -= part.len();
            parts.push(part);
            self.unwritten.pop_front_if(|first| first.is_empty());
        }
        parts
    }

    /// Records that the write in progress has succeeded. Returns whether it completed the transaction.
    pub(super) fn handle_written(&mut self) -> bool {
        if self.writing == Some(Writing::Manifest) {
            self.spares.append(&mut self.released);
        }
        self.unsynced = None;
        self.writing.take() == Some(Writing::Batch) && self.unwritten.is_empty()
    }

    /// Repeats the write in progress after a failure. Unlike retrying only the sync, this is safe because every byte is
    /// written again. The manifest goes to a new file. A batch goes to the same offset, so any mix of sectors from
    /// several attempts reads as either torn or complete.
    pub(super) fn retry(&mut self) {
        self.manifest_changed |= self.writing.take() == Some(Writing::Manifest);
    }

    /// Continues in a spare segment, if there is one. It is aged only if all spares are.
    pub(super) fn rotate(&mut self) {
        let unaged = self.spares.iter().rposition(|file| *file >= self.aged_below);
        let Some(file) = unaged.map(|at| self.spares.remove(at)).or_else(|| self.spares.pop()) else {
            return;
        };
        let extent = Extent { file, offset: 0, salt: salt(&mut self.rng), first_batch: self.next_batch };
        self.manifest_mut().extents.push(extent);
        self.offset = 0;
    }

    /// Releases the segments that hold only batches below `floor`. No write may be in progress.
    pub(super) fn release(&mut self, floor: u64) {
        while self.oldest_end().is_some_and(|end| end <= floor) {
            let file = self.manifest.extents[0].file;
            self.manifest_mut().extents.retain(|extent| extent.file != file);
            self.released.push(file);
        }
    }

    /// The number of the first batch after the oldest segment. `None` if the log has only one segment.
    pub(super) fn oldest_end(&self) -> Option<u64> {
        let extents = &self.manifest.extents;
        extents.iter().find(|extent| extent.file != extents[0].file).map(|extent| extent.first_batch)
    }

    pub(super) const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The manifest, for modification. It is written before the next batch.
    pub(super) const fn manifest_mut(&mut self) -> &mut Manifest {
        self.manifest_changed = true;
        &mut self.manifest
    }

    pub(super) const fn is_manifest_synced(&self) -> bool {
        !self.manifest_changed && !matches!(self.writing, Some(Writing::Manifest))
    }

    /// Whether the rest of the transaction goes into the next segment.
    pub(super) const fn needs_segment(&self) -> bool {
        self.unwritten_bytes > 0 && self.room() == 0
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.writing.is_none() && self.unsynced.is_none() && self.unwritten_bytes == 0
    }

    pub(super) const fn writing(&self) -> Option<Writing> {
        self.writing
    }

    pub(super) const fn next_batch(&self) -> u64 {
        self.next_batch
    }

    pub(super) const fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes as u64
    }

    pub(super) fn unsynced_bytes(&self) -> u64 {
        self.unsynced.as_ref().map_or(0, |(.., batch)| batch.header.len as u64)
    }

    /// The bytes left in the current segment.
    pub(super) const fn room(&self) -> u64 {
        self.manifest.segment_bytes - self.offset
    }

    /// The size of the log in bytes, which a restart would have to replay.
    pub(super) fn bytes(&self) -> u64 {
        self.manifest.extents.chunk_by(|a, b| a.file == b.file).count() as u64 * self.manifest.segment_bytes
            - self.room()
    }

    pub(super) const fn spares(&self) -> u64 {
        self.spares.len() as u64
    }

    /// The number of spares, and of the segments that are about to become spares.
    pub(super) const fn unused(&self) -> u64 {
        (self.spares.len() + self.released.len()) as u64
    }

    pub(super) fn add_spare(&mut self, file: u64) {
        self.spares.push(file);
    }

    pub(super) fn take_spare(&mut self) -> Option<u64> {
        self.spares.pop()
    }

    /// Declares the segments with numbers below `file` aged.
    pub(super) const fn age_below(&mut self, file: u64) {
        self.aged_below = file;
    }

    /// Whether the log can leave its segment early for one that is not aged. That must not take the last spare, without which
    /// a disk that is short of space would count as full.
    pub(super) fn can_rotate_early(&self) -> bool {
        self.spares.len() > 1 && self.spares.iter().all(|file| *file >= self.aged_below)
    }

    /// Takes an aged spare for deletion. The last spare stays until it has a replacement.
    pub(super) fn take_aged_spare(&mut self) -> Option<u64> {
        let at = self.spares.iter().position(|file| *file < self.aged_below)?;
        (self.spares.len() > 1).then(|| self.spares.remove(at))
    }
}
