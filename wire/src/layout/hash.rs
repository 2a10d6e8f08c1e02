//! A hash has one row per field in [`Index::Names`](crate::message::rows::Index::Names).
//!
//! The row's value is the field's *ordinal* as a varint, the length-prefixed part of the field that the subkey lacks,
//! and the field's value. Ordinals count insertions, because Redis lists a small hash in that order. The metadata is the
//! next ordinal.
//!
//! A field that expires also has a row with the same subkey in [`Index::Deadlines`](crate::message::rows::Index::Deadlines).
//! Its value is an encoded [`Expiry`]. In an edit, it means the same as for a key. In a read, it has the time that remains,
//! and at least 1 ms.

use bytes::Bytes;

use super::names;
use crate::codec::{Decode as _, Reader, encode_whole, put_bytes, put_varint, varint_len};
use crate::message::data::Expiry;
use crate::message::rows::Row;

/// A field and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The number of fields that were inserted before this one.
    pub ordinal: u32,
    /// The field's name.
    pub name: Bytes,
    /// The field's value.
    pub value: Bytes,
}

impl Field {
    /// The value of the field's row, whose subkey is [`names::subkey`] of its name.
    pub fn row_value(&self) -> Bytes {
        let ordinal = self.ordinal.into();
        let tail = names::tail(&self.name);
        let framing = varint_len(ordinal) + varint_len(tail.len() as u64);
        let mut value = Vec::with_capacity(framing + tail.len() + self.value.len());
        put_varint(&mut value, ordinal);
        put_bytes(&mut value, &tail);
        value.extend_from_slice(&self.value);
        value.into()
    }

    /// Decodes a row.
    pub fn from_row(row: &Row) -> Self {
        let mut reader = Reader::new(&row.value);
        let ordinal = reader.varint("ordinal").unwrap_or(0) as u32;
        let tail = reader.size(row.value.len(), "tail").and_then(|len| reader.take(len, "tail"));
        let name = names::name(&row.subkey, tail.unwrap_or_default());
        Self { ordinal, name, value: row.value.slice_ref(reader.rest()) }
    }
}

/// The value of a field's row, as it would be if the field's value were empty.
pub fn without_value(row_value: &[u8]) -> &[u8] {
    let mut reader = Reader::new(row_value);
    let len = reader.varint("ordinal").and_then(|_| reader.size(row_value.len(), "tail"));
    let tail = len.and_then(|len| reader.take(len, "tail"));
    &row_value[..row_value.len() - tail.map_or(0, |_| reader.remaining())]
}

/// The ordinal in the value of a field's row.
pub fn ordinal_of(row_value: &[u8]) -> u32 {
    Reader::new(row_value).varint("ordinal").unwrap_or(0) as u32
}

/// The value of the row that gives a field this expiry. `None` if the expiry has no time to live.
pub fn deadline_value(expiry: Expiry) -> Option<Bytes> {
    expiry.new_ttl_ms().map(|_| encode_whole(&expiry))
}

/// Reverses [`deadline_value`]. A field with an invalid row does not expire.
pub fn expiry_of(deadline_value: Option<&[u8]>) -> Expiry {
    let expiry = deadline_value.and_then(|value| Expiry::decode(&mut Reader::new(value)).ok());
    expiry.filter(|expiry| expiry.new_ttl_ms().is_some()).unwrap_or(Expiry::Never)
}

/// The metadata of a hash whose next field gets this ordinal. Ordinals wrap around.
pub fn metadata(next_ordinal: u32) -> Bytes {
    Bytes::copy_from_slice(&next_ordinal.to_be_bytes())
}

/// Reverses [`metadata`].
pub fn next_ordinal(metadata: &[u8]) -> u32 {
    metadata.first_chunk().map_or(0, |ordinal| u32::from_be_bytes(*ordinal))
}
