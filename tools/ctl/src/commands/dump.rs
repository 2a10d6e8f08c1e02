//! `dump`: writes all keys and values as `load` reads them.
//!
//! Partition after partition, and within one in the order of keys. Each page is one linearizable read; pages of one
//! partition are read one after the other, so that a key that is written meanwhile appears with its value at the time
//! of its page. A partition that becomes two in the meantime is read on as two, from the same key: so each key is there
//! once.

use std::io::{self, IsTerminal as _, Write};

use bytes::Bytes;
use haystack_client::{Error, Page, SlotRange, Usage};
use indicatif::ProgressBar;

use crate::clock::now;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::{lines, output};

/// Bytes of keys and values of a page, about: 256 KiB, a few milliseconds of a daemon's time.
const PAGE_BYTES: u32 = 256 * 1024;

/// Writes all keys and values.
///
/// # Errors
/// If a page cannot be read in time, or standard output cannot be written.
pub(crate) fn dump(context: &Context) -> Result<Exit, Failure> {
    let start = now();
    let mut connection = context.open()?;
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    let parts: Vec<SlotRange> = map.partitions.iter().map(|partition| partition.slots()).collect();
    let bar = progress();
    let mut tally = Tally::default();
    let ended = write_all(
        &parts,
        |asked| match asked {
            Asked::Page(slots, after) => connection.scan(slots, after, PAGE_BYTES).map(Told::Page),
            Asked::Partitions => {
                let map = connection.map()?;
                Ok(Told::Partitions(map.partitions.iter().map(|partition| partition.slots()).collect()))
            }
        },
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
    let done = format!("{} keys ({} bytes of keys and values)", tally.keys, tally.bytes);
    match ended {
        Ok(()) => {
            say(&format!("dumped {done} from {} partitions in {seconds:.2} s", tally.parts));
            Ok(Exit::Done)
        }
        Err(Ended::PipeClosed) => Ok(Exit::Done),
        Err(Ended::Output(error)) => {
            Err(Failure::usage(format!("the dump is NOT complete: {}", output::cannot_write(&error).message)))
        }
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

/// A counter on the terminal, if the dump itself goes elsewhere.
fn progress() -> Option<ProgressBar> {
    let is_wanted = io::stderr().is_terminal() && !io::stdout().is_terminal();
    is_wanted.then(ProgressBar::new_spinner)
}

/// What was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    /// Partitions, whole.
    parts: usize,
    keys: u64,
    /// Bytes of keys and values.
    bytes: u64,
}

/// Why a dump ended early.
#[derive(Debug)]
enum Ended {
    /// The reader closed the pipe, as `head` does.
    PipeClosed,
    /// Standard output takes no more.
    Output(io::Error),
    /// A page of the partition with these slots could not be read.
    Cluster(SlotRange, Error),
}

/// What the cluster is asked.
#[derive(Debug)]
enum Asked {
    /// The next page of a partition, after a key.
    Page(SlotRange, Option<Bytes>),
    /// The slots of all partitions, by the newest map.
    Partitions,
}

/// What it says.
#[derive(Debug)]
enum Told {
    Page(Page),
    Partitions(Vec<SlotRange>),
}

impl From<io::Error> for Ended {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::PipeClosed } else { Self::Output(error) }
    }
}

/// Writes the pages of all partitions.
fn write_all(
    parts: &[SlotRange],
    mut ask: impl FnMut(Asked) -> Result<Told, Error>,
    json: bool,
    out: &mut impl Write,
    tally: &mut Tally,
    mut progress: impl FnMut(&Tally),
) -> Result<(), Ended> {
    let mut text = Vec::new();
    let mut writer = lines::DumpWriter::default();
    // What is left, the next one last, and after which key.
    let mut left: Vec<(SlotRange, Option<Bytes>)> = parts.iter().rev().map(|part| (*part, None)).collect();
    while let Some((part, after)) = left.pop() {
        let failed = |error| Ended::Cluster(part, error);
        let page = match ask(Asked::Page(part, after.clone())) {
            Ok(Told::Page(page)) => page,
            Err(Error::Usage(Usage::NoPartition { .. })) => {
                let Told::Partitions(now) = ask(Asked::Partitions).map_err(failed)? else {
                    return Err(failed(no_answer()));
                };
                let halves = halves(part, &now).ok_or_else(|| failed(grown()))?;
                left.extend(halves.into_iter().rev().map(|half| (half, after.clone())));
                continue;
            }
            Ok(Told::Partitions(_)) => return Err(failed(no_answer())),
            Err(error) => return Err(failed(error)),
        };
        text.clear();
        for pair in &page.pairs {
            if json {
                lines::write_json(&pair.key, &pair.value, pair.version, &mut text);
            } else {
                writer.write(&pair.key, &pair.value, &mut text);
            }
            tally.bytes += (pair.key.len() + pair.value.len()) as u64;
        }
        out.write_all(&text)?;
        tally.keys += page.pairs.len() as u64;
        if page.more {
            // Without a pair the same page would be asked for for ever, and to stop here would leave the rest out.
            let last = page.pairs.last().ok_or_else(|| failed(empty_page()))?;
            left.push((part, Some(last.key.clone())));
        } else {
            tally.parts += 1;
        }
        progress(tally);
    }
    Ok(out.flush()?)
}

/// The partitions that have the slots of an earlier one now; none if one of them has others as well.
fn halves(part: SlotRange, now: &[SlotRange]) -> Option<Vec<SlotRange>> {
    let halves: Vec<SlotRange> =
        now.iter().copied().filter(|half| half.first <= part.last && part.first <= half.last).collect();
    let fit = halves.first()?.first == part.first && halves.last()?.last == part.last;
    fit.then_some(halves)
}

fn grown() -> Error {
    Error::Protocol("a recovery merged its slots into a larger partition: run the dump again".into())
}

fn no_answer() -> Error {
    Error::Protocol("the response does not match the request".into())
}

fn empty_page() -> Error {
    Error::Protocol(
        "empty page before the end of the scan; check that haystackd and haystackctl versions match".into(),
    )
}

#[cfg(test)]
mod tests;
