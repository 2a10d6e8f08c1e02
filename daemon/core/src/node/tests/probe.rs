//! Direct access to a node's components, to set up states that the network reaches only by chance.

use super::*;
use crate::node::control::Cluster;

pub(super) trait Probe {
    fn with_cluster(&mut self, now: Instant, act: impl FnOnce(&mut Cluster, &mut Context<'_>));

    /// Submits an admin request, and returns the reply if it is immediate.
    fn admin(&mut self, now: Instant, request: &AdminRequest) -> Option<AdminReply>;

    fn waits_for(&self) -> String;

    fn has_ended(&self, node: NodeId) -> bool;

    fn hosts(&self, group: GroupId) -> bool;

    fn adopt_map(&mut self, now: Instant, map: PartitionMap) {
        self.with_cluster(now, |cluster, cx| cluster.adopt_map(cx, map));
    }
}

impl Probe for Node {
    fn with_cluster(&mut self, now: Instant, act: impl FnOnce(&mut Cluster, &mut Context<'_>)) {
        self.with_control(now, |control, cx| {
            act(control.cluster_mut(), cx);
            control.handle_timeout(cx);
        });
    }

    fn admin(&mut self, now: Instant, request: &AdminRequest) -> Option<AdminReply> {
        let mut send = |request| {
            self.with_control(now, |control, cx| control.handle_admin(cx, LinkId(u64::MAX), 0, request))
        };
        // A request without an immediate reply may be a change, which needs a confirmation.
        send(request).or_else(|| send(&AdminRequest::Confirm))
    }

    fn waits_for(&self) -> String {
        self.control.cluster().waits_for(&self.transport)
    }

    fn has_ended(&self, node: NodeId) -> bool {
        self.control.cluster().membership().has_ended(node)
    }

    fn hosts(&self, group: GroupId) -> bool {
        self.worker.group(group).is_some()
    }
}
