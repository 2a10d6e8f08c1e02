//! `backup`: writes all keys and values to a checksummed file.

mod consistent;
mod destination;
mod signals;
pub(super) mod source;

use std::fs::File;
use std::io::{self, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use haystack_client::{ClusterId, Connection, Error, PartitionMap, SlotRange};
use haystack_status::events::time;
use haystack_wire::message::caches::CacheRules;
use schemars::JsonSchema;
use serde::Serialize;

pub use super::archive::{Header, Summary, Totals};
use super::archive::{Item, Reader, Writer};
use super::lines::Record;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::wall_clocks::Clocks;
use crate::{output, units};
use consistent::Stop;
use destination::Destination;
pub use signals::Signals;
pub use source::{DATA, Source};

/// What to back up.
pub struct Backup {
    /// The destination, or `-` for standard output.
    pub file: PathBuf,
    /// Whether to replace the file whatever it holds.
    pub force: bool,
    /// The caches to leave out.
    pub omitted: CacheRules,
}

/// What the steps of a backup share.
#[derive(Clone, Copy)]
struct Job<'a> {
    asked: &'a Backup,
    signals: &'a Signals,
    context: &'a Context,
}

impl Job<'_> {
    /// Adds a record, unless it belongs to an omitted cache.
    fn add(self, writer: &mut Writer<impl Write>, record: &Record) -> io::Result<()> {
        if self.asked.omitted.covers(&record.key, || record.ttl_ms.is_some()) {
            Ok(())
        } else {
            writer.add(record)
        }
    }
}

/// Takes a backup, and returns its summary and the name of its destination.
pub fn take(asked: &Backup, signals: &Signals, context: &Context) -> Result<(Summary, String), Failure> {
    let mut destination = Destination::create(&asked.file, context.json)?;
    if let Some(temporary) = destination.temporary() {
        signals.set_temporary(temporary.path());
    }
    let name = destination.name.clone();
    let summary = fill(Job { asked, signals, context }, &mut destination)
        .map_err(|failure| destination.abandoned(failure))?;
    // Scripts and libraries outlast a flush, so they do not show that the cluster still has its data.
    let is_lost = |record: &Record| !record.is_internal() || summary.totals.records == 0;
    if summary.totals.keys == 0
        && !asked.force
        && destination.temporary().is_some()
        && holds_any(&asked.file, is_lost)
    {
        let problem = "the cluster has no keys, and the earlier backup in that file has some. Choose another name, or pass \
                       --force to replace it";
        return Err(destination.abandoned(Failure::new(Exit::Refused, problem)));
    }
    destination.commit()?;
    Ok((summary, name))
}

/// Writes a point-in-time backup to the destination, which stays uncommitted.
fn fill(job: Job<'_>, destination: &mut Destination) -> Result<Summary, Failure> {
    let Job { asked, context, .. } = job;
    let connection = &mut context.open()?;
    if !asked.force && asked.file.as_os_str() != "-" {
        let map = connection.map().map_err(|error| context.failure(&error, false))?;
        check_replaceable(&asked.file, map.cluster)?;
    }
    let result = match destination.temporary() {
        Some(temporary) => consistent::write(job, connection, temporary.as_file()),
        None => spool(job, connection, destination.writer()),
    };
    result.map_err(|stop| match stop {
        Stop::Failed(failure) => failure,
        Stop::Unwritable(error) => {
            Failure::usage(format!("cannot write: {error}. Check the destination and its free space"))
        }
    })
}

/// Writes a point-in-time backup to a temporary file, and then copies it to the stream. A failed attempt must be
/// discarded, which is impossible once it has been written to a stream.
fn spool(job: Job<'_>, connection: &mut Connection, out: &mut dyn Write) -> Result<Summary, Stop> {
    let no_room = |error| {
        let directory = std::env::temp_dir();
        Stop::Failed(Failure::usage(format!(
            "cannot buffer it in {}: {error}. Name a file instead, or set TMPDIR",
            directory.display()
        )))
    };
    let mut file = tempfile::tempfile().map_err(no_room)?;
    let summary = match consistent::write(job, connection, &file) {
        Err(Stop::Unwritable(error)) => return Err(no_room(error)),
        result => result?,
    };
    file.rewind()?;
    io::copy(&mut file, out)?;
    out.flush()?;
    Ok(summary)
}

