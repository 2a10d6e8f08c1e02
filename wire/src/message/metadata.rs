//! The format of an excerpt's metadata, which also tells a [long string](super::patch) from a collection.

use bytes::{BufMut, Bytes};

use super::format::{Amount, Blob, Format};
use super::limits::{LARGE_VALUE_LIMIT, METADATA_BYTES_MAX};
use crate::codec::{DecodeError, Reader};

/// In memory, a string's metadata starts with these bytes, and so is longer than a collection's.
const PREFIX: [u8; METADATA_BYTES_MAX] = [u8::MAX; METADATA_BYTES_MAX];
/// On the wire, it starts with these: a length that exceeds every message, so earlier releases refuse it.
const MARK: [u8; 4] = [0xbf, 0xff, 0xff, 0xff];

pub(super) fn metadata_of(len: u32) -> Bytes {
    [&PREFIX[..], &len.to_be_bytes()].concat().into()
}

/// The length in a string's metadata.
#[inline]
pub(super) fn len_in(metadata: &[u8]) -> Option<u32> {
    metadata.strip_prefix(&PREFIX)?.try_into().ok().map(u32::from_be_bytes)
}

/// The format of the metadata of a collection or a string.
pub(super) struct Metadata;

impl Format<Bytes> for Metadata {
    fn len(&self, value: &Bytes) -> usize {
        match len_in(value) {
            Some(len) => MARK.len() + Amount.len(&len) + 1,
            None => Blob(METADATA_BYTES_MAX).len(value),
        }
    }
    fn put<B: BufMut>(&self, value: &Bytes, out: &mut B) {
        let Some(len) = len_in(value) else { return Blob(METADATA_BYTES_MAX).put(value, out) };
        out.put_slice(&MARK);
        Amount.put(&len, out);
        // Only a patch has a growth.
        out.put_u8(0);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Bytes, DecodeError> {
        if !reader.rest().starts_with(&MARK) {
            return Blob(METADATA_BYTES_MAX).get(reader, field);
        }
        reader.take(MARK.len(), field)?;
        let len = reader.size(LARGE_VALUE_LIMIT, field)?;
        reader.size(0, field)?;
        Ok(metadata_of(len as u32))
    }
}
