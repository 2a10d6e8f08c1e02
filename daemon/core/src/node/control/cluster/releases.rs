//! Logs the nodes whose release is too old for the cluster's feature level. The coordinator does not admit them, and an old
//! daemon cannot tell why.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::sorted::SortedMap;
use slog::warn;

use super::Cluster;
use super::profiles::GRACE;
use crate::node::control::Context;

/// How often the warning is repeated.
const REPEAT_PERIOD: Duration = Duration::from_secs(300);

/// When to warn next, for each linked node that is too old.
pub(super) type Outdated = SortedMap<NodeId, Instant>;

impl Cluster {
    pub(super) fn warn_of_old_releases(&mut self, cx: &Context<'_>) {
        let level = cx.worker.mode().level;
        let previous = std::mem::take(&mut self.outdated);
        let peers =
            cx.transport.peers().map(|(_, node)| node).filter(|node| cx.transport.hears(cx.now, *node));
        for node in peers.chain([self.me()]) {
            let supported = self.profiles.supported_by(node);
            if supported.includes(level) {
                continue;
            }
            let mut due = previous.get(&node).copied().unwrap_or(cx.now + GRACE);
            if due <= cx.now {
                due = cx.now + REPEAT_PERIOD;
                warn!(self.log, "node refused: its release is too old for the cluster's feature level; upgrade and restart it";
                    "peer" => self.names.describe(node), "supported_level" => supported.number(), "cluster_level" => level.number());
            }
            self.outdated.insert(node, due);
        }
    }
}
