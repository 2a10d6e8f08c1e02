//! Chained log hashes. If two logs have the same chain hash at an index, their entries below that index are identical.

use haystack_wire::message::broadcast::{Entry, EntryKind};
use twox_hash::XxHash3_64;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The chain hash of the empty log.
pub const EMPTY: u64 = 0;

/// Mixed into a stop-sign's seed, so that its hash differs from that of a command with the same body.
const STOP_SIGN: u64 = 0x9e37_79b9_7f4a_7c15;

/// From this length on, `twox_hash` is faster than `xxhash_rust`, because it selects vector instructions at run time.
const VECTORIZED_MIN: usize = 1024;

/// The chain hash of a log that ends in `entry`: XXH3-64 of the body, seeded with `before`, the hash of the earlier
/// entries. It detects bugs and accidental corruption, but not deliberate tampering.
#[inline]
pub fn chain(before: u64, entry: &Entry<impl AsRef<[u8]>>) -> u64 {
    let seed = match entry.kind {
        EntryKind::Command => before,
        EntryKind::StopSign => before ^ STOP_SIGN,
    };
    let body = entry.body.as_ref();
    if body.len() < VECTORIZED_MIN { xxh3_64_with_seed(body, seed) } else { hash_long(body, seed) }
}

#[inline(never)]
fn hash_long(body: &[u8], seed: u64) -> u64 {
    XxHash3_64::oneshot_with_seed(seed, body)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn chain_hash_depends_on_content_order_kind_and_boundaries() {
        let entry = |body: &'static str| Entry { kind: EntryKind::Command, body: Bytes::from(body) };
        let of = |entries: &[Entry]| entries.iter().fold(EMPTY, chain);
        let ab = entry("ab");
        let c = entry("c");
        assert_eq!(of(&[ab.clone(), c.clone()]), of(&[entry("ab"), entry("c")]));
        assert_ne!(of(&[ab.clone(), c.clone()]), of(&[c.clone(), ab.clone()]));
        assert_ne!(of(&[ab.clone(), c.clone()]), of(&[entry("a"), entry("bc")]));
        assert_ne!(of(std::slice::from_ref(&ab)), of(&[ab.clone(), entry("")]));
        assert_ne!(of(std::slice::from_ref(&c)), of(&[Entry { kind: EntryKind::StopSign, ..c }]));
    }

    #[test]
    fn chain_hash_stays_seeded_xxh3_for_compatibility_between_releases() {
        let entry = Entry { kind: EntryKind::Command, body: Bytes::from_static(b"hay") };
        assert_eq!(chain(EMPTY, &entry), xxhash_rust::xxh3::xxh3_64(b"hay"));
        assert_eq!(chain(1, &entry), xxh3_64_with_seed(b"hay", 1));
        let long: Vec<u8> = (0..100_000_u32).map(|at| (at % 251) as u8).collect();
        for len in (VECTORIZED_MIN - 1..VECTORIZED_MIN + 1100).chain([long.len()]) {
            let body = &long[..len];
            for seed in [EMPTY, STOP_SIGN ^ len as u64] {
                assert_eq!(
                    chain(seed, &Entry { kind: EntryKind::Command, body }),
                    xxh3_64_with_seed(body, seed)
                );
            }
        }
    }
}
