//! Measures the node's replicas for `INFO`, and the Redis port for the node's status.

use std::time::Duration;

use haystack_core::node::Node;
use haystack_resp::{LoadMeter, NodeStats, Pool};
use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::sorted::SortedMap;

const PERIOD: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Sampler {
    due: Instant,
    /// Each replica's counts of expired and of evicted keys in the last sample. The totals must not fall when a replica leaves.
    freed: SortedMap<GroupId, [u64; 2]>,
    freed_total: [u64; 2],
    meter: LoadMeter,
}

impl Sampler {
    /// Gives the node and the pool each other's figures, unless the last sample is recent.
    pub(super) fn sample(&mut self, now: Instant, node: &mut Node, pool: &Pool) {
        if now < self.due {
            return;
        }
        self.due = now + PERIOD;
        let before = std::mem::take(&mut self.freed);
        for group in node.groups() {
            let freed = group.store().map_or([0; 2], |it| [it.stats().keys_expired, it.stats().keys_evicted]);
            let earlier = before.get(&group.id()).copied().unwrap_or_default();
            for (at, total) in self.freed_total.iter_mut().enumerate() {
                *total += freed[at].saturating_sub(earlier[at]);
            }
            self.freed.insert(group.id(), freed);
        }
        let load = self.meter.measure(now, pool);
        node.note_redis_load(load);
        let (hits, misses) = pool.stats().hits_and_misses();
        node.note_lookups(hits, misses);
        let commands_per_s = load.commands_per_minute.div_ceil(60);
        let [expired_keys, evicted_keys] = self.freed_total;
        let used_bytes = node.used_bytes_by_database();
        pool.set_node_stats(NodeStats { used_bytes, expired_keys, evicted_keys, commands_per_s });
    }
}