/// Whether a backup has such a record. One that turns out to be damaged counts too, since part of it may be salvaged.
fn holds_any(file: &Path, matches: impl Fn(&Record) -> bool) -> bool {
    let Some(mut reader) = open_backup(file) else { return false };
    loop {
        match reader.next() {
            Ok(Item::Records(records)) if !records.iter().any(&matches) => {}
            Ok(Item::End(_)) => return false,
            _ => return true,
        }
    }
}

fn open_backup(file: &Path) -> Option<Reader<File>> {
    Reader::new(File::open(file).ok()?).ok()
}

/// Refuses to overwrite a non-empty file unless it is a backup of this cluster. Otherwise, typing `backup` instead of
/// `restore` could replace the only copy of the data with a backup of an empty cluster.
fn check_replaceable(file: &Path, cluster: ClusterId) -> Result<(), Failure> {
    if !file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0) {
        return Ok(());
    }
    let what = match open_backup(file) {
        Some(old) if old.header.cluster == cluster => return Ok(()),
        Some(old) => format!("it holds a backup of another cluster, {}", old.header.cluster.short()),
        None => "it exists, and is not a readable backup".to_owned(),
    };
    Err(Failure::usage(format!("{what}. Choose another name, or pass --force to replace it")))
}

/// A restore deducts the backup's age from each time to live, so the date comes from the cluster's clocks if they are known.
fn header(map: &PartitionMap, clocks: &Clocks) -> Header {
    Header { cluster: map.cluster, history: map.newest_history(), created_ms: clocks.unix_ms() }
}

fn unreadable(SlotRange { first, last }: SlotRange, error: &Error, context: &Context) -> Failure {
    context.failure(error, false).prefixed(&format!("cannot read slots {first} to {last}"))
}

fn check_history(
    before: &PartitionMap,
    connection: &mut Connection,
    context: &Context,
) -> Result<(), Failure> {
    if continues(before, &connection.map().map_err(|error| context.failure(&error, false))?) {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Refused,
        "the cluster was recovered or replaced in the meantime. Run the backup again",
    ))
}

/// Whether both maps show the same cluster and the same history for every slot. If not, the backup may lack
/// acknowledged writes.
fn continues(before: &PartitionMap, after: &PartitionMap) -> bool {
    before.cluster == after.cluster
        && after
            .partitions
            .iter()
            .all(|now| before.partition_of(now.first).is_some_and(|then| then.history == now.history))
}

/// Formats totals, such as `1000 keys (1.5 MiB)`.
pub fn describe(totals: Totals) -> String {
    format!("{} ({})", output::count(totals.keys, "key"), units::about(totals.bytes))
}

/// When the backup was taken, in UTC.
pub fn created(summary: &Summary) -> String {
    time(SystemTime::UNIX_EPOCH + Duration::from_millis(summary.header.created_ms), 0)
}

/// The JSON object of `backup` and `restore`.
pub fn shape(summary: &Summary, elapsed: Duration) -> BackupJson {
    BackupJson {
        id: format!("{:016x}", summary.id),
        cluster: summary.header.cluster.to_string(),
        created: created(summary),
        consistent: summary.is_consistent,
        keys: summary.totals.keys,
        bytes: summary.totals.bytes,
        file_bytes: summary.file_bytes,
        seconds: elapsed.as_secs_f64(),
    }
}

/// Describes a backup.
#[derive(Serialize, JsonSchema)]
pub struct BackupJson {
    /// The ID of the backup.
    id: String,
    /// The ID of the cluster from which the backup was taken.
    cluster: String,
    /// When the backup was taken, in UTC.
    created: String,
    /// Whether the backup is a point-in-time copy.
    consistent: bool,
    /// The number of keys in the backup.
    keys: u64,
    /// The size of the keys and values in the backup.
    bytes: u64,
    /// The size of the backup file.
    file_bytes: u64,
    /// The time that the command took.
    seconds: f64,
}
