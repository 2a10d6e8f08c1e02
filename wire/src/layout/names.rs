//! The subkeys of [`Index::Names`](crate::message::rows::Index::Names), and the rows of sets.
//!
//! A subkey is a 32-bit hash of the field or member, and then that name. The hash orders the rows, so a scan can resume
//! from a number. The name makes the subkey unique, so hash collisions do no harm.

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use xxhash_rust::xxh3::xxh3_64;

use crate::message::rows::Row;

const HASH_BYTES: usize = 4;
/// A subkey holds this many bytes of a longer name, and then its SHA-256 digest. The row's value holds the rest.
const INLINE_BYTES_MAX: usize = 64;

/// `prefix` and `name`, of which the bytes beyond `limit` are replaced by the digest of the whole name.
pub(super) fn shortened(prefix: &[u8], name: &[u8], limit: usize) -> Bytes {
    if name.len() <= limit {
        [prefix, name].concat().into()
    } else {
        [prefix, &name[..limit], digest(&SHA256, name).as_ref()].concat().into()
    }
}

/// The part of a name that [`shortened`] omits.
pub(super) fn omitted(name: &Bytes, limit: usize) -> Bytes {
    name.slice(name.len().min(limit)..)
}

/// Reverses [`shortened`], given the omitted bytes.
pub(super) fn restored(subkey: &Bytes, prefix: usize, limit: usize, omitted: &[u8]) -> Bytes {
    let start = subkey.slice(subkey.len().min(prefix)..subkey.len().min(prefix + limit));
    if omitted.is_empty() { start } else { [&start, omitted].concat().into() }
}

/// The subkey of a field or member.
pub fn subkey(name: &[u8]) -> Bytes {
    shortened(&(xxh3_64(name) as u32).to_be_bytes(), name, INLINE_BYTES_MAX)
}

/// The hash at the start of a subkey.
pub fn hash_of(subkey: &[u8]) -> u32 {
    subkey.first_chunk().map_or(0, |hash| u32::from_be_bytes(*hash))
}

/// The lowest possible subkey with this hash.
pub fn first_with_hash(hash: u32) -> Bytes {
    Bytes::copy_from_slice(&hash.to_be_bytes())
}

/// The part of a name that its subkey lacks.
pub(super) fn tail(name: &Bytes) -> Bytes {
    omitted(name, INLINE_BYTES_MAX)
}

/// The name with this subkey and [`tail`].
pub(super) fn name(subkey: &Bytes, tail: &[u8]) -> Bytes {
    restored(subkey, HASH_BYTES, INLINE_BYTES_MAX, tail)
}

/// The row of a set's member.
pub fn set_row(member: &Bytes) -> Row {
    Row { subkey: subkey(member), value: tail(member) }
}

/// The member in a row of a set.
pub fn set_member(row: &Row) -> Bytes {
    name(&row.subkey, &row.value)
}
