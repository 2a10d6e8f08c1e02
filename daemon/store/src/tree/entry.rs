//! The layout of a record in a block. It exists only in memory.
//!
//! | Bytes | Field |
//! |---|---|
//! | 3, or 6 if a length is too large for those | The [`Header`] |
//! | | The *suffix*: the key without the bytes that it shares with the previous key |
//! | 0, 4, 8 or 12 | The *stamp*: the version, or nothing if the value is short and the previous record has the same |
//! | | The value |

use core::ops::Range;

use haystack_wire::ids::{GroupId, LogIndex, Version};

use super::Column;

const SHORT_HEADER: usize = 3;
const LONG_HEADER: usize = 6;
const STAMP_MAX: usize = 12;
/// The most bytes of an entry beside its key and value.
pub(super) const OVERHEAD_MAX: usize = LONG_HEADER + STAMP_MAX;
/// A short header has six bits for each part of the key, and a long one twelve for each length.
const SHORT_PART_MAX: usize = 63;
const LONG_BITS: usize = 12;
/// The longest entry.
pub(super) const LEN_MAX: usize = (1 << LONG_BITS) - 1;
/// A value of this length always has a stamp. That adds little to it, and lets it be overwritten without moving other bytes.
const STAMPED_MIN: usize = 64;
/// A stamp of eight bytes with this bit holds any index of the tree's own group.
const OWN_GROUP: u64 = 1 << 63;
/// Any other has this many bits for the index's distance from the origin, and the rest for the group.
const INDEX_BITS: u32 = 40;
/// An origin's index is a multiple of 2 to this power.
const ORIGIN_SHIFT: u32 = 31;

/// The lengths of an entry's fields.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    /// The bytes of the whole entry.
    pub(super) len: usize,
    /// The length of the longest prefix that the key has in common with the previous one. It is 0 in a block's first entry.
    pub(super) shared: usize,
    pub(super) stamp: usize,
    suffix: usize,
    own: usize,
    column: u8,
}

impl Header {
    /// The header at the start of `bytes`, unless they are empty.
    #[inline(always)]
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let &[len, shared, suffix] = bytes.first_chunk()?;
        if len == 0 {
            return Self::read_long(bytes);
        }
        Some(Self {
            len: len.into(),
            shared: usize::from(shared >> 2),
            column: shared & 3,
            suffix: usize::from(suffix >> 2),
            stamp: usize::from(suffix & 3) << 2,
            own: SHORT_HEADER,
        })
    }

    #[inline(always)]
    fn read_long(bytes: &[u8]) -> Option<Self> {
        let &[_, a, b, c, d, e] = bytes.first_chunk()?;
        let bits = u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]);
        let field = |number: usize| (bits >> (number * LONG_BITS)) as usize & LEN_MAX;
        Some(Self {
            len: field(0),
            shared: field(1),
            suffix: field(2),
            column: field(3) as u8 & 3,
            stamp: field(3) & !3,
            own: LONG_HEADER,
        })
    }

    /// The header of an entry whose fields have these lengths.
    #[inline]
    pub(super) fn new(column: Column, shared: usize, suffix: usize, stamp: usize, value: usize) -> Self {
        let body = suffix + stamp + value;
        let is_short = shared.max(suffix) <= SHORT_PART_MAX && SHORT_HEADER + body <= u8::MAX.into();
        let own = if is_short { SHORT_HEADER } else { LONG_HEADER };
        Self { len: own + body, shared, stamp, suffix, own, column: column as u8 }
    }

    #[inline]
    fn write(self, out: &mut Vec<u8>) {
        if self.own == SHORT_HEADER {
            let shared = (self.shared as u8) << 2 | self.column;
            out.extend_from_slice(&[self.len as u8, shared, (self.suffix << 2 | self.stamp >> 2) as u8]);
        } else {
            assert!(self.len.max(self.shared) <= LEN_MAX, "a longer record is stored out of line");
            let fields = [self.len, self.shared, self.suffix, self.stamp | usize::from(self.column)];
            let bits = fields.iter().rev().fold(0, |bits, field| bits << LONG_BITS | *field as u64);
            out.extend_from_slice(&(bits << 8).to_le_bytes()[..LONG_HEADER]);
        }
    }

    #[inline(always)]
    pub(super) const fn column(self) -> Column {
        match self.column {
            0 => Column::Main,
            1 => Column::Deadline,
            _ => Column::Head,
        }
    }

    /// Whether the previous entry has the same key. A key that sorts after another is never its prefix.
    pub(super) const fn repeats_key(self) -> bool {
        self.suffix == 0
    }

    #[inline(always)]
    pub(super) const fn suffix(self) -> Range<usize> {
        self.own..self.own + self.suffix
    }

    #[inline(always)]
    pub(super) const fn stamp(self) -> Range<usize> {
        self.suffix().end..self.suffix().end + self.stamp
    }

    #[inline(always)]
    pub(super) const fn value(self) -> Range<usize> {
        self.stamp().end..self.len
    }
}

