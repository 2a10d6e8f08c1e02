//! The keys of a write buffer. Each command looks its key up several times, and a queue's keys share long prefixes, which
//! makes a search tree slow. Clients could make keys collide in a hash table, so the table here is only a shortcut past the
//! search.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;

use bytes::Bytes;
use rustc_hash::FxBuildHasher;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Cell;

const SHORTCUTS_PER_KEY: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Cells {
    cells: Vec<(Bytes, Cell)>,
    /// This many leading cells are in the order of their keys. A buffer is loaded in that order, which needs no tree.
    sorted: usize,
    /// The positions of the other cells.
    positions: BTreeMap<Bytes, usize>,
    /// By hash, the position of some key. Unless it is empty, its length is a power of two.
    shortcuts: Vec<u32>,
}

impl Cells {
    fn slot(&self, key: &[u8]) -> usize {
        FxBuildHasher.hash_one(key) as usize & self.shortcuts.len().saturating_sub(1)
    }

    fn shortcut(&self, key: &[u8]) -> Option<usize> {
        let at = *self.shortcuts.get(self.slot(key))? as usize;
        (self.cells[at].0 == key).then_some(at)
    }

    fn set_shortcut(&mut self, at: usize) {
        let slot = self.slot(&self.cells[at].0);
        self.shortcuts[slot] = at as u32;
    }

    /// Whether a key follows all leading cells.
    fn is_beyond_sorted(&self, key: &[u8]) -> bool {
        self.cells[..self.sorted].last().is_none_or(|(last, _)| last[..] < *key)
    }

    fn sorted_position(&self, key: &[u8]) -> Option<usize> {
        let sorted = (!self.is_beyond_sorted(key)).then(|| &self.cells[..self.sorted])?;
        sorted.binary_search_by(|(other, _)| other[..].cmp(key)).ok()
    }

    fn position(&self, key: &[u8]) -> Option<usize> {
        self.shortcut(key).or_else(|| self.sorted_position(key)).or_else(|| self.positions.get(key).copied())
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Cell> {
        self.position(key).map(|at| &self.cells[at].1)
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut Cell> {
        self.position(key).map(|at| &mut self.cells[at].1)
    }

    pub(super) fn get_or_insert(&mut self, key: &Bytes, new: impl FnOnce() -> Cell) -> &mut Cell {
        if let Some(at) = self.shortcut(key) {
            return &mut self.cells[at].1;
        }
        let end = self.cells.len();
        let at = if self.sorted == end && self.is_beyond_sorted(key) {
            self.sorted += 1;
            end
        } else {
            self.sorted_position(key).unwrap_or_else(|| *self.positions.entry(key.clone()).or_insert(end))
        };
        if at == end {
            self.cells.push((key.clone(), new()));
        }
        if self.shortcuts.len() < SHORTCUTS_PER_KEY * self.cells.len() {
            self.shortcuts = vec![0; (SHORTCUTS_PER_KEY * self.cells.capacity()).next_power_of_two()];
            (0..at).for_each(|at| self.set_shortcut(at));
        }
        self.set_shortcut(at);
        &mut self.cells[at].1
    }

    pub(super) fn insert(&mut self, key: &Bytes, cell: Cell) {
        *self.get_or_insert(key, Cell::default) = cell;
    }

    /// Merges the leading cells from `start` on with others, in the order of their keys.
    fn merged<'a>(
        &'a self,
        start: usize,
        others: impl Iterator<Item = (&'a Bytes, &'a usize)>,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Cell)> {
        let mut sorted = &self.cells[start..self.sorted];
        let mut others = others.peekable();
        std::iter::from_fn(move || {
            let other = others.next_if(|(other, _)| sorted.first().is_none_or(|(key, _)| *other < key));
            let (key, cell) = other.map(|(_, at)| &self.cells[*at]).or_else(|| sorted.split_off_first())?;
            Some((key, cell))
        })
    }

    pub(super) const fn len(&self) -> usize {
        self.cells.len()
    }

    /// The cells in the order of their keys.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Cell)> {
        self.merged(0, self.positions.iter())
    }

    pub(super) fn with_prefix(&self, prefix: &Bytes) -> impl Iterator<Item = (&Bytes, &Cell)> {
        let start = self.cells[..self.sorted].partition_point(|(key, _)| key < prefix);
        self.merged(start, self.positions.range(prefix.clone()..))
            .take_while(|(key, _)| key.starts_with(prefix))
    }
}

impl Serialize for Cells {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.cells.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Cells {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let all = Vec::<(Bytes, Cell)>::deserialize(deserializer)?;
        let mut cells = Self { cells: Vec::with_capacity(all.len()), ..Self::default() };
        all.into_iter().for_each(|(key, cell)| cells.insert(&key, cell));
        Ok(cells)
    }
}
