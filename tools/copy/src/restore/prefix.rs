//! `restore --prefix`: brings part of a backup into a running cluster, as an ordinary client.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use haystack_client::Connection;
use haystack_status::json;
use haystack_wire::internal::unacked_queue;
use schemars::JsonSchema;
use serde::Serialize;

use super::conflicts::{ConflictJson, Conflicts};
use super::merge::{Merge, Tally};
use super::selection::{ExpiryJson, Selection};
use super::suffix::Suffix;
use crate::backup::{BackupJson, Source, Summary, shape};
use crate::clock::now;
use crate::context::{Context, confirm, say};
use crate::failure::{ErrorJson, Exit, Failure};
use crate::output::{self, count, quoted, quoted_key};
use crate::signals::stop_after_cleanup;
use crate::wall_clocks::Clocks;
use crate::writer::unacked::{JOBS_RETURN, holds_unacked};

/// The output of [`restore_prefix`].
#[derive(Serialize, JsonSchema)]
pub struct RestorePrefixJson {
    #[serde(flatten)]
    backup: BackupJson,
    #[serde(flatten)]
    expiry: ExpiryJson,
    /// The prefix.
    prefix: json::Bytes,
    /// The number of the backup's keys with the prefix: the sum of `restored`, `dropped`, `kept`, `unknown`
    /// and `remaining`.
    matched: u64,
    /// The number of keys written.
    restored: u64,
    /// The number of written keys that already existed.
    overwritten: u64,
    /// The number of existing keys that were left alone.
    kept: u64,
    /// The number of kept keys that differ from the backup, or could not be compared with it.
    conflicts: u64,
    /// Up to 10,000 of those keys, the largest collections first.
    conflicting_keys: Vec<ConflictJson>,
    /// The number of keys that `--suffix` has written. `restored` does not include them.
    copied: u64,
    /// Up to 10,000 names that `--suffix` could not use, because they exist with other contents.
    taken_keys: Vec<ConflictJson>,
    /// The number of keys that may have been written.
    unknown: u64,
    /// The number of keys that were not written.
    remaining: u64,
    /// Only if the restore is unfinished: the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorJson>,
}

/// What becomes of the backup's version of a key that exists.
#[derive(Clone, Copy, Debug)]
pub enum Existing<'a> {
    /// It is left out.
    Keep,
    /// It is written under another name, if it differs.
    Copy(&'a Suffix),
    /// It replaces the key.
    Overwrite {
        /// Whether all keys may be replaced without a question.
        is_confirmed: bool,
    },
}

/// Restores the selected keys, and reports the counts even if it cannot finish.
pub fn restore_prefix(
    mut source: Source,
    mut selection: Selection<'_>,
    existing: Existing<'_>,
    start: Instant,
    context: &Context,
) -> Result<Exit, Failure> {
    let mut matched = 0;
    let mut has_match = false;
    let mut has_expiring = false;
    let mut queues = BTreeSet::new();
    let summary = source.verify(|record| {
        if selection.matches(record) {
            has_match = true;
            matched += record.key_count();
            has_expiring |= record.ttl_ms.is_some() || record.has_deadlines();
            queues.extend(
                unacked_queue(&record.key).filter(|_| holds_unacked(record)).map(Bytes::copy_from_slice),
            );
        }
    })?;
    let name = source.name();
    let prefix = quoted(selection.prefix);
    let database = selection.db.map(|db| format!(" in database {}", db.number())).unwrap_or_default();
    if !has_match && selection.prefix.is_empty() {
        return Err(Failure::new(
            Exit::No,
            format!("{name} has no keys{database}. Check --db, or use another backup"),
        ));
    }
    if !has_match {
        let is_glob = selection.prefix.iter().any(|byte| b"*?[".contains(byte));
        let advice = if is_glob {
            "A prefix is not a glob"
        } else {
            "Check the prefix and --db, or use another backup"
        };
        return Err(Failure::new(Exit::No, format!("no key in {name} starts with {prefix}. {advice}")));
    }
    if selection.prefix.is_empty() && matches!(existing, Existing::Overwrite { is_confirmed: false }) {
        confirm(&format!("an empty prefix overwrites ALL keys{database} that are in {name}"))?;
    }
    let mut connection = connect(&summary, has_expiring.then_some(&mut selection), context)
        .map_err(|failure| failure.prefixed(&format!("cannot restore {name}")))?;
    let selection = &selection;
    let interrupted = stop_after_cleanup()?;
    let overwrites = matches!(existing, Existing::Overwrite { .. });
    let queues = Vec::from_iter(queues);
    let merge = Merge::new(&mut connection, selection, overwrites);
    let tally = merge.run(&source, &summary, &queues, &|record| Some(Ok(record)), &interrupted);
    let conflicts = &tally.conflicts;
    // Copies come after all originals, so that none takes the name of a key in the backup.
    let may_copy = tally.stop.is_none() && conflicts.unreadable.is_none() && conflicts.total() > 0;
    let copies = match existing {
        Existing::Copy(suffix) if may_copy => {
            let queues = Vec::from_iter(queues.iter().filter_map(|queue| suffix.name(queue, conflicts)));
            let merge = Merge::new(&mut connection, selection, false);
            merge.run(&source, &summary, &queues, &|record| suffix.copy(record, conflicts), &interrupted)
        }
        _ => Tally { is_complete: true, ..Tally::default() },
    };

    let Tally { restored, overwritten, kept, skipped, unknown, expiries, .. } = tally;
    let dropped = if selection.drops_expired { expiries.expired } else { 0 };
    let remaining = matched.saturating_sub(restored + kept + unknown + dropped);
    let elapsed = now() - start;
    say(&format!(
        "restored {restored} of {} with prefix {prefix}{database} from {name} in {:.2} s",
        count(matched, "key"),
        elapsed.as_secs_f64()
    ));
    if overwrites {
        say(&format!("overwrote {}", count(overwritten, "existing key")));
    } else if kept > 0 {
        say(&format!("kept {} unchanged", count(kept, "existing key")));
    }
    if skipped > 0 {
        say(&format!("skipped {} with claimed jobs of queues that were kept", count(skipped, "key")));
    }
    say_conflicts(conflicts, existing, &copies);
    if tally.has_unacked || copies.has_unacked {
        say(JOBS_RETURN);
    }
    let expiry = selection.report(expiries);
    // The counts alone would miss an internal key that was not written.
    let failure = if remaining > 0 || !tally.is_complete {
        let left = format!("{} not written, and {unknown} with an unknown outcome", count(remaining, "key"));
        Some(unfinished(&cause(&tally, context), [&tally, &copies], &left))
    } else if matches!(existing, Existing::Copy(_)) {
        missing_copies(&tally, &copies, context)
    } else {
        None
    };
    if let Some(failure) = &failure {
        say(&failure.message);
    }
    if context.json {
        output::json(&RestorePrefixJson {
            backup: shape(&summary, elapsed),
            expiry,
            prefix: json::Bytes::new(selection.prefix),
            matched,
            restored,
            overwritten,
            kept,
            conflicts: conflicts.total(),
            conflicting_keys: conflicts.to_json(),
            copied: copies.restored,
            taken_keys: copies.conflicts.to_json(),
            unknown,
            remaining,
            error: failure.as_ref().map(|failure| failure.to_json().error),
        })?;
    }
    Ok(failure.map_or(Exit::Done, |failure| failure.exit))
}

