//! Finds the databases of a Redis server by selecting them.
//!
//! The server's counts never rule a database out: Kvrocks and some proxies report none, or zero.

use std::collections::BTreeMap;

use haystack_wire::database::Database;
use redis::{FromRedisValue as _, cmd};

use super::direction::Direction;
use super::server::{Server, error_text};
use crate::failure::Failure;

/// Databases from this number on are found only through `INFO`.
const PROBED_MAX: u32 = 1024;
/// A database that no server has.
const IMPOSSIBLE: u32 = i32::MAX as u32;

/// The size of a database according to its server. Zero may mean that the server does not count.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub(super) keys: u64,
    /// The keys with a time to live, including expired ones that the server has not removed yet.
    pub(super) expiring: u64,
    /// The hashes that have a field with a deadline, if the server counts them.
    pub(super) shrinking: Option<u64>,
}

impl Size {
    /// The keys without a time to live.
    pub(super) const fn permanent(self) -> u64 {
        self.keys.saturating_sub(self.expiring)
    }
}

/// The sizes in `INFO keyspace`, by database.
pub(super) fn reported(server: &mut Server) -> Result<BTreeMap<u32, Size>, Failure> {
    Ok(sizes(&server.query::<String>(cmd("INFO").arg("keyspace"))?))
}

/// The sizes in a reply to `INFO`, by database.
pub(super) fn sizes(info: &str) -> BTreeMap<u32, Size> {
    let parse = |line: &str| {
        let (number, fields) = line.strip_prefix("db")?.split_once(':')?;
        let field = |name| field(fields, name);
        // Redis and Valkey have different names for it.
        let shrinking = field("subexpiry=").or_else(|| field("keys_with_volatile_items="));
        let size = Size { keys: field("keys=")?, expiring: field("expires=").unwrap_or(0), shrinking };
        Some((number.parse().ok()?, size))
    };
    info.lines().filter_map(parse).collect()
}

/// The number after `name` in a value of `INFO` such as `keys=3,expires=0`.
pub(super) fn field(fields: &str, name: &str) -> Option<u64> {
    fields.split(',').find_map(|field| field.strip_prefix(name)?.parse().ok())
}

/// The size of the selected database, or zero if the server refuses to tell.
pub(super) fn dbsize(server: &mut Server) -> Result<u64, Failure> {
    Ok(server.run([cmd("DBSIZE")])?.pop().and_then(|reply| u64::from_redis_value(reply).ok()).unwrap_or(0))
}

/// The server's databases, with their approximate numbers of keys.
///
/// # Errors
/// If the server may have databases that this user cannot select. Unless `is_strict`, an `INFO` that does count keys
/// is accepted as evidence that they are empty.
pub(super) fn find(mut server: Server, is_strict: bool) -> Result<BTreeMap<u32, u64>, Failure> {
    let counted = reported(&mut server)?.into_iter().map(|(number, size)| (number, size.keys));
    let mut found = BTreeMap::from_iter(counted.filter(|(_, keys)| *keys > 0));
    let trusts_info = !is_strict && !found.is_empty();
    for number in 0..if ignores_select(&mut server)? { 1 } else { PROBED_MAX } {
        // Database 0 needs no `SELECT`, so it exists even if the command is refused.
        if let (Err(error), 1..) = (server.select(number)?, number) {
            // Each server has its own words for a database that it lacks, but no server skips a number.
            if trusts_info || error.code() != "NOPERM" && server.select(number + 1)?.is_err() {
                break;
            }
            let error = error_text(&error);
            return Err(server.endpoint.refusal(format!(
                "database {number} may have keys, but SELECT failed: {error}. Grant the user `+select`, or end the URL \
                 with /0 to copy only database 0"
            )));
        }
        // No later pass lists a database that the cluster cannot hold.
        let listed = if Database::new(number).is_none() { count_listed(&mut server)? } else { 0 };
        let keys = found.entry(number).or_default();
        *keys = dbsize(&mut server)?.max(listed).max(*keys);
    }
    Ok(found)
}

/// Whether the server shows database 0 under every number. An empty destination cannot prove that, and is assumed to.
pub(super) fn ignores_select(server: &mut Server) -> Result<bool, Failure> {
    let is_destination = server.endpoint.access.direction == Direction::Export;
    Ok(server.select(IMPOSSIBLE)?.is_ok() && (is_destination || count_listed(server)? > 0))
}

fn count_listed(server: &mut Server) -> Result<u64, Failure> {
    let mut keys = 0;
    server.scan(|_, names| {
        keys += names.len() as u64;
        Ok(())
    })?;
    Ok(keys)
}
