//! Resolves a node argument to a node ID.

use haystack_client::{DEFAULT_PORT, NodeId, NodeStatus};
use haystack_input::near::did_you_mean;

use super::status::{View, who};
use crate::failure::Failure;

/// Finds a node by name, address (the port is optional) or ID prefix. If two processes match a name or address, prefers
/// the reachable one.
///
/// # Errors
/// If no node or more than one node matches. The usage error lists the candidates.
pub(crate) fn find_node(view: &View, text: &str) -> Result<NodeId, Failure> {
    find(view, text, true)
}

/// Like [`find_node`], but prefers the unreachable process, since that is the one an operator would remove.
///
/// # Errors
/// As [`find_node`].
pub(crate) fn find_silent_node(view: &View, text: &str) -> Result<NodeId, Failure> {
    find(view, text, false)
}

/// Finds the node that `new` is to replace. If `text` matches both a superseded process, which holds no replicas, and
/// its successor, prefers the successor unless it is `new`.
///
/// # Errors
/// As [`find_node`].
pub(crate) fn find_replaced_node(view: &View, text: &str, new: NodeId) -> Result<NodeId, Failure> {
    let silent = find_silent_node(view, text);
    let is_current = |id: &NodeId| view.row(*id).is_some_and(|row| !view.is_superseded(row));
    match find_node(view, text) {
        Ok(live) if live != new && !silent.as_ref().is_ok_and(is_current) => Ok(live),
        _ => silent,
    }
}

fn find(view: &View, text: &str, up: bool) -> Result<NodeId, Failure> {
    let known = || view.nodes.iter().filter_map(|row| Some((row, row.node?)));
    let lower = text.to_ascii_lowercase();
    let is_id = |id: NodeId| !lower.is_empty() && id.to_string().starts_with(&lower);
    let by_name: Vec<_> = known().filter(|(row, _)| row.name == text).collect();
    let by_address: Vec<_> = known().filter(|(row, _)| is_at(row, text)).collect();
    let by_id: Vec<_> = known().filter(|(_, id)| is_id(*id)).collect();
    let Some(fitting) = [by_name, by_address, by_id].into_iter().find(|fitting| !fitting.is_empty()) else {
        let names: Vec<&str> = known().map(|(row, _)| &*row.name).filter(|name| !name.is_empty()).collect();
        let near = did_you_mean(text, names.iter().copied());
        let nodes: Vec<String> = known().map(|(row, _)| who(row)).collect();
        let message = format!("unknown node `{text}`{near}\nThe nodes are {}", nodes.join(", "));
        return Err(Failure::usage(message));
    };
    let meant: Vec<_> = fitting.iter().copied().filter(|(row, _)| row.up == up).collect();
    let preferred = if meant.is_empty() { &fitting } else { &meant };
    let current: Vec<_> = preferred.iter().copied().filter(|(row, _)| !view.is_superseded(row)).collect();
    match (&preferred[..], &current[..]) {
        ([(_, id)], _) | (_, [(_, id)]) => Ok(*id),
        _ => {
            let ids: Vec<String> = fitting.iter().map(|(row, id)| format!("{} {id}", who(row))).collect();
            Err(Failure::usage(format!("`{text}` matches more than one node; use an ID: {}", ids.join(", "))))
        }
    }
}

fn is_at(row: &NodeStatus, text: &str) -> bool {
    let has_port = |text: &str| text.parse() == Ok(row.addr);
    let bare =
        || text.trim_matches(['[', ']']).parse() == Ok(row.addr.ip()) && row.addr.port() == DEFAULT_PORT;
    has_port(text) || bare()
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::directory::NodeState;
    use haystack_wire::message::plan::Plans;

    use super::super::status::before_restart;
    use super::*;
    use crate::failure::Exit;
    use crate::fixtures::{node, status_of, view_of};

    #[test]
    fn a_node_is_found_by_name_address_or_the_beginning_of_its_id() {
        let view = view_of([status_of(1)]);
        for text in ["n2", "127.0.0.2:7400", "127.0.0.2", "0202", "02", &"02".repeat(16)] {
            assert_eq!(find_node(&view, text), Ok(node(2)), "{text}");
        }
        let failure = find_node(&view, "n4").unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        for text in ["", "127.0.0.2:7401", "n", "zz"] {
            assert!(find_node(&view, text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_superseded_process_does_not_affect_lookup_of_its_successor_or_block_a_restart() {
        let mut status = status_of(1);
        let state = Some(NodeState::Down);
        status.nodes.push(NodeStatus { node: Some(node(9)), up: false, state, ..status.nodes[2].clone() });
        let view = view_of([status.clone()]);
        assert_eq!(before_restart(&view, &Plans::default()), [""; 0]);
        assert_eq!(find_replaced_node(&view, "n3", node(1)), Ok(node(3)));
        assert_eq!(find_replaced_node(&view, "n3", node(3)), Ok(node(9)));
        assert_eq!(find_silent_node(&view, "n3"), Ok(node(9)), "it can still be removed");
        status.nodes[2].up = false;
        let view = view_of([status]);
        assert_eq!((find_node(&view, "n3"), find_silent_node(&view, "n3")), (Ok(node(3)), Ok(node(3))));
        assert!(!before_restart(&view, &Plans::default()).is_empty());
    }

    #[test]
    fn a_restart_that_waits_for_the_directory_to_shrink_says_so() {
        let mut status = status_of(1);
        let state = Some(NodeState::Gone);
        status.nodes.push(NodeStatus { node: Some(node(9)), up: false, state, ..status.nodes[2].clone() });
        let mut removed = status.groups[0].replicas[2].clone();
        removed.node = node(9);
        removed.report = None;
        status.groups[0].replicas.push(removed);
        let missing = before_restart(&view_of([status]), &Plans::default()).join("; ");
        assert!(missing.contains("the directory shrinks after a minute"), "{missing}");
    }

    #[test]
    fn an_unknown_node_error_suggests_a_name_and_lists_all_nodes() {
        let mut status = status_of(1);
        status.nodes[1].name = "orders-2".to_owned();
        let said = find_node(&view_of([status]), "order-2").unwrap_err().message;
        assert!(said.starts_with("unknown node `order-2`. Did you mean `orders-2`?"), "{said}");
        assert!(
            said.ends_with("n1 (127.0.0.1:7400), orders-2 (127.0.0.2:7400), n3 (127.0.0.3:7400)"),
            "{said}"
        );
    }

    #[test]
    fn a_name_shared_by_two_processes_selects_the_reachable_one() {
        let mut status = status_of(1);
        status.nodes[1].name = "n3".to_owned();
        let said = find_node(&view_of([status.clone()]), "n3").unwrap_err().message;
        assert!(said.contains("more than one") && said.contains(&"03".repeat(16)), "{said}");
        assert!(find_node(&view_of([status.clone()]), "0").unwrap_err().message.contains("more than one"));
        status.nodes[2].up = false;
        let view = view_of([status]);
        assert_eq!(find_node(&view, "n3"), Ok(node(2)));
        assert_eq!(find_silent_node(&view, "n3"), Ok(node(3)), "who is to go is the dead one");
        assert_eq!(find_silent_node(&view, "n1"), Ok(node(1)), "though only one is there, and answers");
    }
}
