//! The changes that replicas make without the write buffer having read the rows: cuts, and moves between slots.
//!
//! In the bulk lane, a large commit applies these changes in slices. A *cut* removes a range, as `LTRIM` does, and reads only
//! its first and last row. A *move* renames a collection between the slots of one partition, and reads only the head. Between
//! partitions, the optimistic transaction copies the rows instead. The ordinary lane makes no cuts, and its moves leave the
//! rows in place (daemon/store/src/split_tree/displaced.rs).
//!
//! A cut replaces a draft's stored rows with those that remain, and renumbers them. The rest of the buffer therefore
//! needs no notion of cuts, except that a miss must name ranks of the version that the replicas hold.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use haystack_wire::layout::companion;
use haystack_wire::message::large::Cut;
use haystack_wire::message::rows::{End, Index, Row, Select, Type};
use haystack_wire::slot::slot_of;

use super::removal::Removal;
use super::{Collection, Draft, Meter, Write, WriteBuffer};
use crate::protocol::Reply;

/// A cut visits everything that its draft holds. It must remove at least one row for this many of those, so that a loop
/// of small trims takes linear time.
const FACTS_PER_CUT_ROW: u64 = 8;
/// An earlier cut counts as this many facts.
const FACTS_PER_CUT: u64 = 64;

impl Draft {
    /// The work of a cut.
    fn facts(&self) -> u64 {
        let changes = self.pending.iter().map(|pending| pending.changed_rows()).sum::<usize>();
        (self.stored.facts() + changes) as u64 + FACTS_PER_CUT * self.cuts.len() as u64
    }

    /// Applies [`Write::Cut`], and returns its work.
    pub(super) fn cut(&mut self, mut removal: Removal, meter: &mut Meter) -> u64 {
        // An interpreter is not trusted.
        let end = removal.ranks.end.min(self.stored.index(Index::Order).len);
        removal.ranks = removal.ranks.start.min(end)..end;
        let all_names = Select::Range { index: Index::Names, from: End::Front, skip: 0, count: u64::MAX };
        removal.unread_names = self.stored.rest_of(&all_names);
        let work = self.facts();
        if self.stored.kind == Type::SortedSet {
            removal.names = removal.count();
            // A stored name changes only after it was read, or was implied by a row that was read.
            let is_cut = |subkey: &&Bytes| {
                self.stored_row(Index::Names, subkey, meter)
                    .flatten()
                    .is_some_and(|it| removal.covers_name(subkey, it))
            };
            let changed = self.pending[Index::Names as usize].net_changes().map(|(subkey, _)| subkey);
            let lost: BTreeSet<Bytes> = changed.filter(is_cut).cloned().collect();
            self.pending[Index::Names as usize].rebase(|subkey| lost.contains(subkey));
        }
        self.pending[Index::Order as usize].rebase(|subkey| removal.covers(subkey));
        self.stored = Arc::new(self.stored.without(&removal));
        self.implied_names = OnceLock::new();
        self.cuts.push(removal);
        work
    }

    /// The reads of the replicas' version that answer a read of the remaining rows.
    pub(super) fn uncut(&self, select: Select) -> Vec<Select> {
        let cut_rows: u64 = self.cuts.iter().map(Removal::count).sum();
        let len = self.stored.index(Index::Order).len;
        // Each part is given by its distance from `from`, and its length.
        let parts = |from, skip: u64, count: u64| {
            let flip = move |ranks: Range<u64>, len: u64| match from {
                End::Front => ranks,
                End::Back => len.saturating_sub(ranks.end)..len.saturating_sub(ranks.start),
            };
            let before =
                self.cuts.iter().rev().fold(vec![flip(skip..skip + count, len)], |parts, removal| {
                    parts.into_iter().flat_map(|part| removal.undo(part)).collect()
                });
            before
                .into_iter()
                .map(move |part| flip(part, len + cut_rows))
                .map(|it| (it.start, it.end - it.start))
        };
        match select {
            // The removed names are scattered, so only a read of all names gives the ranks of the others.
            Select::Range { index: Index::Names, .. } | Select::Rank { index: Index::Names, .. } => {
                let first = self.cuts.iter().find(|removal| removal.names > 0);
                first.map_or(Some(select), |first| first.unread_names.clone()).into_iter().collect()
            }
            Select::Range { index, from, skip, count } => parts(from, skip, count)
                .map(|(skip, count)| Select::Range { index, from, skip, count })
                .collect(),
            Select::Search { from, skip, value } => parts(from, skip, 1)
                .map(|(skip, _)| Select::Search { from, skip, value: value.clone() })
                .collect(),
            Select::Row { .. } | Select::Rank { .. } | Select::Preview | Select::Fields => {
                vec![select]
            }
        }
    }
}

