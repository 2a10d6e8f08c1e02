//! The layout of a record in a cell. It exists only in memory.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | flags, and the number of padding bytes |
//! | 1 | the key's length, or 0 if `LONG_KEY` |
//! | 4 | the low half of the version's index |
//! | 4, if `WIDE` | the high half of the version's index |
//! | 4, if `FOREIGN` | the version's group |
//! | 4, if `LONG_KEY` | the key's length |
//! | | key, value and padding |

use haystack_wire::ids::{GroupId, LogIndex, Version};

use super::Record;

const HEADER: usize = 6;
const WIDE: u8 = 1 << 7;
const FOREIGN: u8 = 1 << 6;
const LONG_KEY: u8 = 1 << 5;
const PADDING: u8 = LONG_KEY - 1;
/// The start of a vacant cell. No record starts like this, since the second byte is 0 for a long key.
const VACANT: [u8; 2] = [LONG_KEY, 1];
/// The largest cell. The padding of larger cells would not fit in the first byte.
pub(super) const CELL_MAX: usize = 2048;

/// The size class for a record of `len` bytes, and the size of that class's cells. There are 32 classes for each doubling,
/// so padding takes 1 % on average.
pub(super) fn class_of(len: usize) -> (usize, usize) {
    let shift = ((len - 1) | 64).ilog2() as usize - 5;
    let steps = (len - 1) >> shift;
    (32 * (shift - 1) + steps, (steps + 1) << shift)
}

/// The optional fields, each with its flag if the record needs the field.
#[inline]
fn extensions(key: &[u8], version: Version, home: GroupId) -> [Option<(u8, u32)>; 3] {
    let high = (version.index.0 >> 32) as u32;
    [
        (high != 0).then_some((WIDE, high)),
        (version.group != home).then_some((FOREIGN, version.group.0)),
        (key.len() > u8::MAX.into()).then_some((LONG_KEY, key.len() as u32)),
    ]
}

/// Bytes of a record without padding.
#[inline]
pub(super) fn len(key: &[u8], version: Version, value: &[u8], home: GroupId) -> usize {
    HEADER + 4 * extensions(key, version, home).iter().flatten().count() + key.len() + value.len()
}

/// Writes a record into a cell of its size class.
#[inline]
pub(super) fn write(cell: &mut [u8], key: &[u8], version: Version, value: &[u8], home: GroupId) {
    let mut flags = 0;
    let mut at = HEADER;
    extensions(key, version, home).iter().flatten().for_each(|(flag, field)| {
        cell[at..at + 4].copy_from_slice(&field.to_le_bytes());
        flags |= flag;
        at += 4;
    });
    let padding = cell.len() - at - key.len() - value.len();
    assert!(padding <= PADDING.into(), "the cell belongs to the record's size class");
    cell[0] = flags | padding as u8;
    cell[1] = u8::try_from(key.len()).unwrap_or(0);
    cell[2..HEADER].copy_from_slice(&(version.index.0 as u32).to_le_bytes());
    cell[at..][..key.len()].copy_from_slice(key);
    cell[at + key.len()..][..value.len()].copy_from_slice(value);
}

#[inline]
pub(super) fn read(cell: &[u8], home: GroupId) -> Record<'_> {
    let (&[flags, key_len, low @ ..], mut rest) =
        cell.split_first_chunk::<HEADER>().expect("a cell has a header");
    let mut field = |flag: u8| {
        let (field, after) = rest.split_first_chunk().filter(|_| flags & flag != 0)?;
        rest = after;
        Some(u32::from_le_bytes(*field))
    };
    let index = LogIndex(u64::from(field(WIDE).unwrap_or(0)) << 32 | u64::from(u32::from_le_bytes(low)));
    let group = field(FOREIGN).map_or(home, GroupId);
    let key_len = field(LONG_KEY).unwrap_or(key_len.into()) as usize;
    let (key, value) = rest[..rest.len() - usize::from(flags & PADDING)].split_at(key_len);
    Record { key, value, version: Version { group, index }, large: None }
}

pub(super) fn vacate(cell: &mut [u8]) {
    cell[..VACANT.len()].copy_from_slice(&VACANT);
}

pub(super) fn is_vacant(cell: &[u8]) -> bool {
    cell.first_chunk() == Some(&VACANT)
}
