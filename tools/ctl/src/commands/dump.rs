//! `dump`: writes all keys and values as `load` reads them.
//!
//! Keys are sorted within each partition. With a prefix, they are sorted across all partitions.

use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::os::unix::ffi::OsStrExt as _;

use haystack_client::{Error, SlotRange, Version};
use indicatif::ProgressBar;

use super::walk::{Order, Pages, Walk, record, slots_of};
use crate::cli::Dump;
use crate::clock::now;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::lines::{self, DumpWriter, Record};
use crate::output;

/// Writes all keys and values.
///
/// # Errors
/// If a page cannot be read in time, or standard output cannot be written.
pub(crate) fn dump(asked: &Dump, context: &Context) -> Result<Exit, Failure> {
    if let Some(prefix) = &asked.prefix {
        return dump_prefix(prefix.as_bytes(), context);
    }
    let start = now();
    let mut connection = context.open()?;
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    let bar = progress();
    let mut tally = Tally::default();
    let ended = write_all(
        &slots_of(&map),
        &mut connection,
        context.json,
        &mut io::stdout().lock(),
        &mut tally,
        |tally| {
            if let Some(bar) = &bar {
                bar.set_message(format!("{} keys from {} partitions", tally.keys, tally.parts));
            }
        },
    );
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    let seconds = (now() - start).as_secs_f64();
    let done = tally.text();
    match ended {
        Ok(()) => {
            say(&format!("dumped {done} from {} partitions in {seconds:.2} s", tally.parts));
            Ok(Exit::Done)
        }
        Err(Ended::PipeClosed) => Ok(Exit::Done),
        Err(Ended::Output(error)) => unwritable(error),
        Err(Ended::Cluster(SlotRange { first, last }, error)) => {
            let mut failure = context.failure(&error, false);
            failure.message = format!(
                "the dump is NOT complete: it stopped in the partition of slots {first} to {last}, after {done}: {}",
                failure.message
            );
            Err(failure)
        }
    }
}

fn dump_prefix(prefix: &[u8], context: &Context) -> Result<Exit, Failure> {
    let start = now();
    let (mut out, mut line) = (BufWriter::new(io::stdout().lock()), Vec::new());
    let (mut writer, mut tally) = (DumpWriter::default(), Tally::default());
    for entry in context.client()?.list(prefix) {
        let entry = entry.map_err(|error| {
            let stopped = format!("the dump is NOT complete: it stopped after {}", tally.text());
            context.client_failure(&error, false).prefixed(&stopped)
        })?;
        let record = record(entry.key, entry.value, output::millis(entry.ttl));
        line.clear();
        write_record(&record, entry.version, context.json, &mut writer, &mut line);
        if let Err(error) = out.write_all(&line) {
            return unwritable(error);
        }
        tally.add(&record);
    }
    out.flush().map_or_else(unwritable, |()| {
        say(&format!("dumped {} in {:.2} s", tally.text(), (now() - start).as_secs_f64()));
        Ok(Exit::Done)
    })
}

fn write_record(record: &Record, version: Version, json: bool, writer: &mut DumpWriter, out: &mut Vec<u8>) {
    if json { lines::write_json(record, version, out) } else { writer.write(record, out) }
}

fn unwritable(error: io::Error) -> Result<Exit, Failure> {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Ok(Exit::Done),
        _ => Err(output::cannot_write(&error).prefixed("the dump is NOT complete")),
    }
}

/// Creates a progress indicator if standard error is a terminal and standard output is not.
fn progress() -> Option<ProgressBar> {
    let is_wanted = io::stderr().is_terminal() && !io::stdout().is_terminal();
    is_wanted.then(ProgressBar::new_spinner)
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
    const fn add(&mut self, record: &Record) {
        self.keys += 1;
        self.bytes += (record.key.len() + record.value.len()) as u64;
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
    parts: &[SlotRange],
    pages: &mut impl Pages,
    json: bool,
    out: &mut impl Write,
    tally: &mut Tally,
    mut progress: impl FnMut(&Tally),
) -> Result<(), Ended> {
    let mut text = Vec::new();
    let mut writer = DumpWriter::default();
    let mut walk = Walk::new(parts, Order::Sequential);
    while let Some((_, page)) = walk.next(pages).map_err(|(slots, error)| Ended::Cluster(slots, error))? {
        text.clear();
        for (record, version) in &page.records {
            write_record(record, *version, json, &mut writer, &mut text);
            tally.add(record);
        }
        out.write_all(&text)?;
        tally.parts += usize::from(!page.more);
        progress(tally);
    }
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests;
