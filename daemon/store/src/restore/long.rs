//! Joins the pieces of long values.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{Decode as _, Reader};
use haystack_wire::ids::Version;

use super::RestoreError;
use crate::tree::COPIED_MAX;

#[derive(Debug)]
struct Incomplete {
    key: Bytes,
    version: Version,
    len: usize,
    bytes: Vec<u8>,
}

/// The number of a table, and the end of one of its ranges.
type Range = (Option<u32>, Option<Bytes>);

/// The values whose first pieces have arrived. Each range has at most one.
#[derive(Debug, Default)]
pub(super) struct LongValues(BTreeMap<Range, Incomplete>);

impl LongValues {
    /// Adds the piece at `offset` of a value of at most `limit` bytes. Returns the value once it is complete.
    pub(super) fn push(
        &mut self,
        range: Range,
        key: &Bytes,
        offset: usize,
        limit: usize,
        reader: &mut Reader<'_>,
    ) -> Result<Option<(Version, Bytes)>, RestoreError> {
        let mut value = match self.0.remove(&range) {
            Some(value) => value,
            None => {
                let version = Version::decode(reader)?;
                let len = reader.size(limit, "value")?;
                Incomplete { key: key.clone(), version, len, bytes: Vec::with_capacity(len) }
            }
        };
        let piece = reader.rest();
        let is_next = value.key == key && offset == value.bytes.len();
        if !is_next || value.len <= COPIED_MAX || offset + piece.len() > value.len {
            return Err(RestoreError::Malformed("invalid piece of a long value"));
        }
        value.bytes.extend_from_slice(piece);
        if value.bytes.len() == value.len {
            return Ok(Some((value.version, value.bytes.into())));
        }
        self.0.insert(range, value);
        Ok(None)
    }
}
