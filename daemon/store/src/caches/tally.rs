//! Keeps the sizes of a store's databases and caches exact.
//!
//! A walk counts the existing keys in bounded steps. Changes to the keys that it has passed are added as they happen, and
//! it will see the others when it gets there.
//!
//! Named locks are never evicted. They are added like other keys and then deducted, so that a store without locks does not
//! look up a record whenever a deadline changes.

use haystack_wire::database::Database;
use haystack_wire::message::caches::CacheRules;
use haystack_wire::named_lock;

use super::weight::{Weight, has_deadline};
use crate::records::Progress;
use crate::tables::Trees;

/// What the tally needs to know of a record's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    len: usize,
    is_lock: bool,
}

impl Summary {
    pub(crate) fn of(value: &[u8]) -> Self {
        Self { len: value.len(), is_lock: named_lock::is_owner(value) }
    }
}

/// The sums over a store's keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) all: Weight,
    pub(crate) evictable: Weight,
    pub(crate) databases: [Weight; Database::COUNT as usize],
    /// The evictable keys of each rule.
    pub(crate) rules: Vec<Weight>,
    /// The number of named locks within the scopes of the rules.
    locks: i64,
}

impl Totals {
    fn add(&mut self, key: &[u8], weight: Weight) {
        let database = &mut self.databases[usize::from(Database::split(key).0.number())];
        *database = *database + weight;
        self.all = self.all + weight;
    }

    fn add_evictable(&mut self, rule: usize, weight: Weight) {
        self.rules[rule] = self.rules[rule] + weight;
        self.evictable = self.evictable + weight;
    }
}

#[derive(Debug)]
pub(crate) struct Tally {
    rules: CacheRules,
    pub(crate) totals: Totals,
    /// How far the walk has come.
    counted: Progress,
    /// While the walk runs: whether any key is evictable.
    pub(crate) has_candidates: bool,
}

impl Tally {
    pub(super) fn new(rules: &CacheRules) -> Self {
        let totals = Totals { rules: vec![Weight::default(); rules.len()], ..Totals::default() };
        Self { rules: rules.clone(), totals, counted: Progress::Nothing, has_candidates: true }
    }

    pub(crate) const fn is_complete(&self) -> bool {
        matches!(self.counted, Progress::All)
    }

    /// Counts up to `budget` further keys, and returns how many. It must run between two log entries.
    pub(crate) fn count(&mut self, trees: &Trees, budget: usize) -> usize {
        let mut records = match &self.counted {
            Progress::Nothing => trees.records().iter(None),
            Progress::UpTo(last) => trees.records().iter(Some(last)),
            Progress::All => return 0,
        };
        let mut last = None;
        for done in 0..budget {
            let Some(record) = records.next() else {
                self.counted = Progress::All;
                return done;
            };
            let weight = Weight::of(trees, &record.key, record.value);
            self.add(&record.key, weight, || weight.schedule.records > 0);
            self.deduct_lock(&record.key, Some(Summary::of(record.value)), 1, || weight.schedule.records > 0);
            last = Some(record.key);
        }
        if let Some(last) = last {
            self.counted = Progress::UpTo(last[..].into());
        }
        budget
    }

    fn add(&mut self, key: &[u8], weight: Weight, has_deadline: impl FnOnce() -> bool) {
        self.totals.add(key, weight);
        if let Some(rule) = self.rules.position(key)
            && (!self.rules[rule].policy.is_volatile() || has_deadline())
        {
            self.totals.add_evictable(rule, weight);
        }
    }

    /// If the key is a named lock, deducts what [`Self::add`] has counted as evictable. A `sign` of -1 undoes that.
    fn deduct_lock(
        &mut self,
        key: &[u8],
        value: Option<Summary>,
        sign: i64,
        has_deadline: impl FnOnce() -> bool,
    ) {
        let Some(Summary { len, is_lock: true }) = value else { return };
        let Some(rule) = self.rules.position(key) else { return };
        self.totals.locks += sign;
        let deadline = has_deadline().then(|| Weight::of_deadline(key));
        if deadline.is_some() || !self.rules[rule].policy.is_volatile() {
            let weight = Weight::of_record(key, Some(len)) + deadline.unwrap_or_default();
            self.totals.add_evictable(rule, weight.times(-sign));
        }
    }

    /// Follows a change of a key's record, given its value before and after.
    pub(crate) fn note_record(
        &mut self,
        trees: &Trees,
        key: &[u8],
        old: Option<Summary>,
        new: Option<Summary>,
    ) {
        if old != new && self.counted.covers(key) {
            let weight = |value: Option<Summary>| Weight::of_record(key, value.map(|it| it.len));
            let has_deadline = || has_deadline(trees, key);
            self.add(key, weight(new) + -weight(old), has_deadline);
            self.deduct_lock(key, old, -1, has_deadline);
            self.deduct_lock(key, new, 1, has_deadline);
        }
    }

    /// Follows a change of a key's head, given the [weight of its collection](Weight::of_collection) before.
    pub(crate) fn note_head(&mut self, trees: &Trees, key: &[u8], old: Weight) {
        if self.counted.covers(key) {
            self.add(key, Weight::of_collection(trees, key) + -old, || has_deadline(trees, key));
        }
    }

    /// Follows a key that has gained or lost its deadline. Under a volatile rule, the whole key changes sides.
    pub(crate) fn note_deadline(&mut self, trees: &Trees, key: &[u8], is_gained: bool) {
        if !self.counted.covers(key) {
            return;
        }
        if self.totals.locks > 0 {
            let value = trees.records().get(key).map(|record| Summary::of(record.value));
            self.deduct_lock(key, value, -1, || !is_gained);
            self.deduct_lock(key, value, 1, || is_gained);
        }
        let signed = |weight: Weight| if is_gained { weight } else { -weight };
        self.add(key, signed(Weight::of_deadline(key)), || true);
        if let Some(rule) = self.rules.position(key).filter(|rule| self.rules[*rule].policy.is_volatile()) {
            let record = Weight::of_record(key, trees.records().get(key).map(|record| record.value.len()));
            self.totals.add_evictable(rule, signed(record + Weight::of_collection(trees, key)));
        }
    }
}
