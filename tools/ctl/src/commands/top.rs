//! `top`: the hottest and the largest keys, the slowest commands and the busiest clients of the cluster.

mod gather;
mod rankings;
mod show;

use std::time::Duration;

use super::status::look;
use crate::cli::Top;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output;

/// How long a node may take for one answer, unless `--timeout` is given.
const PATIENCE: Duration = Duration::from_secs(3);

/// Prints the rankings, and what is missing from them.
///
/// # Errors
/// If no daemon answers, or the key may not read.
pub(crate) fn top(asked: &Top, context: &Context) -> Result<Exit, Failure> {
    let failure = |error| context.failure(&error, false);
    let mut connection = context.open_for_status()?;
    let view = look(&mut connection, context.timeout).map_err(failure)?;
    connection.set_timeout(context.limit.unwrap_or(PATIENCE));
    let gathered = gather::gather(&mut connection, &view).map_err(failure)?;
    let rankings = rankings::rank(&gathered, asked.limit);
    if context.json {
        output::json(&show::json(&rankings, &gathered))?;
    } else {
        output::line(&show::text(&rankings, &gathered))?;
    }
    Ok(if gathered.missing_nodes.is_empty() && gathered.missing_partitions.is_empty() {
        Exit::Done
    } else {
        Exit::No
    })
}
