//! `top`: the hottest and the largest keys, the slowest commands and the busiest clients of the cluster.

mod gather;
mod rankings;
pub(super) mod show;

use std::time::Duration;

use haystack_status::cross_partition;

use super::status::connect;
use crate::cli::Top;
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// How long a node may take for one answer, unless `--timeout` is given.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Prints the rankings, and what is missing from them.
///
/// # Errors
/// If no daemon answers, or the key may not read.
pub(crate) fn top(asked: &Top, context: &Context) -> Result<Exit, Failure> {
    let (mut connection, view) = connect(context)?;
    connection.set_timeout(context.limit.unwrap_or(TIMEOUT));
    let gathered = gather::gather(&mut connection, &view).map_err(|error| context.failure(&error, false))?;
    let rankings = rankings::rank(&gathered, asked.limit);
    let warnings = cross_partition::warnings(&view);
    context
        .print(&show::text(&rankings, &gathered, &warnings), &show::json(&rankings, &gathered, &warnings))?;
    Ok(if gathered.missing_nodes.is_empty() && gathered.missing_partitions.is_empty() {
        Exit::Done
    } else {
        Exit::No
    })
}
