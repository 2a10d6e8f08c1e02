//! Builds one tree from the key ranges of a snapshot, which may arrive in any order.

use core::ops::Bound;
use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::ids::GroupId;
use haystack_wire::layout::size::Size;

use super::{Decoded, RestoreError};
use crate::digest::BlockSum;
use crate::tree::{Contents, Heap, Large, Remains, Run, Shape, Tree};

#[derive(Debug)]
pub(super) struct Loader {
    /// Announced records that have not arrived yet.
    pub(super) missing: u64,
    /// The records received so far, one run per range, keyed by the range's lower key bound.
    runs: BTreeMap<Bytes, Run>,
    heap: Heap,
}

impl Loader {
    /// A loader with a single range.
    pub(super) fn new(group: GroupId, records: u64) -> Self {
        Self {
            missing: records,
            runs: [(Bytes::new(), Run::new(None))].into(),
            heap: Heap::new(group, Shape::DEFAULT),
        }
    }

    /// Divides the last range at `key`.
    pub(super) fn divide(&mut self, key: Bytes) -> Result<(), RestoreError> {
        if self.runs.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return Err(RestoreError::Malformed("dividers not in order"));
        }
        let run = Run::new(Some(&key));
        self.runs.insert(key, run);
        Ok(())
    }

    /// The inclusive start and the exclusive end of each range.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        self.runs.keys().cloned().zip(self.runs.keys().skip(1).cloned().map(Some).chain([None]))
    }

    /// The records that were received, and not taken yet.
    pub(super) fn size(&self) -> Size {
        self.runs.values().fold(Size::default(), |sum, run| sum + run.size())
    }

    /// Their memory.
    pub(super) const fn memory(&self) -> u64 {
        self.heap.memory()
    }

    /// Adds a piece of a range. `left` says whether more of the range follows. Each record tells whether it is a copy
    /// of a patched value.
    pub(super) fn push<'a>(
        &mut self,
        records: impl Iterator<Item = Result<Decoded<'a>, RestoreError>>,
        from: &Bytes,
        until: Option<&Bytes>,
        left: bool,
    ) -> Result<(), RestoreError> {
        // A range must end exactly where the next one begins.
        let end = self.runs.range::<Bytes, _>((Bound::Excluded(from), Bound::Unbounded)).next();
        if until != end.map(|(end, _)| end) {
            return Err(RestoreError::Malformed("invalid part"));
        }
        let (_, run) =
            self.runs.range_mut::<Bytes, _>(..=from).next_back().expect("a range starts at the empty key");
        let before = run.size().records;
        for record in records {
            let (key, version, mut value, is_patched) = record?;
            let patched;
            if let (Contents::Copy(bytes), true) = (value, is_patched) {
                patched = Large::patched(key, &Bytes::copy_from_slice(bytes), BlockSum::of(bytes));
                value = Contents::Shared(&patched);
            }
            if until.is_some_and(|until| key >= &**until)
                || run.push(&mut self.heap, key, version, value).is_err()
            {
                return Err(RestoreError::Malformed("keys not in order"));
            }
        }
        let came = run.size().records - before;
        self.missing = self.missing.checked_sub(came).ok_or(RestoreError::Malformed("too many records"))?;
        if !left {
            run.end(&mut self.heap, until.map(|until| &**until));
        }
        Ok(())
    }

    /// Joins the ranges, once all records have arrived. Further pieces must be empty.
    pub(super) fn take_tree(&mut self) -> Tree {
        // An unfinished range lacks only an empty last piece. End each range where the next begins.
        let ends: Vec<Bytes> = self.runs.keys().skip(1).cloned().collect();
        for (run, end) in self.runs.values_mut().zip(&ends) {
            run.end(&mut self.heap, Some(end));
        }
        Tree::join(self.heap.take(), self.runs.values_mut())
    }

    /// Adds the records received so far to `remains`.
    pub(super) fn abandon(self, remains: Remains) -> Remains {
        remains.and_runs(self.heap, self.runs.into_values())
    }
}
