//! Writes a backup's records with the engine of `load`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_client::{Connection, Error, Refusal};

use super::super::backup::source::{Source, unusable};
use super::super::load::{Batch, ConnectionPipe, Content, Engine, Line, Report, Watcher};
use super::super::meter::Meter;
use crate::archive::{Item, Summary};
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// Records are sorted by key in chunks of this size. A page of the backup belongs to one partition, which accepts only 64
/// writes at a time. Sorting mixes the pages of about 64 partitions.
const CHUNK_BYTES: usize = 24 << 20;
/// Records that are handed to the engine at a time.
const BATCH_RECORDS: usize = 256;
/// A batch is closed at this size.
const BATCH_BYTES: usize = 256 << 10;
/// Batches that wait for the engine.
const BATCHES: usize = 16;

/// Writes all records of a verified backup.
pub(super) fn write_all(
    connection: &mut Connection,
    source: &Source,
    summary: &Summary,
    interrupted: &AtomicBool,
    context: &Context,
) -> Result<(), Failure> {
    let (sender, receiver) = sync_channel(BATCHES);
    let mut progress = Progress { meter: Meter::new(), total: summary.totals.records };
    let (report, read) = thread::scope(|scope| {
        let reader = scope.spawn(move || read(source, summary, interrupted, &sender));
        let report = Engine::new(&mut ConnectionPipe::new(connection), receiver, &mut progress).run();
        (report, reader.join().expect("the reader does not panic"))
    });
    if let Some(stop) = report.stop {
        return Err(match stop.error {
            Error::Refused(Refusal::Forbidden) => Failure::new(
                Exit::Refused,
                "permission denied: the key file lacks the right to write, or another restore has taken over",
            ),
            error => context.failure(&error, true),
        });
    }
    report.bad.into_iter().next().map_or(read, |(_, problem)| Err(Failure::new(Exit::Refused, problem)))
}

/// Sends the records until the end of the backup, or until the engine stops.
fn read(
    source: &Source,
    summary: &Summary,
    interrupted: &AtomicBool,
    sender: &SyncSender<Batch>,
) -> Result<(), Failure> {
    let failed = |defect| unusable(source.name(), &defect);
    let mut reader = source.reread().map_err(failed)?;
    let mut is_read = false;
    while !is_read {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        while !is_read && bytes < CHUNK_BYTES {
            match reader.next().map_err(failed)? {
                Item::Records(records) => {
                    let data: usize =
                        records.iter().map(|record| record.key.len() + record.value.len()).sum();
                    bytes += data + size_of_val(&records[..]);
                    chunk.extend(records);
                }
                Item::End(again) if again == *summary => is_read = true,
                Item::End(_) => {
                    return Err(Failure::usage(
                        "the file was modified during the restore. Use a new cluster",
                    ));
                }
            }
        }
        // The stable sort merges the pages, which are sorted already.
        chunk.sort_by(|a, b| a.key.cmp(&b.key));
        let mut records = chunk.into_iter();
        while records.len() > 0 {
            if interrupted.load(Ordering::Relaxed) {
                return Err(Failure::new(Exit::No, "interrupted"));
            }
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while batch.len() < BATCH_RECORDS
                && bytes < BATCH_BYTES
                && let Some(record) = records.next()
            {
                bytes += record.key.len() + record.value.len();
                batch.push(Line { number: 0, span: 0, content: Content::Record(record) });
            }
            if sender.send(Ok(batch)).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

struct Progress {
    meter: Meter,
    total: u64,
}

impl Watcher for Progress {
    /// The first refused record is reported at the end.
    fn bad(&mut self, _: u64, _: &str) {}

    fn progress(&mut self, report: &Report, _: Duration) {
        self.meter.show(|| format!("restored {} of {} keys", report.lines, self.total));
    }
}
