//! Read rounds that wait for a majority.

use std::collections::VecDeque;

use super::peers::{Peers, Seq};

/// Maximum number of read rounds that are open at once. At one per wake-up and 100 ms to a majority, that is ten thousand
/// wake-ups per second; beyond, the oldest is left to be covered by its successors.
pub(super) const READ_ROUNDS_LIMIT: usize = 1024;

/// The open read rounds of one leadership, oldest first.
#[derive(Debug, Default)]
pub(super) struct Reads {
    open: VecDeque<Seq>,
}

impl Reads {
    /// Opens a round. Returns how many were pushed out.
    pub(super) fn open(&mut self, seq: Seq) -> u64 {
        let full = self.open.len() == READ_ROUNDS_LIMIT;
        if full {
            self.open.pop_front();
        }
        self.open.push_back(seq);
        u64::from(full)
    }

    /// The oldest round that a majority has confirmed, taken out.
    ///
    /// A response to a later request was also sent after the read arrived, so it confirms all earlier rounds. Responses
    /// from a previous leadership cannot count, since their requests predate every open round.
    pub(super) fn confirmed(&mut self, peers: &Peers) -> Option<Seq> {
        let oldest = *self.open.front()?;
        if !peers.majority(|peer| peer.confirmed >= oldest) {
            return None;
        }
        self.open.pop_front()
    }

    /// The oldest and the newest that are open.
    pub(super) fn span(&self) -> Option<(Seq, Seq)> {
        Some((*self.open.front()?, *self.open.back()?))
    }

    /// Whether none is open.
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Gives all open rounds up. Returns how many.
    pub(super) fn clear(&mut self) -> u64 {
        let count = self.open.len() as u64;
        self.open.clear();
        count
    }
}
