//! The watcher's deliberate bug, for mutation tests.

use super::buffer::Buffer;
use crate::data::coverage::Coverage;
use crate::data::cursor::{Range, Since};

impl super::Watcher {
    /// Enables the mutation `SyncedBeforeReplay`.
    #[doc(hidden)]
    pub const fn mutate_to_sync_before_replay(&mut self) {
        self.is_mutated = true;
    }
}

pub(super) const fn has_last_page(range: &Range<Since, Buffer>) -> bool {
    matches!(range.state.coverage, Coverage::Replaying { end: None, .. })
}
