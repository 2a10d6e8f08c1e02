//! The unit that a leaf refers to: several packed records, or one large record.

use super::large::Large;
use super::packed::{Packed, Position};
use super::{Column, Name, Stored};

/// Where a block is in its heap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) slab: u8,
    pub(super) index: u32,
}

/// The result of searching a block for a name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spot {
    pub(super) address: Address,
    /// The block's slot, if it is in the leaf that [`Node::leaf_for`](super::Node::leaf_for) has returned last.
    pub(super) slot: Option<u16>,
    pub(super) position: Position,
    /// The position of the first column of the name's key.
    pub(super) start: Position,
}

impl Spot {
    pub(super) fn at_start(address: Address, slot: Option<usize>) -> Self {
        let slot = slot.map(|slot| slot as u16);
        Self { address, slot, position: Position::default(), start: Position::default() }
    }

    /// Searches the same block for a name whose key is not below this spot's, and has `shared` bytes in common with it.
    #[inline]
    pub(super) fn resumed(self, block: Block<'_>, shared: usize, name: Name<'_>) -> Self {
        let Block::Packed(packed) = block else { return Self { position: block.seek(name), ..self } };
        let start = packed.seek_from(self.start.sharing(shared), Name::first(name.key));
        let position = if name.column == Column::Main { start } else { packed.seek_from(start, name) };
        Self { position, start, ..self }
    }

    /// Searches the same block for another column of the same key.
    #[inline]
    pub(super) fn with_column(self, block: Block<'_>, name: Name<'_>) -> Self {
        match block {
            Block::Packed(packed) => Self { position: packed.seek_from(self.start, name), ..self },
            Block::Large(_) => Self { position: block.seek(name), ..self },
        }
    }

    /// Whether the block has the name, or has records on both sides of it. No other block can have it then.
    #[inline]
    pub(super) const fn is_within(self, block: Block<'_>) -> bool {
        self.position.is_found || block.surrounds(self.position)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Block<'a> {
    Packed(Packed<'a>),
    Large(&'a Large),
}

impl<'a> Block<'a> {
    /// The name of the first record.
    #[inline]
    pub(super) fn first(self) -> Name<'a> {
        match self {
            Self::Packed(packed) => packed.first(),
            Self::Large(large) => large.name(),
        }
    }

    #[inline]
    pub(super) fn seek(self, name: Name<'_>) -> Position {
        match self {
            Self::Packed(packed) => packed.seek(name),
            Self::Large(large) => Position::beside(large.name().cmp(&name)),
        }
    }

    /// The record at a position, if it was found.
    #[inline]
    pub(super) fn stored(self, position: Position) -> Option<Stored<'a>> {
        match self {
            Self::Packed(packed) => packed.stored(position),
            Self::Large(large) => position.is_found.then(|| Stored::of(large)),
        }
    }

    /// Whether the position lies between two records of this block.
    #[inline]
    pub(super) const fn surrounds(self, position: Position) -> bool {
        matches!(self, Self::Packed(packed) if 0 < position.at() && position.at() < packed.bytes.len())
    }

    #[inline]
    pub(super) const fn packed(self) -> Option<Packed<'a>> {
        match self {
            Self::Packed(packed) => Some(packed),
            Self::Large(_) => None,
        }
    }

    /// The length of the prefix that the last key has in common with that of a later name.
    pub(super) fn shared_with(self, later: Name<'_>) -> usize {
        match self {
            Self::Packed(packed) => packed.seek(later).shared(),
            Self::Large(large) => super::common(&large.key, later.key),
        }
    }
}
