//! Adds elements to a collection without reading it first (docs/internals/partitions.md#blind-writes).

use bytes::Bytes;

use super::format::{Blob, Checked, Fixed, Many, Pair, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use super::rows::Type;

/// The most elements of one blind write.
pub const ELEMENTS_MAX: usize = 128;
/// The most bytes in each of its fields, values, members and list elements.
pub const WORD_BYTES_MAX: usize = 4096;

const WORD: Blob = Blob(WORD_BYTES_MAX);

/// What a `Call::Add` writes. The key keeps its deadline, and is created if it is absent.
/// A leader declines the call where a transaction would do better.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlindWrite {
    /// The collection's key.
    pub key: Bytes,
    /// The elements, which are added in order.
    pub elements: Elements,
}

/// The elements of a [`BlindWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Elements {
    /// Fields of a hash, with their values.
    Fields(Vec<(Bytes, Bytes)>),
    /// Members of a set. If none is new, the key keeps its version.
    Members(Vec<Bytes>),
    /// Members of a sorted set, each after the bits of its score, which is not NaN. If no score changes, the key keeps its
    /// version.
    Scores(Vec<(u64, Bytes)>),
    /// Elements for the front of a list.
    Front(Vec<Bytes>),
    /// Elements for the back of a list.
    Back(Vec<Bytes>),
}

impl BlindWrite {
    /// The elements must be within [`ELEMENTS_MAX`] and [`WORD_BYTES_MAX`].
    pub const fn new(key: Bytes, elements: Elements) -> Self {
        Self { key, elements }
    }

    /// The type of the collection.
    pub const fn kind(&self) -> Type {
        match self.elements {
            Elements::Fields(_) => Type::Hash,
            Elements::Members(_) => Type::Set,
            Elements::Scores(_) => Type::SortedSet,
            Elements::Front(_) | Elements::Back(_) => Type::List,
        }
    }

    /// Each field with its value, or each other element alone.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
        (0..).map_while(|at| match &self.elements {
            Elements::Fields(fields) => fields.get(at).map(|(name, value)| (name, Some(value))),
            Elements::Scores(scores) => scores.get(at).map(|(_, member)| (member, None)),
            Elements::Members(all) | Elements::Front(all) | Elements::Back(all) => Some((all.get(at)?, None)),
        })
    }
}

const fn is_score(bits: &u64) -> bool {
    !f64::from_bits(*bits).is_nan()
}

record!(BlindWrite { key: Blob(KEY_LIMIT), elements: Plain });
tagged!(Elements {
    1 => Fields(fields: Many::of(ELEMENTS_MAX, 2, Pair(WORD, WORD))),
    2 => Members(members: Many::of(ELEMENTS_MAX, 1, WORD)),
    3 => Scores(scores: Many::of(ELEMENTS_MAX, 9, Pair(Checked(Fixed, is_score), WORD))),
    4 => Front(elements: Many::of(ELEMENTS_MAX, 1, WORD)),
    5 => Back(elements: Many::of(ELEMENTS_MAX, 1, WORD)),
});
