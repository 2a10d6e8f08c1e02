//! `rolling-check`: whether the next daemon or host may be restarted.

use schemars::JsonSchema;
use serde::Serialize;

use super::status::{connect, look};
use super::until::hosts::unknown_host;
use super::until::{Goal, Seen, Waited, Watch, wait};
use crate::cli::RollingCheck;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// Says whether the next daemon or host may be restarted, or waits until it may.
///
/// # Errors
/// If no daemon answers, or the host is unknown.
pub(crate) fn rolling_check(asked: &RollingCheck, context: &Context) -> Result<Exit, Failure> {
    let (mut connection, view) = connect(context)?;
    if let Some(Some(host)) = &asked.host
        && let Some(problem) = unknown_host(&view, host)
    {
        return Err(Failure::usage(problem));
    }
    let goal = asked.host.clone().map_or(Goal::Restart, Goal::RestartHost);
    let waited = if asked.wait {
        wait(&goal, &mut connection, context)?
    } else {
        match Watch::look_twice(&goal, &mut connection, context) {
            Seen::Reached => Waited::Reached,
            Seen::Left(left, plans, _) => Waited::Open(left.missing(&plans)),
            Seen::Revoked(why) | Seen::Nothing(why) => Waited::Open(vec![why]),
        }
    };
    if waited == Waited::Reached {
        let view = if asked.wait { look(&mut connection, context.timeout).unwrap_or(view) } else { view };
        haystack_status::restart_risks(&view).iter().for_each(|risk| say(&format!("warning: {risk}")));
    }
    if context.json {
        output::json(&RollingCheckJson { ready: waited == Waited::Reached, missing: waited.missing() })?;
    } else if !asked.wait {
        output::line(&text(&goal, &waited))?;
    }
    Ok(waited.exit())
}

fn text(goal: &Goal, waited: &Waited) -> String {
    let subject = if *goal == Goal::Restart { "daemon" } else { "host" };
    match waited {
        Waited::Reached => goal.reached(),
        Waited::Open(missing) => format!("do not restart a {subject} yet:\n- {}", missing.join("\n- ")),
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct RollingCheckJson<'a> {
    /// Whether it is safe to restart the next node.
    ready: bool,
    /// The conditions that are still unmet.
    missing: &'a [String],
}
