//! `dump`: writes all keys and values as `load` reads them.
//!
//! Partition after partition, and within one in the order of keys.

use std::io::{self, IsTerminal as _, Write};

use haystack_client::{Error, SlotRange};
use indicatif::ProgressBar;

use super::walk::{Order, Pages, Walk, slots_of};
use crate::clock::now;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::{lines, output};

/// Writes all keys and values.
///
/// # Errors
/// If a page cannot be read in time, or standard output cannot be written.
pub(crate) fn dump(context: &Context) -> Result<Exit, Failure> {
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
    let mut writer = lines::DumpWriter::default();
    let mut walk = Walk::new(parts, Order::Sequential);
    while let Some((_, page)) = walk.next(pages).map_err(|(slots, error)| Ended::Cluster(slots, error))? {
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
        tally.parts += usize::from(!page.more);
        progress(tally);
    }
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests;
