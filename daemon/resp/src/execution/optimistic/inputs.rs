//! The keys and rows that an optimistic transaction needs, and what it has read of them.

mod bulk;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::buffer::{Listings, Meter, Misses, Need, Needs, Outbox, Stored, Uses, WriteBuffer};
use haystack_commands::limits::Limits;
use haystack_wire::ids::Slot;
use haystack_wire::message::data::{Action, Condition, Op, Test};
use haystack_wire::message::fetch::Pinning;
use haystack_wire::message::rows::{Index, RowState, Select, Type};
use haystack_wire::slot::slot_of;

use crate::execution::backend::Backend;
use crate::execution::snapshot::Seen;
use crate::execution::unit::{Step, Unit};

/// Fewer new keys are inserted one by one.
const MERGED_KEYS_MIN: usize = 256;
/// An evaluation that needs more memory moves to the bulk lane.
const ORDINARY_BYTES_MAX: usize = 12 << 20;

#[derive(Debug, Default)]
pub(in crate::execution) struct Inputs {
    pub(super) limits: Limits,
    /// What each attempt reads first.
    pub(super) needs: Needs,
    /// The keys that commands have missed. Scripts get these in addition to their declared keys.
    pub(super) discovered: BTreeSet<Bytes>,
    /// The state of every key in `needs`, once it is read.
    pub(super) seen: BTreeMap<Bytes, Seen>,
    /// The date of the [instant](super::instant) from which their times to live are measured.
    pub(super) unix_ms: Option<u64>,
    pub(super) listings: Listings,
    /// The empty outbox with which each pass starts.
    pub(super) outbox: Outbox,
    /// The empty record with which each pass starts. If it is recording, the transaction's reads only look.
    pub(super) uses: Uses,
    pub(super) may_have_unacked: bool,
    /// The result of [`Self::bytes`] when the current read of misses began.
    pub(super) earlier_bytes: usize,
}

/// What the read of an evaluation's misses has shown.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Supplement {
    /// Every guess was right, so the evaluation stands.
    Confirms,
    /// The evaluation must be repeated with the new data.
    Extends,
    /// This key has changed since the attempt's earlier reads.
    Conflicts(Bytes),
}

impl Inputs {
    pub(super) fn new(units: &[Unit], limits: Limits) -> Self {
        let mut needs = Needs::new();
        let mut discovered = BTreeSet::new();
        for unit in units {
            for (key, need) in &unit.contention.hot_keys {
                // The unit may have found the key in another lane.
                let mut need = need.clone();
                need.allows_parts &= limits.allows_patches;
                needs.entry(key.clone()).or_default().merge(need);
                discovered.insert(key.clone());
            }
            for watch in unit.watches() {
                needs.entry(watch.key.clone()).or_default();
            }
            for step in &unit.steps {
                let allows_parts = limits.allows_patches
                    && match step {
                        Step::Op(op) => op.allows_parts(),
                        // A script that needs all of a long string misses it.
                        Step::Script(call) => !call.only_loads(),
                        Step::Reply(_) => false,
                    };
                step.for_each_key(|key, needs_value| {
                    let need = needs.entry(key.clone()).or_default();
                    if needs_value {
                        need.read_value(allows_parts);
                    }
                    step.prefetch(need, limits.policy().reads_in_pages);
                });
            }
        }
        Self { limits, needs, discovered, ..Self::default() }
    }

    /// Keeps only the keys for which the units have queued, unless there are none.
    pub(super) fn forget_discovered(&mut self, units: &[Unit]) {
        let queued = Self::new(units, self.limits).needs;
        if !queued.is_empty() {
            self.needs.retain(|key, _| queued.contains_key(key));
            self.seen.retain(|key, _| queued.contains_key(key));
            self.discovered.retain(|key| queued.contains_key(key));
        }
    }

