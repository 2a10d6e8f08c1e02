//! `import` and `export`: copy keys from or to a running Redis, and verify the copy (docs/operations/import.md).

mod access;
mod clients;
mod databases;
pub(crate) mod digest;
mod direction;
mod encode;
mod evictions;
mod feed;
mod flags;
mod groups;
mod hashes;
mod history;
mod keys;
mod link;
mod parser;
mod remote;
mod reply;
mod report;
mod sender;
mod server;
mod source;
mod survey;
mod tls;
mod topology;
mod transfer;
mod url;

use std::ffi::OsString;
use std::time::Duration;

use haystack_client::AdminTarget;
use haystack_status::counter;
use haystack_wire::database::Database;
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;

use crate::context::{Context, confirm, say, warn_of_glob};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::signals::has_stop_signal;
use access::Access;
pub use direction::Direction;
pub use flags::Redis;
use remote::Remote;
pub use report::MigrationJson;
use topology::Topology;
use transfer::{Follower, Transfer};

/// The most times that the copy starts over because Redis's topology has changed.
const RESTARTS_MAX: u32 = 5;
/// How long a follower's session tries to reconnect. After that, the follower itself looks for the source's primaries.
const FOLLOWER_SESSION_TIMEOUT: Duration = Duration::from_secs(2);

/// What to import or export.
pub struct Migration {
    /// Whether to replace existing keys.
    pub overwrite: bool,
    /// Like `overwrite`, and also deletes the keys that only the destination has.
    pub mirror: bool,
    /// Whether an import keeps copying changed keys until the operator's cue.
    pub follow: bool,
    /// Whether an import disregards the possible writers that remain connected to the source.
    pub ignore_clients: bool,
    /// Whether a followed import keeps the keys that may be stale copies of an earlier import.
    pub keep_leftovers: bool,
    /// Whether to empty a database without confirmation.
    pub yes: bool,
    /// The cluster's database, if its number differs from Redis's.
    pub db: Option<Database>,
    /// Selects the keys.
    pub prefix: Option<OsString>,
    /// The other side.
    pub redis: Redis,
}

/// Copies and verifies, and prints a report even if it cannot finish.
///
/// # Errors
/// If Redis or the cluster is unsuitable. Nothing was written then.
pub fn migrate(direction: Direction, asked: &Migration, context: &Context) -> Result<Exit, Failure> {
    let mut access = Access::new(direction, &asked.redis, context)?;
    access.database = redis_database(direction, access.database, asked.db)?;
    let retry_timeout = access.retry_timeout;
    if asked.follow {
        access.follows = true;
        access.rights += &format!(" {}", feed::RIGHTS);
        access.retry_timeout = retry_timeout.min(FOLLOWER_SESSION_TIMEOUT);
    }
    let remote = Remote::open(access)?;
    let name = remote.name.clone();
    let value_limit = check_cluster(direction, &remote, context)?;
    let mut transfer = Transfer::new(direction, asked, value_limit, context)?;
    let topology = Topology::open(remote)?;
    let danger = match direction {
        Direction::Import => transfer.prepare_import(&topology)?,
        Direction::Export => transfer.prepare_export(&topology.remote)?,
    };
    let begin = |danger: Option<String>| {
        danger.filter(|_| !asked.yes).map_or(Ok(()), |danger| confirm(&danger))?;
        crate::signals::stop_after_cleanup()
    };
    let result = if asked.follow {
        let mut follower = Follower::new(&mut transfer, topology, asked, retry_timeout)?;
        begin(danger.or(follower.danger()?))?;
        follower.run()
    } else {
        begin(danger)?;
        copy_once(direction, &mut transfer, topology, retry_timeout)
    };
    let report = transfer.finish(result.err());
    say(&report.text(&name));
    if let Some(prefix) = asked.prefix.as_ref().filter(|_| report.copied + report.kept + report.verified == 0)
    {
        warn_of_glob(prefix.as_encoded_bytes());
    }
    if context.json {
        output::json(&report.to_json(&name))?;
    }
    Ok(report.exit())
}

/// Copies and verifies all keys, and starts over if Redis's topology changes meanwhile.
fn copy_once(
    direction: Direction,
    transfer: &mut Transfer<'_>,
    mut topology: Topology,
    retry_timeout: Duration,
) -> Result<(), Failure> {
    loop {
        let result = match direction {
            Direction::Import => transfer.import(&mut topology),
            Direction::Export => transfer.export(&mut topology),
        };
        let Err(failure) = result else { return Ok(()) };
        // A write of unknown outcome could still be applied behind a new pass.
        if failure.exit == Exit::Unknown || has_stop_signal() || transfer.report.restarts == RESTARTS_MAX {
            return Err(failure);
        }
        say(&format!("{}; starting over", topology.interruption().ok_or(failure)?));
        topology = topology.reopen(retry_timeout, Ok)?;
        transfer.report.start_over();
    }
}

/// Redis's database if only one is copied, given the one that the URL names and the cluster's.
fn redis_database(
    direction: Direction,
    named: Option<u32>,
    own: Option<Database>,
) -> Result<Option<u32>, Failure> {
    match (named, own) {
        (None, Some(_)) if direction == Direction::Import => {
            Err(Failure::usage("--db needs one source database: end the URL with /DB, such as /0"))
        }
        (Some(number), None) if Database::new(number).is_none() => Err(Failure::usage(format!(
            "the cluster has databases 0 to 15: pass --db N to choose one of them for database {number} of Redis"
        ))),
        _ => Ok(named.or(own.map(|own| own.number().into()))),
    }
}

/// Checks that Redis is not this cluster, and returns the length of the longest value to copy.
fn check_cluster(direction: Direction, remote: &Remote, context: &Context) -> Result<usize, Failure> {
    let mut connection = context.open_for_status()?;
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    if remote.cluster_id == Some(map.cluster.to_string()) {
        return Err(Failure::usage(format!(
            "{} is this cluster's own Redis port. Name the Redis server to copy {}",
            remote.name,
            direction.toward()
        )));
    }
    let status = connection.status_of(AdminTarget::Any);
    let status = status.map_err(|error| context.failure(&error, false))?;
    let value_limit = counter(&status, "limits.value_bytes").map_or(VALUE_LIMIT, |limit| limit as usize);
    // The cluster may hold values from a time when its limit was higher, and an export reads them back from Redis.
    Ok(direction.pick(value_limit, LARGE_VALUE_LIMIT))
}
