//! Reads the log, and distinguishes a torn final write from damage.
//!
//! The log ends at the first incomplete batch of the last extent. The daemon ignores that batch as an interrupted write if
//! all of these hold:
//!
//! - One of its sectors was never overwritten: the sector has a valid CRC, but not this extent's salt.
//! - No later batch of the extent has an intact sector.
//! - The batch belongs to the daemon's most recent run, according to the manifest's Boots field.
//!
//! The daemon treats any other incomplete batch as damage. A transaction without its last batch is ignored.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::codec::{Decode as _, DecodeError, Reader, resize_zeroed};
use haystack_wire::storage::{Extent, Manifest, Record};

use super::disk::{Disk, Error};
use super::layout;
use super::sector::{self, Batch, Header, PAGE, SECTOR};
use crate::mutation::{Mutations, mutated};

/// The end of the log.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The last whole batch, if it is in the last extent. Earlier extents are known to be synced.
    pub(super) last: Option<Batch>,
    /// The number of the batch that follows the last whole one.
    pub(super) next_batch: u64,
    /// The offset just after the last whole batch, in the last extent's segment.
    pub(super) offset: u64,
}

impl Tail {
    fn advance(&mut self, batch: Batch) {
        self.next_batch += 1;
        self.offset += sector::padded(batch.header.len);
        self.last = Some(batch);
    }
}

/// The log of a data directory.
#[derive(Clone, Copy)]
pub(super) struct Log<'a> {
    pub(super) dir: &'a str,
    pub(super) manifest: &'a Manifest,
    pub(super) mutations: Mutations,
}

/// A callback that gets the disk, each log record and the number of its transaction's first batch. A record's entries share
/// the buffer of their whole transaction.
pub(super) type Visitor<'a> = dyn FnMut(&mut dyn Disk, u64, Record) + 'a;

impl Log<'_> {
    /// Visits the records of all whole transactions, in order, up to the first batch that cannot be read.
    pub(super) fn scan(self, disk: &mut dyn Disk, visit: &mut Visitor<'_>) -> Result<Tail, Error> {
        self.scan_part(disk, 0..self.manifest.extents.len(), visit)
    }

    /// Like [`Self::scan`], for the transactions that begin in a range of extents. The returned tail is the end of the log
    /// only if the range includes the last extent.
    pub(super) fn scan_part(
        self,
        disk: &mut dyn Disk,
        part: Range<usize>,
        visit: &mut Visitor<'_>,
    ) -> Result<Tail, Error> {
        let extents = &self.manifest.extents;
        let mut bytes = Vec::new();
        let mut transaction: Option<(u64, Vec<Bytes>)> = None;
        let mut tail = Tail::default();
        // A segment that cannot be read whole is damaged, even if no batch is affected.
        let mut damage = None;
        'extents: for (at, extent) in extents.iter().enumerate().skip(part.start) {
            let path = layout::segment(self.dir, extent.file);
            if at == part.start || extents[at - 1].file != extent.file {
                match read_segment(disk, &path, self.manifest.segment_bytes, &mut bytes) {
                    Err(error @ Error::Damaged { .. }) => damage = Some(error),
                    other => other?,
                }
            }
            let segment = Segment { bytes: &bytes, extent };
            let end = extents.get(at + 1).map(|next| next.first_batch);
            tail = Tail { last: None, next_batch: extent.first_batch, offset: extent.offset };
            while Some(tail.next_batch) != end {
                let Some(batch) = segment.batch(&tail) else {
                    let was_synced = end.is_some()
                        || self.manifest.boots.last().is_some_and(|boot| boot.batches > tail.next_batch);
                    if !was_synced && (segment.is_unwritten(&tail) || mutated!(self, DamageCutAsTorn)) {
                        break;
                    }
                    let is_here =
                        |error: &Error| matches!(error, Error::Damaged { path: file, .. } if *file == path);
                    let cause =
                        format!("batch {} at byte {} fails its checksum", tail.next_batch, tail.offset);
                    return Err(damage.filter(is_here).unwrap_or_else(|| Error::damaged(&path, cause)));
                };
                // Read beyond the part only to complete its last transaction.
                if at >= part.end && (batch.header.begins || transaction.is_none()) {
                    break 'extents;
                }
                if batch.header.begins {
                    transaction = Some((tail.next_batch, Vec::new()));
                }
                // The log may begin in the middle of an obsolete transaction. Skip batches until a new transaction
                // begins.
                if let Some((_, payloads)) = &mut transaction {
                    payloads.extend_from_slice(&batch.payload);
                }
                if let Some((first, payloads)) = transaction.take_if(|_| batch.header.ends) {
                    let records =
                        if let [only] = &payloads[..] { only.clone() } else { payloads.concat().into() };
                    drop(payloads);
                    let mut reader = Reader::shared(&records);
                    while reader.remaining() > 0 {
                        visit(disk, first, decode(&mut reader, &path)?);
                    }
                }
                tail.advance(batch);
            }
        }
        damage.map_or(Ok(tail), Err)
    }
}