    /// Starts an attempt with a read of all `needs`.
    pub(super) fn reset(&mut self, units: &[Unit], seen: Vec<Seen>) {
        let old = std::mem::replace(&mut self.seen, self.needs.keys().cloned().zip(seen).collect());
        if self.listings.is_empty() {
            return;
        }
        // An idle time belongs to the version of its key that was read with it.
        let version = |seen: Option<&Seen>| seen.map(Seen::version);
        self.listings.forget_idle_times(|key| version(old.get(key)) != version(self.seen.get(key)));
        // A new listing could add keys that the latch does not cover, again and again. It is needed only if a declared
        // key has changed, since a client can use such a key to order its scripts.
        for step in units.iter().flat_map(|unit| &unit.steps) {
            step.for_each_key(|key, _| {
                if old[key].version() != self.seen[key].version() {
                    self.listings = Listings::default();
                }
            });
        }
    }

    pub(super) fn collection(&self, key: &[u8]) -> Option<&Stored> {
        self.seen.get(key)?.collection.as_deref()
    }

    pub(super) fn bytes(&self) -> usize {
        self.listings.bytes
            + self.seen.values().map(Seen::bytes).chain(self.discovered.iter().map(Bytes::len)).sum::<usize>()
    }

    pub(super) fn buffer(&self) -> WriteBuffer {
        let mut buffer = WriteBuffer::new(self.limits);
        if self.limits.policy().escalates {
            buffer.meter = Meter::new(ORDINARY_BYTES_MAX);
        }
        buffer.unacked_changes = self.may_have_unacked.then(Default::default);
        buffer.unix_ms = self.unix_ms;
        buffer.listings = self.listings.clone();
        buffer.outbox = self.outbox.emptied();
        buffer.uses = self.uses.emptied();
        for ((key, seen), need) in self.seen.iter().zip(self.needs.values()) {
            buffer.load_read(key, seen.clone().into_entry(), seen.collection.as_ref(), need.value);
        }
        buffer
    }

    /// Adds the read of an evaluation's misses. A key that `is_isolated` can only have expired, which is no conflict.
    pub(super) fn supplement(
        &mut self,
        misses: &Misses,
        read: Vec<Seen>,
        is_isolated: impl Fn(&[u8]) -> bool,
    ) -> Supplement {
        let mut is_confirmed = !misses.has_interrupted;
        let mut changed = None;
        let mut added = Vec::new();
        for ((key, missed), new) in misses.needs.iter().zip(read) {
            let Some(old) = self.seen.get_mut(key) else {
                // A listing may show the key although it is gone. Another pass removes it from there.
                is_confirmed &= new.item.is_none() && self.listings.is_empty();
                added.push((key, missed, new));
                continue;
            };
            let need = self.needs.entry(key.clone()).or_default();
            let had_value = need.value;
            need.merge_value(missed);
            need.selects.extend(missed.selects.get(&Select::Preview).map(|ahead| (Select::Preview, *ahead)));
            if old.item.is_some() && new.item.is_none() && is_isolated(key) {
                is_confirmed = false;
                *old = new;
            } else if old.version() != new.version() {
                changed = Some(key.clone());
                if old.sparse.is_some() {
                    // No leader pins a string, so the next attempt asks for these bytes in its first round.
                    need.selects.extend(missed.selects.clone());
                }
            } else if let (Some(stored), Some(more)) = (&mut old.collection, new.collection) {
                is_confirmed &= missed.selects.keys().all(|select| more.lacks(select));
                Arc::make_mut(stored).merge(Arc::unwrap_or_clone(more));
            } else if missed.value {
                // The pass may have guessed bytes of the string.
                is_confirmed = false;
                match (&mut old.sparse, &new.sparse) {
                    (Some(sparse), Some(more)) => Arc::make_mut(sparse).merge(more),
                    // The whole value was read before, and some command may need it.
                    (None, Some(_)) if had_value => {}
                    _ => {
                        old.item = new.item;
                        old.sparse = new.sparse;
                    }
                }
            }
        }
        self.add_keys(&misses.needs, added);
        match changed {
            Some(key) => Supplement::Conflicts(key),
            None if is_confirmed => Supplement::Confirms,
            None => Supplement::Extends,
        }
    }

