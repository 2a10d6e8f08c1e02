//! `dump`: writes all keys and values as `load` reads them.
//!
//! Keys are sorted within each partition. With a prefix, they are sorted across all partitions.

use std::io::{self, BufWriter, IsTerminal as _, Write};

use haystack_client::core::data::Request;
use haystack_client::core::data::cursor::{After, Cursor};
use haystack_client::{Connection, Entry, Error, ListOptions, PartitionMap, Refusal, SlotRange, Version};
use haystack_commands::functions::stamps::is_stamp;
use haystack_wire::database::{Database, UNACKED_PREFIX};
use haystack_wire::ids::Slot;
use haystack_wire::internal::{is_listed, unacked_queue};
use haystack_wire::level::Level;
use haystack_wire::message::data::{Item, Listed, TypedEntry};
use haystack_wire::unacked::unacked_prefix;

use super::collections::ask;
use super::collections::reader::ReadError;
use super::lines::{self, DumpWriter, Naming, Record};
use super::walk::{Page, Pages};
use crate::clock::now;
use crate::code;
use crate::context::{Context, say, warn_of_glob};
use crate::failure::{Exit, Failure};
use crate::functions::is_confined;
use crate::meter::Meter;
use crate::output;

/// With a prefix, keys are collected up to this memory, so that their collections are read together.
const PAGE_BYTES: usize = 256 << 10;
const LACKS_UNACKED: &str = "it has all keys, but cannot read the popped elements that may await redelivery";

/// Writes all keys and values.
///
/// # Errors
/// If a page cannot be read in time, or standard output cannot be written.
pub fn dump(context: &Context) -> Result<Exit, Failure> {
    let start = now();
    let mut connection = context.open()?;
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    // A spinner would be drawn between the records on a terminal.
    let meter = (!io::stdout().is_terminal()).then(Meter::new);
    let mut tally = Tally::default();
    let mut output = Output::new(io::stdout().lock(), context.json);
    // The operator needs the true names of the keys that `upgrade finalize` objects to.
    if context.requirement.level().is_some_and(Level::may_hide_keys) {
        output.writer.naming = Naming::Verbatim;
    }
    let ended = write_all(map, &mut connection, output, &mut tally, |tally| {
        if let Some(bar) = meter.as_ref().and_then(Meter::bar) {
            bar.set_message(format!("{} keys from {} partitions", tally.keys, tally.parts));
        }
    });
    drop(meter);
    let seconds = (now() - start).as_secs_f64();
    let done = tally.text();
    match ended {
        Ok(()) if let Some(denial) = denial_of_unacked(&mut connection) => Err(context
            .failure(&denial, false)
            .prefixed(&format!("the dump is NOT complete: {LACKS_UNACKED}"))),
        Ok(()) => {
            say(&format!(
                "dumped {done} from {} in {seconds:.2} s",
                output::count(tally.parts as u64, "partition")
            ));
            Ok(Exit::Done)
        }
        Err(Ended::PipeClosed) => Ok(Exit::Done),
        Err(Ended::Output(error)) => unwritable(error),
        Err(Ended::Cluster(SlotRange { first, last }, error)) => {
            let place = format!("in the partition of slots {first} to {last}, after {done}");
            Err(context
                .failure(&error, false)
                .prefixed(&format!("the dump is NOT complete: it stopped {place}")))
        }
    }
}

/// A confined key's listing of all keys omits the deliveries without an error. Only a listing that names them is denied.
fn denial_of_unacked(connection: &mut Connection) -> Option<Error> {
    let mut cursor = Cursor::<After>::new(SlotRange { first: Slot(0), last: Slot(0) });
    let query = cursor.take_due(&connection.map().ok()?)?.typed_query(UNACKED_PREFIX.into(), 1, false);
    ask(connection, Request::Query(query))
        .err()
        .filter(|error| matches!(error, Error::Refused(Refusal::Denied(_))))
}

