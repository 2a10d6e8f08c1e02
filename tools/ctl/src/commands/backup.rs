//! `backup`: takes, schedules or verifies a backup.

pub(super) mod scheduled;
mod verify;

use haystack_copy::backup::{Signals, Source, Summary, created, describe, shape, take};

use crate::cli::Backup;
use crate::clock::now;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::{backup_folder, output};
use verify::verify_folder;

const CONSISTENT: &str = "it is consistent (a point-in-time copy)";
const NOT_CONSISTENT: &str =
    "it is NOT consistent (it has no common instant, and may hold parts of transactions)";

/// Takes or verifies a backup.
///
/// # Errors
/// If the backup is incomplete or invalid.
pub(crate) fn backup(asked: &Backup, context: &Context) -> Result<Exit, Failure> {
    if asked.scheduled {
        return scheduled::run(asked, context);
    }
    let start = now();
    let (summary, name) =
        if asked.verify { check(asked) } else { take(&asked.into(), &*Signals::install()?, context) }?;
    let contents = describe(summary.totals);
    let kind = if summary.is_consistent { CONSISTENT } else { NOT_CONSISTENT };
    say(&if asked.verify {
        let cluster = summary.header.cluster.short();
        format!("{name} is intact: {contents}, taken from cluster {cluster} at {}; {kind}", created(&summary))
    } else {
        format!("backed up {contents} to {name} in {:.2} s; {kind}", (now() - start).as_secs_f64())
    });
    if context.json {
        output::json(&shape(&summary, now() - start))?;
    }
    Ok(Exit::Done)
}

/// Verifies a backup, and returns its summary and the name of its source.
fn check(asked: &Backup) -> Result<(Summary, String), Failure> {
    let (summary, name) = if asked.file.is_dir() {
        let summary = verify_folder(&asked.file)?;
        if let Some(omission) = backup_folder::omission(&asked.file) {
            say(&format!("the backup {omission}"));
        }
        (summary, asked.file.display().to_string())
    } else {
        let mut source = Source::open(&asked.file)?;
        (source.verify(|_| {})?, source.name().to_owned())
    };
    if asked.consistent && !summary.is_consistent {
        let remedy = "Take another backup with this release";
        return Err(Failure::new(Exit::Refused, format!("{name} is intact, but {NOT_CONSISTENT}. {remedy}")));
    }
    Ok((summary, name))
}
