//! `upgrade finalize`: raises the cluster's feature level.

use std::time::Duration;

use bytes::Bytes;
use haystack_client::{AdminTarget, Connection, Error, Maintenance, NodeStatus, Refusal, SlotRange};
use haystack_wire::database::LEVEL_4_PREFIXES;
use haystack_wire::level::Level;
use schemars::JsonSchema;
use serde::Serialize;

use super::ask;
use super::status::{Levels, View, connect};
use crate::clock::{Limit, pause};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// The total time allowed for asking all other nodes which level they know.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(20);

#[derive(Serialize, JsonSchema)]
pub(super) struct FinalizeJson {
    /// The feature level after the command.
    level: u32,
    /// The feature level before it.
    previous_level: u32,
    /// What the command did.
    message: String,
}

/// Raises the feature level to the highest that all nodes support.
///
/// # Errors
/// If some nodes still run an older release, keys have a prefix that the level reserves, or the
/// coordinator does not confirm the change.
pub(crate) fn finalize(context: &Context) -> Result<Exit, Failure> {
    let (mut connection, view) = connect(context)?;
    view.founded()?;
    let levels = Levels::of(&view);
    let lagging = lagging(&view, levels.newest.max(Level::LATEST));
    let level = match levels.current {
        current if current.is_served() => levels.common.max(current),
        // An absent member must not keep the others from serving.
        _ if lagging.is_empty() => levels.common,
        _ => Level::OLDEST,
    };
    let lagging = lagging.join(", ");
    if level == levels.current && !level.includes(levels.newest) {
        let reason = format!("feature level {} is not supported by {lagging}", levels.newest);
        return Err(ask::refused(&format!("{reason}: upgrade all nodes first")));
    }
    if !level.includes(Level::LATEST) {
        say(&format!(
            "warning: the upgrade is not complete. This haystackctl supports feature level {}, which {lagging} may not. \
             Install this release there, restart one daemon at a time, and run this command again",
            Level::LATEST
        ));
    }
    connection.set_timeout(context.timeout);
    if levels.current.may_hide_keys() {
        check_reserved_prefixes(&mut connection, context)?;
    }
    let request = Maintenance::RaiseLevel { level: level.number() };
    let message = ask::execute(&mut connection, |it| it.maintain(view.admin_target(), request))
        .map_err(|denial| denial.failure_of_order(context))?;
    await_level(&view, &mut connection, level, context);
    let json = FinalizeJson { level: level.number(), previous_level: levels.current.number(), message };
    context.print(&json.message, &json)?;
    Ok(Exit::Done)
}

/// Waits until the running nodes know the level, since a leader that does not would refuse the user's next command.
/// The level is raised even if this wait fails.
fn await_level(view: &View, connection: &mut Connection, level: Level, context: &Context) {
    let limit = Limit::of(context.timeout).at_most(SURVEY_TIMEOUT);
    let running = view.members().filter(|row| row.up);
    for node in running.filter_map(|row| row.node) {
        while !limit.left().is_zero() {
            connection.set_timeout(limit.left());
            let status = connection.status_of(AdminTarget::Node(node));
            if !status.is_ok_and(|status| !Levels::current(&status).includes(level)) {
                break;
            }
            pause(POLL_PERIOD);
        }
    }
}

/// Refuses the upgrade if it would hide a stored key from Redis clients.
fn check_reserved_prefixes(connection: &mut Connection, context: &Context) -> Result<(), Failure> {
    let prefixes = LEVEL_4_PREFIXES.join("`, `");
    let reserved = format!("the new feature level reserves the key prefixes `{prefixes}`");
    match find_reserved_key(connection) {
        Ok(None) => Ok(()),
        Ok(Some(key)) => Err(ask::refused(&format!(
            "{reserved}, and the key {} has one of them. Rename or delete all such keys, which \
             `haystackctl dump` shows, and run this command again",
            output::quoted(&key)
        ))),
        Err(Error::Refused(Refusal::Forbidden)) => Err(ask::refused(&format!(
            "{reserved}. To check that they are unused, run this command with a key that also has the read right"
        ))),
        Err(error) => {
            Err(context.failure(&error, false).prefixed("cannot check for keys with reserved prefixes"))
        }
    }
}

fn find_reserved_key(connection: &mut Connection) -> Result<Option<Bytes>, Error> {
    for partition in connection.map()?.partitions {
        for prefix in LEVEL_4_PREFIXES.iter().map(|prefix| prefix.as_bytes()) {
            if let Some(key) =
                first_key_from(connection, partition.slots(), prefix)?.filter(|key| key.starts_with(prefix))
            {
                return Ok(Some(key));
            }
        }
    }
    Ok(None)
}

/// A partition's lowest key that is not below the text `from`. It uses scans, which every feature level has.
fn first_key_from(
    connection: &mut Connection,
    slots: SlotRange,
    from: &[u8],
) -> Result<Option<Bytes>, Error> {
    // A scan excludes its starting key, so it starts just below `from`.
    let mut after = from.split_last().map(|(last, start)| [start, &[last - 1, u8::MAX]].concat().into());
    loop {
        after = connection.scan(slots, after, 1)?.pairs.into_iter().next().map(|pair| pair.key);
        if after.as_deref().is_none_or(|key| key >= from) {
            return Ok(after);
        }
    }
}

/// The names of the members that are not known to support a level.
fn lagging(view: &View, level: Level) -> Vec<&str> {
    let lags =
        |row: &&NodeStatus| view.condition(row.node).is_none_or(|node| !node.supported.includes(level));
    view.members().filter(lags).map(|row| row.name.as_str()).collect()
}
