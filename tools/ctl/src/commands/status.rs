//! `status` and `wait`: report the cluster's health.

mod survey;

use std::time::Duration;

use haystack_client::{Connection, Error, Wait};
use haystack_status::{Health, Survey, judge, show};
use schemars::JsonSchema;
use serde::Serialize;

use super::ask;
use crate::cli::Status as Asked;
use crate::clock::{Limit, pause};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure, FailureJson};
use crate::output;
use survey::survey;

pub(crate) use haystack_status::{
    Levels, View, before_restart, can_return, counter, group_name, is_restoring, lag, names, who,
};

/// The polling interval of `wait`, short enough to feel immediate.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// After this long without an answer, the command prints what it is waiting for.
const SOON: Duration = Duration::from_secs(1);
/// The timeout for fetching the plans: long enough for many round trips, yet too short to delay the output noticeably.
const PLANS_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout of each poll in `wait`.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints the cluster status.
///
/// # Errors
/// If no daemon answers.
pub(crate) fn status(asked: &Asked, context: &Context) -> Result<Exit, Failure> {
    let mut connection = context.open_for_status()?;
    let view = match look(&mut connection, context.timeout) {
        Ok(view) => with_plans(checked(view, context)?, &mut connection, context),
        Err(error) if needs_upgrade(&error) => return Err(context.failure(&error, false)),
        Err(error) => return unseen(&context.failure(&error, false), context),
    };
    let report = judge(&view);
    context.print(&show::text(&view, &report, asked.verbose), &show::json(&view, &report))?;
    Ok(exit(report.health))
}

/// Connects, and fetches the cluster status without the plans.
pub(super) fn connect(context: &Context) -> Result<(Connection, View), Failure> {
    let mut connection = context.open_for_status()?;
    let view = look(&mut connection, context.timeout).map_err(|error| context.failure(&error, false))?;
    Ok((connection, checked(view, context)?))
}

/// Passes a status on, if the command can work with the daemon that sent it and with the cluster's feature level.
pub(super) fn checked(view: View, context: &Context) -> Result<View, Failure> {
    context.requirement.check(&view.base)?;
    Ok(view)
}

/// Like [`connect`], but fails before bootstrap, and gives further requests the full timeout.
pub(super) fn connect_founded(context: &Context) -> Result<(Connection, View), Failure> {
    let (mut connection, view) = connect(context)?;
    view.founded()?;
    connection.set_timeout(context.timeout);
    Ok((connection, view))
}

/// Fetches the cluster status for another command.
///
/// # Errors
/// If no daemon answers.
pub(crate) fn ask(context: &Context) -> Result<View, Failure> {
    let (mut connection, view) = connect(context)?;
    Ok(with_plans(view, &mut connection, context))
}

/// Fetches the status from a single daemon, even if that daemon's view is incomplete.
///
/// # Errors
/// If no daemon answers.
pub(crate) fn ask_one(context: &Context) -> Result<View, Failure> {
    let mut connection = context.open_for_status()?;
    let status = connection.status().map_err(|error| context.failure(&error, false))?;
    let mut survey = Survey::default();
    survey::add(&mut survey, &mut connection, None, status);
    View::of(survey).map_err(|error| context.failure(&error, false))
}

/// Fetches the cluster status over `connection`.
///
/// # Errors
/// If no daemon answers.
pub(crate) fn look(connection: &mut Connection, limit: Duration) -> Result<View, Error> {
    let soon = View::of(survey(connection, limit.min(SOON)));
    if soon.as_ref().err().is_none_or(is_refusal) || limit <= SOON {
        return soon;
    }
    say(&format!("waiting: no daemon answers yet (up to {limit:?})"));
    View::of(survey(connection, limit - SOON))
}

/// Whether daemons have answered, but cannot be used.
const fn is_refusal(error: &Error) -> bool {
    error.is_cluster_conflict() || needs_upgrade(error)
}

const fn needs_upgrade(error: &Error) -> bool {
    matches!(error, Error::Unreachable(Wait::DaemonUpgrade | Wait::ClientUpgrade))
}

/// Reports the cluster as unavailable because no daemon answered.
fn unseen(failure: &Failure, context: &Context) -> Result<Exit, Failure> {
    say(&failure.message);
    if context.json {
        output::json(&unseen_json(failure))?;
    }
    Ok(exit(Health::Unavailable))
}

#[derive(Serialize, JsonSchema)]
struct UnavailableJson<'a> {
    /// Always `unavailable`.
    health: &'a str,
    /// The message of the failure.
    problems: [&'a str; 1],
    #[serde(flatten)]
    failure: FailureJson,
}

fn unseen_json(failure: &Failure) -> UnavailableJson<'_> {
    UnavailableJson {
        health: Health::Unavailable.word(),
        problems: [&failure.message],
        failure: failure.to_json(),
    }
}

/// Adds the open plans, if the coordinator answers soon.
fn with_plans(mut view: View, connection: &mut Connection, context: &Context) -> View {
    if view.coordinator().is_some_and(|known| known.answers) {
        connection.set_timeout(context.timeout.min(PLANS_TIMEOUT));
        view.plans = ask::plans(connection, view.admin_target()).ok();
    }
    view
}

/// Waits until every group has a leader and its replicas, and all initial members have joined.
///
/// # Errors
/// If the timeout passes first. The message says what was missing.
pub(crate) fn wait_ready(context: &Context) -> Result<Exit, Failure> {
    let limit = Limit::of(context.timeout);
    let mut connection = context.open_for_status()?;
    let mut told = String::new();
    loop {
        let seen = look(&mut connection, limit.left().min(POLL_TIMEOUT));
        if let Ok(view) = &seen {
            context.requirement.check(&view.base)?;
        }
        let missing = match &seen {
            Ok(view) => haystack_status::missing(view).join("; "),
            Err(error) if is_refusal(error) => return Err(context.failure(error, false)),
            Err(_) => format!("no daemon answers at {}", context.addresses.join(", ")),
        };
        if let (Ok(view), true) = (&seen, missing.is_empty()) {
            if context.json {
                output::json(&show::json(view, &judge(view)))?;
            }
            return Ok(Exit::Done);
        }
        let failure = match seen {
            Ok(_) => {
                Failure::new(Exit::Unreachable, format!("not ready within {:?}: {missing}", context.timeout))
            }
            Err(error) => context.failure(&error, false),
        };
        if limit.left() <= POLL_PERIOD * 2 {
            // Too little time is left for another poll.
            return Err(failure);
        }
        if missing != told {
            say(&format!("waiting: {missing}"));
            told = missing;
        }
        pause(POLL_PERIOD);
    }
}

/// The exit status of `status`.
const fn exit(health: Health) -> Exit {
    match health {
        Health::Ok => Exit::Done,
        Health::Degraded => Exit::No,
        Health::Unavailable => Exit::Unreachable,
    }
}

#[cfg(test)]
mod tests {
    use haystack_status::json::to_value;
    use serde_json::json;

    use super::*;

    #[test]
    fn exit_status_is_0_if_healthy_1_if_degraded_and_5_if_unavailable() {
        let exits = [Health::Ok, Health::Degraded, Health::Unavailable].map(|health| exit(health) as u8);
        assert_eq!(exits, [0, 1, 5]);
    }

    #[test]
    fn an_unreachable_cluster_is_reported_as_unavailable_in_json() {
        assert_eq!(
            to_value(&unseen_json(&Failure::new(Exit::Unreachable, "nobody"))),
            json!({
                "health": "unavailable", "problems": ["nobody"],
                "error": { "kind": "unreachable", "message": "nobody" }
            })
        );
    }
}
