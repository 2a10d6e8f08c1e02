//! Keeps the sizes of a store's databases and caches exact.
//!
//! A walk counts the existing keys in bounded steps. Changes to the keys that it has passed are added as they happen, and
//! it will see the others when it gets there.

use core::ops::{Add, Neg};

use haystack_wire::database::Database;
use haystack_wire::layout::size::Size;
use haystack_wire::message::caches::CacheRules;

use crate::layout::Collection;
use crate::tables::{Table, Trees};
use crate::tree::Record;

/// What a key counts towards the memory limit, or a change of that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Weight {
    pub(crate) keys: i64,
    /// The bytes of records and heads.
    pub(crate) records: i64,
    /// The bytes of collections' rows.
    pub(crate) rows: i64,
    /// The bytes of deadlines.
    pub(crate) deadlines: i64,
}

impl Weight {
    const NONE: Self = Self { keys: 0, records: 0, rows: 0, deadlines: 0 };

    /// The record of a key, given the length of its value.
    fn of_record(key: &[u8], len: Option<usize>) -> Self {
        let records = len.map_or(0, |len| Size::of_record(key.len(), len).memory() as i64);
        Self { keys: len.is_some().into(), records, ..Self::NONE }
    }

    const fn of_deadline(key: &[u8]) -> Self {
        Self { deadlines: Size::of_expiry(key.len()).memory() as i64, ..Self::NONE }
    }

    /// The head and the rows of the key's collection, if it has one.
    pub(crate) fn of_collection(trees: &Trees, key: &[u8]) -> Self {
        let Some(row) = trees.table(Table::Heads).get(key) else { return Self::NONE };
        let rows = Collection::decode(&row)
            .map_or(0, |it| it.head.bytes + it.rows() * Size::of_row(it.id.number, 0, 0).memory());
        Self { keys: 0, rows: rows as i64, ..Self::of_record(key, Some(row.value.len())) }
    }

    /// All of a key.
    pub(crate) fn of(trees: &Trees, record: &Record<'_>) -> Self {
        let Record { key, value, .. } = *record;
        let collection = if value.is_empty() { Self::of_collection(trees, key) } else { Self::NONE };
        let deadline = if has_deadline(trees, key) { Self::of_deadline(key) } else { Self::NONE };
        Self::of_record(key, Some(value.len())) + collection + deadline
    }

    pub(crate) fn bytes(self) -> u64 {
        (self.records + self.rows + self.deadlines).max(0) as u64
    }
}

impl Add for Weight {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            records: self.records + other.records,
            rows: self.rows + other.rows,
            deadlines: self.deadlines + other.deadlines,
        }
    }
}

impl Neg for Weight {
    type Output = Self;

    fn neg(self) -> Self {
        Self { keys: -self.keys, records: -self.records, rows: -self.rows, deadlines: -self.deadlines }
    }
}

fn has_deadline(trees: &Trees, key: &[u8]) -> bool {
    let deadlines = trees.table(Table::Deadlines);
    deadlines.len() > 0 && deadlines.get(key).is_some()
}

/// The sums over a store's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Totals {
    pub(crate) all: Weight,
    pub(crate) evictable: Weight,
    databases: [Weight; Database::COUNT as usize],
    /// The evictable keys of each rule.
    rules: Vec<Weight>,
}

impl Totals {
    /// The bytes of each database. Internal keys count as database 0.
    pub fn databases(&self) -> impl Iterator<Item = u64> {
        self.databases.into_iter().map(Weight::bytes)
    }

    /// The number and the bytes of each rule's evictable keys.
    pub fn rules(&self) -> impl Iterator<Item = (u64, u64)> {
        self.rules.iter().map(|weight| (weight.keys.max(0) as u64, weight.bytes()))
    }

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

/// How far the walk has come.
#[derive(Debug)]
enum Counted {
    Nothing,
    UpTo(Box<[u8]>),
    All,
}

#[derive(Debug)]
pub(crate) struct Tally {
    rules: CacheRules,
    pub(crate) totals: Totals,
    counted: Counted,
    /// While the walk runs: whether any key is evictable.
    pub(crate) has_candidates: bool,
}

impl Tally {
    pub(super) fn new(rules: &CacheRules) -> Self {
        let totals = Totals {
            all: Weight::NONE,
            evictable: Weight::NONE,
            databases: [Weight::NONE; _],
            rules: vec![Weight::NONE; rules.len()],
        };
        Self { rules: rules.clone(), totals, counted: Counted::Nothing, has_candidates: true }
    }

    pub(crate) const fn is_complete(&self) -> bool {
        matches!(self.counted, Counted::All)
    }

    fn has_counted(&self, key: &[u8]) -> bool {
        match &self.counted {
            Counted::Nothing => false,
            Counted::UpTo(last) => key <= &**last,
            Counted::All => true,
        }
    }

    /// Counts up to `budget` further keys, and returns how many. It must run between two log entries.
    pub(crate) fn count(&mut self, trees: &Trees, budget: usize) -> usize {
        let mut records = match &self.counted {
            Counted::Nothing => trees.records.iter(None),
            Counted::UpTo(last) => trees.records.iter(Some(last)),
            Counted::All => return 0,
        };
        let mut last = None;
        for done in 0..budget {
            let Some(record) = records.next() else {
                self.counted = Counted::All;
                return done;
            };
            let weight = Weight::of(trees, &record);
            self.add(record.key, weight, || weight.deadlines > 0);
            last = Some(record.key);
        }
        if let Some(last) = last {
            self.counted = Counted::UpTo(last.into());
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

    /// Follows a change of a key's record. The lengths are those of its value before and after.
    pub(crate) fn note_record(&mut self, trees: &Trees, key: &[u8], old: Option<usize>, new: Option<usize>) {
        if old != new && self.has_counted(key) {
            let change = Weight::of_record(key, new) + -Weight::of_record(key, old);
            self.add(key, change, || has_deadline(trees, key));
        }
    }

    /// Follows a change of a key's head, given the [weight of its collection](Weight::of_collection) before.
    pub(crate) fn note_head(&mut self, trees: &Trees, key: &[u8], old: Weight) {
        if self.has_counted(key) {
            self.add(key, Weight::of_collection(trees, key) + -old, || has_deadline(trees, key));
        }
    }

    /// Follows a key that has gained or lost its deadline. Under a volatile rule, the whole key changes sides.
    pub(crate) fn note_deadline(&mut self, trees: &Trees, key: &[u8], is_gained: bool) {
        if !self.has_counted(key) {
            return;
        }
        let signed = |weight: Weight| if is_gained { weight } else { -weight };
        self.add(key, signed(Weight::of_deadline(key)), || true);
        if let Some(rule) = self.rules.position(key).filter(|rule| self.rules[*rule].policy.is_volatile()) {
            let record = Weight::of_record(key, trees.records.get(key).map(|record| record.value.len()));
            self.totals.add_evictable(rule, signed(record + Weight::of_collection(trees, key)));
        }
    }
}
