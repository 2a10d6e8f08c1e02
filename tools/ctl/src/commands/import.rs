//! `import`: copies the keys of a running Redis, and verifies the copy (docs/operations/import.md).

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
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output::{self, count};
use source::Source;
use transfer::Transfer;

/// Copies and verifies, and prints a report even if it cannot finish.
///
/// # Errors
/// If the source or the cluster is unsuitable. Nothing was written then.
pub(crate) fn import(asked: &Import, context: &Context) -> Result<Exit, Failure> {
    let source = Source::open(asked, context.timeout)?;
    let mode = if asked.overwrite { Mode::Overwrite } else { Mode::Keep };
    let mut transfer = Transfer::new(mode, check_cluster(&source, context)?, context)?;
    let stop = run(&source, asked.db, &mut transfer).err();
    let report = transfer.finish(stop);
    say(&report.text(&source.name));
    if context.json {
        output::json(&report.to_json(&source.name))?;
    }
    Ok(report.exit())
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
    let target = |number| renumbered.or(Database::new(number));
    let shards = source.shards()?;
    transfer.report.total = shards.iter().map(|shard| shard.keys).sum();
    say(&format!("importing about {} from {}", count(transfer.report.total, "key"), source.name));
    let mut copies = Vec::new();
    for (shard, database) in shards.iter().filter_map(|shard| Some((shard, target(shard.number)?))) {
        transfer.count_extra(shard, database)?;
        if shard.keys > 0 {
            copies.push((shard, database, transfer.copy(shard, database)?));
        }
    }
    // Ask again which databases have keys, since one may have got its first key meanwhile.
    for shard in source.shards()?.iter().filter(|shard| shard.keys > 0) {
        match target(shard.number) {
            Some(database) => transfer.verify(shard, database)?,
            None => transfer.report.skip_database(shard.number, shard.keys),
        }
    }
    copies.into_iter().try_for_each(|(shard, database, names)| transfer.find_deleted(shard, database, names))
}
