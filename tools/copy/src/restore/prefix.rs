//! `restore --prefix`: brings part of a backup into a running cluster, as an ordinary client.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use haystack_client::{AdminTarget, ClientError, Connection, Error, Refusal};
use haystack_status::json;
use haystack_wire::internal::claimed_queue;
use schemars::JsonSchema;
use serde::Serialize;

use super::clocks::Clocks;
use super::merge::{Merge, Tally};
use super::selection::{Chunks, ExpiryJson, Selection};
use crate::backup::{BackupJson, Source, Summary, shape};
use crate::clock::{now, unix_ms};
use crate::collections::NEEDS_LEVEL;
use crate::context::{Context, confirm, say};
use crate::failure::{ErrorJson, Exit, Failure};
use crate::output::{self, count, quoted, quoted_key};
use crate::signals::stop_after_cleanup;
use crate::writer::claims::{JOBS_RETURN, holds_claims};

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
    /// The number of keys that may have been written.
    unknown: u64,
    /// The number of keys that were not written.
    remaining: u64,
    /// Only if the restore is unfinished: the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorJson>,
}

/// Restores the selected keys, and reports the counts even if it cannot finish.
/// Overwriting all keys needs a confirmation, unless it `is_confirmed`.
pub fn restore_prefix(
    mut source: Source,
    selection: &Selection<'_>,
    overwrites: bool,
    is_confirmed: bool,
    start: Instant,
    context: &Context,
) -> Result<Exit, Failure> {
    let mut matched = 0;
    let mut queues = BTreeSet::new();
    let summary = source.verify(|record| {
        if selection.matches(record) {
            matched += u64::from(record.is_last());
            queues.extend(
                claimed_queue(&record.key).filter(|_| holds_claims(record)).map(Bytes::copy_from_slice),
            );
        }
    })?;
    let name = source.name();
    let prefix = quoted(selection.prefix);
    if matched == 0 {
        let is_glob = selection.prefix.iter().any(|byte| b"*?[".contains(byte));
        let advice = if is_glob {
            "A prefix is not a glob"
        } else {
            "Check the prefix and --db, or use another backup"
        };
        return Err(Failure::new(Exit::No, format!("no key in {name} starts with {prefix}. {advice}")));
    }
    if selection.prefix.is_empty() && overwrites && !is_confirmed {
        confirm(&format!("an empty prefix overwrites ALL keys that are in {name}"))?;
    }
    let connection = connect(&summary, selection, context)
        .map_err(|failure| failure.prefixed(&format!("cannot restore {name}")))?;
    let interrupted = stop_after_cleanup()?;
    let mut merge = Merge::new(connection, selection, overwrites);
    let has_claims = !queues.is_empty();
    let mut is_stopped = false;
    if !overwrites {
        merge.mark_queues(&summary.id.to_le_bytes(), &Vec::from_iter(queues));
    }
    // Claims come last. An element that returned before its queue would create the key, which would then be kept.
    let read = [false].into_iter().chain(has_claims.then_some(true)).try_for_each(|takes_claims| {
        let mut chunks = Chunks::new(&source, &summary, selection)?;
        while let Some(mut records) = chunks.next()? {
            records.retain(|record| holds_claims(record) == takes_claims);
            if !merge.write(records, &interrupted) {
                is_stopped = true;
                break;
            }
        }
        Ok::<_, Failure>(())
    });
    let tally = merge.finish(read.is_ok() && !is_stopped);

    let Tally { restored, overwritten, kept, skipped, unknown, expiries, .. } = tally;
    let dropped = if selection.drops_expired { expiries.expired } else { 0 };
    let remaining = matched.saturating_sub(restored + kept + skipped + unknown + dropped);
    let elapsed = now() - start;
    say(&format!(
        "restored {restored} of {} with prefix {prefix} from {name} in {:.2} s",
        count(matched, "key"),
        elapsed.as_secs_f64()
    ));
    if overwrites {
        say(&format!("overwrote {}", count(overwritten, "existing key")));
    } else if kept > 0 {
        say(&format!("kept {} unchanged; --overwrite replaces such keys", count(kept, "existing key")));
    }
    if skipped > 0 {
        say(&format!("skipped {} with claimed jobs of queues that were kept", count(skipped, "key")));
    }
    if tally.has_claims {
        say(JOBS_RETURN);
    }
    let expiry = selection.report(expiries);
    let failure = read
        .err()
        .or_else(|| (remaining + unknown > 0 || tally.stop.is_some()).then(|| cause(&tally, context)));
    let failure = failure.map(|cause| unfinished(&cause, &tally, remaining));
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
            kept: kept + skipped,
            unknown,
            remaining,
            error: failure.as_ref().map(|failure| failure.to_json().error),
        })?;
    }
    Ok(failure.map_or(Exit::Done, |failure| failure.exit))
}

fn connect(summary: &Summary, selection: &Selection<'_>, context: &Context) -> Result<Connection, Failure> {
    let failed = |error| context.failure(&error, false);
    let mut connection = context.open()?;
    let origin = summary.header.cluster;
    let cluster = connection.map().map_err(failed).map_err(with_wait_advice)?.cluster;
    if origin != cluster {
        say(&format!("the backup is of cluster {}, and this is cluster {}", origin.short(), cluster.short()));
    }
    if selection.drops_expired {
        let asked = now();
        let statuses = [context.open_for_status()?.status_of(AdminTarget::Any).map_err(failed)?];
        if let Some(reason) = Clocks::new(&statuses, unix_ms(), now() - asked).doubtful_age() {
            return Err(Failure::new(Exit::Refused, reason));
        }
    }
    Ok(connection)
}

/// Why some records were not written.
fn cause(tally: &Tally, context: &Context) -> Failure {
    match (&tally.stop, &tally.refused) {
        (Some(Error::Refused(Refusal::Malformed)), _) if tally.stopped_at_collection => {
            Failure::new(Exit::Refused, NEEDS_LEVEL)
        }
        (Some(Error::Refused(Refusal::Malformed)), _) => {
            context.client_failure(&ClientError::FeatureLevel, true)
        }
        (Some(error), _) => context.failure(error, true),
        (None, Some((key, reason))) => Failure::new(Exit::Refused, reason).prefixed(&quoted_key(key)),
        (None, None) => Failure::new(Exit::No, "interrupted"),
    }
}

fn unfinished(cause: &Failure, tally: &Tally, remaining: u64) -> Failure {
    // After a partial restore, avoid exit statuses 3 and 5, which mean that nothing was changed.
    let is_partial = tally.restored > 0 && matches!(cause.exit, Exit::Refused | Exit::Unreachable);
    let message = format!(
        "the restore is NOT complete: {}\n{} not written, and {} with an unknown outcome. Run the same command again",
        cause.message,
        count(remaining, "key"),
        tally.unknown
    );
    Failure::new(if is_partial || tally.unknown > 0 { Exit::Unknown } else { cause.exit }, message)
}

/// Adds the remedy for a cluster that has no partition map yet.
pub fn with_wait_advice(failure: Failure) -> Failure {
    let advice = "If the cluster is still bootstrapping, run `haystackctl wait --ready` first";
    Failure { message: format!("{}\n{advice}", failure.message), ..failure }
}
