//! An incrementally maintained digest of the store's state.
//!
//! The digest is the sum, modulo 2^128, of the xxh3-128 hashes of all elements (records, sessions, cached replies). It
//! is order-independent and updated in constant time, so it is available at every log position without a scan. Records
//! are updated as they change, sessions lazily (see `Sessions`).
//!
//! Each kind of element has its own tag, and strings are hashed first, so distinct elements never hash the same bytes.
//! For speed, a record hashes only its value, seeded by its key and version. A value that exceeds a log entry is
//! represented by its stored hash, and a patched one by its [`BlockSum`]. The digest detects bugs, not attacks: log writers are trusted.

use haystack_wire::ids::{GroupId, SessionId, Slot, Version};
use haystack_wire::message::access::Principal;
use haystack_wire::message::client::{Effect, Versioned};
use haystack_wire::unlisted_variant;
use twox_hash::XxHash3_128;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128, xxh3_128_with_seed};

use crate::replies::{Answer, CachedReply};

/// A running digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Digest(u128);

/// Kinds of elements, in the top byte of an element's first word.
const STATE: u64 = 1 << 56;
const RECORD: u64 = 2 << 56;
const SESSION: u64 = 3 << 56;
const NEVER: u64 = 4 << 56;
const WRITTEN: u64 = 5 << 56;
const DELETED: u64 = 6 << 56;
const MISMATCH: u64 = 7 << 56;
const FOUND: u64 = 8 << 56;
const EXECUTED: u64 = 9 << 56;
const BYTES: u64 = 10 << 56;

/// From this length on, `twox_hash` is faster than `xxhash_rust`, because it selects vector instructions at run time.
const VECTORIZED_MIN: usize = 1024;

#[inline(never)]
fn hash_long(value: &[u8], seed: u64) -> u128 {
    XxHash3_128::oneshot_with_seed(seed, value)
}

/// Hashes an element that is encoded as 64-bit words. Each kind of element has a fixed number of words.
fn element<const N: usize>(words: [u64; N]) -> u128 {
    xxh3_128(words.map(u64::to_le_bytes).as_flattened())
}

/// A hash as two words.
const fn words(hash: u128) -> [u64; 2] {
    [hash as u64, (hash >> 64) as u64]
}

/// What one record adds to the digest. It is kept as bytes, which need no alignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Term([u8; 16]);

/// The size of the blocks of a [`BlockSum`]. It affects the digest, so changing it needs a new feature level.
pub(super) const BLOCK_BYTES: usize = 128;

/// The sum of the hashes of a value's blocks, each seeded with its number. A patch hashes only the blocks that it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockSum(pub(super) [u8; 8]);

impl BlockSum {
    pub(super) fn of(value: &[u8]) -> Self {
        let mut sum = Self([0; 8]);
        (0..value.len().div_ceil(BLOCK_BYTES)).for_each(|block| sum.add(value, block));
        sum
    }

    /// A block beyond the value's end counts as 0.
    fn hash(value: &[u8], block: usize) -> u64 {
        value.chunks(BLOCK_BYTES).nth(block).map_or(0, |bytes| xxh3_64_with_seed(bytes, block as u64))
    }

    pub(super) fn add(&mut self, value: &[u8], block: usize) {
        self.0 = u64::from_le_bytes(self.0).wrapping_add(Self::hash(value, block)).to_le_bytes();
    }

    pub(super) fn remove(&mut self, value: &[u8], block: usize) {
        self.0 = u64::from_le_bytes(self.0).wrapping_sub(Self::hash(value, block)).to_le_bytes();
    }
}

/// A key's hash, computed once per write for both the old and the new record.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyHash([u64; 2]);

impl KeyHash {
    pub(super) fn new(key: &[u8]) -> Self {
        Self(words(xxh3_128(key)))
    }

    pub(super) fn term(self, value: &[u8], version: Version) -> Term {
        Term(self.record(value, version).to_le_bytes())
    }

