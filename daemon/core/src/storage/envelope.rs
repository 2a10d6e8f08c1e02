//! The frame around a manifest and around each part of a checkpoint: magic, length, body, CRC-32 of all three.
//!
//! Every format version uses this frame, so the CRC can be checked first. A flipped bit in the version number is
//! therefore reported as damage, and not mistaken for a newer release.
//!
//! | Offset | Field |
//! |---|---|
//! | 0 | Magic: `haystack-mani-1\n`, `haystack-stmp-1\n` or `haystack-ckpt-1\n` |
//! | 16 | Length of the body, u32 |
//! | 20 | Body |
//! | 20 + length | CRC-32 of everything before, u32 |
//!
//! A frame is at most 16 MiB, excluding its checksum.

use byteorder::{BigEndian, ByteOrder as _};
use bytes::{BufMut as _, Bytes};
use haystack_wire::codec::{Decode, Encode, decode_whole};
use haystack_wire::message::MESSAGE_LIMIT;

use super::disk::{Disk, Error};

/// The kind of file, then its version and a newline.
pub(super) type Magic = [u8; 16];

const KIND_BYTES: usize = 14;
const HEAD_BYTES: usize = size_of::<Magic>() + 4;
const CRC_BYTES: usize = 4;

pub(super) fn len(body: &impl Encode) -> usize {
    HEAD_BYTES + body.encoded_len() + CRC_BYTES
}

pub(super) fn put(magic: &Magic, body: &impl Encode, out: &mut Vec<u8>) {
    let start = out.len();
    out.reserve(len(body));
    out.put_slice(magic);
    out.put_u32(body.encoded_len() as u32);
    body.encode(out);
    out.put_u32(crc32fast::hash(&out[start..]));
}

/// Reads the frame at `offset`, and advances `offset` past it.
pub(super) fn read<T: Decode>(
    disk: &mut dyn Disk,
    path: &str,
    magic: &Magic,
    offset: &mut u64,
) -> Result<T, Error> {
    let mut frame = vec![0; HEAD_BYTES];
    disk.read(path, *offset, &mut frame).map_err(Error::reading(path))?;
    let end = HEAD_BYTES + BigEndian::read_u32(&frame[magic.len()..]) as usize;
    if frame[..KIND_BYTES] != magic[..KIND_BYTES] || end > MESSAGE_LIMIT {
        return Err(Error::damaged(path, format_args!("invalid header at byte {offset}")));
    }
    // Check the length against the file size first, so that a damaged length cannot cause a large allocation.
    if disk.size(path).map_err(Error::reading(path))? < *offset + (end + CRC_BYTES) as u64 {
        return Err(Error::damaged(path, "it is truncated"));
    }
    frame.resize(end + CRC_BYTES, 0);
    disk.read(path, *offset + HEAD_BYTES as u64, &mut frame[HEAD_BYTES..]).map_err(Error::reading(path))?;
    if crc32fast::hash(&frame[..end]) != BigEndian::read_u32(&frame[end..]) {
        return Err(Error::damaged(path, format_args!("checksum mismatch at byte {offset}")));
    }
    if !frame.starts_with(magic) {
        return Err(Error::Newer { path: path.to_owned() });
    }
    *offset += frame.len() as u64;
    decode_whole(&Bytes::from(frame).slice(HEAD_BYTES..end), "frame")
        .map_err(|error| Error::damaged(path, error))
}
