//! Measures the node's replicas for `INFO`, and the Redis port for the node's status.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_core::node::Node;
use haystack_resp::{LoadMeter, NodeStats, Pool};
use haystack_wire::Instant;
use haystack_wire::ids::GroupId;

const PERIOD: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Sampler {
    due: Instant,
    /// Each replica's count of expired keys in the last sample. The total must not fall when a replica leaves.
    expired: BTreeMap<GroupId, u64>,
    expired_total: u64,
    meter: LoadMeter,
}

impl Sampler {
    /// Gives the node and the pool each other's figures, unless the last sample is recent.
    pub(super) fn sample(&mut self, now: Instant, node: &mut Node, pool: &Pool) {
        if now < self.due {
            return;
        }
        self.due = now + PERIOD;
        let before = std::mem::take(&mut self.expired);
        let mut stored_bytes = 0;
        for group in node.groups() {
            let expired = group.store().map_or(0, |store| store.stats().keys_expired);
            self.expired_total += expired.saturating_sub(before.get(&group.id()).copied().unwrap_or(0));
            self.expired.insert(group.id(), expired);
            stored_bytes += group.stored_bytes();
        }
        let load = self.meter.measure(now, pool);
        node.note_redis_load(load);
        let commands_per_s = load.commands_per_minute.div_ceil(60);
        pool.set_node_stats(NodeStats { stored_bytes, expired_keys: self.expired_total, commands_per_s });
    }
}
