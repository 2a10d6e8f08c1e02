//! Decides whether a node that was asked to fork its cluster does so.
//!
//! The state directory records each `storage_fork` label that it has applied. A new label does not show whether the disk
//! was restored or the cluster is being updated. The daemon therefore leaves the directory closed, and runs an *undecided*
//! node: an empty one with a temporary ID, which searches for a cluster as any initial member does. It persists nothing, so
//! it never proposes, grants or joins.
//!
//! The node also asks the members in its stored map, but only if it has its old address and is configured with no new one.
//! A restore drill therefore never contacts the original cluster.
//!
//! | It finds | Decision |
//! |---|---|
//! | A member of the directory's cluster | Record the label, and start as usual |
//! | A member of another cluster at an address in `founders` or `seeds`, and is an initial member itself | Fork, and join that cluster: the others have forked already |
//! | All initial members without a cluster, enough copies among them, and no member during the bootstrap delay | Fork |
//!
//! While no row applies, the node waits. Undecided nodes send an empty inventory, so that their peers can count the copies.
//! The initial members must have one copy for each durable node with replicas in the stored map, and no other node that
//! makes contact may have one. `storage fork` takes the same path, without that count, if the directory was forked before
//! and is not a detectable copy.

use haystack_wire::ids::{ClusterId, Epoch, HistoryId, NodeId};
use haystack_wire::message::copies::Inventory;
use haystack_wire::message::directory::Standing;
use haystack_wire::message::splitting::SplitSettings;

use super::peers::{SEEN_LIMIT, Seen};
use super::{Bootstrap, Phase};
use crate::directory::identity_file::{ForkDecision, Intent, Original};

const LIST_ALL: &str = "List every node in `founders`, on all nodes. To leave nodes out on purpose, run `haystackd \
                        storage fork` on the others";

impl Bootstrap {
    /// Whether this process only serves to make a [`ForkDecision`].
    pub const fn is_undecided(&self) -> bool {
        self.original().is_some()
    }

    const fn original(&self) -> Option<&Original> {
        if let Intent::Undecided(original) = &self.intent { Some(original) } else { None }
    }

    /// The decision follows what an empty node would do here. Silence decides nothing: a fork needs every founder anyway,
    /// so waiting for them costs no availability, and a node that is merely cut off stays in its cluster.
    pub fn fork_decision(&self) -> Option<ForkDecision> {
        let origin = self.original()?.cluster;
        match self.phase {
            Phase::Standby { cluster } if cluster == origin => Some(ForkDecision::Stay),
            Phase::Seeking if !self.all_founders_ready() || self.blocker().is_some() => None,
            _ => Some(ForkDecision::Fork(origin)),
        }
    }

    /// The empty inventory by which an undecided process tells its peers whose state directory it has. No fork uses it,
    /// because this process never becomes an initial member.
    pub fn undecided_inventory(&self) -> Option<Inventory> {
        Some(Inventory {
            origin: self.original()?.cluster,
            floor: HistoryId::default(),
            replicas: Vec::new(),
            splitting: SplitSettings::default(),
            epoch: Epoch(0),
        })
    }

    /// Records that a peer has a state directory of cluster `origin`. Its introduction follows.
    pub fn on_inventory(&mut self, from: NodeId, origin: ClusterId) {
        if self.original().is_some_and(|original| original.cluster == origin) {
            if self.copies.len() >= 2 * SEEN_LIMIT {
                self.copies.retain(|node| self.seen.contains_key(node));
            }
            self.copies.insert(from);
        }
    }

    /// Whether this process may take a member's cluster for its own. An undecided one gives up its data by following
    /// another cluster, so that must be the configured one, and must not have been forked without this node.
    pub(super) fn may_follow(&self, member: &Seen) -> bool {
        self.original().is_none_or(|original| {
            member.cluster == Some(original.cluster)
                || member.is_among(self.config.founders.iter().chain(&self.config.seeds))
                    && (self.config.is_founder() || original.holders.is_none())
        })
    }

    /// Why a label must not fork the cluster, even with all founders ready: the fork would leave out a node's data, and
    /// the nodes left out could go on as the original.
    pub(super) fn fork_obstacle(&self) -> Option<String> {
        let Original { cluster, holders, .. } = self.original()?;
        let holders = (*holders)?;
        let founders = &self.config.founders;
        if founders.len() < self.config.founder_names.len() {
            return None;
        }
        if !self.config.is_founder() {
            return Some(format!(
                "this node is not in `founders`, so a fork would lack its data. {LIST_ALL}. To join a fork that is \
                 already running, empty this node's state directory"
            ));
        }
        if founders.len() < holders {
            let listed = founders.len();
            return Some(format!("{holders} nodes hold replicas, but `founders` lists {listed}. {LIST_ALL}"));
        }
        let peers = || self.seen.values().filter(|seen| seen.up);
        let is_stranger = |seen: &&Seen| seen.standing == Standing::Member && seen.cluster != Some(*cluster);
        if let Some(Seen { info, .. }) = peers().find(is_stranger) {
            return Some(format!(
                "{} at {} belongs to another cluster. Stop it, or give the clusters different keys. To join it \
                 instead, add it to `seeds`",
                info.name, info.addr
            ));
        }
        let copies = || peers().filter(|seen| self.copies.contains(&seen.info.node));
        if let Some(Seen { info, .. }) = copies().find(|seen| !seen.is_among(founders)) {
            return Some(format!(
                "{} at {} has data, but is not in `founders`. {LIST_ALL}",
                info.name, info.addr
            ));
        }
        // While a founder is missing, the bootstrap waits for it anyway, and names it.
        let is_up = |addr: &_| *addr == self.me.addr || self.seen_at(*addr).is_some_and(|seen| seen.up);
        let found = 1 + copies().count();
        (found < holders && founders.iter().all(is_up)).then(|| {
            format!("{holders} nodes hold replicas, but only {found} of the founders have this cluster's data. {LIST_ALL}")
        })
    }
}
