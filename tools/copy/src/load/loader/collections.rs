//! The lines of a load that hold collections. They are queued, and written in batches while no string is in flight.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use super::{Loader, Pipe, Watcher};
use crate::clock::now;
use crate::lines::Record;
use crate::output::quoted_key;
use crate::writer::{Outcome, Writer};

/// The memory of the queued records at which no further line is begun.
const QUEUE_BYTES_MAX: usize = 2 << 20;

#[derive(Default)]
pub(super) struct Collections {
    records: Vec<Record>,
    /// The line number and the input bytes of each queued record.
    lines: Vec<(u64, u64)>,
    keys: HashSet<Bytes>,
    memory: usize,
    /// The collections whose last record has not been written.
    pub(super) open: BTreeMap<Bytes, Drafted>,
}

/// The stored records of an incomplete collection. They count as loaded only once it is complete.
#[derive(Clone, Copy)]
pub(super) struct Drafted {
    pub(super) first_line: u64,
    pub(super) lines: u64,
    pub(super) bytes: u64,
}

impl Collections {
    pub(super) const fn is_queued(&self) -> bool {
        !self.records.is_empty()
    }

    /// Whether the queue must be written before `record` begins. A string must not overtake its key's earlier lines.
    pub(super) fn delays(&self, record: &Record) -> bool {
        self.memory >= QUEUE_BYTES_MAX || record.part.is_none() && self.keys.contains(&record.key)
    }

    pub(super) fn push(&mut self, number: u64, span: u64, record: Record) {
        self.memory += record.memory();
        self.keys.insert(record.key.clone());
        self.lines.push((number, span));
        self.records.push(record);
    }
}

impl<P: Pipe, W: Watcher> Loader<'_, P, W> {
    pub(super) fn write_collections(&mut self, writer: &mut Writer) {
        let Collections { records, lines, open, .. } = std::mem::take(&mut self.collections);
        self.collections.open = open;
        self.last = Some(now());
        let outcomes = writer.write(self.strings.pipe, &records, &|ms| ms);
        for ((record, (number, span)), outcome) in records.iter().zip(lines).zip(outcomes) {
            self.report.input_bytes += span;
            self.note_part(record, number, outcome);
        }
    }

    fn note_part(&mut self, record: &Record, number: u64, outcome: Outcome) {
        let mut earlier = self.collections.open.remove(&record.key);
        if let Some(cut) = earlier.take_if(|_| record.part.as_ref().is_some_and(|part| part.offset == 0)) {
            self.note_truncated(&record.key, cut);
        }
        self.note_outcome(record, number, earlier, outcome);
        // An interrupted load resumes at its latest line, which must not lie within a collection.
        if number == self.begun {
            self.begun = earlier.map_or(number, |drafted| drafted.first_line);
            self.report.first_missing = self.report.first_missing.map(|first| first.min(self.begun));
        }
    }

    /// Reports the collections that are incomplete at the end of the load.
    pub(super) fn finish_collections(&mut self) {
        let Collections { lines, open, .. } = std::mem::take(&mut self.collections);
        lines.into_iter().for_each(|(number, _)| self.note_first_missing(number));
        for (key, drafted) in open {
            if self.report.stop.is_some() || self.report.is_interrupted {
                self.note_first_missing(drafted.first_line);
            } else {
                self.note_truncated(&key, drafted);
            }
        }
    }

    fn note_truncated(&mut self, key: &[u8], drafted: Drafted) {
        let problem = format!(
            "{} is not loaded: its last record is missing or invalid. Check whether the input is truncated",
            quoted_key(key)
        );
        self.refuse(drafted.first_line, 0, &problem, false);
    }
}
