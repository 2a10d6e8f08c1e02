//! `load`: writes every record of a file to the cluster.

mod batch;
mod binary;
mod consul;
mod detect;
mod input;
mod json;
pub(crate) mod loader;
mod progress;
mod renumber;
mod report;
mod source;
mod table;

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::PathBuf;

use haystack_client::Connection;
use haystack_wire::database::Database;

use super::writer::unacked::{JOBS_RETURN, Unacked};
use super::writer::{Mode, Writer};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::{output, signals};
pub(super) use batch::{Batch, Content, Line};
pub use detect::Format;
use detect::Parser;
pub(super) use loader::{Loader, Watcher};
use progress::Progress;
use renumber::Renumbering;
pub use report::LoadJson;
pub(super) use report::Report;

/// What to load.
pub struct Load {
    /// The input, or `-` for standard input.
    pub file: PathBuf,
    /// The input's format.
    pub format: Format,
    /// The CSV field separator, or `None` to detect it.
    pub delimiter: Option<u8>,
    /// Whether the first row has column names, or `None` to detect that.
    pub header: Option<bool>,
    /// The database for all records, instead of their own.
    pub db: Option<Database>,
}

/// Writes every record of a file to the cluster, and prints a report.
///
/// # Errors
/// If the file cannot be opened, its format is unsupported or ambiguous, or no daemon answers. Failures after loading
/// has started appear in the report and the exit status instead.
pub fn load(asked: &Load, context: &Context) -> Result<Exit, Failure> {
    let name = asked.file.display().to_string();
    if ["redis://", "rediss://"].iter().any(|scheme| name.starts_with(scheme)) {
        return Err(Failure::usage("`load` reads files: use `haystackctl import URL` for a running Redis"));
    }
    let (input, size): (Box<dyn Read + Send>, Option<u64>) = if name == "-" {
        (Box::new(io::stdin()), None)
    } else {
        let cannot = |error: io::Error| Failure::usage(format!("cannot read {name}: {error}"));
        let file = File::open(&asked.file).map_err(cannot)?;
        let metadata = file.metadata().map_err(cannot)?;
        if metadata.is_dir() {
            return Err(Failure::usage(format!("cannot read {name}: it is a directory")));
        }
        if metadata.is_file() {
            check_file(&file, asked).map_err(|problem| unsuitable(&name, &problem))?;
        }
        (Box::new(file), metadata.is_file().then_some(metadata.len()))
    };
    // If the input is a pipe, connect before reading it. The read may block for a long time, which would delay the
    // error for an unreachable cluster.
    let is_pipe = size.is_none();
    let connection = is_pipe.then(|| connect(context)).transpose()?;
    let name = if name == "-" { "standard input".to_owned() } else { name };
    let source = source::open(input, is_pipe, asked).map_err(|problem| unsuitable(&name, &problem))?;
    if let Some(warning) = source.warning {
        say(warning);
    }
    let mut connection = connection.map_or_else(|| connect(context), Ok)?;
    if let Parser::Csv(layout) = source.parser {
        let first = if layout.has_header { "a header" } else { "data (--header skips it)" };
        say(&format!(
            "reading CSV with delimiter {:?}; the first row is {first}",
            char::from(layout.delimiter)
        ));
    }
    let size = size.filter(|_| !source.is_decoded);
    let interrupt = signals::stop_after_report()?;
    let mut progress = Progress::new(size);
    let mut writer = Writer::new(Mode::Overwrite);
    writer.unacked = Some(Unacked::default());
    let mut report = Loader::new(&mut connection, input::start(source.reader, source.parser), &mut progress)
        .with_database(asked.db)
        .until(&interrupt)
        .run(&mut writer);
    if let (Parser::Lines { syntax, .. }, Some(_)) = (source.parser, size) {
        let database = asked.db.map(|it| format!(" --db {}", it.number())).unwrap_or_default();
        report.resume_flags =
            Some(format!("--format {}{database} {}", syntax.name(), context.cluster_flags()));
    }
    drop(progress);
    let stop = report.stop.as_ref().map(|stop| context.failure(&stop.error, true));
    let exit = report.exit(stop.as_ref());
    // This is no error, because the dump of an empty cluster is empty too.
    if exit == Exit::Done && report.lines == 0 {
        say(&format!("warning: {name} has no records; check that its export succeeded"));
    }
    say(&report.text(stop.as_ref(), &name));
    if writer.unacked.is_some_and(|unacked| unacked.has_written) {
        say(JOBS_RETURN);
    }
    if context.json {
        output::json(&report.to_json(stop.as_ref(), exit))?;
    }
    signals::die_if_stopped();
    Ok(exit)
}

fn unsuitable(name: &str, problem: &str) -> Failure {
    Failure::usage(format!("cannot load {name}: {problem}. Nothing was written"))
}

/// Reads and rewinds the file, so that one that cannot be loaded to its end, or has too many databases, is refused before
/// the first write.
fn check_file(mut file: &File, asked: &Load) -> Result<(), String> {
    let source = source::open(Box::new(file.try_clone().map_err(|error| error.to_string())?), false, asked)?;
    let mut renumbering = asked.db.map(Renumbering::new);
    for batch in input::start_check(source.reader, source.parser) {
        let lines = batch?;
        if let Some(renumbering) = &mut renumbering {
            renumbering.apply(lines)?;
        }
    }
    file.rewind().map_err(|error| error.to_string())
}

/// Waits for a daemon and the map, so that an unreachable cluster is reported once instead of for every line.
fn connect(context: &Context) -> Result<Connection, Failure> {
    let mut connection = context.open()?;
    connection.map().map_err(|error| context.failure(&error, false))?;
    Ok(connection)
}

#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod tests;