    fn record(self, value: &[u8], version: Version) -> u128 {
        let kind = RECORD | u64::from(version.group.0);
        // Fold both halves of the product into the seed, so that every input bit affects it.
        let product = u128::from(self.0[0] ^ kind) * u128::from(self.0[1] ^ version.index.0);
        let seed = product as u64 ^ (product >> 64) as u64;
        if value.len() < VECTORIZED_MIN { xxh3_128_with_seed(value, seed) } else { hash_long(value, seed) }
    }
}

fn reply(session: SessionId, reply: &CachedReply) -> u128 {
    let first = |kind| kind | u64::from(reply.slot.0) << 32 | u64::from(session.group.0);
    match &reply.answer {
        Answer::NeverApplies => element([first(NEVER), session.index.0, reply.seq]),
        Answer::Written(group, index) => {
            element([first(WRITTEN), session.index.0, reply.seq, group.0.into(), index.0])
        }
        Answer::Executed(executed) => {
            let at = executed.0;
            let [low, high] = words(xxh3_128(&executed.1));
            element([first(EXECUTED), session.index.0, reply.seq, at.group.0.into(), at.index.0, low, high])
        }
        Answer::Saw(saw) => {
            let found = |version: Version, [low, high]: [u64; 2]| {
                words(element([FOUND | u64::from(version.group.0), version.index.0, low, high]))
            };
            let (kind, found) = match &saw.1 {
                Effect::Written => (WRITTEN, None),
                Effect::Deleted { previous } => (DELETED, previous.map(|version| found(version, [0, 0]))),
                Effect::Mismatch { actual } => {
                    let hash = |actual: &Versioned| found(actual.version, words(xxh3_128(&actual.value)));
                    (MISMATCH, actual.as_ref().map(hash))
                }
                _ => unlisted_variant(),
            };
            let [low, high] = found.unwrap_or([0, 0]);
            let at = saw.0;
            element([first(kind), session.index.0, reply.seq, at.group.0.into(), at.index.0, low, high])
        }
    }
}

fn session(id: SessionId, ack_below: u64) -> u128 {
    element([SESSION | u64::from(id.group.0), id.index.0, ack_below])
}

/// Differs from every element of [`session`] in its length.
fn ownership(id: SessionId, owner: Principal) -> u128 {
    let [kind, key] = match owner {
        Principal::Shared(rights) => [0, rights.bits().into()],
        Principal::User(key) => [1, u64::from_be_bytes(key.0)],
    };
    element([SESSION | u64::from(id.group.0), id.index.0, kind, key])
}

impl Digest {
    /// The digest of the empty set. No other set is expected to have it.
    pub(super) const NOTHING: Self = Self(0);

    /// The digest of an empty state of a group that owns the slots from `first` to `last`.
    pub(super) fn new(group: GroupId, first: Slot, last: Slot) -> Self {
        let slots = u64::from(first.0) << 16 | u64::from(last.0);
        Self(element([STATE | u64::from(group.0), slots]))
    }

    /// The digest of a single element, given its canonical encoding.
    pub(super) fn of_bytes(bytes: &[u8]) -> Self {
        Self(xxh3_128_with_seed(bytes, BYTES))
    }

    /// Replaces the slot range in the digest.
    pub(super) fn with_slots(self, group: GroupId, old: (Slot, Slot), new: (Slot, Slot)) -> Self {
        self.without(Self::new(group, old.0, old.1)).with(Self::new(group, new.0, new.1))
    }

    /// Adds the elements of `part`.
    pub(super) const fn with(self, part: Self) -> Self {
        Self(self.0.wrapping_add(part.0))
    }

    /// Removes the elements of `part`, which must be a subset.
    pub(super) const fn without(self, part: Self) -> Self {
        Self(self.0.wrapping_sub(part.0))
    }

    pub(super) const fn value(self) -> u128 {
        self.0
    }

    fn add(&mut self, element: u128) {
        self.0 = self.0.wrapping_add(element);
    }

    fn remove(&mut self, element: u128) {
        self.0 = self.0.wrapping_sub(element);
    }

    pub(super) fn add_term(&mut self, term: Term) {
        self.add(u128::from_le_bytes(term.0));
    }

