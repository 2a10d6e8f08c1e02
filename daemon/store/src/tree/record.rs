//! What a tree's callers put in and get out.

use bytes::Bytes;
use haystack_wire::ids::Version;

use super::large::Large;
use super::{Key, Name};
use crate::digest::{BlockSum, Term};

/// A record without its key, borrowed from the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored<'a> {
    pub(crate) value: &'a [u8],
    /// The log position of the write.
    pub(crate) version: Version,
    /// The shared buffers of an out-of-line record.
    pub(super) large: Option<&'a Large>,
}

impl<'a> Stored<'a> {
    /// A value that lies in a block, or in no tree.
    pub(crate) const fn borrowed(value: &'a [u8], version: Version) -> Self {
        Self { value, version, large: None }
    }

    #[inline]
    pub(super) fn of(large: &'a Large) -> Self {
        Self { value: &large.value, version: large.version, large: Some(large) }
    }

    /// See [`Contents::fingerprint`].
    #[inline]
    pub(crate) fn fingerprint(&self) -> &'a [u8] {
        self.large.map_or(self.value, Large::fingerprint)
    }

    /// The record's term in the digest, if it remembers that.
    #[inline]
    pub(crate) fn term(&self) -> Option<Term> {
        self.large?.term(self.version)
    }

    /// The hash of a value that was last changed by a patch.
    #[inline]
    pub(crate) fn block_sum(&self) -> Option<BlockSum> {
        self.large?.block_sum()
    }

    /// The value as owned bytes: shared for an out-of-line record, otherwise copied.
    pub(crate) fn share(&self) -> Bytes {
        match self.large {
            Some(large) => large.value.clone(),
            None => Bytes::copy_from_slice(self.value),
        }
    }

    /// The out-of-line record, if this is one.
    pub(crate) const fn large(&self) -> Option<&'a Large> {
        self.large
    }

    /// The value, for another tree.
    pub(crate) fn contents(&self) -> Contents<'a> {
        self.large.map_or(Contents::Copy(self.value), Contents::Shared)
    }
}

/// A record that a walk has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) key: Key,
    pub(crate) stored: Stored<'a>,
}

impl<'a> core::ops::Deref for Record<'a> {
    type Target = Stored<'a>;

    fn deref(&self) -> &Stored<'a> {
        &self.stored
    }
}

impl Record<'_> {
    /// Like [`Stored::share`], for the key.
    pub(crate) fn share_key(&self) -> Bytes {
        match self.large {
            Some(large) => large.key.clone(),
            None => Bytes::copy_from_slice(&self.key),
        }
    }

    /// Bytes of key and value that sharing the record copies; 0 for an out-of-line record.
    pub(crate) fn packed_size(&self) -> usize {
        if self.large.is_some() { 0 } else { self.size() }
    }

    /// Bytes of key and value.
    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// What to do with the record under a key.
pub(crate) enum Change<'v> {
    /// Change nothing.
    Keep,
    /// Insert or replace the record.
    Put(Version, Contents<'v>),
    /// Remove the record if it exists.
    Remove,
}

/// A value to insert.
#[derive(Clone, Copy)]
pub(crate) enum Contents<'v> {
    /// The value, to be copied. It has at most [`COPIED_MAX`](super::COPIED_MAX) bytes.
    Copy(&'v [u8]),
    /// An out-of-line record with the same key, to be shared.
    Shared(&'v Large),
}

impl<'v> Contents<'v> {
    pub(crate) fn value(self) -> &'v [u8] {
        match self {
            Self::Copy(value) => value,
            Self::Shared(large) => &large.value,
        }
    }

    /// The out-of-line record with these contents.
    pub(super) fn to_large(self, name: Name<'_>, version: Version) -> Large {
        match self {
            Self::Copy(value) => Large::copied(name, version, value),
            Self::Shared(large) => large.shared(name.column, version),
        }
    }

    /// The bytes that stand for the value in the digest: the value itself or, beyond [`COPIED_MAX`](super::COPIED_MAX) or
    /// after a patch, its hash.
    #[inline]
    pub(crate) fn fingerprint(self) -> &'v [u8] {
        match self {
            Self::Copy(value) => value,
            Self::Shared(large) => large.fingerprint(),
        }
    }
}
