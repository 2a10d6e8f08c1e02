//! The format of backup files (docs/reference/files.md#backup-format).
//!
//! This is format 1. All integers are little-endian. A file is a preamble, a header block, any number of record blocks, and
//! a trailer block. Nothing may follow the trailer. `tests/fuzz/seeds/backup` holds examples.
//!
//! # Preamble
//!
//! | Bytes | Field |
//! |---|---|
//! | 16 | `0x89`, then `HAYSTACK-BACKUP` |
//! | 4 | Format version: 1 |
//! | 8 | XXH3-64 of the preceding 20 bytes, with seed 0 |
//!
//! # Blocks
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | Type: 1 header, 2 records, 3 trailer, 4 notice of a long block |
//! | 4 | Length of the payload, normally at most 4 MiB |
//! | length | Payload |
//! | 8 | XXH3-64 of type, length and payload, seeded with the previous checksum |
//!
//! Because each checksum depends on the previous one, a reader detects missing, repeated and reordered blocks. The last
//! checksum is the backup's ID. A block of type 4 has no payload, and raises the next block's payload limit to 132 MiB plus
//! 64 bytes. Readers refuse an unknown format version, block type or record flag.
//!
//! ## Header
//!
//! | Bytes | Field |
//! |---|---|
//! | 16 | ID of the cluster |
//! | 8 | The highest history number of any partition. A restored cluster uses higher numbers |
//! | 8 | The backup's time, in milliseconds since 1970. A consistent backup records when its data was captured. Others record their start |
//!
//! ## Record blocks
//!
//! The payload is a sequence of whole records. A string takes one record. A collection is divided into parts, which take
//! one record each. Keys are unordered. Keys of Redis databases 1 to 15 start with their database's prefix
//! (docs/reference/redis.md#databases).
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | Flags: 1 if the key expires, plus 2 if the value is a part of a collection, plus 4 if that has fields that expire |
//! | 4 | Length of the key |
//! | 4 | Length of the value |
//! | lengths | Key, then value |
//! | 8 | Only with flag 1: the remaining time to live in milliseconds, from 1 ms to 100,000 years |
//!
//! An empty block of records before the first record marks the backup as *consistent*: all keys are from one instant, and
//! no transaction is included only in part.
//!
//! ## Parts of collections
//!
//! The parts of one key are in order, but other records may lie between them.
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | Type: 1 hash, 2 list, 3 set, 4 sorted set, 5 stream |
//! | 1 | 1 in the last part, otherwise 0 |
//! | 8 | Number of elements in the earlier parts |
//! | 1, length | Length of the metadata, then the metadata |
//! | 2, 4, lengths | For each element: subkey length, value length, subkey, value |
//! | 8 | Only with flag 4, after each element: the field's remaining time to live in milliseconds, or 0 if it has none |
//! | 8 | Only after such a time other than 0: the date that Redis clients see, in milliseconds since 1970, or 0 |
//!
//! Each element is a *row*: a subkey and a value. `wire/src/layout.rs` defines the encoding of rows and metadata. The store
//! indexes a sorted set by score and by member. A backup holds only the score index, from which a restore rebuilds the
//! member index.
//!
//! ## Trailer
//!
//! | Bytes | Field |
//! |---|---|
//! | 8 | Number of keys, including internal ones |
//! | 8 | Total length of the records' keys, strings, subkeys and row values |
//! | 4 each | First and last slot (2 bytes each) of every partition that was read to its end, in ascending order |
//!
//! The key count and total length must match the file's records. The slot ranges must cover slots 0 to 16,383 exactly once.

pub(crate) mod record;

use std::collections::HashMap;
use std::io::{self, Read, Write};

use bytes::{Buf as _, BufMut as _, Bytes};
use haystack_client::{ClusterId, SlotRange};
use haystack_wire::ids::{HistoryId, Slot};
use haystack_wire::message::large::LARGE_ROW_LIMIT;
use haystack_wire::message::rows::Type;
use haystack_wire::slot::SLOTS;
use thiserror::Error;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::lines::Record;

/// The magic bytes that start every backup. The first byte is not ASCII, so a text file is not mistaken for a backup.
pub(crate) const MAGIC: &[u8; 16] = b"\x89HAYSTACK-BACKUP";
/// The format version that this release writes, and the highest that it reads.
const VERSION: u32 = 1;
/// The length of the magic bytes and the format version, excluding the checksum that follows them.
const PREAMBLE_BYTES: usize = MAGIC.len() + 4;
/// A block of records is closed at this size.
const BLOCK_BYTES: usize = 256 << 10;
/// The maximum payload size of an ordinary block.
const PAYLOAD_MAX: usize = 4 << 20;
/// The same after a [`LONG`] block. It leaves room to append the largest possible record to an almost full block.
const LONG_PAYLOAD_MAX: usize = PAYLOAD_MAX + LARGE_ROW_LIMIT;

