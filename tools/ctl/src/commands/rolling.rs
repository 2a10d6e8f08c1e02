//! `rolling-check`: whether the next daemon or host may be restarted.

use haystack_client::{NodeId, NodeStatus};
use haystack_status::{restart_risks, share_host};
use schemars::JsonSchema;
use serde::Serialize;

use super::status::{View, connect, look};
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
        restart_risks(&view, &restarts(&goal, &view))
            .iter()
            .for_each(|risk| say(&format!("warning: {risk}")));
    }
    if context.json {
        output::json(&RollingCheckJson { ready: waited == Waited::Reached, missing: waited.missing() })?;
    } else if !asked.wait {
        output::line(&text(&goal, &waited))?;
    }
    Ok(waited.exit())
}

/// For each restart that the goal allows, the nodes that it stops.
fn restarts(goal: &Goal, view: &View) -> Vec<Vec<NodeId>> {
    let Goal::RestartHost(host) = goal else {
        return view.members().map(|row| Vec::from_iter(row.node)).collect();
    };
    let is_meant = |row: &&NodeStatus| {
        host.as_ref().is_none_or(|host| *host == row.host || host.parse() == Ok(row.addr.ip()))
    };
    let neighbors =
        |row| view.members().filter(|other| share_host(row, other)).filter_map(|other| other.node).collect();
    view.members().filter(is_meant).map(neighbors).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{node, status_of, view_of};

    #[test]
    fn the_restart_of_a_host_stops_all_its_nodes() {
        let mut status = status_of(1);
        status.nodes.iter_mut().zip("aab".chars()).for_each(|(row, host)| row.host = host.to_string());
        let view = view_of([status]);
        let of_host = |host: Option<&str>| restarts(&Goal::RestartHost(host.map(str::to_owned)), &view);
        assert_eq!(restarts(&Goal::Restart, &view), [1, 2, 3].map(|number| vec![node(number)]));
        assert_eq!(of_host(Some("b")), [[node(3)]]);
        assert_eq!(of_host(Some("127.0.0.1")), [[node(1), node(2)]]);
        assert!(of_host(None).contains(&vec![node(1), node(2)]) && of_host(None).contains(&vec![node(3)]));
    }
}
