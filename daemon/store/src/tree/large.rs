//! Records that are too large for a block.

use bytes::Bytes;
use haystack_wire::ids::{GroupId, LogIndex, Version};
use xxhash_rust::xxh3::xxh3_64;

use super::{COPIED_MAX, Column, Name};
use crate::digest::{BlockSum, Term};

/// An out-of-line record. Readers and other trees share its buffers. The key has a separate buffer, because values often
/// have round sizes that fill a size class of the allocator exactly.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Large {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) version: Version,
    pub(super) column: Column,
    hash: Hash,
}

/// What a large record remembers, so that its value is not hashed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hash {
    None,
    /// The hash of a value beyond [`COPIED_MAX`].
    Value([u8; 8]),
    /// The term in the digest of a shorter value, which is valid only with the record's version.
    Term(Term),
    /// The value was last changed by a patch. Unlike the other variants, this is a part of the replicated state.
    Patched(BlockSum),
}

impl Large {
    /// A record that shares a value beyond [`COPIED_MAX`], for [`Contents::Shared`](super::Contents::Shared). If `known` has the same buffer, its hash is reused.
    pub(crate) fn new(key: &[u8], value: &Bytes, known: Option<&Self>) -> Self {
        let hash = match known {
            Some(known @ Self { hash: Hash::Value(_), .. }) if core::ptr::eq(&*known.value, &**value) => {
                known.hash
            }
            _ => Hash::Value(xxh3_64(value).to_le_bytes()),
        };
        Self::with_hash(key, value, hash)
    }

    /// A record with a patched value of at least [`PATCHED_MIN`](super::PATCHED_MIN) bytes.
    pub(crate) fn patched(key: &[u8], value: &Bytes, sum: BlockSum) -> Self {
        Self::with_hash(key, value, Hash::Patched(sum))
    }

    pub(super) const fn block_sum(&self) -> Option<BlockSum> {
        if let Hash::Patched(sum) = self.hash { Some(sum) } else { None }
    }

    /// Like [`Self::new`], but the value's length stands for its hash.
    pub(crate) fn unhashed(key: &[u8], value: &Bytes) -> Self {
        Self::with_hash(key, value, Hash::Value((value.len() as u64).to_le_bytes()))
    }

    /// A record with a value of at most [`COPIED_MAX`] bytes, which remembers its `term` in the digest.
    pub(crate) fn with_term(key: &[u8], term: Term, value: Bytes, version: Version) -> Self {
        let key = Bytes::copy_from_slice(key);
        Self { key, hash: Hash::Term(term), value, version, column: Column::Main }
    }

    /// The remembered term in the digest, if the record is stored with this version.
    #[inline]
    pub(crate) fn term(&self, version: Version) -> Option<Term> {
        match self.hash {
            Hash::Term(term) if version == self.version => Some(term),
            _ => None,
        }
    }

    fn with_hash(key: &[u8], value: &Bytes, hash: Hash) -> Self {
        let version = Version { group: GroupId(0), index: LogIndex::ZERO };
        Self { key: Bytes::copy_from_slice(key), value: value.clone(), version, column: Column::Main, hash }
    }

    /// A record with a copy of a value of at most [`COPIED_MAX`] bytes.
    pub(super) fn copied(Name { key, column }: Name<'_>, version: Version, value: &[u8]) -> Self {
        debug_assert!(value.len() <= COPIED_MAX, "a longer value needs its hash");
        let [key, value] = [key, value].map(Bytes::copy_from_slice);
        Self { key, value, version, column, hash: Hash::None }
    }

    /// A record that shares the buffers of this one.
    pub(super) fn shared(&self, column: Column, version: Version) -> Self {
        let hash = match self.hash {
            Hash::Term(_) if version != self.version => Hash::None,
            hash => hash,
        };
        Self { key: self.key.clone(), value: self.value.clone(), version, column, hash }
    }

    #[inline]
    pub(super) fn name(&self) -> Name<'_> {
        Name { key: &self.key, column: self.column }
    }

    #[inline]
    pub(super) fn fingerprint(&self) -> &[u8] {
        if let Hash::Value(hash) | Hash::Patched(BlockSum(hash)) = &self.hash { hash } else { &self.value }
    }
}
