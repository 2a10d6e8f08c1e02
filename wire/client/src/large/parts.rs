//! Cuts a large commit into parts.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Action, Change, Condition, Expiry, Op, Test, Transaction};
use haystack_wire::message::large::{Cut, Expected, FIRST_PLAIN_PART, Part, Piece, Step, Target};
use haystack_wire::message::rows::{Base, Edit, RowState};
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::unacked_tag;

use crate::data::{Absences, LargeCommit};

/// The limits of a part, and of the parts that one call stages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartSize {
    /// Pieces and rows.
    pub(crate) work: usize,
    /// Bytes. One piece may exceed this by its key and a few subkeys.
    pub(crate) bytes: usize,
}

impl Default for PartSize {
    /// About two milliseconds of a replica's time.
    fn default() -> Self {
        Self { work: 2048, bytes: 256 << 10 }
    }
}

impl PartSize {
    pub(super) const fn holds(self, other: Self) -> bool {
        other.work <= self.work && other.bytes <= self.bytes
    }

    pub(super) const fn plus(self, other: Self) -> Self {
        Self { work: self.work + other.work, bytes: self.bytes + other.bytes }
    }
}

#[derive(Debug)]
pub(super) struct Planned {
    pub(super) part: Part,
    /// The part's slot, and that of the key which it moves.
    pub(super) slots: SlotRange,
    pub(super) size: PartSize,
    pub(super) growth: u64,
}

/// A key, with what the commit expects of it and does to it.
struct Entry {
    slot: Slot,
    key: Bytes,
    expected: Expected,
    action: Option<Action>,
}

/// The parts in the order of their numbers, and a key of the highest slot. `None` if the commit has no key, or lacks the
/// form that [`LargeCommit::transaction`] requires.
pub(super) fn plan(commit: LargeCommit, limit: PartSize) -> Option<(Vec<Planned>, Bytes)> {
    let LargeCommit { transaction, mut cuts, absences, .. } = commit;
    let mut entries = entries(transaction, &absences)?;
    let primary = entries.last()?.key.clone();
    let mut parts = Parts { limit, planned: Vec::new(), next_number: 0, takes_more: false };
    parts.add_moves(&mut entries)?;
    parts.next_number = FIRST_PLAIN_PART;
    parts.takes_more = false;
    for entry in entries {
        let cuts = cuts.remove(&entry.key).unwrap_or_default();
        parts.add_entry(entry, cuts)?;
    }
    cuts.is_empty().then_some((parts.planned, primary))
}

/// Appends parts that lock these keys, and test that they are absent.
pub(super) fn add_absent(planned: &mut Vec<Planned>, mut keys: Vec<(Slot, Bytes)>, limit: PartSize) {
    let next_number = FIRST_PLAIN_PART + planned.len() as u32;
    let mut parts = Parts { limit, planned: std::mem::take(planned), next_number, takes_more: false };
    keys.sort_by_key(|(slot, _)| *slot);
    for (slot, key) in keys {
        parts.push(&Entry { slot, key, expected: Expected::Absent, action: None }, Step::Keep, true);
    }
    *planned = parts.planned;
}

/// One entry per key, in the order of slots.
fn entries(transaction: Transaction, absences: &Absences) -> Option<Vec<Entry>> {
    let Transaction { conditions, then, otherwise } = transaction;
    let mut entries = Vec::with_capacity(conditions.len() + then.len());
    for Condition { key, test } in conditions {
        let expected = match test {
            Test::Absent => {
                absences.get(&key).map_or(Expected::Absent, |since| Expected::AbsentSince(*since))
            }
            Test::Version(version) => Expected::Version(version),
            _ => return None,
        };
        entries.push(Entry { slot: slot_of(&key), key, expected, action: None });
    }
    for Op { key, action } in then {
        entries.push(Entry { slot: slot_of(&key), key, expected: Expected::Any, action: Some(action) });
    }
    // The sort is stable, so a key's conditions precede its operation. It is linear if both come in the order of their keys.
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    let mut is_valid = otherwise.is_empty();
    entries.dedup_by(|later, first| {
        let is_same = later.key == first.key;
        if is_same {
            is_valid &=
                first.action.is_none() && (later.action.is_some() || later.expected == first.expected);
            first.action = later.action.take();
        }
        is_same
    });
    entries.sort_by_key(|entry| entry.slot);
    is_valid.then_some(entries)
}

