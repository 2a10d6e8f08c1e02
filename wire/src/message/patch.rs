//! Reads and writes parts of long strings (daemon/store/src/rows/patch.rs).
//!
//! A [`Patch`] has the tag and the bytes of an edit of a `List` with `Base::Own`, and [`Parts`] travel as an [`Excerpt`]. Both
//! have metadata that no collection can have: the bytes `bf ff ff ff`, followed by the string's length and growth as varints.
//!
//! - Each run of a patch is a row in `Index::Order`, which has an offset of 4 bytes as its subkey.
//! - A patch with a source begins with the byte 254, which is no type, and the source's key.
//! - A read asks for parts with `Selector::Parts`, for a key whose value it requests. The key's
//!   `Select::Range` selections then count bytes, up to 1 MiB each.
//! - For a string above 16 KiB, the answer has an empty value and an excerpt. Each range in it has an offset as its first
//!   rank, and one row with an empty subkey.
//!
//! A leader refuses a patch as `Malformed` if its key has another operation, or if it is part of a large commit. The patches
//! of one transaction may add 3.5 MiB.

use bytes::{BufMut, Bytes};

use super::expiry::Expiry;
use super::format::{Amount, Blob, Format, Many};
use super::limits::{KEY_LIMIT, LARGE_VALUE_LIMIT};
use super::metadata::{len_in, metadata_of};
use super::rows::{EDITED_ROWS_MAX, Excerpt, Found, Head, Index, ROW_BYTES_MAX, Row, Type};
use crate::codec::{Decode, DecodeError, Encode, Reader};

/// A string of up to this length is always returned whole.
pub const WHOLE_BYTES_MAX: usize = 16 << 10;
/// The most bytes in the strings that one transaction patches, if there are several. A replica may have to copy or hash them all.
pub const PATCHED_BYTES_MAX: usize = 32 << 20;

/// Bytes of a string, with the offset of the first.
pub type Run = (usize, Bytes);

/// Overwrites and extends a string, which gets a new version. It must be the only operation on its key in the transaction.
/// It has no effect on a key that is absent or a collection, or on a string that it does not [fit](Self::fits).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patch {
    /// Another key, whose string first replaces whatever this key holds. The rules of
    /// [`Base::Adopted`](super::rows::Base::Adopted) apply. If the source has no string that the patch fits, this key is
    /// deleted.
    pub source: Option<Bytes>,
    /// A shorter string is first padded with zeros to this length.
    pub len: usize,
    /// The most bytes that this adds. Leaders admit the patch on this figure.
    pub growth: usize,
    /// When the key expires.
    pub expiry: Expiry,
    /// The bytes to write, in this order. Each run ends at or before `len`.
    pub runs: Vec<Run>,
}

impl Patch {
    /// The type, the base and the mark of the metadata.
    const START: [u8; 6] = [2, 2, 0xbf, 0xff, 0xff, 0xff];
    const SOURCE_MARK: u8 = 254;
    const SOURCE: Blob = Blob(KEY_LIMIT);

    /// Whether the bytes after the tag of an edit are those of a patch.
    pub(super) fn matches(bytes: &[u8]) -> bool {
        bytes.starts_with(&Self::START) || bytes.first() == Some(&Self::SOURCE_MARK)
    }

    /// The index and the subkey of each row of the edit whose bytes the patch has.
    pub fn encoded_rows(&self) -> impl Iterator<Item = (Index, [u8; 4])> {
        self.runs.iter().map(|(offset, _)| (Index::Order, (*offset as u32).to_be_bytes()))
    }

    /// Whether a string of this length is not empty, and would gain no more than the patch's growth.
    pub const fn fits(&self, len: usize) -> bool {
        len > 0 && self.len <= len + self.growth
    }

    /// Applies the patch to the bytes of a string.
    pub fn apply(&self, value: &mut Vec<u8>) {
        value.resize(self.len.max(value.len()), 0);
        for (offset, bytes) in &self.runs {
            value[*offset..][..bytes.len()].copy_from_slice(bytes);
        }
    }
}

/// The format of a run.
struct AsRow;

const RUNS: Many<AsRow> = Many::of(EDITED_ROWS_MAX, 3, AsRow);
const RUN_BYTES: Blob = Blob(ROW_BYTES_MAX);

