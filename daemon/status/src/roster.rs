//! Groups the cluster's processes into one status row per node name.
//!
//! Statuses list processes, and several processes can share a name. A restarted node appears as both its old and its
//! new process until its replicas are rebuilt. Two daemons may also have been given the same name by mistake.

use haystack_wire::message::admin::NodeStatus;
use haystack_wire::message::directory::{NodeState, Standing};

use crate::view::View;

/// The processes that share a node name.
#[derive(Debug)]
pub(crate) struct Row<'a> {
    /// The process whose state the row shows. A running process is preferred.
    pub(crate) current: &'a NodeStatus,
    /// The other processes with this name: predecessors of `current`, and live daemons that duplicate the name.
    pub(crate) others: Vec<&'a NodeStatus>,
}

impl Row<'_> {
    /// Why the name has several processes, if that needs attention.
    pub(crate) fn conflict(&self, view: &View) -> Option<String> {
        if !self.current.up {
            return None;
        }
        if let Some(twin) = self.others.iter().find(|other| other.up && other.addr != self.current.addr) {
            return Some(format!(
                "has a duplicate name: the daemon at {} uses it too; rename or stop that one",
                twin.addr
            ));
        }
        if !self.others.is_empty() && self.current.standing != Some(Standing::Member) {
            let holds_name = |old: &&&NodeStatus| {
                old.addr != self.current.addr
                    && matches!(old.state, Some(NodeState::Up | NodeState::Suspect))
                    && old.node.is_some_and(|id| id.is_durable())
            };
            if let Some(NodeStatus { addr, .. }) = self.others.iter().find(holds_name) {
                return Some(format!(
                    "is standby because the unreachable node at {addr} has its name. Unless that node returns, this \
                     daemon replaces it, at the latest after `repair_after`"
                ));
            }
            return Some("was restarted and is standby until a coordinator admits it".to_owned());
        }
        let is_rebuilding =
            self.others.iter().filter_map(|old| old.node).any(|old| view.replicas_on(old) > 0);
        is_rebuilding.then(|| "was restarted and does not have its replicas back yet".to_owned())
    }

    /// Whether the node counts as up. After bootstrap, it must be a member as well as reachable.
    pub(crate) fn is_up(&self, view: &View) -> bool {
        let is_member = self.current.standing == Some(Standing::Member);
        self.current.up && (is_member || view.base.standing == Standing::Founding)
    }
}

/// Builds one row per node name, in the order of the status view's nodes.
pub(crate) fn rows(view: &View) -> Vec<Row<'_>> {
    let rank = |node: &NodeStatus| {
        (
            node.up,
            node.reported,
            !view.is_superseded(node),
            node.state != Some(NodeState::Gone),
            node.state.is_some(),
        )
    };
    let mut rows: Vec<Row<'_>> = Vec::new();
    for node in &view.nodes {
        match rows.iter_mut().find(|row| !node.name.is_empty() && row.current.name == node.name) {
            Some(row) if rank(node) > rank(row.current) => {
                row.others.push(std::mem::replace(&mut row.current, node))
            }
            Some(row) => row.others.push(node),
            None => rows.push(Row { current: node, others: Vec::new() }),
        }
    }
    rows
}
