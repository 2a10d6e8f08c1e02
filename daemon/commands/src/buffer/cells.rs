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

    /// Sizes the table for the capacity of the cells.
    fn rebuild_shortcuts(&mut self) {
        self.shortcuts = vec![0; (SHORTCUTS_PER_KEY * self.cells.capacity()).next_power_of_two()];
        (0..self.cells.len()).for_each(|at| self.set_shortcut(at));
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
        let at = self.shortcut(key).unwrap_or_else(|| self.search_or_add(key, new));
        &mut self.cells[at].1
    }

    /// The position of a key, found or added without its shortcut.
    fn search_or_add(&mut self, key: &Bytes, new: impl FnOnce() -> Cell) -> usize {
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
            self.rebuild_shortcuts();
        }
        self.set_shortcut(at);
        at
    }

    /// Sets the cell of a key that is probably new. Looking for its shortcut would only wait for memory.
    pub(super) fn insert(&mut self, key: &Bytes, cell: Cell) {
        let at = self.search_or_add(key, Cell::default);
        self.cells[at].1 = cell;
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
        let mut all = Vec::<(Bytes, Cell)>::deserialize(deserializer)?;
        all.shrink_to_fit();
        // The cells stay where they are, since a large buffer would take as much fresh memory again. Their keys differ.
        let sorted = all.chunk_by(|(a, _), (b, _)| a < b).next().map_or(0, <[_]>::len);
        let positions = (sorted..all.len()).map(|at| (all[at].0.clone(), at)).collect();
        let mut cells = Self { cells: all, sorted, positions, shortcuts: Vec::new() };
        if sorted > 0 {
            cells.rebuild_shortcuts();
        }
        Ok(cells)
    }
}
