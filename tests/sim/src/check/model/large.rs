//! Models what a large commit means, not how its slices divide the work (docs/internals/partitions.md#large-commits).
//!
//! The decision fixes the outcome of every key. The store may unlock a key in any later entry, and must then show that
//! outcome. Unlocking a key without an outcome must change nothing.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{LogIndex, SessionId, Slot};
use haystack_wire::internal::is_draft;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Action, Change, Decision, EventKind, TransactionId, Verdict};
use haystack_wire::message::large::{Expected, LARGE_SEQ, LargeCall, Piece, Step, Target};
use haystack_wire::message::rows::{Base, RowState};
use haystack_wire::slot::slot_of;

use super::collections::Collection;
use super::{Commit, Model, SessionOp};
use crate::check::{Check, Violation, ensure};

/// One partition's view of large commits.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The commits that this primary partition may still decide.
    pub(crate) open: BTreeSet<TransactionId>,
    /// The parts in this group's log, by commit and number, whether or not they were stored.
    pub(crate) parts: BTreeMap<TransactionId, BTreeMap<u32, Vec<Piece>>>,
    /// The commit that the last entry has decided.
    pub(crate) decided: Option<TransactionId>,
    /// The changes to the keys that decided commits still hold.
    pub(crate) outcomes: BTreeMap<Bytes, Change>,
    /// The streams whose cuts have yet to free their rows. They can be neither locked nor moved.
    pub(crate) hiding: BTreeSet<Bytes>,
}

impl State {
    pub(super) fn split(&mut self, at: Slot) -> Self {
        Self {
            open: self.open.extract_if(.., |id| id.primary >= at).collect(),
            outcomes: self.outcomes.extract_if(.., |key, _| slot_of(key) >= at).collect(),
            hiding: self.hiding.extract_if(.., |key| slot_of(key) >= at).collect(),
            ..Self::default()
        }
    }
}

impl Model {
    pub(super) fn large_call(&mut self, index: u64, call: LargeCall) {
        match call {
            LargeCall::Open { primary, .. } | LargeCall::OpenAs { primary, .. } if primary <= self.last => {
                let session = SessionId { group: self.group, index: LogIndex(index) };
                self.large.open.insert(TransactionId { session, seq: LARGE_SEQ, primary });
            }
            LargeCall::Stage { id, parts, .. } => {
                let known = self.large.parts.entry(id).or_default();
                known.extend(parts.into_iter().map(|part| (part.number, part.pieces)));
            }
            LargeCall::Decide { session, seq, ack_below, id, .. } => {
                self.numbered(index, session, seq, Some(ack_below), SessionOp::Decide(id));
            }
            LargeCall::Abort { id } => self.rare.large_aborts += u64::from(self.large.open.remove(&id)),
            _ => {}
        }
    }

    pub(super) fn decide(&mut self, index: u64, id: TransactionId) -> Outcome {
        self.large.decided = self.large.open.take(&id);
        if self.large.decided.is_none() {
            return Outcome::NeverApplies;
        }
        self.rare.large_commits += 1;
        let decision = Decision { updates: Vec::new(), verdict: Verdict::Then(Vec::new()) };
        Outcome::Executed { at: self.version(index), decision: encode_whole(&decision) }
    }

    /// Takes and releases the locks of large commits as the store did in the entry at `index`.
    pub(crate) fn follow_large_locks(
        &mut self,
        index: u64,
        held: &BTreeMap<Bytes, Option<TransactionId>>,
    ) -> Check {
        self.large.hiding = held.iter().filter(|(_, id)| id.is_none()).map(|(key, _)| key.clone()).collect();
        let is_released = |key: &Bytes, (id, _): &mut (TransactionId, _)| {
            id.seq == LARGE_SEQ && held.get(key) != Some(&Some(*id))
        };
        let released: Vec<Bytes> = self.locks.extract_if(.., is_released).map(|(key, _)| key).collect();
        if !released.is_empty() {
            let changes: Vec<_> =
                released.iter().filter_map(|key| Some((key, self.large.outcomes.remove(key)?))).collect();
            self.change_all(index, &changes);
            self.expire(index);
        }
        let version = self.version(index);
        for (key, id) in held.iter().filter_map(|(key, id)| Some((key, id.as_ref()?))) {
            let (holder, _) = *self.locks.entry(key.clone()).or_insert((*id, version));
            ensure!(holder == *id, Atomic, "{id:?} has taken the lock of {holder:?} on {key:?} at {version}");
        }
        Ok(())
    }

