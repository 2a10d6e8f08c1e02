//! Tells a leader which collections were edited, while clients wait for that. This is not replicated state.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::Store;

/// The hash by which [`Store::take_edits`] reports a key.
pub(crate) fn edit_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

impl Store {
    /// The keys that were edited since the last call. The first call starts the tracking.
    pub(crate) fn take_edits(&mut self) -> BTreeSet<u64> {
        self.edits.replace(BTreeSet::new()).unwrap_or_default()
    }

    pub(crate) fn stop_tracking_edits(&mut self) {
        self.edits = None;
    }

    pub(super) fn note_edit(&mut self, key: &[u8]) {
        if let Some(edits) = &mut self.edits {
            edits.insert(edit_hash(key));
        }
    }
}
