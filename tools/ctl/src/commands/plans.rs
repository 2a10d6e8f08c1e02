//! `plans`: shows replica moves and splits with their progress.

use haystack_status::plans::{shape, text};

use super::ask;
use super::status::look;
use super::until::{Goal, wait};
use crate::cli::Plans as Asked;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output;

/// Shows the open plans, or waits until there are none.
///
/// # Errors
/// If no daemon answers, or the coordinator does not.
pub(crate) fn plans(asked: &Asked, context: &Context) -> Result<Exit, Failure> {
    let mut connection = context.open_for_status()?;
    let view = look(&mut connection, context.timeout).map_err(|error| context.failure(&error, false))?;
    view.founded()?;
    if asked.wait {
        let waited = wait(&Goal::NoPlans, &mut connection, context)?;
        if context.json {
            output::json(&waited.to_json())?;
        }
        return Ok(waited.exit());
    }
    connection.set_timeout(context.timeout);
    let plans = ask::plans(&mut connection, view.admin_target()).map_err(|denial| denial.failure(context))?;
    if context.json {
        output::json(&shape(&view, &plans, false))?;
    } else {
        output::line(&text(&view, &plans, false))?;
    }
    Ok(Exit::Done)
}
