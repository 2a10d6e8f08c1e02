//! Maps keys to hash slots, and slots to the initial partitions.
//!
//! The mapping is the same as Redis Cluster's, including hash tags, so keys that share a slot in Redis also share one
//! here. docs/reference/protocol.md#the-map specifies it.

use crate::ids::Slot;

/// How many slots there are.
pub const SLOTS: u16 = 16_384;

/// Slicing-by-8 tables for CRC-16/XMODEM: polynomial 0x1021, initial value 0, no reflection, no final XOR.
static TABLES: [[u16; 256]; 8] = {
    let mut tables = [[0; 256]; 8];
    let mut index = 0;
    while index < 256 {
        let mut crc = (index as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            bit += 1;
        }
        tables[0][index] = crc;
        index += 1;
    }
    let mut after = 1;
    while after < 8 {
        let mut index = 0;
        while index < 256 {
            let crc = tables[after - 1][index];
            tables[after][index] = (crc << 8) ^ tables[0][(crc >> 8) as usize];
            index += 1;
        }
        after += 1;
    }
    tables
};

/// The CRC of `bytes`, and whether they contain `{`. Processes eight bytes per step with independent lookups.
fn crc16(bytes: &[u8]) -> (u16, bool) {
    const ONES: u64 = u64::from_be_bytes([1; 8]);
    let (first, eights) = bytes.as_rchunks::<8>();
    let step = |(crc, braced): (u16, bool), word: u64| {
        // The XOR turns each `{` into a zero byte, which Mycroft's test then detects.
        let others = word ^ (ONES * u64::from(b'{'));
        let braced = braced | (others.wrapping_sub(ONES) & !others & (ONES << 7) != 0);
        let word = word ^ u64::from(crc) << 48;
        let look_up = |after: usize| TABLES[after][usize::from((word >> (8 * after)) as u8)];
        let crc = (look_up(7) ^ look_up(6) ^ look_up(5) ^ look_up(4))
            ^ (look_up(3) ^ look_up(2) ^ look_up(1) ^ look_up(0));
        (crc, braced)
    };
    // Leading zeros do not change this CRC, so the first partial word is zero-padded.
    let start = match first {
        [] => (0, false),
        _ => step((0, false), first.iter().fold(0, |word, byte| word << 8 | u64::from(*byte))),
    };
    eights.iter().map(|eight| u64::from_be_bytes(*eight)).fold(start, step)
}

/// The hash tag: the bytes between the first `{` and the next `}`. Without a non-empty tag, the whole key.
fn tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let inside = &key[open + 1..];
    match inside.iter().position(|byte| *byte == b'}') {
        None | Some(0) => key,
        Some(close) => &inside[..close],
    }
}

/// The slot of a key: CRC-16/XMODEM of the key, or of its `{tag}`, modulo 16,384.
pub fn slot_of(key: &[u8]) -> Slot {
    let (crc, braced) = crc16(key);
    let crc = if braced { crc16(tag(key)).0 } else { crc };
    Slot(crc % SLOTS)
}

/// Divides all slots as evenly as possible into `count` ranges. Returns the first and last slot of each, in order.
///
/// # Panics
/// If `count` is 0 or exceeds [`SLOTS`]. Decoding a bootstrap proposal rules out both.
pub fn even_partitions(count: u32) -> Vec<(Slot, Slot)> {
    assert!(count > 0 && count <= u32::from(SLOTS), "{count} partitions of {SLOTS} slots");
    let start = |index: u32| (index * u32::from(SLOTS) / count) as u16;
    (0..count).map(|index| (Slot(start(index)), Slot(start(index + 1) - 1))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc16_matches_the_xmodem_check_value() {
        assert_eq!(crc16(b"123456789").0, 0x31c3);
        assert_eq!(crc16(b"").0, 0);
    }

    #[test]
    fn table_driven_crc_matches_bitwise_crc() {
        let bytes: Vec<u8> = (0..40_u8).map(|index| index.wrapping_mul(151) ^ 0x5a).collect();
        for len in 0..=bytes.len() {
            let one_by_one = bytes[..len].iter().fold(0_u16, |crc, byte| {
                (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| {
                    if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 }
                })
            });
            assert_eq!(crc16(&bytes[..len]).0, one_by_one, "{len} bytes");
        }
    }

    #[test]
    fn keys_hash_to_the_same_slots_as_in_redis_cluster() {
        for (key, slot) in [("foo", 12_182), ("bar", 5_061), ("hello", 866), ("123456789", 12_739)] {
            assert_eq!(slot_of(key.as_bytes()), Slot(slot), "{key}");
        }
    }

    #[test]
    fn opening_brace_is_detected_at_any_offset() {
        for byte in 0..=u8::MAX {
            for at in 0..20 {
                let mut key = [byte.wrapping_add(1); 20];
                key[at] = byte;
                assert_eq!(crc16(&key).1, key.contains(&b'{'), "{byte} at {at}");
            }
        }
    }

    #[test]
    fn hash_tag_alone_determines_the_slot() {
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"{user1000}.followers"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"a}b{foo}c{bar}"), slot_of(b"foo"));
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
    }

    #[test]
    fn empty_or_unclosed_hash_tag_is_ignored() {
        for key in [&b"foo{}{bar}"[..], b"foo{bar", b"foo}bar", b"{", b"{}", b""] {
            assert_eq!(slot_of(key), Slot(crc16(key).0 % SLOTS));
        }
    }

    #[test]
    fn even_partitions_cover_each_slot_once_and_their_sizes_differ_by_at_most_one() {
        for count in (1..=1024).chain([4095, 16_383, 16_384]) {
            let parts = even_partitions(count);
            assert_eq!(parts.len(), count as usize);
            let mut next = 0;
            for (first, last) in &parts {
                assert_eq!(first.0, next);
                let size = u32::from(last.0 - first.0) + 1;
                assert!(size.abs_diff(u32::from(SLOTS) / count) <= 1);
                next = last.0 + 1;
            }
            assert_eq!(next, SLOTS);
        }
    }
}
