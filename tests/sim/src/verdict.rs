//! The final check of a run's history: it is linearizable, and no operation that was reported as failed took effect.

use std::collections::BTreeMap;

use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::message::client::Write;
use haystack_wire::slot::slot_of;
use haystack_wire::unlisted_variant;

use crate::actor::Record;
use crate::check::linear::{self, Action, Answer, Call, Verdict};
use crate::check::model::Effective;
use crate::check::witness::{self, Placed};
use crate::check::{Check, Property, Violation, ensure};
use crate::history::{Op, Status};
use crate::value;

/// The number of states that the exact search may explore per key. Nearly all tractable histories need fewer.
const BUDGET: usize = 20_000;

/// Statistics of the history check.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SearchCounts {
    /// Keys whose history was searched exactly.
    pub(crate) searched: u64,
    /// Keys whose history exceeded the search budget.
    pub(crate) too_large: u64,
    /// Writes with an unknown outcome that appear in the log.
    pub(crate) unknown_applied: u64,
}

/// Checks the whole history.
pub(crate) fn check(record: &Record, searches: &mut SearchCounts) -> Check {
    let mut placed = answered(record);
    let has_operations = record.observed.borrow().is_used() || record.redis.borrow().is_used();
    let mut effective_ops: BTreeMap<usize, GroupId> = BTreeMap::new();
    for (group, reference) in record.references.iter() {
        let here = placed.entry(group).or_default();
        let mut nameless: BTreeMap<u32, u64> = BTreeMap::new();
        // Keys of other workloads have their own checkers.
        let is_plain = |effective: &&Effective| !has_operations || effective.write.key().starts_with(b"k");
        for effective in reference.model.writes.iter().filter(is_plain) {
            let found = find(record, effective)?;
            if let Some((at, op)) = found {
                let twice = effective_ops.insert(at, group);
                ensure!(
                    twice.is_none(),
                    Once,
                    "operation {at} took effect in group {twice:?} and in {group} at {}: {op:?}",
                    effective.index
                );
            }
            match found {
                Some((at, op)) if op.status == Status::Failed => {
                    ensure!(
                        false,
                        Definite,
                        "operation {at} was reported as failed, but it is in the log of group {group} at {}: {op:?}",
                        effective.index
                    );
                }
                Some((at, op)) if op.is_open() => {
                    searches.unknown_applied += 1;
                    here.push(unanswered(at, op, effective.index));
                }
                Some(_) => {}
                None => {
                    let key = key_of(record, effective)?;
                    *nameless.entry(key).or_default() += 1;
                    let op = usize::MAX;
                    let position = witness::of_write(effective.index);
                    let action = Action::Delete;
                    let answer = Answer::Unknown;
                    here.push(Placed { op, start: 0, end: None, position, key, action, answer });
                }
            }
        }
        for (key, count) in nameless {
            let open = record.history.ops.iter().filter(|op| {
                op.key == key && op.action == Action::Delete && op.is_open() && op.session.is_none()
            });
            let open = open.count() as u64;
            ensure!(count <= open, Integrity, "key {key} has {count} deletes for {open} requests");
        }
    }
    for (group, _) in record.references.iter() {
        let mut here = lineage(record, &placed, group);
        witness::check(&mut here)?;
    }
    exact(record, searches)
}

/// A group's operations, plus those on its keys in the groups that it was split from.
fn lineage(record: &Record, placed: &BTreeMap<GroupId, Vec<Placed>>, group: GroupId) -> Vec<Placed> {
    let mut all = placed.get(&group).cloned().unwrap_or_default();
    let mut at = group;
    let mut from = Slot(0);
    while let Some((parent, first)) = record.references.get(at).and_then(|reference| reference.parent) {
        from = from.max(first);
        let last = record.references.get(group).map_or(from, |reference| reference.reach);
        let ours = |op: &&Placed| (from..=last).contains(&slot_of(record.keys[op.key as usize].as_bytes()));
        all.extend(placed.get(&parent).into_iter().flatten().filter(ours));
        at = parent;
    }
    all
}

/// Answered operations by group.
fn answered(record: &Record) -> BTreeMap<GroupId, Vec<Placed>> {
    let mut placed: BTreeMap<GroupId, Vec<Placed>> = BTreeMap::new();
    for (at, op) in record.history.ops.iter().enumerate() {
        let answer = match op.status {
            Status::Done(held) => Answer::Done(held),
            Status::Mismatch(held) => Answer::Mismatch(held),
            _ => continue,
        };
        if let (Some(group), Some(position)) = (op.group, op.position) {
            placed.entry(group).or_default().push(Placed {
                op: at,
                start: op.start,
                end: op.end,
                position,
                key: op.key,
                action: op.action,
                answer,
            });
        }
    }
    placed
}

fn unanswered(at: usize, op: &Op, index: u64) -> Placed {
    Placed {
        op: at,
        start: op.start,
        end: op.settled,
        position: witness::of_write(index),
        key: op.key,
        action: op.action,
        answer: Answer::Unknown,
    }
}

/// Finds the client operation that caused a logged write. A put or CAS is matched by its unique value, and a delete by
/// its session and sequence number. A delete from a crashed client may have no match.
fn find<'a>(record: &'a Record, effective: &Effective) -> Result<Option<(usize, &'a Op)>, Violation> {
    let ops = &record.history.ops;
    let key = key_of(record, effective)?;
    let number = match &effective.write {
        Write::Put { value, .. } | Write::Cas { value, .. } => {
            let number = value::decode(value).and_then(|value| usize::try_from(value).ok());
            let number = number.filter(|number| (1..=ops.len()).contains(number));
            ensure!(number.is_some(), Integrity, "no client wrote the value at index {}", effective.index);
            number.map(|number| number - 1)
        }
        Write::Delete { .. } => {
            let session = Some((effective.session, effective.seq));
            ops.iter().position(|op| op.action == Action::Delete && op.session == session)
        }
        _ => unlisted_variant(),
    };
    let found = number.map(|at| (at, &ops[at]));
    if let Some((at, op)) = found {
        ensure!(op.key == key, Integrity, "operation {at} is in the log under another key");
    }
    Ok(found)
}

fn key_of(record: &Record, effective: &Effective) -> Result<u32, Violation> {
    let key = effective.write.key();
    let found =
        std::str::from_utf8(key).ok().and_then(|key| key.strip_prefix('k')).and_then(|key| key.parse().ok());
    found
        .filter(|key| (*key as usize) < record.keys.len())
        .ok_or_else(|| Violation::new(Property::Integrity, format!("no client used the logged key {key:?}")))
}

/// Searches for a linearization of each key's history, without trusting the log positions in the answers.
fn exact(record: &Record, searches: &mut SearchCounts) -> Check {
    let mut by_key: BTreeMap<u32, Vec<(usize, Call)>> = BTreeMap::new();
    for (at, op) in record.history.ops.iter().enumerate() {
        if let Some(call) = op.call() {
            by_key.entry(op.key).or_default().push((at, call));
        }
    }
    for (key, calls) in by_key {
        let (ops, calls): (Vec<usize>, Vec<Call>) = calls.into_iter().unzip();
        match linear::search(&calls, BUDGET) {
            Verdict::Linearizable => searches.searched += 1,
            Verdict::TooLarge => searches.too_large += 1,
            Verdict::Violation(at) => {
                ensure!(
                    false,
                    Linearizable,
                    "the history of key {} has no linearization beyond operation {}: {:?}",
                    record.keys[key as usize],
                    ops[at],
                    record.history.ops[ops[at]]
                );
            }
        }
    }
    Ok(())
}
