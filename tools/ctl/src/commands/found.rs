//! `found --abandon-old-data`. After all daemons of a memory-mode cluster are lost at once, the new processes find the
//! old cluster in their identity files and wait for it. This command makes them abandon it. It is also the order
//! that founders without a mandate wait for. `found --without-restore` opens a cluster that awaits a restore.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use haystack_client::{AdminReply, AdminRequest, ClusterConflict, Connection, Error, Status, Wait};
use haystack_status::awaits_restore;
use haystack_wire::ids::ClusterId;
use haystack_wire::message::directory::Standing;
use haystack_wire::message::shared::Change;
use schemars::JsonSchema;
use serde::Serialize;

use super::ask::{Denial, ask_with};
use super::each::{ask_each, status_of_each};
use super::shared::Editor;
use crate::cli::Found;
use crate::clock::Limit;
use crate::context::{self, Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// How long to wait for the other daemons after the first answer. It exceeds the 400 ms that a daemon waits for its
/// peers.
const GRACE: Duration = Duration::from_secs(1);

/// A daemon's response to the request to abandon its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Response {
    Done(String),
    Refused(String),
    Silent(String),
}

/// Makes every initial member abandon its previous cluster.
///
/// # Errors
/// If the user does not confirm, or no daemon answers.
pub(crate) fn found(asked: &Found, context: &Context) -> Result<Exit, Failure> {
    // One address is enough, because each daemon knows the initial members and the other standby daemons.
    let limit = Limit::of(context.timeout);
    let mut known =
        statuses(context, &context.addresses, limit).map_err(|error| context.failure(&error, false))?;
    let further = recipients(&context.addresses, &known).split_off(context.addresses.len());
    // Daemons that do not answer here are reported below.
    known.extend(statuses(context, &further, limit.at_most(GRACE.min(limit.left() / 2))).unwrap_or_default());
    let members = || known.iter().filter(|(_, status)| status.standing == Standing::Member);
    let clusters = members().filter_map(|(_, status)| Some((status.cluster?, own_address(status)?)));
    if let Some(conflict) = ClusterConflict::among(clusters) {
        return Err(context.failure(&conflict.into(), false));
    }
    // If the cluster still has a running member, a daemon that is merely cut off from it must not abandon the cluster.
    // In that case, send the request only to running members, which refuse and explain what to do, and to standby
    // daemons of an earlier cluster, which can safely abandon theirs.
    let running = members().next().map(|(_, status)| status.cluster);
    let is_safe = |status: &Status| {
        running.is_some_and(|running| status.standing == Standing::Member || status.cluster != running)
    };
    let awaiting = members().find(|(_, status)| awaits_restore(status));
    // A daemon may have answered at several addresses. Its ID alone is not enough, since a copied disk has the same.
    let mut seen = BTreeSet::new();
    let safe =
        known.iter().filter(|(_, status)| is_safe(status) && seen.insert((status.node, own_address(status))));
    let addresses = match (awaiting, Vec::from_iter(safe.map(|(address, _)| address.clone()))) {
        (Some((address, _)), _) if asked.without_restore => vec![address.clone()],
        (None, _) if asked.without_restore => {
            return Err(Failure::new(Exit::Refused, "no cluster awaits a restore: see `haystackctl status`"));
        }
        (_, safe) if safe.is_empty() => recipients(&context.addresses, &known),
        (_, safe) => safe,
    };
    // The time spent at the confirmation prompt does not count towards the timeout.
    let left = limit.left();
    if !asked.without_restore {
        confirm(asked.yes, &addresses)?;
    } else if !asked.yes {
        context::confirm(
            "this lets clients use the empty cluster. Once they have written to it, a full restore is refused",
        )?;
    }
    let limit = Limit::of(left);
    if asked.without_restore {
        // Hosts that were set up for a restore probably have the `backup.conf` of the original cluster.
        Editor::open(context)?.change(|reading| Ok(reading.shared.inherit()))?;
    }
    let mut said: Vec<Response> =
        vec![Response::Silent(silence(&Error::Unreachable(Wait::Connection))); addresses.len()];
    let request: fn(&mut Connection, _) -> _ = if asked.without_restore {
        |connection, target| match ask_with(connection, |it| it.configure(target, Change::SkipRestore)) {
            Ok(reply) => Ok(reply),
            Err(Denial::Refused(why)) => Ok(AdminReply::Refused(why)),
            Err(Denial::Unknown(why)) => Ok(AdminReply::Unknown(why)),
            Err(Denial::Error(error)) => Err(error),
        }
    } else {
        |connection, target| connection.admin(target, AdminRequest::AbandonOldData)
    };
    for (place, answer) in ask_each(context, &addresses, request, left) {
        said[place] = match answer {
            Ok(AdminReply::Done(what)) => Response::Done(what),
            Ok(AdminReply::Unknown(why)) => Response::Silent(format!("SENT, outcome unknown: {why}")),
            Ok(AdminReply::Refused(why) | AdminReply::Again(why)) => Response::Refused(why),
            Ok(_) => Response::Silent("SENT, outcome unknown: unexpected response".to_owned()),
            Err(error) => Response::Silent(silence(&error)),
        };
    }
    accept_new_members(context, &addresses, &known, &mut said, limit);
    let answers: Vec<(&String, &Response)> = addresses.iter().zip(&said).collect();
    for (address, said) in &answers {
        say(&match said {
            Response::Done(what) => format!("{address}: {what}"),
            Response::Refused(why) => format!("{address}: REFUSED: {why}"),
            Response::Silent(why) => {
                format!("{address}: {why}. Check that the daemon is running, then repeat this command")
            }
        });
    }
    let exit = exit(&said);
    if context.json {
        output::json(&shape(&answers, exit))?;
    }
    if exit == Exit::Done {
        say("run `haystackctl wait --ready` to wait for the new cluster");
    }
    Ok(exit)
}

