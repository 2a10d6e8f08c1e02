//! The lines of a load that hold collections. They are queued, and written in batches while no string is in flight.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use super::{Engine, Pipe, Watcher};
use crate::clock::now;
use crate::lines::Record;
use crate::output::quoted_key;
use crate::writer::Outcome;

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
    open: BTreeMap<Bytes, Drafted>,
}

/// The stored records of an incomplete collection. They count as loaded only once it is complete.
#[derive(Clone, Copy)]
struct Drafted {
    first_line: u64,
    lines: u64,
    bytes: u64,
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

impl<P: Pipe, W: Watcher> Engine<'_, P, W> {
    pub(super) fn write_collections(&mut self) {
        let Collections { records, lines, open, .. } = std::mem::take(&mut self.collections);
        self.collections.open = open;
        self.last = Some(now());
        let outcomes = self.pipe.write_collections(&records);
        for ((record, (number, span)), outcome) in records.iter().zip(lines).zip(outcomes) {
            self.report.input_bytes += span;
            self.note_outcome(record, number, outcome);
        }
    }

    fn note_outcome(&mut self, record: &Record, number: u64, outcome: Outcome) {
        let mut earlier = self.collections.open.remove(&record.key);
        if let Some(cut) = earlier.take_if(|_| record.part.as_ref().is_some_and(|part| part.offset == 0)) {
            self.note_truncated(&record.key, cut);
        }
        let mut all = earlier.unwrap_or(Drafted { first_line: number, lines: 0, bytes: 0 });
        all.lines += 1;
        all.bytes += record.bytes() as u64;
        let not_loaded = |problem: String| format!("{} is not loaded: {problem}", quoted_key(&record.key));
        match outcome {
            Outcome::Drafted => drop(self.collections.open.insert(record.key.clone(), all)),
            Outcome::Written { .. } => {
                self.report.lines += all.lines;
                self.report.continuations += all.lines - 1;
                self.report.bytes += all.bytes;
                self.report.expiring += u64::from(record.ttl_ms.is_some());
            }
            Outcome::Kept | Outcome::Skipped => {}
            Outcome::Invalid(problem) => self.refuse(number, 0, &not_loaded(problem), false),
            Outcome::Oversized(error) => self.refuse(number, 0, &not_loaded(error.to_string()), true),
            Outcome::NotSent => self.note_first_missing(all.first_line),
            Outcome::Failed(error) => {
                self.report.missing += all.lines;
                self.report.stopped_at_collection = true;
                self.note_first_missing(all.first_line);
                self.stop(number, error);
            }
            Outcome::Unknown(error) => {
                self.report.note_unknown(number, error.ticket());
                self.note_first_missing(all.first_line);
                self.stop(number, error);
            }
        }
        // An interrupted load resumes at its latest line, which must not lie within a collection.
        if number == self.begun {
            self.begun = all.first_line;
            self.report.first_missing = self.report.first_missing.map(|first| first.min(self.begun));
        }
    }

    /// Reports and discards the collections that are incomplete at the end of the load.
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
        self.pipe.discard_drafts();
    }

    fn note_truncated(&mut self, key: &[u8], drafted: Drafted) {
        let problem = format!(
            "{} is not loaded: its last record is missing or invalid. Check whether the input is truncated",
            quoted_key(key)
        );
        self.refuse(drafted.first_line, 0, &problem, false);
    }
}
