//! Estimates the memory of packed records, for those who do not have them in a tree.

use super::{BLOCK_BYTES_MAX, BLOCK_OVERHEAD, BLOCK_RECORDS_MAX, PACKED_BYTES_MAX, Size};
use crate::codec::Encode as _;
use crate::message::rows::{Head, Index, Type};

/// The lengths at the start of a record, and the most that they take.
const HEADER_BYTES: usize = 3;
const HEADER_BYTES_MAX: usize = 6;
/// The version of a record, unless the previous record has the same.
const VERSION_BYTES: usize = 4;
/// What precedes a row's subkey in its key, and the number of the collection in its head.
const ID_BYTES: usize = 5;
const NUMBER_BYTES: usize = 3;
const DEADLINE_BYTES: usize = 8;
/// Blocks that are divided when they are full have this percentage of their capacity in use.
const FILL_PERCENT: usize = 70;

/// A record whose key has `shared` bytes in common with the previous one.
fn packed(key: usize, shared: usize, value: usize, has_version: bool) -> u64 {
    let unpacked = Size::of_record(key, value).unpacked();
    if HEADER_BYTES_MAX + VERSION_BYTES + key + value > PACKED_BYTES_MAX {
        return unpacked;
    }
    let own = HEADER_BYTES + key - shared + value + if has_version { VERSION_BYTES } else { 0 };
    // The first record of a block shares nothing, so the others each bear a part of that.
    let neighbors = ((BLOCK_BYTES_MAX / own).min(BLOCK_RECORDS_MAX) * FILL_PERCENT).max(100);
    let block = (BLOCK_OVERHEAD as usize + shared) * 100;
    unpacked.min((own + block.div_ceil(neighbors)) as u64)
}

/// A string, or a collection without its rows. Its key has `shared` bytes in common with the previous key.
pub fn record(key: usize, shared: usize, value: usize, head: Option<&Head>) -> u64 {
    let head = head.map_or(0, |head| packed(0, 0, NUMBER_BYTES + head.encoded_len(), false));
    packed(key, shared, value, true) + head
}

/// What a time to live adds to a key of this length.
pub fn expiry(key: usize) -> u64 {
    packed(0, 0, DEADLINE_BYTES, false) + packed(DEADLINE_BYTES + key, DEADLINE_BYTES / 2, 0, true)
}

/// Like [`expiry`], if the previous key has the same time to live and `shared` bytes in common with this one. A restore
/// writes such keys in one entry, so they get the same deadline, and share those bytes in the expiry schedule too.
pub fn repeated_expiry(key: usize, shared: usize) -> u64 {
    packed(0, 0, DEADLINE_BYTES, false) + packed(DEADLINE_BYTES + key, DEADLINE_BYTES + shared, 0, true)
}

/// A row whose subkey has `shared` bytes in common with the previous one.
pub fn row(subkey: usize, shared: usize, value: usize, has_version: bool) -> u64 {
    packed(ID_BYTES + subkey, ID_BYTES + shared, value, has_version)
}

/// A key by itself, without a time to live. A collection has an empty value and a head.
pub fn key(key: usize, value: usize, head: Option<&Head>) -> u64 {
    let rows = head.map_or(0, |head| {
        let count = head.names + head.order;
        let mean = (head.bytes / count.max(1)) as usize;
        // Positions and IDs differ from their predecessors only near their ends.
        let shared = mean.min(match head.kind.main_index() {
            Index::Order if head.kind != Type::SortedSet => 7,
            _ => 0,
        });
        head.bytes + count * row(shared, shared, mean - shared, false) - count * mean as u64
    });
    record(key, 0, value, head) + rows
}