/// Counts a refusal as success if that daemon is now in a cluster that was founded after the `earlier` statuses.
///
/// The first daemon to accept the order can complete a bootstrap before the order reaches the others. They then refuse to
/// abandon the new cluster, although the command has done its job.
fn accept_new_members(
    context: &Context,
    addresses: &[String],
    earlier: &[(String, Status)],
    said: &mut [Response],
    limit: Limit,
) {
    if !said.iter().any(|said| matches!(said, Response::Done(_))) {
        return;
    }
    let (refusers, mut responses): (Vec<String>, Vec<&mut Response>) =
        addresses.iter().cloned().zip(said).filter(|(_, said)| matches!(said, Response::Refused(_))).unzip();
    // A silent daemon may have used up the time limit.
    for (place, answer) in status_of_each(context, &refusers, limit.left().max(GRACE)) {
        if let Ok(AdminReply::Status(status)) = answer
            && let Some(cluster) = new_cluster(&status, earlier)
        {
            *responses[place] =
                Response::Done(format!("has already joined the new cluster {}", cluster.short()));
        }
    }
}

/// The cluster in `status`, if all its members were outside it in the `earlier` statuses. An old cluster that has become
/// reachable again has a member for which that does not hold.
fn new_cluster(status: &Status, earlier: &[(String, Status)]) -> Option<ClusterId> {
    let was_outside = |node| {
        earlier.iter().flat_map(|(_, before)| &before.nodes).any(|row| {
            row.node == node && row.up && matches!(row.standing, Some(Standing::Founding | Standing::Standby))
        })
    };
    let members = || status.nodes.iter().filter(|row| row.standing == Some(Standing::Member));
    let is_new = earlier.iter().all(|(_, before)| before.cluster != status.cluster)
        && members().next().is_some()
        && members().all(|row| was_outside(row.node));
    status.cluster.filter(|_| is_new)
}

/// The given addresses, followed by those of the initial members and standby daemons listed in the `known` statuses.
fn recipients(given: &[String], known: &[(String, Status)]) -> Vec<String> {
    let founders = known.iter().flat_map(|(_, status)| status.founders.iter().cloned());
    let joined = known.iter().flat_map(|(_, status)| &status.nodes);
    let joined = joined.filter(|row| row.standing == Some(Standing::Standby)).map(|row| row.addr.to_string());
    let named = known
        .iter()
        .map(|(address, status)| (address.clone(), own_address(status).map(|own| own.to_string())));
    distinct_addresses(given, founders.chain(joined).collect(), &named.collect::<Vec<_>>())
}

/// Collects the statuses of the daemons at the given addresses. After the first answer, waits at most [`GRACE`] for the
/// others.
///
/// # Errors
/// The first error, if no daemon answers.
fn statuses(
    context: &Context,
    addresses: &[String],
    mut limit: Limit,
) -> Result<Vec<(String, Status)>, Error> {
    let mut answers = Vec::new();
    let mut reason = None;
    let asked = status_of_each(context, addresses, context.timeout);
    while let Ok((place, answer)) = asked.recv_timeout(limit.left()) {
        match answer {
            Ok(AdminReply::Status(status)) => {
                answers.push((addresses[place].clone(), *status));
                limit = limit.at_most(GRACE);
            }
            Ok(other) => reason = reason.or(Some(Error::Protocol(format!("{other:?}")))),
            Err(error) => reason = reason.or(Some(error)),
        }
    }
    if answers.is_empty() {
        return Err(reason.unwrap_or(Error::Unreachable(Wait::Connection)));
    }
    Ok(answers)
}