    /// Notes the missed keys as discovered, and adds those that were read for the first time.
    fn add_keys(&mut self, missed: &Needs, added: Vec<(&Bytes, &Need, Seen)>) {
        // Building a tree from sorted keys and merging it is linear, whereas each insertion searches.
        let is_merged = added.len() > MERGED_KEYS_MIN + self.seen.len() / 16;
        let names = missed.keys().cloned();
        let needs = added.iter().map(|(key, need, _)| ((*key).clone(), need.without_rows()));
        if is_merged {
            self.discovered.append(&mut names.collect());
            self.needs.append(&mut needs.collect());
        } else {
            self.discovered.extend(names);
            self.needs.extend(needs);
        }
        let seen = added.into_iter().map(|(key, _, seen)| (key.clone(), seen));
        if is_merged { self.seen.append(&mut seen.collect()) } else { self.seen.extend(seen) }
    }

    /// Whether an operation adds only to a stream's consumer groups, which must record an entry before they can acknowledge it.
    pub(super) fn is_of_groups(&self, Op { key, action }: &Op) -> bool {
        let is_of_group = |row: &RowState| row.index == Index::Names || row.value.is_none();
        matches!(action, Action::Edit(edit) if edit.kind == Type::Stream && edit.rows.iter().all(is_of_group))
            && self.collection(key).is_some()
    }

    /// Whether there are edits, and none of them grows the collection that was read.
    pub(super) fn only_overwrites(&self, ops: &[Op]) -> bool {
        let verdict = |Op { key, action }: &Op| match action {
            Action::Edit(edit) => Some(self.collection(key).is_some_and(|stored| !stored.may_grow_by(edit))),
            Action::Patch(_) => Some(false),
            _ => None,
        };
        ops.iter().filter_map(verdict).reduce(|a, b| a && b).unwrap_or(false)
    }

    /// Whether an operation deletes a collection, or removes more of its rows than it sets.
    pub(super) fn is_drained_by(&self, Op { key, action }: &Op) -> bool {
        match action {
            Action::Edit(edit) if edit.base.is_empty() => self.collection(key).is_some_and(|stored| {
                Index::ALL.into_iter().map(|index| stored.progress(index).0).sum::<u64>()
                    > 2 * edit.rows.len() as u64
            }),
            Action::Edit(edit) => {
                2 * edit.rows.iter().filter(|row| row.value.is_none()).count() > edit.rows.len()
            }
            Action::Delete | Action::Emptied(_) => self.collection(key).is_some(),
            _ => false,
        }
    }

    /// The conditions under which all keys are as they were read. A collection's version covers its rows.
    pub(super) fn conditions(&self) -> Vec<Condition> {
        let condition = |(key, seen): (&Bytes, &Seen)| Condition {
            key: key.clone(),
            test: seen.version().map_or(Test::Absent, Test::Version),
        };
        self.seen.iter().map(condition).collect()
    }

    pub(in crate::execution) fn spans_partitions(&self, backend: &Backend) -> bool {
        let mut groups = self.needs.keys().map(|key| backend.partition(key));
        backend.client.map().is_some_and(|map| map.partitions.len() > 1)
            && groups.next().is_some_and(|first| groups.any(|group| group != first))
    }

    /// The highest slot among the keys that the transaction has read.
    pub(in crate::execution) fn last_slot(&self) -> Option<Slot> {
        self.needs.keys().map(|key| slot_of(key)).max()
    }

    /// How to read further rows of a key.
    pub(super) fn pinning_of(&self, key: &Bytes) -> Option<Pinning> {
        let seen = self.seen.get(key).filter(|seen| seen.collection.is_some())?;
        Some(Pinning::AsOf(seen.version()?.index))
    }
}
