//! Writes a backup's records with the [`Loader`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_client::{Connection, Error, Refusal};

use super::chunks::Chunks;
use super::fields::Revivals;
use super::selection::{Expiries, Selection};
use crate::backup::{Source, Summary, Totals};
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::load::{Batch, Content, Line, Loader, Report, Watcher};
use crate::meter::Meter;
use crate::writer::unacked::Unacked;
use crate::writer::{Mode, Writer};

/// Records that are handed to the loader at a time.
const BATCH_RECORDS: usize = 256;
/// A batch is sent once its records take this many bytes.
const BATCH_BYTES: usize = 256 << 10;
/// The maximum number of batches queued for the loader.
const BATCHES: usize = 16;

/// Writes a verified backup's records to the cluster. The totals exclude records that were skipped as expired.
pub fn write_all(
    connection: &mut Connection,
    source: &Source,
    summary: &Summary,
    selection: &Selection<'_>,
    resumed: bool,
    interrupted: &AtomicBool,
    context: &Context,
) -> Result<(Totals, Expiries), Failure> {
    let chunks = Chunks::new(source, summary, selection)?;
    // Only the cluster of the backup can have a gateway that owns its unacknowledged deliveries.
    let is_origin =
        connection.map().map_err(|error| context.failure(&error, false))?.cluster == summary.header.cluster;
    let mut writer = Writer::for_backup(Mode::InPlace);
    writer.unacked = is_origin.then(Unacked::default);
    let (sender, receiver) = sync_channel(BATCHES);
    let mut progress = Progress { meter: Meter::new(), total: summary.totals.keys };
    let (report, read) = thread::scope(|scope| {
        let reader = scope.spawn(move || read(chunks, selection, resumed, interrupted, &sender));
        let report =
            Loader::new(connection, receiver, &mut progress).in_bundles().for_restore().run(&mut writer);
        (report, reader.join().expect("the reader does not panic"))
    });
    if let Some(stop) = report.stop {
        return Err(match stop.error {
            error @ Error::Refused(Refusal::RestoreEnded) => Failure::new(Exit::Refused, error.to_string()),
            error => context.failure(&error, true),
        });
    }
    report.bad.into_iter().next().map_or(read, |bad| Err(Failure::new(Exit::Refused, bad.message)))
}

/// Sends the records until the end of the backup, or until the loader stops.
fn read(
    mut chunks: Chunks<'_>,
    selection: &Selection<'_>,
    resumed: bool,
    interrupted: &AtomicBool,
    sender: &SyncSender<Batch>,
) -> Result<(Totals, Expiries), Failure> {
    let mut written = Totals::default();
    let mut expiries = Expiries::default();
    let mut revivals = Revivals::default();
    while let Some(chunk) = chunks.next()? {
        let mut records = chunk.into_iter();
        while records.len() > 0 {
            if interrupted.load(Ordering::Relaxed) {
                return Err(Failure::new(Exit::No, "interrupted"));
            }
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < BATCH_RECORDS
                && bytes < BATCH_BYTES
                && let Some(mut record) = records.next()
            {
                let has_expired = selection.has_expired(&record);
                if revivals.note(selection, &record) || has_expired {
                    expiries.expired += record.key_count();
                }
                if !(has_expired && selection.drops_expired) {
                    written.add(&record);
                    expiries.expiring += record.ttl_ms.map_or(0, |_| record.key_count());
                } else if resumed && record.is_last() {
                    // An earlier run of the restore may have written this expired key. An empty value that expires at
                    // once removes it.
                    record.value.clear();
                    record.part = None;
                } else {
                    continue;
                }
                let record = record.retimed(|ms, _| selection.remaining_ms(ms));
                bytes += record.memory();
                batch.push(Line { number: 0, span: 0, content: Content::Record(record) });
            }
            if sender.send(Ok(batch)).is_err() {
                return Ok((written, expiries));
            }
        }
    }
    Ok((written, expiries))
}

struct Progress {
    meter: Meter,
    total: u64,
}

impl Watcher for Progress {
    /// Does nothing, because the first refused record is reported at the end.
    fn bad(&mut self, _: u64, _: &str) {}

    fn progress(&mut self, report: &Report, _: Duration) {
        self.meter.show(|| format!("restored {} of {} keys", report.keys, self.total));
    }
}
