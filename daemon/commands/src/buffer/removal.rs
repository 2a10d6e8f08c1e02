//! The rows that one cut removes.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::layout::stream::groups::Record;
use haystack_wire::message::large::Cut;
use haystack_wire::message::rows::{Index, Row, Select};
use haystack_wire::unlisted_variant;
use serde::{Deserialize, Serialize};

/// Consecutive stored rows of [`Index::Order`], or a stream's pending entries by their consumers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Removal {
    /// The removed ranks of [`Index::Order`], after the draft's earlier cuts.
    pub(super) ranks: Range<u64>,
    /// The number of removed rows of [`Index::Names`].
    pub(super) names: u64,
    pub(super) cut: Cut,
    /// The read that would have completed the names just before the cut.
    pub(super) unread_names: Option<Select>,
}

impl Removal {
    pub(super) const fn bytes(&self) -> usize {
        size_of::<Self>() + self.cut.first.len() + self.cut.last.len()
    }

    pub(super) const fn count(&self) -> u64 {
        self.ranks.end - self.ranks.start
    }

    /// Whether a stored row of [`Index::Order`] with this subkey is removed.
    pub(super) fn covers(&self, subkey: &Bytes) -> bool {
        self.cut.index == Index::Order && (&self.cut.first..=&self.cut.last).contains(&subkey)
    }

    /// The same for a row of [`Index::Names`], if the cut removes any.
    pub(super) fn covers_name(&self, subkey: &Bytes, value: &Bytes) -> bool {
        let row = Row { subkey: subkey.clone(), value: value.clone() };
        let in_cut = match self.cut.index {
            Index::Order => Scored::from_name_row(&row).order_row(),
            Index::Names if let Some(Record::Pending(pending)) = Record::from_row(&row) => {
                pending.owned_row()
            }
            Index::Names => row,
            _ => unlisted_variant(),
        };
        (&self.cut.first..=&self.cut.last).contains(&&in_cut.subkey)
    }

    /// How many rows remain below a rank.
    pub(super) fn renumber(&self, rank: u64) -> u64 {
        rank.min(self.ranks.start).max(rank.saturating_sub(self.count()))
    }

    /// The ranks that these remaining rows had before, below and above the removed ones.
    pub(super) fn undo(&self, ranks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let gap = self.ranks.start;
        let count = self.count();
        let parts = [ranks.start..ranks.end.min(gap), ranks.start.max(gap) + count..ranks.end + count];
        parts.into_iter().filter(|part| !part.is_empty())
    }
}
