//! Tracks the nodes and hosts that the cluster cannot count on.

use std::collections::BTreeSet;

use haystack_wire::ids::NodeId;

/// The nodes and hosts that are lost, or are exempt from checks.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    /// Nodes that are permanently dead, or are shutting down for good.
    pub(crate) dead: BTreeSet<NodeId>,
    /// Nodes whose state directory was copied to start another daemon.
    pub(crate) copied: BTreeSet<NodeId>,
    /// Nodes that the directory removed after they were drained.
    pub(crate) released: BTreeSet<NodeId>,
    /// Durable nodes whose files are damaged, or that an administrator may remove. They may still run.
    pub(crate) expendable: BTreeSet<NodeId>,
    /// Durable nodes whose disks were rolled back.
    pub(crate) rolled_back: BTreeSet<NodeId>,
    /// Hosts that were booted from copies of other hosts' disks, which the checkers ignore. If they have no seeds, they
    /// list each other as `founders`.
    pub(crate) copies: std::ops::Range<usize>,
    /// Hosts that are left without a process on purpose.
    pub(crate) retired: BTreeSet<usize>,
    /// During partial healing, the hosts that have been healed. `None` in the other phases.
    pub(crate) core: Option<BTreeSet<usize>>,
    /// Whether any state directory was lost.
    pub(crate) wiped: bool,
}

impl Roster {
    /// Whether a node is lost, or may be lost at any time.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        [&self.dead, &self.copied, &self.released, &self.expendable].iter().any(|lost| lost.contains(&node))
    }
}
