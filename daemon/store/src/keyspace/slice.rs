//! Applies or discards the parts of a closed large commit, a slice at a time. Every part has a defined result, even one that
//! no client would send. The constants affect the replicated state, so changing one needs a new feature level.

use bytes::Bytes;
use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::ids::LogIndex;
use haystack_wire::layout::companion;
use haystack_wire::message::data::{Change, Expiry, TransactionId};
use haystack_wire::message::large::{Cut, Expected, LARGE_ROW_LIMIT, Piece, SLICE_WORK_MAX, Step, Target};
use haystack_wire::message::rows::{Base, Edit, Index, Row, RowState, Type};
use haystack_wire::slot::slot_of;

use super::{Fate, Keyspace};
use crate::collections::Editor;
use crate::collections::edit::Form;
use crate::large::{Staged, keep_joined, take_joined};
use crate::layout::{Collection, CollectionId, holder};
use crate::tables::Table;
use crate::tree::COPIED_MAX;

/// This many bytes are as much work as one piece or row.
const BYTES_PER_WORK: usize = 512;
/// A slice ends, even within a part, once it has rewritten strings of this many bytes to change their expiry.
const TOUCHED_BYTES_MAX: usize = 512 << 10;
/// The search for a commit's lock under a prefix passes this many others, and then assumes that there is one.
const OTHER_LOCKS_MAX: usize = 256;

/// One entry's work on a commit.
struct Slice<'a> {
    keys: &'a mut Keyspace,
    id: TransactionId,
    below: LogIndex,
    /// Whether a cut of a stream may hide its rows.
    hides: bool,
    /// The work that is left.
    budget: usize,
    touched_bytes: usize,
    has_written_primary: bool,
}

impl Keyspace {
    /// Applies the commit's next parts if they were staged below the index `below`, and discards them otherwise. Returns
    /// whether that completed a write in the commit's primary slot.
    pub(crate) fn slice(&mut self, id: TransactionId, below: LogIndex, work: u32, hides: bool) -> bool {
        mutate!(self.rows.limits, LatePartApplied if below > LogIndex::ZERO => let below = self.rows.applied);
        let budget = work.clamp(1, SLICE_WORK_MAX) as usize;
        let mut slice =
            Slice { keys: self, id, below, hides, budget, touched_bytes: 0, has_written_primary: false };
        while slice.budget > 0
            && let Some(staged) = slice.keys.large_commits().next_part(id)
        {
            slice.run(&staged);
        }
        // A prefix must not outlive the fragments, even if they were discarded.
        if slice.keys.large_commits().has_parts(id) {
            slice.keys.note_tears(id);
        } else {
            take_joined(&mut slice.keys.rows, id);
        }
        slice.has_written_primary
    }

    /// Notes the watched prefixes in which the current slice has changed a key, while the commit still holds another.
    fn note_tears(&mut self, id: TransactionId) {
        let watches = self.recorder.watches(&self.rows);
        let mut changed: Vec<_> = watches.changed_keys(self.rows.current_version().index).collect();
        if changed.is_empty() {
            return;
        }
        changed.sort_unstable_by(|a, b| a[..].cmp(&b[..]));
        let has_changed = |prefix: &[u8]| {
            let first = changed.partition_point(|key| key[..] < *prefix);
            changed.get(first).is_some_and(|key| key.starts_with(prefix))
        };
        let is_held = |prefix: &[u8]| {
            let mut locks = self.rows.table(Table::Locks).range(prefix, None).enumerate();
            locks.any(|(passed, row)| passed == OTHER_LOCKS_MAX || holder(&row) == Some(id))
        };
        // Only the first step counts, so that a watch that begins after it is not reset again.
        let is_torn =
            |prefix: &Bytes| has_changed(prefix) && !self.rows.tears.is_from(prefix, id) && is_held(prefix);
        let torn = watches.prefixes().filter(is_torn).collect();
        self.rows.tears.note(torn, self.rows.applied, Some(id), &self.recorder.subscriptions);
    }
}