/// Like [`dump`], for the keys with a stored prefix.
pub fn dump_prefix(prefix: &[u8], context: &Context) -> Result<Exit, Failure> {
    let start = now();
    let mut output = Output::new(io::stdout().lock(), context.json);
    let mut tally = Tally::default();
    let stopped = |failure: Failure, tally: Tally| {
        failure.prefixed(&format!("the dump is NOT complete: it stopped after {}", tally.text()))
    };
    let client = context.client()?;
    let list = |prefix: &[u8]| client.list_with(ListOptions::prefix(prefix).with_collections());
    // Elements that await redelivery belong to their queue.
    let lacks = |entry: &Entry| {
        entry.collection.is_some()
            && !is_listed(prefix, &entry.key)
            && unacked_queue(&entry.key).is_some_and(|queue| is_listed(prefix, queue))
    };
    let unacked = list(&unacked_prefix(prefix)).filter(|entry| entry.as_ref().map_or(true, lacks));
    // A confined key may not list them. Even a queue that the dump lacks may have some, since an empty queue has no key.
    let unacked = unacked
        .map(|entry| entry.map_err(|error| context.client_failure(&error, false).prefixed(LACKS_UNACKED)));
    let mut connection = context.open()?;
    let whole = code::whole_database(prefix).filter(|_| !is_confined(&mut connection));
    let code = whole.into_iter().flat_map(code::prefixes).flat_map(|prefix| list(&prefix));
    // A listing of database 0 has its scripts too.
    let is_repeated = |entry: &Entry| whole.is_some() && code::database_of(&entry.key).is_some();
    let keys = list(prefix).filter(|entry| !entry.as_ref().is_ok_and(is_repeated));
    let keys = keys.chain(code).map(|entry| entry.map_err(|error| context.client_failure(&error, false)));
    let mut entries = keys.chain(unacked).peekable();
    let mut page = Page::default();
    let mut bytes = 0;
    while let Some(entry) = entries.next() {
        let Entry { key, value, version, ttl, collection: kind, .. } =
            entry.map_err(|failure| stopped(failure, tally))?;
        bytes += size_of::<Record>() + key.len() + value.len();
        let item = Item { value, version, ttl_ms: output::millis(ttl), date: None };
        // A page must be sorted.
        let is_continued = matches!(entries.peek(), Some(Ok(next)) if next.key > key);
        page.push(TypedEntry { listed: Listed { key, item }, kind });
        if bytes >= PAGE_BYTES || !is_continued {
            match output.write_page(&mut connection, std::mem::take(&mut page), &mut tally) {
                Ok(()) => bytes = 0,
                Err(ReadError::Output(error)) => return unwritable(error),
                Err(error) => return Err(stopped(error.failure(context), tally)),
            }
        }
    }
    if tally.keys == 0 {
        warn_of_glob(Database::split(prefix).1);
    }
    say(&format!("dumped {} in {:.2} s", tally.text(), (now() - start).as_secs_f64()));
    Ok(Exit::Done)
}

/// Writes records as lines.
struct Output<W: Write> {
    out: BufWriter<W>,
    writer: DumpWriter,
    json: bool,
}

impl<W: Write> Output<W> {
    fn new(out: W, json: bool) -> Self {
        Self { out: BufWriter::with_capacity(PAGE_BYTES, out), writer: DumpWriter::default(), json }
    }

    fn write_page(&mut self, pages: &mut impl Pages, page: Page, tally: &mut Tally) -> Result<(), ReadError> {
        let mut line = Vec::new();
        pages.expand(page, &mut |record, version: Version| {
            // Only their versions mean anything, and `load` writes new ones.
            if is_stamp(&record.key) {
                return Ok(());
            }
            line.clear();
            if self.json {
                lines::write_json(&record, self.writer.naming, version, &mut line);
            } else {
                self.writer.write(&record, &mut line);
            }
            tally.add(&record);
            self.out.write_all(&line)
        })?;
        Ok(self.out.flush()?)
    }
}

fn unwritable(error: io::Error) -> Result<Exit, Failure> {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Ok(Exit::Done),
        _ => Err(output::cannot_write(&error).prefixed("the dump is NOT complete")),
    }
}

/// Totals of the output so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    /// Completed partitions.
    parts: usize,
    keys: u64,
    /// Bytes of keys and values.
    bytes: u64,
}

impl Tally {
    fn add(&mut self, record: &Record) {
        self.keys += record.key_count();
        self.bytes += record.bytes() as u64;
    }

    fn text(&self) -> String {
        format!("{} keys ({} bytes of keys and values)", self.keys, self.bytes)
    }
}

/// Why a dump ended early.
#[derive(Debug)]
enum Ended {
    /// The reader closed the pipe, as `head` does.
    PipeClosed,
    /// Writing to standard output failed.
    Output(io::Error),
    /// A page of the partition with these slots could not be read.
    Cluster(SlotRange, Error),
}

impl From<io::Error> for Ended {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::PipeClosed } else { Self::Output(error) }
    }
}

/// Writes the pages of all partitions.
fn write_all(
    mut map: PartitionMap,
    pages: &mut impl Pages,
    mut output: Output<impl Write>,
    tally: &mut Tally,
    mut progress: impl FnMut(&Tally),
) -> Result<(), Ended> {
    let mut cursor = Cursor::<After>::of(&map);
    while let Some(range) = cursor.take_due(&map) {
        let tag = range.tag();
        let slots = range.slots();
        let failed = |error| Ended::Cluster(slots, error);
        if slots != range.partition() {
            let text = "a recovery merged its slots into a larger partition: run the command again";
            return Err(failed(Error::Protocol(text.into())));
        }
        let listed = range.read(pages.list(range)).map_err(failed)?;
        let mut page = Page::default();
        listed.entries.into_iter().for_each(|entry| page.push(entry));
        output.write_page(pages, page, tally).map_err(|error| match error {
            ReadError::Cluster(error) => failed(error),
            ReadError::Output(error) => error.into(),
        })?;
        if listed.more {
            cursor.resume(tag);
            map = pages.newest_map().map_err(failed)?;
        } else {
            tally.parts += 1;
        }
        progress(tally);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
