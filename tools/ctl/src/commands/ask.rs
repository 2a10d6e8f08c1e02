//! Asks the coordinator, through whatever daemon answers: that one sends it on.

use std::time::Duration;

use haystack_client::{AdminReply, AdminRequest, AdminTarget, Connection, Error, Maintenance};
use haystack_wire::message::plan::{Order, Plans, Settings};

use crate::clock::{self, Limit};
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// How long a coordinator may be missing before that is told (judgement: an election takes a second or two).
const ELECTED_WITHIN: Duration = Duration::from_secs(10);
/// How long to wait before the next question where nothing was done.
const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// Why the coordinator did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    /// It refused, with these words.
    Refused(String),
    /// Nobody knows whether it was done; what to look at, in these words.
    Unknown(String),
    /// There is no answer.
    Error(Error),
}

/// What came of an order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Taken {
    /// It is taken; what happens next, in a sentence.
    Done(String),
    /// What it would come to.
    Would(Plans),
}

impl Denial {
    /// As the end of a command that changed nothing.
    pub(crate) fn failure(&self, context: &Context) -> Failure {
        match self {
            Self::Refused(why) => Failure::new(Exit::Refused, format!("refused: {why}")),
            Self::Unknown(why) => Failure::new(Exit::Unreachable, why.clone()),
            Self::Error(error) => context.failure(error, false),
        }
    }

    /// As the end of an order, which may have been taken although nobody says so.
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

/// Gives an order, or, if it is `dry`, asks what it would come to. The target sends it on to the coordinator.
///
/// # Errors
/// If it was not taken, or that is not known.
pub(crate) fn order(
    connection: &mut Connection,
    target: AdminTarget,
    order: Order,
    dry: bool,
) -> Result<Taken, Denial> {
    match ask(connection, target, AdminRequest::Order { order, dry })? {
        AdminReply::Done(next) if !dry => Ok(Taken::Done(next)),
        AdminReply::Plans(plans) if dry => Ok(Taken::Would(plans)),
        other => Err(out_of_turn(&other)),
    }
}

/// What is being changed.
///
/// # Errors
/// If the coordinator does not say.
pub(crate) fn plans(connection: &mut Connection, target: AdminTarget) -> Result<Plans, Denial> {
    match ask(connection, target, AdminRequest::Plans)? {
        AdminReply::Plans(plans) => Ok(plans),
        other => Err(out_of_turn(&other)),
    }
}

/// What all daemons are held to.
///
/// # Errors
/// If the coordinator does not say.
pub(crate) fn settings(connection: &mut Connection, target: AdminTarget) -> Result<Settings, Denial> {
    match ask(connection, target, AdminRequest::Settings)? {
        AdminReply::Settings(settings) => Ok(settings),
        other => Err(out_of_turn(&other)),
    }
}

/// Sends a maintenance request, and returns the description of its result.
///
/// # Errors
/// If it was not carried out, or that is not known.
pub(crate) fn maintain(
    connection: &mut Connection,
    target: AdminTarget,
    request: Maintenance,
) -> Result<String, Denial> {
    match ask_with(connection, |connection| connection.maintain(target, request))? {
        AdminReply::Done(result) => Ok(result),
        other => Err(out_of_turn(&other)),
    }
}

fn ask(
    connection: &mut Connection,
    target: AdminTarget,
    request: AdminRequest,
) -> Result<AdminReply, Denial> {
    ask_with(connection, |connection| connection.admin(target, request.clone()))
}

fn ask_with(
    connection: &mut Connection,
    send: impl Fn(&mut Connection) -> Result<AdminReply, Error>,
) -> Result<AdminReply, Denial> {
    let timeout = connection.timeout();
    let reply = insist(timeout, |left| {
        connection.set_timeout(left);
        send(connection)
    });
    connection.set_timeout(timeout);
    reply
}

/// Asks until there is a coordinator that answers, within `timeout`. `ask` is told how much of that is left.
fn insist(
    timeout: Duration,
    mut ask: impl FnMut(Duration) -> Result<AdminReply, Error>,
) -> Result<AdminReply, Denial> {
    let limit = Limit::of(timeout);
    let elected = limit.at_most(ELECTED_WITHIN);
    loop {
        return match ask(limit.left()) {
            // The next question is given as much time as the wait for it took.
            Ok(AdminReply::Again(_)) if elected.left() >= 2 * AGAIN_AFTER => {
                clock::pause(AGAIN_AFTER);
                continue;
            }
            Ok(AdminReply::Again(why)) => {
                Err(Denial::Refused(format!("{why}; nothing was done, try again shortly")))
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
    fn a_coordinator_that_is_being_elected_is_waited_for() {
        let mut answers = vec![AdminReply::Done("ok".to_owned()), AdminReply::Again("soon".to_owned())];
        let reply = insist(Duration::from_secs(60), |_| Ok(answers.pop().unwrap()));
        assert_eq!(reply, Ok(AdminReply::Done("ok".to_owned())));
    }

    #[test]
    fn the_time_limit_ends_the_wait_with_the_last_answer() {
        let timeout = Duration::from_millis(700);
        let (start, mut asked) = (clock::now(), 0);
        let reply = insist(timeout, |left| {
            asked += 1;
            assert!(left <= timeout && (asked == 1 || left < timeout), "{left:?}");
            Ok(AdminReply::Again(format!("answer {asked}")))
        });
        let Err(Denial::Refused(why)) = reply else { panic!("{reply:?}") };
        assert!(asked > 1 && why.starts_with(&format!("answer {asked}; nothing was done")), "{why}");
        assert!(start.elapsed() < ELECTED_WITHIN);
    }
}