/// An edit that keeps the key's expiry, and changes these rows.
fn partial(edit: &Edit, base: Base, rows: Vec<RowState>) -> Step {
    let kind = edit.kind;
    let metadata = edit.metadata.clone();
    Step::Change(Change::Edit(Box::new(Edit { kind, base, metadata, expiry: Expiry::Keep, rows })))
}

struct Parts {
    limit: PartSize,
    planned: Vec<Planned>,
    next_number: u32,
    /// Whether the last part may get further pieces.
    takes_more: bool,
}

impl Parts {
    fn push(&mut self, entry: &Entry, step: Step, is_last: bool) {
        let growth = step.growth(&entry.key);
        let is_alone = step.is_alone();
        let other = if let Step::Move(source) = &step { slot_of(source) } else { entry.slot };
        let slots = SlotRange { first: entry.slot.min(other), last: entry.slot.max(other) };
        let piece = Piece { key: entry.key.clone(), expected: entry.expected, step, is_last };
        let size = PartSize { work: piece.work(), bytes: piece.encoded_len() };
        match self.planned.last_mut() {
            Some(last)
                if self.takes_more
                    && !is_alone
                    && last.slots == slots
                    && self.limit.holds(last.size.plus(size)) =>
            {
                last.part.pieces.push(piece);
                last.size = last.size.plus(size);
                last.growth += growth;
            }
            _ => {
                let part = Part { number: self.next_number, pieces: vec![piece] };
                self.planned.push(Planned { part, slots, size, growth });
                self.next_number += 1;
                self.takes_more = !is_alone;
            }
        }
    }

    /// Moves the collections before any other piece replaces their keys. The edits then continue on their own rows.
    fn add_moves(&mut self, entries: &mut Vec<Entry>) -> Option<()> {
        let mut moves = BTreeMap::new();
        for (at, entry) in entries.iter_mut().enumerate() {
            if let Some(Action::Edit(edit)) = &mut entry.action
                && let Base::Moved(source) = edit.base.clone()
            {
                edit.base = Base::Own;
                moves.insert(source, (at, partial(edit, Base::Empty, Vec::new()))).is_none().then_some(())?;
            }
        }
        let targets: BTreeSet<_> = moves.values().map(|(at, _)| &entries[*at].key).collect();
        let mut waypoints = Vec::new();
        let mut last_legs = Vec::new();
        for (source, (at, creation)) in moves {
            let slot = slot_of(&source);
            let found =
                entries.binary_search_by(|entry| (entry.slot, &entry.key).cmp(&(slot, &source))).ok()?;
            entries[found].action.as_ref()?;
            // A source that is also a target gives its rows to a temporary key first, so that any order is right.
            if targets.contains(&source) {
                let key: Bytes =
                    [&unacked_tag(slot), format!("move{}", waypoints.len()).as_bytes()].concat().into();
                let waypoint = Entry { slot, key, expected: Expected::Absent, action: Some(Action::Delete) };
                self.push(&waypoint, creation.clone(), false);
                self.push(&waypoint, Step::Move(source), false);
                last_legs.push((at, creation, waypoint.key.clone()));
                waypoints.push(waypoint);
            } else {
                last_legs.push((at, creation, source));
            }
        }
        for (at, creation, source) in last_legs {
            self.push(&entries[at], creation, false);
            self.push(&entries[at], Step::Move(source), false);
        }
        entries.extend(waypoints);
        Some(())
    }

