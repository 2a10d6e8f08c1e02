//! `leave_on_stop`: the node asks the coordinator to drain it, and reports when it holds no replica.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::level::Feature;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Order;

use super::Context;
use super::cluster::Cluster;
use crate::node::types::Event;

/// The node stops asking to be drained after this many refusals. A single one may be due to a peer that was briefly
/// unreachable.
const REFUSALS_MAX: u32 = 3;
const RETRY_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Leave {
    /// When the next drain request is due. `None` unless the node is leaving.
    deadline: Option<Instant>,
    refusals: u32,
    last_refusal: String,
}

impl Leave {
    /// Starts to leave. The outcome is reported once, as [`Event::Leaves`].
    pub(super) fn begin(&mut self, now: Instant) {
        *self = Self { deadline: Some(now), ..Self::default() };
    }

    /// Returns the request to send to the coordinator, if one is due.
    pub(super) fn handle_timeout(&mut self, cx: &Context<'_>, cluster: &mut Cluster) -> Option<AdminRequest> {
        self.deadline.take_if(|at| *at <= cx.now)?;
        let state = cluster.state_of(cluster.me());
        let is_draining = state == Some(NodeState::Draining);
        let outcome = if cx.worker.is_dispensable() && (is_draining || state.is_none()) {
            Ok(())
        } else if !is_draining && self.refusals >= REFUSALS_MAX {
            Err(std::mem::take(&mut self.last_refusal))
        } else {
            self.deadline = Some(cx.now + RETRY_PERIOD);
            let node = cluster.me();
            let drains_last =
                cluster.profiles().level().is_some_and(|level| level.has(Feature::LastingDrains));
            let order = if drains_last { Order::Leave { node } } else { Order::Drain { node } };
            return (!is_draining).then_some(AdminRequest::Order { order, dry: false });
        };
        cluster.events().emit(Event::Leaves(outcome));
        None
    }

    /// Counts refusals of the drain request. Other replies are ignored: success is detected from the map, and transient
    /// failures are retried without limit.
    pub(super) fn handle_reply(&mut self, reply: AdminReply) {
        if let AdminReply::Refused(reason) | AdminReply::Unknown(reason) = reply {
            self.refusals += 1;
            self.last_refusal = reason;
        }
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }
}
