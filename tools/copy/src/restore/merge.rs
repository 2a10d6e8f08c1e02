//! Writes a backup's records into a cluster that serves other clients, and counts the outcomes.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use haystack_client::{Connection, Error};

use super::queues::Queues;
use super::selection::{Expiries, Selection};
use crate::lines::Record;
use crate::meter::Meter;
use crate::writer::claims::Claims;
use crate::writer::{Mode, Outcome, Writer};

/// The number of records between two checks for a signal.
const BATCH_RECORDS: usize = 1024;

/// Counts the keys by outcome.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Keys written, whether or not the key existed.
    pub(super) restored: u64,
    /// Written records that replaced an existing key.
    pub(super) overwritten: u64,
    /// Existing keys that were left alone.
    pub(super) kept: u64,
    /// Keys of claims that were left out, because their queues were kept.
    pub(super) skipped: u64,
    /// Whether claims were written.
    pub(super) has_claims: bool,
    /// Records that may or may not have been written.
    pub(super) unknown: u64,
    pub(super) expiries: Expiries,
    /// The first key that the cluster cannot take, and the reason. The other keys are still written.
    pub(super) refused: Option<(Bytes, String)>,
    /// The first failure that is not specific to a record. No write begins after it.
    pub(super) stop: Option<Error>,
    pub(super) stopped_at_collection: bool,
}

pub(super) struct Merge<'a> {
    connection: Connection,
    selection: &'a Selection<'a>,
    writer: Writer,
    queues: Queues,
    meter: Meter,
    tally: Tally,
}

impl<'a> Merge<'a> {
    pub(super) fn new(connection: Connection, selection: &'a Selection<'a>, overwrites: bool) -> Self {
        let mut writer = Writer::for_backup(if overwrites { Mode::Overwrite } else { Mode::Keep });
        writer.claims = Some(Claims::default());
        Self {
            connection,
            selection,
            writer,
            queues: Queues::default(),
            meter: Meter::new(),
            tally: Tally::default(),
        }
    }

    /// Finds out which of the queues that have claims in the backup are kept. This must precede all writes.
    pub(super) fn mark_queues(&mut self, backup: &[u8], queues: &[Bytes]) {
        match Queues::mark(&mut self.connection, backup, queues) {
            Ok(queues) => self.queues = queues,
            Err(error) => {
                self.tally.stop = Some(error);
                self.tally.stopped_at_collection = true;
            }
        }
    }

    /// Writes records, and awaits every write that was begun. Returns whether to continue.
    pub(super) fn write(&mut self, records: Vec<Record>, interrupted: &AtomicBool) -> bool {
        let mut records = records.into_iter();
        while self.tally.stop.is_none() && !interrupted.load(Ordering::Relaxed) {
            if records.len() == 0 {
                return true;
            }
            let (dropped, batch): (Vec<_>, Vec<_>) =
                records.by_ref().take(BATCH_RECORDS).partition(|record| self.selection.drops(record));
            self.tally.expiries.expired += dropped.iter().filter(|record| record.is_last()).count() as u64;
            let (skipped, batch): (Vec<_>, Vec<_>) =
                batch.into_iter().partition(|record| self.queues.skips(&record.key));
            self.tally.skipped += skipped.iter().filter(|record| record.is_last()).count() as u64;
            let outcomes =
                self.writer.write(&mut self.connection, &batch, &|record| self.selection.ttl_ms(record));
            batch.into_iter().zip(outcomes).for_each(|(record, outcome)| self.count(record, outcome));
            let Tally { restored, kept, .. } = self.tally;
            self.meter.show(|| format!("restored {restored} keys and kept {kept} so far"));
        }
        false
    }

    pub(super) fn finish(mut self, has_read_all: bool) -> Tally {
        if has_read_all && self.tally.stop.is_none() && self.tally.refused.is_none() {
            self.tally.stop = self.queues.unmark(&mut self.connection).err();
        }
        self.tally.has_claims = self.writer.claims.as_ref().is_some_and(|claims| claims.has_written);
        self.writer.discard_drafts(&mut self.connection);
        self.tally
    }

    fn count(&mut self, record: Record, outcome: Outcome) {
        let tally = &mut self.tally;
        tally.unknown += u64::from(matches!(outcome, Outcome::Unknown(..)));
        match outcome {
            Outcome::Written { existed } => {
                let is_revived = !self.selection.drops_expired && self.selection.has_expired(&record);
                self.queues.note_written(&record.key);
                tally.restored += 1;
                tally.overwritten += u64::from(existed);
                tally.expiries.expiring += u64::from(record.ttl_ms.is_some());
                tally.expiries.expired += u64::from(is_revived);
            }
            Outcome::Kept => {
                self.queues.note_kept(&record.key);
                tally.kept += 1;
            }
            Outcome::Drafted | Outcome::Skipped | Outcome::NotSent => {}
            Outcome::Invalid(reason) => _ = tally.refused.get_or_insert((record.key, reason)),
            Outcome::Oversized(error) => _ = tally.refused.get_or_insert((record.key, error.to_string())),
            Outcome::Failed(error) | Outcome::Unknown(_, error) => {
                tally.stopped_at_collection |= record.part.is_some();
                tally.stop.get_or_insert(error);
            }
        }
    }
}
