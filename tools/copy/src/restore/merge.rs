//! Writes a backup's records into a cluster that serves other clients, and counts the outcomes.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use haystack_client::{Connection, Error};
use haystack_wire::internal::unacked_queue;

use super::chunks::Chunks;
use super::conflicts::Conflicts;
use super::fields::{Revivals, prune_again};
use super::queues::Queues;
use super::selection::{Expiries, Selection};
use crate::backup::{Source, Summary};
use crate::failure::Failure;
use crate::functions::{is_registry, outdate_copies};
use crate::lines::Record;
use crate::meter::Meter;
use crate::writer::unacked::{Unacked, holds_unacked};
use crate::writer::{Mode, Outcome, Writer};

/// The number of records between two checks for a signal.
const BATCH_RECORDS: usize = 1024;
const RESERVED: &str = "this name is reserved; choose another --suffix";

/// Counts the keys that clients see, by outcome.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Keys written, whether or not the key existed.
    pub(super) restored: u64,
    /// Written records that replaced an existing key.
    pub(super) overwritten: u64,
    /// Existing keys that were left alone.
    pub(super) kept: u64,
    pub(super) conflicts: Conflicts,
    /// Keys of unacknowledged deliveries that were left out, because their queues were kept.
    pub(super) skipped: u64,
    /// Whether deliveries were written.
    pub(super) has_unacked: bool,
    /// Records that may or may not have been written.
    pub(super) unknown: u64,
    /// Whether any key was written, even an internal one.
    pub(super) has_written: bool,
    /// Whether any key, even an internal one, has an unknown outcome.
    pub(super) has_unknown: bool,
    pub(super) expiries: Expiries,
    /// The first key that the cluster cannot take, and the reason. The other keys are still written.
    pub(super) refused: Option<(Bytes, String)>,
    /// The first failure that is not specific to a record. No write begins after it.
    pub(super) stop: Option<Error>,
    /// Why the backup could not be read to its end.
    pub(super) defect: Option<Failure>,
    /// Whether every record was written, or left out on purpose.
    pub(super) is_complete: bool,
}

pub(super) struct Merge<'a> {
    connection: &'a mut Connection,
    selection: &'a Selection<'a>,
    overwrites: bool,
    writer: Writer,
    queues: Queues,
    revivals: Revivals,
    meter: Meter,
    tally: Tally,
}

impl<'a> Merge<'a> {
    pub(super) fn new(
        connection: &'a mut Connection,
        selection: &'a Selection<'a>,
        overwrites: bool,
    ) -> Self {
        let mode = if overwrites { Mode::Overwrite } else { Mode::Keep };
        let mut writer = Writer::for_backup(mode);
        writer.unacked = Some(Unacked::default());
        Self {
            connection,
            selection,
            overwrites,
            writer,
            queues: Queues::default(),
            revivals: Revivals::default(),
            meter: Meter::new(),
            tally: Tally::default(),
        }
    }

    /// Writes what `convert` makes of each selected record; its error is a reserved name. `queues` are the keys that
    /// then have deliveries.
    pub(super) fn run(
        mut self,
        source: &Source,
        summary: &Summary,
        queues: &[Bytes],
        convert: &dyn Fn(Record) -> Option<Result<Record, Bytes>>,
        interrupted: &AtomicBool,
    ) -> Tally {
        if !self.overwrites {
            self.mark_queues(&summary.id.to_le_bytes(), queues);
        }
        let mut write_all = || {
            // Deliveries come last. An element that returned before its queue would create the key, which would then be kept.
            for takes_unacked in [false].into_iter().chain((!queues.is_empty()).then_some(true)) {
                let mut chunks = Chunks::new(source, summary, self.selection)?;
                while let Some(records) = chunks.next()? {
                    let records = records.into_iter().filter(|record| holds_unacked(record) == takes_unacked);
                    let mut refuse = |name| _ = self.tally.refused.get_or_insert((name, RESERVED.to_owned()));
                    let records = records.filter_map(|it| convert(it)?.map_err(&mut refuse).ok()).collect();
                    if !self.write(records, interrupted) {
                        return Ok(false);
                    }
                }
            }
            Ok(true)
        };
        let read: Result<bool, Failure> = write_all();
        let tally = self.finish(matches!(read, Ok(true)));
        Tally { defect: read.err(), ..tally }
    }