    fn add_entry(&mut self, mut entry: Entry, cuts: Vec<Cut>) -> Option<()> {
        let step = match entry.action.take() {
            Some(Action::Edit(edit)) => {
                self.add_edit(&entry, *edit, cuts);
                return Some(());
            }
            _ if !cuts.is_empty() => return None,
            Some(Action::Put { value, expiry }) if value.len() > self.limit.bytes => {
                self.add_fragments(&entry, &Target::Value(expiry), &value, true);
                return Some(());
            }
            Some(Action::Post { feed, payload }) => {
                self.add_fragments(&entry, &Target::Post(feed), &payload, true);
                return Some(());
            }
            None => Step::Keep,
            Some(Action::Put { value, expiry }) => Step::Change(Change::Put { value, expiry }),
            Some(Action::Delete) => Step::Change(Change::Delete),
            Some(Action::Emptied(expiry)) => Step::Change(Change::Emptied(expiry)),
            Some(Action::Expire(expiry)) => Step::Change(Change::Expire(expiry)),
            Some(Action::Touch(expiry)) => Step::Change(Change::Touch(expiry)),
            Some(
                Action::Get | Action::GetNonEmpty | Action::Inspect | Action::Increment(_) | Action::Patch(_),
            ) => return None,
        };
        self.push(&entry, step, true);
        Some(())
    }

    fn add_fragments(&mut self, entry: &Entry, target: &Target, value: &Bytes, is_last: bool) {
        for start in (0..value.len().max(1)).step_by(self.limit.bytes) {
            let end = value.len().min(start + self.limit.bytes);
            let len = value.len().try_into().unwrap_or(u32::MAX);
            let step = Step::Fragment { target: target.clone(), len, bytes: value.slice(start..end) };
            self.push(entry, step, is_last && end == value.len());
        }
    }

    /// Only the first piece has the edit's base, and only the last its expiry.
    fn add_edit(&mut self, entry: &Entry, mut edit: Edit, mut cuts: Vec<Cut>) {
        let mut rows = Vec::new();
        let mut bytes = 0;
        for row in std::mem::take(&mut edit.rows) {
            // A removal outside a cut may precede it. The replicas can hide a cut's rows only if few others follow.
            let commutes = matches!(&cuts[..], [Cut { index, first, last }]
                if row.value.is_none() && !(row.index == *index && (first..=last).contains(&&row.subkey)));
            if !commutes {
                self.add_cuts(entry, &mut edit, &mut rows, &mut cuts);
            }
            let len = row.encoded_len();
            let long = row.value.clone().filter(|it| it.len() > self.limit.bytes);
            if long.is_some()
                || !rows.is_empty()
                    && !self.limit.holds(PartSize { work: rows.len() + 2, bytes: bytes + len })
            {
                self.add_rows(entry, &mut edit, std::mem::take(&mut rows));
                bytes = 0;
            }
            if let Some(value) = long {
                self.add_fragments(
                    entry,
                    &Target::Row { index: row.index, subkey: row.subkey },
                    &value,
                    false,
                );
            } else {
                rows.push(row);
                bytes += len;
            }
        }
        self.add_cuts(entry, &mut edit, &mut rows, &mut cuts);
        self.push(entry, Step::Change(Change::Edit(Box::new(Edit { rows, ..edit }))), true);
    }

    /// Adds the rows so far and then the cuts, unless those have been added.
    fn add_cuts(&mut self, entry: &Entry, edit: &mut Edit, rows: &mut Vec<RowState>, cuts: &mut Vec<Cut>) {
        if !cuts.is_empty() {
            self.add_rows(entry, edit, std::mem::take(rows));
            cuts.drain(..).for_each(|cut| self.push(entry, Step::Cut(cut), false));
        }
    }