/// Reads a segment of `size` bytes. After an error, `bytes` holds the part before the first page that cannot be read.
pub(super) fn read_segment(
    disk: &mut dyn Disk,
    path: &str,
    size: u64,
    bytes: &mut Vec<u8>,
) -> Result<(), Error> {
    let found = disk.size(path).inspect_err(|_| bytes.clear()).map_err(Error::reading(path))?;
    resize_zeroed(bytes, found.min(size) as usize);
    if let Err(error) = disk.read(path, 0, bytes) {
        let pages = bytes.as_chunks_mut::<{ PAGE as usize }>().0.iter_mut().zip((0..).step_by(PAGE as usize));
        let readable = pages.map_while(|(page, offset)| disk.read(path, offset, &mut page[..]).ok()).count();
        bytes.truncate(readable * PAGE as usize);
        return Err(Error::reading(path)(error));
    }
    if found < size { Err(Error::damaged(path, "it is truncated")) } else { Ok(()) }
}

/// The runs of consecutive whole batches in a segment, each with the number of the batch that would follow it.
pub(super) fn find_extents(bytes: &[u8], file: u64) -> Vec<(Extent, u64)> {
    let mut found = Vec::new();
    let mut offset = 0;
    while let Some(first) = bytes.get(offset as usize..offset as usize + SECTOR) {
        let (header, _) = sector::decode(first, file, offset).unwrap_or_default();
        let extent = Extent { file, offset, salt: header.salt, first_batch: header.number };
        let segment = Segment { bytes, extent: &extent };
        let mut tail = Tail { last: None, next_batch: header.number, offset };
        while header.salt != 0
            && let Some(batch) = segment.batch(&tail)
        {
            tail.advance(batch);
        }
        found.extend(tail.last.map(|_| (extent, tail.next_batch)));
        offset = tail.offset.max(offset + PAGE);
    }
    found
}

fn decode(reader: &mut Reader<'_>, path: &str) -> Result<Record, Error> {
    Record::decode(reader).map_err(|error| match error {
        // The checksums matched, so the record is intact and has a tag from a newer release.
        DecodeError::Invalid(_) => Error::Newer { path: path.to_owned() },
        _ => Error::damaged(path, error),
    })
}

struct Segment<'a> {
    bytes: &'a [u8],
    extent: &'a Extent,
}

impl Segment<'_> {
    /// The batch that follows `tail`, if it is whole.
    fn batch(&self, tail: &Tail) -> Option<Batch> {
        let mut sectors = self.sectors(tail.offset).peekable();
        let (header, _) = (*sectors.peek()?)?;
        if (header.salt, header.number) != (self.extent.salt, tail.next_batch)
            || header.len > self.bytes.len()
            || header.number == u64::MAX
        {
            return None;
        }
        let size = sector::padded(header.len);
        let mut payload = Vec::with_capacity(size as usize);
        for _ in 0..size as usize / SECTOR {
            payload.extend_from_slice(sectors.next()?.filter(|(other, _)| *other == header)?.1);
        }
        payload.truncate(header.len);
        Some(Batch { header, payload: vec![payload.into()] })
    }

    /// Whether the batch that follows `tail` was certainly never synced. Only the last batch can be unsynced, so this
    /// is false if a sector of a later batch exists.
    fn is_unwritten(&self, tail: &Tail) -> bool {
        let is_own = |header: &Header| header.salt == self.extent.salt;
        let mut len = 0;
        for header in self.sectors(tail.offset).flatten().map(|(header, _)| header).filter(is_own) {
            if header.number != tail.next_batch {
                return false;
            }
            len = header.len;
        }
        let mut span = self.sectors(tail.offset).take(sector::padded(len) as usize / SECTOR).flatten();
        tail.offset == self.bytes.len() as u64 || span.any(|(header, _)| !is_own(&header))
    }

    fn sectors(&self, from: u64) -> impl Iterator<Item = Option<(Header, &[u8])>> {
        let rest = self.bytes.get(from as usize..).unwrap_or_default();
        let sectors = rest.as_chunks::<SECTOR>().0.iter().zip((from..).step_by(SECTOR));
        sectors.map(|(bytes, offset)| sector::decode(bytes, self.extent.file, offset))
    }
}
