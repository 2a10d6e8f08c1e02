//! `plans`: shows replica moves and splits with their progress.

use haystack_status::plans::{shape, text};
use schemars::JsonSchema;
use serde::Serialize;

use super::ask;
use super::status::connect;
use super::until::{Goal, Waited, wait};
use crate::cli::Plans as Asked;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output;

#[derive(Serialize, JsonSchema)]
pub(super) struct WaitJson<'a> {
    /// Whether all plans are complete.
    complete: bool,
    /// The conditions that are still unmet.
    missing: &'a [String],
}

/// Shows the open plans, or waits until there are none.
///
/// # Errors
/// If no daemon answers, or the coordinator does not.
pub(crate) fn plans(asked: &Asked, context: &Context) -> Result<Exit, Failure> {
    let (mut connection, view) = connect(context)?;
    view.founded()?;
    if asked.wait {
        let waited = wait(&Goal::NoPlans, &mut connection, context)?;
        if context.json {
            output::json(&WaitJson { complete: waited == Waited::Reached, missing: waited.missing() })?;
        }
        return Ok(waited.exit());
    }
    connection.set_timeout(context.timeout);
    let plans = ask::plans(&mut connection, view.admin_target()).map_err(|denial| denial.failure(context))?;
    context.print(&text(&view, &plans, false), &shape(&view, &plans, false))?;
    Ok(Exit::Done)
}
