//! Cluster events as text and as JSON.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use haystack_wire::ids::{Ballot, NodeId};
use haystack_wire::message::actions::{Action, ActionRecord};
use haystack_wire::message::admin::{ClusterEvent, EventRecord};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::splitting::SplitReason;
use haystack_wire::unlisted_variant;
use schemars::JsonSchema;
use serde::Serialize;
use time::OffsetDateTime;

use crate::json::NodeName;
use crate::plans::purpose as purpose_word;
use crate::show::state_word;
use crate::splits::explanation;
use crate::text::printable;
use crate::view::group_name;

/// The name under which an action is listed among the events.
const ACTION: &str = "action";

/// Formats the time `age_ms` before `wall` in UTC, such as `2026-01-31T12:34:56.789Z`.
pub fn time(wall: SystemTime, age_ms: u64) -> String {
    let since = wall.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let since = since.saturating_sub(Duration::from_millis(age_ms));
    let at =
        time::Duration::try_from(since).ok().and_then(|since| OffsetDateTime::UNIX_EPOCH.checked_add(since));
    let at = at.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = at.to_calendar_date();
    let month = u8::from(month);
    let (hour, minute, second, millisecond) = at.to_hms_milli();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millisecond:03}Z")
}

/// An event as a line. `reason` is given for the plan of a split.
pub fn text(
    record: &EventRecord,
    reason: Option<SplitReason>,
    time: &str,
    names: &BTreeMap<NodeId, String>,
) -> String {
    format!(
        "{time} {:>6} {:<11} {}",
        record.number,
        label(&record.event),
        subject(&record.event, reason, names)
    )
}

/// An action as a line. It has the number of the event before it.
pub fn action_text(record: &ActionRecord, time: &str) -> String {
    let Action { actor, addr, description } = &record.action;
    // A description may quote a client, so it must not control the terminal.
    let description = printable(description);
    format!(
        "{time} {:>6} {ACTION:<11} {description}, by {actor} from {addr} on {}",
        record.after_event, record.via
    )
}

/// The kind of an event, for people. JSON keeps the names of the protocol, some of which mean something else to an operator.
pub(crate) const fn label(event: &ClusterEvent) -> &'static str {
    match event {
        ClusterEvent::Restore { .. } => "reachable",
        ClusterEvent::Dead { .. } => "unreachable",
        ClusterEvent::Decided { .. } => "state",
        ClusterEvent::View { .. } => "replicas",
        _ => event.name(),
    }
}

/// Describes an event in terms of nodes and partitions. Ballots, views and epochs appear only in JSON.
pub(crate) fn subject(
    event: &ClusterEvent,
    reason: Option<SplitReason>,
    names: &BTreeMap<NodeId, String>,
) -> String {
    let name = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.short());
    match event {
        ClusterEvent::Alive { info } => format!("{} ({})", name(&info.node), info.addr),
        ClusterEvent::Suspect { node } => format!("{} has stopped answering this node", name(node)),
        ClusterEvent::Restore { node } => format!("{} answers this node again", name(node)),
        ClusterEvent::Dead { node } => format!("{} has stopped answering its peers", name(node)),
        ClusterEvent::Left { node } => name(node),
        ClusterEvent::Decided { node, state } => {
            let effect = match state {
                NodeState::Suspect => ", and waits for it to return",
                NodeState::Down => ", and no longer waits for it to return",
                NodeState::Gone => "; a node that has that name now is a new one",
                _ => "",
            };
            format!("the coordinator has marked {} as {}{effect}", name(node), state_word(*state))
        }
        ClusterEvent::Leader { group, leader: Some(ballot) } => {
            format!("{} leads {}", name(&ballot.node), group_name(*group))
        }
        ClusterEvent::Leader { group, leader: None } => format!("{} has no leader", group_name(*group)),
        ClusterEvent::View { group, .. } => format!("{} has a new set of replicas", group_name(*group)),
        ClusterEvent::Coordinator { leader } => format!("{} is the coordinator", name(&leader.node)),
        ClusterEvent::Map { .. } => "the partition map has changed".to_owned(),
        ClusterEvent::Conflict(what) => what.clone(),
        ClusterEvent::Planned { plan, group, purpose, replicas } => {
            let replicas: Vec<String> = replicas.iter().map(name).collect();
            let group = group_name(*group);
            let purpose = purpose_word(*purpose);
            match reason {
                Some(reason) => format!("plan {plan}: split {group} because {}", explanation(reason)),
                None => format!("plan {plan}: {group} to {} ({purpose})", replicas.join(", ")),
            }
        }
        ClusterEvent::Done { plan, group } | ClusterEvent::Aborted { plan, group } => {
            format!("plan {plan}: {}", group_name(*group))
        }
        _ => unlisted_variant(),
    }
}

