//! A group's reference log. The first replica to apply an index defines the expected entry and state, and all other
//! replicas must match them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

pub(crate) use haystack_core::group::Applied;
use haystack_wire::ids::{GroupId, LogIndex, Slot as KeySlot, Version, ViewId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::broadcast::EntryKind;
use haystack_wire::message::client::{Effect, Outcome, Pair, Versioned};
use haystack_wire::message::view::{Division, StopSign, ViewStart};

use super::model::Model;
use super::{Check, ensure};

/// The log's hash chain and the state's digest after one entry.
#[derive(Clone, Copy, Debug)]
struct Slot {
    chain: u64,
    digest: u128,
}

/// A stop-sign at which the partition was split.
#[derive(Clone, Copy, Debug)]
struct SplitPoint {
    /// The view that begins after the split.
    next: ViewId,
    /// The first slot that moved to the new group.
    at: KeySlot,
    /// The digest of the remaining state, as defined by the first replica to complete the split.
    digest: Option<u128>,
}

/// The reference log of one group.
#[derive(Debug)]
pub(crate) struct ReferenceLog {
    group: GroupId,
    /// The first index: 0, or the position at which the group was split off its parent.
    base: u64,
    first: Cell<Option<u128>>,
    /// The parent group and the first slot taken from it.
    pub(crate) parent: Option<(GroupId, KeySlot)>,
    /// The last slot of the group's initial range.
    pub(crate) reach: KeySlot,
    slots: Vec<Slot>,
    /// The index of each decided stop-sign, keyed by the view that follows it.
    ends: BTreeMap<ViewId, LogIndex>,
    borders: RefCell<BTreeMap<u64, SplitPoint>>,
    pub(crate) model: Model,
}

impl ReferenceLog {
    pub(super) fn new(group: GroupId) -> Self {
        Self {
            group,
            base: 0,
            first: Cell::new(None),
            parent: None,
            reach: KeySlot(u16::MAX),
            slots: Vec::new(),
            ends: BTreeMap::new(),
            borders: RefCell::default(),
            model: Model::new(group),
        }
    }

    /// The number of applied entries, including those of parent groups.
    pub(crate) fn len(&self) -> u64 {
        self.base + self.slots.len() as u64
    }

    /// The number of applied entries, excluding those of parent groups.
    pub(crate) fn own(&self) -> u64 {
        self.slots.len() as u64
    }

    fn slot(&self, index: LogIndex) -> Option<&Slot> {
        self.slots.get(usize::try_from(index.0.checked_sub(self.base)?).ok()?)
    }

    /// Records an entry that a replica applied, or compares it with the recorded one.
    pub(super) fn applied(&mut self, who: &str, entry: &Applied) -> Check {
        let group = self.group;
        let index = entry.index;
        ensure!(
            (self.base..=self.len()).contains(&index.0),
            Log,
            "{who} applied index {index} of group {group}, where others applied {} to {}",
            self.base,
            self.len()
        );
        let Some(slot) = self.slot(index) else {
            self.slots.push(Slot { chain: entry.chain, digest: entry.digest });
            match entry.kind {
                EntryKind::StopSign => self.model.pass(),
                EntryKind::Command if group != GroupId::DIRECTORY => {
                    self.model.apply(&entry.body);
                    self.model.check_listing(index)?;
                    self.model.follow_large_locks(index.0, &entry.large_locks)?;
                    self.model.follow_locked_deadlines(&entry.locked_deadlines);
                }
                EntryKind::Command => {}
            }
            return Ok(());
        };
        ensure!(
            slot.chain == entry.chain,
            Log,
            "{who} applied a conflicting entry at index {index} of group {group}"
        );
        ensure!(
            slot.digest == entry.digest,
            Apply,
            "{who} has a diverging state after index {index} of group {group}"
        );
        Ok(())
    }

    /// Whether a stop-sign at `stop` for view `next` can no longer be decided.
    pub(crate) fn has_passed(&self, stop: LogIndex, next: ViewId) -> bool {
        match self.ends.get(&next) {
            Some(decided) => *decided != stop,
            None => stop.0 < self.len(),
        }
    }

    /// Records a stop-sign when it is first applied.
    pub(super) fn ended(&mut self, who: &str, stop: LogIndex, sign: &StopSign) -> Check {
        let last = self.ends.last_key_value().map_or(0, |(view, _)| view.0);
        ensure!(
            sign.view.0 == last + 1,
            Configuration,
            "{who} applied the end of view {last} of group {} at {stop}, where {} begins",
            self.group,
            sign.view
        );
        self.ends.insert(sign.view, stop);
        if let Some(Division { at, .. }) = sign.division {
            self.borders.get_mut().insert(stop.0, SplitPoint { next: sign.view, at, digest: None });
        }
        Ok(())
    }

    /// The group's slots in `view`, given that it started with `all`.
    pub(super) fn slots_in(&self, view: ViewId, all: SlotRange) -> SlotRange {
        let borders = self.borders.borrow();
        let given = borders.values().filter(|border| border.next <= view).map(|border| border.at.0 - 1);
        SlotRange { last: KeySlot(given.min().unwrap_or(all.last.0)), ..all }
    }

    /// Checks that a view starts right after the previous view's stop-sign, with the same hash chain.
    pub(super) fn begins(&self, who: &str, start: &ViewStart) -> Check {
        let Some(stop) = self.ends.get(&start.view) else { return Ok(()) };
        let same = *stop + 1 == start.start && self.slot(*stop).is_some_and(|slot| slot.chain == start.chain);
        ensure!(
            same,
            Log,
            "{who} begins view {} of group {} at {}, and the one before ended at {stop}",
            start.view,
            start.group,
            start.start
        );
        Ok(())
    }

    /// Splits the group at the stop-sign `stop`, and returns the new group's reference log.
    pub(super) fn split(&mut self, stop: LogIndex, division: Division) -> Self {
        let mut half = Self::new(division.new);
        half.base = stop.0 + 1;
        half.parent = Some((self.group, division.at));
        half.reach = self.model.last();
        half.model = self.model.split(stop, division.at, division.new);
        half
    }

    /// Checks the state digest of a replica in `view` that has applied all entries below `at`.
    pub(crate) fn has_state(&self, who: &str, view: ViewId, at: LogIndex, digest: u128) -> Check {
        let Some(last) = at.0.checked_sub(1) else { return Ok(()) };
        let known = if at.0 == self.base {
            let first = self.first.get().unwrap_or(digest);
            self.first.set(Some(first));
            Some(first)
        } else {
            let passed = self
                .borders
                .borrow_mut()
                .get_mut(&last)
                .filter(|border| view >= border.next)
                .map(|border| *border.digest.get_or_insert(digest));
            passed.or_else(|| self.slot(LogIndex(last)).map(|slot| slot.digest))
        };
        let Some(known) = known else {
            ensure!(
                false,
                Log,
                "{who} is at {at} of group {}, which is outside the reference log",
                self.group
            );
            return Ok(());
        };
        ensure!(known == digest, Apply, "{who} has a diverging state at {at} of group {}", self.group);
        Ok(())
    }

    /// Checks a write's reply against the effect recorded in the model.
    pub(crate) fn answered(
        &self,
        who: &str,
        session: super::SessionSeq,
        at: Version,
        effect: &Effect,
    ) -> Check {
        let (id, seq) = session;
        ensure!(
            at.index.0 < self.len(),
            Log,
            "{who} was told that its write was applied at {at}, which no replica applied"
        );
        match self.model.effect(id, seq) {
            Some(Outcome::Applied { at: really, effect: did }) => {
                ensure!(
                    *really == at && did == effect,
                    Once,
                    "{who} was told that {id:?} {seq} did {effect:?} at {at}, but it did {did:?} at {really}"
                );
            }
            other => ensure!(
                false,
                Once,
                "{who} was told that {id:?} {seq} was applied at {at}, but the log says {other:?}"
            ),
        }
        Ok(())
    }

    /// The value that a DELETE reports to have removed. Fails if that version was never written.
    pub(crate) fn written(
        &self,
        who: &str,
        key: &[u8],
        version: Version,
    ) -> Result<Versioned, super::Violation> {
        let found = self.model.get(key, version.index.0 + 1).filter(|found| found.version == version);
        found.ok_or_else(|| {
            let what = format!("{who} was told that it removed version {version}, which was never written");
            super::Violation::new(super::Property::Integrity, what)
        })
    }

    /// Checks a scan page against the model's state at `at`.
    pub(crate) fn page(
        &self,
        who: &str,
        after: Option<&[u8]>,
        at: LogIndex,
        pairs: &[Pair],
        more: bool,
    ) -> Check {
        ensure!(at.0 <= self.len(), Log, "{who} read a page at {at}, which no replica reached");
        let mut there = self.model.pairs(after, at.0);
        for pair in pairs {
            let next = there.next();
            let same = next.as_ref().is_some_and(|(key, found)| {
                **key == pair.key && found.value == pair.value && found.version == pair.version
            });
            ensure!(same, Linearizable, "{who} was given {:?} in a page at {at} and not {next:?}", pair.key);
        }
        let left = there.next().is_some();
        // `more` may be a false positive: the store also sets it for locked keys, and for expired keys that are not yet
        // freed.
        ensure!(
            left == more || more && self.model.is_timed(),
            Linearizable,
            "{who} received a page with the wrong flag more={more} at {at}"
        );
        Ok(())
    }

    /// Checks a read's result against the model's state at `at`.
    pub(crate) fn read(&self, who: &str, key: &[u8], at: LogIndex, found: Option<&Versioned>) -> Check {
        ensure!(at.0 <= self.len(), Log, "{who} read at {at}, which no replica reached");
        let there = self.model.get(key, at.0);
        ensure!(
            there.as_ref() == found,
            Linearizable,
            "{who} read at {at} of group {} and found version {:?}, but the log says {:?}",
            self.group,
            found.map(|found| found.version),
            there.map(|there| there.version)
        );
        Ok(())
    }
}