impl Collection<'_> {
    /// Whether to remove this many consecutive elements with [`Self::cut`], instead of reading them.
    pub(crate) fn prefers_cut(&self, count: u64) -> bool {
        let is_cheaper = |draft: &Draft| count > 2 && count * FACTS_PER_CUT_ROW >= draft.facts();
        self.buffer.limits.allows_cuts
            && (self.draft().is_some_and(is_cheaper) || count > self.buffer.limits.edited_rows)
    }

    /// Reads the first and the last stored row among these ranks of [`Index::Order`], and returns the rows from one to
    /// the other.
    fn removal(&mut self, ranks: &Range<u64>) -> Result<Option<Removal>, Reply> {
        if ranks.is_empty() {
            return Ok(None);
        }
        self.place(Index::Order)?;
        let Some(Draft { stored, pending, .. }) = self.draft() else { return Ok(None) };
        let stored = stored.index(Index::Order);
        let ranks = pending[Index::Order as usize].stored_ranks(stored, ranks);
        if ranks.is_empty() {
            return Ok(None);
        }
        let ends = [ranks.start, ranks.end - 1];
        let known = ends.map(|rank| Some(stored.range(&(rank..rank + 1))?.first()?.1.subkey.clone()));
        if let [Some(first), Some(last)] = known {
            let cut = Cut { index: Index::Order, first, last };
            return Ok(Some(Removal { ranks, names: 0, cut, unread_names: None }));
        }
        let unknown = ends.into_iter().zip(known).filter(|(_, subkey)| subkey.is_none());
        let row = |(skip, _)| (Select::Range { index: Index::Order, from: End::Front, skip, count: 1 }, 0);
        Err(self.interrupt(unknown.map(row)))
    }

    /// Asks for the rows that [`Self::cut`] needs, so that those of two cuts are read together.
    pub(crate) fn prepare_cut(&mut self, ranks: &Range<u64>) -> Result<(), Reply> {
        self.removal(ranks).map(drop)
    }

    /// Removes the elements with these ranks in [`Index::Order`]. It reads two of them, however many there are.
    pub(crate) fn cut(&mut self, ranks: &Range<u64>) -> Result<(), Reply> {
        let removal = self.removal(ranks)?;
        let Some(Draft { pending, .. }) = self.draft() else { return Ok(()) };
        // The replicas cut before they write rows, so the rows that this buffer has written must be removed one by one.
        let subkeys = removal.as_ref().map(|it| &it.cut.first..=&it.cut.last);
        for row in pending[Index::Order as usize].written(ranks, subkeys) {
            self.remove_element(&row);
        }
        removal.into_iter().for_each(|removal| self.buffer.apply(&self.key, Write::Cut(Box::new(removal))));
        self.buffer.spend(0, 0)
    }

    /// Removes the `count` pending entries of a stream whose rows by consumer have these subkeys, without reading them.
    /// Returns false if they must be removed one by one instead.
    pub(crate) fn cut_pending(&mut self, subkeys: Range<Bytes>, count: u64) -> bool {
        // An earlier change could have given an entry to another consumer, or would write it again after the cut.
        let is_unchanged = |draft: &Draft| draft.pending[Index::Names as usize].changed_rows() == 0;
        let cuts = self.prefers_cut(count) && self.draft().is_some_and(is_unchanged);
        if cuts {
            // The end is shorter than any of these rows' subkeys, so no row has it.
            let cut = Cut { index: Index::Names, first: subkeys.start, last: subkeys.end };
            let removal = Removal { ranks: 0..0, names: 2 * count, cut, unread_names: None };
            self.buffer.apply(&self.key, Write::Cut(Box::new(removal)));
        }
        cuts
    }

    /// Removes the element that has this row in the main index.
    pub(crate) fn remove_element(&mut self, row: &Row) {
        if let Some(subkey) = companion(self.kind, self.kind.main_index(), row) {
            self.remove(Index::Names, subkey);
        }
        self.remove(self.kind.main_index(), row.subkey.clone());
    }
}

impl WriteBuffer {
    fn written_drafts(&self) -> impl Iterator<Item = (&Bytes, &Draft)> {
        self.cells
            .iter()
            .filter_map(|(key, cell)| Some((key, cell.draft.as_deref().filter(|_| cell.is_written)?)))
    }

    /// The rows that the [changes](Self::changes) remove before they write any.
    pub fn cuts(&self) -> BTreeMap<Bytes, Vec<Cut>> {
        let cut = self.written_drafts().filter(|(_, draft)| !draft.cuts.is_empty());
        cut.map(|(key, draft)| (key.clone(), draft.cuts.iter().map(|it| it.cut.clone()).collect())).collect()
    }

    /// The old and the new key of each collection that the changes move to another slot.
    pub fn moves(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let origins = self.written_drafts().filter_map(|(key, draft)| Some((draft.origin.as_ref()?, key)));
        origins.filter(|(from, to)| from != to && slot_of(from) != slot_of(to))
    }

    /// Whether the changes include some that an ordinary transaction cannot express.
    pub fn needs_large_commit(&self) -> bool {
        self.written_drafts().any(|(_, draft)| !draft.cuts.is_empty()) || self.moves().next().is_some()
    }
}
