//! Adds elements to a hash or a set without reading it first (docs/internals/partitions.md#additions).

use bytes::Bytes;

use super::format::{Blob, Many, Pair, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use super::rows::Type;

/// The most elements of one addition.
pub const ELEMENTS_MAX: usize = 128;
/// The most bytes in each of its fields, values and members.
pub const WORD_BYTES_MAX: usize = 4096;

const WORD: Blob = Blob(WORD_BYTES_MAX);

/// What a `Call::Add` writes. The key keeps its deadline, and is created if it is absent.
///
/// The verdict has one `Number` result, which counts the new elements. It is `Failed`, and nothing has changed, if the key has
/// another type. A leader refuses the call as `Forbidden` where a transaction would do better.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Addition {
    /// The collection's key.
    pub key: Bytes,
    /// The elements, which are added in order.
    pub elements: Elements,
}

/// The elements of an [`Addition`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Elements {
    /// Fields of a hash, with their values.
    Fields(Vec<(Bytes, Bytes)>),
    /// Members of a set. If none is new, the key keeps its version.
    Members(Vec<Bytes>),
}

impl Addition {
    /// The elements must be within [`ELEMENTS_MAX`] and [`WORD_BYTES_MAX`].
    pub const fn new(key: Bytes, elements: Elements) -> Self {
        Self { key, elements }
    }

    /// The type of the collection.
    pub const fn kind(&self) -> Type {
        match self.elements {
            Elements::Fields(_) => Type::Hash,
            Elements::Members(_) => Type::Set,
        }
    }

    /// The name and the value of each element. A member has no value.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
        let (fields, members) = match &self.elements {
            Elements::Fields(fields) => (&fields[..], &[][..]),
            Elements::Members(members) => (&[][..], &members[..]),
        };
        fields.iter().map(|(name, value)| (name, Some(value))).chain(members.iter().map(|name| (name, None)))
    }
}

record!(Addition { key: Blob(KEY_LIMIT), elements: Plain });
tagged!(Elements {
    1 => Fields(fields: Many::of(ELEMENTS_MAX, 2, Pair(WORD, WORD))),
    2 => Members(members: Many::of(ELEMENTS_MAX, 1, WORD)),
});
