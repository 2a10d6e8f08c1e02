//! Lays a write buffer's writes over a read of the state that they start from (daemon/resp/src/execution/pipelining.rs).

use bytes::Bytes;
use haystack_wire::message::rows::Index;

use super::{Cell, Entry, Stored, WriteBuffer};

impl Cell {
    /// Whether the key's new state follows from this cell and from any part of the old state.
    fn is_self_contained(&self, key: &Bytes) -> bool {
        let is_own = |origin: &Bytes| origin == key;
        !self.lacks_value
            && self
                .draft
                .as_ref()
                .is_none_or(|draft| draft.cuts.is_empty() && draft.origin.iter().all(is_own))
    }
}

impl WriteBuffer {
    /// The keys that commands have changed.
    pub fn written_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.cells.iter().filter(|(_, cell)| cell.is_written).map(|(key, _)| key)
    }

    /// Whether [`Self::lay_over`] works for all written keys.
    pub fn can_be_laid_over(&self) -> bool {
        self.cells.iter().all(|(key, cell)| !cell.is_written || cell.is_self_contained(key))
    }

    /// Upper bounds on the rows that the buffer adds to an index of a collection, and on those that it removes.
    pub fn churn(&self, key: &Bytes, index: Index) -> [u64; 2] {
        let draft = self.cells.get(key).and_then(|cell| cell.draft.as_ref());
        draft.map_or([0; 2], |draft| draft.pending[index.position()].churn())
    }

    /// What a read of a written key would have found after the buffer's commit, given what it has found before.
    /// The times to live must be measured from the same instant as the buffer's.
    pub fn lay_over(
        &self,
        key: &Bytes,
        old: Option<Entry>,
        stored: Option<Stored>,
    ) -> Option<(Entry, Option<Stored>)> {
        let cell = self.cells.get(key)?;
        let mut entry = cell.entry.clone()?;
        // A native client may have changed the deadline alone, which keeps the version.
        if let Some(old) = old.filter(|_| !cell.has_new_deadline) {
            entry.ttl_ms = old.ttl_ms;
            entry.date = old.date;
        }
        let stored = cell.draft.as_ref().map(|draft| {
            let mut stored =
                stored.filter(|_| draft.origin.is_some()).unwrap_or_else(|| Stored::clone(&draft.stored));
            stored.metadata = draft.metadata.clone();
            for (index, pending) in Index::ALL.into_iter().zip(&draft.pending) {
                stored.change(index, |rows| pending.apply_to(rows));
            }
            stored
        });
        Some((entry, stored))
    }
}

#[cfg(test)]
impl Stored {
    /// Checks all that is known against the real rows of an index, and against these subkeys.
    pub(crate) fn assert_agrees(
        &self,
        index: Index,
        rows: &[haystack_wire::message::rows::Row],
        subkeys: &[Bytes],
    ) {
        let known = self.index(index);
        assert_eq!(known.len, rows.len() as u64);
        for (rank, row) in (0..).zip(rows) {
            assert!(known.range(&(rank..rank + 1)).is_none_or(|it| it[0].1 == *row), "{rank} in {known:?}");
        }
        for subkey in subkeys.iter().chain(rows.iter().map(|row| &row.subkey)) {
            let found = rows.binary_search_by(|row| row.subkey.cmp(subkey));
            let (Ok(rank) | Err(rank)) = found;
            assert!(known.rank(subkey).is_none_or(|it| it == rank as u64), "{subkey:?} in {known:?}");
            let value = found.ok().map(|at| &rows[at].value);
            assert!(known.get(subkey).is_none_or(|it| it == value), "{subkey:?} in {known:?}");
        }
    }
}
