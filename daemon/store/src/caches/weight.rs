//! What keys have in a store's trees, by their unpacked sizes. Unlike their memory, that can be summed exactly.

use core::ops::{Add, Neg};

use haystack_wire::layout::size::Size;

use crate::layout::Collection;
use crate::tables::{Table, Trees};

/// Some records of one tree, or a change of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) records: i64,
    pub(crate) unpacked: i64,
}

impl Load {
    pub(crate) const fn of(size: Size) -> Self {
        Self { records: size.records as i64, unpacked: size.unpacked() as i64 }
    }

    const fn plus(self, other: Self) -> Self {
        Self { records: self.records + other.records, unpacked: self.unpacked + other.unpacked }
    }

    const fn times(self, count: i64) -> Self {
        Self { records: self.records * count, unpacked: self.unpacked * count }
    }
}

/// What some keys have in each tree, or a change of that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Weight {
    pub(crate) keys: i64,
    /// The records, deadlines and heads.
    pub(crate) records: Load,
    /// The rows of collections.
    pub(crate) rows: Load,
    pub(crate) schedule: Load,
}

impl Weight {
    /// The record of a key, given the length of its value.
    pub(crate) fn of_record(key: &[u8], len: Option<usize>) -> Self {
        let records = len.map(|len| Load::of(Size::of_record(key.len(), len))).unwrap_or_default();
        Self { keys: len.is_some().into(), records, ..Self::default() }
    }

    pub(crate) fn of_rows(size: Size) -> Self {
        Self { rows: Load::of(size), ..Self::default() }
    }

    pub(super) fn of_deadline(key: &[u8]) -> Self {
        // The deadline and its row in the schedule have the same size. A date adds a little to the first.
        let row = Load::of(Size::of_record(key.len(), size_of::<u64>()));
        Self { records: row, schedule: row, ..Self::default() }
    }

    /// The head and the rows of the key's collection, if it has one.
    pub(crate) fn of_collection(trees: &Trees, key: &[u8]) -> Self {
        let Some(row) = trees.table(Table::Heads).get(key) else { return Self::default() };
        let rows = Collection::decode(key, row.value).map(|it| {
            let ids = it.rows() * Size::of_row(it.id.number, 0, 0).bytes;
            Load::of(Size { records: it.rows(), bytes: it.head.bytes + ids })
        });
        Self { keys: 0, rows: rows.unwrap_or_default(), ..Self::of_record(key, Some(row.value.len())) }
    }

    /// All of a key.
    pub(crate) fn of(trees: &Trees, key: &[u8], value: &[u8]) -> Self {
        let collection = if value.is_empty() { Self::of_collection(trees, key) } else { Self::default() };
        let deadline = if has_deadline(trees, key) { Self::of_deadline(key) } else { Self::default() };
        Self::of_record(key, Some(value.len())) + collection + deadline
    }

    /// The weight of this many such keys.
    pub(crate) const fn times(self, count: i64) -> Self {
        Self {
            keys: self.keys * count,
            records: self.records.times(count),
            rows: self.rows.times(count),
            schedule: self.schedule.times(count),
        }
    }
}

impl Add for Weight {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            records: self.records.plus(other.records),
            rows: self.rows.plus(other.rows),
            schedule: self.schedule.plus(other.schedule),
        }
    }
}

impl Neg for Weight {
    type Output = Self;

    fn neg(self) -> Self {
        self.times(-1)
    }
}

pub(super) fn has_deadline(trees: &Trees, key: &[u8]) -> bool {
    let deadlines = trees.table(Table::Deadlines);
    deadlines.len() > 0 && deadlines.get(key).is_some()
}
