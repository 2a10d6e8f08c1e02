//! `upgrade finalize`: raises the cluster's feature level.

use std::time::Duration;

use bytes::Bytes;
use haystack_client::{AdminTarget, Connection, Error, Maintenance, NodeStatus, Refusal, SlotRange};
use haystack_wire::database::LEVEL_4_PREFIXES;
use haystack_wire::level::{Feature, Level};
use schemars::JsonSchema;
use serde::Serialize;

use super::ask;
use super::status::{Levels, View, connect};
use crate::clock::{Limit, pause};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// The total time allowed for asking all other nodes which release they run, or which level they know.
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
    let Some(levels) = Levels::of(&view) else { return Err(too_old(&view, &mut connection, context)) };
    let level = levels.common.max(levels.current);
    if level == levels.current && !level.includes(levels.newest) {
        return Err(behind(&view, levels));
    }
    if !level.includes(Level::LATEST) {
        say(&format!(
            "warning: the upgrade is not complete. This haystackctl supports feature level {}, but an older release \
             runs on {}. Install the new one there, restart one daemon at a time, and run this command again",
            Level::LATEST,
            supporting_at_most(&view, Level::LATEST.previous())
        ));
    }
    connection.set_timeout(context.timeout);
    if !levels.current.has(Feature::Collections) && level.has(Feature::Collections) {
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
            if !status
                .is_ok_and(|status| Levels::reported(&status).is_some_and(|known| !known.includes(level)))
            {
                break;
            }
            pause(POLL_PERIOD);
        }
    }
}

/// Refuses the upgrade if level 4 would hide a stored key from Redis clients.
fn check_reserved_prefixes(connection: &mut Connection, context: &Context) -> Result<(), Failure> {
    let prefixes = LEVEL_4_PREFIXES.join("`, `");
    let reserved =
        format!("feature level {} reserves the key prefixes `{prefixes}`", Feature::Collections.level());
    match find_reserved_key(connection) {
        Ok(None) => Ok(()),
        Ok(Some(key)) => Err(ask::refused(&format!(
            "{reserved}, and the key {} has one of them. Rename or delete all such keys, which \
             `haystackctl dump` shows, and run this command again",
            output::quoted(&key)
        ))),
        Err(Error::Refused(Refusal::Forbidden)) => {
            say(&format!(
                "warning: {reserved}. Without the read right, this command cannot check that they are unused"
            ));
            Ok(())
        }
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

/// A partition's lowest key that is not below the text `from`. It uses scans, since listings need feature level 3.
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

/// Builds the error that names the nodes that do not support the next feature level. It is built here because a
/// coordinator on an older release cannot name them.
fn behind(view: &View, levels: Levels) -> Failure {
    let names = supporting_at_most(view, levels.current);
    let reason = format!("feature level {} is not supported by {names}", levels.current.number() + 1);
    ask::refused(&format!("{reason}: upgrade all nodes first"))
}

/// The names of the members whose release supports no feature level above `level`.
fn supporting_at_most(view: &View, level: Level) -> String {
    let is_behind =
        |row: &&NodeStatus| view.condition(row.node).is_some_and(|node| level.includes(node.supported));
    let names: Vec<&str> = view.members().filter(is_behind).map(|row| row.name.as_str()).collect();
    names.join(", ")
}

/// Builds the error that names the nodes whose release predates feature levels. Such a daemon drops maintenance
/// requests without a reply, so the client must refuse instead.
pub(crate) fn too_old(view: &View, connection: &mut Connection, context: &Context) -> Failure {
    let limit = Limit::of(context.timeout).at_most(SURVEY_TIMEOUT);
    let mut old = vec![view.base.name.as_str()];
    for node in view.members().filter(|row| row.up && row.node != Some(view.base.node)) {
        connection.set_timeout(limit.left());
        let status = node.node.and_then(|node| connection.status_of(AdminTarget::Node(node)).ok());
        if status.is_some_and(|status| Levels::reported(&status).is_none()) {
            old.push(&node.name);
        }
    }
    old.sort_unstable();
    let verb = if old.len() == 1 { "runs" } else { "run" };
    ask::refused(&format!(
        "{} {verb} a release without feature levels: upgrade all nodes first",
        old.join(", ")
    ))
}