    fn add_rows(&mut self, entry: &Entry, edit: &mut Edit, rows: Vec<RowState>) {
        let base = std::mem::replace(&mut edit.base, Base::Own);
        self.push(entry, partial(edit, base, rows), false);
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::rows::{Index, Type};

    use super::*;

    const TINY: PartSize = PartSize { work: 4, bytes: 64 };

    fn edit(key: &'static str, base: Base, lens: &[usize]) -> Op {
        let row = |(at, len): (usize, &usize)| RowState {
            index: Index::Order,
            subkey: vec![at as u8].into(),
            value: Some(vec![0; *len].into()),
        };
        let rows = lens.iter().enumerate().map(row).collect();
        let edit = Edit { kind: Type::List, base, metadata: Bytes::new(), expiry: Expiry::After(5), rows };
        Op { key: key.into(), action: Action::Edit(Box::new(edit)) }
    }

    fn parts_of(then: Vec<Op>) -> Option<Vec<Part>> {
        let commit = LargeCommit {
            transaction: Transaction { then, ..Transaction::default() },
            ..LargeCommit::default()
        };
        Some(plan(commit, TINY)?.0.into_iter().map(|planned| planned.part).collect())
    }

    #[test]
    fn only_the_first_piece_of_an_edit_has_its_base_and_only_the_last_its_expiry() {
        let parts = parts_of(vec![edit("k", Base::Empty, &[1, 1, 1, 1, 150, 1])]).unwrap();
        let mut edits = Vec::new();
        let mut fragments = Vec::new();
        for Piece { step, is_last, .. } in parts.into_iter().flat_map(|part| part.pieces) {
            match step {
                Step::Change(Change::Edit(edit)) => {
                    edits.push((edit.base, edit.rows.len(), edit.expiry, is_last))
                }
                Step::Fragment { len: 150, bytes, .. } if !is_last => fragments.push(bytes.len()),
                other => panic!("{other:?}"),
            }
        }
        let expected = [
            (Base::Empty, 3, Expiry::Keep, false),
            (Base::Own, 1, Expiry::Keep, false),
            (Base::Own, 1, Expiry::After(5), true),
        ];
        assert_eq!((edits, fragments), (expected.into(), vec![64, 64, 22]));
    }

    #[test]
    fn only_the_leading_removals_outside_a_cut_precede_it() {
        for (first, sets, expected) in [(9, 9, "3 3 cut 0"), (4, 9, "3 1 cut 2"), (9, 1, "1 cut 3 2")] {
            let mut op = edit("k", Base::Own, &[1; 6]);
            let Action::Edit(edit) = &mut op.action else { unreachable!() };
            edit.rows.iter_mut().filter(|row| row.subkey[0] != sets).for_each(|row| row.value = None);
            let cut = Cut { index: Index::Order, first: vec![first].into(), last: vec![9].into() };
            let cuts = [(op.key.clone(), vec![cut])].into();
            let transaction = Transaction { then: vec![op], ..Transaction::default() };
            let parts = plan(LargeCommit { transaction, cuts, ..LargeCommit::default() }, TINY).unwrap().0;
            let steps = parts.into_iter().flat_map(|it| it.part.pieces).map(|piece| match piece.step {
                Step::Change(Change::Edit(edit)) => edit.rows.len().to_string(),
                _ => "cut".to_owned(),
            });
            assert_eq!(Vec::from_iter(steps).join(" "), expected);
        }
    }

    #[test]
    fn a_swap_empties_both_keys_before_it_fills_either() {
        let swap = vec![edit("a", Base::Moved("b".into()), &[]), edit("b", Base::Moved("a".into()), &[])];
        let moves =
            parts_of(swap).unwrap().into_iter().filter_map(|Part { number, pieces }| match &pieces[..] {
                [Piece { key, step: Step::Move(source), .. }] => {
                    Some((number < FIRST_PLAIN_PART, source.len() == 1, key.len() == 1))
                }
                _ => None,
            });
        let out = (true, true, false);
        let back = (true, false, true);
        assert_eq!(moves.collect::<Vec<_>>(), [out, out, back, back]);
    }

    #[test]
    fn commits_without_the_required_form_have_no_plan() {
        let op = |action| Op { key: "k".into(), action };
        let unreplaced_source = edit("k", Base::Moved("other".into()), &[]);
        for then in [vec![], vec![op(Action::Get)], vec![op(Action::Delete); 2], vec![unreplaced_source]] {
            assert_eq!(parts_of(then), None);
        }
    }
}
