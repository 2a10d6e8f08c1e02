//! Tells which commits were planned below feature level 10. Their gateway deletes a queue that has merely lost its last element,
//! so their entries must leave its unacknowledged deliveries alone, even if the level has risen since.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::Call;
use haystack_wire::message::envelope::CommitOptions;

/// More than the transactions that hold locks in a partition at a time.
const PREPARES_MAX: usize = 4096;

/// The indexes of the latest `Prepare` entries of such commits, in order.
#[derive(Debug, Default)]
pub(super) struct PreviousCommits(VecDeque<LogIndex>);

impl PreviousCommits {
    /// Whether the entry of a command may pass its changes on to deliveries.
    #[inline]
    pub(super) fn may_pass_on(&self, options: &CommitOptions, command: &Bytes) -> bool {
        if Call::is_execute(command) {
            return options.no_unacked.is_none();
        }
        self.0.is_empty()
            || !matches!(decode_whole(command, "call"), Ok(Call::Finish { updates, .. })
                if updates.iter().any(|update| self.0.binary_search(&update.lock.index).is_ok()))
    }

    #[inline]
    pub(super) fn note_append(&mut self, options: &CommitOptions, command: &Bytes, index: LogIndex) {
        if options.no_unacked.is_some() && Call::is_prepare(command) {
            self.0.drain(..(self.0.len() + 1).saturating_sub(PREPARES_MAX));
            self.0.push_back(index);
        }
    }
}