fn say_conflicts(conflicts: &Conflicts, existing: Existing<'_>, copies: &Tally) {
    let verb = match conflicts.total() {
        0 => return,
        _ if conflicts.unreadable.is_some() => "may differ",
        1 => "differs",
        _ => "differ",
    };
    say(&format!(
        "{} {verb} from the backup:\n{}",
        count(conflicts.total(), "kept key"),
        conflicts.to_text()
    ));
    match existing {
        Existing::Copy(suffix) => say(&format!(
            "wrote the backup's version of {} with the suffix {}; {} existed already",
            count(copies.restored, "key"),
            quoted(suffix.0.as_bytes()),
            copies.kept
        )),
        _ => say(
            "warning: the backup's version of these keys was NOT restored. Add `--suffix :restored` to restore it under \
             another name, or --overwrite to replace the keys",
        ),
    }
}

/// The failure, if `--suffix` has left a conflict without its copy.
fn missing_copies(tally: &Tally, copies: &Tally, context: &Context) -> Option<Failure> {
    let unreadable = tally.conflicts.unreadable.as_ref().or(copies.conflicts.unreadable.as_ref());
    let cause = match unreadable {
        Some(error) => error.failure(context).prefixed("--suffix must read the existing keys"),
        None if !copies.is_complete => cause(copies, context),
        None if copies.conflicts.total() == 0 => return None,
        None => {
            let message = format!(
                "these names exist with other contents, and were left alone:\n{}\nUnless an earlier run of this \
                 restore wrote them, choose another --suffix",
                copies.conflicts.to_text()
            );
            return Some(Failure::new(Exit::No, message));
        }
    };
    Some(unfinished(&cause, [tally, copies], "Some kept keys may lack their copy"))
}

/// Connects, and measures the backup's age for a selection that has keys or fields with a time to live.
fn connect(
    summary: &Summary,
    expiring: Option<&mut Selection<'_>>,
    context: &Context,
) -> Result<Connection, Failure> {
    let failed = |error| context.failure(&error, false);
    let mut connection = context.open()?;
    let origin = summary.header.cluster;
    let cluster = connection.map().map_err(failed).map_err(with_wait_advice)?.cluster;
    if origin != cluster {
        say(&format!("the backup is of cluster {}, and this is cluster {}", origin.short(), cluster.short()));
    }
    if let Some(selection) = expiring.filter(|selection| selection.drops_expired) {
        let clocks = Clocks::ask(&mut context.open_for_status()?).map_err(failed)?;
        selection.measure_age(&clocks, &summary.header)?;
    }
    Ok(connection)
}

/// Why some records were not written.
fn cause(tally: &Tally, context: &Context) -> Failure {
    if let Some(defect) = &tally.defect {
        return Failure::new(defect.exit, &defect.message);
    }
    match (&tally.stop, &tally.refused) {
        (Some(error), _) => context.failure(error, true),
        (None, Some((key, reason))) => Failure::new(Exit::Refused, reason).prefixed(&quoted_key(key)),
        (None, None) => Failure::new(Exit::No, "interrupted"),
    }
}

fn unfinished(cause: &Failure, tallies: [&Tally; 2], left: &str) -> Failure {
    // After a partial restore, avoid exit statuses 3 and 5, which mean that nothing was changed.
    let is_partial = tallies.iter().any(|tally| tally.has_written)
        && matches!(cause.exit, Exit::Refused | Exit::Unreachable);
    let is_unknown = tallies.iter().any(|tally| tally.has_unknown);
    let message =
        format!("the restore is NOT complete: {}\n{left}. Run the same command again", cause.message);
    Failure::new(if is_partial || is_unknown { Exit::Unknown } else { cause.exit }, message)
}

/// Adds the remedy for a cluster that has no partition map yet.
pub fn with_wait_advice(failure: Failure) -> Failure {
    let advice = "If the cluster is still bootstrapping, run `haystackctl wait --ready` first";
    Failure { message: format!("{}\n{advice}", failure.message), ..failure }
}
