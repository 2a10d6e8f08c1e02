//! Prefetches the memory of all groups in a peer's batch before handling it, so that their cache misses overlap.

use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody};

use super::Worker;
use crate::store::Lookup;

impl Worker {
    pub(in crate::node) fn prefetch_messages(&mut self, messages: &[PeerMessage]) {
        let messages = messages.iter().filter_map(|message| match message {
            PeerMessage::Broadcast { group, message, .. } => Some((*group, message)),
            _ => None,
        });
        self.dirty.visit_all(&self.groups, messages.clone().map(|(group, _)| group));
        let lookups = messages.filter_map(|(group, message)| match message {
            BroadcastMessage::Accepted { len, .. } => Some(self.groups.get(&group)?.accepted_lookups(*len)),
            _ => None,
        });
        Lookup::prefetch_all(lookups.flatten());
    }

    pub(super) fn prefetch_heartbeats(&mut self, heartbeats: &[GroupHeartbeat]) {
        self.dirty.visit_all(&self.groups, heartbeats.iter().map(|heartbeat| heartbeat.group));
        let answers =
            heartbeats.iter().filter(|heartbeat| matches!(heartbeat.body, HeartbeatBody::Answer(_)));
        let groups = answers.filter_map(|answer| self.groups.get(&answer.group));
        Lookup::prefetch_all(groups.flat_map(|group| group.confirmed_lookups()));
    }
}
