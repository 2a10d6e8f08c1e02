//! `list` and `delete --prefix`.

use std::ffi::OsStr;
use std::io::{self, BufWriter, ErrorKind, Write as _};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use haystack_client::{BlockingClient, Entry, ListOptions};
use haystack_copy::lines;
use haystack_status::json;
use haystack_wire::database::Database;
use haystack_wire::message::client::KEY_LIMIT;
use schemars::JsonSchema;
use serde::Serialize;

use crate::cli::{Db, List};
use crate::context::{Context, confirm, say, warn_of_glob};
use crate::failure::{Exit, Failure};
use crate::meter::Meter;
use crate::output::{self, count};
use crate::signals::stop_after_cleanup;

/// Prints the keys with a prefix, in key order.
///
/// # Errors
/// If a page cannot be read, or standard output cannot be written.
pub(crate) fn list(asked: &List, context: &Context) -> Result<Exit, Failure> {
    if asked.null && context.json {
        return Err(Failure::usage("-0 and --json are different output formats: use one of them"));
    }
    let prefix = asked.prefix().as_bytes();
    let mut is_empty = true;
    let mut out = BufWriter::new(io::stdout().lock());
    let mut line = Vec::new();
    let unwritable = |error: io::Error| match error.kind() {
        ErrorKind::BrokenPipe => Ok(Exit::Done),
        _ => Err(output::cannot_write(&error)),
    };
    let client = context.client()?;
    for (entry, listed) in
        client.list_with(ListOptions::prefix(asked.db.key(asked.prefix())).keys_only()).zip(0..)
    {
        is_empty = false;
        let entry = match entry {
            Ok(entry) if asked.null && entry.key.contains(&0) => Err(Failure::usage(format!(
                "the key {} contains a NUL, so -0 cannot print it. Use --json instead",
                output::quoted(&entry.key)
            ))),
            entry => entry.map_err(|error| context.client_failure(&error, false)),
        };
        let mut entry = entry.map_err(|failure| match failure {
            failure if listed == 0 => failure,
            failure => failure
                .prefixed(&format!("the list is NOT complete: it stopped after {}", count(listed, "key"))),
        })?;
        entry.key = asked.db.name(&entry.key);
        line.clear();
        if context.json {
            line.extend(format!("{}\n", json::to_value(&shape(&entry))).bytes());
        } else if asked.null {
            line.extend_from_slice(&entry.key);
            line.push(0);
        } else {
            lines::write_key(&entry.key, &mut line);
        }
        if let Err(error) = out.write_all(&line) {
            return unwritable(error);
        }
    }
    if is_empty {
        warn_of_glob(prefix);
        if prefix.is_empty() && asked.db.given.is_none() {
            suggest_database(&client);
        }
    }
    out.flush().map_or_else(unwritable, |()| Ok(Exit::Done))
}

/// Names the first of databases 1 to 15 that has keys, so that an empty listing is not mistaken for an empty cluster.
fn suggest_database(client: &BlockingClient) {
    let has_keys = |database: &Database| {
        matches!(client.list_with(ListOptions::prefix(database.prefix()).keys_only()).next(), Some(Ok(_)))
    };
    if let Some(number) = Database::all().skip(1).find(has_keys).map(Database::number) {
        say(&format!("database 0 is empty, but database {number} has keys: pass --db {number}"));
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct ListJson {
    /// The key.
    key: json::Bytes,
    /// The version.
    version: String,
    /// The remaining time to live, or null without expiry.
    ttl_ms: Option<u64>,
    /// Only for a collection: its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    r#type: Option<&'static str>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct DeletePrefixJson {
    /// The prefix.
    prefix: json::Bytes,
    /// The number of deleted keys.
    deleted: u64,
}

fn shape(entry: &Entry) -> ListJson {
    ListJson {
        key: json::Bytes::new(&entry.key),
        version: entry.version.to_string(),
        ttl_ms: output::millis(entry.ttl),
        r#type: entry.collection.map(|kind| kind.name()),
    }
}

/// Leaves a trace in `events`, since the daemons see only single deletions. The deletion does not depend on it.
fn announce(prefix: Bytes, context: &Context) -> Option<()> {
    let mut connection = context.open_for_status().ok()?;
    let node = connection.status().ok()?.node;
    connection.deletes_prefix(node, prefix.slice(..prefix.len().min(KEY_LIMIT))).ok().map(drop)
}

/// Deletes the keys with a prefix, and prints how many were deleted.
///
/// # Errors
/// If the user does not confirm an empty prefix, or the deletion stops early. The message says how many keys were
/// deleted.
pub(crate) fn delete(prefix: &OsStr, db: Db, is_confirmed: bool, context: &Context) -> Result<Exit, Failure> {
    if prefix.is_empty() && !is_confirmed {
        confirm(&format!(
            "an empty prefix deletes ALL keys of the cluster at {} in database {}",
            context.addresses.join(", "),
            db.get().number()
        ))?;
    }
    let client = context.client()?;
    client.map().map_err(|error| context.client_failure(&error, false))?;
    announce(db.key(prefix), context);
    let stop = stop_after_cleanup()?;
    let mut deleted = 0;
    let mut is_interrupted = false;
    let mut meter = Meter::new();
    let result = client.delete_prefix_with(db.key(prefix), |so_far| {
        deleted = so_far;
        is_interrupted = stop.load(Ordering::Relaxed);
        meter.show(|| format!("deleted {} so far", count(so_far, "key")));
        if is_interrupted { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    drop(meter);
    let unfinished = |exit, amount: &str, cause: &str| {
        let keys = count(deleted, "key");
        Failure::new(
            exit,
            format!("{cause}\ndeleted {amount}{keys}, and others may remain. Run the same command again"),
        )
    };
    let deleted = match result.map_err(|error| context.client_failure(&error, true)) {
        Ok(_) if is_interrupted => return Err(unfinished(Exit::No, "", "interrupted")),
        Ok(deleted) => deleted,
        Err(failure) if deleted == 0 && failure.exit != Exit::Unknown => return Err(failure),
        // Avoid exit statuses 3 and 5, which mean that nothing was changed.
        Err(Failure { message, ticket, .. }) => {
            return Err(Failure { ticket, ..unfinished(Exit::Unknown, "at least ", &message) });
        }
    };
    if deleted == 0 {
        warn_of_glob(prefix.as_bytes());
    }
    let object = DeletePrefixJson { prefix: json::Bytes::new(prefix.as_bytes()), deleted };
    let printed = context.print(&deleted.to_string(), &object);
    printed.map_err(|failure| failure.prefixed(&format!("deleted {}", count(deleted, "key"))))?;
    Ok(Exit::Done)
}
