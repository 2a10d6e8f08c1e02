//! Sends admin requests to the coordinator, through a daemon that forwards them.

use std::time::Duration;

use haystack_client::{AdminReply, AdminRequest, AdminTarget, Connection, Error};
use haystack_wire::message::plan::{Order, Plans, Settings};

use crate::clock::{self, Limit};
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// How long to wait for a coordinator before failing. An election takes a second or two.
const ELECTED_WITHIN: Duration = Duration::from_secs(10);
/// The pause before repeating a request that had no effect.
const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// How a coordinator of the previous release refuses a request that its log has found to be in effect.
const IN_EFFECT: [&str; 2] =
    ["the requested state is already in effect", "the node is already being drained"];

/// Why an admin request did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    /// The coordinator refused, for this reason.
    Refused(String),
    /// The outcome is unknown. The text says how to check it.
    Unknown(String),
    /// The request failed in the client, for example by timing out.
    Error(Error),
}

/// The result of an accepted admin request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Accepted {
    /// The request was applied. The text says what happens next.
    Done(String),
    /// The plans that a dry run would create.
    Would(Plans),
}

impl Denial {
    /// Converts this to the failure of a read-only command.
    pub(crate) fn failure(&self, context: &Context) -> Failure {
        match self {
            Self::Refused(why) => refused(why),
            Self::Unknown(why) => Failure::new(Exit::Unreachable, why.clone()),
            Self::Error(error) => context.failure(error, false),
        }
    }

    /// Converts this to the failure of a command that changes the cluster. Such a request may have been applied even
    /// without a reply.
    pub(crate) fn failure_of_order(&self, context: &Context) -> Failure {
        match self {
            Self::Unknown(why) => Failure::new(Exit::Unknown, why.clone()),
            Self::Error(error @ (Error::Timeout(_) | Error::Protocol(_) | Error::Io { .. }))
                if !error.is_definite() =>
            {
                let told = "It may have been applied: check `haystackctl plans` and `haystackctl status`";
                Failure::new(
                    Exit::Unknown,
                    format!("the request was sent but not confirmed: {error}. {told}"),
                )
            }
            other => other.failure(context),
        }
    }
}

/// The failure of a request that was refused for `reason`.
pub(crate) fn refused(reason: &str) -> Failure {
    Failure::new(Exit::Refused, format!("refused: {reason}"))
}

/// Sends an admin request through `target` to the coordinator. With `dry`, only returns the plans that it would create.
///
/// # Errors
/// If the request was refused, or its outcome is unknown.
pub(crate) fn order(
    connection: &mut Connection,
    target: AdminTarget,
    order: Order,
    dry: bool,
) -> Result<Accepted, Denial> {
    match ask_with(connection, |it| it.admin(target, AdminRequest::Order { order: order.clone(), dry }))? {
        AdminReply::Done(needless) if dry => Err(Denial::Refused(needless)),
        AdminReply::Done(next) => Ok(Accepted::Done(next)),
        AdminReply::Plans(plans) if dry => Ok(Accepted::Would(plans)),
        other => Err(out_of_turn(&other)),
    }
}

/// Fetches the open plans.
///
/// # Errors
/// If the coordinator does not answer.
pub(crate) fn plans(connection: &mut Connection, target: AdminTarget) -> Result<Plans, Denial> {
    match ask_with(connection, |it| it.admin(target, AdminRequest::Plans))? {
        AdminReply::Plans(plans) => Ok(plans),
        other => Err(out_of_turn(&other)),
    }
}

/// Fetches the cluster-wide settings.
///
/// # Errors
/// If the coordinator does not answer.
pub(crate) fn settings(connection: &mut Connection, target: AdminTarget) -> Result<Settings, Denial> {
    match ask_with(connection, |it| it.admin(target, AdminRequest::Settings))? {
        AdminReply::Settings(settings) => Ok(settings),
        other => Err(out_of_turn(&other)),
    }
}

/// Sends a request with `send`, and returns the description of its result.
///
/// # Errors
/// If the request was refused, or its outcome is unknown.
pub(crate) fn execute(
    connection: &mut Connection,
    send: impl FnMut(&mut Connection) -> Result<AdminReply, Error>,
) -> Result<String, Denial> {
    match ask_with(connection, send)? {
        AdminReply::Done(result) => Ok(result),
        other => Err(out_of_turn(&other)),
    }
}

/// Repeats `send` while the reply says that nothing was done and that a retry may succeed.
///
/// # Errors
/// If the request was refused, or its outcome is unknown.
pub(crate) fn ask_with(
    connection: &mut Connection,
    mut send: impl FnMut(&mut Connection) -> Result<AdminReply, Error>,
) -> Result<AdminReply, Denial> {
    let timeout = connection.timeout();
    let reply = retry_until_elected(timeout, |left| {
        connection.set_timeout(left);
        send(connection)
    });
    connection.set_timeout(timeout);
    reply
}

/// Repeats `ask` until a coordinator answers or `timeout` passes. `ask` gets the remaining time.
fn retry_until_elected(
    timeout: Duration,
    mut ask: impl FnMut(Duration) -> Result<AdminReply, Error>,
) -> Result<AdminReply, Denial> {
    let limit = Limit::of(timeout);
    let elected = limit.at_most(ELECTED_WITHIN);
    loop {
        return match ask(limit.left()) {
            // Retry only if the remaining time covers the pause plus an equal time for the request.
            Ok(AdminReply::Again(_)) if elected.left() >= 2 * AGAIN_AFTER => {
                clock::pause(AGAIN_AFTER);
                continue;
            }
            Ok(AdminReply::Again(why)) => {
                Err(Denial::Refused(format!("{why}; nothing was done, try again shortly")))
            }
            Ok(AdminReply::Refused(why)) if IN_EFFECT.iter().any(|text| why.starts_with(text)) => {
                Ok(AdminReply::Done(why))
            }
            Ok(AdminReply::Refused(why)) => Err(Denial::Refused(why)),
            Ok(AdminReply::Unknown(why)) => Err(Denial::Unknown(why)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(Denial::Error(error)),
        };
    }
}

fn out_of_turn(reply: &AdminReply) -> Denial {
    Denial::Error(Error::Protocol(format!("{reply:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_retried_while_a_coordinator_is_being_elected() {
        let mut answers = vec![AdminReply::Done("ok".to_owned()), AdminReply::Again("soon".to_owned())];
        let reply = retry_until_elected(Duration::from_secs(60), |_| Ok(answers.pop().unwrap()));
        assert_eq!(reply, Ok(AdminReply::Done("ok".to_owned())));
    }

    #[test]
    fn retries_stop_at_the_timeout_and_the_error_quotes_the_last_reply() {
        let timeout = Duration::from_millis(700);
        let start = clock::now();
        let mut asked = 0;
        let reply = retry_until_elected(timeout, |left| {
            asked += 1;
            assert!(left <= timeout && (asked == 1 || left < timeout), "{left:?}");
            Ok(AdminReply::Again(format!("answer {asked}")))
        });
        let Err(Denial::Refused(why)) = reply else { panic!("{reply:?}") };
        assert!(asked > 1 && why.starts_with(&format!("answer {asked}; nothing was done")), "{why}");
        assert!(start.elapsed() < ELECTED_WITHIN);
    }
}