/// The version to which a tree's stamps are relative. Indexes exceed 2^52 in a cluster that was restored or recovered, but those
/// of one tree are usually close to each other.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    /// The group that owns the tree.
    pub(super) group: GroupId,
    shifted_index: u32,
}

impl Origin {
    /// An origin from which the 2^30 indexes on each side of `index` have the shortest stamps.
    pub(super) const fn near(group: GroupId, LogIndex(index): LogIndex) -> Self {
        let lowest = index.saturating_sub(1 << (ORIGIN_SHIFT - 1));
        Self { group, shifted_index: (lowest >> ORIGIN_SHIFT) as u32 }
    }

    #[inline(always)]
    const fn index(self) -> u64 {
        (self.shifted_index as u64) << ORIGIN_SHIFT
    }
}

/// An encoded version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamp {
    bytes: [u8; STAMP_MAX],
    pub(super) len: usize,
}

impl Stamp {
    /// Stands for the version of the previous record.
    const REPEATED: Self = Self { bytes: [0; _], len: 0 };

    /// The stamp of a record with a value of `value` bytes, after a record with the version `previous`.
    #[inline]
    pub(super) fn after(previous: Option<Version>, version: Version, value: usize, origin: Origin) -> Self {
        if previous == Some(version) && value < STAMPED_MIN {
            Self::REPEATED
        } else {
            Self::new(version, origin)
        }
    }

    /// The shortest stamp for a version.
    #[inline]
    pub(super) fn new(version: Version, origin: Origin) -> Self {
        let Version { group: GroupId(group), index: LogIndex(index) } = version;
        let distance = index.wrapping_sub(origin.index());
        let is_own = group == origin.group.0;
        let (bits, len) = if is_own && distance <= u32::MAX.into() {
            (distance.into(), 4)
        } else if is_own && index < OWN_GROUP {
            ((OWN_GROUP | index).into(), 8)
        } else if distance >> INDEX_BITS == 0 && u64::from(group) < OWN_GROUP >> INDEX_BITS {
            (u128::from(group) << INDEX_BITS | u128::from(distance), 8)
        } else {
            (u128::from(group) << u64::BITS | u128::from(index), 12)
        };
        let [bytes @ .., _, _, _, _] = u128::to_le_bytes(bits);
        Self { bytes, len }
    }

    #[inline]
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// The version in a stamp, unless it is the previous record's.
    #[inline]
    pub(super) fn read(stamp: &[u8], origin: Origin) -> Option<Version> {
        let (group, index) = match stamp.split_first_chunk() {
            None => (origin.group.0, origin.index() + u64::from(u32::from_le_bytes(*stamp.first_chunk()?))),
            Some((low, rest)) => match (u64::from_le_bytes(*low), rest.first_chunk()) {
                (index, None) if index >= OWN_GROUP => (origin.group.0, index - OWN_GROUP),
                (both, None) => {
                    ((both >> INDEX_BITS) as u32, origin.index() + (both & ((1 << INDEX_BITS) - 1)))
                }
                (index, Some(group)) => (u32::from_le_bytes(*group), index),
            },
        };
        Some(Version { group: GroupId(group), index: LogIndex(index) })
    }
}

/// Appends an entry up to its value, which has `value` bytes.
#[inline(always)]
pub(super) fn write_head(
    out: &mut Vec<u8>,
    column: Column,
    (shared, suffix): (usize, &[u8]),
    stamp: &Stamp,
    value: usize,
) {
    Header::new(column, shared, suffix.len(), stamp.len, value).write(out);
    out.extend_from_slice(suffix);
    // A copy of fixed length needs no call.
    out.extend_from_slice(&stamp.bytes);
    out.truncate(out.len() - stamp.bytes.len() + stamp.len);
}
