//! `upgrade finalize`: raises the cluster's feature level.

use std::time::Duration;

use haystack_client::{AdminTarget, Connection, Maintenance, NodeStatus};
use serde_json::json;

use super::ask;
use super::status::{Levels, View, look};
use crate::clock::Limit;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output;

/// The total time allowed for asking all other nodes which release they run.
const RELEASES_TIMEOUT: Duration = Duration::from_secs(3);

/// Raises the feature level to the highest that all nodes support.
///
/// # Errors
/// If some nodes still run an older release, or the coordinator does not confirm the change.
pub(crate) fn finalize(context: &Context) -> Result<Exit, Failure> {
    let mut connection = context.open_for_status()?;
    let view = look(&mut connection, context.timeout).map_err(|error| context.failure(&error, false))?;
    view.founded()?;
    let Some(levels) = Levels::of(&view) else { return Err(too_old(&view, &mut connection, context)) };
    let level = levels.common.max(levels.current);
    if level == levels.current && levels.newest > level {
        return Err(behind(&view, levels));
    }
    connection.set_timeout(context.timeout);
    let message = ask::maintain(&mut connection, view.admin_target(), Maintenance::RaiseLevel { level })
        .map_err(|denial| denial.failure_of_order(context))?;
    if context.json {
        output::json(&json!({"level": level, "previous_level": levels.current, "message": message}))?;
    } else {
        output::line(&message)?;
    }
    Ok(Exit::Done)
}

/// Builds the error that names the nodes that do not support the next feature level. It is built here because a
/// coordinator on an older release cannot name them.
fn behind(view: &View, levels: Levels) -> Failure {
    let is_behind =
        |row: &&NodeStatus| view.condition(row.node).is_some_and(|node| node.supported <= levels.current);
    let names: Vec<&str> = view.members().filter(is_behind).map(|row| row.name.as_str()).collect();
    let reason = format!("feature level {} is not supported by {}", levels.current + 1, names.join(", "));
    Failure::new(Exit::Refused, format!("refused: {reason}: upgrade all nodes first"))
}

/// Builds the error that names the nodes whose release predates feature levels. Such a daemon drops maintenance
/// requests without a reply, so the client must refuse instead.
pub(crate) fn too_old(view: &View, connection: &mut Connection, context: &Context) -> Failure {
    let limit = Limit::of(context.timeout).at_most(RELEASES_TIMEOUT);
    let mut old = vec![view.base.name.as_str()];
    for node in view.members().filter(|row| row.up && row.node != Some(view.base.node)) {
        connection.set_timeout(limit.left());
        let status = node.node.and_then(|node| connection.status_of(AdminTarget::Node(node)).ok());
        if status.is_some_and(|status| Levels::current(&status).is_none()) {
            old.push(&node.name);
        }
    }
    old.sort_unstable();
    let verb = if old.len() == 1 { "runs" } else { "run" };
    let reason =
        format!("{} {verb} a release without feature levels: upgrade all nodes first", old.join(", "));
    Failure::new(Exit::Refused, format!("refused: {reason}"))
}