const HEADER: u8 = 1;
const RECORDS: u8 = 2;
const TRAILER: u8 = 3;
/// An empty block that announces a long one. Older releases report it as too new, but the long block as damage.
const LONG: u8 = 4;

/// Where and when a backup was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The cluster of origin.
    pub cluster: ClusterId,
    /// The highest history ID of any partition. Every version that the cluster has issued is lower than the versions of
    /// any later history.
    pub history: HistoryId,
    /// The backup's point in time, or its start time if it is not a point-in-time backup. In milliseconds since 1970.
    pub created_ms: u64,
}

/// The number of keys, and the bytes of the keys, values and rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// All stored keys, including internal ones. A collection counts once.
    pub records: u64,
    /// The keys that clients see. The trailer does not hold this number.
    pub keys: u64,
    pub(crate) bytes: u64,
}

impl Totals {
    pub(crate) fn add(&mut self, record: &Record) {
        self.records += u64::from(record.is_last());
        self.keys += record.key_count();
        self.bytes += record.bytes() as u64;
    }
}

/// Describes a complete backup file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The backup's origin.
    pub header: Header,
    /// The size of its contents.
    pub totals: Totals,
    /// The last checksum, which depends on every byte and so identifies the backup.
    pub id: u64,
    /// The size of the file.
    pub(crate) file_bytes: u64,
    /// Whether this is a point-in-time backup: all keys are from one instant, and no transaction is included only in
    /// part.
    pub is_consistent: bool,
}

/// Why a file is not a usable backup.
#[derive(Debug, Error)]
pub(crate) enum Defect {
    #[error("{0}")]
    Unreadable(#[from] io::Error),
    #[error("it is empty. Use another backup")]
    Empty,
    #[error(
        "it is not a backup. Use `haystackctl load` for a dump or other records, and decompress a compressed backup first"
    )]
    Foreign,
    #[error(
        "it is truncated after {0} bytes, or a length in it is damaged. Copy it again, or use another backup"
    )]
    Truncated(u64),
    #[error("it is damaged at byte {0}: {1}. Copy it again, or use another backup")]
    Damaged(u64, &'static str),
    #[error("it was written by a newer release ({0} {1}). Upgrade haystackctl")]
    Newer(&'static str, u32),
}

/// Writes a backup. It is complete only after [`Self::finish`].
pub(crate) struct Writer<W> {
    out: W,
    /// Describes the file so far. Its ID is the latest checksum.
    summary: Summary,
    /// Encoded records that have not been written as a block yet.
    pending: Vec<u8>,
}

impl<W: Write> Writer<W> {
    /// Writes the start of a backup.
    pub(crate) fn new(mut out: W, header: Header) -> io::Result<Self> {
        let mut preamble = MAGIC.to_vec();
        preamble.put_u32_le(VERSION);
        let checksum = xxh3_64(&preamble);
        preamble.put_u64_le(checksum);
        out.write_all(&preamble)?;
        let file_bytes = preamble.len() as u64;
        let summary =
            Summary { header, totals: Totals::default(), id: checksum, file_bytes, is_consistent: false };
        let mut writer = Self { out, summary, pending: Vec::new() };
        writer.pending.put_slice(&header.cluster.0);
        writer.pending.put_u64_le(header.history.0);
        writer.pending.put_u64_le(header.created_ms);
        writer.write_block(HEADER)?;
        Ok(writer)
    }

    /// Writes the start of a point-in-time backup. Such a backup is marked by an initial empty block of records, which
    /// older releases accept but never write.
    pub(crate) fn consistent(out: W, header: Header) -> io::Result<Self> {
        let mut writer = Self::new(out, header)?;
        writer.summary.is_consistent = true;
        writer.write_block(RECORDS)?;
        Ok(writer)
    }

    /// Adds a record within the store's size limits. A part of a collection must be a result of `Part::split`.
    pub(crate) fn add(&mut self, record: &Record) -> io::Result<()> {
        record::encode(record, &mut self.pending);
        self.summary.totals.add(record);
        if self.pending.len() >= BLOCK_BYTES { self.write_block(RECORDS) } else { Ok(()) }
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.summary.totals
    }

    /// Writes the trailer and flushes. `scanned` are the slot ranges that were read to their end, in any order.
    pub(crate) fn finish(mut self, mut scanned: Vec<SlotRange>) -> io::Result<Summary> {
        scanned.sort_by_key(|range| range.first);
        if !covers_all_slots(&scanned) {
            return Err(io::Error::other("the scans did not cover every slot exactly once"));
        }
        if !self.pending.is_empty() {
            self.write_block(RECORDS)?;
        }
        self.pending.put_u64_le(self.summary.totals.records);
        self.pending.put_u64_le(self.summary.totals.bytes);
        for range in scanned {
            self.pending.put_u16_le(range.first.0);
            self.pending.put_u16_le(range.last.0);
        }
        self.write_block(TRAILER)?;
        self.out.flush()?;
        Ok(self.summary)
    }

    fn write_block(&mut self, kind: u8) -> io::Result<()> {
        if self.pending.len() > PAYLOAD_MAX {
            let long = std::mem::take(&mut self.pending);
            self.write_pending(LONG)?;
            self.pending = long;
        }
        self.write_pending(kind)
    }

    fn write_pending(&mut self, kind: u8) -> io::Result<()> {
        let mut prefix = [kind; 5];
        prefix[1..].copy_from_slice(&(self.pending.len() as u32).to_le_bytes());
        self.summary.id = chain(self.summary.id, &prefix, &self.pending);
        self.pending.put_u64_le(self.summary.id);
        self.out.write_all(&prefix)?;
        self.out.write_all(&self.pending)?;
        self.summary.file_bytes += (prefix.len() + self.pending.len()) as u64;
        self.pending.clear();
        Ok(())
    }
}

/// What a [`Reader`] found next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// The records of a block with a valid checksum. They share its memory.
    Records(Vec<Record>),
    /// The end of a complete, intact backup.
    End(Summary),
}