/// One line of `events`.
#[derive(Serialize, JsonSchema)]
pub struct EventJson<'a> {
    /// The number of the event on this node. An `action` has that of the preceding event.
    number: u64,
    /// The time in UTC, such as `2026-01-31T12:34:56.789Z`.
    time: &'a str,
    /// The name of the reporting node.
    seen_by: &'a str,
    /// The kind of event.
    event: &'a str,
    #[serde(flatten)]
    details: Details<'a>,
}

/// The fields that depend on the kind of event. Each is documented where it first appears.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum Details<'a> {
    Alive {
        /// In `alive`, `suspect`, `restore`, `dead`, `left` and `decided`: the node.
        node: NodeName,
        /// In `alive`: the node's address.
        address: String,
        /// In `alive`: the node's zone.
        zone: &'a str,
        /// In `alive`: the node's host label.
        host: &'a str,
    },
    Node {
        node: NodeName,
        /// In `decided`: the node's new state.
        #[serde(skip_serializing_if = "Option::is_none")]
        state: Option<&'a str>,
    },
    Leader {
        /// In `leader`, `view` and the events of plans: the group.
        #[serde(skip_serializing_if = "Option::is_none")]
        group: Option<u32>,
        /// In `leader` and `coordinator`: the new leader.
        leader: Option<NewLeader>,
    },
    View {
        group: u32,
        /// In `view`: the new view.
        view: u32,
    },
    Map {
        /// In `map`: the new version of the partition map.
        epoch: u64,
    },
    Conflict {
        /// In `conflict`: the contradiction.
        message: &'a str,
    },
    Planned {
        /// In `planned`, `done` and `aborted`: the number of the plan.
        plan: u64,
        group: u32,
        /// In `planned`: the purpose, as in `plans`.
        purpose: &'a str,
        /// In `planned`: the final replicas.
        replicas: Vec<NodeName>,
        /// In `planned`, for the last 64 splits: `manual`, `size`, `nodes`, `load`, `watchers` or `balance`.
        #[serde(skip_serializing_if = "Option::is_none")]
        reason: Option<&'a str>,
    },
    Closed {
        plan: u64,
        group: u32,
    },
    Action {
        /// In `action`: what the client did.
        action: &'a str,
        /// In `action`: the user or key that did it.
        actor: &'a str,
        /// In `action`: the client's address.
        client: String,
        /// In `action`: the node that the client used.
        via: &'a str,
    },
}

#[derive(Serialize, JsonSchema)]
struct NewLeader {
    #[serde(flatten)]
    node: NodeName,
    /// The ballot with which it leads.
    ballot: u64,
}

/// An action as JSON.
pub fn action_json<'a>(record: &'a ActionRecord, time: &'a str, seen_by: &'a str) -> EventJson<'a> {
    let Action { actor, addr, description } = &record.action;
    let details = Details::Action { action: description, actor, client: addr.to_string(), via: &record.via };
    EventJson { number: record.after_event, time, seen_by, event: ACTION, details }
}

/// An event as JSON.
pub fn json<'a>(
    record: &'a EventRecord,
    reason: Option<SplitReason>,
    time: &'a str,
    seen_by: &'a str,
    names: &BTreeMap<NodeId, String>,
) -> EventJson<'a> {
    let name = |node: &NodeId| NodeName::new(*node, names.get(node).map(String::as_str));
    let elected = |ballot: Ballot| NewLeader { node: name(&ballot.node), ballot: ballot.n };
    let details = match &record.event {
        ClusterEvent::Alive { info } => Details::Alive {
            node: name(&info.node),
            address: info.addr.to_string(),
            zone: &info.zone,
            host: &info.host,
        },
        ClusterEvent::Decided { node, state } => {
            Details::Node { node: name(node), state: Some(state_word(*state)) }
        }
        ClusterEvent::Suspect { node }
        | ClusterEvent::Restore { node }
        | ClusterEvent::Dead { node }
        | ClusterEvent::Left { node } => Details::Node { node: name(node), state: None },
        ClusterEvent::Leader { group, leader } => {
            Details::Leader { group: Some(group.0), leader: leader.map(elected) }
        }
        ClusterEvent::View { group, view } => Details::View { group: group.0, view: view.0 },
        ClusterEvent::Coordinator { leader } => {
            Details::Leader { group: None, leader: Some(elected(*leader)) }
        }
        ClusterEvent::Map { epoch } => Details::Map { epoch: epoch.0 },
        ClusterEvent::Conflict(message) => Details::Conflict { message },
        ClusterEvent::Planned { plan, group, purpose, replicas } => Details::Planned {
            plan: plan.0,
            group: group.0,
            purpose: purpose_word(*purpose),
            replicas: replicas.iter().map(name).collect(),
            reason: reason.map(SplitReason::name),
        },
        ClusterEvent::Done { plan, group } | ClusterEvent::Aborted { plan, group } => {
            Details::Closed { plan: plan.0, group: group.0 }
        }
        _ => unlisted_variant(),
    };
    EventJson { number: record.number, time, seen_by, event: record.event.name(), details }
}

#[cfg(test)]
mod tests;