/// Describes a missing reply. A daemon that was sent the request may have applied it.
fn silence(error: &Error) -> String {
    let told = if matches!(error, Error::Unreachable(_)) { "NOT SENT" } else { "SENT, outcome unknown" };
    format!("{told}: {error}")
}

/// The address under which a daemon's peers know it.
fn own_address(status: &Status) -> Option<SocketAddr> {
    let own = status.nodes.iter().find(|node| node.node == Some(status.node));
    own.map(|node| node.addr)
}

/// The `given` addresses, plus each address in `others` that is not known to reach the same daemon as one of them. An
/// undetected alias is harmless, as the request is idempotent.
fn distinct_addresses(
    given: &[String],
    others: Vec<String>,
    named: &[(String, Option<String>)],
) -> Vec<String> {
    let mut all = given.to_vec();
    for other in others {
        let is_asked = named.iter().any(|(given, own)| own.as_ref() == Some(&other) && all.contains(given));
        if !is_asked && !all.contains(&other) {
            all.push(other);
        }
    }
    all
}

fn confirm(yes: bool, addresses: &[String]) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    let what = format!(
        "this permanently discards the previous cluster of the daemons at {}, and all its data",
        addresses.join(", ")
    );
    context::confirm(&what)
}

/// The overall exit status. A refusal by any daemon takes precedence over an unreachable daemon.
fn exit(said: &[Response]) -> Exit {
    if said.iter().any(|said| matches!(said, Response::Refused(_))) {
        Exit::Refused
    } else if said.iter().any(|said| matches!(said, Response::Silent(_))) {
        Exit::Unreachable
    } else {
        Exit::Done
    }
}

#[derive(Serialize, JsonSchema)]
struct DaemonJson<'a> {
    /// The address of the daemon.
    address: &'a str,
    /// `done`, `refused` or `unreachable`. After `unreachable`, the request may have taken effect unless the message says
    /// otherwise.
    result: &'a str,
    /// Its answer, or why there is none.
    message: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct FoundJson<'a> {
    /// The overall result, such as `done` or `refused`, matching the exit status.
    result: &'a str,
    /// One entry for each initial member.
    daemons: Vec<DaemonJson<'a>>,
}

fn shape<'a>(answers: &[(&'a String, &'a Response)], exit: Exit) -> FoundJson<'a> {
    let daemons = answers.iter().map(|(address, response)| match response {
        Response::Done(message) => DaemonJson { address, result: "done", message },
        Response::Refused(message) => DaemonJson { address, result: "refused", message },
        Response::Silent(message) => DaemonJson { address, result: "unreachable", message },
    });
    FoundJson { result: exit.word(), daemons: daemons.collect() }
}

#[cfg(test)]
mod tests {
    use std::io::{self, IsTerminal as _};

    use haystack_status::json::to_value;
    use serde_json::json;

    use super::*;

    #[test]
    fn each_initial_member_is_contacted_once_despite_aliases() {
        let given = ["localhost:7400".to_owned(), "127.0.0.1:7401".to_owned()];
        let founders = ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7402"];
        let named = [("localhost:7400".to_owned(), Some("127.0.0.1:7400".to_owned()))];
        let all = distinct_addresses(&given, founders.map(str::to_owned).to_vec(), &named);
        assert_eq!(all, ["localhost:7400", "127.0.0.1:7401", "127.0.0.1:7402"]);
    }

    #[test]
    fn the_command_succeeds_only_if_all_daemons_abandon_their_data() {
        let done = || Response::Done("d".into());
        let refused = Response::Refused("r".into());
        let silent = Response::Silent("s".into());
        assert_eq!(exit(&[done(), done()]), Exit::Done);
        assert_eq!(exit(&[done(), silent.clone()]), Exit::Unreachable);
        assert_eq!(exit(&[silent, refused, done()]), Exit::Refused);
    }

    #[test]
    fn an_unanswered_request_is_reported_as_possibly_applied() {
        assert!(silence(&Error::Unreachable(Wait::Connection)).starts_with("NOT SENT"));
        assert!(silence(&Error::Timeout(Wait::Daemon)).starts_with("SENT, outcome unknown"));
    }

    #[test]
    fn abandon_old_data_json_has_the_documented_shape() {
        let address = "a:1".to_owned();
        let said = Response::Refused("lives".into());
        assert_eq!(
            to_value(&shape(&[(&address, &said)], Exit::Refused)),
            json!({
                "result": "refused",
                "daemons": [{ "address": "a:1", "result": "refused", "message": "lives" }]
            })
        );
    }

    #[test]
    fn confirmation_without_a_terminal_requires_the_yes_flag() {
        assert_eq!(confirm(true, &[]), Ok(()));
        if !io::stdin().is_terminal() {
            let failure = confirm(false, &["a:1".to_owned()]).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.message.contains("a:1") && failure.message.contains("--yes"));
        }
    }
}