/// Reads and verifies a backup, one block at a time.
pub(crate) struct Reader<R> {
    blocks: Blocks<R>,
    pub(crate) header: Header,
    pub(crate) totals: Totals,
    is_consistent: bool,
    /// The type and the next offset of each collection that lacks its last part.
    open: HashMap<Vec<u8>, (Type, u64)>,
}

impl<R: Read> Reader<R> {
    /// Reads the start of a backup.
    pub(crate) fn new(input: R) -> Result<Self, Defect> {
        let mut blocks = Blocks::new(input)?;
        let start = blocks.offset;
        let header = match blocks.next()? {
            (HEADER, payload) => decode_header(payload),
            _ => None,
        };
        let header = header.ok_or(Defect::Damaged(start, "the header is invalid"))?;
        Ok(Self { blocks, header, totals: Totals::default(), is_consistent: false, open: HashMap::new() })
    }

    /// Whether the first block marks a point-in-time backup. The rest of the file is not verified.
    pub(crate) fn starts_consistent(mut self) -> Result<bool, Defect> {
        self.next().map(|_| self.is_consistent)
    }

    /// Reads the next block. Must not be called after the end or an error.
    pub(crate) fn next(&mut self) -> Result<Item, Defect> {
        let start = self.blocks.offset;
        match self.blocks.next()? {
            (RECORDS, payload) => {
                self.is_consistent |= payload.is_empty() && self.totals.records == 0;
                let records = record::decode(payload, start)?;
                for record in &records {
                    self.totals.add(record);
                    self.check_order(record, start)?;
                }
                Ok(Item::Records(records))
            }
            (TRAILER, payload) => self.end(start, payload).map(Item::End),
            (HEADER, _) => Err(Defect::Damaged(start, "there is a second header")),
            (kind, _) => Err(Defect::Newer("block type", kind.into())),
        }
    }

    /// Checks that a part of a collection follows the previous one.
    fn check_order(&mut self, Record { key, part, .. }: &Record, start: u64) -> Result<(), Defect> {
        let Some(part) = part else { return Ok(()) };
        if self.open.remove(&key[..]).unwrap_or((part.kind, 0)) != (part.kind, part.offset) {
            return Err(Defect::Damaged(start, "a part of a collection is missing"));
        }
        self.open.extend((!part.is_last).then(|| (key.to_vec(), (part.kind, part.end()))));
        Ok(())
    }

    fn end(&mut self, start: u64, trailer: Bytes) -> Result<Summary, Defect> {
        if !self.open.is_empty() {
            return Err(Defect::Damaged(start, "the last part of a collection is missing"));
        }
        let (records, bytes, scanned) =
            decode_trailer(trailer).ok_or(Defect::Damaged(start, "the trailer is invalid"))?;
        if (records, bytes) != (self.totals.records, self.totals.bytes) {
            return Err(Defect::Damaged(start, "the trailer's counts do not match the records"));
        }
        if !covers_all_slots(&scanned) {
            return Err(Defect::Damaged(start, "the trailer does not cover every slot exactly once"));
        }
        let file_bytes = self.blocks.offset;
        if !self.blocks.read_up_to(1)?.is_empty() {
            return Err(Defect::Damaged(file_bytes, "data follows the end of the backup"));
        }
        Ok(Summary {
            header: self.header,
            totals: self.totals,
            id: self.blocks.checksum,
            file_bytes,
            is_consistent: self.is_consistent,
        })
    }
}

