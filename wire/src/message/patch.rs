//! Reads and writes parts of long strings (daemon/store/src/rows/patch.rs).
//!
//! The client's API allows no new variant of [`Action`](super::data::Action) or [`Found`]. A [`Patch`] therefore travels as
//! an [`Edit`], and [`Parts`] as an [`Excerpt`], with metadata that no collection can have.
//!
//! On the wire, that metadata is the bytes `bf ff ff ff`, followed by the string's length and growth as varints. The type is
//! `List`.
//!
//! - A patch is an edit with `Base::Own`. Each row is in `Index::Order`, has an offset of 4 bytes as its subkey, and holds
//!   the bytes to write there.
//! - A read asks for parts with `Selector::Parts`, for a key whose value it requests. The key's
//!   `Select::Range` selections then count bytes, up to 1 MiB each.
//! - For a string above 16 KiB, the answer has an empty value and an excerpt. Each range in it has an offset as its first
//!   rank, and one row with an empty subkey.
//!
//! A leader refuses a patch as `Malformed` if its key has another operation, or if it is part of a large commit. The patches
//! of one transaction may add 3.5 MiB.

use bytes::Bytes;

use super::expiry::Expiry;
use super::metadata::{lengths_in, metadata_of};
use super::rows::{Base, Edit, Excerpt, Found, Head, Index, Row, RowState, Type};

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
    /// Whether an edit stands for a patch.
    #[inline]
    pub fn is(edit: &Edit) -> bool {
        lengths_in(&edit.metadata).is_some()
    }

    /// The patch for which an edit stands, if any. Rows that are no valid runs are ignored.
    #[inline]
    pub fn of(edit: &Edit) -> Option<Self> {
        let [len, growth] = lengths_in(&edit.metadata)?.map(|length| length as usize);
        let run = |row: &RowState| {
            let offset = u32::from_be_bytes(row.subkey[..].try_into().ok()?) as usize;
            row.value.clone().filter(|bytes| offset + bytes.len() <= len).map(|bytes| (offset, bytes))
        };
        Some(Self { len, growth, expiry: edit.expiry, runs: edit.rows.iter().filter_map(run).collect() })
    }

    /// The edit that stands for this patch.
    pub fn into_edit(self) -> Box<Edit> {
        let row = |(offset, bytes): Run| RowState {
            index: Index::Order,
            subkey: Bytes::copy_from_slice(&(offset as u32).to_be_bytes()),
            value: Some(bytes),
        };
        Box::new(Edit {
            kind: Type::List,
            base: Base::Own,
            metadata: metadata_of([self.len as u32, self.growth as u32]),
            expiry: self.expiry,
            rows: self.runs.into_iter().map(row).collect(),
        })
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
        let [len, _] = lengths_in(&excerpt.head.metadata)?;
        let run = |found: &Found| {
            let Found::Rows { first, rows, .. } = found else { return None };
            Some((*first as usize, rows.first()?.value.clone()))
        };
        Some(Self { len: len as usize, runs: excerpt.found.iter().filter_map(run).collect() })
    }

    /// The excerpt that stands for these parts of the key at this position.
    pub fn into_excerpt(self, key: u32) -> Excerpt {
        let metadata = metadata_of([self.len as u32, 0]);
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
    use crate::message::limits::{LARGE_VALUE_LIMIT, METADATA_BYTES_MAX};

    fn patch() -> Patch {
        Patch { len: 6, growth: 3, expiry: Expiry::Keep, runs: vec![(1, "xy".into()), (5, "z".into())] }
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
        let bytes = encode_whole(&*patch().into_edit());
        let golden =
            b"\x02\x02\xbf\xff\xff\xff\x06\x03\x01\x02\x02\x04\0\0\0\x01\x01\x02xy\x02\x04\0\0\0\x05\x01\x01z";
        assert_eq!(bytes, &golden[..]);
        assert_eq!(Patch::of(&decode_whole(&bytes, "edit").unwrap()), Some(patch()));

        let parts = Parts { len: 9, runs: vec![(7, "x".into())] };
        let bytes = encode_whole(&parts.clone().into_excerpt(3));
        assert_eq!(bytes, &b"\x03\x02\xbf\xff\xff\xff\x09\0\0\0\0\x01\x03\x02\x07\x01\0\x01x"[..]);
        assert_eq!(Parts::of(&decode_whole(&bytes, "excerpt").unwrap()), Some(parts));
    }

    #[test]
    fn no_collection_is_a_patch_and_no_patch_exceeds_its_length() {
        let mut edit = patch().into_edit();
        edit.metadata.truncate(METADATA_BYTES_MAX);
        assert!(!Patch::is(&decode_whole(&encode_whole(&*edit), "edit").unwrap()));
        assert_eq!(Patch::of(&Patch { len: 5, ..patch() }.into_edit()).unwrap().runs, [(1, "xy".into())]);
        let long = Patch { len: LARGE_VALUE_LIMIT + 1, ..patch() }.into_edit();
        assert!(decode_whole::<Edit>(&encode_whole(&*long), "edit").is_err());
    }
}
