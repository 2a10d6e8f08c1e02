//! `members`: lists the nodes that one daemon knows from gossip.

use std::time::Duration;

use haystack_client::{AdminReply, NodeStatus};
use haystack_status::show::{MembershipJson, member_word, membership_json, node_state, standing_word};
use schemars::JsonSchema;
use serde::Serialize;

use super::each::status_of_each;
use super::status::{View, ask_one, checked};
use crate::clock::Limit;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::{self, Column};

/// The total time allowed for fetching the versions of all other nodes.
const VERSIONS_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of nodes that are queried concurrently.
const CONCURRENCY_MAX: usize = 32;

/// Shows the members.
///
/// # Errors
/// If no daemon answers.
pub(crate) fn members(context: &Context) -> Result<Exit, Failure> {
    let mut view = checked(ask_one(context)?, context)?;
    ask_for_versions(&mut view, context);
    context.print(&text(&view), &shape(&view))?;
    Ok(Exit::Done)
}

/// Adds each other running node's status to `view`. The statuses contain the versions, which let an operator follow an
/// upgrade.
fn ask_for_versions(view: &mut View, context: &Context) {
    let others = view.nodes.iter().filter(|row| row.up && !view.answered(row.node));
    let addresses: Vec<String> = others.map(|row| row.addr.to_string()).collect();
    let limit = Limit::of(context.timeout).at_most(VERSIONS_TIMEOUT);
    for batch in addresses.chunks(CONCURRENCY_MAX).take_while(|_| !limit.left().is_zero()) {
        for (index, reply) in status_of_each(context, batch, limit.left()) {
            if let Ok(AdminReply::Status(status)) = reply {
                view.answers.push((batch[index].clone(), *status));
            }
        }
    }
}

fn text(view: &View) -> String {
    let columns = ["node", "id", "address", "member", "state", "zone", "host", "version"].map(Column::left);
    let rows = view.nodes.iter().map(|row| {
        let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
        vec![
            if row.name.is_empty() { "?".to_owned() } else { row.name.clone() },
            row.node.map_or_else(|| "?".to_owned(), |node| node.to_string()),
            row.addr.to_string(),
            row.member.map_or("-", member_word).to_owned(),
            node_state(row).or(row.standing.map(standing_word)).unwrap_or("-").to_owned(),
            or_dash(&row.zone),
            or_dash(&row.host),
            or_dash(version(view, row).unwrap_or("")),
        ]
    });
    let base = &view.base;
    let waits = if base.waits_for.is_empty() { String::new() } else { format!("\n{}", base.waits_for) };
    format!("{}\n\nas seen by {}{waits}", output::table(&columns, rows), base.name)
}

/// A node's version, which is known only if that node itself answered.
fn version<'a>(view: &'a View, row: &NodeStatus) -> Option<&'a str> {
    let own = view.answers.iter().find(|(_, status)| Some(status.node) == row.node);
    own.map(|(_, status)| &*status.version)
}

#[derive(Serialize, JsonSchema)]
struct MemberJson {
    #[serde(flatten)]
    node: MembershipJson,
    /// The version of its daemon.
    version: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct MembersJson {
    /// The ID of the cluster.
    cluster: Option<String>,
    /// The name of the reporting node.
    seen_by: String,
    /// What the reporting node is waiting for; empty if nothing.
    waits_for: String,
    /// The members that it knows.
    members: Vec<MemberJson>,
}

fn shape(view: &View) -> MembersJson {
    let member =
        |row| MemberJson { node: membership_json(row), version: version(view, row).map(str::to_owned) };
    MembersJson {
        cluster: view.base.cluster.map(|cluster| cluster.to_string()),
        seen_by: view.base.name.clone(),
        waits_for: view.base.waits_for.clone(),
        members: view.nodes.iter().map(member).collect(),
    }
}

#[cfg(test)]
mod tests {
    use haystack_status::json::to_value;
    use serde_json::json;

    use super::*;
    use crate::fixtures::{founding, status_of, view_of, without, words};

    #[test]
    fn members_are_shown_with_their_gossip_and_directory_states() {
        let mut status = without(status_of(1), 3);
        status.nodes[1].zone = "east".to_owned();
        status.nodes[1].host = "h2".to_owned();
        let text = text(&view_of([status]));
        let lines = words(&text);
        let id = |number: u8| format!("{number:02x}").repeat(16);
        let first = [&id(1), "127.0.0.1:7400", "alive", "up", "-", "-", "0.7.0"];
        assert_eq!(lines[1][1..], first, "{text}");
        assert_eq!(lines[2], ["n2", &id(2), "127.0.0.2:7400", "alive", "up", "east", "h2", "-"], "{text}");
        assert_eq!(lines[3], ["n3", &id(3), "127.0.0.3:7400", "dead", "suspect", "-", "-", "-"], "{text}");
        assert!(text.ends_with("\nas seen by n1"), "{text}");
    }

    #[test]
    fn before_bootstrap_there_are_no_members_and_missing_nodes_are_named() {
        let text = text(&view_of([founding()]));
        assert_eq!(words(&text)[2][3..5], ["-", "founding"], "{text}");
        assert_eq!(words(&text)[3][..4], ["?", "?", "127.0.0.3:7400", "-"], "{text}");
        assert!(text.ends_with("\nfounding: waiting for 127.0.0.3:7400"), "{text}");
    }

    #[test]
    fn members_json_has_the_documented_shape() {
        let json = to_value(&shape(&view_of([without(status_of(1), 3)])));
        assert_eq!((&json["seen_by"], &json["waits_for"]), (&"n1".into(), &"".into()));
        assert_eq!(json["cluster"], "09".repeat(16));
        let row = |number: u8, member: &str, state: &str, version: Option<&str>| {
            json!({
                "id": format!("{number:02x}").repeat(16), "name": format!("n{number}"),
                "address": format!("127.0.0.{number}:7400"), "member": member, "state": state,
                "standing": "member", "zone": "", "host": "", "version": version
            })
        };
        assert_eq!(
            json["members"],
            json!([
                row(1, "alive", "up", Some("0.7.0")),
                row(2, "alive", "up", None),
                row(3, "dead", "suspect", None)
            ])
        );
        assert_eq!(to_value(&shape(&view_of([founding()])))["members"][2]["id"], json!(null));
    }
}
