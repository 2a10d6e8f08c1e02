//! `rolling-check`: whether the next daemon or host may be restarted.

use serde_json::{Value, json};

use super::status::look;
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
    let mut connection = context.open_for_status()?;
    let view = look(&mut connection, context.timeout).map_err(|error| context.failure(&error, false))?;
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
        output::json(&shape(&waited))?;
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

fn shape(waited: &Waited) -> Value {
    let missing: &[String] = if let Waited::Open(missing) = waited { missing } else { &[] };
    json!({
        // JSON of `rolling-check`.
        // (boolean) Whether it is safe to restart the next node.
        "ready": *waited == Waited::Reached,
        // (array of string) The conditions that are still unmet.
        "missing": missing,
    })
}
