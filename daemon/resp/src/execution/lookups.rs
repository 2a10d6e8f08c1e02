//! Counts the keys that read commands find and miss.

use haystack_wire::message::data::OpResult;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Lookups {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
}

impl Lookups {
    pub(super) const fn note(&mut self, is_found: bool) {
        if is_found { self.hits += 1 } else { self.misses += 1 }
    }

    /// Counts the reads of a native transaction.
    pub(super) fn note_results(&mut self, results: &[OpResult]) {
        for result in results {
            if let OpResult::Got(item) = result {
                self.note(item.is_some());
            }
        }
    }

    pub(crate) const fn plus(self, other: Self) -> Self {
        Self { hits: self.hits + other.hits, misses: self.misses + other.misses }
    }
}
