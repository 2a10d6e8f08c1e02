//! `backup`: writes all keys and values to a checksummed file, or verifies such a file.

mod destination;
pub(super) mod source;

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use haystack_client::{ClusterId, Connection, PartitionMap, SlotRange};
use haystack_status::events::time;
use serde_json::{Value, json};

use super::meter::Meter;
use super::walk::{Order, Walk, slots_of};
use crate::archive::{Header, Reader, Summary, Totals, Writer};
use crate::cli::Backup;
use crate::clock::{now, wall};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::signals::{stop_after_cleanup, stop_after_report};
use crate::{output, units};
use destination::Destination;
use source::Source;

/// Takes or verifies a backup.
///
/// # Errors
/// If the backup is incomplete or invalid.
pub(crate) fn backup(asked: &Backup, context: &Context) -> Result<Exit, Failure> {
    let start = now();
    let (summary, message) = if asked.verify {
        let mut source = Source::open(&asked.file)?;
        let summary = source.verify(|_| {})?;
        let (name, cluster) = (source.name(), summary.header.cluster.short());
        let origin = format!("taken from cluster {cluster} at {}", created(&summary));
        (summary, format!("{name} is intact: {}, {origin}", describe(summary.totals)))
    } else {
        let (summary, name) = take(asked, context)?;
        let seconds = (now() - start).as_secs_f64();
        (summary, format!("backed up {} to {name} in {seconds:.2} s", describe(summary.totals)))
    };
    say(&message);
    if context.json {
        output::json(&shape(&summary, now() - start))?;
    }
    Ok(Exit::Done)
}

/// Returns the backup and the name of its destination.
fn take(Backup { file, force, .. }: &Backup, context: &Context) -> Result<(Summary, String), Failure> {
    // A pipe may block for good, and leaves no temporary file.
    let interrupted = if file.as_os_str() == "-" { stop_after_report() } else { stop_after_cleanup() }?;
    let mut destination = Destination::create(file, context.json)?;
    let name = destination.name().to_owned();
    let summary = context.open().and_then(|mut connection| {
        if !force && file.as_os_str() != "-" {
            check_replaceable(
                file,
                connection.map().map_err(|error| context.failure(&error, false))?.cluster,
            )?;
        }
        copy(&mut connection, destination.writer(), &interrupted, context)
    });
    let summary = summary.map_err(|failure| destination.abandoned(failure))?;
    destination.commit()?;
    Ok((summary, name))
}

/// Typing `backup` for `restore` must not replace the only copy of the data with an empty cluster's.
fn check_replaceable(file: &Path, cluster: ClusterId) -> Result<(), Failure> {
    if !file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0) {
        return Ok(());
    }
    let what = match File::open(file).ok().and_then(|file| Reader::new(file).ok()) {
        Some(old) if old.header.cluster == cluster => return Ok(()),
        Some(old) => format!("it holds a backup of another cluster, {}", old.header.cluster.short()),
        None => "it exists, and is not a readable backup".to_owned(),
    };
    Err(Failure::usage(format!("{what}. Choose another name, or pass --force to replace it")))
}

fn copy(
    connection: &mut Connection,
    out: &mut dyn Write,
    interrupted: &AtomicBool,
    context: &Context,
) -> Result<Summary, Failure> {
    let cannot_write = |error: io::Error| {
        Failure::usage(format!("cannot write: {error}. Check the destination and its free space"))
    };
    let created = wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    let header = Header {
        cluster: map.cluster,
        history: map.newest_history(),
        created_ms: created.as_millis() as u64,
    };
    let mut writer = Writer::new(out, header).map_err(cannot_write)?;
    // Interleaved pages let a restore keep all partitions busy.
    let mut walk = Walk::new(&slots_of(&map), Order::Interleaved);
    let (mut scanned, mut meter) = (Vec::new(), Meter::new());
    while let Some((slots, page)) = walk.next(connection).map_err(|(SlotRange { first, last }, error)| {
        let failure = context.failure(&error, false);
        Failure { message: format!("cannot read slots {first} to {last}: {}", failure.message), ..failure }
    })? {
        if interrupted.load(Ordering::Relaxed) {
            return Err(Failure::new(Exit::No, "interrupted"));
        }
        page.records.iter().try_for_each(|(record, _)| writer.add(record)).map_err(cannot_write)?;
        scanned.extend((!page.more).then_some(slots));
        meter.show(|| format!("backed up {} so far", describe(writer.totals())));
    }
    if !continues(&map, &connection.map().map_err(|error| context.failure(&error, false))?) {
        let reason = "the cluster was recovered or replaced in the meantime. Run the backup again";
        return Err(Failure::new(Exit::Refused, reason));
    }
    writer.finish(scanned).map_err(cannot_write)
}

/// Whether every slot is still in the history that it had. Otherwise acknowledged writes may be missing.
fn continues(before: &PartitionMap, after: &PartitionMap) -> bool {
    before.cluster == after.cluster
        && after
            .partitions
            .iter()
            .all(|now| before.partition_of(now.first).is_some_and(|then| then.history == now.history))
}

/// `1000 keys (1.5 MiB)`.
pub(super) fn describe(totals: Totals) -> String {
    format!("{} ({})", output::count(totals.records, "key"), units::about(totals.bytes))
}

fn created(summary: &Summary) -> String {
    time(SystemTime::UNIX_EPOCH + Duration::from_millis(summary.header.created_ms), 0)
}

/// The JSON object of `backup` and `restore`.
pub(super) fn shape(summary: &Summary, elapsed: Duration) -> Value {
    json!({
        "id": format!("{:016x}", summary.id),
        "cluster": summary.header.cluster.to_string(),
        "created": created(summary),
        "keys": summary.totals.records,
        "bytes": summary.totals.bytes,
        "file_bytes": summary.file_bytes,
        "seconds": elapsed.as_secs_f64(),
    })
}
