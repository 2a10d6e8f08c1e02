//! Read rounds that wait for a majority.

use std::collections::VecDeque;

use super::peers::{Peers, Seq};

/// Maximum number of open read rounds: enough for 10,000 per second at a 100 ms round trip. Beyond that the oldest is
/// evicted, and a later round confirms its reads.
pub(super) const READ_ROUNDS_LIMIT: usize = 1024;

/// The open read rounds in the leader's current ballot, oldest first.
#[derive(Debug, Default)]
pub(super) struct Reads {
    open: VecDeque<Seq>,
}

impl Reads {
    /// Opens a round. Returns the number of rounds evicted.
    pub(super) fn open(&mut self, seq: Seq) -> u64 {
        let full = self.open.len() == READ_ROUNDS_LIMIT;
        // Eviction loses no read: the confirmation of a later round covers the earlier ones.
        if full {
            self.open.pop_front();
        }
        self.open.push_back(seq);
        u64::from(full)
    }

    /// Removes and returns the oldest round if a majority has confirmed it.
    ///
    /// A response to a later request was also sent after the read arrived, so it confirms all earlier rounds. Responses
    /// from a previous leadership cannot count, since their requests predate every open round.
    pub(super) fn confirmed(&mut self, peers: &Peers) -> Option<Seq> {
        let oldest = *self.open.front()?;
        // A newer leader needs a promise from a member of this majority, and none had given one when the round began.
        // No such leader can have decided a write before these reads arrived.
        if !peers.majority(|peer| peer.confirmed >= oldest) {
            return None;
        }
        self.open.pop_front()
    }

    /// The oldest and newest open rounds.
    pub(super) fn span(&self) -> Option<(Seq, Seq)> {
        Some((*self.open.front()?, *self.open.back()?))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Abandons all open rounds and returns their number.
    pub(super) fn clear(&mut self) -> u64 {
        let count = self.open.len() as u64;
        self.open.clear();
        count
    }
}