impl Slice<'_> {
    const fn spend(&mut self, work: usize, bytes: usize) {
        self.budget = self.budget.saturating_sub(work + bytes / BYTES_PER_WORK);
    }

    fn run(&mut self, staged: &Staged) {
        let pieces = &staged.part.pieces[..];
        let is_done = match pieces {
            // Readers have seen this cut, so it must end even if a forced recovery has lost the decision.
            [Piece { key, step: Step::Cut(_), .. }] if let Some(it) = self.keys.collections().hiding(key) => {
                self.free_hidden(key, it)
            }
            // The decision does not cover this part: the commit was aborted, or this is a delayed copy of a part that
            // has been applied.
            _ if staged.index >= self.below => {
                pieces.iter().for_each(|piece| self.discard(piece));
                true
            }
            [piece @ Piece { step: Step::Fragment { target, len, .. }, .. }] => {
                return self.join(piece, target, *len as usize);
            }
            [Piece { key, step: Step::Cut(cut), .. }] => {
                let is_done = self.collection(key).is_none_or(|collection| self.cut(key, collection, cut));
                if !is_done && self.hides {
                    self.hide(key, cut);
                }
                is_done
            }
            [Piece { key, step: Step::Move(source), .. }] => self.take_rows(key, source),
            _ => self.apply_pieces(pieces),
        };
        if is_done {
            self.remove(staged);
        } else {
            // The part stays stored, and later parts must wait for it, so the slice ends here.
            self.budget = 0;
        }
    }

    fn remove(&mut self, Staged { row_key, bytes, part, .. }: &Staged) {
        self.keys.rows.set_row(Table::Parts, row_key, None);
        self.spend(part.pieces.iter().map(Piece::work).sum::<usize>().max(1), *bytes);
        // A replica that is catching up pauses after a number of rows.
        self.keys.rows.stats.rows_changed += (part.pieces.len() + bytes / BYTES_PER_WORK) as u64;
    }

    /// Whether the key has the lock that the decision relies on, and so has pieces left to apply.
    fn holds(&self, key: &[u8]) -> bool {
        self.keys.locks().lock_of(self.id, key).is_some_and(|lock| lock.index < self.below)
    }

    fn may_change(&self, key: &[u8]) -> bool {
        self.holds(key) || mutated!(self.keys.rows.limits, PieceUnlocksEarly)
    }

    /// A late copy of a part releases only a lock that a late copy has taken. An earlier lock still protects other pieces.
    fn discard(&mut self, piece: &Piece) {
        if piece.step.locks() && !self.holds(&piece.key) {
            self.keys.unlock(self.id, &piece.key);
        }
    }

    /// Returns whether all pieces are applied. If not, the next slice skips those whose keys are unlocked.
    fn apply_pieces(&mut self, pieces: &[Piece]) -> bool {
        self.keys.prefetch_locked(pieces.iter().map(|piece| &piece.key));
        for piece @ Piece { key, step, is_last, .. } in pieces {
            if let Step::Change(change) = step
                && self.keys.has_collections()
                && self.holds(key)
            {
                self.keys.pass_on_all([(key, change)].into_iter());
            }
            match step {
                // An unlocked key has had its last piece in an earlier slice, and others may have written it since.
                _ if !self.may_change(key) => {}
                Step::Change(Change::Edit(edit)) if !is_last => {
                    // Watchers learn of the key only at its last piece.
                    self.keys.editor.edit(&mut self.keys.rows, key, edit);
                    self.keys.rows.set(None, key, Some(&Bytes::new()));
                    mutate!(self.keys.rows.limits, PieceUnlocksEarly => self.keys.unlock(self.id, key));
                }
                Step::Change(change) => {
                    self.finish(piece, change);
                    if self.touched_bytes >= TOUCHED_BYTES_MAX {
                        return false;
                    }
                }
                _ => drop(self.keys.unlock(self.id, key)),
            }
        }
        true
    }

    /// Unlocks a key and makes its last change.
    fn finish(&mut self, Piece { key, expected, .. }: &Piece, change: &Change) {
        self.keys.unlock(self.id, key);
        self.note_write(key);
        let record = || self.keys.rows.records().get(key);
        match change {
            Change::Touch(expiry)
                if !self.keys.collections().is_collection(key)
                    && let Some(value) = record().map(|record| record.share()) =>
            {
                self.touched_bytes += value.len();
                self.keys.change(key, &Change::Put { value, expiry: *expiry });
            }
            // The commit itself has created the key, to swap collections. No watcher knows of it.
            Change::Delete if *expected == Expected::Absent && record().is_some() => {
                self.keys.set_record(key, None);
            }
            _ => self.keys.change(key, change),
        }
    }

    fn note_write(&mut self, key: &[u8]) {
        self.has_written_primary = self.has_written_primary || slot_of(key) == self.id.primary;
    }

    /// Joins the next fragments of a value, and stores the value after the last. No late copy can lie between the remaining
    /// ones, since each has been in its place from before the decision.
    fn join(&mut self, first: &Piece, target: &Target, len: usize) {
        let key = &first.key;
        let mut value = take_joined(&mut self.keys.rows, self.id);
        value.reserve_exact(len.min(LARGE_ROW_LIMIT).saturating_sub(value.len()));
        // Filling fresh memory takes about a millisecond per megabyte.
        let pause_above = value.len() + COPIED_MAX;
        while let Some(staged) = self.keys.large_commits().next_part(self.id)
            && let [Piece { key: other, step: Step::Fragment { target: next, bytes, .. }, .. }] =
                &staged.part.pieces[..]
            && (other, next) == (key, target)
            && staged.index < self.below
        {
            if value.len() > pause_above {
                self.budget = 0;
                return keep_joined(&mut self.keys.rows, self.id, slot_of(key), value);
            }
            value.extend_from_slice(bytes);
            self.remove(&staged);
            if value.len() >= len {
                break;
            }
        }
        // A value with missing fragments is dropped, never stored in part.
        let is_whole = value.len() == len;
        let value = Bytes::from(value);
        match target {
            Target::Post(feed) if is_whole => {
                self.keys.post(*feed, key, &value);
                self.note_write(key);
            }
            Target::Value(expiry) if is_whole && self.may_change(key) => {
                self.finish(first, &Change::Put { value, expiry: *expiry });
            }
            Target::Row { index, subkey } if is_whole && let Some(collection) = self.collection(key) => {
                self.edit(
                    key,
                    collection,
                    vec![RowState { index: *index, subkey: subkey.clone(), value: Some(value) }],
                    Form::Visible,
                );
            }
            _ => {}
        }
    }

    fn collection(&self, key: &[u8]) -> Option<Collection> {
        self.keys.collections().get(key).filter(|_| self.may_change(key))
    }

    fn edit(&mut self, key: &[u8], Collection { head, .. }: Collection, rows: Vec<RowState>, form: Form) {
        let edit =
            Edit { kind: head.kind, base: Base::Own, metadata: head.metadata, expiry: Expiry::Keep, rows };
        self.keys.editor.edit_as(&mut self.keys.rows, key, &edit, form);
    }

    /// As many of a collection's first rows as the budget allows to move. Also returns whether those were all.
    fn next_rows(&mut self, id: CollectionId) -> (Vec<(Index, Row)>, bool) {
        let mut found = Vec::new();
        for row in self.keys.rows.table(Table::Rows).iter_from(&id.first_key()) {
            let Some((_, index, subkey)) = CollectionId::split_row_key(&row.key).filter(|(of, ..)| *of == id)
            else {
                break;
            };
            if self.budget == 0 {
                return (found, false);
            }
            self.budget = self.budget.saturating_sub(2 + row.size() / BYTES_PER_WORK);
            found.push((index, Row { subkey: Bytes::copy_from_slice(subkey), value: row.share() }));
        }
        (found, true)
    }

    /// Returns whether the range is empty now. Removing its first rows is all the progress that needs recording.
    fn cut(&mut self, key: &[u8], mut collection: Collection, Cut { index, first, last }: &Cut) -> bool {
        // A cut would part fields from their deadlines. Admission cannot tell what the key will hold by now.
        if collection.first_deadline.is_some() {
            return true;
        }
        let Collection { id, head, .. } = &mut collection;
        let has_companions = head.kind == Type::SortedSet || *index == Index::Names;
        let work = 1 + usize::from(has_companions);
        let mut companions = Vec::new();
        let mut count = 0;
        let mut is_done = true;
        self.keys.rows.remove_rows(&id.row_key(*index, first), |row_key, value| {
            let is_cut = |(of, own, subkey): &(CollectionId, Index, &[u8])| {
                (*of, *own) == (*id, *index) && *subkey <= &last[..]
            };
            let Some((.., subkey)) = CollectionId::split_row_key(row_key).filter(is_cut) else {
                return false;
            };
            is_done = self.budget > 0;
            if is_done {
                self.budget =
                    self.budget.saturating_sub(work + (row_key.len() + value.len()) / BYTES_PER_WORK);
                head.bytes = head.bytes.saturating_sub((subkey.len() + value.len()) as u64);
                count += 1;
                if has_companions {
                    let [subkey, value] = [subkey, value].map(Bytes::copy_from_slice);
                    companions.extend(companion(head.kind, *index, &Row { subkey, value }));
                }
            }
            is_done
        });
        let rows = if *index == Index::Names { &mut head.names } else { &mut head.order };
        *rows = rows.saturating_sub(count);
        self.keys.rows.stats.rows_changed += count;
        self.keys.rows.set_row(Table::Heads, key, Some(&collection.encode()));
        if !companions.is_empty() {
            let removal = |subkey| RowState { index: Index::Names, subkey, value: None };
            self.edit(key, collection, companions.into_iter().map(removal).collect(), Form::Visible);
        }
        is_done
    }

    /// Hides the rest of a stream's cut and unlocks the key, if only the key's last edit follows. That edit changes no row
    /// of the cut, so their order does not matter. Its own part skips it later, since the key is no longer held.
    fn hide(&mut self, key: &[u8], cut: &Cut) {
        if let Some(collection) = self.collection(key)
            && let Some(next) = self.keys.large_commits().second_part(self.id)
            && let [piece @ Piece { step: Step::Change(change), is_last: true, .. }, ..] =
                &next.part.pieces[..]
            && let Change::Edit(edit) = change
            && next.index < self.below
            && piece.key == key
            && let Some(hiding) = collection.hiding(self.keys.rows.table(Table::Rows), cut, edit)
        {
            self.keys.rows.set_row(Table::Heads, key, Some(&hiding.encode()));
            self.finish(piece, change);
        }
    }

    /// Returns whether no hidden rows are left. Freeing them changes nothing that readers see, so the version stays.
    fn free_hidden(&mut self, key: &[u8], collection: Collection) -> bool {
        let is_done = collection.hidden.clone().is_none_or(|cut| self.cut(key, collection, &cut));
        if let Some(collection) = self.keys.collections().get(key).filter(|_| is_done) {
            self.keys.rows.set_row(
                Table::Heads,
                key,
                Some(&Collection { hidden: None, ..collection }.encode()),
            );
        }
        is_done
    }

    /// Returns whether the source has no rows left. They leave it as they arrive, so a move needs no memory.
    fn take_rows(&mut self, key: &[u8], source: &[u8]) -> bool {
        let (Some(to), Some(from)) = (self.collection(key), self.collection(source)) else { return true };
        if to.head.kind != from.head.kind || key == source {
            return true;
        }
        if let Some(fate) = Fate::of_move(source).filter(|_| self.keys.must_pass_on()) {
            self.keys.pass_on(key, fate, |_| false);
        }
        if slot_of(key) == slot_of(source) {
            Editor::detach(&mut self.keys.rows, source, &from);
            self.keys.editor.retire(&mut self.keys.rows, key);
            Editor::attach(&mut self.keys.rows, key, from);
            return true;
        }
        let (found, is_done) = self.next_rows(from.id);
        let states = |is_set: bool| {
            let state = |(index, row): &(Index, Row)| RowState {
                index: *index,
                subkey: row.subkey.clone(),
                value: is_set.then(|| row.value.clone()),
            };
            found.iter().map(state).collect()
        };
        let has_deadlines = from.first_deadline.is_some();
        self.edit(source, from, states(false), Form::Stored);
        self.edit(key, to, states(true), Form::Stored);
        // The rows of the deadlines have moved as they are stored, so the edit has not recognized them.
        if has_deadlines && let Some(mut hash) = self.collection(key) {
            Editor::reschedule(&mut self.keys.rows, key, &mut hash);
            self.keys.rows.set_row(Table::Heads, key, Some(&hash.encode()));
        }
        is_done
    }
}
