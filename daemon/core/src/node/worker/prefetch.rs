//! Prefetches the memory of all groups in a peer's batch before handling it, so that their cache misses overlap.

use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody, LeaderCheck};

use super::Worker;
use crate::store::Lookup;

impl Worker {
    pub(in crate::node) fn prefetch_messages(&self, messages: &[PeerMessage]) {
        let messages = messages.iter().filter_map(|message| match message {
            PeerMessage::Broadcast { group, message, .. } => Some((*group, message)),
            _ => None,
        });
        self.dirty.prefetch(&self.groups, messages.clone().map(|(group, _)| group));
        let accepted = messages.filter_map(|(group, message)| match message {
            BroadcastMessage::Accepted { len, .. } => Some((self.groups.get(&group)?, *len)),
            _ => None,
        });
        // A single lookup has no other to overlap with.
        let entries = accepted.clone().map(|(group, len)| len.saturating_since(group.broadcast().applied()));
        if entries.fold(0, u64::saturating_add) > 1 {
            Lookup::prefetch_all(accepted.flat_map(|(group, len)| group.accepted_lookups(len)));
        }
    }

    /// Prefetches the records of confirmed reads. Their groups are still cached from the start of the round.
    pub(super) fn prefetch_confirmed(&self, checks: &[LeaderCheck]) {
        let groups = checks.iter().filter_map(|check| self.groups.get(&check.group));
        Lookup::prefetch_all(groups.flat_map(|group| group.confirmed_lookups()));
    }

    pub(super) fn prefetch_heartbeats(&self, heartbeats: &[GroupHeartbeat]) {
        self.dirty.prefetch(&self.groups, heartbeats.iter().map(|heartbeat| heartbeat.group));
        let answers =
            heartbeats.iter().filter(|heartbeat| matches!(heartbeat.body, HeartbeatBody::Answer(_)));
        let groups = answers.filter_map(|answer| self.groups.get(&answer.group));
        Lookup::prefetch_all(groups.flat_map(|group| group.confirmed_lookups()));
    }
}
