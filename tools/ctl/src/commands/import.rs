//! `import`: copies the keys of a running Redis, and verifies the copy (docs/operations/import.md).

mod databases;
mod digest;
mod keys;
mod report;
mod source;
mod transfer;

use haystack_client::AdminTarget;
use haystack_wire::database::Database;
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::rows::LEVEL_COLLECTIONS;

use super::status::{Levels, counter};
use crate::cli::Import;
use crate::collections::NEEDS_LEVEL;
use crate::collections::writer::Mode;
use crate::context::{Context, confirm, say};
use crate::failure::{Exit, Failure};
use crate::output::{self, count};
use report::Cause;
use source::{Shard, Source};
use transfer::Transfer;

/// Copies and verifies, and prints a report even if it cannot finish.
///
/// # Errors
/// If the source or the cluster is unsuitable. Nothing was written then.
pub(crate) fn import(asked: &Import, context: &Context) -> Result<Exit, Failure> {
    let source = Source::open(asked, context.timeout)?;
    let mode = if asked.overwrite || asked.mirror { Mode::Overwrite } else { Mode::Keep };
    let value_limit = check_cluster(&source, context)?;
    if asked.mirror && !asked.yes && is_empty(&source, asked.db)? {
        confirm(&format!(
            "{} has no keys in the selected databases, so --mirror would delete ALL of the cluster's keys in them. \
             Check the URL's host, port and database",
            source.name
        ))?;
    }
    let mut transfer = Transfer::new(mode, value_limit, context)?;
    transfer.report.is_mirror = asked.mirror;
    let stop = run(&source, asked.db, &mut transfer).err();
    let report = transfer.finish(stop);
    say(&report.text(&source.name));
    if context.json {
        output::json(&report.to_json(&source.name))?;
    }
    Ok(report.exit())
}

/// Whether the source has no key to copy.
fn is_empty(source: &Source, renumbered: Option<Database>) -> Result<bool, Failure> {
    for shard in source.shards()? {
        let is_copied = shard.exists && renumbered.or(Database::new(shard.number)).is_some();
        // Some servers do not count their keys.
        if is_copied && (shard.keys > 0 || databases::count_listed(&mut shard.connect()?)? > 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Checks the feature level and that the source is not this cluster. Returns the cluster's `value_limit`.
fn check_cluster(source: &Source, context: &Context) -> Result<usize, Failure> {
    let mut connection = context.open_for_status()?;
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    if source.cluster_id == Some(map.cluster.to_string()) {
        return Err(Failure::usage(format!(
            "{} is this cluster's own Redis port. Name the Redis server to copy from",
            source.name
        )));
    }
    let status = connection.status_of(AdminTarget::Any);
    let status = status.map_err(|error| context.failure(&error, false))?;
    if Levels::current(&status) < Some(LEVEL_COLLECTIONS) {
        return Err(Failure::new(Exit::Refused, NEEDS_LEVEL).prefixed("cannot import"));
    }
    Ok(counter(&status, "limits.value_bytes").map_or(VALUE_LIMIT, |limit| limit as usize))
}

fn run(source: &Source, renumbered: Option<Database>, transfer: &mut Transfer<'_>) -> Result<(), Failure> {
    let target = |shard: &Shard<'_>| renumbered.or(Database::new(shard.number));
    let shards = source.shards()?;
    transfer.report.total = shards.iter().map(|shard| shard.keys).sum();
    say(&match transfer.report.total {
        0 => format!("importing from {}, which reports no keys", source.name),
        keys => format!("importing about {} from {}", count(keys, "key"), source.name),
    });
    let mut copies = Vec::new();
    for (shard, database) in shards.iter().filter(|it| it.exists).filter_map(|it| Some((it, target(it)?))) {
        copies.push((shard, database, transfer.copy(shard, database)?));
    }
    // This precedes the verification, so that an element which is just being redelivered is seen by one of the two.
    if transfer.report.is_mirror {
        transfer.find_claims(&Vec::from_iter(copies.iter().map(|(_, database, _)| *database)))?;
    }
    // The verification finds the databases anew, instead of relying on the copy's list.
    let (current, mut extras) = (source.shards()?, Vec::new());
    for (shard, database, names) in copies {
        transfer.find_deleted(shard, database, names)?;
    }
    for shard in &current {
        match target(shard) {
            Some(database) if shard.exists => {
                extras.push((shard, database, transfer.verify(shard, database)?))
            }
            Some(database) => transfer.count_foreign(shard, database)?,
            None if shard.keys > 0 => {
                transfer.report.add_database(shard.number, shard.keys, Cause::Database.into())
            }
            None => {}
        }
    }
    extras.into_iter().try_for_each(|(shard, database, names)| transfer.settle_extra(shard, database, names))
}
