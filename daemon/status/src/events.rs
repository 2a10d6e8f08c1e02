//! Cluster events as text and as JSON.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use haystack_wire::ids::{Ballot, NodeId};
use haystack_wire::message::actions::{Action, ActionRecord};
use haystack_wire::message::admin::{ClusterEvent, EventRecord};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::splitting::SplitReason;
use serde_json::{Map, Value, json};
use time::OffsetDateTime;

use crate::plans::purpose as purpose_word;
use crate::show::state_word;
use crate::splits::explanation;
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
    let year = at.year();
    let month = u8::from(at.month());
    let day = at.day();
    let hour = at.hour();
    let minute = at.minute();
    let second = at.second();
    let millisecond = at.millisecond();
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
    format!(
        "{time} {:>6} {ACTION:<11} {description}, by {actor} from {addr} on {}",
        record.after_event, record.via
    )
}

/// An action as JSON (docs/reference/json.md).
pub fn action_json(record: &ActionRecord, time: &str, seen_by: &str) -> Value {
    let Action { actor, addr, description } = &record.action;
    json!({
        "number": record.after_event, "time": time, "seen_by": seen_by, "event": ACTION,
        // JSON of `events`.
        // (string) In `action`: what the client did.
        "action": description,
        // (string) In `action`: the user or key that did it.
        "actor": actor,
        // (string) In `action`: the client's address.
        "client": addr.to_string(),
        // (string) In `action`: the node that the client used.
        "via": record.via,
    })
}

/// The kind of an event, for people. JSON keeps the names of the protocol, some of which mean something else to an operator.
pub(crate) const fn label(event: &ClusterEvent) -> &'static str {
    match event {
        ClusterEvent::Restore { .. } => "reachable",
        ClusterEvent::Dead { .. } => "unreachable",
        ClusterEvent::Decided { .. } => "state",
        _ => event.name(),
    }
}

/// Describes the node or group that an event concerns.
pub(crate) fn subject(
    event: &ClusterEvent,
    reason: Option<SplitReason>,
    names: &BTreeMap<NodeId, String>,
) -> String {
    let name = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.short());
    let leader = |ballot: &Ballot| format!("{} (ballot {})", name(&ballot.node), ballot.n);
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
                _ => "",
            };
            format!("the coordinator has marked {} as {}{effect}", name(node), state_word(*state))
        }
        ClusterEvent::Leader { group, leader: led } => {
            format!("{}: {}", group_name(*group), led.as_ref().map_or_else(|| "NONE".to_owned(), leader))
        }
        ClusterEvent::View { group, view } => format!("{}: view {view}", group_name(*group)),
        ClusterEvent::Coordinator { leader: ballot } => leader(ballot),
        ClusterEvent::Map { epoch } => format!("the partition map has changed (epoch {epoch})"),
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
    }
}

/// An event as JSON (docs/reference/json.md).
pub fn json(
    record: &EventRecord,
    reason: Option<SplitReason>,
    time: &str,
    seen_by: &str,
    names: &BTreeMap<NodeId, String>,
) -> Value {
    let mut object = Map::new();
    // JSON of `events`. The command prints one object for each event. `alive`: a node joined or returned. `suspect` and
    // `restore`: the failure detector lost or regained a peer. `dead` and `left`: gossip declared a node dead, or it
    // exited. `decided`: the directory changed the state of a node. `leader`: a local group changed or lost its leader.
    // `view`: a group changed its replicas. `coordinator` and `map`: the coordinator or the partition map changed.
    // `conflict`: two processes contradict each other. `planned`, `done` and `aborted`: a plan was opened, completed or
    // abandoned, which only replicas of the directory record. `action`: a client administered or flushed the cluster.
    // (integer) The number of the event on this node. An `action` has that of the preceding event.
    object.insert("number".into(), record.number.into());
    // (string) The time in UTC, such as `2026-01-31T12:34:56.789Z`.
    object.insert("time".into(), time.into());
    // (string) The name of the reporting node.
    object.insert("seen_by".into(), seen_by.into());
    // (string) The kind of event.
    object.insert("event".into(), record.event.name().into());
    let node = |node: NodeId| {
        json!({
            // JSON of EventNode.
            // (string) The ID of the node.
            "id": node.to_string(),
            // (string or null) The name of the node.
            "name": names.get(&node),
        })
    };
    let leader = |ballot: &Ballot| {
        json!({
            // JSON of EventLeader.
            // (string) The ID of the node.
            "id": ballot.node.to_string(),
            // (string or null) The name of the node.
            "name": names.get(&ballot.node),
            // (integer) The ballot with which it leads.
            "ballot": ballot.n,
        })
    };
    let fields = match &record.event {
        ClusterEvent::Alive { info } => vec![
            // (EventNode) In `alive`, `suspect`, `restore`, `dead`, `left` and `decided`: the node.
            ("node", node(info.node)),
            // (string) In `alive`: the node's address.
            ("address", info.addr.to_string().into()),
            // (string) In `alive`: the node's zone.
            ("zone", info.zone.clone().into()),
            // (string) In `alive`: the node's host label.
            ("host", info.host.clone().into()),
        ],
        ClusterEvent::Decided { node: about, state } => {
            // (state: string) In `decided`: the node's new state.
            vec![("node", node(*about)), ("state", state_word(*state).into())]
        }
        ClusterEvent::Suspect { node: about }
        | ClusterEvent::Restore { node: about }
        | ClusterEvent::Dead { node: about }
        | ClusterEvent::Left { node: about } => vec![("node", node(*about))],
        ClusterEvent::Leader { group, leader: led } => {
            vec![("group", group.0.into()), ("leader", led.as_ref().map_or(Value::Null, leader))]
        }
        // (view: integer) In `view`: the new view.
        ClusterEvent::View { group, view } => vec![("group", group.0.into()), ("view", view.0.into())],
        // (EventLeader or null) In `leader` and `coordinator`: the new leader.
        ClusterEvent::Coordinator { leader: ballot } => vec![("leader", leader(ballot))],
        // (integer) In `map`: the new version of the partition map.
        ClusterEvent::Map { epoch } => vec![("epoch", epoch.0.into())],
        // (string) In `conflict`: the contradiction.
        ClusterEvent::Conflict(what) => vec![("message", what.clone().into())],
        ClusterEvent::Planned { plan, group, purpose, replicas } => vec![
            // (integer) In `planned`, `done` and `aborted`: the number of the plan.
            ("plan", plan.0.into()),
            // (integer) In `leader`, `view` and the events of plans: the group.
            ("group", group.0.into()),
            // (string) In `planned`: the purpose, as in `plans`.
            ("purpose", purpose_word(*purpose).into()),
            // (array of EventNode) In `planned`: the final replicas.
            ("replicas", replicas.iter().map(|about| node(*about)).collect()),
        ],
        ClusterEvent::Done { plan, group } | ClusterEvent::Aborted { plan, group } => {
            vec![("plan", plan.0.into()), ("group", group.0.into())]
        }
    };
    object.extend(fields.into_iter().map(|(name, value)| (name.to_owned(), value)));
    // (string) In `planned`, for the last 64 splits: `manual`, `size`, `nodes`, `load`, `watchers` or `balance`.
    object.extend(reason.map(|reason| ("reason".to_owned(), reason.name().into())));
    Value::Object(object)
}

#[cfg(test)]
mod tests;