    pub(super) fn remove_term(&mut self, term: Term) {
        self.remove(u128::from_le_bytes(term.0));
    }

    pub(super) fn add_record(&mut self, key: KeyHash, value: &[u8], version: Version) {
        self.add(key.record(value, version));
    }

    pub(super) fn remove_record(&mut self, key: KeyHash, value: &[u8], version: Version) {
        self.remove(key.record(value, version));
    }

    /// The digest of a session and its cached replies.
    pub(super) fn of_session(
        id: SessionId,
        ack_below: u64,
        owner: Option<Principal>,
        replies: &[CachedReply],
    ) -> Self {
        let mut digest = Self(session(id, ack_below));
        owner.into_iter().for_each(|owner| digest.add(ownership(id, owner)));
        replies.iter().for_each(|remembered| digest.add(reply(id, remembered)));
        digest
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use haystack_wire::ids::LogIndex;

    use super::*;

    #[test]
    fn long_values_keep_the_hashes_of_earlier_releases() {
        let long: Vec<u8> = (0..100_000_u32).map(|at| (at % 251) as u8).collect();
        for len in (VECTORIZED_MIN..VECTORIZED_MIN + 1100).chain([long.len()]) {
            for seed in [0, RECORD ^ len as u64] {
                assert_eq!(hash_long(&long[..len], seed), xxh3_128_with_seed(&long[..len], seed));
            }
        }
    }

    /// Varies one field at a time, to show that every field affects the hash.
    #[test]
    fn elements_that_differ_in_one_field_have_different_hashes() {
        let version = |group, index| Version { group: GroupId(group), index: LogIndex(index) };
        let id = |group, index| SessionId { group: GroupId(group), index: LogIndex(index) };
        let found = |value: &'static str, version| {
            Some(Versioned { value: Bytes::from_static(value.as_bytes()), version })
        };
        let mut hashes = Vec::new();
        for (key, value, version) in [
            ("k", "v", version(1, 1)),
            ("l", "v", version(1, 1)),
            ("k", "w", version(1, 1)),
            ("kv", "", version(1, 1)),
            ("", "kv", version(1, 1)),
            ("k", "v", version(2, 1)),
            ("k", "v", version(1, 2)),
        ] {
            hashes.push(KeyHash::new(key.as_bytes()).record(value.as_bytes(), version));
        }
        for (id, ack_below) in [(id(1, 1), 1), (id(2, 1), 1), (id(1, 2), 1), (id(1, 1), 2)] {
            hashes.push(session(id, ack_below));
        }
        let effects = [
            Effect::Written,
            Effect::Deleted { previous: None },
            Effect::Mismatch { actual: None },
            Effect::Deleted { previous: Some(version(1, 1)) },
            Effect::Deleted { previous: Some(version(2, 1)) },
            Effect::Deleted { previous: Some(version(1, 2)) },
            Effect::Mismatch { actual: found("v", version(1, 1)) },
            Effect::Mismatch { actual: found("w", version(1, 1)) },
            Effect::Mismatch { actual: found("v", version(2, 1)) },
            Effect::Mismatch { actual: found("v", version(1, 2)) },
        ];
        let mut answers = vec![Answer::NeverApplies];
        for at in [version(1, 1), version(1, 2), version(2, 1)] {
            answers.extend(effects.iter().map(|effect| Answer::new(at, effect.clone())));
        }
        for answer in answers {
            for (id, seq, slot) in
                [(id(1, 1), 1, 1), (id(2, 1), 1, 1), (id(1, 2), 1, 1), (id(1, 1), 2, 1), (id(1, 1), 1, 2)]
            {
                hashes.push(reply(id, &CachedReply { seq, slot: Slot(slot), answer: answer.clone() }));
            }
        }
        for (group, first, last) in [(1, 1, 2), (2, 1, 2), (1, 0, 2), (1, 1, 3)] {
            hashes.push(Digest::new(GroupId(group), Slot(first), Slot(last)).value());
        }
        let count = hashes.len();
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), count);
    }
}