    pub(super) fn moves_hidden_rows(&self, wants: SessionOp<'_>) -> bool {
        let SessionOp::Execute(transaction, ..) = wants else { return false };
        transaction.ops().any(|op| {
            matches!(&op.action, Action::Edit(edit)
                if matches!(&edit.base, Base::Moved(source) | Base::Adopted(source) if self.large.hiding.contains(source)))
        })
    }

    fn is_as_expected(&self, key: &Bytes, expected: Expected) -> bool {
        let version = self.get(key, self.len).map(|found| found.version);
        match expected {
            Expected::Any => true,
            Expected::Absent => version.is_none(),
            Expected::AbsentSince(since) => {
                let mut later =
                    self.keys.get(key).into_iter().flatten().filter(|it| it.version.index >= since);
                version.is_none() && !later.any(|change| matches!(change.kind, EventKind::Put(_)))
            }
            Expected::Version(expected) => version == Some(expected),
        }
    }
}

/// Checks that a commit that has just been decided holds all its keys in their expected states, and fixes their outcomes.
pub(crate) fn decide(models: &mut [&mut Model], id: TransactionId) -> Result<Commit, Violation> {
    let parts: BTreeMap<_, _> =
        models.iter_mut().filter_map(|it| it.large.parts.remove(&id)).flatten().collect();
    let pieces: Vec<Piece> = parts.into_values().flatten().filter(|piece| piece.step.locks()).collect();
    let mut owners = BTreeMap::new();
    let mut collections = BTreeMap::new();
    for Piece { key, expected, .. } in &pieces {
        let owner = models.iter().position(|it| it.locks.get(key).is_some_and(|(holder, _)| *holder == id));
        ensure!(
            owner.is_some_and(|owner| models[owner].is_as_expected(key, *expected)),
            Atomic,
            "{id:?} is decided, although it does not hold {key:?} in the state {expected:?}"
        );
        if let Some(owner) = owner.filter(|owner| owners.insert(key.clone(), *owner).is_none()) {
            collections.extend(models[owner].collections.get(key).map(|found| (key.clone(), found.clone())));
        }
    }
    let changes = net_changes(pieces, collections);
    for (key, change) in &changes {
        models[owners[key]].large.outcomes.insert(key.clone(), change.clone());
    }
    Ok(Commit::now(changes))
}

/// The one change to each key that has the effect of its pieces. An edit lists all rows of its collection.
fn net_changes(pieces: Vec<Piece>, mut collections: BTreeMap<Bytes, Collection>) -> BTreeMap<Bytes, Change> {
    const CREATED: &str = "a client edits a collection before it cuts, moves or joins rows";
    let mut changes = BTreeMap::new();
    let mut joined = Vec::new();
    let mut deleted = BTreeSet::new();
    for Piece { key, step, .. } in pieces {
        match step {
            Step::Keep => {}
            Step::Change(change) => {
                if let Change::Edit(edit) = &change {
                    deleted.extend((edit.base == Base::Deleted).then(|| key.clone()));
                    let base = collections.remove(&key).filter(|_| edit.base == Base::Own);
                    collections.insert(key.clone(), Collection::edited(base, edit));
                }
                changes.insert(key, change);
            }
            Step::Fragment { target, len, bytes } => {
                joined.extend_from_slice(&bytes);
                if joined.len() < len as usize {
                    continue;
                }
                let value = Bytes::from(std::mem::take(&mut joined));
                match target {
                    Target::Value(expiry) => drop(changes.insert(key, Change::Put { value, expiry })),
                    Target::Row { index, subkey } => {
                        collections.get_mut(&key).expect(CREATED).rows.insert((index, subkey), value);
                    }
                    Target::Post(_) => {}
                }
            }
            Step::Cut(cut) => collections.get_mut(&key).expect(CREATED).cut(&cut),
            Step::Move(source) => {
                deleted.extend((!is_draft(&source)).then(|| key.clone()));
                let rows = collections.remove(&source).map(|source| source.rows).unwrap_or_default();
                collections.get_mut(&key).expect(CREATED).rows = rows;
            }
        }
    }
    for (key, collection) in collections {
        if let Some(Change::Edit(edit)) = changes.get_mut(&key) {
            let row = |((index, subkey), value)| RowState { index, subkey, value: Some(value) };
            edit.base = if deleted.contains(&key) { Base::Deleted } else { Base::Empty };
            edit.rows = collection.rows.into_iter().map(row).collect();
        }
    }
    changes
}
