//! A set of keys in 64 bits.

use xxhash_rust::xxh3::xxh3_64;

/// A Bloom filter of keys. The default is empty. Its bits are part of the wire protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyFilter(pub u64);

impl KeyFilter {
    /// The filter that matches every key.
    pub const ALL: Self = Self(u64::MAX);

    /// The filter with one more key.
    #[must_use]
    pub fn with(self, key: &[u8]) -> Self {
        let hash = xxh3_64(key);
        Self(self.0 | 1 << (hash & 63) | 1 << (hash >> 58))
    }

    /// Whether the key may have been added.
    pub fn matches(self, key: &[u8]) -> bool {
        self.with(key) == self
    }

    /// Whether no key was added.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }
}
