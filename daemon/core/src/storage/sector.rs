//! The sectors of the log.
//!
//! A disk writes each sector atomically, but may write the sectors of a batch in any order. Every sector, even a blank
//! one, therefore has its own checksum. This distinguishes a torn write from damage: only a torn batch contains a valid
//! sector with older contents.
//!
//! | Offset | Field of a 512-byte sector |
//! |---|---|
//! | 0 | CRC-32 of the segment's number u64, the sector's offset in it u64, and bytes 4 to 511 |
//! | 4 | The extent's salt, u64 |
//! | 12 | The batch's number, u64 |
//! | 20 | u32: the length of the batch's payload. Bit 31 is set if the batch begins a transaction, and bit 30 if it ends one |
//! | 24 | The next 488 bytes of the payload, then zeros |
//!
//! A new segment is filled with *blank* sectors, which are zero apart from a valid CRC. A reused segment keeps its old
//! sectors.

use byteorder::{BigEndian, ByteOrder as _};
use bytes::{BufMut as _, Bytes};
use haystack_wire::codec::resize_zeroed;

pub(super) const SECTOR: usize = 512;
/// Batches are padded to a multiple of this size, so that a write never touches a page or physical sector of the
/// previous batch.
pub(super) const PAGE: u64 = 4096;
const HEADER: usize = 24;
const PAYLOAD: usize = SECTOR - HEADER;
const BEGINS: u32 = 1 << 31;
const ENDS: u32 = 1 << 30;

/// A batch's metadata, repeated in every sector of the batch. A blank sector has the default header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) salt: u64,
    pub(super) number: u64,
    /// Bytes of payload in the whole batch.
    pub(super) len: usize,
    /// Whether the batch is the first of a transaction.
    pub(super) begins: bool,
    /// Whether the batch is the last of a transaction.
    pub(super) ends: bool,
}

/// The unit of writing and syncing.
#[derive(Clone, Debug, Default)]
pub(super) struct Batch {
    pub(super) header: Header,
    /// The parts of the payload, which share long entries with the replicas' logs.
    pub(super) payload: Vec<Bytes>,
}

/// The bytes that a batch with this much payload occupies.
pub(super) fn padded(payload: usize) -> u64 {
    ((payload.div_ceil(PAYLOAD) * SECTOR) as u64).next_multiple_of(PAGE).max(PAGE)
}

/// The payload that fits into this many bytes.
pub(super) const fn capacity(bytes: u64) -> usize {
    bytes as usize / SECTOR * PAYLOAD
}

/// Encodes a batch as `size` bytes at `offset` of segment `file`.
pub(super) fn encode(batch: &Batch, file: u64, offset: u64, size: u64) -> Vec<u8> {
    let Header { salt, number, len, begins, ends } = batch.header;
    let mut header = [0; HEADER];
    let mut fields = &mut header[4..];
    fields.put_u64(salt);
    fields.put_u64(number);
    fields.put_u32(len as u32 | if begins { BEGINS } else { 0 } | if ends { ENDS } else { 0 });
    let mut out = Vec::with_capacity(size as usize);
    let mut parts = batch.payload.iter().map(|part| &part[..]);
    let mut part = parts.next();
    for offset in (offset..offset + size).step_by(SECTOR) {
        let end = out.len() + SECTOR;
        out.extend_from_slice(&header);
        while let Some(bytes) = part.filter(|_| out.len() < end) {
            let (fitting, rest) = bytes.split_at(bytes.len().min(end - out.len()));
            out.extend_from_slice(fitting);
            part = if rest.is_empty() { parts.next() } else { Some(rest) };
        }
        resize_zeroed(&mut out, end);
        let sector = &mut out[end - SECTOR..];
        let crc = checksum(sector, file, offset);
        BigEndian::write_u32(sector, crc);
    }
    out
}

/// The header and payload of the sector at `offset` of segment `file`, if it is intact.
pub(super) fn decode(sector: &[u8], file: u64, offset: u64) -> Option<(Header, &[u8])> {
    let word = BigEndian::read_u32(&sector[20..]);
    let header = Header {
        salt: BigEndian::read_u64(&sector[4..]),
        number: BigEndian::read_u64(&sector[12..]),
        len: (word & !(BEGINS | ENDS)) as usize,
        begins: word & BEGINS != 0,
        ends: word & ENDS != 0,
    };
    (BigEndian::read_u32(sector) == checksum(sector, file, offset)).then_some((header, &sector[HEADER..]))
}

/// A sector's checksum. It also covers the file number and offset, which detects misdirected writes.
fn checksum(sector: &[u8], file: u64, offset: u64) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update([file.to_be_bytes(), offset.to_be_bytes()].as_flattened());
    crc.update(&sector[4..]);
    crc.finalize()
}
