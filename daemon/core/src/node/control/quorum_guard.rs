//! Delays a shutdown that would cost a group its majority while a repair can still prevent that.
//!
//! Nodes announce their shutdown, so none waits for replicas to be moved to a node that is also stopping. Stopping a
//! whole cluster is therefore quick.

use std::time::Duration;

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::sorted::SortedMap;

use crate::directory::hosts;
use crate::directory::placement::directory_degree;

/// The longest that a shutdown waits for a repair.
pub const REPAIR_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a shutdown waits for peers to respond, and for a daemon that was started a moment ago to appear.
const DISCOVERY_WAIT: Duration = Duration::from_secs(1);

/// What a stopping node knows about a live peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerState {
    /// Not heard from since the shutdown began, or silent for a moment. It may have crashed, or may only be paused.
    Unconfirmed,
    /// Heard from since the shutdown began.
    Running,
    /// The peer is stopping too, but its own quorum guard still delays it.
    Waiting,
    /// The peer's quorum guard has allowed its shutdown, and the peer is about to exit.
    Exiting,
}

/// Whether a shutdown may proceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// The exit is safe, or waiting cannot make it so.
    Proceed,
    /// It is too early to tell whether the exit is safe.
    Undecided,
    /// A repair can make the exit safe.
    AwaitRepair,
}

/// The cluster as a stopping node sees it.
pub(super) struct QuorumGuard<'a> {
    pub(super) me: NodeId,
    pub(super) map: &'a PartitionMap,
    /// Live members other than this node, admitted or not.
    pub(super) peers: SortedMap<NodeId, PeerState>,
    /// Time since the shutdown began.
    pub(super) elapsed: Duration,
}

impl QuorumGuard<'_> {
    /// The verdict for one group in which this node votes.
    pub(super) fn verdict(&self, group: GroupId, voters: &[NodeId]) -> Verdict {
        let remaining = voters.iter().filter(|node| self.outlives_this_node(**node)).count();
        if 2 * remaining > voters.len() || !self.has_majority(voters) {
            return Verdict::Proceed;
        }
        let degree = match group {
            GroupId::DIRECTORY => directory_degree(self.peers.len() + 1),
            _ => self.map.degree as usize,
        };
        let needs_repair = remaining + 1 < degree.max(voters.len()) || self.is_draining(self.me);
        if !needs_repair || self.running().next().is_none() {
            return Verdict::Proceed;
        }
        if self.elapsed < DISCOVERY_WAIT {
            return Verdict::Undecided;
        }
        // The other daemons on the surviving voters' hosts cannot replace the replica of a host that is down.
        let is_kept =
            |node: &NodeId| (*node == self.me || self.outlives_this_node(*node)) && !self.is_draining(*node);
        let kept: Vec<NodeId> = voters.iter().copied().filter(is_kept).collect();
        // Host separation never blocks a drain, unless the group also needs a repair.
        let draining = voters.iter().filter(|node| self.is_draining(**node)).count();
        let only_drains = draining > 0 && kept.len() + draining == voters.len();
        let has_target = self.running().any(|node| {
            !voters.contains(&node)
                && !self.is_draining(node)
                && (only_drains || !hosts::excludes(self.map, &kept, node, degree))
        });
        if has_target && self.has_majority(&self.map.directory.replicas) {
            Verdict::AwaitRepair
        } else {
            Verdict::Proceed
        }
    }

    /// Whether `node` will still run after this node exits. Of two nodes that stop together, the one with the lower ID
    /// exits first.
    fn outlives_this_node(&self, node: NodeId) -> bool {
        match self.peers.get(&node) {
            Some(PeerState::Running) => true,
            Some(PeerState::Waiting) => node > self.me,
            Some(PeerState::Unconfirmed | PeerState::Exiting) | None => false,
        }
    }

    fn has_majority(&self, voters: &[NodeId]) -> bool {
        let is_live = |node: &&NodeId| **node == self.me || self.peers.contains_key(node);
        2 * voters.iter().filter(is_live).count() > voters.len()
    }

    /// Peers that are not known to be stopping.
    fn running(&self) -> impl Iterator<Item = NodeId> {
        let runs = |state| matches!(state, PeerState::Running | PeerState::Unconfirmed);
        self.peers.iter().filter(move |(_, state)| runs(**state)).map(|(node, _)| *node)
    }

    fn is_draining(&self, node: NodeId) -> bool {
        self.map.record(node).is_some_and(|record| record.state == NodeState::Draining)
    }
}
