//! The format of an edit's or an excerpt's metadata, which also tells a [long string](super::patch) from a collection.

use bytes::{BufMut, Bytes};

use super::format::{Amount, Blob, Format};
use super::limits::{LARGE_VALUE_LIMIT, METADATA_BYTES_MAX};
use crate::codec::{DecodeError, Reader};

/// In memory, a string's metadata starts with these bytes, and so is longer than a collection's.
const PREFIX: [u8; METADATA_BYTES_MAX] = [u8::MAX; METADATA_BYTES_MAX];
/// On the wire, it starts with these: a length that exceeds every message, so earlier releases refuse it.
const MARK: [u8; 4] = [0xbf, 0xff, 0xff, 0xff];

pub(super) fn metadata_of(lengths: [u32; 2]) -> Bytes {
    [&PREFIX[..], lengths.map(u32::to_be_bytes).as_flattened()].concat().into()
}

/// The length and the growth in a string's metadata.
#[inline]
pub(super) fn lengths_in(metadata: &[u8]) -> Option<[u32; 2]> {
    let ([len, growth], []) = metadata.strip_prefix(&PREFIX)?.as_chunks() else { return None };
    Some([*len, *growth].map(u32::from_be_bytes))
}

/// The format of the metadata of a collection or a string.
pub(super) struct Metadata;

impl Format<Bytes> for Metadata {
    fn len(&self, value: &Bytes) -> usize {
        match lengths_in(value) {
            Some([len, growth]) => MARK.len() + Amount.len(&len) + Amount.len(&growth),
            None => Blob(METADATA_BYTES_MAX).len(value),
        }
    }
    fn put<B: BufMut>(&self, value: &Bytes, out: &mut B) {
        let Some(lengths) = lengths_in(value) else { return Blob(METADATA_BYTES_MAX).put(value, out) };
        out.put_slice(&MARK);
        lengths.iter().for_each(|length| Amount.put(length, out));
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Bytes, DecodeError> {
        if !reader.rest().starts_with(&MARK) {
            return Blob(METADATA_BYTES_MAX).get(reader, field);
        }
        reader.take(MARK.len(), field)?;
        let len = reader.size(LARGE_VALUE_LIMIT, field)?;
        let growth = reader.size(len, field)?;
        Ok(metadata_of([len as u32, growth as u32]))
    }
}