    /// Finds out which of the queues that have deliveries in the backup are kept. This must precede all writes.
    fn mark_queues(&mut self, backup: &[u8], queues: &[Bytes]) {
        match Queues::mark(self.connection, backup, queues) {
            Ok(queues) => self.queues = queues,
            Err(error) => self.tally.stop = Some(error),
        }
    }

    /// Writes records, and awaits every write that was begun. Returns whether to continue.
    fn write(&mut self, records: Vec<Record>, interrupted: &AtomicBool) -> bool {
        let mut records = records.into_iter();
        while self.tally.stop.is_none() && !interrupted.load(Ordering::Relaxed) {
            if records.len() == 0 {
                return true;
            }
            let batch = records.by_ref().take(BATCH_RECORDS).filter_map(|it| prune_again(self.selection, it));
            let (dropped, batch): (Vec<_>, Vec<_>) = batch.partition(|record| self.selection.drops(record));
            self.tally.expiries.expired += dropped.iter().map(Record::key_count).sum::<u64>();
            let (skipped, batch): (Vec<_>, Vec<_>) =
                batch.into_iter().partition(|record| self.queues.skips(&record.key));
            skipped.iter().filter(|record| record.is_last()).for_each(|unacked| self.skip(unacked));
            let outcomes = self.writer.write(self.connection, &batch, &|ms| self.selection.remaining_ms(ms));
            // This includes the kept ones, which an interrupted run may have written.
            let registries =
                Vec::from_iter(batch.iter().filter(|it| is_registry(it)).map(|it| it.key.clone()));
            batch.into_iter().zip(outcomes).for_each(|(record, outcome)| self.count(record, outcome));
            if self.tally.stop.is_none() {
                self.tally.stop = outdate_copies(self.connection, &registries).err();
            }
            if self.tally.stop.is_none() {
                self.tally.conflicts.compare(self.connection);
            }
            let Tally { restored, kept, .. } = self.tally;
            self.meter.show(|| format!("restored {restored} keys and kept {kept} so far"));
        }
        false
    }

    fn finish(mut self, has_read_all: bool) -> Tally {
        if has_read_all && self.tally.stop.is_none() && self.tally.refused.is_none() {
            self.tally.stop = self.queues.unmark(self.connection).err();
            self.tally.is_complete = self.tally.stop.is_none();
        }
        self.tally.has_unacked = self.writer.unacked.as_ref().is_some_and(|unacked| unacked.has_written);
        self.writer.discard_drafts(self.connection);
        self.tally
    }

    fn skip(&mut self, unacked: &Record) {
        self.tally.skipped += 1;
        if let Some(queue) = unacked_queue(&unacked.key).filter(|queue| self.queues.has_only_unacked(queue)) {
            self.tally.conflicts.note_unacked(queue);
        }
    }

    fn count(&mut self, record: Record, outcome: Outcome) {
        let tally = &mut self.tally;
        // A collection has one outcome that counts, which need not be that of its last part.
        let keys = u64::from(!record.is_internal());
        let is_revived = self.revivals.note(self.selection, &record);
        if matches!(outcome, Outcome::Unknown(..)) {
            tally.has_unknown = true;
            tally.unknown += keys;
        }
        tally.conflicts.note(&record, &outcome);
        match outcome {
            Outcome::Written { existed } => {
                self.queues.note_written(&record.key);
                tally.has_written = true;
                tally.restored += keys;
                tally.overwritten += keys * u64::from(existed);
                tally.expiries.expiring += keys * u64::from(record.ttl_ms.is_some());
                tally.expiries.expired += keys * u64::from(is_revived);
            }
            Outcome::Kept => {
                self.queues.note_kept(&record.key);
                tally.kept += keys;
            }
            Outcome::Drafted | Outcome::Skipped | Outcome::NotSent => {}
            Outcome::Invalid(reason) => _ = tally.refused.get_or_insert((record.key, reason)),
            Outcome::Oversized(error) => _ = tally.refused.get_or_insert((record.key, error.to_string())),
            Outcome::Failed(error) | Outcome::Unknown(_, error) => {
                tally.stop.get_or_insert(error);
            }
        }
    }
}