/// Splits a backup into blocks and verifies their checksums.
struct Blocks<R> {
    input: R,
    offset: u64,
    checksum: u64,
}

impl<R: Read> Blocks<R> {
    fn new(input: R) -> Result<Self, Defect> {
        let mut blocks = Self { input, offset: 0, checksum: 0 };
        let mut preamble = blocks.read_up_to(MAGIC.len())?;
        if preamble.is_empty() {
            return Err(Defect::Empty);
        }
        if !MAGIC.starts_with(&preamble) {
            return Err(Defect::Foreign);
        }
        preamble.extend(blocks.read(PREAMBLE_BYTES - preamble.len())?);
        blocks.checksum = xxh3_64(&preamble);
        blocks.check(0)?;
        match (&preamble[MAGIC.len()..]).get_u32_le() {
            VERSION => Ok(blocks),
            version => Err(Defect::Newer("format version", version)),
        }
    }

    /// The type and payload of the next block.
    fn next(&mut self) -> Result<(u8, Bytes), Defect> {
        match self.next_within(PAYLOAD_MAX)? {
            (LONG, payload) if payload.is_empty() => self.next_within(LONG_PAYLOAD_MAX),
            block => Ok(block),
        }
    }

    fn next_within(&mut self, limit: usize) -> Result<(u8, Bytes), Defect> {
        let start = self.offset;
        let prefix = self.read(5)?;
        let len = (&prefix[1..]).get_u32_le() as usize;
        if len > limit {
            return Err(Defect::Damaged(start, "a block is too long"));
        }
        let payload = self.read(len)?;
        self.checksum = chain(self.checksum, &prefix, &payload);
        self.check(start)?;
        Ok((prefix[0], payload))
    }

    /// Reads a stored checksum and compares it with the computed one. `start` is the offset to report on a mismatch.
    fn check(&mut self, start: u64) -> Result<(), Defect> {
        let stored = self.read(8)?.get_u64_le();
        if stored == self.checksum {
            Ok(())
        } else {
            Err(Defect::Damaged(start, "a checksum does not match"))
        }
    }

    fn read(&mut self, len: usize) -> Result<Bytes, Defect> {
        let bytes = self.read_up_to(len)?;
        if bytes.len() == len { Ok(bytes.into()) } else { Err(Defect::Truncated(self.offset)) }
    }

    /// Reads up to `len` bytes. The buffer grows as data arrives, because `len` is not verified yet.
    fn read_up_to(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len.min(2 * BLOCK_BYTES));
        self.offset += (&mut self.input).take(len as u64).read_to_end(&mut bytes)? as u64;
        Ok(bytes)
    }
}

/// A block's checksum is seeded with the previous one, which exposes missing, repeated and reordered blocks.
fn chain(previous: u64, prefix: &[u8], payload: &[u8]) -> u64 {
    let mut hasher = Xxh3::with_seed(previous);
    hasher.update(prefix);
    hasher.update(payload);
    hasher.digest()
}

fn decode_header(mut payload: Bytes) -> Option<Header> {
    let mut cluster = ClusterId([0; 16]);
    payload.try_copy_to_slice(&mut cluster.0).ok()?;
    let history = HistoryId(payload.try_get_u64_le().ok()?);
    let created_ms = payload.try_get_u64_le().ok()?;
    // Reject a history number that is too high to be sent to a cluster.
    let is_valid = payload.is_empty() && history.0 <= haystack_wire::codec::VARINT_MAX;
    is_valid.then_some(Header { cluster, history, created_ms })
}

/// Returns the number of stored keys, their bytes, and the scanned slots.
fn decode_trailer(mut payload: Bytes) -> Option<(u64, u64, Vec<SlotRange>)> {
    let records = payload.try_get_u64_le().ok()?;
    let bytes = payload.try_get_u64_le().ok()?;
    let mut scanned = Vec::new();
    while !payload.is_empty() {
        let first = payload.try_get_u16_le().ok()?;
        let last = payload.try_get_u16_le().ok()?;
        scanned.push(SlotRange { first: Slot(first), last: Slot(last) });
    }
    Some((records, bytes, scanned))
}

/// Whether each range starts where the previous one ended, from the first slot to the last.
fn covers_all_slots(ranges: &[SlotRange]) -> bool {
    let follow = |next: u32, range: &SlotRange| {
        (u32::from(range.first.0) == next && range.first <= range.last).then(|| u32::from(range.last.0) + 1)
    };
    ranges.iter().try_fold(0, follow) == Some(SLOTS.into())
}

#[cfg(test)]
mod tests;