impl Format<Run> for AsRow {
    fn len(&self, (_, bytes): &Run) -> usize {
        7 + RUN_BYTES.len(bytes)
    }
    fn put<B: BufMut>(&self, (offset, bytes): &Run, out: &mut B) {
        // The index, the length of the subkey, the subkey, and the flag of a value.
        out.put_slice(&[2, 4]);
        out.put_u32(*offset as u32);
        out.put_u8(1);
        RUN_BYTES.put(bytes, out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Run, DecodeError> {
        let &[2, 4, a, b, c, d, 1] = reader.take(7, field)? else { return Err(DecodeError::Invalid(field)) };
        Ok((u32::from_be_bytes([a, b, c, d]) as usize, RUN_BYTES.get(reader, field)?))
    }
}

impl Encode for Patch {
    fn encode<B: BufMut>(&self, out: &mut B) {
        if let Some(source) = &self.source {
            out.put_u8(Self::SOURCE_MARK);
            Self::SOURCE.put(source, out);
        }
        out.put_slice(&Self::START);
        Amount.put(&(self.len as u64), out);
        Amount.put(&(self.growth as u64), out);
        self.expiry.encode(out);
        RUNS.put(&self.runs, out);
    }

    fn encoded_len(&self) -> usize {
        let lengths = Amount.len(&(self.len as u64)) + Amount.len(&(self.growth as u64));
        let source = self.source.as_ref().map_or(0, |source| 1 + Self::SOURCE.len(source));
        source + Self::START.len() + lengths + self.expiry.encoded_len() + RUNS.len(&self.runs)
    }
}

impl Decode for Patch {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let has_source = reader.rest().first() == Some(&Self::SOURCE_MARK);
        reader.take(has_source.into(), "Patch")?;
        let source = has_source.then(|| Self::SOURCE.get(reader, "Patch.source")).transpose()?;
        if reader.take(Self::START.len(), "Patch")? != Self::START {
            return Err(DecodeError::Invalid("Patch"));
        }
        let len = reader.size(LARGE_VALUE_LIMIT, "Patch.len")?;
        let growth = reader.size(len, "Patch.growth")?;
        let expiry = Expiry::decode(reader)?;
        let runs: Vec<Run> = RUNS.get(reader, "Patch.runs")?;
        if runs.iter().any(|(offset, bytes)| offset + bytes.len() > len) {
            return Err(DecodeError::Invalid("Patch.runs"));
        }
        Ok(Self { source, len, growth, expiry, runs })
    }
}

/// What a read returns in place of a long string's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parts {
    /// The string's length.
    pub len: usize,
    /// The bytes that the key's `Select::Range` selections name, as far as the answer has room.
    pub runs: Vec<Run>,
}

impl Parts {
    /// The parts for which an excerpt stands, if any.
    pub fn of(excerpt: &Excerpt) -> Option<Self> {
        let len = len_in(&excerpt.head.metadata)?;
        let run = |found: &Found| {
            let Found::Rows { first, rows, .. } = found else { return None };
            Some((*first as usize, rows.first()?.value.clone()))
        };
        Some(Self { len: len as usize, runs: excerpt.found.iter().filter_map(run).collect() })
    }

    /// The excerpt that stands for these parts of the key at this position.
    pub fn into_excerpt(self, key: u32) -> Excerpt {
        let metadata = metadata_of(self.len as u32);
        let found = |(offset, value): Run| Found::Rows {
            index: Index::Order,
            first: offset as u64,
            rows: vec![Row { subkey: Bytes::new(), value }],
        };
        let head = Head { kind: Type::List, metadata, names: 0, order: 0, bytes: 0 };
        Excerpt { key, head, found: self.runs.into_iter().map(found).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode_whole, encode_whole};
    use crate::message::data::Action;

    fn patch() -> Patch {
        let runs = vec![(1, "xy".into()), (5, "z".into())];
        Patch { source: None, len: 6, growth: 3, expiry: Expiry::Keep, runs }
    }

    #[test]
    fn a_patch_pads_and_overwrites_but_never_shortens() {
        for (old, new) in [("abc", "axy\0\0z"), ("abcdefgh", "axydezgh")] {
            let mut value = Vec::from(old);
            patch().apply(&mut value);
            assert_eq!(value, new.as_bytes());
        }
    }

    #[test]
    fn patches_and_parts_keep_their_encodings() {
        let bytes = encode_whole(&patch());
        let golden =
            b"\x02\x02\xbf\xff\xff\xff\x06\x03\x01\x02\x02\x04\0\0\0\x01\x01\x02xy\x02\x04\0\0\0\x05\x01\x01z";
        assert_eq!(bytes, &golden[..]);
        assert_eq!(decode_whole(&bytes, "patch"), Ok(patch()));

        let moving = Action::Patch(Box::new(Patch { source: Some("k".into()), ..patch() }));
        let bytes = encode_whole(&moving);
        assert_eq!(bytes, [&b"\x08\xfe\x01k"[..], golden].concat());
        assert_eq!(decode_whole(&bytes, "action"), Ok(moving));

        let parts = Parts { len: 9, runs: vec![(7, "x".into())] };
        let bytes = encode_whole(&parts.clone().into_excerpt(3));
        assert_eq!(bytes, &b"\x03\x02\xbf\xff\xff\xff\x09\0\0\0\0\x01\x03\x02\x07\x01\0\x01x"[..]);
        assert_eq!(Parts::of(&decode_whole(&bytes, "excerpt").unwrap()), Some(parts));
    }

    #[test]
    fn no_patch_exceeds_its_length_or_the_longest_string() {
        for (len, is_valid) in [(6, true), (5, false), (LARGE_VALUE_LIMIT + 1, false)] {
            let action = Action::Patch(Box::new(Patch { len, ..patch() }));
            assert_eq!(decode_whole(&encode_whole(&action), "action").ok(), is_valid.then_some(action));
        }
    }
}
