//! Joins the pieces of long values.
//!
//! A value that no log entry could hold (above 3 MiB) has one buffer, which readers, frozen states and the watch history
//! share. It is hashed once, when it is stored, and the digest covers that hash. Snapshots and checkpoints carry such a
//! value in pieces of its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{Decode as _, DecodeError, Reader};
use haystack_wire::ids::Version;

use super::RestoreError;
use crate::frozen::PATCHED;
use crate::tree::{COPIED_MAX, PATCHED_MIN};

/// Decodes the length of a value of at most `limit` bytes, and whether the value is a patched one.
#[inline]
pub(super) fn decode_len(reader: &mut Reader<'_>, limit: usize) -> Result<(usize, bool), DecodeError> {
    match reader.size(PATCHED + limit, "value")? {
        len if len <= limit => Ok((len, false)),
        marked if marked >= PATCHED + PATCHED_MIN => Ok((marked - PATCHED, true)),
        _ => Err(DecodeError::TooLong("value")),
    }
}

#[derive(Debug)]
struct Incomplete {
    key: Bytes,
    version: Version,
    len: usize,
    is_patched: bool,
    bytes: Vec<u8>,
}

/// The number of a table, and the end of one of its ranges.
type Range = (Option<u32>, Option<Bytes>);

/// The values whose first pieces have arrived. Each range has at most one.
#[derive(Debug, Default)]
pub(super) struct LongValues(BTreeMap<Range, Incomplete>);

impl LongValues {
    /// The bytes that have arrived.
    pub(super) fn bytes(&self) -> u64 {
        self.0.values().map(|value| value.bytes.len() as u64).sum()
    }

    /// Adds the piece at `offset` of a value of at most `limit` bytes. Returns the value once it is complete, and
    /// whether it is a patched one.
    pub(super) fn push(
        &mut self,
        range: Range,
        key: &Bytes,
        offset: usize,
        limit: usize,
        reader: &mut Reader<'_>,
    ) -> Result<Option<(Version, Bytes, bool)>, RestoreError> {
        let mut value = match self.0.remove(&range) {
            Some(value) => value,
            None => {
                let version = Version::decode(reader)?;
                let (len, is_patched) = decode_len(reader, limit)?;
                Incomplete { key: key.clone(), version, len, is_patched, bytes: Vec::with_capacity(len) }
            }
        };
        let piece = reader.rest();
        let is_next = value.key == key && offset == value.bytes.len();
        if !is_next || value.len <= COPIED_MAX || offset + piece.len() > value.len {
            return Err(RestoreError::Malformed("invalid piece of a long value"));
        }
        value.bytes.extend_from_slice(piece);
        if value.bytes.len() == value.len {
            return Ok(Some((value.version, value.bytes.into(), value.is_patched)));
        }
        self.0.insert(range, value);
        Ok(None)
    }
}
