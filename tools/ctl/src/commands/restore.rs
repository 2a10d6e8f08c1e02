//! `restore`: fills an empty cluster from a backup. For `--prefix` and `--db`, see [`restore_prefix`].
//!
//! 1. Verify the whole file, and check that the cluster is healthy, empty and large enough. If it splits
//!    automatically, first [split](splits) the partitions that the backup would overfill.
//! 2. `BeginRestore` makes the daemons refuse all other clients. Wait until every daemon knows of the restore.
//! 3. `NewHistory` gives each partition a history ID above the restore's *floor*, which is the highest history ID in
//!    the backup or in this cluster. A leader refuses if its partition has data. Unlike the emptiness check in step 1,
//!    this one cannot race with other clients.
//! 4. Once all partitions are above the floor and replicated, write the records.
//! 5. Check that the cluster's key count matches the backup's, and send `EndRestore`.
//!
//! A partition above the floor therefore holds only records of this backup, and repeating all steps resumes a restore.
//! No record is written until all partitions are above the floor, so after an earlier failure it is safe to unblock the
//! cluster.

mod checks;
mod isolation;
mod saved;
mod splits;
mod target;

use std::borrow::Cow;

use haystack_copy::backup::{BackupJson, Source, describe, shape};
use haystack_copy::restore::{Existing, ExpiryJson, Pruner, Selection, restore_prefix, write_all};
use haystack_copy::{JOBS_RETURN, holds_unacked};
use schemars::JsonSchema;
use serde::Serialize;

use crate::cli::Restore;
use crate::clock::now;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;
use checks::Sizes;
use saved::{Saved, say_unrestored};
use target::{Target, choose_floor};

/// Restores a backup.
///
/// # Errors
/// If the file or the cluster is unsuitable, or the restore is left unfinished. The message says which.
pub(crate) fn restore(asked: &Restore, context: &Context) -> Result<Exit, Failure> {
    let is_partial = asked.prefix.is_some() || asked.db.given.is_some();
    if !is_partial && (asked.overwrite || asked.suffix.is_some()) {
        return Err(Failure::usage(
            "--overwrite and --suffix need --prefix or --db: pass --prefix '' for all keys",
        ));
    }
    let start = now();
    let mut source = Source::open(&asked.file)?.rewindable()?;
    source.warn_if_inconsistent()?;
    let name = source.name().to_owned();
    let not_begun = |failure: Failure| failure.prefixed(&format!("cannot restore {name}"));
    let prefix = asked.prefix.as_deref().unwrap_or_default().as_encoded_bytes();
    let mut selection = Selection::new(prefix, asked.db.given, !asked.keep_expired, &source.header()?);
    if is_partial {
        let existing = match &asked.suffix {
            Some(suffix) => Existing::Copy(suffix),
            None if asked.overwrite => Existing::Overwrite { is_confirmed: asked.yes },
            None => Existing::Keep,
        };
        return restore_prefix(source, selection, existing, start, context);
    }
    let saved = asked.file.is_dir().then(|| Saved::read(&asked.file)).transpose().map_err(not_begun)?;
    let mut sizes = Sizes::new();
    let mut has_unacked = false;
    let mut pruner = Pruner::default();
    let summary = source.verify(|record| {
        sizes.has_deadlines |= record.has_deadlines();
        let Some(record) = &pruner.prune(&selection, Cow::Borrowed(record)) else { return };
        if selection.drops(record) {
            sizes.expiring += u64::from(record.is_last())
        } else {
            has_unacked |= holds_unacked(record);
            sizes.add(record)
        }
    })?;
    let unfinished = |failure: Failure| Failure {
        // Avoid exit statuses 3 and 5, which mean that nothing was changed.
        exit: if matches!(failure.exit, Exit::No | Exit::Usage) { failure.exit } else { Exit::Unknown },
        message: format!(
            "the restore of {name} is NOT complete: {}\nRun the same command again to resume. An unfinished \
             restore blocks all other clients",
            failure.message
        ),
        ticket: None,
    };

    let mut target = Target::connect(context).map_err(not_begun)?;
    // The users and the memory limit must not reach a cluster that has keys, so check for those first.
    let is_fresh = saved.is_some() && !target.check(&Sizes::new(), false).map_err(not_begun)?.0;
    let mut check = || {
        let checked = target.check(&sizes, true)?;
        let clocks = target.read_clocks()?;
        let floor = choose_floor(&clocks, asked, &summary.header)?;
        if sizes.expiring > 0 || sizes.has_deadlines {
            selection.measure_age(&clocks, &summary.header)?;
        }
        Ok((checked, floor))
    };
    let ((resumed, splits), floor) = match saved.as_ref().filter(|_| is_fresh) {
        Some(saved) => saved
            .with_memory_limit(context, check)
            .and_then(|checked| saved.restore_users(context).map(|()| checked)),
        None => check(),
    }
    .map_err(not_begun)?;
    if let Some(splits) = splits {
        target.split(&sizes, splits).and_then(|()| target.reconnect()).map_err(not_begun)?;
        target.check(&sizes, false).map_err(not_begun)?;
    }
    say(&format!(
        "{} {}",
        if resumed { "resuming the restore of" } else { "restoring" },
        describe(summary.totals)
    ));
    match target.begin(summary.id, floor) {
        Err(failure) if matches!(failure.exit, Exit::Refused | Exit::Unreachable) => Err(not_begun(failure)),
        begun => begun
            .and_then(|()| target.renew_histories(asked.tokens_above))
            .map_err(|failure| if target.release() { not_begun(failure) } else { unfinished(failure) }),
    }?;
    let (written, expiries) = write_all(
        &mut target.connection,
        &source,
        &summary,
        &selection,
        resumed,
        &target.interrupted,
        context,
    )
    .map_err(unfinished)?;
    target.await_records(summary.totals.records, sizes.expiring).map_err(unfinished)?;
    if let Some(saved) = &saved {
        saved.restore_caches(context).map_err(unfinished)?;
        saved.restore_settings(context);
    }
    let isolated = isolation::isolate(summary.header.cluster, context).map_err(unfinished)?;
    target.end().map_err(|failure| {
        let message = format!(
            "all records of {name} are written, but it is unknown whether the cluster serves again: {}\nRun the same \
             command again only if `haystackctl status` reports an unfinished restore",
            failure.message
        );
        Failure::new(Exit::Unknown, message)
    })?;
    haystack_copy::stamp_restored_libraries(context);

    let elapsed = now() - start;
    say(&format!("restored {} from {name} in {:.2} s", describe(written), elapsed.as_secs_f64()));
    say_unrestored(saved.as_ref());
    if has_unacked {
        say(JOBS_RETURN);
    }
    if let Some(note) = isolated {
        say(&note);
    }
    let expiry = selection.report(expiries);
    if context.json {
        let backup = shape(&summary, elapsed);
        output::json(&RestoreJson { backup, expiry, resumed, restored: written.keys })?;
    }
    Ok(Exit::Done)
}

#[derive(Serialize, JsonSchema)]
pub(super) struct RestoreJson {
    #[serde(flatten)]
    backup: BackupJson,
    #[serde(flatten)]
    expiry: ExpiryJson,
    /// Whether the command continued an unfinished restore.
    resumed: bool,
    /// The number of keys written.
    restored: u64,
}
