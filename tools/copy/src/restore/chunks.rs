//! Reads the records to restore, in the order in which they are written.

use std::borrow::Cow;
use std::fs::File;

use super::fields::Pruner;
use super::selection::Selection;
use crate::archive::{Item, Reader, Summary};
use crate::backup::source::{Source, unusable};
use crate::failure::Failure;
use crate::lines::Record;

/// Records are sorted by key in chunks of this size, which interleaves the pages of about 64 partitions so that they
/// are written in parallel. In file order, a whole page would go to one partition while the others are idle.
const CHUNK_BYTES: usize = 24 << 20;

/// Reads the matching records of a verified backup again, without their expired fields.
pub(super) struct Chunks<'a> {
    name: &'a str,
    /// The backup's reader; `None` once it has reached the end.
    reader: Option<Reader<&'a File>>,
    summary: &'a Summary,
    selection: &'a Selection<'a>,
    pruner: Pruner,
}

impl<'a> Chunks<'a> {
    pub(super) fn new(
        source: &'a Source,
        summary: &'a Summary,
        selection: &'a Selection<'a>,
    ) -> Result<Self, Failure> {
        let name = source.name();
        let reader = source.reread().map_err(|defect| unusable(name, &defect))?;
        Ok(Self { name, reader: Some(reader), summary, selection, pruner: Pruner::default() })
    }

    /// The matching records in the next [`CHUNK_BYTES`] of the backup, in key order. Returns an empty vector if no
    /// record matches, and `None` after the last chunk.
    pub(super) fn next(&mut self) -> Result<Option<Vec<Record>>, Failure> {
        let Some(reader) = &mut self.reader else { return Ok(None) };
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES {
            match reader.next().map_err(|defect| unusable(self.name, &defect))? {
                Item::Records(records) => {
                    // Count non-matching records towards the chunk size too, because one matching record keeps its
                    // whole block in memory.
                    bytes += records.iter().map(Record::memory).sum::<usize>();
                    let matching = records.into_iter().filter(|record| self.selection.matches(record));
                    let pruned = matching.filter_map(|it| self.pruner.prune(self.selection, Cow::Owned(it)));
                    chunk.extend(pruned.map(Cow::into_owned));
                }
                Item::End(again) if again == *self.summary => {
                    self.reader = None;
                    break;
                }
                Item::End(_) => {
                    return Err(Failure::usage(
                        "the file was modified during the restore, so the cluster may have keys of another backup",
                    ));
                }
            }
        }
        // Each page is already sorted, so the stable sort only has to merge the pages. It keeps the parts of a
        // collection in order.
        chunk.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(Some(chunk))
    }
}
