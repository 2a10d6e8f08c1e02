//! The map type for state that every command looks up.

/// A hash map with a deterministic order. Its hash function is fast but predictable, so clients must not be able to
/// choose its keys.
pub type IdMap<K, V> = indexmap::IndexMap<K, V, rustc_hash::FxBuildHasher>;
